"""The containers' DNS resolver. It resolves the names of tasks and services and forwards all other queries.

The resolver listens on the bridges and identifies the requester by its source address, which containers cannot forge
(see `rules.py`). Concurrent queries and connections are limited per container and in total, and one owner cannot starve
another (see `fair_slots.py`). Forwarded queries have a timeout. While no agent runs, `standby.py` serves the queries.

The ranks of a gang start together and look each other up immediately, so the resolver waits briefly for a missing name
in the requester's own job. If the member is still missing, perhaps because its image is being fetched, the response is
SERVFAIL. Stub resolvers retry after SERVFAIL but treat NXDOMAIN as final.
"""

import errno
import socket
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_address

import trio

from cluster.address_book import TaskAddresses
from node.base.draining import open_draining_nursery
from node.network.dns import messages
from node.network.dns.fair_slots import FairSlots
from node.network.dns.forwarder import PORT, Forwarder, receive_message, send_message
from node.network.dns.messages import Question
from node.network.dns.names import (
    DOMAIN,
    NameQuery,
    Requester,
    ServiceQuery,
    find,
    is_cluster_name,
    parse_service,
    parse_tasks,
)
from node.network.dns.search_domains import RESOLV_CONF
from node.network.dns.service_names import ServiceNames

FALLBACK_PORTS = range(61_053, 61_063)
"""Fallback ports for when a host program has bound `PORT` on all addresses.

They lie above the published and ephemeral ports.
"""
SERVICE_TTL_S = 1
"""The TTL is short because instances start and stop frequently."""
QUERIES_MAX = 512
QUERIES_PER_CONTAINER_MAX = 64
STREAMS_MAX = 256
STREAMS_PER_CONTAINER_MAX = 32
WAIT_S = 2.5
"""Must be shorter than the retry timeout of a container's stub resolver (node/containers/runtime/lxc/network.py)."""
POLL_S = 0.1
STREAM_TIMEOUT_S = 10.0
"""A TCP connection is closed when no query has arrived for this long."""
PIPELINED_MAX = 4
"""How many queries of one TCP connection are processed concurrently."""
STREAM_BYTES_MAX = 65_535
DRAIN_S = 1.0
"""How long the queries in progress may take when a server stops."""


class DnsServer(ABC):
    """Receives queries over UDP and TCP."""

    @abstractmethod
    async def resolve(self, message: bytes, source: str, bytes_max: int) -> bytes | None:
        """Return the response to a query, or None to drop it."""

    @asynccontextmanager
    async def serving(self, sockets: Iterable[socket.socket]) -> AsyncIterator[None]:
        """Serve during the block, and then finish the queries in progress, even after an error or a cancellation.

        The next server on these sockets receives only the queries that this one has not read.
        """
        async with open_draining_nursery(DRAIN_S) as queries, trio.open_nursery() as listeners:
            self.serve(sockets, listeners, queries)
            yield
            listeners.cancel_scope.cancel()

    def serve(self, sockets: Iterable[socket.socket], listeners: trio.Nursery, queries: trio.Nursery) -> None:
        """Receive queries in the nursery `listeners`, and process them in `queries`. The caller closes the sockets."""
        for bound in sockets:
            if bound.type == socket.SOCK_DGRAM:
                listeners.start_soon(self._serve_datagrams, trio.socket.from_stdlib_socket(bound), queries)
            else:
                listeners.start_soon(self._serve_streams, bound, queries)

    async def _serve_datagrams(self, datagrams: trio.socket.SocketType, nursery: trio.Nursery) -> None:
        async def reply(message: bytes, source: tuple[str, int]) -> None:
            response = await self.resolve(message, source[0], messages.DATAGRAM_BYTES_MAX)
            if response is not None:
                with suppress(OSError):
                    await datagrams.sendto(response, source)

        while True:
            try:
                message, source = await datagrams.recvfrom(4096)
            except OSError:
                continue  # an earlier response was undeliverable
            nursery.start_soon(reply, message, source)

    async def _serve_streams(self, bound: socket.socket, nursery: trio.Nursery) -> None:
        async def handle(stream: trio.SocketStream) -> None:
            async with stream:
                # the client may have disconnected
                with suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
                    await self._handle_stream(stream, stream.socket.getpeername()[0])

        # `trio.serve_listeners` would close the socket, which the standby must hand over.
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(bound))
        while True:
            try:
                nursery.start_soon(handle, await listener.accept())
            except OSError as error:
                if error.errno not in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS):
                    raise
                await trio.sleep(POLL_S)

    async def _handle_stream(self, stream: trio.SocketStream, source: str) -> None:
        """Answer all queries of a TCP connection (RFC 7766). glibc sends its A and AAAA queries over one connection."""
        slots = trio.Semaphore(PIPELINED_MAX)
        sending = trio.Lock()

        async def reply(message: bytes) -> None:
            response = await self.resolve(message, source, STREAM_BYTES_MAX)
            if response is None:
                nursery.cancel_scope.cancel()
                return
            try:
                async with sending:
                    await send_message(stream, response)
            except trio.BrokenResourceError:  # The client has disconnected.
                nursery.cancel_scope.cancel()
            slots.release()

        async with trio.open_nursery() as nursery:
            while True:
                nursery.cancel_scope.deadline = trio.current_time() + STREAM_TIMEOUT_S
                await slots.acquire()
                try:
                    message = await receive_message(stream)
                except trio.BrokenResourceError:
                    break
                if not message:
                    break
                nursery.start_soon(reply, message)


