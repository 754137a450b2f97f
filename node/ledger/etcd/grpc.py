"""Call etcd over gRPC, which etcd handles ten times faster than JSON when a call has many rows.

This module uses only as much of HTTP/2 as one call at a time per connection needs.
"""

import select
import ssl
from collections.abc import Mapping
from typing import Any

import h2.config
import h2.connection
import h2.events
import h2.settings
import trio
from h2.exceptions import ProtocolError

from node.base.http.streams import BufferedStream, StreamPool
from node.ledger.etcd.connection import GrpcError, open_stream
from node.ledger.etcd.messages import Call

READ_BYTES = 256 << 10
WINDOW_BYTES = 1 << 30
MESSAGE_PREFIX_BYTES = 5
"""Each gRPC message starts with a compression flag and a four-byte length."""
HEAD = (
    (":method", "POST"),
    (":scheme", "https"),
    (":authority", "etcd"),
    ("te", "trailers"),
    ("content-type", "application/grpc"),
)
CONFIGURATION = h2.config.H2Configuration(
    header_encoding="utf-8",
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
)
"""Checking headers would slow down every commit. Those of requests are constant, and responses are not forwarded."""
CAN_WAIT = (h2.events.PingReceived, h2.events.WindowUpdated)
"""etcd reacts to a request with these frames, to estimate the bandwidth. Their reply is sent with the next request."""


class GrpcConnection(BufferedStream):
    """An HTTP/2 connection to one member that carries one call at a time."""

    def __init__(self, socket: trio.SocketStream, stream: trio.abc.Stream) -> None:
        super().__init__(socket, stream)
        self._http = h2.connection.H2Connection(CONFIGURATION)
        self._http.initiate_connection()
        self._http.increment_flow_control_window(WINDOW_BYTES)
        self._http.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES})

    async def call(self, method: str, message: bytes) -> bytes:
        """Call a method with an encoded request, and return the encoded response.

        Raises GrpcError for an error response, and OSError, h2's ProtocolError or one of trio's stream errors if the
        connection fails.
        """
        http = self._http
        stream_id = http.get_next_available_stream_id()
        http.send_headers(stream_id, ((":path", method), *HEAD))
        unsent = memoryview(b"\0" + len(message).to_bytes(4) + message)
        response = bytearray()
        status: dict[str, str] = {}
        events: list[h2.events.Event] = []
        while True:
            must_send = bool(unsent) or not all(isinstance(event, CAN_WAIT) for event in events)
            while unsent:
                window = min(http.local_flow_control_window(stream_id), http.max_outbound_frame_size)
                if not window:
                    break
                http.send_data(stream_id, bytes(unsent[:window]), end_stream=len(unsent) <= window)
                unsent = unsent[window:]
            to_send = http.data_to_send() if must_send else b""
            if to_send:
                await self.stream.send_all(to_send)
            received = await self.stream.receive_some(READ_BYTES)
            if not received:
                raise OSError("the connection closed without a response")
            events = http.receive_data(bytes(received))
            for event in events:
                if isinstance(event, h2.events.DataReceived):
                    response += event.data
                    http.acknowledge_received_data(event.flow_controlled_length, stream_id)
                elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                    status |= {str(name): str(value) for name, value in event.headers}
                elif isinstance(event, h2.events.StreamReset | h2.events.ConnectionTerminated):
                    raise OSError(f"the member aborted the call: {event.error_code}")
                elif isinstance(event, h2.events.StreamEnded):
                    _require_success(status)
                    return bytes(response[MESSAGE_PREFIX_BYTES:])

    def is_reusable(self) -> bool:
        """Return whether the member has kept the connection open. HTTP/2 may send frames between calls."""
        poll = select.poll()
        poll.register(self.fileno(), select.POLLRDHUP)
        return not poll.poll(0)


def _require_success(status: dict[str, str]) -> None:
    if "grpc-status" not in status:
        # The member has not refused the call, so the client must try another one.
        raise OSError("the member ended the call without a result")
    code = int(status["grpc-status"])
    if code != 0:
        raise GrpcError(status.get("grpc-message", f"gRPC status {code}"), code)


class GrpcConnections:
    """A pool of keep-alive gRPC connections to all members."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        """Create the pool. `tls` applies to members with HTTPS URLs."""
        if tls is not None:
            tls.set_alpn_protocols(["h2"])
        self._tls = tls
        self._idle = StreamPool[str, GrpcConnection]()

    async def call(self, url: str, call: Call, body: Mapping[str, Any]) -> dict[str, Any]:
        """Call the member at `url`. Raises GrpcError for an error response, and OSError on failure."""
        encoded_response = await self._call(url, f"/etcdserverpb.{call.method}", call.request.encode(body))
        response = call.response.decode(encoded_response)
        return {call.envelope: response} if call.envelope else response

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
