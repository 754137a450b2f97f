"""Execute etcd transactions over gRPC, which etcd handles ten times faster than JSON when they have many rows.

This module converts between the gateway's JSON form, which callers use, and the messages of `etcdserverpb.KV/Txn`
(etcd.io/docs/v3.4/dev-guide/api_reference_v3). It uses only as much of HTTP/2 as one call at a time per connection
needs.
"""

from __future__ import annotations

import select
import ssl
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import h2.config
import h2.connection
import h2.events
import trio
from h2.exceptions import ProtocolError

from node.base.http.streams import BufferedStream, StreamPool
from node.ledger.etcd.connection import GrpcError, open_stream

READ_BYTES = 256 << 10
TXN, HASH_KV = "/etcdserverpb.KV/Txn", "/etcdserverpb.Maintenance/HashKV"
HEAD = (
    (":method", "POST"),
    (":scheme", "https"),
    (":authority", "etcd"),
    ("te", "trailers"),
    ("content-type", "application/grpc"),
)
VARINT, BYTES = 0, 2
RANGE, PUT, DELETE = 1, 2, 3
TARGETS = {"CREATE": 1, "VALUE": 3}


class GrpcConnection(BufferedStream):
    """An HTTP/2 connection to one member that carries one call at a time."""

    def __init__(self, socket: trio.SocketStream, stream: trio.abc.Stream) -> None:
        super().__init__(socket, stream)
        self._http = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        self._http.initiate_connection()
        self._http.increment_flow_control_window(1 << 30)

    async def call(self, method: str, message: bytes) -> bytes:
        """Call a method with an encoded request, and return the encoded response.

        Raises GrpcError for an error response, and OSError, h2's ProtocolError or one of trio's stream errors if the
        connection fails.
        """
        http = self._http
        stream = http.get_next_available_stream_id()
        http.send_headers(stream, ((":path", method), *HEAD))
        unsent = memoryview(b"\0" + len(message).to_bytes(4) + message)
        response = bytearray()
        status: dict[str, str] = {}
        while True:
            while unsent and (window := min(http.local_flow_control_window(stream), http.max_outbound_frame_size)):
                http.send_data(stream, bytes(unsent[:window]), end_stream=len(unsent) <= window)
                unsent = unsent[window:]
            if to_send := http.data_to_send():
                await self.stream.send_all(to_send)
            received = await self.stream.receive_some(READ_BYTES)
            if not received:
                raise OSError("the connection closed without a response")
            for event in http.receive_data(bytes(received)):
                if isinstance(event, h2.events.DataReceived):
                    response += event.data
                    http.acknowledge_received_data(event.flow_controlled_length, stream)
                elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                    status |= {str(name): str(value) for name, value in event.headers}
                elif isinstance(event, h2.events.StreamReset | h2.events.ConnectionTerminated):
                    raise OSError(f"the member aborted the call: {event.error_code}")
                elif isinstance(event, h2.events.StreamEnded):
                    if (code := int(status.get("grpc-status", "2"))) != 0:
                        raise GrpcError(status.get("grpc-message", "no reason given"), code)
                    return bytes(response[5:])

    def is_reusable(self) -> bool:
        """Return whether the member has kept the connection open. HTTP/2 may send frames between calls."""
        poll = select.poll()
        poll.register(self.fileno(), select.POLLRDHUP)
        return not poll.poll(0)


