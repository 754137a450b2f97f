"""Manage the sessions that run commands and copy files in running containers. Clients read and write them in chunks.

The number of sessions is limited, and a session is closed when its client has been inactive for too long. Each
session's command, pipes and buffers live in a holder process, which the next agent recovers after a restart.

The only access rule here is that a session can be used only by the user who opened it. Callers check all other
permissions.
"""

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
from node.containers.allocations.freezer import Freezer
from node.containers.allocations.sessions.exec_process import IDLE_S, SIGNALS, ExecRequest, ExecSession, SessionHolders
from node.containers.runtime.errors import ContainerError, UnknownContainerError
from node.containers.runtime.protocol import AttachCommand, AttachUser, SignalTarget
from node.containers.runtime.runtime import Runtime
from node.containers.runtime.session_holder import CONTROL, END, METADATA, READ, RUNNING, WRITE
from node.images.errors import ImageError
from node.images.stack import find_user
from node.security.tokens import ID_BYTES

ACCESS_LENGTH = 2 * ID_BYTES
"""A session id starts with the id of the access token that opened it, so that the next agent can check for revocation
too.
"""
NO_ACCESS_TOKEN = "0" * ACCESS_LENGTH
SESSIONS_MAX = 256
PER_USER_MAX = 64
INPUT_BYTES_MAX = 1 << 20
IDLE_S_MAX = 86_400
THAW_WAIT_S = 5.0
THAW_POLL_S = 0.1
"""A backup freezes a container briefly. The wait is below the timeout of a forwarded request."""
REAP_INTERVAL_S = 5.0
USER_LENGTH_MAX = 100
ARGV_BYTES_MAX = 1 << 20
SIZE_MAX = 10_000
PORT_MAX = 65_535

log = logs.get("sessions")


class ExecOutput(msgspec.Struct, frozen=True, array_like=True):
    """The output after the requested offsets. `exit_code` is None while the command runs or more output follows."""

    stdout: bytes = b""
    stderr: bytes = b""
    exit_code: int | None = None


class ExecControl(msgspec.Struct, frozen=True, array_like=True):
    """A new terminal size (0 leaves it unchanged) and a signal name without SIG ("" sends none)."""

    rows: int = 0
    columns: int = 0
    signal: str = ""


