"""Serve the console's static files, which are read once from the `page` directory.

No token is needed, because the files are the same everywhere and contain no cluster data. The Content-Security-Policy
lets the page load resources from this node and connect to this node only. It also enforces W3C Trusted Types, so that
strings can never become script.
"""

import hashlib
from dataclasses import dataclass
from pathlib import Path

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

PREFIX = "/console/"
INDEX = "index.html"
PAGE = Path(__file__).parent / "page"
TYPES = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
}
POLICY = {
    "default-src": "'none'",
    "script-src": "'self'",
    "style-src": "'self'",
    "img-src": "'self'",
    "connect-src": "'self'",
    "base-uri": "'none'",
    "form-action": "'none'",
    "frame-ancestors": "'none'",
    "require-trusted-types-for": "'script'",
    "trusted-types": "'none'",
}
HEADERS = {
    "content-security-policy": "; ".join(f"{name} {value}" for name, value in POLICY.items()),
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    # Revalidate every time, so that an upgraded node never serves a mix of old and new files. An ETag match transfers
    # no body.
    "cache-control": "no-cache",
}


@dataclass(frozen=True)
class _File:
    """A static file with its media type and ETag."""

    content: bytes
    media_type: str
    etag: str


def routes() -> list[Route]:
    """Return the console's routes. `/` and `/console` redirect to the console."""
    files = _read(PAGE)

    def serve(request: Request) -> Response:
        # The name is a dictionary key and is never joined to a path, which rules out path traversal.
        file = files.get(request.path_params["name"] or INDEX)
        if file is None:
            return Response("Not found\n", 404, HEADERS, "text/plain")
        return _file_response(request, file)

    return [
        Route("/", _to_console),
        Route(PREFIX.rstrip("/"), _to_console),
        Route(PREFIX + "{name:path}", serve),
    ]


def _read(directory: Path) -> dict[str, _File]:
    files = {}
    for path in sorted(directory.rglob("*")):
        if path.suffix in TYPES:
            content = path.read_bytes()
            etag = f'"{hashlib.sha256(content).hexdigest()[:32]}"'
            files[path.relative_to(directory).as_posix()] = _File(content, TYPES[path.suffix], etag)
    return files


def _to_console(_request: Request) -> Response:
    return RedirectResponse(PREFIX, 307, HEADERS)


def _file_response(request: Request, file: _File) -> Response:
    headers = {**HEADERS, "etag": file.etag}
    client_etags = {tag.strip().removeprefix("W/") for tag in request.headers.get("if-none-match", "").split(",")}
    if client_etags & {file.etag, "*"}:
        return Response(status_code=304, headers=headers)
    return Response(file.content, 200, {**headers, "content-type": file.media_type})
