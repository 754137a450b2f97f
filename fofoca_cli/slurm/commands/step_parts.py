"""Start the parts of a step, of which there is one per node, and relay their streams and signals."""

import os
import resource
import signal
import subprocess
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
lazy from concurrent.futures import ThreadPoolExecutor

from fofoca_cli.slurm.commands.job_containers import PART_COMMAND, JobContainers
from fofoca_cli.slurm.commands.step_input import PartInput
from fofoca_cli.slurm.commands.step_output import EVENT, MESSAGE, LineJoiner, atomic_pieces
from fofoca_cli.support.exec_session import WAIT_S
from node.base.errors import ApiProblem, ClientError

LAST_EVENTS_S = 2.0
REST_OF_LINE_S = 0.2
CONCURRENT_SESSIONS_MAX = 32
FILES_PER_NODE = 3
"""The open files for one node's input, output and signals."""
FORWARDED_SIGNALS = {
    signal.SIGINT: "INT", signal.SIGTERM: "TERM", signal.SIGHUP: "HUP", signal.SIGQUIT: "QUIT", signal.SIGUSR1: "USR1",
    signal.SIGUSR2: "USR2",
}  # fmt: skip


class StepPart(ABC):
    """The launcher of a step's tasks on one node."""

    def __init__(self, containers: JobContainers, node_index: int, step: int, launch_spec: bytes) -> None:
        self._containers = containers
        self._node_index = node_index
        self._step = step
        self.input = PartInput(launch_spec)
        self.on_event: Callable[[str], None] = lambda _: None
        """Another thread calls this with each event of the launcher."""
        self._is_lost = False
        self._end_of_wait = threading.Event()

    @abstractmethod
    def launch(self) -> None:
        """Start to send the input, with which the launcher starts the tasks."""

    @abstractmethod
    def wait(self) -> int: ...

    @abstractmethod
    def end(self) -> None:
        """Kill the launcher, and with it the tasks."""

    @abstractmethod
    def _signal_launcher(self, number: signal.Signals) -> bool: ...

    def request(self, request: int) -> bool:
        """Send a request of step_marks.h, and return whether the launcher received it."""
        return not self._is_lost and self._containers.send_request(self._node_index, self._step, request)

    def signal(self, number: int) -> bool:
        """Send a signal to the tasks, and return whether their node received it."""
        if number in FORWARDED_SIGNALS:  # This is cheaper than a request, and older launchers support it.
            return not self._is_lost and self._signal_launcher(signal.Signals(number))
        return self.request(number)

    def terminate(self) -> None:
        """Send SIGTERM to the tasks, or stop waiting for their node if it has failed."""
        if not self.signal(signal.SIGTERM):
            self.stop_waiting_for_node()

    def kill(self) -> None:
        """Kill the tasks. If possible, the launcher survives to report them."""
        if not self.signal(signal.SIGKILL):
            self.end()

    def stop_waiting_for_node(self) -> None:
        self._end_of_wait.set()


class LocalPart(StepPart):
    """A part on this node. Its tasks inherit this process's stdout and stderr."""

    def __init__(self, containers: JobContainers, node_index: int, step: int, launch_spec: bytes) -> None:
        super().__init__(containers, node_index, step, launch_spec)
        self._events, writer = os.pipe()
        # In srun's process group, the launcher would receive Ctrl-C both from the terminal and from srun.
        self._process = subprocess.Popen(
            [*PART_COMMAND, str(writer)], stdin=subprocess.PIPE, start_new_session=True, pass_fds=[writer]
        )
        os.close(writer)

    def launch(self) -> None:
        assert self._process.stdin is not None
        self.input.feed(self._process.stdin)

    def wait(self) -> int:
        reader = threading.Thread(target=self._read_events, daemon=True)
        reader.start()
        code = self._process.wait()
        reader.join(LAST_EVENTS_S)  # The launcher of an older release passes the pipe on to its tasks' children.
        return code

    def _read_events(self) -> None:
        with open(self._events, "rb") as events:
            for line in events:
                self.on_event(line.decode().strip())

    def _signal_launcher(self, number: signal.Signals) -> bool:
        self._process.send_signal(number)
        return True

    def end(self) -> None:
        self._process.kill()


