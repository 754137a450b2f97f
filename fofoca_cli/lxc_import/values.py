"""Parse the numbers in an LXC configuration as the kernel does."""

import re
from fractions import Fraction

UNITS = ("", "K", "M", "G", "T")
UNLIMITED_BYTES = 1 << 62
"""cgroup v1 shows a missing limit as a number above this one."""


class Unsupported(Exception):
    """A line cannot be applied. The message is the reason, as a clause."""


def parse_count(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,19}", text):
        raise Unsupported(f"{text[:80]!r} is not a whole number")
    return int(text)


def parse_bytes(text: str) -> int | None:
    """Return a size such as 512M in bytes, or None for no limit. Raises Unsupported."""
    if text in ("max", "-1"):
        return None
    match = re.fullmatch(r"([0-9]{1,20}(?:\.[0-9]{1,9})?)([KMGT]?)B?", text.upper())
    if match is None:
        raise Unsupported(f"{text[:80]!r} is not a size such as 512M")
    size_bytes = int(Fraction(match[1]) * 1024 ** UNITS.index(match[2]))
    return size_bytes if size_bytes < UNLIMITED_BYTES else None


def format_bytes(size_bytes: int) -> str:
    """Format a size in the largest unit that divides it, after rounding it up to whole KiB."""
    size_kib = -(-size_bytes // 1024)
    power = max(power for power in range(len(UNITS) - 1) if size_kib % 1024**power == 0)
    return f"{size_kib // 1024**power}{UNITS[power + 1]}"
