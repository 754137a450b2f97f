"""Serve the calls that a client sends through an exec session.

A message is a length followed by a pickle. A request is (call, module files, new objects, dropped names), where the
call is (needs, sections, keep_going) or None. A response is (content of the result file, large values, whether the
worker can run another call). New objects and large values are sizes by name, and their contents follow the message. A
large value whose name is that of an object stays in the worker instead. A worker that yields sends None, and exits at
the end of the session, so that the client can first move these values. Live entries precede a response as bytes.
"""

from __future__ import annotations

import os
import pickle
import select
import signal
import socket
import sys
import threading
import time

from . import modules, results
from .calls import run_batch, run_calls
from .events import events
from .initializer import initializer
from .layout import CHUNK_BYTES, OBJECTS, OFFSET_BYTES, ROOT, SOCKET, path_of
from .loading import forget_classes, stored
from .work_directory import work_directory

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import IO, Any

CONNECT_TIMEOUT_S = 60.0
"""The time for which a warm worker waits for its client."""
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
    """Receives the scheduler's signal in a thread, so that it never interrupts a call. Create it before any thread."""

    def __init__(self) -> None:
        self._valid_until_s = 0.0
        self._wakeup = os.pipe()
        self._is_awake = False
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGWINCH])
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


def _accept() -> list[int]:
    """Return the input and output of the client's session. The process exits when that session ends."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(SOCKET)
        listener.listen()
        listener.settimeout(CONNECT_TIMEOUT_S)
        try:
            connection, _ = listener.accept()
        except TimeoutError:
            sys.exit(f"The Executor did not connect to this worker within {CONNECT_TIMEOUT_S:g} s.")
    _, descriptors, _, _ = socket.recv_fds(connection, 1, 2)  # `connect` sends one byte and two descriptors.

    def exit_without_client() -> None:
        connection.recv(1)
        time.sleep(1)  # An idle worker exits normally in the meantime.
        os._exit(0)

    threading.Thread(target=exit_without_client, daemon=True).start()
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return descriptors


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


def _handle(source: IO[bytes]) -> list[bytes]:
    """Read one request, and return the records of its calls."""
    call, module_files, added, dropped = read_message(source.read)
    stored.discard(dropped)
    for name in dropped:
        if os.path.exists(path_of(f"{OBJECTS}/{name}")):  # A call may have emptied the work directory.
            os.unlink(path_of(f"{OBJECTS}/{name}"))
    for name, size_bytes in added.items():
        os.makedirs(path_of(OBJECTS), exist_ok=True)
        with open(path_of(f"{OBJECTS}/{name}"), "wb") as file:
            file.writelines(read_chunks(source.read, size_bytes))
    if module_files:
        _update_modules(module_files)
    if call is None:
        return []
    needs, sections, keep_going = call
    os.chdir(ROOT)
    if len(sections) > 1:
        return [record for record, _ in run_batch(needs, sections, keep_going)]
    return [record for record, _ in run_calls(b"", [(sections[0], needs)])]


def _respond(output: IO[bytes], records: list[bytes]) -> None:
    names = [values for values, *_ in map(pickle.loads, records) if isinstance(values, str)]
    sizes = {name: os.path.getsize(path_of(name)) for name in names}
    content = b"".join((*records, pickle.dumps(None)))
    is_reusable = work_directory.restore()
    output.write(encode_message((content, sizes, is_reusable)))
    for name, size_bytes in sizes.items():
        if name.startswith(OBJECTS):
            continue
        with open(path_of(name), "rb") as file:
            os.unlink(path_of(name))
            output.writelines(read_chunks(file.read, size_bytes))
    output.flush()


def serve() -> int:
    """Run calls until the session ends or the scheduler needs this worker's resources."""
    results.is_warm = True
    yield_requests = _YieldRequests()
    input_fd, output_fd = _accept()
    with open(input_fd, "rb") as source, open(output_fd, "wb") as output:

        def send_live(entry: bytes) -> None:
            output.write(encode_message(entry))
            output.flush()

        while yield_requests.wait_for_input(input_fd):
            if not source.peek(1):
                return 0
            events.live = send_live
            records = _handle(source)
            with events.lock:  # A thread of the call may still print.
                events.live = None
            _respond(output, records)
        output.write(encode_message(None))
        output.flush()
        while source.read(CHUNK_BYTES):  # The client may have sent another call in the meantime.
            pass
    return 0
