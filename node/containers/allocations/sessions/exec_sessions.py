"""Sessions for commands and file copies inside running containers, which clients read and write piece by piece.

Owns the sessions, their users and their bounds: their number is limited, and a session whose client is silent for a
while is ended. Their commands, pipes and buffers are those of processes of their own, which the next agent finds. Does
not know jobs, HTTP or permissions: only the user who opened a session can use it.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import Busy, CallerError, InvalidValue, NotFound
from node.base.keyed_locks import KeyedLocks
from node.base.security.tokens import ID_BYTES
from node.containers.allocations.freezer import Freezer
from node.containers.allocations.sessions.exec_process import IDLE_S, SIGNALS, ExecRequest, ExecSession, SessionHolders
from node.containers.runtime.errors import ContainerError, UnknownContainerError
from node.containers.runtime.protocol import SignalTarget
from node.containers.runtime.runtime import Runtime
from node.containers.runtime.session_holder import CONTROL, END, METADATA, READ, RUNNING, WRITE

ACCESS_LENGTH = 2 * ID_BYTES
"""A session's id begins with that of the access token that opened it, so that the next agent knows it too."""
NO_ACCESS_TOKEN = "0" * ACCESS_LENGTH
SESSIONS_MAX = 256
PER_USER_MAX = 64
INPUT_BYTES_MAX = 1 << 20
IDLE_S_MAX = 86_400
REAP_INTERVAL_S = 5.0
ARGV_BYTES_MAX = 100_000
SIZE_MAX = 10_000

log = logs.get("sessions")


class ExecOutput(msgspec.Struct, frozen=True, array_like=True):
    """What came since the offsets asked for. `exit_code`: None while the command runs or more follows."""

    stdout: bytes = b""
    stderr: bytes = b""
    exit_code: int | None = None


class ExecControl(msgspec.Struct, frozen=True, array_like=True):
    """A terminal's new size (0: as it was), and a signal by its name without SIG ("": none)."""

    rows: int = 0
    columns: int = 0
    signal: str = ""


