"""The door's own responses: problems (RFC 9457), pages for browsers, addresses for front ends."""

from __future__ import annotations

from http import HTTPStatus
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import parse_qsl

import msgspec

from node.base.config.sections import join_address
from node.base.lazy_module import lazy_module
from node.gateway.proxy.errors import Refused
from node.gateway.proxy.head import Request
from node.gateway.proxy.headers import connection_line
from node.gateway.proxy.site_request import host_of
from scheduler.model.site import SiteView

if TYPE_CHECKING:
    import html
else:
    html = lazy_module("html")

TYPE_PREFIX = "urn:fofoca:problem:"
CERTIFICATE_PATH = "/certificate"
REFRESH_S_MAX = 30
STARTING = "starting"
VISITOR_MESSAGES = {
    404: "No site is hosted at this address.",
    408: "The request took too long to arrive.",
    413: "The request is too large.",
    414: "The address is too long.",
    431: "The request headers are too large. Deleting this site's cookies may help.",
    502: "The site did not respond correctly.",
    503: "The site is temporarily unavailable.",
    504: "The site took too long to respond.",
}
"""What visitors are told, by status: nothing of addresses, nodes, settings, or what an application has printed."""

_PAGE = """<!doctype html>
<html lang="en"><head><meta charset="utf-8">{refresh}
<meta name="viewport" content="width=device-width"><meta name="robots" content="noindex"><title>{title}</title>
<style>
body {{ font: 1.1em/1.5 system-ui, sans-serif; color: #333; background: #fafafa; margin: 20vh auto; max-width: 32em;
  padding: 0 1em; text-align: center }}
i {{ display: inline-block; width: 2em; height: 2em; border: .2em solid #ccc; border-top-color: #393;
  border-radius: 50%; animation: turn 1s linear infinite }}
@keyframes turn {{ to {{ transform: rotate(1turn) }} }}
@media (prefers-color-scheme: dark) {{ body {{ color: #ddd; background: #222 }} }}
</style></head>
<body>{sign}<h1>{title}</h1><p>{line}</p></body></html>
"""


class GatewayResponse(NamedTuple):
    """An answer with a whole body."""

    status: int
    lines: list[str]
    body: bytes

    def encode(self, request: Request | None, keep: bool) -> bytes:
        from email.utils import formatdate  # with half of `email`, for the few nodes that have a door

        head = [
            f"HTTP/1.1 {self.status} {HTTPStatus(self.status).phrase}",
            f"Date: {formatdate(usegmt=True)}",
            *self.lines,
            f"Content-Length: {len(self.body)}",
            "Cache-Control: no-store",
            connection_line(request, keep),
        ]
        bodiless = request is not None and request.method == "HEAD"
        return ("\r\n".join(head) + "\r\n\r\n").encode("latin-1") + (b"" if bodiless else self.body)


def refusal_response(refusal: Refused, request: Request | None, *, explained: bool) -> GatewayResponse:
    """Return the answer for a refusal: a page for a browser, else a problem document. `explained`: with its cause."""
    retry = [f"Retry-After: {refusal.retry_after}"] if refusal.retry_after else []
    line = refusal.detail if explained or refusal.kind == "malformed" else _visitor_message(refusal)
    if request is not None and _accepts_html(request):
        return _page(refusal, line, retry, refreshes=bool(retry) and request.method == "GET")
    document = {
        "type": TYPE_PREFIX + refusal.kind,
        "title": refusal.title,
        "status": refusal.status,
        "detail": line,
    }
    if refusal.field and explained:
        document |= {"field": refusal.field, "expected": refusal.expected}
    return GatewayResponse(
        refusal.status, ["Content-Type: application/problem+json", *retry], msgspec.json.encode(document)
    )


def address_response(view: SiteView, cold_ms: float | None) -> GatewayResponse:
    """Return where a front end that proxies by itself finds the site."""
    document = {
        "site": view.key,
        "application": view.application,
        "address": view.address,
        "port": view.port,
        "node": view.node,
        "cold_start": cold_ms is not None,
        "start_ms": round(cold_ms or 0.0),
    }
    lines = [
        "Content-Type: application/json",
        f"X-Backend-Address: {host_and_port(view)}",
        *cold_start_headers(cold_ms),
    ]
    return GatewayResponse(200, lines, msgspec.json.encode(document))


def certificate_for(request: Request) -> str | None:
    """Return the host name that a front end wants a certificate for, which it asks of the door by its address."""
    path, _, query = request.target.partition("?")
    if path != CERTIFICATE_PATH or not _is_address(host_of(request.host)):
        return None
    return host_of(next((value for name, value in parse_qsl(query) if name == "domain"), ""))


def _is_address(host: str) -> bool:
    try:
        ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True


def certificate_response(domain: str, known: bool) -> GatewayResponse:
    """Return whether a certificate may be had for a host name: where a site answers for it."""
    if not known:
        unknown = Refused(404, "unknown-host", f"No site serves the host {domain!r}.")
        return refusal_response(unknown, None, explained=True)
    return GatewayResponse(200, ["Content-Type: text/plain"], b"a site answers for it\n")


def host_and_port(view: SiteView) -> str:
    return join_address(view.address, view.port)


def cold_start_headers(cold_ms: float | None) -> list[str]:
    """Return the fields that tell of a cold start, and how long the request waited for it (None: it was none)."""
    return [] if cold_ms is None else ["X-Fofoca-Cold-Start: 1", f"X-Fofoca-Start-Ms: {round(cold_ms)}"]


def from_browser(request: Request) -> bool:
    """Whether a person waits for the response, whom a page that asks again can keep company."""
    return request.method == "GET" and _accepts_html(request)


def _accepts_html(request: Request) -> bool:
    return "text/html" in request.fields.get("accept").lower()


def _visitor_message(refusal: Refused) -> str:
    if refusal.kind == STARTING:
        return "The site is starting."
    return VISITOR_MESSAGES.get(refusal.status, "The request cannot be served.")


def _page(refusal: Refused, line: str, retry: list[str], *, refreshes: bool) -> GatewayResponse:
    starting = refusal.kind == STARTING
    refresh_s = min(REFRESH_S_MAX, int(refusal.retry_after or 0))
    text = _PAGE.format(
        refresh=f'<meta http-equiv="refresh" content="{refresh_s}">' if refreshes else "",
        sign="<i></i>" if starting else "",
        title="Starting" if starting else refusal.title,
        line=html.escape(line) + (f" This page reloads in {refresh_s} s." if refreshes else ""),
    )
    lines = [
        "Content-Type: text/html; charset=utf-8",
        "Content-Security-Policy: default-src 'none'; style-src 'unsafe-inline'",
        *retry,
    ]
    return GatewayResponse(refusal.status, lines, text.encode())
