"""Compute the run times of a schedule from a cron expression, an interval or a phrase, in a time zone.

Daylight saving changes are handled as in Debian's cron. A time that the clock skips runs right after the gap, and a
time that occurs twice runs once. Schedules that run hourly or more often follow elapsed time.
"""

import re
from datetime import datetime
lazy from zoneinfo import ZoneInfo

lazy from cronsim import CronSim, CronSimError

from scheduler.model.errors import InvalidSpec
from scheduler.model.spec.part import require

PERIOD_S_MIN = 5
EXPECTED = (
    "Use a cron expression such as '0 3 * * *', an interval such as 5m, or a phrase such as day@03:00 or mon-fri@18:30."
)
_PERIOD = re.compile(r"(?:(\d{1,4})d)?(?:(\d{1,5})h)?(?:(\d{1,6})m)?(?:(\d{1,7})s)?")
"""Matches an interval such as `1d12h` or `90s`."""
_WORDS = re.compile(r"(?P<days>[a-z,-]+)(?:@(?P<hour>\d{1,2}):(?P<minute>\d\d))?")
"""Matches a phrase such as `daily` or `mon-fri@18:30`."""
_DAYS = {
    "hour": "{minute} * * * *", "day": "{time} * * *", "week": "{time} * * 0", "month": "{time} 1 * *",
    "year": "{time} 1 1 *", "weekday": "{time} * * 1-5", "weekend": "{time} * * 0,6",
}  # fmt: skip
_ADVERBS = {
    "hourly": "hour", "daily": "day", "weekly": "week", "monthly": "month", "yearly": "year", "annually": "year",
    "weekdays": "weekday", "weekends": "weekend",
}  # fmt: skip
_WEEKDAYS = ("sundays", "mondays", "tuesdays", "wednesdays", "thursdays", "fridays", "saturdays")
_CRON_WORDS = {
    "@hourly": "hour", "@daily": "day", "@midnight": "day", "@weekly": "week", "@monthly": "month", "@yearly": "year",
    "@annually": "year", "@elevenses": "day@11:00", "@noon": "day@12:00", "@fika": "day@15:00",
    "@teatime": "day@16:00",
}  # fmt: skip


class ScheduleTimes:
    """The run times of a schedule, in whole Unix seconds. Intervals are counted from `created`."""

    def __init__(self, every: str, timezone: str, created: int) -> None:
        """Parse a schedule's times. Raises InvalidSpec.

        This accepts every form that any release has stored, so check new input with `canonical` first.
        """
        text = " ".join(every.lower().split())
        try:
            self._zone = ZoneInfo(timezone)
        except ValueError, KeyError, OSError:
            raise InvalidSpec("timezone", timezone, "Use a time zone name such as America/Sao_Paulo or UTC.") from None
        self._created = created
        self._period_s = 0
        period = _PERIOD.fullmatch(text)
        if text and period:
            days, hours, minutes, seconds = (int(group or 0) for group in period.groups())
            self._period_s = ((days * 24 + hours) * 60 + minutes) * 60 + seconds
            require(self._period_s >= PERIOD_S_MIN, "every", every, f"The interval must be at least {PERIOD_S_MIN}s.")
            return
        self._cron_iterator = CronSim
        *times, weekdays = _cron(_CRON_WORDS.get(text, text)).split(" ")
        self._cron = " ".join((*times, _split_wrapping_ranges(weekdays)))
        try:
            require(len(self._cron.split()) == 5, "every", every, EXPECTED)
            require(
                self.next(created) > 0, "every", every, "The expression must match a date within the next 50 years."
            )
        except CronSimError as error:
            raise InvalidSpec("every", every, f"{error}. {EXPECTED}") from None

    def next(self, unix_s: float) -> int:
        """Return the first run time after `unix_s`, or 0 if there is none."""
        if self._period_s:
            elapsed_periods = int(unix_s - self._created) // self._period_s
            return self._created + max(1, elapsed_periods + 1) * self._period_s
        run_times = self._cron_iterator(self._cron, datetime.fromtimestamp(int(unix_s), self._zone))
        timestamps = (int(run_time.timestamp()) for run_time in run_times)
        return next((timestamp for timestamp in timestamps if timestamp > unix_s), 0)

    def last(self, unix_s: float, after: int) -> int:
        """Return the last run time up to `unix_s`, or 0 if there is none later than `after`."""
        if self._period_s:
            run_time = self._created + int(unix_s - self._created) // self._period_s * self._period_s
        else:
            run_times = self._cron_iterator(
                self._cron, datetime.fromtimestamp(int(unix_s) + 1, self._zone), reverse=True
            )
            timestamps = (int(candidate.timestamp()) for candidate in run_times)
            run_time = next((timestamp for timestamp in timestamps if timestamp <= unix_s), 0)
            # Iterating backwards from a repeated hour misses run times in its first occurrence.
            while run_time and 0 < (later := self.next(run_time)) <= unix_s:
                run_time = later
        return run_time if run_time > max(after, self._created) else 0


