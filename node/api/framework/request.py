"""The request context passed to API handlers, and helpers that read request bodies."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field

import trio
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from fofoca.transport.agents import CONSENT_HEADER
from node.api.framework import problems
from node.api.framework.http_server import WHOLE_BODY
from node.api.framework.parameters import Parameter
from node.api.framework.services import Services
from node.base.errors import InvalidValue, NotPermitted, TooLarge
from node.security.tokens import Principal, check_user_name
from scheduler.model.job_warning import WarningText
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.ranges import Ranges
from scheduler.model.risk import Consent, Risk, require_consent
from scheduler.queries.views import JobView
from scheduler.text_encoding import BadText, check_json_depth, decode_text

FORWARDED = "fofoca.forwarded"
DELEGATED = "fofoca.delegated"
"""The scope's key for the principal of a request that an operation sends. Such a request can be forwarded."""
FORWARDED_HOST_USER = "fofoca.forwarded_host_user"
REQUEST_KEY = "fofoca.request_key"
WAIT_S_MAX = 60.0


@dataclass(slots=True)
class RequestContext:
    """An authenticated API request."""

    services: Services
    request: Request
    principal: Principal
    forwarded: bool
    """True if another node forwarded the request on the caller's behalf."""
    parameters: Sequence[Parameter]
    """The query parameters that the route declares."""
    job: JobView = field(init=False)
    """The job that the request refers to. It is set only for handlers that run on the job's home node."""
    tasks: Ranges = ()
    """The selected tasks of `job`, or () for all."""
    headers: dict[str, str] = field(default_factory=dict)
    """Headers to add to the response."""
    missing: list[str] = field(default_factory=list)
    """The nodes whose data is missing from the response."""
    sleeping: list[str] = field(default_factory=list)
    """The hosts whose data is missing from the response because they are switched off on purpose."""
    content: bytes | None = None
    """The body, once it has been read."""
    warnings: list[WarningText] = field(default_factory=list)
    """The warnings to add to the response, about the effects of a change that has been made."""

    def report_absent(self, silent: Iterable[str], sleeping: Iterable[str]) -> None:
        """Name the nodes whose data is missing in the response's headers."""
        self.missing += silent
        self.sleeping += sleeping

    @property
    def is_host_user(self) -> bool:
        """Whether the caller has an account on the host that first received the request."""
        return self.principal.account is not None or bool(self.request.scope.get(FORWARDED_HOST_USER))

    @property
    def request_key(self) -> str:
        """The idempotency key that all attempts to reach a service's controller share, or ""."""
        return str(self.request.scope.get(REQUEST_KEY, ""))

    def check_risks(self, *risks: Risk) -> None:
        """Raise UnacceptedRisks unless the caller has accepted each risk. Call this before the first side effect."""
        require_consent(risks, self.consent)

    @property
    def consent(self) -> Consent:
        return Consent.parse(self.request.headers.get(CONSENT_HEADER, ""))

    async def body(self, scale: int = 1) -> bytes:
        """Return the whole body as UTF-8, converting it if a Windows editor or shell used another encoding.

        Raises InvalidValue, TooLarge, or TooSlowError on timeout.
        """
        if self.content is not None:
            return self.content
        bounds = self.services.bounds
        content = await read_body(self.request, scale * bounds.body_bytes_max, bounds.stall_timeout_s)
        # JSON starts with an ASCII character, so these indicate a byte order mark or a wider encoding such as UTF-16.
        if not content[:1].isascii() or b"\0" in content[:2]:
            try:
                content = decode_text(content).encode()
            except BadText as error:
                raise InvalidValue(
                    "body", repr(content[:20]), f"The body must be JSON in UTF-8 ({str(error).rstrip('.')})."
                ) from None
        try:
            check_json_depth(content)
        except BadText as error:
            raise InvalidValue("body", repr(content[:20]), f"The JSON document {error}.") from None
        self.content = content
        return content

    def stream(self, bytes_max: int) -> AsyncIterator[bytes]:
        """Yield the body as it arrives. Raises TooLarge, or TooSlowError if a chunk does not arrive in time."""
        return stream_body(self.request, bytes_max, self.services.bounds.stall_timeout_s)

    def text(self, name: str) -> str:
        """Return a string or choice parameter. An omitted string is "", and an omitted choice is its default."""
        declared = self._declared(name)
        text = self.request.query_params.get(name)
        if declared.values == "string":
            return text or ""
        return declared.choice(text)

    def flag(self, name: str) -> bool:
        """Return whether a boolean query parameter is set. The default is false."""
        return self.text(name) in ("1", "yes")

    def integer(self, name: str) -> int:
        """Return an integer query parameter, checked against its bounds."""
        return self._declared(name).integer(self.request.query_params.get(name))

    def seconds(self, name: str) -> float | None:
        """Return a query parameter in seconds, checked against its bounds, or None if it is omitted."""
        return self._declared(name).seconds(self.request.query_params.get(name))

    def wait_s(self) -> float:
        """Return the requested long-poll time, capped at `WAIT_S_MAX`."""
        return min(self.seconds("wait_s") or 0.0, WAIT_S_MAX)

    def owner_filter(self, *, sees_all: bool = False) -> str | None:
        """Return the owner to filter a list by, based on the `owner` parameter and the caller's role.

        "" means all owners, and None means that the caller may not see the requested owner's items. Operators can see
        all items, as can any caller if `sees_all` is true.
        """
        owner = self.text("owner")
        principal = self.principal
        if owner:
            check_user_name(owner)
        if principal.operator or sees_all:
            return owner
        return principal.name if owner in ("", principal.name) else None

    def owner_named(self) -> str:
        """Return the owner of the object in the path: the `owner` parameter, or by default the caller.

        Raises NotPermitted if a user who is not an operator names somebody else.
        """
        owner = self.text("owner") or self.principal.name
        if owner != self.principal.name:
            check_user_name(owner)
            if not self.principal.operator:
                raise NotPermitted(f"Only operators can act on behalf of {owner}. Omit the owner to act as yourself.")
        return owner

    def is_given(self, name: str) -> bool:
        """Return whether the request has a value for this query parameter."""
        return bool(self.request.query_params.get(name))

    def refuse(self, *names: str, because: str) -> None:
        """Raise InvalidValue if the request has one of these query parameters, which could have no effect."""
        for name in names:
            if self.is_given(name):
                raise InvalidValue(name, self.request.query_params[name], f"Omit this parameter, because {because}.")

    def declares(self, name: str) -> bool:
        return any(parameter.name == name for parameter in self.parameters)

    def _declared(self, name: str) -> Parameter:
        return next(parameter for parameter in self.parameters if parameter.name == name)

    def path(self, name: str) -> str:
        return str(self.request.path_params[name])

    def pins(self) -> str:
        """Return the parameter `pins`. Clients cannot set it, because the submission rule does not see its digests."""
        if not (self.forwarded or DELEGATED in self.request.scope):
            self.refuse("pins", because="only operations can set it. To select a digest, use the image NAME@DIGEST")
        return self.text("pins") if self.declares("pins") else ""

    def record_event(self, kind: NoticeKind, text: str) -> None:
        """Record an event for a change that the caller made."""
        self.services.events.local.emit([Notice(kind, format_notice_text(text), by=self.principal.name)])


