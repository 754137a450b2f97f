"""The parts of a request, on which the generated methods in `routes.py` are built.

`Client`, the command line, the Slurm commands, operations and the lab all use those methods. Each transport only
defines how a request is sent. This module imports nothing slow, because every command loads it.
"""

from abc import abstractmethod
from collections.abc import Mapping
from typing import Any, NamedTuple
lazy from urllib.parse import quote

QueryValue = str | int | float | None
JobSelector = int | str
"""A job ID, or some tasks of a job as in "12001.0-9"."""

READ_TIMEOUT_S = 60.0


class Request[Decoded = object](NamedTuple):
    """An HTTP request whose response has the type `Decoded`. `body` is sent as JSON."""

    method: str
    target: str
    body: Any = None
    headers: Mapping[str, str] | None = None
    timeout_s: float = READ_TIMEOUT_S


def quoted(text: str, safe: str = "") -> str:
    """Percent-encode a path segment or a query value, except for the characters in `safe`."""
    without_safe_punctuation = text.translate(str.maketrans("", "", f"._-~{safe}"))
    if text.isascii() and without_safe_punctuation.isalnum():
        return text
    return quote(text, safe=safe)


def segment(name: str) -> str:
    """Percent-encode a name for use in a path."""
    return quoted(name, safe=":*")


def target(path: str, query: Mapping[str, object]) -> str:
    """Return the request target: the path plus the query parameters that are not None."""
    parameters = [f"{name}={quoted(str(value), ',:')}" for name, value in query.items() if value is not None]
    return f"{path}?{'&'.join(parameters)}" if parameters else path


class BaseApi[Response]:
    """One method for each HTTP method. `body` is sent as JSON. Query parameters that are None are omitted."""

    @abstractmethod
    def request(self, method: str, path: str, body: Any = None) -> Response:
        """Send a request. `path` includes the query."""

    def get(self, path: str, **query: Any) -> Response:
        return self.request("GET", target(path, query))

    def post(self, path: str, body: Any, **query: Any) -> Response:
        return self.request("POST", target(path, query), body)

    def put(self, path: str, body: Any, **query: Any) -> Response:
        return self.request("PUT", target(path, query), body)

    def patch(self, path: str, body: Any, **query: Any) -> Response:
        return self.request("PATCH", target(path, query), body)

    def delete(self, path: str, **query: Any) -> Response:
        return self.request("DELETE", target(path, query))
