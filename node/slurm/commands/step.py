"""Run one step of a job, from one of its nodes or from outside.

The step has one part per node. This module starts the parts and relays their streams and signals.
"""

from __future__ import annotations

import io
import os
import queue
import resource
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from types import FrameType
from typing import Protocol, Unpack

from fofoca.documents import ExecBody
from fofoca.transport.agents import Agents
from node.base.errors import ApiProblem, ClientError, NodeError
from node.command_support.exec_session import ExecSession, retry_while_unreachable
from node.command_support.umask import current_umask
from node.slurm.commands.mpi import detect_mpi, launcher, wrap_in_launcher
from node.slurm.commands.output_files import truncate_output_files
from node.slurm.commands.submission import with_default_propagate
from node.slurm.options.option_parser import ParsedOptions
from node.slurm.options.step_gpus import step_gpus, with_visible_gpus
from node.slurm.options.steps import (
    PROGRAM,
    SlurmAllocation,
    StepRequest,
    describe_launch,
    encode_launch_spec,
    kills_on_bad_exit,
    node_variables,
    step_request,
    step_variables,
)
from node.slurm.options.ulimits import current_limits, encode_limits

STEPS_FILE = "/run/job/steps"
"""This file exists only inside a job (srun.c)."""
PIECE_BYTES = 64 << 10
PIECES_AHEAD = 4
CONCURRENT_SESSIONS_MAX = 32
FILES_PER_NODE = 3
"""The open files for one node's input, output and signals."""
SESSION_IDLE_S = 600
"""A step survives if agents are unreachable for less than this time."""
WHOLE_NODE_CPUS = 1 << 20
"""More CPUs than any node has, so that such a step waits for the whole node."""
PRESERVED_VARIABLES = frozenset({"SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NNODES"})
"""The variables that `--preserve-env` leaves unchanged."""
NO_LAUNCHER_TYPES = ("none", "openmpi", "")
"""The `--mpi` types that need no launcher."""
PART_COMMAND = (PROGRAM, "--part")
TASK_POLL_S = 0.5
ABORT_S = 1.0
"""Pressing Ctrl-C twice within this time aborts the step."""
FORWARDED_SIGNALS = {
    signal.SIGINT: "INT", signal.SIGTERM: "TERM", signal.SIGHUP: "HUP", signal.SIGQUIT: "QUIT", signal.SIGUSR1: "USR1",
    signal.SIGUSR2: "USR2",
}  # fmt: skip


class JobContainers:
    """Opens exec sessions in a job's containers, of which there is one per node."""

    def __init__(self, agents: Agents, allocation: SlurmAllocation) -> None:
        self._agents = agents
        self._job = int(allocation.job)
        self.node_names = allocation.nodes
        variables = allocation.variables
        self._first = int(variables.get("SLURM_ARRAY_TASK_ID", 0))
        self._per_node = int(variables.get("FOFOCA_TASKS_PER_NODE", 1))
        is_inside_job = os.environ.get("FOFOCA_JOB_ID") == allocation.job and os.path.exists(STEPS_FILE)
        self.local_index = int(os.environ.get("FOFOCA_NODE_PLACE", 0)) if is_inside_job else None
        """The index of the current node if this process runs inside the job, or else None."""

    def session(self, node_index: int, words: Sequence[str], **more: Unpack[ExecBody]) -> ExecSession:
        """Run a command on the job's node with index `node_index`.

        Inside a job, this waits for a node that is still starting, because the script starts as soon as its own node is
        ready. It also waits for agents that restart or fail over, which must not fail the job.
        """
        request = self._request(node_index, words, **more)
        if self.local_index is None:
            return ExecSession(self._agents, self._job, request)
        # While the home node does not respond, a task that is still starting is listed as running.
        return self._open_while(("pending", "running") if node_index else (), request)

    def wait_for_node(self, node_index: int) -> None:
        """Inside a job, wait until a node's container responds again, or until the scheduler has given it up.

        Otherwise the script would continue after an incomplete step, and finish before the job could be requeued.
        """
        if self.local_index is not None:
            with suppress(ClientError):  # The caller has reported the loss.
                self._open_while(("running",), self._request(node_index, PART_COMMAND)).close()

    def _request(self, node_index: int, words: Sequence[str], **more: Unpack[ExecBody]) -> ExecBody:
        task = self._first + node_index * self._per_node
        return {"argv": list(words), "task": task, "idle_s": SESSION_IDLE_S, **more}

    def _open_while(self, states: Sequence[str], request: ExecBody) -> ExecSession:
        """Open a session, and retry while its task is in one of `states`. The scheduler decides how long that is."""
        while True:
            try:
                # A session whose response was lost never receives a step to launch, and expires.
                return retry_while_unreachable(partial(ExecSession, self._agents, self._job, request), inf)
            except ApiProblem as problem:
                if problem.status != 404:
                    raise
                if retry_while_unreachable(partial(self._state_of, request["task"]), inf) not in states:
                    raise
            time.sleep(TASK_POLL_S)

    def _state_of(self, task: int) -> str:
        tasks = self._agents.get_job(self._job, first=task).json()["tasks"]
        return str(tasks[0]["state"]) if tasks else ""


