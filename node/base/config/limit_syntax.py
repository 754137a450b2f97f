"""Parse disk rate limits and rlimits, as written in command options and in the configuration."""

from __future__ import annotations

from node.base.errors import InvalidValue
from node.base.notation.quantities import parse_size

RATES = {"read": "read_bytes", "write": "write_bytes", "read-ops": "read_ops", "write-ops": "write_ops"}
UNLIMITED = -1
_IN_BYTES = ("as", "core", "data", "fsize", "memlock", "msgqueue", "rss", "stack")
_EXPECTED_RATES = "Use rates such as read=10M,write-ops=100."
_EXPECTED_AMOUNT = "Use a number or the word 'unlimited'."


def parse_rates(text: str, field: str) -> dict[str, int]:
    """Parse `read=10M,write=5M,read-ops=100,write-ops=100` into rates, keyed by the job specification's field names.

    Raises InvalidValue if the text is malformed.
    """
    rates = {}
    for rate in text.split(","):
        key, equals, value = rate.partition("=")
        if not equals or key not in RATES:
            raise InvalidValue(field, text, _EXPECTED_RATES)
        rates[RATES[key]] = parse_size(value, f"{field} {key}")
    return rates


def parse_bounds(name: str, text: str, field: str) -> tuple[int, int]:
    """Parse `SOFT[:HARD]` for the rlimit `name` into (soft, hard). -1 means unlimited.

    Raises InvalidValue if malformed.
    """
    soft, _, hard = text.partition(":")
    return parse_amount(name, soft, field), parse_amount(name, hard or soft, field)


def parse_amount(name: str, text: str, field: str) -> int:
    """Parse one rlimit value. Limits in bytes accept K, M and G, and "unlimited" gives -1.

    Raises InvalidValue if the text is malformed.
    """
    if text == "unlimited":
        return UNLIMITED
    if text.isascii() and text.isdigit() and len(text) < 20:
        return int(text)
    if name in _IN_BYTES:
        return parse_size(text, field)
    raise InvalidValue(field, text, _EXPECTED_AMOUNT)
