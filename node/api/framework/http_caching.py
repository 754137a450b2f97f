"""Reduce bandwidth for polling clients with ETags and gzip.

JSON responses get an ETag (RFC 9110). A client that sends it in If-None-Match gets 304 while the response is unchanged.
Responses larger than one packet are compressed if the client accepts gzip.
"""

import hashlib
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence

import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

COMPRESS_BYTES_MIN = 1_400
IN_THREAD_BYTES_MIN = 128 << 10
CHUNK_ITEMS = 500
GZIP_WBITS = 16 + zlib.MAX_WBITS
GZIP_LEVEL = 1
"""For JSON, level 1 compresses almost as well as higher levels in a third of the time."""
_HEADERS_IN_304 = re.compile(r"x-|vary|cache-control|etag")
# Matches an Accept-Encoding header that lists `gzip` or `*`, unless `q=0` refuses it.
_GZIP = re.compile(r"(?:^|,)\s*(?:gzip|\*)\s*(?:;\s*q=(?!0(?:\.0*)?\s*(?:,|$))[^,]*)?(?:,|$)", re.IGNORECASE)


class LongJsonArray(Response):
    """A JSON array of encoded items that is sent in chunks. Copying a whole job list would stall the event loop."""

    def __init__(self, items: Sequence[bytes]) -> None:
        self._items = items
        size_bytes = sum(map(len, items)) + len(items) + 1  # Includes the commas and both brackets.
        super().__init__(media_type="application/json", headers={"content-length": str(size_bytes)})

    def chunks(self) -> Iterator[bytes]:
        for first in range(0, len(self._items), CHUNK_ITEMS):
            yield (b"," if first else b"[") + b",".join(self._items[first : first + CHUNK_ITEMS])
        yield b"]"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        for chunk in self.chunks():
            await send({"type": "http.response.body", "body": chunk, "more_body": True})
        await send({"type": "http.response.body", "body": b""})


def json_array(items: Sequence[bytes]) -> Response:
    """Return the response for a list of encoded items."""
    if len(items) > CHUNK_ITEMS:
        return LongJsonArray(items)
    return Response(b"[%b]" % b",".join(items), media_type="application/json")


async def apply_etag_and_gzip(request: Request, response: Response) -> Response:
    """Add an ETag to a successful JSON response to a GET, and return 304 or a compressed body where possible."""
    body = getattr(response, "body", None)  # streaming responses have no body attribute
    if not isinstance(body, bytes) or not response.headers.get("content-type", "").startswith("application/json"):
        return response
    size_bytes = len(body) or int(response.headers.get("content-length", 0))

    async def process(function: Callable[[Iterable[bytes]], bytes]) -> bytes:
        chunks = response.chunks() if isinstance(response, LongJsonArray) else iter([body])
        if size_bytes >= IN_THREAD_BYTES_MIN:
            return await trio.to_thread.run_sync(function, chunks)
        return function(chunks)

    digest = await process(_digest)
    tag = f'W/"{digest.hex()}"'
    response.headers.update({"etag": tag, "cache-control": "private, no-cache", "vary": "accept-encoding"})
    if tag in [candidate.strip() for candidate in request.headers.get("if-none-match", "").split(",")]:
        headers = {name: value for name, value in response.headers.items() if _HEADERS_IN_304.match(name)}
        return Response(status_code=304, headers=headers)
    if size_bytes >= COMPRESS_BYTES_MIN and _GZIP.search(request.headers.get("accept-encoding", "")):
        compressed = await process(_compress)
        response.headers.update({"content-encoding": "gzip", "content-length": str(len(compressed))})
        return Response(compressed, headers=response.headers)
    return response


def _digest(chunks: Iterable[bytes]) -> bytes:
    digest = hashlib.blake2b(digest_size=9)
    for chunk in chunks:
        digest.update(chunk)
    return digest.digest()


def _compress(chunks: Iterable[bytes]) -> bytes:
    compressor = zlib.compressobj(GZIP_LEVEL, wbits=GZIP_WBITS)
    return b"".join([*map(compressor.compress, chunks), compressor.flush()])