class ExecSessions:
    def __init__(
        self, runtime: Runtime, directory: Path, freezer: Freezer, revoked: Callable[[str], bool] = lambda access: False
    ) -> None:
        """`directory` holds the sessions of this agent and its predecessor. `revoked` checks an access token's id."""
        self._runtime = runtime
        self._revoked = revoked
        self._holders = SessionHolders(directory)
        self.set_frozen = freezer.set_frozen
        self._sessions: dict[str, ExecSession] = {}
        self._recovered = trio.Event()
        self._signals = KeyedLocks()

    async def run(self) -> None:
        """Recover sessions, and then periodically close those whose client is inactive or whose token is revoked."""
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
            self._holders.close()  # a failover agent stops while its process keeps running

    async def _recover(self) -> None:
        for token in self._holders.tokens():
            if token in self._sessions:
                continue
            try:
                _, metadata, _ = await self._holders.request(token, METADATA)
                self._sessions[token] = ExecSession.from_metadata(metadata.decode(), trio.current_time())
            except NotFound, ValueError:
                self._holders.remove_socket(token)

    async def open(self, user: str, container: str, request: ExecRequest, access: str = "") -> str:
        """Start a session in a container and return its id. `access` is the id of the caller's access token.

        Raises InvalidValue, Busy or NotFound.
        """
        check(request)
        self._check_limits(user)
        try:
            attach = await self._attach_command(container, request)
        except UnknownContainerError as error:
            raise NotFound(str(error)) from None
        except (ContainerError, ImageError) as error:
            raise CallerError(str(error)) from None
        self._check_limits(user)  # other sessions may have opened during the user's lookup
        if request.copy:
            arguments = [*attach.files, request.copy, request.path]
            action = f"{request.copy} {request.path}"
        elif request.port:
            arguments = [*attach.relay, str(request.port)]
            action = f"port {request.port}"
        elif request.input_of:
            arguments = [*attach.command]
            action = "standard input"
        elif attach.refusal:
            raise CallerError(f"Cannot run a command in task {container}: {attach.refusal}.")
        else:
            arguments = [*attach.command, *request.argv]
            action = " ".join(request.argv)[:200]
        token = (access or NO_ACCESS_TOKEN) + secrets.token_hex(16)[ACCESS_LENGTH:]
        session = ExecSession(user, container, request.idle_s, trio.current_time())
        self._sessions[token] = session
        try:
            await self._holders.start(token, arguments, session, request)
        except BaseException:
            del self._sessions[token]
            raise
        log.info("exec session opened", user=user, container=container, what=action, tty=request.tty)
        return token

    async def _attach_command(self, container: str, request: ExecRequest) -> AttachCommand:
        if request.input_of:
            return AttachCommand(self._runtime.access.input_command(container), files=())
        for _ in range(round(THAW_WAIT_S / THAW_POLL_S)):
            if not self._runtime.freezer.is_frozen(container):
                break
            await trio.sleep(THAW_POLL_S)
        if request.copy:
            return self._runtime.access.attach_command(container, tty=request.tty)
        if not request.user:
            return self._runtime.access.exec_command(container, tty=request.tty)
        entry = await trio.to_thread.run_sync(find_user, self._runtime.access.image_roots(container), request.user)
        user = AttachUser(entry.uid, entry.gid, entry.groups, entry.home)
        return self._runtime.access.attach_command_as(container, user, tty=request.tty)

    def _check_limits(self, user: str) -> None:
        if len(self._sessions) >= SESSIONS_MAX:
            raise Busy(
                f"Cannot open a session: this node has reached its limit of {SESSIONS_MAX} sessions. Try again later."
            )
        if sum(session.user == user for session in self._sessions.values()) >= PER_USER_MAX:
            raise Busy(
                f"Cannot open a session: {user} has reached the limit of {PER_USER_MAX} sessions on this node. "
                "Close one first."
            )

    async def write(self, user: str, token: str, offset: int, data: bytes, ended: bool) -> int:
        """Send input, and return the total number of input bytes accepted. `ended` marks the last chunk."""
        accepted, _, _ = await self._request(user, token, WRITE, offset, int(ended), data=data)
        return accepted

    async def read(self, user: str, token: str, stdout: int, stderr: int, wait_s: float) -> ExecOutput:
        """Return the output after these offsets as soon as there is any, or no output after `wait_s` seconds."""
        code, out, err = await self._request(user, token, kind=READ, first=stdout, second=stderr, wait_s=wait_s)
        if code != RUNNING and token in self._sessions:
            self._sessions[token].idle_s = min(IDLE_S, self._sessions[token].idle_s)
        return ExecOutput(out, err, code if code != RUNNING else None)

    async def control(self, user: str, token: str, control: ExecControl) -> None:
        """Resize the terminal or send a signal to the command. Raises InvalidValue for a bad size or signal."""
        if control.rows and control.columns:
            _check_size(control.rows, control.columns)
        if control.signal and control.signal not in SIGNALS:
            raise InvalidValue("signal", control.signal, f"Use one of these signals: {', '.join(SIGNALS)}.")
        await self._request(user, token, CONTROL, control.rows, control.columns, data=control.signal.encode())

    async def close(self, user: str, token: str) -> None:
        """Close a session and kill its command."""
        await self._terminate(token, await self._session(user, token))

    async def _terminate(self, token: str, session: ExecSession) -> None:
        self._sessions.pop(token, None)
        with suppress(NotFound):
            await self._holders.request(token, END)
        log.info("exec session closed", user=session.user, container=session.container)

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
        """Send a signal to containers, and return how many received it. Raises CallerError if none did."""
        reached = 0
        reason = ""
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
    """Raise InvalidValue if no container could run the request."""
    arguments = (*request.argv, request.path)
    has_nul = any("\0" in argument for argument in arguments)
    if has_nul or sum(len(argument.encode()) for argument in arguments) > ARGV_BYTES_MAX:
        raise InvalidValue(
            "argv",
            "",
            f"The arguments must not contain NUL characters, and can have at most {ARGV_BYTES_MAX:,} bytes in total.",
        )
    if request.input_of and request != ExecRequest(idle_s=request.idle_s, input_of=request.input_of):
        raise InvalidValue("input_of", request.input_of, "Combine it only with task and idle_s.")
    if request.port:
        if not 1 <= request.port <= PORT_MAX or request.argv or request.copy or request.tty or request.user:
            raise InvalidValue("port", request.port, f"Use 1 to {PORT_MAX}, without argv, copy, tty and user.")
    elif request.copy:
        if request.copy not in ("get", "put"):
            raise InvalidValue("copy", request.copy, "Use 'get' or 'put'.")
        if not request.path.startswith("/"):
            raise InvalidValue("path", request.path, "Use an absolute path in the container.")
    elif not (request.input_of or (request.argv and request.argv[0])):
        raise InvalidValue("argv", list(request.argv), "A command is required.")
    if request.user and (request.copy or len(request.user) > USER_LENGTH_MAX):
        raise InvalidValue("user", request.user[:USER_LENGTH_MAX], "Use USER or USER:GROUP, and only with a command.")
    if request.tty:
        _check_size(request.rows, request.columns)
    if not 1 <= request.idle_s <= IDLE_S_MAX:
        raise InvalidValue("idle_s", request.idle_s, f"The value must be from 1 to {IDLE_S_MAX:,}.")


def _check_size(rows: int, columns: int) -> None:
    for name, value in (("rows", rows), ("columns", columns)):
        if not 1 <= value <= SIZE_MAX:
            raise InvalidValue(name, value, f"The value must be from 1 to {SIZE_MAX:,}.")
