"""Parse points in time such as `now+1hour`, `tomorrow noon`, `16:30`, `12/24-8:00` and `2027-01-31T16:30`.

Times are in the local time zone. All forms of sbatch's `--begin` and sacct's `--starttime` are supported.
"""

import re
from contextlib import suppress
from datetime import datetime, timedelta

from fofoca.errors import InvalidArgument
from fofoca.quantities import parse_duration

EXPECTED = "Use a time such as now+1hour, 16:30, tomorrow, 12/24 or 2027-01-31T16:30."
_HOURS = {"midnight": 0, "noon": 12, "fika": 15, "teatime": 16}
_DAYS = {"today": 0, "tomorrow": 1}
_UNITS = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_RELATIVE = re.compile(
    r"now(?:([+-])(\d{1,9})(s|sec|second|m|min|minute|h|hour|d|day|w|week|)s?)?", re.ASCII | re.IGNORECASE
)
_PART = re.compile(
    r"(?P<word>[a-z]{4,})"
    r"|(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d))?(?:\s*(?P<half>[ap]m))?"
    r"|(?P<iso>\d{4}-\d\d?-\d\d?)"
    r"|(?P<month>\d\d?)[./]?(?P<day>\d\d?)(?:[./]?(?P<year>\d\d))?",
    re.ASCII | re.IGNORECASE,
)


def parse_timestamp(text: str, field: str, now_unix_s: float, *, past: bool = False) -> float:
    """Parse a point in time into Unix seconds. Raises InvalidArgument if the text is malformed.

    A time without a date means its next occurrence, or today if `past` is true. A date without a year means its next
    occurrence, or the most recent one if `past` is true.
    """
    match = _RELATIVE.fullmatch(text.replace(" ", ""))
    if match:
        sign, count, unit = match.groups(default="")
        shift_s = int(count or 0) * _UNITS[unit[:1].lower()]
        return now_unix_s - shift_s if sign == "-" else now_unix_s + shift_s
    if text.startswith("now+"):
        return now_unix_s + parse_duration(text.removeprefix("now+"), field)
    if re.fullmatch(r"uts\d{7,11}", text, re.ASCII):
        return float(text.removeprefix("uts"))
    try:
        return _parse_datetime(text, datetime.fromtimestamp(now_unix_s), past).timestamp()
    except ValueError, KeyError, OverflowError:
        raise InvalidArgument(field, text, EXPECTED) from None


def parse_since(text: str, now_unix_s: float, field: str = "since") -> float:
    """Parse a point in the past into Unix seconds.

    The text is an age, a date, or a time of day, which means its most recent occurrence.
    """
    text = text.strip()
    if re.fullmatch(r"\d{10}(\.\d+)?", text, re.ASCII):
        return float(text)
    if text in ("today", "yesterday"):
        midnight = datetime.fromtimestamp(now_unix_s).replace(hour=0, minute=0, second=0, microsecond=0)
        return (midnight - timedelta(days=1 if text == "yesterday" else 0)).timestamp()
    with suppress(InvalidArgument):
        return now_unix_s - parse_duration(text.removesuffix("ago"), field)
    with suppress(ValueError):
        return datetime.fromisoformat(text).timestamp()
    if _PART.fullmatch(text) and ":" in text:
        timestamp = parse_timestamp(text, field, now_unix_s, past=True)
        return timestamp if timestamp <= now_unix_s else timestamp - 86_400.0
    raise InvalidArgument(field, text, "Use an age or a point in time, such as 10m, 16:30 or 2027-01-31T16:30.")


def _parse_datetime(text: str, now: datetime, past: bool) -> datetime:
    """Parse a date, a time of day, or both. Raises ValueError or KeyError if the text is malformed."""
    day = None
    clock = None
    has_year = True
    rest = text.strip()
    while rest:
        part = _PART.match(rest)
        if part is None:
            raise ValueError(rest)
        rest = re.sub(r"^(?:[\s-]+|T(?=\d))", "", rest[part.end() :])
        word = (part["word"] or "").lower()
        if word:
            if word in _DAYS:
                day = now + timedelta(days=_DAYS[word])
            else:
                clock = (_HOURS[word], 0, 0)
        elif part["hour"]:
            clock = (_hour(int(part["hour"]), part["half"] or ""), int(part["minute"]), int(part["second"] or 0))
        elif part["iso"]:
            day = datetime(*map(int, part["iso"].split("-")))  # type: ignore[arg-type]
        else:
            has_year = part["year"] is not None
            year = 2000 + int(part["year"]) if has_year else now.year
            day = datetime(year, int(part["month"]), int(part["day"]))
    if day is None and clock is None:
        raise ValueError(text)
    hour, minute, second = clock or (0, 0, 0)
    timestamp = (day or now).replace(hour=hour, minute=minute, second=second, microsecond=0)
    if day is None and timestamp <= now and not past:
        return timestamp + timedelta(days=1)
    if not has_year and past and timestamp > now:
        return timestamp.replace(year=timestamp.year - 1)
    if not has_year and not past and timestamp <= now:
        return timestamp.replace(year=timestamp.year + 1)
    return timestamp


def _hour(hour: int, meridiem: str) -> int:
    """Convert an hour to the 24-hour clock. `meridiem` is "am", "pm", or "" if no conversion is needed."""
    if not meridiem:
        return hour
    if not 1 <= hour <= 12:
        raise ValueError(hour)
    if meridiem.lower() == "pm":
        return hour % 12 + 12
    return hour % 12
