"""Register a step in its job's table through `srun --claim`, and receive the step's events from that process."""

import io
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

from fofoca_cli.slurm.commands.job_containers import JobContainers
from fofoca_cli.slurm.commands.step_parts import write_all
from fofoca_cli.slurm.commands.step_usage import UNKNOWN_USAGE, StepUsage
from fofoca_cli.slurm.options.steps import PROGRAM, StepRequest
from fofoca_cli.support.exec_session import ExecSession
from node.base.errors import ClientError, NodeError

WHOLE_NODE_CPUS = 1 << 20
"""More CPUs than any node has, so that such a step waits for the whole node."""
LIMIT_MAX = (1 << 32) - 1
FAILURE_EVENT_WAIT_S = 2.0


class StepLimits(NamedTuple):
    """A step's memory on its largest node, its time limit, and its memory per task. 0 means none."""

    memory_mb: int = 0
    time_s: int = 0
    task_memory_mb: int = 0


class GpuRequest(NamedTuple):
    """The GPUs that a step reserves."""

    planned: Sequence[int]
    """The count on each node, if the step gets its planned task counts."""
    per_task: int = 0
    total: int = 0
    """The count for the whole step, if it can be divided in any way."""


def _division(request: StepRequest, gpus: GpuRequest, limits: StepLimits, *, whole: bool) -> str:
    """Encode `struct division` of srun_steps.h."""
    task_cpus = 0 if whole else request.cpus_per_task
    numbers = (int(request.is_flexible), task_cpus, gpus.per_task, min(limits.task_memory_mb, LIMIT_MAX), gpus.total)
    planned = (f"{tasks}:{count}" for tasks, count in zip(request.tasks_per_node, gpus.planned, strict=True))
    return ",".join([*map(str, numbers), *planned])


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
        gpus: GpuRequest | None = None,
        limits: StepLimits | None = None,
        on_event: Callable[[str], None] = lambda _: None,
    ) -> None:
        """With `limits`, another thread calls `on_event` with "timeout", "ending" or "signal NUMBER"."""
        cpus = WHOLE_NODE_CPUS if whole else request.cpus_per_task * max(request.tasks_per_node)
        gpus = gpus or GpuRequest([0] * request.node_count)
        # An older srun ignores the end of this argument.
        terms = str(int(overlaps))
        if limits is not None:
            terms += f",{min(limits.memory_mb, LIMIT_MAX)},{min(limits.time_s, LIMIT_MAX)}"
            terms += f"/{_division(request, gpus, limits, whole=whole)}"
        claim_arguments = (terms, request.node_count, request.tasks, cpus, max(gpus.planned), name)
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
        step, common_mask, *words = line.removeprefix(b"events").split()
        self.step = int(step)
        self.request, self.gpu_masks = _granted(request, int(common_mask), words)
        """The request with the step's nodes and its counts there, and the bit mask of its GPUs on each node."""
        # Read even without events, because the agent stops a session whose client is idle.
        self._reader = threading.Thread(target=read_events, args=(lines, on_event), daemon=True)
        self._reader.start()

    def _start(self, containers: JobContainers, arguments: tuple[object, ...]) -> Iterator[bytes]:
        words = [PROGRAM, "--claim", *map(str, arguments)]
        if containers.local_index is None:
            self.session = containers.session(0, words)
            return session_lines(self.session)
        self._process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._process.stdout is not None
        return iter(self._process.stdout)

    def release(self, code: int, usage: StepUsage = UNKNOWN_USAGE, *, oom_ruled_out: bool = False) -> None:
        """Release the reservation and record the step's exit code and usage."""
        result_line = b" ".join(b"%d" % number for number in (code, 0, 0, oom_ruled_out, *usage)) + b"\n"
        if self._process is not None:
            assert self._process.stdin is not None
            with suppress(BrokenPipeError), self._process.stdin as pipe:  # A killed claim is already released.
                pipe.write(result_line)
            self._process.wait()
        if self.session is not None:
            self.session.feed(io.BytesIO(result_line).read).join()
        if code:  # An event may explain the failure.
            self._reader.join(FAILURE_EVENT_WAIT_S)


def _granted(request: StepRequest, common_mask: int, words: Sequence[bytes]) -> tuple[StepRequest, list[int]]:
    """Apply the nodes of a claim's response, each of which is NODE:TASKS:MASK. An older srun prints only NODE."""
    nodes, *columns = zip(*(map(int, word.split(b":")) for word in words), strict=True)
    if not columns:
        return request._replace(nodes=nodes), [common_mask] * len(nodes)
    tasks, masks = columns
    gpus = tuple(mask.bit_count() for mask in masks) if any(masks) else ()
    return request._replace(nodes=nodes, shares=tasks, gpus=gpus), list(masks)


def read_events(lines: Iterator[bytes], on_event: Callable[[str], None]) -> None:
    with suppress(ClientError):  # The step's parts report a lost node.
        for line in lines:
            on_event(line.decode().strip())


def session_lines(session: ExecSession) -> Iterator[bytes]:
    rest = b""
    with closing(session):  # After Ctrl-C, a waiting claim would otherwise reserve cores until its session expires.
        for out, err, _ in session.output():
            write_all(2, err)
            *lines, rest = (rest + out).split(b"\n")
            yield from lines
