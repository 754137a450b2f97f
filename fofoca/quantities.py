"""Parse quantities: CPU (`250m`, `1.5`), sizes (`64M`) and durations (`60s`, `1h30m`, `5 min`, `01:30:00`).

Size units are powers of 1024, with or without the `i`: `64M` and `64Mi` are both 67,108,864 bytes. Parsing uses
fractions instead of floats, so rounding never makes the reserved amount differ from the amount that the user wrote.
"""

import re
from fractions import Fraction

from fofoca.errors import InvalidArgument

CPU_MILLI_MAX = 1_000_000_000
SIZE_BYTES_MAX = 2**62
DURATION_S_MAX = 10 * 365 * 86_400
TEXT_LENGTH_MAX = 40

EXPECTED_CPU = "Use a number of cores, such as 2, 1.5 or 250m (thousandths of a core)."
EXPECTED_SIZE = "Use a size in bytes, optionally with K, M, G or T (powers of 1024), such as 64M or 1.5G."
EXPECTED_DURATION = (
    "Use a duration such as 500ms, 60s, 5m, 1h30m, 2d or 01:30:00. A number without a unit means seconds."
)

_NUMBER = r"(\d+(?:\.\d*)?|\.\d+)"
_CPU = re.compile(rf"{_NUMBER}(m?)", re.ASCII)
_SIZE = re.compile(rf"{_NUMBER}\s*([kmgtp]?)(?:i?b?)", re.ASCII | re.IGNORECASE)
_DURATION = re.compile(
    rf"{_NUMBER}\s*([mu]s|s(?:ec(?:ond)?s?)?|m(?:in(?:ute)?s?)?|h(?:(?:ou)?rs?)?|d(?:ays?)?|w(?:eeks?)?)\s*", re.ASCII
)
_CLOCK = re.compile(r"(?:(\d+)-)?(\d+):([0-5]\d):([0-5]\d)", re.ASCII)
"""Matches `[DAYS-]HOURS:MINUTES:SECONDS`. A form with only two numbers would be ambiguous."""
_BARE = re.compile(_NUMBER, re.ASCII)

_SIZE_UNITS = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4, "p": 5}
_SECONDS = {"s": Fraction(1), "m": Fraction(60), "h": Fraction(3600), "d": Fraction(86_400), "w": Fraction(604_800),
            "ms": Fraction(1, 1000), "us": Fraction(1, 10**6)}  # fmt: skip


def parse_cpu(text: str, field: str = "cpu") -> int:
    """Parse a CPU amount into millicores.

    Raises InvalidArgument if the amount is malformed, zero, too large, or not a whole number of millicores.
    """
    match = _CPU.fullmatch(_bounded(text))
    if match is None:
        raise InvalidArgument(field, text, EXPECTED_CPU)
    number, unit = match.groups()
    milli = Fraction(number) if unit == "m" else Fraction(number) * 1000
    if milli.denominator != 1 or not 0 < milli <= CPU_MILLI_MAX:
        raise InvalidArgument(field, text, EXPECTED_CPU)
    return int(milli)


def parse_size(text: str, field: str = "memory") -> int:
    """Parse a size into whole bytes. Raises InvalidArgument unless the size is at least one byte."""
    match = _SIZE.fullmatch(_bounded(text))
    if match is None:
        raise InvalidArgument(field, text, EXPECTED_SIZE)
    number, unit = match.groups()
    size_bytes = int(Fraction(number) * 1024 ** _SIZE_UNITS[unit.lower()])
    if not 0 < size_bytes <= SIZE_BYTES_MAX:
        raise InvalidArgument(field, text, EXPECTED_SIZE)
    return size_bytes


def has_no_unit(text: str) -> bool:
    return _BARE.fullmatch(text) is not None


def parse_duration(text: str, field: str = "time") -> float:
    """Parse a duration into seconds. Units can be combined, as in `1h30m`."""
    trimmed = _bounded(text)
    if has_no_unit(trimmed):
        seconds = Fraction(trimmed)
    elif re.fullmatch(rf"(?:{_DURATION.pattern})+", trimmed, re.ASCII):
        seconds = Fraction(0)
        for number, unit in _DURATION.findall(trimmed):
            short_unit = unit if unit in _SECONDS else unit[0]
            seconds += Fraction(number) * _SECONDS[short_unit]
    elif match := _CLOCK.fullmatch(trimmed):
        days, hours, minutes, rest = (int(group or 0) for group in match.groups())
        seconds = Fraction(((days * 24 + hours) * 60 + minutes) * 60 + rest)
    else:
        raise InvalidArgument(field, text, EXPECTED_DURATION)
    if seconds > DURATION_S_MAX:
        raise InvalidArgument(field, text, EXPECTED_DURATION + " The maximum is ten years.")
    return float(seconds)


def _bounded(text: str) -> str:
    # Reject long input, which could otherwise produce a fraction with a million digits.
    return text.strip() if len(text) <= TEXT_LENGTH_MAX else "?"