class StepPart(Protocol):
    """The tasks of a step on one node."""

    def feed(self, read: Callable[[int], bytes]) -> object: ...
    def wait(self) -> int: ...
    def signal(self, name: str) -> None: ...
    def end(self) -> None: ...


class LocalPart:
    """A part on this node. Its tasks inherit this process's stdout and stderr."""

    def __init__(self, words: Sequence[str]) -> None:
        self._process = subprocess.Popen(words, stdin=subprocess.PIPE)

    def feed(self, read: Callable[[int], bytes]) -> None:
        threading.Thread(target=self._feed, args=(read,), daemon=True).start()

    def _feed(self, read: Callable[[int], bytes]) -> None:
        assert self._process.stdin is not None
        with suppress(OSError):
            while piece := read(PIECE_BYTES):
                self._process.stdin.write(piece)
                self._process.stdin.flush()
        with suppress(OSError):
            self._process.stdin.close()

    def wait(self) -> int:
        return self._process.wait()

    def signal(self, name: str) -> None:
        self._process.send_signal(signal.Signals[f"SIG{name}"])

    def end(self) -> None:
        self._process.kill()


class RemotePart:
    """A part on another node, reached through the agents."""

    def __init__(self, containers: JobContainers, node_index: int) -> None:
        self._containers = containers
        self._node_index = node_index
        self._session = containers.session(node_index, PART_COMMAND)
        self.feed = self._session.feed
        self.end = self._session.close

    def wait(self) -> int:
        try:
            return self._relay_output()
        except (ClientError, OSError) as error:
            is_gone = isinstance(error, ApiProblem) and error.status == 404
            reason = "the node has failed, or the job is ending" if is_gone else error
            node = self._containers.node_names[self._node_index]
            print_messages([f"error: Lost the step's tasks on {node}: {reason}"])
        self._containers.wait_for_node(self._node_index)
        return 1

    def _relay_output(self) -> int:
        for out, err, code in self._session.output():
            write_all(1, out)
            write_all(2, err)
            if code is not None:
                return code
        return 1

    def signal(self, name: str) -> None:
        self._session.control(signal=name)


def write_all(descriptor: int, data: bytes) -> None:
    """Write all of `data` without buffering, because several threads share the descriptor."""
    while data:
        data = data[os.write(descriptor, data) :]