def canonical(every: str) -> str:
    """Return the normal form of `every`. Raises InvalidSpec for a word that is neither a period nor a weekday.

    For example, `monthly@04:00` becomes `month@04:00`, and `sat-sun` becomes `sat,sun`.
    """
    text = " ".join(every.lower().split())
    fields = text.split()
    if len(fields) == 5:
        *time_fields, weekdays = fields
        days = _split_wrapping_ranges(weekdays)
        return every if days == weekdays else " ".join((*time_fields, days))
    words = _WORDS.fullmatch(text)
    if words is None:
        return every
    days = _ADVERBS.get(words["days"], words["days"])
    if days == "hour":
        hour = int(words["hour"] or 0)
        require(hour == 0, "every", every, "To run every hour, use hour@0:MINUTE, such as hour@0:15.")
    elif days not in _DAYS:
        require(all(_weekday(word) is not None for word in re.split("[,-]", days)), "every", every, EXPECTED)
        days = _split_wrapping_ranges(days)
    return every if days == words["days"] else days + text[words.end("days") :]


def is_same_time(stored: str, normal_form: str) -> bool:
    """Return whether a stored `every` has this normal form. A stored word that is no longer accepted has none."""
    try:
        return canonical(stored) == normal_form
    except InvalidSpec:
        return False


def _weekday(word: str) -> int | None:
    """Return the number of a weekday (Sunday is 0) from its name or an abbreviation, or None for other words."""
    if word == "weds":
        return _WEEKDAYS.index("wednesdays")
    for number, name in enumerate(_WEEKDAYS):
        if len(word) >= 3 and name.startswith(word):
            return number
    return None


def _split_wrapping_ranges(days: str) -> str:
    """Replace each range of weekday names that passes the end of cron's week, such as `fri-mon`, with a list."""
    parts = []
    for part in days.split(","):
        first_name, _, last_name = part.partition("-")
        first = _weekday(first_name)
        last = _weekday(last_name)
        if first is not None and last is not None and first > last:
            names = _WEEKDAYS[first:] + _WEEKDAYS[: last + 1]
            parts += [name[:3] for name in names]
        else:
            parts.append(part)
    return ",".join(parts)


def _cron(text: str) -> str:
    """Convert a phrase to a cron expression. Other text is returned unchanged."""
    words = _WORDS.fullmatch(text)
    if words is None:
        return text
    days = _ADVERBS.get(words["days"], words["days"])
    hour = int(words["hour"] or 0)
    minute = int(words["minute"] or 0)
    # Earlier releases stored any word that begins like a weekday, and these schedules must still run.
    weekdays = re.sub(r"([a-z]{3})[a-z]*", r"\1", days)
    return _DAYS.get(days, f"{{time}} * * {weekdays}").format(time=f"{minute} {hour}", minute=minute)
