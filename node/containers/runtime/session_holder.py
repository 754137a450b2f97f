"""Hold an exec session: a command in a container, its pipes or terminal, and its unread output.

The holder is a separate process, so that job steps and interactive shells outlive the agent that started them. It is a
script that uses only the standard library:

    session_holder.py DIRECTORY TOKEN METADATA ROWS COLUMNS UMASK COMMAND...

0 rows means no terminal. The script returns once the socket TOKEN in DIRECTORY accepts requests, one per connection. It
continues in the background until it receives END. After the command has exited, it also exits if its socket is removed,
or LINGER_S after the last request.

Data is addressed by offset, so a retransmitted chunk is applied only once. A read request acknowledges all output
before its offset. When a buffer is full, the command blocks until the reader catches up.
"""

import _signal as signal  # type: ignore[import-not-found]  # `signal` and `socket` are slow to import
import fcntl
import os
import select
import struct
import sys
import termios
import time
from _socket import AF_UNIX, SOCK_STREAM, socket

REQUEST = struct.Struct("<cQQdI")
"""The request header: the kind of request, two numbers, the time to wait, and the length of the data that follows."""
RESPONSE = struct.Struct("<qII")
"""The response header: a number, and the lengths of the two byte strings that follow."""
WRITE = b"w"
READ = b"r"
CONTROL = b"c"
METADATA = b"a"
END = b"e"
RUNNING = -1
BUFFER_BYTES = PIPE_BYTES = 1 << 20
DRAIN_S = 0.5
LINGER_S = 3600.0
POLL_INTERVAL_S = 1.0
SOCKET_PATH = "/proc/self/fd/{}/{}"
"""A socket path that goes through the directory's descriptor, because socket paths are limited to 107 bytes."""


class Suppressed:
    """A replacement for `contextlib.suppress`, which is slow to import."""

    def __init__(self, *errors: type[BaseException]) -> None:
        self._errors = errors

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> bool:
        return kind is not None and issubclass(kind, self._errors)


class Buffer:
    def __init__(self, source: int | None) -> None:
        self.source = source
        self.offset = 0
        self.data = bytearray()

    def acknowledge(self, offset: int) -> None:
        if offset > self.offset:
            count = min(offset - self.offset, len(self.data))
            del self.data[:count]
            self.offset += count

    def fill(self) -> bool:
        """Read from the source, and return whether there was data or end of file."""
        assert self.source is not None
        try:
            chunk = os.read(self.source, BUFFER_BYTES - len(self.data))
        except BlockingIOError:
            return False
        except OSError:  # no process has the terminal open
            chunk = b""
        self.data += chunk
        if not chunk:
            self.source = None
        return True


