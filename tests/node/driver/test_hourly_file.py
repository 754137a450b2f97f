"""Tests for the file of hourly usage."""

from pathlib import Path

import pytest

from node.driver import hourly_file
from node.driver.hourly_file import KEEP_HOURS, Hour, HourKey, HourlyFile

NOW = 500_000


def test_rows_are_summed_by_site_by_user_and_for_all_users(tmp_path: Path) -> None:
    file = HourlyFile(tmp_path / "hours.db")
    owners = [("ana", "shop"), ("ana", ""), ("ben", "shop' --")]
    for peak in (9, 5):
        file.add({HourKey(NOW, *owner): Hour(peak, requests=1) for owner in owners}, {"1.0.1": peak}, NOW)
    for user, site, requests in (("ana", "shop", 2), ("ana", "", 4), ("", "", 6), ("ben", "shop' --", 2)):
        assert file.read([NOW - 1, NOW], user, site) == {NOW: Hour(9, requests=requests)}
    assert file.read([NOW], "ben", "shop") == {}
    assert file.counters() == {"1.0.1": 5}


def test_oldest_hours_are_deleted_by_age_and_by_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = HourlyFile(tmp_path / "hours.db")
    hours = range(NOW - KEEP_HOURS, NOW + 1)
    file.add({HourKey(hour, "ana", ""): Hour(kills=1) for hour in hours}, {}, NOW)
    assert list(file.read(hours, "ana", "")) == list(hours[1:])
    monkeypatch.setattr(hourly_file, "ROWS_MAX", 5)
    file.add({}, {}, NOW + 1)
    assert list(file.read(hours, "ana", "")) == list(hours[-3:])


def test_damaged_file_is_moved_aside(tmp_path: Path) -> None:
    path = tmp_path / "hours.db"
    path.write_bytes(b"damaged" * 100)
    file = HourlyFile(path)
    with pytest.raises(OSError, match="not a database"):
        file.counters()
    file.add({HourKey(NOW, "ana", ""): Hour(kills=1)}, {}, NOW)
    assert file.read([NOW], "ana", "") == {NOW: Hour(kills=1)}
    assert len(list(tmp_path.iterdir())) == 2