class EncryptedEndpoint:
    """An ASGI application for a POST that needs no token, because its body is encrypted or has a login code."""

    def __init__(self, handle: Callable[[Request], Awaitable[Response]]) -> None:
        self._handle = handle

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request, and convert any exception to a problem document."""
        try:
            response = await self._dispatch(Request(scope, receive))
        except ClientDisconnect:
            return
        except Exception as error:  # noqa: BLE001 (from_error logs unexpected errors)
            response = problems.from_error(error)
        await response(scope, receive, send)

    async def _dispatch(self, request: Request) -> Response:
        if request.method != "POST":
            raise problems.MethodNotAllowed(request.method[:20], ["POST"])
        return await self._handle(request)


async def read_body(request: Request, bytes_max: int, timeout_s: float) -> bytes:
    """Return a request's whole body.

    Raises TooLarge, or TooSlowError if the body does not arrive within `timeout_s`.
    """
    whole = request.scope.get(WHOLE_BODY)
    if isinstance(whole, bytes) and len(whole) <= bytes_max:
        return whole
    _check_content_length(request, bytes_max)
    body = bytearray()
    more = True
    with trio.fail_after(timeout_s):
        while more:
            chunk, more = await _receive_chunk(request)
            body += chunk
            if len(body) > bytes_max:
                raise TooLarge(f"The request body exceeds the limit of {bytes_max:,} bytes.")
    return bytes(body)


async def stream_body(request: Request, bytes_max: int, stall_timeout_s: float) -> AsyncIterator[bytes]:
    """Yield a request's body as it arrives, holding only one chunk in memory at a time."""
    _check_content_length(request, bytes_max)
    size = 0
    more = True
    while more:
        with trio.fail_after(stall_timeout_s):
            chunk, more = await _receive_chunk(request)
        size += len(chunk)
        if size > bytes_max:
            raise TooLarge(f"The request body exceeds the limit of {bytes_max:,} bytes.")
        if chunk:
            yield chunk


def _check_content_length(request: Request, bytes_max: int) -> None:
    declared = request.headers.get("content-length", "0")[:20]
    if declared.isdigit() and int(declared) > bytes_max:
        raise TooLarge(f"The request body has {int(declared):,} bytes, which exceeds the limit of {bytes_max:,} bytes.")


async def _receive_chunk(request: Request) -> tuple[bytes, bool]:
    message = await request.receive()
    if message["type"] == "http.disconnect":
        raise ClientDisconnect
    return message.get("body", b""), message.get("more_body", False)