class SessionHolder:
    """The event loop that runs the command, buffers its streams and serves pending requests."""

    def __init__(self, listener: socket, metadata: bytes, argv: list[str], size: tuple[int, int]) -> None:
        self.listener = listener
        self.about = metadata
        self.terminal = size[0] > 0
        self.input: int | None
        self.sigchld_fd = _open_sigchld_pipe()
        self.pid, self.input, sources = _start(argv, size)
        self.buffers = [Buffer(source) for source in sources]
        self.code = RUNNING
        self.input_offset = 0
        self.writing: list[tuple[socket, memoryview, bool]] = []
        self.reading: list[tuple[socket, float]] = []
        self.quiet_since_s = self.last_request_s = time.monotonic()

    def run(self, path: str) -> None:
        while self.code == RUNNING or (time.monotonic() - self.last_request_s < LINGER_S and os.path.exists(path)):
            poller = select.poll()
            poller.register(self.listener, select.POLLIN)
            if self.code == RUNNING:
                poller.register(self.sigchld_fd, select.POLLIN)
            for buffer in self.buffers:
                if buffer.source is not None and len(buffer.data) < BUFFER_BYTES:
                    poller.register(buffer.source, select.POLLIN)
            if self.writing and self.input is not None:  # input is pending
                poller.register(self.input, select.POLLOUT)
            descriptors = {descriptor for descriptor, _ in poller.poll(self._poll_timeout_s() * 1000)}
            if self.sigchld_fd in descriptors:
                self._reap_command()
            for buffer in self.buffers:
                if buffer.source in descriptors and buffer.fill():
                    self.quiet_since_s = time.monotonic()
            self._drain()
            self._write()
            if self.listener.fileno() in descriptors and not self._handle_request():
                return
            self._respond_to_readers()

    def _poll_timeout_s(self) -> float:
        now_s = time.monotonic()
        deadlines_s = [wait_until_s for _, wait_until_s in self.reading]
        if self.code != RUNNING:
            deadlines_s += [now_s + POLL_INTERVAL_S]
            if not self._is_drained() and not self._is_full():
                deadlines_s += [self.quiet_since_s + DRAIN_S]
        return max(0.0, min(deadlines_s, default=now_s + LINGER_S) - now_s) + 0.001

    def _reap_command(self) -> None:
        os.read(self.sigchld_fd, 512)
        exited_pid, status = os.waitpid(self.pid, os.WNOHANG)
        if not exited_pid:  # it was only stopped or continued
            return
        code = os.waitstatus_to_exitcode(status)
        self.code = code if code >= 0 else 128 - code  # Signal n gives -n, which a shell reports as 128 + n.
        self.quiet_since_s = time.monotonic()

    def _is_drained(self) -> bool:
        return all(buffer.source is None for buffer in self.buffers)

    def _is_full(self) -> bool:
        return any(len(buffer.data) >= BUFFER_BYTES for buffer in self.buffers)

    def _drain(self) -> None:
        """Close the streams after the command has exited and they have been quiet for DRAIN_S.

        The command's descendants could otherwise hold the pipes open forever.
        """
        quiet = time.monotonic() - self.quiet_since_s >= DRAIN_S
        if self.code != RUNNING and quiet and not self._is_full():
            for buffer in self.buffers:
                buffer.source = None

    def _write(self) -> None:
        """Write the pending input in order, as far as the command accepts it."""
        while self.writing:
            client, data, last = self.writing[0]
            try:
                count = os.write(self.input, data) if self.input is not None and data else len(data)
            except BlockingIOError:
                return
            except OSError:  # stdin is closed, so discard further input
                self.input = None
                count = len(data)
            self.input_offset += count
            if count < len(data):
                self.writing[0] = client, data[count:], last
                continue
            del self.writing[0]
            if last and self.input is not None:
                self._end_input(self.input)
            _respond(client, self.input_offset)

    def _handle_request(self) -> bool:
        client = socket(fileno=self.listener._accept()[0])  # type: ignore[attr-defined]
        client.settimeout(10)
        self.last_request_s = time.monotonic()
        try:
            kind, first, second, wait_s, length = REQUEST.unpack(_receive_exactly(client, REQUEST.size))
            data = _receive_exactly(client, length)
        except OSError:
            client.close()
            return True
        if kind == READ:
            for buffer, offset in zip(self.buffers, (first, second), strict=False):
                buffer.acknowledge(offset)
            self.reading.append((client, time.monotonic() + wait_s))
        elif kind == WRITE:
            self._queue_input(client, first, data, ended=bool(second))
        elif kind == CONTROL:
            self._control(first, second, data.decode())
            _respond(client, 0)
        elif kind == METADATA:
            _respond(client, self.code, self.about)
        else:
            self._signal(signal.SIGKILL)
            with Suppressed(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
            _respond(client, 0)
        return bool(kind != END)

    def _queue_input(self, client: socket, offset: int, data: bytearray, *, ended: bool) -> None:
        expected_offset = self.input_offset + sum(len(chunk) for _, chunk, _ in self.writing)
        # Skip the bytes that have already arrived. A chunk that follows a gap is skipped entirely.
        skipped_bytes = expected_offset - offset if offset <= expected_offset else len(data)
        new_data = memoryview(data)[skipped_bytes:]
        is_last = ended and offset + len(data) <= expected_offset + len(new_data)
        self.writing.append((client, new_data, is_last))
        self._write()

    def _end_input(self, descriptor: int) -> None:
        with Suppressed(OSError):
            if self.terminal:
                os.write(descriptor, b"\x04")  # Ctrl-D
            else:
                os.close(descriptor)
        self.input = None

    def _control(self, rows: int, columns: int, name: str) -> None:
        if self.terminal and self.code == RUNNING and rows and columns:
            source = self.buffers[0].source
            if source is not None:
                resize(source, rows, columns)
                os.kill(self.pid, signal.SIGWINCH)
        if name:
            self._signal(getattr(signal, f"SIG{name}"))

    def _signal(self, number: int) -> None:
        """Signal the command: the child of the attach helper, or the started process itself if it has no child."""
        if self.code != RUNNING:
            return
        try:
            with open(f"/proc/{self.pid}/task/{self.pid}/children") as file:
                children = [int(word) for word in file.read().split()]
        except OSError:
            children = []
        for pid in children or [self.pid]:
            with Suppressed(ProcessLookupError):
                os.kill(pid, number)

    def _respond_to_readers(self) -> None:
        finished = self.code != RUNNING and self._is_drained()
        has_update = finished or any(buffer.data for buffer in self.buffers)
        now_s = time.monotonic()
        for client, until_s in self.reading:
            if has_update or now_s >= until_s:
                texts = [bytes(buffer.data) for buffer in self.buffers]
                _respond(client, self.code if finished else RUNNING, *texts)
        if has_update:
            self.reading = []
        else:
            self.reading = [(client, until_s) for client, until_s in self.reading if now_s < until_s]


def _receive_exactly(client: socket, length: int) -> bytearray:
    data = bytearray(length)
    missing = memoryview(data)
    while missing:
        count = client.recv_into(missing)
        if not count:
            raise OSError("the client disconnected")
        missing = missing[count:]
    return data


def _respond(client: socket, number: int, first: bytes = b"", second: bytes = b"") -> None:
    """Send a response and close the connection. Errors are ignored, because a disconnected client retries."""
    with Suppressed(OSError):
        client.sendall(RESPONSE.pack(number, len(first), len(second)) + first + second)
    client.close()


def _open_sigchld_pipe() -> int:
    """Return a pipe that becomes readable when a child process changes state."""
    read_fd, wake = os.pipe()
    os.set_blocking(wake, False)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    return read_fd


def resize(terminal: int, rows: int, columns: int) -> None:
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))


