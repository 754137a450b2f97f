"""Parse disk rate limits and rlimits, as written in command options and in the configuration."""

from typing import Any

from fofoca.errors import InvalidArgument
from fofoca.quantities import parse_size

RATES = {"read": "read_bytes", "write": "write_bytes", "read-ops": "read_ops", "write-ops": "write_ops"}
UNLIMITED = -1
_IN_BYTES = ("as", "core", "data", "fsize", "memlock", "msgqueue", "rss", "stack")
_EXPECTED_RATES = "Use rates such as read=10M,write-ops=100."
_EXPECTED_AMOUNT = "Use a number or the word 'unlimited'."


def parse_rates(text: str, field: str) -> dict[str, int]:
    """Parse `read=10M,write=5M,read-ops=100,write-ops=100` into rates, keyed by the job specification's field names.

    Raises InvalidArgument if the text is malformed.
    """
    rates = {}
    for rate in text.split(","):
        key, equals, value = rate.partition("=")
        if not equals or key not in RATES:
            raise InvalidArgument(field, text, _EXPECTED_RATES)
        rates[RATES[key]] = parse_size(value, f"{field} {key}")
    return rates


def parse_bounds(name: str, text: str, field: str) -> tuple[int, int]:
    """Parse `SOFT[:HARD]` for the rlimit `name` into (soft, hard). -1 means unlimited.

    Raises InvalidArgument if malformed.
    """
    soft, _, hard = text.partition(":")
    return parse_amount(name, soft, field), parse_amount(name, hard or soft, field)


def parse_amount(name: str, text: str, field: str) -> int:
    """Parse one rlimit value. Limits in bytes accept K, M and G, and "unlimited" gives -1.

    Raises InvalidArgument if the text is malformed.
    """
    if text == "unlimited":
        return UNLIMITED
    if text.isascii() and text.isdigit() and len(text) < 20:
        return int(text)
    if name in _IN_BYTES:
        return parse_size(text, field)
    raise InvalidArgument(field, text, _EXPECTED_AMOUNT)


def parse_disk_limit(text: str) -> dict[str, Any]:
    """Parse `[DISK:]RATES`."""
    name, colon, rates = text.rpartition(":")
    return ({"disk": name} if colon else {}) | parse_rates(rates, "disk-limit")


def parse_huge_pages(text: str) -> dict[str, Any]:
    """Parse a page size and an amount, such as `2MB=64M`."""
    page, equals, amount = text.partition("=")
    if not equals:
        raise InvalidArgument("huge-pages", text, "Use a page size and an amount, such as 2MB=64M.")
    return {"page": page, "bytes": 0 if amount == "0" else parse_size(amount, "huge-pages")}


def parse_rlimit(text: str) -> dict[str, Any]:
    """Parse `NAME=SOFT[:HARD]`."""
    name, equals, values = text.partition("=")
    if not equals:
        raise InvalidArgument("rlimit", text, "Use NAME=SOFT or NAME=SOFT:HARD, such as nofile=1024:4096.")
    soft, hard = parse_bounds(name, values, f"rlimit {name}")
    return {"name": name, "soft": soft, "hard": hard}
