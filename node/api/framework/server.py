"""Listen for users and other nodes on TCP, with or without TLS, and on Unix sockets.

This module manages the sockets, the connection limits and the stall timeout. Each local socket has a separate
connection limit, so that remote clients who exhaust the TCP limit cannot lock out the operator.
node/api/framework/http_server.py handles the requests.
"""

import os
import socket
import struct
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path

import msgspec
import trio
lazy from starlette.types import ASGIApp, Scope

from fofoca.transport import authority
from fofoca.transport.agents import is_local
from node.api.framework import tls
from node.api.framework.auth import ACCOUNT, FROM_CONTAINER, FROM_SANDBOX, FROM_TASK, LOCAL_UID
from node.api.framework.encryption import Encryption
from node.api.framework.http_server import HttpServer, Load
from node.api.framework.rpc import FIRST_LINE
from node.base import logs
from node.base.http.connections import ServerConnections
from node.base.http.streams import BufferedStream
from node.host.accounts import Accounts, with_primary_group
from node.host.confinement import confinement_of
from node.host.durable_file import closing_fd

LOCAL_CONNECTIONS_MAX = 2560
"""srun needs up to two connections for each node of its job."""
KEEP_ALIVE_S = 15.0
GRACE_S = 3.0
CONNECT_S = 1.0
BACKLOG = 1_024
PEER = struct.Struct("iII")
"""The layout of SO_PEERCRED: PID, UID and GID. See unix(7)."""
CALLS = f"{FIRST_LINE}\r\n".encode("ascii")

Calls = Callable[[BufferedStream, Callable[[], AbstractContextManager[object]]], Awaitable[None]]
"""A function that serves a connection carrying calls from another node (`rpc.serve_calls`)."""

log = logs.get("api")


class ListenConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Listening addresses and connection limits."""

    host: str
    port: int
    socket_path: Path
    encryption: Encryption
    tasks_socket: Path | None = None
    users_socket: Path | None = None
    """The socket for this host's users, who are identified through `accounts`."""
    accounts: Accounts | None = None
    connections_max: int = 1_000
    stall_timeout_s: float = 30.0