class StepClaim:
    """A step's reservation within its job. Creating it waits for free cores, and `release` returns them."""

    def __init__(
        self,
        containers: JobContainers,
        request: StepRequest,
        name: str,
        *,
        overlaps: bool,
        whole: bool = False,
        gpus: int = 0,
    ) -> None:
        """`gpus` is the number of exclusive GPUs per node. `gpu_mask` then identifies the assigned ones."""
        cpus = WHOLE_NODE_CPUS if whole else request.cpus_per_task * max(request.tasks_per_node)
        claim_arguments = (int(overlaps), request.node_count, request.tasks, cpus, gpus, name, *request.nodes)
        words = [PROGRAM, "--claim", *map(str, claim_arguments)]
        if containers.local_index is not None:
            self._process: subprocess.Popen[bytes] | None = subprocess.Popen(
                words, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            assert self._process.stdout is not None
            line = self._process.stdout.readline()
        else:
            self._process, self._session = None, containers.session(0, words)
            output, line = self._session.output(), b""
            while not line.endswith(b"\n"):
                out, err, code = next(output)
                line += out
                write_all(2, err)
                if code is not None:
                    break
            threading.Thread(target=lambda: list(output), daemon=True).start()
        if not line.endswith(b"\n"):
            raise NodeError("Cannot register a job step in this job. Check that the job is still running.")
        self.step, self.gpu_mask, *self.nodes = map(int, line.split())

    def release(self, code: int) -> None:
        """Release the reservation and record the step's exit code."""
        result_line = b"%d 0 0\n" % code
        if self._process is not None:
            self._process.communicate(result_line)
            return
        sent = threading.Event()

        def read(_: int) -> bytes:
            if sent.is_set():
                return b""
            sent.set()
            return result_line

        with suppress(ClientError):
            self._session.feed(read).join()


def print_messages(lines: Iterable[str]) -> None:
    """Print srun's own messages to stderr."""
    print("".join(f"srun: {line}\n" for line in lines), end="", file=sys.stderr, flush=True)


def _propagate(agents: Agents, allocation: SlurmAllocation, parsed: ParsedOptions, *, is_in_job: bool) -> str | None:
    """Return a step's --propagate. In a job, a step gets all of its script's limits, as a child process would."""
    if is_in_job:
        return parsed.values.get("propagate", "ALL")
    options = {**parsed.values, "partition": allocation.variables.get("SLURM_JOB_PARTITION", "")}
    options = with_default_propagate(lambda method, path, body: agents.request(method, path, body).json(), options)
    return options.get("propagate")


def _mpi_type(parsed: ParsedOptions, request: StepRequest, *, is_in_job: bool) -> str:
    """Return the type of MPI launcher that a step needs, or "". Raises OptionError for an unknown type."""
    kind = parsed.get("mpi") or os.environ.get("SLURM_MPI_TYPE", "")
    if not kind and request.tasks > 1:
        kind = detect_mpi(parsed.words[0])
    if kind in NO_LAUNCHER_TYPES:
        return ""
    launcher(kind)
    if is_in_job and "chdir" not in parsed and not shutil.which(parsed.words[0]):
        return ""  # let each task report it (a launcher stops at the first)
    return kind


def _for_mpi_launcher(request: StepRequest) -> StepRequest:
    """Return the request without the layouts that an MPI launcher does not follow, and report them."""
    if request.all_tasks and not request.first_rank:
        print_messages(["each component of this step gets an MPI_COMM_WORLD of its own"])
    if request.cyclic and 1 < request.node_count < request.tasks:
        print_messages(["--distribution=cyclic is ignored for an MPI program: use `mpirun --map-by node` instead"])
        request = request._replace(cyclic=False)
    return request._replace(first_rank=0, all_tasks=0)


def run_step(agents: Agents, allocation: SlurmAllocation, parsed: ParsedOptions, environment: Mapping[str, str]) -> int:
    """Run a step and return its highest exit code."""
    containers, request = JobContainers(agents, allocation), step_request(parsed, allocation)
    name = parsed.get("job-name") or os.path.basename(parsed.words[0])
    kind = _mpi_type(parsed, request, is_in_job=containers.local_index is not None)
    if kind:
        request = _for_mpi_launcher(request)
    propagate = _propagate(agents, allocation, parsed, is_in_job=containers.local_index is not None)
    limits = encode_limits(current_limits(), propagate)
    overlaps = "overlap" in parsed or "oversubscribe" in parsed or "SLURM_STEP_ID" in os.environ
    gpus = step_gpus(parsed.values, allocation.variables, request.node_count, request.tasks)
    claim = StepClaim(containers, request, name, overlaps=overlaps, whole="whole" in parsed, gpus=gpus.wanted or 0)
    code = 1
    try:
        names = [allocation.nodes[node_index] for node_index in claim.nodes]
        variables = step_variables(parsed, request, claim.step, names, os.environ.get("SLURM_JOB_NAME", name))
        if gpus.wanted is not None:
            variables["SLURM_GPUS_ON_NODE"] = str(gpus.wanted)
        if "preserve-env" in parsed:
            variables = {name: value for name, value in variables.items() if name not in PRESERVED_VARIABLES}
        nodes = claim.nodes
        if "verbose" in parsed:
            print_messages(describe_launch(allocation, request, claim.step, nodes))
        parsed.words = with_visible_gpus(parsed.words, gpus, claim.gpu_mask, max(request.tasks_per_node))
        if kind or len(nodes) > 1:
            truncate_output_files(
                parsed, request, claim.step, names, {**allocation.variables, **variables}, os.getcwd()
            )
        own_variables = node_variables(parsed, request, allocation, nodes)
        if kind:
            parsed, variables = wrap_in_launcher(kind, parsed, request, nodes, variables)
            request, nodes = StepRequest(tasks=1, node_count=1), nodes[:1]
        environment = {**environment, **variables}
        parts = _parts(containers, nodes)
        launch_spec_for = partial(
            encode_launch_spec,
            parsed,
            request,
            claim.step,
            directory=os.getcwd(),
            umask=current_umask(),
            limits=limits,
        )
        _feed(parts, [launch_spec_for(index, {**environment, **own_variables[index]}) for index in range(len(parts))])
        code = _wait_for_parts(
            parts, kill_on_failure=kills_on_bad_exit(parsed), quit_on_interrupt="quit-on-interrupt" in parsed
        )
    finally:
        claim.release(code)
    return code


def _parts(containers: JobContainers, nodes: Sequence[int]) -> list[StepPart]:
    """Start a part on each node. Remote sessions open concurrently because each takes some time."""
    others = [node for node in nodes if node != containers.local_index]
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if FILES_PER_NODE * len(others) > soft_limit // 2:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    remote_parts: dict[int, StepPart] = {}
    try:
        if len(others) > 1:
            from concurrent.futures import ThreadPoolExecutor

            with ThreadPoolExecutor(CONCURRENT_SESSIONS_MAX) as threads:
                for node, future in [(node, threads.submit(RemotePart, containers, node)) for node in others]:
                    remote_parts[node] = future.result()
        elif others:
            remote_parts[others[0]] = RemotePart(containers, others[0])
    except BaseException:
        for part in remote_parts.values():
            part.end()
        raise
    # Start local parts on this thread, because a local part exits with the thread that started it.
    return [remote_parts[node] if node in remote_parts else LocalPart(PART_COMMAND) for node in nodes]


def _feed(parts: Sequence[StepPart], launch_specs: Sequence[bytes]) -> None:
    """Send each part its launch specification, followed by a copy of stdin."""
    queues: list[queue.Queue[bytes]] = [queue.Queue(PIECES_AHEAD) for _ in parts]
    for part, waiting, first in zip(parts, queues, launch_specs, strict=True):
        part.feed(partial(_read_input, io.BytesIO(first), waiting))

    def read() -> None:
        piece = b"-"
        while piece:
            try:
                piece = os.read(0, PIECE_BYTES)
            except OSError:
                piece = b""
            for waiting in queues:
                waiting.put(piece)

    threading.Thread(target=read, daemon=True).start()


def _read_input(launch_spec: io.BytesIO, stdin: queue.Queue[bytes], size_bytes: int) -> bytes:
    """Return a part's next input. A launch specification with a large environment needs several requests."""
    return launch_spec.read(size_bytes) or stdin.get()


def _wait_for_parts(parts: Sequence[StepPart], *, kill_on_failure: bool, quit_on_interrupt: bool) -> int:
    codes: list[int] = []

    def wait(part: StepPart) -> None:
        code = part.wait()
        codes.append(code if code >= 0 else 128 - code)
        if codes[-1] and kill_on_failure:
            for other in parts:
                if other is not part:
                    other.signal("TERM")

    threads = [threading.Thread(target=wait, args=(part,), daemon=True) for part in parts]
    with _signals(parts, quit_on_interrupt=quit_on_interrupt):
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    return max(codes)


@contextmanager
def _signals(parts: Sequence[StepPart], *, quit_on_interrupt: bool) -> Iterator[None]:
    """Forward signals to the tasks. With `quit_on_interrupt`, the first Ctrl-C aborts them."""
    last_s = -ABORT_S

    def forward_signal(number: int, _frame: FrameType | None) -> None:
        nonlocal last_s
        should_abort, last_s = quit_on_interrupt or time.monotonic() - last_s < ABORT_S, time.monotonic()
        for part in parts:
            if number == signal.SIGINT and should_abort:
                part.end()
            else:
                part.signal(FORWARDED_SIGNALS[signal.Signals(number)])

    handlers = {number: signal.signal(number, forward_signal) for number in FORWARDED_SIGNALS}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
