"""Send a request through a proxy to an IP address, while TLS and the Host header keep the server's name.

httpx cannot do this. It verifies a tunnel's certificate against the address, and with plain HTTP a proxy replaces the
Host header (RFC 9112, section 3.2.2). This module uses CONNECT for both schemes.
"""

import ssl
from base64 import b64encode
from contextlib import aclosing

import httpcore
import httpx

from node.base.errors import first_message
from node.base.http.outbound import InvalidProxy


async def send(request: httpx.Request, context: ssl.SSLContext, proxy: str) -> httpx.Response:
    """Return the response without its body. Raises httpx.TransportError or InvalidProxy.

    The request's URL has the address, and its extension `sni_hostname` has the name.
    """
    url = request.url
    target = httpcore.URL(scheme=url.raw_scheme, host=url.raw_host, port=url.port, target=url.raw_path)
    host = f"[{url.host}]" if ":" in url.host else url.host
    connect = _connect_request(proxy, f"{host}:{target.origin.port}", request.extensions["timeout"])
    try:
        async with httpcore.AsyncHTTPConnection(connect.url.origin, ssl_context=context) as to_proxy:
            accepted = await to_proxy.handle_async_request(connect)
            if not httpx.codes.is_success(accepted.status):
                raise httpx.ProxyError(f"the proxy refused a tunnel to {host} with status {accepted.status}")
            stream = accepted.extensions["network_stream"]
            if url.scheme == "https":
                stream = await stream.start_tls(context, server_hostname=request.extensions["sni_hostname"])
            async with aclosing(httpcore.AsyncHTTP11Connection(target.origin, stream)) as to_server:
                inner = httpcore.Request(request.method, target, headers=request.headers.raw, content=request.content)
                response = await to_server.handle_async_request(inner)
                await response.aclose()
                return httpx.Response(response.status, headers=response.headers)
    except (httpcore.NetworkError, httpcore.TimeoutException, httpcore.ProtocolError) as error:
        raise httpx.TransportError(f"the connection through the proxy failed: {first_message(error)}") from None


def _connect_request(proxy: str, authority: str, timeout: dict[str, float]) -> httpcore.Request:
    try:
        parsed = httpx.Proxy(proxy)
    except ValueError, httpx.InvalidURL:
        raise InvalidProxy from None
    if parsed.url.scheme not in ("http", "https"):
        raise InvalidProxy
    headers = [(b"Host", authority.encode())]
    if parsed.raw_auth is not None:
        headers.append((b"Proxy-Authorization", b"Basic " + b64encode(b":".join(parsed.raw_auth))))
    url = httpcore.URL(scheme=parsed.url.raw_scheme, host=parsed.url.raw_host, port=parsed.url.port, target=authority)
    return httpcore.Request("CONNECT", url, headers=headers, extensions={"timeout": timeout})