@dataclass(eq=False)
class Resolver(DnsServer):
    """The DNS server for this node's containers.

    `requester_at` returns the local container with a given address. `tasks_of` yields running tasks, including at least
    those that match a query. `previous` has the previous agent's services, which apply until `services` is ready.
    `refresh` updates the tasks for a query. `task_at` returns the task on any node that has an address.
    """

    requester_at: Callable[[str], Requester | None]
    tasks_of: Callable[[NameQuery], Iterable[TaskAddresses]]
    upstream: Callable[[], Sequence[str]]
    services: ServiceNames
    previous: ServiceNames | None = None
    refresh: Callable[[NameQuery, Requester], Awaitable[None]] | None = None
    task_at: Callable[[str], TaskAddresses | None] = lambda _address: None

    def __post_init__(self) -> None:
        self._queries = FairSlots(QUERIES_MAX, QUERIES_PER_CONTAINER_MAX)
        self._streams = FairSlots(STREAMS_MAX, STREAMS_PER_CONTAINER_MAX)
        self._forwarder = Forwarder()

    async def resolve(self, message: bytes, source: str, bytes_max: int) -> bytes | None:
        """Return the response to a query, or None if the query is malformed, has an unknown source or exceeds the
        limits.
        """
        requester = self.requester_at(source)
        question = messages.parse(message)
        if requester is None or question is None:
            return None
        if question.error_code:
            return messages.build_response(question, question.error_code)
        scope = trio.CancelScope()
        slot = self._queries.acquire(requester.owner, source, scope.cancel)
        if slot is None:
            return None
        try:
            with scope:
                if is_cluster_name(question.name):
                    return await self._resolve_local(question, requester, bytes_max)
                response = self._resolve_instances(question, requester, bytes_max)
                response = response or self._resolve_address(question, requester)
                return response or await self._forward(question, message, requester, bytes_max)
            return None  # preempted by another query
        finally:
            self._queries.release(slot)

    async def _resolve_local(self, question: Question, requester: Requester, bytes_max: int) -> bytes:
        if question.query.opcode() != messages.QUERY:
            return messages.build_response(question, messages.NOT_IMPLEMENTED)
        query = requester.query_for(question.name)
        if query is None:
            return await self._resolve_service(question, requester, bytes_max)
        if addresses := await self._addresses(query, requester):
            return messages.build_response(question, messages.NO_ERROR, addresses, bytes_max)
        code = messages.SERVER_FAILED if requester.is_gang_member(query) else messages.NO_NAME
        return messages.build_response(question, code)

    def _resolve_instances(self, question: Question, requester: Requester, bytes_max: int) -> bytes | None:
        """Answer `tasks.NAME` if the requester has a service with that name. Otherwise return None."""
        query = parse_tasks(question.name)
        services = self._services_for(query, requester)
        query = query and services.qualify(query, requester)
        if query is None or not services.exists(query, requester.owner):
            return None
        addresses = services.instance_addresses(query, requester.owner)
        return messages.build_response(question, messages.NO_ERROR, addresses, bytes_max)

    def _resolve_address(self, question: Question, requester: Requester) -> bytes | None:
        """Answer a PTR query for a task's address. Otherwise return None."""
        address = messages.reverse_address(question)
        task = self.task_at(address) if address else None
        if task is None:
            return None
        if task.owner != requester.owner:
            return messages.build_response(question, messages.NO_NAME)
        return messages.build_ptr_response(question, f"job{task.job}-{task.index}.{DOMAIN}")

    def _services_for(self, query: ServiceQuery | None, requester: Requester) -> ServiceNames:
        previous = self.previous
        if query is None or previous is None or self.services.is_ready:
            return self.services
        if previous.exists(previous.qualify(query, requester), requester.owner):
            return previous
        return self.services

    async def _resolve_service(self, question: Question, requester: Requester, bytes_max: int) -> bytes:
        query = parse_service(question.name)
        owner = requester.owner
        deadline = trio.current_time() + WAIT_S
        services = self._services_for(query, requester)
        while query is not None and not services.is_ready:
            if trio.current_time() >= deadline:
                return messages.build_response(question, messages.SERVER_FAILED)
            await trio.sleep(POLL_S)
        query = query and services.qualify(query, requester)
        if query is None or not services.exists(query, owner):
            return messages.build_response(question, messages.NO_NAME)
        if question.kind == messages.SRV:
            targets = services.targets(query, owner)
            return messages.build_srv_response(question, targets, bytes_max, SERVICE_TTL_S)
        addresses = services.addresses(query, owner)
        return messages.build_response(question, messages.NO_ERROR, addresses, bytes_max, SERVICE_TTL_S)

    async def _addresses(self, query: NameQuery, requester: Requester) -> list[str]:
        deadline = trio.current_time() + (WAIT_S if requester.may_exist_soon(query) else 0.0)
        refresh_deadline = trio.current_time() + WAIT_S
        while True:
            if self.refresh is not None:
                with trio.move_on_at(refresh_deadline):
                    await self.refresh(query, requester)
            addresses = find(query, requester.owner, self.tasks_of(query))
            if addresses or trio.current_time() >= deadline:
                return addresses
            await trio.sleep(POLL_S)

    async def _forward(self, question: Question, message: bytes, requester: Requester, bytes_max: int) -> bytes:
        upstream = [] if requester.internal else self.upstream()  # A query could carry data to the outside.
        response = await self._forwarder.forward(upstream, message, tcp=bytes_max > messages.DATAGRAM_BYTES_MAX)
        code = messages.SERVER_FAILED if upstream else messages.REFUSED
        return response or messages.build_response(question, code)

    async def _handle_stream(self, stream: trio.SocketStream, source: str) -> None:
        requester = self.requester_at(source)
        if requester is None:
            return
        scope = trio.CancelScope()
        slot = self._streams.acquire(requester.owner, source, scope.cancel)
        if slot is None:
            return
        try:
            with scope:
                await super()._handle_stream(stream, source)
        finally:
            self._streams.release(slot)


