"""Tests for schedule times, which match systemd's timers in general and cron(8) across daylight saving changes."""

import itertools
import random
import re
import shutil
import subprocess
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from scheduler.model.errors import InvalidSpec
from scheduler.schedules.times import ScheduleTimes, canonical

BERLIN = ZoneInfo("Europe/Berlin")
ZONES = ("America/Sao_Paulo", "Asia/Kolkata", "Europe/Berlin", "UTC")


def unix(text: str, zone: ZoneInfo = BERLIN) -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=zone).timestamp())


def next_times(times: ScheduleTimes, since: int, count: int) -> list[int]:
    due = [since]
    for _ in range(count):
        due.append(times.next(due[-1]))
    return due[1:]


def local(times: ScheduleTimes, since: str, count: int) -> list[str]:
    """Return the next scheduled times in Berlin local time, with their UTC offsets."""
    due = next_times(times, unix(since), count)
    return [datetime.fromtimestamp(unix_s, BERLIN).strftime("%d %H:%M %z") for unix_s in due]


def random_field(rng: random.Random, low: int, high: int) -> tuple[str, str]:
    """Return a random field of an expression, in cron syntax and in systemd syntax."""
    first, second = sorted(rng.sample(range(low, high + 1), 2))
    step = rng.choice((2, 3, 5))
    return rng.choice(
        [
            ("*", "*"), (f"*/{step}", f"{low}/{step}"), (str(first), str(first)), (f"{first},{second}",) * 2,
            (f"{first}-{second}", f"{first}..{second}"), (f"{first}-{second}/{step}", f"{first}..{second}/{step}"),
        ]
    )  # fmt: skip


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not there")
@pytest.mark.parametrize("seed", range(40))
def test_random_expressions_match_systemd(seed: int):
    rng = random.Random(seed)
    zone = rng.choice(ZONES)
    since = rng.randrange(unix("2026-01-01"), unix("2030-01-01"))
    # Avoid the night hours in Berlin. Cron and systemd differ at daylight saving changes, which the tests below cover.
    minute = random_field(rng, 0, 59)
    hour = random_field(rng, 0, 23) if zone != "Europe/Berlin" else random_field(rng, 4, 23)
    if hour[0].startswith("*"):
        hour = ("5", "5")
    day = random_field(rng, 1, 28)
    month = random_field(rng, 1, 12)
    weekday = ("*", "")
    if rng.random() < 0.5:
        # If both the day of the month and the weekday are given, cron requires either and systemd requires both.
        number = rng.randrange(7)
        day = ("*", "*")
        weekday = (str(number), f"{['Sun', 'Mon', 'Tue', 'Wed', 'Thu', 'Fri', 'Sat'][number]} ")
    times = ScheduleTimes(f"{minute[0]} {hour[0]} {day[0]} {month[0]} {weekday[0]}", zone, 0)
    calendar = f"{weekday[1]}*-{month[1]}-{day[1]} {hour[1]}:{minute[1]}:00 {zone}"
    ours = next_times(times, since, 8)
    base = datetime.fromtimestamp(since, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    output = subprocess.run(
        ["systemd-analyze", "calendar", "--iterations=8", f"--base-time={base}", calendar],
        env={"TZ": "UTC", "PATH": "/usr/bin:/bin"}, capture_output=True, text=True, check=True,
    ).stdout  # fmt: skip
    theirs = re.findall(r"(?:Next elapse|Iter(?:\.|ation) #\d+): \w+ (\S+ \S+) UTC", output)
    assert [datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%d %H:%M:%S") for unix_s in ours] == theirs, calendar
    for timestamp in ours:
        assert times.last(timestamp, 0) == times.last(timestamp + 59, 0) == timestamp


def test_time_skipped_by_dst_fires_once_after_the_gap():
    nightly = ScheduleTimes("30 2 * * *", "Europe/Berlin", 0)
    assert local(nightly, "2026-03-28T12:00", 2) == ["29 03:00 +0200", "30 02:30 +0200"]
    after = unix("2026-03-29T03:00")
    assert nightly.last(after + 3600, 0) == after
    assert nightly.last(after - 1, 0) == unix("2026-03-28T02:30")


def test_time_repeated_by_dst_fires_once():
    nightly = ScheduleTimes("30 2 * * *", "Europe/Berlin", 0)
    assert local(nightly, "2026-10-24T12:00", 2) == ["25 02:30 +0200", "26 02:30 +0100"]
    first = unix("2026-10-25T02:30")
    for later in (0, 1800, 3600, 5400):
        assert nightly.last(first + later, 0) == first
        assert nightly.next(first + later) == unix("2026-10-26T02:30")


@pytest.mark.parametrize("day", ["2026-03-28", "2026-10-24"])
@pytest.mark.parametrize("seed", range(10))
def test_last_and_next_agree_across_dst_changes(day: str, seed: int):
    rng = random.Random(seed)
    times = ScheduleTimes(f"{random_field(rng, 0, 59)[0]} {random_field(rng, 0, 6)[0]} * * *", "Europe/Berlin", 0)
    begin = unix(f"{day}T12:00")
    end = unix(f"{day}T12:00") + 30 * 3600
    ahead = [begin]
    while ahead[-1] < end:
        ahead.append(times.next(ahead[-1]))
    for at in range(ahead[1], end, 600 + seed):
        assert times.last(at, 0) == max(unix_s for unix_s in ahead if unix_s <= at), at


def test_hourly_schedule_follows_elapsed_time_across_dst_changes():
    hourly = ScheduleTimes("0 * * * *", "Europe/Berlin", 0)
    for since in ("2026-03-28T23:30", "2026-10-24T23:30"):
        due = next_times(hourly, unix(since), 6)
        assert {later - earlier for earlier, later in itertools.pairwise(due)} == {3600}


def test_periods_count_from_start_and_keywords_match_cron():
    period = ScheduleTimes("1h30m", "UTC", 1000)
    assert next_times(period, 1000, 2) == [6400, 11800]
    assert [period.last(at, 0) for at in (1000, 6399, 6400, 11799)] == [0, 0, 6400, 6400]
    assert period.last(11799, 6400) == 0
    for keyword, cron in (
        ("day@03:05", "5 3 * * *"), ("Monday-Friday@18:30", "30 18 * * 1-5"), ("sat,sun@9:00", "0 9 * * 0,6"),
        ("@daily", "0 0 * * *"), ("week", "0 0 * * 0"), ("month@04:00", "0 4 1 * *"), ("hour", "0 * * * *"),
        ("@noon", "0 12 * * *"),
    ):  # fmt: skip
        assert next_times(ScheduleTimes(keyword, "UTC", 0), 10**9, 9) == next_times(
            ScheduleTimes(cron, "UTC", 0), 10**9, 9
        ), keyword


@pytest.mark.parametrize(
    ("typed", "stored", "cron"),
    [
        ("monthly", "month", "0 0 1 * *"), ("Daily@03:05", "day@03:05", "5 3 * * *"), ("weekly", "week", "0 0 * * 0"),
        ("hourly", "hour", "0 * * * *"), ("yearly", "year", "0 0 1 1 *"), ("sat-sun", "sat,sun", "0 0 * * 0,6"),
        ("wed,fri-mon@9:00", "wed,fri,sat,sun,mon@9:00", "0 9 * * 0,1,3,5,6"),
        ("0 9 * * SAT-SUN", "0 9 * * sat,sun", "0 9 * * 0,6"), ("Mondays,thurs", "Mondays,thurs", "0 0 * * 1,4"),
        ("0 9 * * MON#1", "0 9 * * MON#1", "0 9 * * 1#1"), ("@monthly", "@monthly", "0 0 1 * *"),
    ],
)  # fmt: skip
def test_schedule_keywords_are_stored_in_a_spelling_that_all_releases_accept(typed: str, stored: str, cron: str):
    assert canonical(typed) == stored
    assert next_times(ScheduleTimes(stored, "UTC", 0), 10**9, 9) == next_times(ScheduleTimes(cron, "UTC", 0), 10**9, 9)


@pytest.mark.parametrize("every", ["sunrise", "months", "mon-fried", "mo", "mon,", "wedding@10:00", "hour@3:15"])
def test_unknown_schedule_keywords_are_refused(every: str):
    with pytest.raises(InvalidSpec):
        canonical(every)


@pytest.mark.parametrize(("stored", "cron"), [("sunrise", "0 0 * * 0"), ("monthly", "0 0 1 * *")])
def test_schedule_keywords_stored_by_earlier_releases_still_run(stored: str, cron: str):
    assert next_times(ScheduleTimes(stored, "UTC", 0), 10**9, 9) == next_times(ScheduleTimes(cron, "UTC", 0), 10**9, 9)
