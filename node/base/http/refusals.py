"""The errors of the strict HTTP parser, and the responses with which a server refuses a request."""

import math
from http import HTTPStatus

from node.base.http.heads import HeadTooLarge, Malformed

RETRY_S_MIN = 1
RETRY_S_MAX = 3_600


class BackendFailed(Exception):
    """The backend closed the connection early or sent invalid HTTP/1.1."""


class Refused(Exception):
    """An error response that a server generates itself.

    `kind` is the machine-readable problem name. `retry_s` is the suggested retry delay, or 0 if retrying is useless.
    """

    def __init__(
        self, status: int, kind: str, detail: str, *, retry_s: float = 0.0, field: str = "", expected: str = ""
    ) -> None:
        super().__init__(detail)
        self.status = status
        self.kind = kind
        self.detail = detail
        self.retry_s = retry_s
        self.field = field
        self.expected = expected

    @property
    def title(self) -> str:
        return HTTPStatus(self.status).phrase

    @property
    def retry_after(self) -> str:
        """The value of the Retry-After header in seconds, or an empty string if retrying is useless."""
        if not self.retry_s:
            return ""
        return str(min(RETRY_S_MAX, max(RETRY_S_MIN, math.ceil(self.retry_s))))


def malformed(detail: str) -> Refused:
    """Return the error for input that is not strict HTTP/1.1. The connection must be closed afterwards."""
    return Refused(400, "malformed", detail)


def refused_head(error: Malformed) -> Refused:
    if isinstance(error, HeadTooLarge):
        return Refused(431, "too-large", str(error))
    return malformed(str(error))