def open_sockets(addresses: Sequence[str]) -> list[socket.socket]:
    """Return a UDP socket and a listening TCP socket for each address.

    A fallback port is used if a host program has bound `PORT`. Raises OSError if an address cannot be bound.
    """
    for port in (PORT, *FALLBACK_PORTS):
        try:
            return _open(addresses, port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise OSError(errno.EADDRINUSE, f"Ports {PORT} and {FALLBACK_PORTS[0]} to {FALLBACK_PORTS[-1]} are all in use.")


def _open(addresses: Iterable[str], port: int) -> list[socket.socket]:
    """Bind `port` for UDP and TCP on all `addresses`, or on none of them. Raises OSError on failure."""
    opened = []
    with ExitStack() as undo:
        for address in addresses:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            datagrams = undo.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            datagrams.bind((address, port))
            listener = socket.create_server((address, port), family=family, backlog=socket.SOMAXCONN)
            opened += [datagrams, undo.enter_context(listener)]
        undo.pop_all()
    return opened


class HostNameservers:
    """The DNS servers in the host's resolv.conf.

    The file is reread when it changes, for example after a VPN connects.
    """

    def __init__(self, local_addresses: Iterable[str]) -> None:
        self._local_addresses = frozenset(local_addresses)
        self._read_at = -1
        self._servers: list[str] = []

    def __call__(self) -> list[str]:
        """Return the host's DNS servers, which may be none."""
        try:
            changed_at = RESOLV_CONF.stat().st_mtime_ns
            if changed_at != self._read_at:
                self._servers = upstream_of(RESOLV_CONF.read_text(errors="replace"), self._local_addresses)
                self._read_at = changed_at
        except FileNotFoundError:
            self._servers = []
        return self._servers


def upstream_of(text: str, local_addresses: Iterable[str]) -> list[str]:
    """Return the servers in a resolv.conf, excluding this resolver's own addresses."""
    servers = []
    for line in text.splitlines():
        words = line.split()
        if words[:1] == ["nameserver"] and len(words) > 1 and words[1] not in local_addresses:
            with suppress(ValueError):
                servers.append(str(ip_address(words[1])))
    return servers[:3]  # C libraries also use only the first three.
