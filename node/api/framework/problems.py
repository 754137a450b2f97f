"""Map exceptions to HTTP statuses and problem documents (RFC 9457).

Clients never see a traceback or an exception name. `type` is the stable category of an error, and `code` is its most
specific stable identifier. `detail` is a one-line message for people. `field`, `value` and `expected` are present if a
value was invalid.
"""

import errno
import secrets
from collections.abc import Sequence
from typing import Any, cast

import msgspec
import trio
from starlette.responses import Response

from fofoca.transport.agents import CONSENT_HEADER
from node.api.schema.documents import ProblemDocument
from node.base import logs
from node.base.errors import (
    ApiProblem,
    BadToken,
    Busy,
    CallerError,
    Conflict,
    DecryptionFailed,
    DiskFull,
    HostUnreachable,
    InvalidValue,
    KeysNotInSync,
    LedgerUnreachable,
    NodeError,
    NotFound,
    NotPermitted,
    OutcomeUnknown,
    PeerRefused,
    PeerUnreachable,
    Starting,
    TlsNeeded,
    TooLarge,
    UnknownImage,
    UserSuspended,
    WouldWait,
    shorten,
)
from node.base.plain_text import redact_tokens
from node.images.errors import FetchInterrupted, ImageError, ImageInUse
from scheduler.model.errors import (
    ForeignJob,
    InvalidSpec,
    OperationNotAllowed,
    OperatorRequired,
    Overloaded,
    OwnerOverloaded,
    SchedulerError,
    UnknownJob,
    UnknownSchedule,
    UnknownService,
    UpdateRefused,
)
from scheduler.model.job_warning import WarningText, warning_fields, warning_subject
from scheduler.model.risk import ConfirmationRequired, UnacceptedRisks

TYPE_PREFIX = "urn:fofoca:problem:"
MEDIA_TYPE = "application/problem+json"

log = logs.get("api")


class MethodNotAllowed(Exception):
    """The path exists but does not support the request method."""

    def __init__(self, method: str, allowed: list[str]) -> None:
        super().__init__(f"Method {method} is not allowed for this path. Use {', '.join(allowed)}.")
        self.allowed = allowed


# Each row has an exception class, the HTTP status, the problem's type and its title. The first matching row applies.
_PROBLEM_TYPES: list[tuple[type[Exception], int, str, str]] = [
    (UnknownImage, 400, "unknown-image", "Image not found"),
    (InvalidValue, 400, "invalid-value", "Invalid value"),
    (InvalidSpec, 400, "invalid-value", "Invalid value"),
    (TlsNeeded, 400, "tls-needed", "TLS required"),
    (UserSuspended, 403, "not-permitted", "Permission denied"),
    (BadToken, 401, "bad-token", "Authentication required"),
    (DecryptionFailed, 401, "bad-seal", "Node authentication failed"),
    (NotPermitted, 403, "not-permitted", "Permission denied"),
    (OperatorRequired, 403, "not-permitted", "Not yours to do"),
    (UnknownJob, 404, "unknown-job", "Job not found"),
    (UnknownService, 404, "unknown-service", "Service not found"),
    (UnknownSchedule, 404, "not-found", "Not found"),
    (NotFound, 404, "not-found", "Not found"),
    (MethodNotAllowed, 405, "method-not-allowed", "Method not allowed"),
    (trio.TooSlowError, 408, "too-slow", "Request timeout"),
    (WouldWait, 409, "would-wait", "Job would stay pending"),
    (ConfirmationRequired, 409, "confirmation-required", "Confirmation required"),
    (Conflict, 409, "not-possible", "Conflict with the current state"),
    (OperationNotAllowed, 409, "not-possible", "Conflict with the current state"),
    (KeysNotInSync, 409, "keys-not-settled", "Cluster keys differ between nodes"),
    (TooLarge, 413, "too-large", "Request too large"),
    (OutcomeUnknown, 504, "outcome-unknown", "Outcome unknown"),
    (PeerRefused, 502, "node-refused", "Request rejected by another node"),
    (PeerUnreachable, 503, "node-unreachable", "Node unreachable"),
    (Busy, 503, "busy", "Node overloaded"),
    (LedgerUnreachable, 503, "ledger-away", "Ledger unavailable"),
    (Starting, 503, "starting", "Node starting"),
    (DiskFull, 507, "disk-full", "Disk full"),
    (ImageInUse, 409, "image-in-use", "Image in use"),
    (FetchInterrupted, 503, "node-unreachable", "Node unreachable"),
    (ImageError, 400, "bad-image", "Invalid image"),
    (OwnerOverloaded, 429, "busy", "Per-user limit exceeded"),
    (Overloaded, 503, "busy", "Node overloaded"),
    (CallerError, 400, "refused", "Refused"),
    (ForeignJob, 508, "not-the-home", "Forwarded to a node that is not the job's home"),
]


