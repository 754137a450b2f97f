"""Serve the calls that a client sends through an exec session.

A message is a length followed by a pickle. The client first sends the address at which the worker accepts its peers,
and their certificate. The worker responds with the port and its time limit.

A request is (call, module files, new objects, dropped names, archive to fetch), where the call is (needs, sections,
part of a batch, keep_going, is_inline) or None. New objects are sizes by name, and their contents follow the message.
The worker responds with live entries as bytes, a list with each record and the size of its large value, and finally the
tuple (whether it can run another call, whether its disk is low, whether the fetch has succeeded). A worker that yields
sends None, and exits at the end of the session, so that the client can first move its results.

The client's last message is None. A session that ends without it has expired, and `guard.py` saves the results.
"""

import mmap
import os
import pickle
import select
import signal
import socket
import sys
import threading
import time
lazy from collections.abc import Callable, Iterator
lazy from typing import IO, Any

from . import modules, peers, results
from .calls import run_batch, run_calls
from .events import events
from .initializer import initializer
from .layout import (
    CHUNK_BYTES,
    FLAGS,
    HAS_EXPIRED,
    HAS_RESULTS,
    IS_DISMISSED,
    OBJECTS,
    OFFSET_BYTES,
    RESPONSE,
    ROOT,
    SOCKET,
    path_of,
)
from .loading import forget_classes, stored
from .supervisor import Supervisor
from .work_directory import work_directory

CONNECT_TIMEOUT_S = 60.0
"""The time for which a warm worker waits for its client."""
FREE_BYTES_MIN = 2 << 30
"""The free disk space below which a worker gives up its results, unless that is more than half of the disk."""
YIELD_REQUEST_S = 2.0
"""The time for which a request to yield is valid. The scheduler repeats it every second while it applies."""


def encode_message(value: object) -> bytes:
    data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    return len(data).to_bytes(OFFSET_BYTES, "big") + data


def read_message(read: Callable[[int], bytes]) -> Any:
    size_bytes = int.from_bytes(read(OFFSET_BYTES), "big")
    return pickle.loads(read(size_bytes))  # noqa: S301 (the user's own data)


def read_chunks(read: Callable[[int], bytes], size_bytes: int) -> Iterator[bytes]:
    for start in range(0, size_bytes, CHUNK_BYTES):
        yield read(min(CHUNK_BYTES, size_bytes - start))


class _YieldRequests:
    """Receives the scheduler's signal in a thread, so that it never interrupts a call. All threads must block it."""

    def __init__(self) -> None:
        self._valid_until_s = 0.0
        self._wakeup = os.pipe()
        self._is_awake = False
        threading.Thread(target=self._receive, daemon=True).start()

    def _receive(self) -> None:
        while True:
            signal.sigwait([signal.SIGWINCH])
            self._valid_until_s = time.monotonic() + YIELD_REQUEST_S
            if not self._is_awake:
                self._is_awake = True
                _, write_end = self._wakeup
                os.write(write_end, b".")

    def wait_for_input(self, descriptor: int) -> bool:
        """Wait until the descriptor is readable. Return False if the worker should yield instead."""
        read_end, _ = self._wakeup
        while time.monotonic() >= self._valid_until_s:
            readable, _, _ = select.select([descriptor, read_end], [], [])
            if read_end not in readable:
                return True
            os.read(read_end, 1)
            self._is_awake = False
        return False


def connect() -> int:
    """Pass this exec session's input and output to the worker of the same task, and wait for it to exit."""
    with socket.socket(socket.AF_UNIX) as connection:
        while connection.connect_ex(SOCKET):  # The session ends with the task if the worker never listens.
            time.sleep(0.01)
        socket.send_fds(connection, [b"."], [0, 1])
        connection.recv(1)
    return 0