class GrpcConnections:
    """A pool of keep-alive gRPC connections to all members."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        """Create the pool. `tls` applies to members with HTTPS URLs."""
        if tls is not None:
            tls.set_alpn_protocols(["h2"])
        self._tls = tls
        self._idle = StreamPool[str, GrpcConnection]()

    async def transact(self, url: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Execute a transaction on the member at `url`.

        Raises GrpcError for an error response, and OSError on failure.
        """
        return _decode_response(await self._call(url, TXN, _request(body)))

    async def hash_keys(self, url: str, revision: int) -> dict[str, Any]:
        """Return a member's hash of all keys up to `revision`. The gateways of etcd 3.4 and 3.5 lack this call."""
        fields = dict(_read(await self._call(url, HASH_KV, _field(1, revision))))
        return {"hash": fields.get(2, 0), "compact_revision": fields.get(3, 0)}

    async def _call(self, url: str, method: str, message: bytes) -> bytes:
        connection = self._idle.take(url) or GrpcConnection(*await open_stream(url, self._tls))
        try:
            response = await connection.call(method, message)
        except BaseException as error:
            connection.close()
            if isinstance(error, trio.BrokenResourceError | trio.ClosedResourceError | ProtocolError):
                raise OSError(str(error.__cause__ or error) or type(error).__name__) from error
            raise
        self._idle.put(url, connection)
        return response

    def close(self) -> None:
        """Close the idle connections."""
        self._idle.close()


# --- Protocol buffer messages


def _varint(value: int) -> bytes:
    written = bytearray()
    while value > 127:
        written.append(value & 127 | 128)
        value >>= 7
    written.append(value)
    return bytes(written)


def _field(number: int, value: int | bytes) -> bytes:
    if isinstance(value, int):
        return _varint(number << 3 | VARINT) + _varint(value)
    return _varint(number << 3 | BYTES) + _varint(len(value)) + value


def _text(body: Mapping[str, Any], name: str) -> bytes:
    return b64decode(body.get(name, ""))


def _request(body: Mapping[str, Any]) -> bytes:
    parts = [_field(1, _condition(each)) for each in body.get("compare", ())]
    for number, branch in ((2, "success"), (3, "failure")):
        parts += [_field(number, _operation(each)) for each in body.get(branch, ())]
    return b"".join(parts)


def _condition(body: Mapping[str, Any]) -> bytes:
    """Encode a comparison. `EQUAL` is the default and is omitted, but a revision of 0 is sent because it selects the
    target.
    """
    target = _field(2, TARGETS[body["target"]]) + _field(3, _text(body, "key"))
    return target + (_field(7, _text(body, "value")) if body["target"] == "VALUE" else _field(5, 0))


def _operation(body: Mapping[str, Any]) -> bytes:
    ((kind, operation),) = body.items()
    key = _field(1, _text(operation, "key"))
    if kind == "requestPut":
        lease = _field(3, int(operation["lease"])) if "lease" in operation else b""
        return _field(PUT, key + _field(2, _text(operation, "value")) + lease)
    end = _field(2, _text(operation, "range_end")) if "range_end" in operation else b""
    return _field(DELETE if kind == "requestDeleteRange" else RANGE, key + end)


def _read(message: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield the number and value of each field in a message."""
    offset = 0

    def varint() -> int:
        nonlocal offset
        value = shift = 0
        while True:
            byte = message[offset]
            offset += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    while offset < len(message):
        tag = varint()
        if tag & 7 == VARINT:
            yield tag >> 3, varint()
        else:
            length = varint()
            offset += length
            yield tag >> 3, message[offset - length : offset]


def _decode_response(message: bytes) -> dict[str, Any]:
    fields = list(_read(message))
    operations = [_read(value) for number, value in fields if number == 3 and isinstance(value, bytes)]
    return {"succeeded": (2, 1) in fields, "responses": [_result(*next(each)) for each in operations]}


def _result(number: int, message: int | bytes) -> dict[str, Any]:
    """Decode the result of one operation. Only the results of reads are used."""
    if number != RANGE or not isinstance(message, bytes):
        return {}
    rows: Iterable[dict[int, int | bytes]] = (
        dict(_read(value)) for number, value in _read(message) if number == 2 and isinstance(value, bytes)
    )
    return {"response_range": {"kvs": [{"value": b64encode(_bytes(row.get(5, b""))).decode()} for row in rows]}}


def _bytes(value: int | bytes) -> bytes:
    return value if isinstance(value, bytes) else b""