def problem(status: int, kind: str, title: str, detail: str, code: str = "", **members: Any) -> Response:
    document = ProblemDocument(
        type=TYPE_PREFIX + kind, code=code or kind, title=title, status=status, detail=detail, **members
    )
    return Response(redact_tokens(msgspec.json.encode(document).decode()), status_code=status, media_type=MEDIA_TYPE)


def not_found(path: str) -> Response:
    """Return the response for a path that is not part of the API."""
    return problem(
        404,
        "not-found",
        "Not found",
        f"Path {shorten(path)} not found. See docs/reference/http-api.md for the available paths.",
        code="unknown-route",
    )


def from_error(error: Exception) -> Response:
    """Return the response for an exception.

    An unexpected exception is logged in full, and the client gets a reference to the log entry.
    """
    if isinstance(error, ApiProblem):  # An operation's plan passes on the error of one of its requests.
        return Response(msgspec.json.encode(error.document), status_code=error.status, media_type=MEDIA_TYPE)
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        error = DiskFull("This node's disk is full. Free some space, or use another node.")
    for kind, status, name, title in _PROBLEM_TYPES:
        if isinstance(error, kind):
            detail = _detail(error) or title
            response = problem(status, name, title, detail, _specific_code(error), **_members(error))
            _add_headers(error, response)
            return response
    reference = secrets.token_hex(4)
    log.exception("request failed", reference=reference)
    return problem(
        500, "internal", "Internal error", f"An internal error occurred. Search the node's log for {reference}."
    )


def _specific_code(error: Exception) -> str:
    """Return an error's code, or "" if it has only the code of a base class that is more general than its `type`."""
    code = error.error_code if isinstance(error, NodeError | SchedulerError) else ""
    if code in (NodeError.error_code, CallerError.error_code):
        return ""
    return code


def _detail(error: Exception) -> str:
    """Return the message for an error. Invalid values are shown in JSON, as the client sent them."""
    if isinstance(error, InvalidValue | InvalidSpec):
        return f"{error.field}: {shorten(_json(error.value), quoted=True)} is not valid. {error.expected}"
    return str(error)


def _json(value: object) -> str:
    """Format a value as JSON, with unprintable characters escaped."""
    text = msgspec.json.encode(value, enc_hook=str).decode()
    return "".join(char if char.isprintable() else f"\\u{ord(char):04x}" for char in text)


def _members(error: Exception) -> dict[str, Any]:
    if isinstance(error, InvalidValue | InvalidSpec):
        value: object = error.value
        if not (value is None or isinstance(value, bool | int | float)):
            text = value if isinstance(value, str) else _json(value)
            value = shorten(text, quoted=True)
        return {"field": error.field, "value": value, "expected": error.expected}
    if isinstance(error, HostUnreachable):
        return {"node": error.node, "needs_host": True}
    if isinstance(error, PeerRefused | PeerUnreachable | UpdateRefused):
        return {"node": error.node}
    if isinstance(error, SchedulerError) and error.limit is not None:
        return {"limit": error.limit}
    if isinstance(error, WouldWait):
        warnings = cast("Sequence[WarningText]", error.warnings)
        return warning_fields(warnings) | {"warning_subjects": list(map(warning_subject, warnings))}
    if isinstance(error, UnacceptedRisks):
        codes = [risk.code for risk in error.risks]
        return {
            "warnings": [risk.danger for risk in error.risks],
            "warning_codes": codes,
            "consent": f"{CONSENT_HEADER}: {','.join(dict.fromkeys(codes))}",
        }
    return {}


def _add_headers(error: Exception, response: Response) -> None:
    if isinstance(error, BadToken):
        response.headers["www-authenticate"] = 'Bearer realm="fofoca"'
    elif isinstance(error, Starting):
        response.headers.update({"retry-after": "1", "fofoca-starting": "1"})
    elif isinstance(error, OutcomeUnknown):
        return  # Retry-After would invite clients to repeat the write.
    elif isinstance(error, Busy | LedgerUnreachable | Overloaded | PeerUnreachable):
        response.headers["retry-after"] = "1"
    elif isinstance(error, MethodNotAllowed):
        response.headers["allow"] = ", ".join(error.allowed)
