"""Tests for parsing and formatting CPU amounts, sizes and durations."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fofoca_cli.output import cores
from node.base.errors import InvalidValue
from node.base.notation.quantities import parse_cpu, parse_duration, parse_size
from scheduler.model.formatting import abbreviate_list, format_duration, format_size


@pytest.mark.parametrize(
    ("text", "milli"),
    [("250m", 250), ("1", 1000), ("1.5", 1500), ("0.001", 1), (".5", 500), ("64", 64_000), (" 2 ", 2000)],
)
def test_cores_are_parsed_to_millicores(text, milli):
    assert parse_cpu(text) == milli


@pytest.mark.parametrize(
    "text", ["", "m", "0", "0m", "-1", "0.0001", "1.5m", "1k", "1e3", "inf", "nan", "٣", "1 m", "9" * 50]
)
def test_invalid_cpu_amount_is_rejected(text):
    with pytest.raises(InvalidValue) as refused:
        parse_cpu(text, "cpu")
    assert (refused.value.field, refused.value.value) == ("cpu", text)
    assert "250m" in refused.value.expected


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [
        ("1", 1), ("64M", 64 << 20), ("64Mi", 64 << 20), ("64MiB", 64 << 20), ("64MB", 64 << 20), ("64m", 64 << 20),
        ("1.5G", 3 << 29), ("2K", 2048), ("1T", 1 << 40), ("1P", 1 << 50), ("512B", 512), ("0.5K", 512),
        ("64 MB", 64 << 20), ("2 gib", 2 << 30),
    ],
)  # fmt: skip
def test_sizes_use_powers_of_1024(text, size_bytes):
    assert parse_size(text) == size_bytes


@pytest.mark.parametrize(
    "text", ["", "M", "64Q", "0", "0M", "-1M", "1e9", "64 M M", "0x10", "1,5G", "9" * 39 + "P", "5000P"]
)
def test_invalid_size_is_rejected(text):
    with pytest.raises(InvalidValue, match="powers of 1024"):
        parse_size(text)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("60", 60),
        ("60s", 60),
        ("5m", 300),
        ("1h", 3600),
        ("1h30m", 5400),
        ("2d", 172_800),
        ("500ms", 0.5),
        ("1.5s", 1.5),
        ("0", 0),
        ("5 min", 300),
        ("1 hour 30 minutes", 5400),
        ("2hrs", 7200),
        ("1w", 604_800),
        ("1h0m0.5s", 3600.5),
        ("250us", 0.00025),
        ("01:30:00", 5400),
        ("1-00:00:30", 86_430),
    ],
)
def test_durations_are_parsed_to_seconds(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "s", "5x", "-1s", "1h-1m", "1:30", "1:70:00", "1 5m", "5M", "soon", "99999d", "1e3"]
)
def test_invalid_duration_is_rejected(text):
    with pytest.raises(InvalidValue):
        parse_duration(text)


@given(st.text(max_size=60))
@pytest.mark.slow
def test_any_text_parses_or_raises_invalid_value(text):
    for parse in (parse_cpu, parse_size, parse_duration):
        with suppress(InvalidValue):
            assert parse(text) >= 0


@given(st.integers(1, 10**9))
def test_cores_round_trip_through_formatting(milli):
    assert parse_cpu(cores(milli)) == milli


@given(st.integers(1, 10**15))
def test_formatted_size_is_close_to_exact_value(size_bytes):
    assert abs(parse_size(format_size(size_bytes)) - size_bytes) <= size_bytes * 0.06


@given(st.floats(0, 10**7))
def test_formatted_duration_is_close_to_exact_value(seconds):
    assert abs(parse_duration(format_duration(seconds)) - seconds) <= max(0.06, seconds * 0.05)


def test_formatted_quantities_are_compact():
    assert [cores(cpu_milli) for cpu_milli in (0, 250, 1000, 1500)] == ["0", "250m", "1", "1.5"]
    assert [format_size(size_bytes) for size_bytes in (0, 512, 64 << 20, 3 << 29)] == ["0", "512", "64M", "1.5G"]
    assert [format_duration(duration_s) for duration_s in (0.5, 3, 12.34, 300, 5400, 187_200)] == [
        "500ms",
        "3s",
        "12.3s",
        "5m",
        "1h30m",
        "2d4h",
    ]


def test_truncated_list_shows_number_of_omitted_items():
    assert [abbreviate_list(["n1", "n2", "n3"], count) for count in (2, 3)] == ["n1, n2 and 1 more", "n1, n2, n3"]
