"""Tests for parsing timestamps in every format of Slurm's manual pages, and for relative times in the past."""

from datetime import datetime

import pytest

from node.base.errors import InvalidValue
from node.base.notation.timestamps import parse_since, parse_timestamp

NOW = datetime(2026, 6, 15, 12, 30, 5)


def read(text: str, *, past: bool = False) -> str:
    timestamp = parse_timestamp(text, "begin", NOW.timestamp(), past=past)
    return datetime.fromtimestamp(timestamp).isoformat(timespec="seconds")


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("now", "2026-06-15T12:30:05"),
        ("now+60", "2026-06-15T12:31:05"),
        ("now + 2hours", "2026-06-15T14:30:05"),
        ("now+1h30m", "2026-06-15T14:00:05"),
        ("now-7days", "2026-06-08T12:30:05"),
        ("16:00", "2026-06-15T16:00:00"),
        ("8:15", "2026-06-16T08:15:00"),
        ("8:15 PM", "2026-06-15T20:15:00"),
        ("12:05am", "2026-06-16T00:05:00"),
        ("midnight", "2026-06-16T00:00:00"),
        ("tomorrow noon", "2026-06-16T12:00:00"),
        ("teatime", "2026-06-15T16:00:00"),
        ("12/24", "2026-12-24T00:00:00"),
        ("0101", "2027-01-01T00:00:00"),
        ("12/24/27-08:30", "2027-12-24T08:30:00"),
        ("2027-01-31", "2027-01-31T00:00:00"),
        ("2027-01-31T16:30:01", "2027-01-31T16:30:01"),
    ],
)
def test_partial_timestamp_resolves_to_next_occurrence(text: str, moment: str) -> None:
    assert read(text) == moment


def test_partial_timestamp_in_the_past_resolves_to_today_or_most_recent_date() -> None:
    assert read("16:00", past=True) == "2026-06-15T16:00:00"
    assert read("midnight", past=True) == "2026-06-15T00:00:00"
    assert read("12/24", past=True) == "2025-12-24T00:00:00"
    assert read("0601", past=True) == "2026-06-01T00:00:00"


@pytest.mark.parametrize("text", ["", "soon", "25:00", "13/40", "now+x", "16:00x", "2027-02-30", "13:00pm", "T"])
def test_invalid_timestamp_error_names_the_field(text: str) -> None:
    with pytest.raises(InvalidValue, match="begin"):
        read(text)


def test_since_accepts_duration_time_of_day_or_date() -> None:
    timestamps = [parse_since(text, NOW.timestamp()) for text in ("10m", "16:30", "2026-01-31T08:00")]
    assert [datetime.fromtimestamp(unix_s) for unix_s in timestamps] == [
        datetime(2026, 6, 15, 12, 20, 5), datetime(2026, 6, 14, 16, 30), datetime(2026, 1, 31, 8),
    ]  # fmt: skip
    with pytest.raises(InvalidValue, match="since"):
        parse_since("12/24", NOW.timestamp())


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("10 minutes ago", datetime(2026, 6, 15, 12, 20, 5)),
        ("yesterday", datetime(2026, 6, 14)),
        (f"{NOW.timestamp():.0f}", NOW),
        ("2026-01-31 08:00:00", datetime(2026, 1, 31, 8)),
    ],
)
def test_since_accepts_formats_of_other_tools(text: str, moment: datetime) -> None:
    assert datetime.fromtimestamp(parse_since(text, NOW.timestamp())) == moment
