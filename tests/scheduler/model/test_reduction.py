"""A reduced record has only the names that its reader accepts."""

import msgspec
import pytest

from scheduler.model.job import JobSpec
from scheduler.model.reduction import Reducer, Unreadable
from scheduler.model.released_names import RELEASED_NAMES
from scheduler.model.settings import Partition, SettingEntry
from sim.planning.live_snapshot import decode_page


def test_newer_options_are_omitted_for_a_released_reader():
    spec = {"name": "a", "queueing": {"partition": "day", "partitions": ["day", "night"]}, "origin": {"job": 1}}
    assert Reducer().reduce(spec, JobSpec) == set()
    assert Reducer(RELEASED_NAMES).reduce(spec, JobSpec) == {"partitions"}
    assert spec == {"name": "a", "queueing": {"partition": "day"}, "origin": {"job": 1}}


def test_unknown_value_removes_the_nearest_optional_field_or_element():
    known = {"kind": "afterok", "job": 1}
    spec = {"on_lost": "single", "queueing": {"after": [{"kind": "aftercorr", "job": 2}, known]}}
    reducer = Reducer({"OnLost": frozenset({"fail"}), "After": frozenset({"afterok"})})
    assert reducer.reduce(spec, JobSpec) == {"single", "aftercorr"}
    assert spec == {"queueing": {"after": [known]}}


def test_setting_of_an_unknown_kind_is_unreadable():
    with pytest.raises(Unreadable, match="qos"):
        Reducer({"Partition": frozenset()}).reduce(["qos/high", 1, 1, {"type": "qos"}], SettingEntry)


def test_snapshot_of_a_later_release_is_decoded():
    settings = [["partition/day", {"type": "partition", "tier": 2, "colour": "red"}], ["zone/a", {"type": "zone"}]]
    ignored = set()
    page = decode_page(msgspec.json.encode({"node": "n1", "unix_s": 0, "settings": settings}), ignored)
    assert page.settings == (("partition/day", Partition(tier=2)),)
    assert ignored == {"colour", "zone"}
