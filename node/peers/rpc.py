"""RPC between nodes: encrypted, size-limited calls that execute at most once.

A `Method` declares the request and the response of a call. `Peers` holds the method table and the address book, which
the agent fills from gossip.

Each call is an HTTP request whose body is encrypted like a gossip packet, and each response is cryptographically bound
to its request.

After PeerUnreachable, a call may have executed, or may still execute. Its method must therefore be idempotent, or be
declared as a change. A change cannot begin after its timeout, and raises PeerOutcomeUnknown if it may have executed.
"""

import base64
import binascii
import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

import msgspec
import trio

from cluster.gossip.encryption import SESSION_BYTES, BodyCipher, KeyRing
from cluster.gossip.errors import BadPacket
from node.base import logs
from node.base.errors import (
    AgentUnreachable,
    Busy,
    CallerError,
    DiskFull,
    LedgerUnreachable,
    OutcomeUnknown,
    PeerError,
    PeerNotContacted,
    PeerRefused,
    PeerUnreachable,
)
from node.peers.changes import ClockTime, RemoteClocks, no_response, unconfirmed
from node.peers.connections import ConnectionPool
from node.peers.fan_out import Responses, Targets, fan_out
from node.peers.method import Method
from node.peers.state_digest import StateDigest
from scheduler.model.encoding import UNCONVERTED, Encoder
from scheduler.model.errors import InvalidSpec, OperationNotAllowed, Overloaded
from scheduler.model.timeline import HomeIndex, Timeline

BODY_BYTES_MAX = 16 << 20
UNTRUSTED_BODY_BYTES_MAX = 64 << 10
TICKET = b"large body"
CALLS_PER_METHOD_MAX = 256  # pending calls per node and method; many are long polls
MEMBERS_MAX = 20_000
TIMEOUT_S_MAX = 120.0
UNKNOWN_METHOD = "unknown-method"
"""The error code of a call to a method that the node has not registered."""
EXPIRED = "expired"
"""The error code of a change that was not executed, because its deadline has passed or refers to another clock."""

Handler = Callable[[str, bytes], Awaitable[bytes]]


log = logs.get("peers")


def body_cipher(name: str, ring: KeyRing) -> BodyCipher:
    """Return the cipher for this node's RPC bodies."""
    return BodyCipher(ring, name, secrets.token_bytes(SESSION_BYTES), clock=time.time)


class _Call(msgspec.Struct, frozen=True, array_like=True):
    to: str
    method: str
    timeout_s: float
    payload: bytes
    deadline: ClockTime | None = None  # only for a change; release 0.10 ignores it

    def describe_timeout(self) -> str:
        return f"{self.method} timed out after {self.timeout_s:g} s"


class _Response(msgspec.Struct, frozen=True, array_like=True):
    refusal: str  # the error; empty on success
    payload: bytes
    code: str = ""  # the error's code
    now: ClockTime | None = None  # release 0.10 omits it

    def error(self, node: str) -> PeerError:
        if self.code == EXPIRED:
            return PeerNotContacted(node, self.refusal)
        if self.code == OutcomeUnknown.error_code:
            return unconfirmed(node, self.refusal)
        return PeerRefused(node, self.refusal, self.code)


_encode = msgspec.msgpack.Encoder().encode
_decode_call = msgspec.msgpack.Decoder(_Call).decode
_decode_response = msgspec.msgpack.Decoder(_Response).decode


