"""Start and communicate with the holder processes of exec sessions (see node/containers/runtime/session_holder.py)."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec
import trio

from node.base.errors import Busy, NotFound
from node.base.processes import run_process
from node.containers.runtime import session_holder
from node.containers.runtime.session_holder import REQUEST, RESPONSE, SOCKET_PATH
from node.containers.runtime.spec import DEFAULT_UMASK

SIGNALS = ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2", "KILL", "WINCH", "CONT", "STOP", "TSTP")
IDLE_S = 60
HOLDER_BOOTSTRAP = (
    "import sys; sys.argv = sys.argv[1:]; sys.path.append(sys.argv[0].rpartition('/')[0]); "
    "import session_holder; session_holder.main()"
)
"""Imports the holder as a module, which is compiled only once. A script would be compiled on every start."""


class ExecRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to run a command in a container, or to copy ("get" or "put") the files at `path`.

    `rows` and `columns` are the terminal's size in characters. `idle_s` is how long the client may be inactive.
    """

    argv: tuple[str, ...] = ()
    copy: str = ""
    path: str = ""
    tty: bool = False
    rows: int = 24
    columns: int = 80
    idle_s: int = IDLE_S
    user: str = ""
    """The USER[:GROUP] of the image that runs the command, or "" for the task's user."""
    port: int = 0
    """The TCP port of the task to which the session connects instead of running a command, or 0."""
    input_of: int = 0
    """The attempt whose standard input the session provides instead of running a command, or 0."""


class ExecSession(msgspec.Struct):
    """An exec session and the user who owns it."""

    user: str
    container: str
    idle_s: int
    last_active_s: float

    @property
    def about(self) -> str:
        """The text that the holder stores, from which the next agent restores the session."""
        return f"{self.idle_s} {self.container} {self.user}"

    @classmethod
    def from_metadata(cls, metadata: str, now_s: float) -> ExecSession:
        idle_s, container, user = metadata.split(" ", 2)
        return cls(user, container, int(idle_s), now_s)


class SessionHolders:
    """The holder processes of one agent. Each has a socket in `directory`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._path = directory
        self._directory_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)

    def close(self) -> None:
        """Close the directory. The holder processes keep running."""
        os.close(self._directory_fd)

    def tokens(self) -> list[str]:
        """Return the tokens of all holders, including dead ones."""
        return [path.name for path in self._path.iterdir()]

    async def start(self, token: str, command: Sequence[str], session: ExecSession, request: ExecRequest) -> None:
        """Start a holder for a command. Raises Busy on failure.

        The command inherits no variables from the agent, and no descriptors except its pipes or terminal.
        """
        size = (request.rows, request.columns) if request.tty and not request.copy else (0, 0)
        holder = [sys.executable, "-I", "-S", "-c", HOLDER_BOOTSTRAP, session_holder.__file__, str(self._path), token]
        try:
            result = await run_process(
                [*holder, session.about, *map(str, size), f"{DEFAULT_UMASK:o}", *command],
                env={},
                stdout_bytes_max=0,
            )
        except OSError as error:
            raise Busy(f"Cannot start a session: {error.strerror}.") from None
        if result.returncode:
            raise Busy(f"Cannot start a session: {result.stderr.decode(errors='replace').strip()[-200:]}")

    async def request(
        self, token: str, kind: bytes, first: int = 0, second: int = 0, wait_s: float = 0.0, data: bytes = b""
    ) -> tuple[int, bytes, bytes]:
        """Send a request to a holder, and return its response: a number and two byte strings.

        Raises NotFound if the holder no longer exists.
        """
        try:
            async with await trio.open_unix_socket(SOCKET_PATH.format(self._directory_fd, token)) as stream:
                await stream.send_all(REQUEST.pack(kind, first, second, wait_s, len(data)) + data)
                number, stdout_length, stderr_length = RESPONSE.unpack(await _receive_exactly(stream, RESPONSE.size))
                stdout = await _receive_exactly(stream, stdout_length)
                stderr = await _receive_exactly(stream, stderr_length)
        except OSError, trio.BrokenResourceError:
            raise NotFound("The session does not exist or has ended.") from None
        return number, stdout, stderr

    def remove_socket(self, token: str) -> None:
        """Delete the socket that a dead holder left behind."""
        (self._path / token).unlink(missing_ok=True)


async def _receive_exactly(stream: trio.SocketStream, length: int) -> bytes:
    data = bytearray()
    while len(data) < length:
        chunk = await stream.receive_some(length - len(data))
        if not chunk:
            raise trio.BrokenResourceError
        data += chunk
    return bytes(data)
