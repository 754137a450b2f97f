"""Register a step in its job's table through `srun --claim`, and receive the step's events from that process."""

from __future__ import annotations

import io
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import NamedTuple

from node.base.errors import ClientError, NodeError
from node.command_support.exec_session import ExecSession
from node.slurm.commands.job_containers import JobContainers
from node.slurm.commands.step_parts import write_all
from node.slurm.options.steps import PROGRAM, StepRequest

WHOLE_NODE_CPUS = 1 << 20
"""More CPUs than any node has, so that such a step waits for the whole node."""
LIMIT_MAX = (1 << 32) - 1
FAILURE_EVENT_WAIT_S = 2.0


class StepLimits(NamedTuple):
    """A step's memory per node and its time limit. 0 means none."""

    memory_mb: int = 0
    time_s: int = 0


class StepClaim:
    """A step's reservation within its job. Creating it waits for free resources, and `release` returns them."""

    def __init__(
        self,
        containers: JobContainers,
        request: StepRequest,
        name: str,
        *,
        overlaps: bool,
        whole: bool = False,
        gpus: int = 0,
        limits: StepLimits | None = None,
        on_event: Callable[[str], None] = lambda _: None,
    ) -> None:
        """`gpus` is the number of exclusive GPUs per node. `gpu_mask` then identifies the assigned ones.

        With `limits`, another thread calls `on_event` with "timeout", "ending" or "signal NUMBER".
        """
        cpus = WHOLE_NODE_CPUS if whole else request.cpus_per_task * max(request.tasks_per_node)
        # An older srun reads only the first number of this argument.
        terms = ",".join(str(min(number, LIMIT_MAX)) for number in (int(overlaps), *(limits or ())))
        claim_arguments = (terms, request.node_count, request.tasks, cpus, gpus, name)
        self._process: subprocess.Popen[bytes] | None = None
        self.session: ExecSession | None = None
        lines = self._start(containers, (*claim_arguments, *request.nodes))
        line = next(lines, b"")
        if not line and len(request.nodes) > request.node_count:  # An older srun cannot choose among nodes.
            lines = self._start(containers, (*claim_arguments, *request.nodes[: request.node_count]))
            line = next(lines, b"")
        if not line:
            raise NodeError("Cannot register a job step in this job. Check that the job is still running.")
        self.reports_events = line.startswith(b"events")
        """False without `limits`, and on a node of an older release."""
        self.step, self.gpu_mask, *self.nodes = map(int, line.removeprefix(b"events").split())
        # Read even without events, because the agent stops a session whose client is idle.
        self._reader = threading.Thread(target=_read_events, args=(lines, on_event), daemon=True)
        self._reader.start()

    def _start(self, containers: JobContainers, arguments: tuple[object, ...]) -> Iterator[bytes]:
        words = [PROGRAM, "--claim", *map(str, arguments)]
        if containers.local_index is None:
            self.session = containers.session(0, words)
            return _session_lines(self.session)
        self._process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._process.stdout is not None
        return iter(self._process.stdout)

    def release(self, code: int, *, oom_ruled_out: bool = False) -> None:
        """Release the reservation and record the step's exit code."""
        result_line = b"%d 0 0 %d\n" % (code, oom_ruled_out)
        if self._process is not None:
            assert self._process.stdin is not None
            with suppress(BrokenPipeError), self._process.stdin as pipe:  # A killed claim is already released.
                pipe.write(result_line)
            self._process.wait()
        if self.session is not None:
            self.session.feed(io.BytesIO(result_line).read).join()
        if code:  # An event may explain the failure.
            self._reader.join(FAILURE_EVENT_WAIT_S)


def _read_events(lines: Iterator[bytes], on_event: Callable[[str], None]) -> None:
    with suppress(ClientError):  # The step's parts report a lost node.
        for line in lines:
            on_event(line.decode().strip())


def _session_lines(session: ExecSession) -> Iterator[bytes]:
    rest = b""
    with closing(session):  # After Ctrl-C, a waiting claim would otherwise reserve cores until its session expires.
        for out, err, _ in session.output():
            write_all(2, err)
            *lines, rest = (rest + out).split(b"\n")
            yield from lines
