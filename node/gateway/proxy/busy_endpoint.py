"""An endpoint at which a container reports that its site is busy although it receives no requests.

    POST http://GATEWAY:8651/v1/sites/KEY/busy      {"for_s": 600}

The endpoint listens only on the addresses of this node's bridges, and needs no token. The source address identifies the
container, because the bridge's firewall rules prevent spoofing. A container can report only for the site that it
belongs to. All limits are small, because any container can connect.
"""

import errno
from collections.abc import Callable, Iterable

import msgspec
import trio

from node.base import logs
from node.base.errors import InvalidValue, NodeError, NotFound, TooLarge, UnknownSite
from node.base.http.heads import Malformed
from node.base.http.refusals import Refused
from node.base.http.streams import BufferedStream
from node.gateway.proxy.errors import from_error
from node.gateway.proxy.responses import refusal_response
from node.gateway.proxy.site_request import Busy, busy_s
from node.gateway.sites.directory import SiteDirectory
from node.peers.minimal_http import Head, take_body, take_head
from scheduler.model.task import AllocationId

CONNECTIONS_MAX = 64
REQUEST_TIMEOUT_S = 10.0
BODY_BYTES_MAX = 1_024
PREFIX = "/v1/sites/"
SUFFIX = "/busy"

log = logs.get("door")
_decode = msgspec.json.Decoder(Busy).decode


class BusyEndpoint:
    """Serves busy reports from this node's containers. `owner_of` maps an address to its allocation, or to None."""

    def __init__(self, sites: SiteDirectory, owner_of: Callable[[str], AllocationId | None]) -> None:
        self._sites = sites
        self._owner_of = owner_of
        self._slots = trio.Semaphore(CONNECTIONS_MAX)

    async def listen(self, hosts: Iterable[str], port: int, nursery: trio.Nursery) -> None:
        listeners = []
        for host in hosts:
            listeners += await trio.open_tcp_listeners(port, host=host)
        nursery.start_soon(trio.serve_listeners, self._serve, listeners)

    async def _serve(self, stream: trio.SocketStream) -> None:
        """Serve one request. A connection over the limit is closed without a response."""
        try:
            self._slots.acquire_nowait()
        except trio.WouldBlock:
            await stream.aclose()
            return
        try:
            async with stream:
                with trio.move_on_after(REQUEST_TIMEOUT_S):
                    await stream.send_all(await self._respond(stream))
        except (trio.BrokenResourceError, trio.ClosedResourceError, OSError) as error:
            log.debug("a container closed its connection", why=str(error))
        finally:
            self._slots.release()

    async def _respond(self, stream: trio.SocketStream) -> bytes:
        address = stream.socket.getpeername()[0]
        try:
            head, body = await _read_request(BufferedStream(stream))
            await self._mark_busy(address, _site_key(head), busy_s(_parse_body(body)))
        except Malformed as error:
            return _encode_refusal(Refused(400, "malformed", str(error)))
        except Refused as refusal:
            return _encode_refusal(refusal)
        except NodeError as error:
            return _encode_refusal(from_error(error))
        return b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n"

    async def _mark_busy(self, address: str, key: str, for_s: float) -> None:
        allocation = self._owner_of(address.removeprefix("::ffff:"))
        if allocation is None:
            raise NotFound("The request does not come from a container's address.")
        view = await self._sites.show(key)
        if view.job != allocation.job:
            raise UnknownSite(f"This container does not belong to a site named {key}.")
        await self._sites.busy(key, for_s)


async def _read_request(stream: BufferedStream) -> tuple[Head, bytes]:
    head = await take_head(stream)
    if head is None:
        raise Malformed("the connection was closed")
    length = head.length()
    if length > BODY_BYTES_MAX:
        raise TooLarge(f"The request body exceeds the limit of {BODY_BYTES_MAX:,} bytes.")
    return head, await take_body(stream, length)


def _site_key(head: Head) -> str:
    method, _, rest = head.line.partition(" ")
    path, _, _ = rest.partition(" ")
    key = path[len(PREFIX) : -len(SUFFIX)]
    if not path.startswith(PREFIX) or not path.endswith(SUFFIX) or "/" in key:
        raise NotFound("Containers can request only /v1/sites/KEY/busy on this port.")
    if method != "POST":
        raise Refused(405, "method-not-allowed", f"The method {method[:20]} is not allowed here. Use POST.")
    return key


def _parse_body(body: bytes) -> Busy:
    try:
        return _decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidValue("body", "(not shown)", f'Send a body such as {{"for_s": 600}} ({error}).') from None


def _encode_refusal(refusal: Refused) -> bytes:
    response = refusal_response(refusal, request=None, explained=True)
    return response.encode(request=None, keep=False)


async def open_busy_endpoint(endpoint: BusyEndpoint, hosts: Iterable[str], port: int, nursery: trio.Nursery) -> None:
    """Start listening if the port is available. Otherwise log an error, since nothing else depends on the endpoint."""
    try:
        await endpoint.listen(hosts, port, nursery)
    except OSError as error:
        if error.errno not in (errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EACCES):
            raise
        log.error("cannot listen for requests from containers to keep their sites awake", port=port, why=error.strerror)
