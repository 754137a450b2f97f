"""A reduced record has only the names that this release accepts."""

import msgspec
import pytest

from scheduler.model.job import JobSpec
from scheduler.model.reduction import Reducer, Unreadable
from scheduler.model.settings import Partition, SettingEntry
from sim.planning.live_snapshot import decode_page


def test_unknown_value_removes_the_nearest_optional_field_or_element():
    known = {"kind": "afterok", "job": 1}
    spec = {"on_lost": "later", "queueing": {"after": [{"kind": "afterall", "job": 2}, known]}}
    assert Reducer().reduce(spec, JobSpec) == {"later", "afterall"}
    assert spec == {"queueing": {"after": [known]}}


def test_setting_of_an_unknown_kind_is_unreadable():
    with pytest.raises(Unreadable, match="zone"):
        Reducer().reduce(["zone/high", 1, 1, {"type": "zone"}], SettingEntry)


def test_snapshot_of_a_later_release_is_decoded():
    settings = [["partition/day", {"type": "partition", "tier": 2, "colour": "red"}], ["zone/a", {"type": "zone"}]]
    ignored = set()
    page = decode_page(msgspec.json.encode({"node": "n1", "unix_s": 0, "settings": settings}), ignored)
    assert page.settings == (("partition/day", Partition(tier=2)),)
    assert ignored == {"colour", "zone"}