class RemotePart(StepPart):
    """A part on another node, reached through the agents. `outputs` are the descriptors for its stdout and stderr."""

    def __init__(
        self, containers: JobContainers, node_index: int, step: int, launch_spec: bytes, outputs: tuple[int, int]
    ) -> None:
        super().__init__(containers, node_index, step, launch_spec)
        self._stdout, self._stderr = outputs
        self.session = containers.session(node_index, [*PART_COMMAND, "2"])
        self._has_lost_output = False

    def launch(self) -> None:
        self.session.feed(self.input.read)

    def wait(self) -> int:
        node = self._containers.node_names[self._node_index]
        try:
            return self._relay_output()
        except ClientError as error:
            self._is_lost = True
            if self._end_of_wait.is_set():  # srun or the end of the job has killed the launcher.
                return 128 + signal.SIGKILL
            is_gone = isinstance(error, ApiProblem) and error.status == 404
            reason = "the node has failed, or the job is ending" if is_gone else error
            print_messages([f"error: Lost the step's tasks on {node}: {reason}"])
        except OSError as error:
            print_messages([f"error: Cannot copy the input or output of the step's tasks on {node}: {error}"])
            self.end()  # the tasks would otherwise outlive srun, on cores that the next step gets
            return 1
        threading.Thread(target=self._wait_for_node, daemon=True).start()
        self._end_of_wait.wait()
        return 1

    def _wait_for_node(self) -> None:
        try:
            self._containers.wait_for_node(self._node_index)
        finally:
            self.stop_waiting_for_node()

    def _relay_output(self) -> int:
        stdout = LineJoiner()
        stderr = LineJoiner()
        code = None
        try:
            for chunk in self.session.output():
                out, err, code = chunk
                self._write_output(self._stdout, stdout.add(out))
                errors = stderr.add(err)
                for event in EVENT.findall(errors):
                    self.on_event(event.decode())
                self._write_output(self._stderr, MESSAGE.sub(b"", EVENT.sub(b"", errors)))
                print_messages(map(os.fsdecode, MESSAGE.findall(errors)))
                self.session.wait_s = REST_OF_LINE_S if stdout.held or stderr.held else WAIT_S
        finally:
            self._write_output(self._stdout, stdout.held)
            self._write_output(self._stderr, stderr.held)
        for descriptor in {self._stdout, self._stderr} - {1, 2}:
            with self._reporting_lost_output():
                os.close(os.dup(descriptor))  # NFS reports a full disk or quota only when it sends the data.
        return code or int(self._has_lost_output)

    def _write_output(self, descriptor: int, data: bytes) -> None:
        with self._reporting_lost_output():
            for piece in atomic_pieces(data):
                write_all(descriptor, piece)

    @contextmanager
    def _reporting_lost_output(self) -> Iterator[None]:
        """Report a failed write. As in Slurm, tasks continue on a full disk, because other ranks may depend on them.

        Raises ConnectionError if the reader has exited, where a local task would get SIGPIPE.
        """
        try:
            yield
        except ConnectionError:
            raise
        except OSError as error:
            if not self._has_lost_output:
                node = self._containers.node_names[self._node_index]
                print_messages([f"error: Lost output of the step's tasks on {node}: {error}. The tasks continue."])
            self._has_lost_output = True

    def _signal_launcher(self, number: signal.Signals) -> bool:
        return self.session.control(signal=FORWARDED_SIGNALS[number])

    def end(self) -> None:
        self.stop_waiting_for_node()
        self.session.close()


def write_all(descriptor: int, data: bytes) -> None:
    """Write all of `data` without buffering, because several threads share the descriptor."""
    while data:
        data = data[os.write(descriptor, data) :]


def print_messages(lines: Iterable[str]) -> None:
    """Print srun's own messages to stderr."""
    text = "".join(f"srun: {line}\n" for line in lines)
    # If stderr is full or closed, srun must still finish the step and report the result through its exit code.
    with suppress(OSError):
        write_all(2, os.fsencode(text))


def start_parts(
    containers: JobContainers, step: int, launch_specs: Mapping[int, bytes], outputs: tuple[int, int]
) -> list[StepPart]:
    """Start a part on each node of `launch_specs`. Remote sessions open concurrently, because each takes some time."""
    others = [node for node in launch_specs if node != containers.local_index]
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if FILES_PER_NODE * len(others) > soft_limit // 2:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    remote_parts: dict[int, StepPart] = {}
    try:
        if len(others) > 1:
            with ThreadPoolExecutor(CONCURRENT_SESSIONS_MAX) as threads:
                futures = [
                    threads.submit(RemotePart, containers, node, step, launch_specs[node], outputs) for node in others
                ]
                for node, future in zip(others, futures, strict=True):
                    remote_parts[node] = future.result()
        elif others:
            remote_parts[others[0]] = RemotePart(containers, others[0], step, launch_specs[others[0]], outputs)
    except BaseException:
        for part in remote_parts.values():
            part.end()
        raise
    # Start local parts on this thread, because a local part exits with the thread that started it.
    return [remote_parts.get(node) or LocalPart(containers, node, step, spec) for node, spec in launch_specs.items()]
