"""Declare and validate query parameters.

A mutating request with an unknown parameter is rejected, because a mistyped `?dry-run=yes` must not delete anything. A
read-only request succeeds and lists the unknown parameters in a header, so that newer clients keep working.
"""

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Literal, NamedTuple
from urllib.parse import parse_qsl, quote, urlencode

from node.base.errors import InvalidValue
from node.base.notation.timestamps import parse_since
from scheduler.model.layout import RANK_STRIDE
from scheduler.model.spec.gang import GANG_TASKS_MAX

UNKNOWN_HEADER = "x-fofoca-unknown-parameters"
NAMED_MAX = 10
NAME_LENGTH_MAX = 80


class Parameter(NamedTuple):
    """A query parameter of a route."""

    name: str
    values: Literal["string", "integer", "number", "timestamp"] | tuple[str, ...]
    """The JSON Schema type name, "timestamp", or a tuple of all valid values with the default first."""
    meaning: str
    high: float | None = None
    """The upper bound of a number."""
    low: int = 0
    """The lower bound of a number."""
    default: int = 0
    """The default value of an integer."""

    @classmethod
    def up_to(cls, name: str, meaning: str, high: int, low: int = 1) -> Parameter:
        """Declare an integer parameter that defaults to its maximum."""
        return cls(name, "integer", meaning, high=high, low=low, default=high)

    def choice(self, text: str | None) -> str:
        """Parse one of the declared values. Raises InvalidValue."""
        assert isinstance(self.values, tuple), self.name
        if text is None:
            return self.values[0]
        if text not in self.values:
            raise InvalidValue(self.name, text, f"Use one of {', '.join(self.values)}.")
        return text

    def integer(self, text: str | None) -> int:
        """Parse an integer within the bounds. Raises InvalidValue."""
        assert self.values == "integer", self.name
        if text is None:
            return self.default
        return whole_number(self.name, text, self.low, int(self.high or 0))

    def seconds(self, text: str | None) -> float | None:
        """Parse a number within the bounds, or return None if it is omitted. Raises InvalidValue."""
        assert self.values in ("number", "timestamp"), self.name
        if text is None:
            return None
        try:
            number = float(text)
        except ValueError:
            number = math.nan  # It fails the range check below.
        high = math.inf if self.high is None else self.high
        if not self.low <= number <= high:
            raise InvalidValue(self.name, text, f"Use a number of seconds from {self.low} to {high:g}.")
        return number


YES = ("0", "1")
WAIT = Parameter("wait_s", "number", "seconds to wait for the result, at most 60")
TASK = Parameter("task", "integer", "the index of a task", GANG_TASKS_MAX * RANK_STRIDE)
STRICT = Parameter("strict", YES, "reject the job if it would stay pending for a reason other than capacity")
TASKS = Parameter("tasks", "string", "only these tasks of an array, such as 0-24,30")
CACHE = Parameter(
    "cache", ("off", "use", "renew"), "limit the calls to other nodes, for clients that poll a large cluster"
)
OWNER = Parameter("owner", "string", "only this user's items")
PINS = Parameter("pins", "string", "resolved image tags, reserved for operations")
OF_USER = Parameter("owner", "string", "the owner, which defaults to the caller. Only operators can name another user")


def with_unix_times(query: bytes, known: Sequence[Parameter], now_unix_s: float) -> bytes:
    """Convert all time parameters in a query to Unix time, which is the form that other nodes accept.

    Raises InvalidValue.
    """
    names = {parameter.name for parameter in known if parameter.values == "timestamp"}
    if not names or not query:
        return query
    pairs = parse_qsl(query.decode("latin-1"), keep_blank_values=True)
    converted = [(name, _seconds_since_1970(name, text, now_unix_s) if name in names else text) for name, text in pairs]
    return urlencode(converted).encode() if converted != pairs else query


def _seconds_since_1970(name: str, text: str, now_unix_s: float) -> str:
    with suppress(ValueError):
        float(text)  # A plain number is already a Unix time.
        return text
    return f"{max(0.0, parse_since(text, now_unix_s, name)):.3f}"


def check_path_name(field: str, name: str) -> None:
    """Raise InvalidValue if a name from a request's body cannot be one segment of an operation's request paths."""
    if not name or "/" in name:
        raise InvalidValue(field, name, "A name must not be empty or contain a slash.")


def whole_number(name: str, text: str, low: int, high: int) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 30 and low <= int(text) <= high):
        raise InvalidValue(name, text, f"Use a whole number from {low} to {high}.")
    return int(text)


def unknown(given: Iterable[str], known: Sequence[Parameter]) -> list[str]:
    """Return the given parameter names that the route does not declare."""
    names = {parameter.name for parameter in known}
    return [name for name in given if name not in names]


def check(given: Iterable[tuple[str, str]], known: Sequence[Parameter]) -> None:
    """Raise InvalidValue if a known parameter has an invalid value, or two different values.

    This runs before the handler, which may read a parameter only in some cases and reads only its last value.
    """
    seen: dict[str, str] = {}
    for name, text in given:
        parameter = next((parameter for parameter in known if parameter.name == name), None)
        if parameter is None:
            continue
        if seen.setdefault(name, text) != text:
            raise InvalidValue(name, text, "The parameter is given more than once. Give it only once.")
        if isinstance(parameter.values, tuple):
            parameter.choice(text)
        elif parameter.values == "integer":
            parameter.integer(text)
        elif parameter.values != "string":
            parameter.seconds(text)


def unknown_parameter_error(name: str, value: str, known: Sequence[Parameter]) -> InvalidValue:
    """Return the error for an unknown parameter in a mutating request."""
    names = ", ".join(parameter.name for parameter in known)
    return InvalidValue(name, value, f"There is no such parameter. Valid parameters: {names or 'none'}.")


def as_header(names: Sequence[str]) -> str:
    """Format names as a header value, escaping characters that could terminate the header."""
    return ", ".join(quote(name[:NAME_LENGTH_MAX], safe="") for name in names[:NAMED_MAX])
