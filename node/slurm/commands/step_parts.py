"""Start the parts of a step, of which there is one per node, and relay their streams and signals."""

from __future__ import annotations

import io
import os
import queue
import resource
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Protocol

from node.base.errors import ApiProblem, ClientError
from node.slurm.commands.job_containers import PART_COMMAND, JobContainers

PIECE_BYTES = 64 << 10
PIECES_AHEAD = 4
CONCURRENT_SESSIONS_MAX = 32
FILES_PER_NODE = 3
"""The open files for one node's input, output and signals."""
ABORT_S = 1.0
"""Pressing Ctrl-C twice within this time aborts the step."""
FORWARDED_SIGNALS = {
    signal.SIGINT: "INT", signal.SIGTERM: "TERM", signal.SIGHUP: "HUP", signal.SIGQUIT: "QUIT", signal.SIGUSR1: "USR1",
    signal.SIGUSR2: "USR2",
}  # fmt: skip


class StepPart(Protocol):
    """The tasks of a step on one node."""

    def feed(self, read: Callable[[int], bytes]) -> object: ...
    def wait(self) -> int: ...
    def signal(self, name: str) -> object: ...
    def terminate(self) -> None: ...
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

    def terminate(self) -> None:
        self._process.terminate()

    def end(self) -> None:
        self._process.kill()


class RemotePart:
    """A part on another node, reached through the agents."""

    def __init__(self, containers: JobContainers, node_index: int) -> None:
        self._containers = containers
        self._node_index = node_index
        self._session = containers.session(node_index, PART_COMMAND)
        self.feed = self._session.feed
        self._is_lost = False
        self._has_lost_output = False
        # Unlike an Event, a SimpleQueue can be used in a signal handler.
        self._end_of_wait: queue.SimpleQueue[None] = queue.SimpleQueue()

    def wait(self) -> int:
        node = self._containers.node_names[self._node_index]
        try:
            return self._relay_output()
        except ClientError as error:
            self._is_lost = True
            is_gone = isinstance(error, ApiProblem) and error.status == 404
            reason = "the node has failed, or the job is ending" if is_gone else error
            print_messages([f"error: Lost the step's tasks on {node}: {reason}"])
        except OSError as error:
            print_messages([f"error: Cannot copy the input or output of the step's tasks on {node}: {error}"])
            self.end()  # the tasks would otherwise outlive srun, on cores that the next step gets
            return 1
        threading.Thread(target=self._wait_for_node, daemon=True).start()
        self._end_of_wait.get()
        return 1

    def _wait_for_node(self) -> None:
        try:
            self._containers.wait_for_node(self._node_index)
        finally:
            self._stop_waiting_for_node()

    def _stop_waiting_for_node(self) -> None:
        self._end_of_wait.put(None)

    def _relay_output(self) -> int:
        for out, err, code in self._session.output():
            self._write_output(1, out)
            self._write_output(2, err)
            if code is not None:
                return 1 if code == 0 and self._has_lost_output else code
        return 1

    def _write_output(self, descriptor: int, data: bytes) -> None:
        """Write the tasks' output. As in Slurm, they continue on a full disk, because other ranks may depend on them.

        Raises ConnectionError if the reader has exited, where a local task would get SIGPIPE.
        """
        try:
            write_all(descriptor, data)
        except ConnectionError:
            raise
        except OSError as error:
            if not self._has_lost_output:
                node = self._containers.node_names[self._node_index]
                print_messages([f"error: Lost output of the step's tasks on {node}: {error}. The tasks continue."])
            self._has_lost_output = True

    def signal(self, name: str) -> bool:
        """Send a signal to the tasks, and return whether their node received it."""
        return not self._is_lost and self._session.control(signal=name)

    def terminate(self) -> None:
        """Send SIGTERM to the tasks, or stop waiting for their node if it has failed."""
        if not self.signal("TERM"):
            self._stop_waiting_for_node()

    def end(self) -> None:
        self._stop_waiting_for_node()
        self._session.close()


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


def start_parts(containers: JobContainers, nodes: Sequence[int]) -> list[StepPart]:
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


def feed_parts(parts: Sequence[StepPart], launch_specs: Sequence[bytes]) -> None:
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


def wait_for_parts(parts: Sequence[StepPart], *, kill_on_failure: bool, quit_on_interrupt: bool) -> int:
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
        should_abort = quit_on_interrupt or time.monotonic() - last_s < ABORT_S
        last_s = time.monotonic()
        for part in parts:
            if number == signal.SIGTERM:
                part.terminate()
            elif number == signal.SIGINT and should_abort:
                part.end()
            else:
                part.signal(FORWARDED_SIGNALS[signal.Signals(number)])

    handlers = {number: signal.signal(number, forward_signal) for number in FORWARDED_SIGNALS}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