class Peers:
    """The RPC client, method table and address book of one node."""

    def __init__(
        self,
        name: str,
        cipher: BodyCipher,
        connections: ConnectionPool | None = None,
        encoder: Encoder = UNCONVERTED,
    ) -> None:
        self.name = name
        self._encoder = encoder
        self._cipher = cipher
        self._connections = connections or ConnectionPool()
        self._addresses: dict[str, str] = {}
        self._clock = secrets.token_bytes(8)
        self._remote_clocks = RemoteClocks()
        self._homes = HomeIndex()
        self._methods: dict[str, Handler] = {}
        self._register_rest: Callable[[], Awaitable[object]] | None = None
        self._outbound: Counter[tuple[str, str]] = Counter()
        self._inbound: Counter[tuple[str, str]] = Counter()
        self.refused: Counter[str] = Counter()
        """The number of rejected bodies, by reason."""
        self.unknown_key = trio.Event()
        """Set when a body uses a key that this node lacks. Unauthenticated senders can trigger this."""
        self.is_excluded: Callable[[str], bool] = lambda name: False
        """Returns whether a node runs a release that the cluster does not support."""
        self.describe_absence: Callable[[str], str] = lambda name: ""
        """Returns advice if a node is switched off on purpose."""
        self.replicated = StateDigest()
        """The digest of the data that this node exchanges with every node that comes up."""

    # --- Address book

    def set_member(
        self,
        name: str,
        number: int | None,
        api_address: str,
        timelines: Sequence[Timeline] = (),
        boot_epoch: int = 0,
    ) -> None:
        """Add or update a node, with its number (None if unassigned), its API's `host:port` and its timelines."""
        if name not in self._addresses and len(self._addresses) >= MEMBERS_MAX:
            raise Busy(f"Cannot add node {name}: the address book is limited to {MEMBERS_MAX:,} nodes.")
        self.remove_member(name)
        self._addresses[name] = api_address
        if number is not None:
            self._homes.set(name, number, timelines, boot_epoch)

    def set_address(self, name: str, api_address: str) -> None:
        """Set only the API address of a node."""
        self._addresses[name] = api_address

    def set_local_home(self, number: int, timelines: Sequence[Timeline], boot_epoch: int = 0) -> None:
        self._homes.set(self.name, number, timelines, boot_epoch)

    def remove_member(self, name: str) -> None:
        self._addresses.pop(name, None)
        self._homes.remove(name)

    def home_of(self, job_id: int) -> str | None:
        return self._homes.home_of(job_id)

    def address_of(self, name: str) -> str | None:
        """Return the `host:port` of a node's API, or None if it is unknown."""
        return self._addresses.get(name)

    # --- Outgoing calls

    async def call[Request, Response](
        self, node: str, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Call a method on a node and return its result.

        Raises PeerUnreachable if there is no response, PeerRefused if the node rejects the call or its response is
        malformed, and Busy if too many calls to it are pending. See the module's docstring for changes.
        """
        payload = method.request.encode(self._encoder.convert(request))
        call = _Call(node, method.name, min(timeout_s, TIMEOUT_S_MAX), payload)
        response = await self._call_encoded(call, method.is_change)
        try:
            return method.response.decode(response)
        except (ValueError, msgspec.DecodeError) as error:
            raise PeerRefused(node, f"cannot decode its response to {method.name}: {error}") from None

    async def call_each[Request, Response](
        self, nodes: Targets | Iterable[str], method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Responses[Response]:
        """Call a method on several nodes with `fan_out`."""
        return await fan_out(nodes, lambda node: self.call(node, method, request, timeout_s))

    async def _call_encoded(self, call: _Call, is_change: bool) -> bytes:
        node = call.to
        with _limit_concurrency(
            self._outbound, (node, call.method), f"Too many calls to node {node} are pending. Try again later."
        ):
            if is_change and node != self.name:
                response = await self._send_change(call)
            else:
                with trio.move_on_after(call.timeout_s) as timeout:
                    if node == self.name:
                        response = await self._execute(self.name, call)
                    else:
                        response = await self._send(call, call.timeout_s)
                if timeout.cancelled_caught:
                    raise (no_response if is_change else PeerUnreachable)(node, call.describe_timeout())
        if response.refusal:
            raise response.error(node)
        return response.payload

    async def _send_change(self, call: _Call) -> _Response:
        """Send a change with its deadline. If the receiver's clock was unknown, repeat it with the clock's reading.

        The timeout is left to the connection pool, which can report whether anything was sent.
        """
        timeout_at_s = trio.current_time() + call.timeout_s
        # A change that serves another call expires with that call.
        deadline_s = min(timeout_at_s, trio.current_effective_deadline())
        for _ in range(2):
            call = msgspec.structs.replace(call, deadline=self._remote_clocks.convert(call.to, deadline_s))
            response = await self._send(call, max(0.0, timeout_at_s - trio.current_time()))
            if response.code != EXPIRED:
                break
        return response

    async def _send(self, call: _Call, timeout_s: float) -> _Response:
        is_change = call.deadline is not None
        if absence := self.describe_absence(call.to):
            raise PeerNotContacted(call.to, absence)
        address = self.address_of(call.to)
        if address is None:
            raise PeerNotContacted(call.to, "its address is unknown")
        encrypted = self._cipher.encrypt(_encode(call))
        ticket = self._new_ticket() if len(encrypted) > UNTRUSTED_BODY_BYTES_MAX else None
        timeout_at_s = trio.current_time() + timeout_s
        try:
            status, body = await self._connections.post(address, encrypted, timeout_s, BODY_BYTES_MAX, ticket)
        except AgentUnreachable as error:
            if not error.is_unresponsive:
                raise PeerNotContacted(call.to, str(error)) from None
            reason = call.describe_timeout() if trio.current_time() >= timeout_at_s else str(error)
            raise (no_response if is_change else PeerUnreachable)(call.to, reason) from None
        if status == 401:
            raise PeerRefused(
                call.to,
                "it did not accept this node's identity (HTTP status 401); if this lasts, check the keys, clocks and "
                "addresses of both nodes, and its log",
            )
        if status != 200:
            raise PeerRefused(call.to, f"it responded with HTTP status {status}")
        try:
            sender, reply = self._cipher.decrypt(body, self._cipher.nonce_of(encrypted))
            response = _decode_response(reply)
        except (BadPacket, msgspec.DecodeError) as error:
            raise (no_response if is_change else PeerRefused)(
                call.to, f"cannot decrypt its response ({error}); it may belong to another cluster"
            ) from None
        if sender != call.to:
            raise PeerRefused(call.to, f"node {sender} responded instead; check the address")
        if response.now is not None:
            self._remote_clocks.record(call.to, response.now)
        return response

    # --- Incoming calls

    def register[Request, Response](
        self, method: Method[Request, Response], handler: Callable[[str, Request], Awaitable[Response]]
    ) -> None:
        """Register `handler(sender, request)` for a method.

        An error from the handler becomes PeerRefused with the same `error_code` at the caller. OutcomeUnknown becomes
        PeerOutcomeUnknown.
        """

        async def handle_encoded(sender: str, payload: bytes) -> bytes:
            try:
                request = method.request.decode(payload)
            except ValueError as error:
                raise msgspec.DecodeError(str(error)) from None
            response = await handler(sender, request)
            return method.response.encode(self._encoder.convert(response))

        assert method.name not in self._methods, method.name
        self._methods[method.name] = handle_encoded

    def register_later(self, register_rest: Callable[[], Awaitable[object]]) -> None:
        """Set a function that registers the remaining methods when an unregistered method is first called."""
        self._register_rest = register_rest

    def _new_ticket(self) -> str:
        return base64.b64encode(self._cipher.encrypt(TICKET)).decode("ascii")

    def body_bytes_max(self, ticket: str | None) -> int:
        """Return the size limit for a body that has not been read yet. A large body requires a valid ticket.

        A body can be authenticated only once it is entirely in memory, so unauthenticated senders could otherwise
        exhaust the memory.
        """
        if ticket is not None:
            with suppress(BadPacket, binascii.Error, UnicodeEncodeError):
                _sender, plaintext = self._cipher.decrypt(base64.b64decode(ticket.encode("ascii"), validate=True))
                if plaintext == TICKET:
                    return BODY_BYTES_MAX
        return UNTRUSTED_BODY_BYTES_MAX

    async def handle(self, body: bytes) -> tuple[int, bytes]:
        """Execute an incoming call, and return the response's HTTP status and body.

        A bad body never raises an error.
        """
        try:
            sender, plain = self._cipher.decrypt(body)
            call = _decode_call(plain)
        except BadPacket as error:
            return self._refuse(error.reason, str(error))
        except msgspec.DecodeError as error:
            return self._refuse("malformed", str(error))
        if call.to != self.name:
            return self._refuse("misdirected", f"node {sender} addressed the call to node {call.to[:64]}")
        if self.is_excluded(sender):
            return self._refuse("excluded", f"node {sender} runs a release that this cluster does not support")
        try:
            with _limit_concurrency(self._inbound, (sender, call.method), "too many concurrent calls"):
                response = await self._execute_in_time(sender, call)
        except Busy as error:
            response = _Response(str(error), b"", error.error_code)
        response = msgspec.structs.replace(response, now=ClockTime(self._clock, trio.current_time()))
        return 200, self._cipher.encrypt(_encode(response), self._cipher.nonce_of(body))

    async def _execute_in_time(self, sender: str, call: _Call) -> _Response:
        deadline_s = trio.current_time() + min(max(call.timeout_s, 0.0), TIMEOUT_S_MAX)
        if call.deadline is not None:
            if call.deadline.clock != self._clock or call.deadline.time_s <= trio.current_time():
                return _Response(f"{call.method} arrived after its deadline, so nothing was changed", b"", EXPIRED)
            deadline_s = min(deadline_s, call.deadline.time_s)
        with trio.move_on_at(deadline_s):
            return await self._execute(sender, call)
        if call.deadline is None:
            return _Response(call.describe_timeout(), b"")
        error = no_response(self.name, call.describe_timeout())
        return _Response(error.why, b"", error.error_code)

    def _refuse(self, reason: str, detail: str) -> tuple[int, bytes]:
        self.refused[reason] += 1
        if reason == "key":
            self.unknown_key.set()
        log.warning("rejected a call from a node", reason=reason, why=detail)
        return 401, b""

    async def _execute(self, sender: str, call: _Call) -> _Response:
        if call.method not in self._methods and self._register_rest is not None:
            await self._register_rest()
        handler = self._methods.get(call.method)
        if handler is None:
            return _Response(f"there is no method {call.method[:80]!r}", b"", UNKNOWN_METHOD)
        try:
            return _Response(refusal="", payload=await handler(sender, call.payload))
        except (CallerError, Busy, PeerError, OutcomeUnknown, LedgerUnreachable, DiskFull) as error:
            return _Response(str(error), b"", error.error_code)
        except (InvalidSpec, OperationNotAllowed, Overloaded) as error:
            return _Response(str(error), b"", error.error_code)
        except msgspec.DecodeError as error:
            log.warning("cannot decode a call from another node", method=call.method, sender=sender, why=str(error))
            return _Response(f"cannot decode {call.method}, possibly because of a version mismatch: {error}", b"")
        except Exception:  # A bug in one method must not crash the agent.
            log.exception("RPC method failed", method=call.method, sender=sender)
            return _Response(f"internal error in {call.method}; see that node's log", b"", "internal")

    async def close(self) -> None:
        self._connections.close()


@contextmanager
def _limit_concurrency(counter: Counter[tuple[str, str]], key: tuple[str, str], busy_message: str) -> Iterator[None]:
    if counter[key] >= CALLS_PER_METHOD_MAX:
        raise Busy(busy_message)
    counter[key] += 1
    try:
        yield
    finally:
        counter[key] -= 1
        if not counter[key]:
            del counter[key]
