"""Errors that the gateway returns instead of forwarding a request."""

from node.base.errors import (
    BadToken,
    Busy,
    Conflict,
    InvalidValue,
    LedgerUnreachable,
    MissingImage,
    NodeError,
    NotFound,
    NotPermitted,
    PeerUnreachable,
    TooLarge,
)
from node.base.http.refusals import Refused
from scheduler.model.errors import Overloaded, SchedulerError, UnknownSite


class ClientGone(Exception):
    """The client closed its connection or stopped reading, so no response can be sent."""


# Each row has an exception class, the HTTP status, the problem kind, and the retry delay in seconds.
_STATUS: list[tuple[type[Exception], int, str, float]] = [
    (BadToken, 401, "bad-token", 0.0),
    (NotPermitted, 403, "not-permitted", 0.0),
    (UnknownSite, 404, "unknown-site", 0.0),
    (NotFound, 404, "not-found", 0.0),
    (MissingImage, 503, "no-image", 30.0),
    (Conflict, 409, "not-possible", 0.0),
    (TooLarge, 413, "too-large", 0.0),
    (PeerUnreachable, 503, "node-unreachable", 2.0),
    (Busy, 503, "busy", 2.0),
    (LedgerUnreachable, 503, "busy", 2.0),
    (Overloaded, 503, "busy", 2.0),
]


def from_error(error: NodeError | SchedulerError) -> Refused:
    if isinstance(error, InvalidValue):
        return Refused(400, "invalid-value", str(error), field=error.field, expected=error.expected)
    for error_type, status, kind, retry_s in _STATUS:
        if isinstance(error, error_type):
            return Refused(status, kind, str(error), retry_s=retry_s)
    return Refused(502, "refused", str(error))