def _disable_line_editing(terminal: int) -> None:
    """Leave early input to the container's own terminal. This one would echo it too, and turn Ctrl-D into NUL."""
    attributes = termios.tcgetattr(terminal)
    attributes[3] &= ~(termios.ICANON | termios.ECHO)  # the local modes
    termios.tcsetattr(terminal, termios.TCSANOW, attributes)


def _start(argv: list[str], size: tuple[int, int]) -> tuple[int, int, list[int]]:
    """Start the command, and return its pid, its input descriptor and its output descriptors."""
    parent_fds: tuple[int, ...]
    rows, _ = size
    has_terminal = rows != 0
    if has_terminal:
        ours, theirs = os.openpty()
        resize(ours, *size)
        if any(word.endswith("/lxc-attach") for word in argv):
            _disable_line_editing(theirs)
        child_fds = (theirs, theirs, theirs)
        parent_fds = (ours, ours)
    else:
        stdin_read, stdin_write = os.pipe()
        stdout_read, stdout_write = os.pipe()
        stderr_read, stderr_write = os.pipe()
        child_fds = (stdin_read, stdout_write, stderr_write)
        parent_fds = (stdin_write, stdout_read, stderr_read)
    pid = os.fork()
    if not pid:
        try:
            os.setsid()
            if has_terminal:
                fcntl.ioctl(child_fds[0], termios.TIOCSCTTY, 0)
            for number, end in enumerate(child_fds):
                os.dup2(end, number)
            for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
                signal.signal(number, signal.SIG_DFL)  # an agent started with `&` ignores some, such as SIGINT
            os.execvpe(argv[0], argv, {})  # noqa: S606
        finally:
            os._exit(127)
    for end in {*child_fds}:
        os.close(end)
    for fd in {*parent_fds}:
        os.set_blocking(fd, False)
        if not has_terminal:  # larger pipes save round trips; the kernel may refuse
            with Suppressed(OSError):
                fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    return pid, parent_fds[0], list(parent_fds[1:])


def main() -> None:
    directory, token, metadata, rows, columns, umask, *argv = sys.argv[1:]
    listener = socket(AF_UNIX, SOCK_STREAM)
    path = SOCKET_PATH.format(os.open(directory, os.O_PATH), token)
    os.umask(0o177)  # The socket gets mode 0600.
    listener.bind(path)
    listener.listen(16)
    os.umask(int(umask, 8))
    if os.fork():
        os._exit(0)
    os.setsid()
    os.chdir("/")
    null = os.open("/dev/null", os.O_RDWR)
    for number in range(3):
        os.dup2(null, number)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    try:
        SessionHolder(listener, metadata.encode(), argv, (int(rows), int(columns))).run(path)
    finally:
        with Suppressed(OSError):
            os.unlink(path)


if __name__ == "__main__":
    main()
