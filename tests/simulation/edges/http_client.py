"""An HTTP client on the simulated network. It costs a fraction of the CPU time of httpx's own transport."""

import h11
import httpx
import trio

from node.base.http.connections import connect_to_ip
from tests.simulation.edges.process import Unreachable


async def send(request: httpx.Request, timeout_s: float) -> httpx.Response:
    try:
        with trio.fail_after(timeout_s):
            async with await connect_to_ip(request.url.host, request.url.port) as stream:
                return await _exchange(stream, request)
    except (OSError, trio.TooSlowError, trio.BrokenResourceError, h11.RemoteProtocolError) as error:
        raise Unreachable(f"{request.method} {request.url}: {error!r}") from None


async def _exchange(stream: trio.SocketStream, request: httpx.Request) -> httpx.Response:
    connection = h11.Connection(h11.CLIENT)
    head = h11.Request(method=request.method, target=request.url.raw_path, headers=request.headers.raw)
    await stream.send_all(b"".join(map(connection.send, (head, h11.Data(request.read()), h11.EndOfMessage()))))
    body = bytearray()
    while not isinstance(event := connection.next_event(), h11.EndOfMessage):
        if event is h11.NEED_DATA:
            connection.receive_data(await stream.receive_some())
        elif isinstance(event, h11.Response):
            response = event
        elif isinstance(event, h11.Data):
            body += event.data
    return httpx.Response(response.status_code, headers=list(response.headers), content=bytes(body), request=request)
