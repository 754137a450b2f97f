"""Parse numbers, durations and timestamps in the notations that people and programs commonly use.

A value with only one possible interpretation is accepted. A value with two is rejected with an error that shows both. A
decimal comma determines the notation of all numbers in a file, so the parser raises `DecimalComma` and the caller reads
the file again.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from math import nan

QUOTED_CHARS_MAX = 30
DIGITS_MAX = 15
MISSING_TIMES = frozenset(("", "unlimited", "partition_limit", "unknown", "none", "invalid"))
"""The values, in lowercase, that Slurm prints for a missing time."""
NO_ZONE = "times have no time zone and are read as UTC, so they are off by an hour across daylight saving changes"
GROUPED = re.compile(r"[1-9]\d{0,2}\.\d{3}", re.ASCII)
"""Matches a number whose period can be either a thousands separator or a decimal point."""

DOTTED_DATE = re.compile(r"\d\d?\.\d\d?\.\d", re.ASCII)
"""Matches the start of a date such as 31.1.2026. Locales that write such dates usually use a decimal comma."""

PLAUSIBLE = {"node": (1000, 128), "task": (100, 16)}
"""The smallest plausible millicores and MiB for the largest node or task in a file."""
MEMORY_MIB_MAX = 1 << 27

MONTHS = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"]

_FULL_WIDTH = {0xFEE0 + code: code for code in range(0x21, 0x7F)}
"""Maps the full-width digits and punctuation of Chinese and Japanese keyboards to ASCII."""
_GROUP = re.compile(r"(?<=\d)[ '\u2019\u00a0\u202f](?=\d{3}(?!\d))", re.ASCII)
# Number patterns by decimal separator. The other character may be the thousands separator.
_NUMBER_PATTERNS = {
    sign: re.compile(rf"([+-]?(?:\d{{1,3}}(?:[{other}]\d{{3}})+|\d+))(?:[{sign}](\d*))?((?:[eE][+-]?\d+)?)", re.ASCII)
    for sign, other in ((".", ","), (",", "."))
}
_SPAN = re.compile(r"(?:(\d{1,9})(?:-| days?,? ))?(?:(\d{1,9}):)?(\d{1,9}):(\d{1,9})(?:\.\d+)?", re.ASCII)
_DATED = re.compile(r"\d{4}[-/.]\d", re.ASCII)
_NUMERIC_DATE = re.compile(
    r"(\d\d?)([-/.])(\d\d?)\2(\d{4}|\d\d)(?:,? +(\d\d?)(:\d\d(?::\d\d(?:\.\d+)?)?)? ?(?:([AaPp])\.?[Mm]\.?)?)?",
    re.ASCII,
)
"""Matches a day and month in either order, followed by the year and an optional time."""
_MONTH_NAME_DATE = re.compile(
    r"(?:(\d\d?)[- .]+)?([A-Za-z]{3})[a-z]*[- .]+(?:(\d\d?),? +)?(\d{4})([ T]\d.*)?", re.ASCII
)
"""Matches 31-Jan-2026, 31 January 2026 or January 31, 2026, with an optional time."""
_TIMESTAMP = re.compile(
    r"(\d{4})([-/.])(\d\d?)\2(\d\d?)"
    r"(?:(?:[T ]|-(?=\d\d:))(\d\d?)(:\d\d(?::\d\d(?:[.,]\d+)?)?))? ?(Z|UTC|GMT|[+-]\d\d(?::?\d\d)?)?",
    re.ASCII,
)


class NotANumber(ValueError):
    """The text is not a number in any supported notation."""

    def __init__(self, text: str, kind: str = "number") -> None:
        super().__init__(f"{text[:QUOTED_CHARS_MAX]!r} is not a {kind}")


class Ambiguous(ValueError):
    """The text has two interpretations, and the rest of the file may determine which is correct.

    `point` is the value if a period is the decimal separator.
    """

    def __init__(self, reason: str, point: float = nan) -> None:
        super().__init__(reason)
        self.point = point


class DayOrder(Exception):
    """Signals that a date reveals the order of day and month in its file."""

    def __init__(self, text: str, day_first: bool) -> None:
        super().__init__(text)
        self.day_first = day_first


class DecimalComma(Exception):
    """Signals that a number has a decimal comma, in a file whose decimal separator was unknown."""


def parse_number(text: str, decimal: str = "") -> float:
    """Parse a number, which may contain thousands separators.

    `decimal` is the decimal separator. If it is unknown (""), a period is read as a decimal point and `1,200` is
    rejected as ambiguous.

    Raises ValueError for invalid text, and DecimalComma if the text reveals a decimal comma.
    """
    if decimal != ",":
        try:
            value = float(text)
        except ValueError:
            value = nan
        if value == value:  # This is false only for NaN.
            return value
    return _unique_reading(text, _readings(text, decimal), decimal, "number")


def parse_integer(text: str, decimal: str = "") -> int:
    """Parse an integer, which may be written as `8.0`, `1,024` or `8e3`.

    Raises the same exceptions as `parse_number`.
    """
    try:
        return int(text)
    except ValueError:
        readings = {sign: value for sign, value in _readings(text, decimal).items() if value.is_integer()}
        return int(_unique_reading(text, readings, decimal, "whole number"))


def _readings(text: str, decimal: str) -> dict[str, float]:
    """Return the possible values of `text`, keyed by decimal separator."""
    plain = _GROUP.sub("", text.translate(_FULL_WIDTH).strip())
    numbers = {}
    for sign in decimal or ".,":
        match = _NUMBER_PATTERNS[sign].fullmatch(plain)
        if match is None:
            continue
        integer_part, fraction, exponent = match.groups()
        digits = re.sub("[.,]", "", integer_part)
        if digits == integer_part or not exponent:  # A mantissa has no thousands separators.
            numbers[sign] = float(f"{digits}.{fraction or 0}{exponent}")
    return numbers


def _unique_reading(text: str, readings: dict[str, float], decimal: str, kind: str) -> float:
    if not readings:
        raise NotANumber(text, f"{kind}{' with a decimal comma' if decimal == ',' else ''}")
    if len(set(readings.values())) > 1:
        candidates = " or ".join(f"{value:.{DIGITS_MAX}g}" for value in readings.values())
        point = readings.get(".", nan)
        raise Ambiguous(
            f"{text[:QUOTED_CHARS_MAX]!r} could mean {candidates}; write it without thousands separators", point
        )
    if not decimal and "." not in readings:
        raise DecimalComma(text[:QUOTED_CHARS_MAX])
    return next(iter(readings.values()))


def normalize_category(text: str) -> str:
    """Normalize a categorical value. pandas rewrites 1 as 1.0, so a trailing ".0" is removed."""
    text = text.strip()
    return text.removesuffix(".0") if text[:-2].isdigit() else text


def is_duration(text: str) -> bool:
    """Return whether `text` is an unambiguous duration. For example, `02:45` is ambiguous."""
    match = _SPAN.fullmatch(text)
    return match is not None and bool(match[1] or match[2])


def parse_duration_s(text: str) -> int:
    """Parse `[[days-]hours:]minutes:seconds`, as written by Slurm and spreadsheets, into seconds.

    Raises ValueError if the text has another format.
    """
    match = _SPAN.fullmatch(text)
    if match is None:
        raise ValueError(f"{text[:QUOTED_CHARS_MAX]!r} is not a duration such as 1-02:03:04")
    days, hours, minutes, seconds = (int(group or 0) for group in match.groups())
    return ((days * 24 + hours) * 60 + minutes) * 60 + seconds


def is_timestamp(text: str) -> bool:
    return (_DATED.match(text) or _MONTH_NAME_DATE.fullmatch(text) or _NUMERIC_DATE.fullmatch(text)) is not None


def parse_timestamp_s(text: str, assume: Callable[[str], None], day_first: bool | None = None, form: str = "") -> float:
    """Parse a date, with an optional time and time zone, into Unix seconds.

    A date without a time zone is read as UTC, and this is reported through `assume`. `day_first` is the order of dates
    such as 1/2/2026, if it is known. `form` is an explicit `strptime` format.

    Raises ValueError for invalid text, and DayOrder if the text reveals a previously unknown date order.
    """
    if form:
        try:
            when = datetime.strptime(text, form)
        except ValueError:
            raise ValueError(f"{text[:QUOTED_CHARS_MAX]!r} is not a date in the format {form!r}") from None
    else:
        numbered = _NUMERIC_DATE.fullmatch(text)
        if numbered:
            when = _parse_numeric_date(text, numbered, day_first)
        else:
            when = _parse_datetime(text)
    if when.tzinfo is None:
        assume(NO_ZONE)
        when = when.replace(tzinfo=UTC)
    return when.timestamp()


def _parse_numeric_date(text: str, match: re.Match[str], day_first: bool | None) -> datetime:
    """Parse a date such as 31.1.2026 or 1/31/2026 8:00 PM. In dates with periods, the day always comes first."""
    first_text, sign, second_text, year, hour, rest, am_pm = match.groups("")
    first = int(first_text)
    second = int(second_text)
    if sign == ".":
        day_first = True
    elif day_first is None and first != second:
        if max(first, second) > 12 >= min(first, second):
            raise DayOrder(text, day_first=first > 12)
        raise Ambiguous(
            f"{text[:QUOTED_CHARS_MAX]!r} could have the day or the month first; write the year first, or "
            "set form = "
            f'"%d{sign}%m{sign}%Y ..." or "%m{sign}%d{sign}%Y ..." in a mapping'
        )
    day, month = (first, second) if day_first else (second, first)
    if len(year) != 4:
        year = f"20{year}"
    hours = int(hour or 0)
    if am_pm:
        if not 1 <= hours <= 12:
            hours = 24  # An hour that is out of range causes the error below.
        elif am_pm in "Pp":
            hours = hours % 12 + 12
        else:
            hours %= 12
    with suppress(ValueError):
        return datetime.fromisoformat(f"{year}-{month:02}-{day:02}T{hours:02}{rest or ':00'}")
    raise ValueError(
        f"{text[:QUOTED_CHARS_MAX]!r} is not a valid date with the {'day' if day_first else 'month'} first"
    )


def invalid_time_error(text: str) -> ValueError:
    """Return the error for text that is not a time in any supported notation."""
    return ValueError(f"{text[:QUOTED_CHARS_MAX]!r} is not a time; use seconds, 1-02:03:04 or 2026-01-31T12:00:00")


def warn_about_units(kind: str, cpu_milli: int, memory_mib: int, assume: Callable[[str], None]) -> None:
    """Warn if the largest CPU or memory amount among nodes or tasks is implausible, which usually means a wrong
    unit.
    """
    cpu_min, memory_min = PLAUSIBLE[kind]
    if 0 < cpu_milli < cpu_min:
        assume(f"no {kind} has more than {cpu_milli} millicores (are the values in cores?)")
    if 0 < memory_mib < memory_min:
        assume(f"no {kind} has more than {memory_mib} MiB of memory (are the values in GiB?)")
    if memory_mib > MEMORY_MIB_MAX:
        assume(f"a {kind} has {memory_mib >> 20} TiB of memory (are the values in bytes?)")


def _parse_datetime(text: str) -> datetime:
    if named := _MONTH_NAME_DATE.fullmatch(text):
        day, name, later_day, year, rest = named.groups("")
        if name.casefold() in MONTHS and bool(day) != bool(later_day):
            text = f"{year}-{MONTHS.index(name.casefold()) + 1}-{day or later_day}{rest}"
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        match = _TIMESTAMP.fullmatch(text)
    if match is not None:
        year, _, month, day, hour, rest, zone = match.groups("")
        time = f"T{hour:0>2}{rest}" if hour else ""
        with suppress(ValueError):
            return datetime.fromisoformat(f"{year}-{month:0>2}-{day:0>2}{time}{zone if zone[:1] in '+-' else 'Z'}")
    raise ValueError(f"{text[:QUOTED_CHARS_MAX]!r} is not a date such as 2026-01-31T12:00:00")


def csv_text(text: str) -> str:
    """Return text for a CSV cell that a spreadsheet does not evaluate as a formula."""
    return f"'{text}" if text.startswith(("=", "+", "-", "@", "\t", "\r")) else text
