"""Reduce bandwidth for polling clients with ETags and gzip.

JSON responses get an ETag (RFC 9110). A client that sends it in If-None-Match gets 304 while the response is unchanged.
Responses larger than one packet are compressed if the client accepts gzip.
"""

from __future__ import annotations

import gzip
import hashlib
import re

import trio
from starlette.requests import Request
from starlette.responses import Response

COMPRESS_BYTES_MIN = 1_400
IN_THREAD_BYTES_MIN = 128 << 10
HASH_IN_THREAD_BYTES_MIN = 1 << 20
GZIP_LEVEL = 1
"""For JSON, level 1 compresses almost as well as higher levels in a third of the time."""
_HEADERS_IN_304 = re.compile(r"x-|vary|cache-control|etag")
_GZIP = re.compile(r"(?:^|,)\s*(?:gzip|\*)\s*(?:;\s*q=(?!0(?:\.0*)?\s*(?:,|$))[^,]*)?(?:,|$)", re.IGNORECASE)


def _etag(body: bytes) -> str:
    return f'W/"{hashlib.blake2b(body, digest_size=9).hexdigest()}"'


async def apply_etag_and_gzip(request: Request, response: Response) -> Response:
    """Add an ETag to a successful JSON response to a GET, and return 304 or a compressed body where possible."""
    body = getattr(response, "body", None)  # streaming responses have no body attribute
    if not isinstance(body, bytes) or not response.headers.get("content-type", "").startswith("application/json"):
        return response
    tag = await trio.to_thread.run_sync(_etag, body) if len(body) >= HASH_IN_THREAD_BYTES_MIN else _etag(body)
    response.headers.update({"etag": tag, "cache-control": "private, no-cache", "vary": "accept-encoding"})
    if tag in [each.strip() for each in request.headers.get("if-none-match", "").split(",")]:
        headers = {name: value for name, value in response.headers.items() if _HEADERS_IN_304.match(name)}
        return Response(status_code=304, headers=headers)
    if len(body) >= COMPRESS_BYTES_MIN and _GZIP.search(request.headers.get("accept-encoding", "")):
        if len(body) >= IN_THREAD_BYTES_MIN:
            compressed = await trio.to_thread.run_sync(gzip.compress, body, GZIP_LEVEL)
        else:
            compressed = gzip.compress(body, GZIP_LEVEL)
        response.body = compressed
        response.headers.update({"content-encoding": "gzip", "content-length": str(len(compressed))})
    return response