async def serve(
    load: Load, calls: Calls, config: ListenConfig, *, task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve until cancelled, then give requests in progress a short grace period. Reports the bound TCP port through
    `task_status`.

    Connections that start with a call from another node go to `calls`, and all others go to the application. Raises
    OSError if an address cannot be bound.
    """
    tcp_listeners = await _open_tcp(config.host, config.port)
    local_listeners = [open_local_socket(config.socket_path)]
    socket_paths = [config.socket_path]
    if config.users_socket is not None and not is_served(config.users_socket):
        local_listeners.append(open_local_socket(config.users_socket, for_all=True))
        socket_paths.append(config.users_socket)
    socket_inodes = {path: path.stat().st_ino for path in socket_paths}
    if config.tasks_socket is not None:
        local_listeners.append(_open_tasks_socket(config.tasks_socket))
    server = _Server(load, calls, config)
    slots = [trio.Semaphore(config.connections_max)] * len(tcp_listeners)  # shared by all TCP listeners
    slots += [trio.Semaphore(LOCAL_CONNECTIONS_MAX) for _ in local_listeners]
    try:
        async with server.connections.accept_from(zip([*tcp_listeners, *local_listeners], slots, strict=True)):
            _host, port, *_ = tcp_listeners[0].socket.getsockname()
            task_status.started(port)
    finally:
        for path, inode in socket_inodes.items():
            with suppress(FileNotFoundError):
                if path.stat().st_ino == inode:  # otherwise another agent has replaced the socket
                    path.unlink()
        for listener in (*tcp_listeners, *local_listeners):
            listener.socket.close()


async def _open_tcp(host: str, port: int) -> list[trio.SocketListener]:
    try:
        return await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG)
    except OSError as error:
        reason = error.strerror or error
        raise OSError(error.errno, f"The API cannot listen on {host}:{port}: {reason}.") from None


def _open_tasks_socket(path: Path) -> trio.SocketListener:
    """Listen through the directory's descriptor, because the data directory's path may be too long for a socket."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with closing_fd(os.open(path.parent, os.O_PATH | os.O_CLOEXEC)) as directory:
        return open_local_socket(Path(f"/proc/self/fd/{directory}/{path.name}"), for_all=True)


def is_served(path: Path) -> bool:
    """Return whether another agent is listening on the users' socket.

    Replacing the socket would disconnect its users.
    """
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(CONNECT_S)
        try:
            probe.connect(str(path))
        except FileNotFoundError, ConnectionRefusedError:
            return False
        except TimeoutError:
            pass  # the other agent is alive but busy
    log.warning(
        "not serving local users: another agent is listening on the socket, so set host.socket to a different path",
        path=path,
    )
    return True


def open_local_socket(path: Path, *, for_all: bool = False) -> trio.SocketListener:
    """Listen on a Unix socket for this user only, or for all users. A socket left by an earlier agent is replaced."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    if for_all:
        path.parent.chmod(0o755)
    temporary_path = path.with_name(path.name + "~")
    temporary_path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    listener.bind(str(temporary_path))
    # Set the mode before the socket gets its final name.
    temporary_path.chmod(0o666 if for_all else 0o600)
    listener.listen(BACKLOG)
    temporary_path.rename(path)
    return trio.SocketListener(trio.socket.from_stdlib_socket(listener))


class _Server:
    def __init__(self, load: Load, calls: Calls, config: ListenConfig) -> None:
        self._encryption = config.encryption
        self._load = load
        self._accounts = config.accounts
        self._http = HttpServer(config.stall_timeout_s)
        self._calls = calls
        self.connections = ServerConnections(self._serve, KEEP_ALIVE_S, GRACE_S, log)

    async def _caller(self, connection: trio.socket.SocketType) -> dict[str, object]:
        """Return the UID and account of a local caller from the kernel, or an empty dictionary for a network
        connection.
        """
        if _is_from_task(connection):
            return {FROM_TASK: True}
        if self._accounts is None or connection.family != socket.AF_UNIX:
            return {}
        pid, uid, gid = PEER.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEER.size))
        account = self._accounts.recently_found(uid)
        if account is None:
            account = await trio.to_thread.run_sync(self._accounts.find, uid)
        confinement = confinement_of(pid, uid)
        return {
            LOCAL_UID: uid,
            ACCOUNT: None if account is None else with_primary_group(account, gid),
            FROM_CONTAINER: confinement.is_in_container,
            FROM_SANDBOX: confinement.is_sandboxed,
        }

    async def _serve(self, socket_stream: trio.SocketStream) -> None:
        stream = BufferedStream(socket_stream)
        idle = self.connections.while_idle
        try:
            with idle():
                await stream.receive_more()
            if stream.buffer.startswith(CALLS) and not _is_from_task(socket_stream.socket):
                await self._calls(stream, idle)
            elif stream.buffer:
                stream = await self._negotiate_tls(stream)
                state = await self._caller(socket_stream.socket)
                select = partial(self._application_for, stream)
                await self._http.serve(stream, select, _address(socket_stream.socket), state, idle)
        except ImportError as error:
            log.error(
                "cannot serve requests: the installed code has changed since the agent started, so restart the agent",
                why=str(error),
            )
        except Exception as error:  # noqa: BLE001 (one bad client must not close other connections)
            log.debug("connection failed", why=repr(error))

    async def _negotiate_tls(self, stream: BufferedStream) -> BufferedStream:
        """Return the stream for HTTP, wrapped in TLS if the client has begun a handshake."""
        connection = stream.transport.socket
        is_handshake = stream.buffer.startswith(tls.HANDSHAKE[: len(stream.buffer)])
        if connection.family == socket.AF_UNIX or not is_handshake:
            return stream
        context = await self._encryption.context(connection.getsockname()[0])
        return BufferedStream(stream.transport, await tls.accept_tls(context, stream.transport, bytes(stream.buffer)))

    async def _application_for(self, stream: BufferedStream, scope: Scope) -> ASGIApp:
        connection = stream.transport.socket
        if stream.stream is stream.transport and connection.family != socket.AF_UNIX:
            local = is_local(connection.getsockname()[0], scope["client"][0])
            if refusal := self._encryption.refusal(scope, is_local=local):
                return refusal
        if scope["path"] == authority.PATH:
            return await self._encryption.authority_response(scope)
        return await self._load()


def _is_from_task(connection: trio.socket.SocketType) -> bool:
    """Return whether a connection arrived at the socket for tasks, which alone is bound through a descriptor."""
    return connection.family == socket.AF_UNIX and connection.getsockname().startswith("/proc/self/fd/")


def _address(connection: trio.socket.SocketType) -> tuple[str, int] | None:
    """Return the peer address of a connection, or None for a Unix socket."""
    if connection.family == socket.AF_UNIX:
        return None
    host, port, *_ = connection.getpeername()
    return host, port