class ExecSessions:
    def __init__(
        self, runtime: Runtime, directory: Path, freezer: Freezer, revoked: Callable[[str], bool] = lambda access: False
    ) -> None:
        """`folder`: for this agent's sessions, and those of the one before; `revoked`: whether an access token is."""
        self._runtime = runtime
        self._revoked = revoked
        self._holders = SessionHolders(directory)
        self.set_frozen = freezer.set_frozen
        self._sessions: dict[str, ExecSession] = {}
        self._recovered = trio.Event()
        self._signals = KeyedLocks()

    async def run(self) -> None:
        """Keep ending sessions whose clients have gone, or may not use them any more."""
        try:
            await self._recover()
            self._recovered.set()
            while True:
                await aligned_sleep(REAP_INTERVAL_S)
                for token, session in list(self._sessions.items()):
                    inactive_s = trio.current_time() - session.last_active_s
                    if inactive_s > session.idle_s or self._revoked(token[:ACCESS_LENGTH]):
                        await self._terminate(token, session)
        finally:
            self._holders.close()  # a stand-in's agent ends, and its process goes on

    async def _recover(self) -> None:
        for token in self._holders.tokens():
            if token in self._sessions:
                continue
            try:
                _, about, _ = await self._holders.request(token, METADATA)
                self._sessions[token] = ExecSession.from_metadata(about.decode(), trio.current_time())
            except (NotFound, ValueError):
                self._holders.remove_socket(token)

    async def open(self, user: str, container: str, request: ExecRequest, access: str = "") -> str:
        """Run something inside; return the session's id. InvalidValue, Busy, NotFound. `access`: see ACCESS_LENGTH."""
        check(request)
        self._check_limits(user)
        try:
            attach = self._runtime.attach_command(container, tty=request.tty)
        except UnknownContainerError as error:
            raise NotFound(str(error)) from None
        except ContainerError as error:
            raise CallerError(str(error)) from None
        arguments = [*attach.files, request.copy, request.path] if request.copy else [*attach.command, *request.argv]
        token = (access or NO_ACCESS_TOKEN) + secrets.token_hex(16)[ACCESS_LENGTH:]
        session = ExecSession(user, container, request.idle_s, trio.current_time())
        self._sessions[token] = session
        try:
            await self._holders.start(token, arguments, session, request)
        except BaseException:
            del self._sessions[token]
            raise
        action = f"{request.copy} {request.path}" if request.copy else " ".join(request.argv)[:200]
        log.info("session opened", user=user, container=container, what=action, tty=request.tty)
        return token

    def _check_limits(self, user: str) -> None:
        if len(self._sessions) >= SESSIONS_MAX:
            raise Busy(
                f"Cannot open a session: this node has reached its limit of {SESSIONS_MAX} sessions. Try again later."
            )
        if sum(each.user == user for each in self._sessions.values()) >= PER_USER_MAX:
            raise Busy(
                f"Cannot open a session: {user} has reached the limit of {PER_USER_MAX} sessions on this node. "
                "Close one first."
            )

    async def write(self, user: str, token: str, offset: int, data: bytes, ended: bool) -> int:
        """Pass input on; return how much of the input has been taken in all. `ended`: nothing follows this piece."""
        accepted, _, _ = await self._request(user, token, WRITE, offset, int(ended), data=data)
        return accepted

    async def from_metadata(self, user: str, token: str, stdout: int, stderr: int, wait_s: float) -> ExecOutput:
        """Return what came after these offsets, as soon as there is something, or nothing after `wait_s`."""
        code, out, err = await self._request(user, token, READ, stdout, stderr, wait_s)
        if code != RUNNING and token in self._sessions:
            self._sessions[token].idle_s = min(IDLE_S, self._sessions[token].idle_s)
        return ExecOutput(out, err, code if code != RUNNING else None)

    async def control(self, user: str, token: str, control: ExecControl) -> None:
        """Resize the terminal, send a signal to the command; InvalidValue."""
        if control.rows and control.columns:
            _check_size(control.rows, control.columns)
        if control.signal and control.signal not in SIGNALS:
            raise InvalidValue("signal", control.signal, f"Use one of these signals: {', '.join(SIGNALS)}.")
        await self._request(user, token, CONTROL, control.rows, control.columns, data=control.signal.encode())

    async def close(self, user: str, token: str) -> None:
        """End a session, and the command with it."""
        await self._terminate(token, await self._session(user, token))

    async def _terminate(self, token: str, session: ExecSession) -> None:
        self._sessions.pop(token, None)
        with suppress(NotFound):
            await self._holders.request(token, END)
        log.info("session closed", user=session.user, container=session.container)

    async def _request(
        self, user: str, token: str, kind: bytes, first: int, second: int, wait_s: float = 0.0, data: bytes = b""
    ) -> tuple[int, bytes, bytes]:
        session = await self._session(user, token)
        try:
            return await self._holders.request(token, kind, first, second, wait_s, data)
        except NotFound:
            self._sessions.pop(token, None)
            raise
        finally:
            session.last_active_s = trio.current_time()

    async def signal(self, containers: Sequence[str], name: str, target: SignalTarget) -> int:
        """Send a signal into containers; return how many got it. Raises CallerError if none did."""
        reached, reason = 0, ""
        for container in containers:
            async with self._signals.acquire(container):
                try:
                    await self._runtime.signal(container, name, target)
                    reached += 1
                except ContainerError as error:
                    reason = str(error)
        if containers and not reached:
            raise CallerError(reason)
        return reached

    async def _session(self, user: str, token: str) -> ExecSession:
        await self._recovered.wait()
        session = self._sessions.get(token)
        if session is None or session.user != user:
            raise NotFound("The session does not exist or has ended.")
        session.last_active_s = trio.current_time()
        return session


def check(request: ExecRequest) -> None:
    """Raise InvalidValue for what no container could run."""
    arguments = (*request.argv, request.path)
    if (
        any("\0" in argument for argument in arguments)
        or sum(len(argument.encode()) for argument in arguments) > ARGV_BYTES_MAX
    ):
        raise InvalidValue(
            "argv",
            "",
            f"The arguments must not contain NUL characters, and can have at most {ARGV_BYTES_MAX:,} bytes in total.",
        )
    if request.copy:
        if request.copy not in ("get", "put"):
            raise InvalidValue("copy", request.copy, "Use 'get' or 'put'.")
        if not request.path.startswith("/"):
            raise InvalidValue("path", request.path, "Use an absolute path in the container.")
    elif not request.argv or not request.argv[0]:
        raise InvalidValue("argv", list(request.argv), "A command is required.")
    if request.tty:
        _check_size(request.rows, request.columns)
    if not 1 <= request.idle_s <= IDLE_S_MAX:
        raise InvalidValue("idle_s", request.idle_s, f"The value must be from 1 to {IDLE_S_MAX:,}.")


def _check_size(rows: int, columns: int) -> None:
    for name, value in (("rows", rows), ("columns", columns)):
        if not 1 <= value <= SIZE_MAX:
            raise InvalidValue(name, value, f"The value must be from 1 to {SIZE_MAX:,}.")