def _accept() -> tuple[socket.socket, list[int]]:
    """Return a socket that lasts as long as the client's session, and the session's input and output."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(SOCKET)
        listener.listen()
        listener.settimeout(CONNECT_TIMEOUT_S)
        try:
            connection, _ = listener.accept()
        except TimeoutError:
            sys.exit(f"The Executor did not connect to this worker within {CONNECT_TIMEOUT_S:g} s.")
    _, descriptors, _, _ = socket.recv_fds(connection, 1, 2)  # `connect` sends one byte and two descriptors.
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return connection, descriptors


def _update_modules(files: dict[str, bytes]) -> None:
    changed, unloaded = modules.update(files)
    if not changed:
        return
    if initializer.is_loaded or unloaded != changed:  # A reload resets the changed modules in the client, too.
        events.notices.append(
            f"The module {changed[0]} has changed, so warm workers import your modules again and repeat any "
            "initializer. The state that earlier calls left in them is lost."
        )
    stored.discard(stored.values)
    initializer.reset()
    forget_classes()


def _update_files(source: IO[bytes], added: dict[str, int], dropped: list[str]) -> None:
    stored.discard(dropped)
    for name in dropped:
        if os.path.exists(path_of(f"{OBJECTS}/{name}")):  # A call may have emptied the work directory.
            os.unlink(path_of(f"{OBJECTS}/{name}"))
    for name, size_bytes in added.items():
        os.makedirs(path_of(OBJECTS), exist_ok=True)
        with open(path_of(f"{OBJECTS}/{name}"), "wb") as file:
            file.writelines(read_chunks(source.read, size_bytes))


class _Server:
    """Runs the requests of one session. `flags` is shared with the parent process."""

    def __init__(self, source: IO[bytes], output: IO[bytes], identity: str, flags: memoryview) -> None:
        self._source = source
        self._output = output
        self._identity = identity
        self._flags = flags
        self._call_count = 0
        self._response = open(path_of(RESPONSE), "ab", buffering=0)  # noqa: SIM115 (it lasts as long as the process)
        self._is_recording = False

    def run(self) -> None:
        """Serve the session to its end. Raises EOFError or BrokenPipeError if it expires."""
        yield_requests = _YieldRequests()
        while yield_requests.wait_for_input(self._source.fileno()):
            request = read_message(self._source.read)
            if request is None:
                return
            events.live = self._send
            self._handle(*request)
        self._send(None)
        while request := read_message(self._source.read):  # The client may have sent another call in the meantime.
            for _ in read_chunks(self._source.read, sum(request[2].values())):
                pass

    def _respond(self, message: object, *, flush: bool = True) -> None:
        """Send a message, and keep a copy, because the end of the session discards its unread output."""
        data = encode_message(message)
        self._record(data)
        self._write(data, flush=flush)

    def _record(self, data: bytes) -> None:
        try:
            self._is_recording = self._is_recording and self._response.write(data) == len(data)
        except OSError:  # The disk is full.
            self._is_recording = False

    def _send(self, message: object) -> None:
        self._write(encode_message(message), flush=True)

    def _write(self, data: bytes, *, flush: bool) -> None:
        with events.lock:  # A thread of the call may also print.
            self._output.write(data)
            if flush:
                self._output.flush()

    def _handle(
        self, call: Any, module_files: dict[str, bytes], added: dict[str, int], dropped: list[str], wanted: Any
    ) -> None:
        self._response.truncate(0)
        self._is_recording = call is not None
        self._call_count += call is not None
        self._record(encode_message(self._call_count))
        _update_files(self._source, added, dropped)
        if module_files:
            _update_modules(module_files)
        has_fetched = wanted is not None and peers.fetch(wanted[0], wanted[1], self._identity)
        self._flags[HAS_RESULTS] |= has_fetched
        if call is not None:
            self._run_call(*call)
        with events.lock:
            events.live = None
        is_disk_low = False
        if self._flags[HAS_RESULTS] and os.path.isdir(ROOT):
            disk = os.statvfs(ROOT)
            is_disk_low = disk.f_bavail * disk.f_frsize < min(FREE_BYTES_MIN, disk.f_blocks * disk.f_frsize // 2)
        self._respond((work_directory.restore(), is_disk_low, has_fetched))

    def _run_call(self, needs: list[Any], sections: list[bytes], part: Any, keep_going: bool, is_inline: bool) -> None:
        os.chdir(ROOT)
        results.inline_bytes_max = float("inf") if is_inline else CHUNK_BYTES
        self._flags[HAS_RESULTS] |= any(isinstance(need, tuple) for need in needs)  # Their other copies may be gone.
        if part is None:
            records = run_calls([(sections[0], needs)])
        else:
            start, end, may_group = part
            records = run_batch(needs, sections, range(start, end), keep_going, may_group, Supervisor())
        for record, _, call_count in records:
            values = pickle.loads(record)[0]  # noqa: S301
            size_bytes = os.path.getsize(path_of(values)) if isinstance(values, str) else 0
            self._flags[HAS_RESULTS] |= bool(size_bytes)
            # The next call of a batch may crash the process.
            self._respond([record, size_bytes, call_count], flush=part is not None)


def serve() -> int:
    """Run calls until the session ends or the scheduler needs this worker's resources."""
    from . import guard  # The client also imports this module, and its system may lack these signals.

    results.is_warm = True
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGWINCH])
    session, (input_fd, output_fd) = _accept()
    flags = memoryview(mmap.mmap(-1, len(FLAGS)))
    with open(input_fd, "rb") as source, open(output_fd, "wb") as output:
        address, identity = read_message(source.read)
        listener = peers.listen(address) if address else None
        port = listener.getsockname()[1] if listener else 0
        output.write(encode_message((port, float(os.environ.get("FOFOCA_TIME_LIMIT_S", 0)))))
        output.flush()
        signal.pthread_sigmask(signal.SIG_BLOCK, guard.SIGNALS)
        pid = os.fork()
        if not pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, {*mask, signal.SIGWINCH})
            if listener is not None:
                listener.close()
            try:
                _Server(source, output, identity, flags).run()
                flags[IS_DISMISSED] = True
            except EOFError, BrokenPipeError, pickle.UnpicklingError:
                flags[HAS_EXPIRED] = True
                os.dup2(os.open(os.devnull, os.O_WRONLY), output_fd)  # Closing the output flushes it again.
            return 0
    if listener is not None:
        threading.Thread(target=peers.serve, args=(listener, identity), daemon=True).start()
    return guard.guard(pid, session, flags)
