"""The settings that release 0.10 stored open whole, and are rewritten only when the cluster version allows it."""

import json

import msgspec
import pytest

from node.features.backup.merge import count_records
from node.ledger.row_check import find_bad_rows
from scheduler import Scheduler
from scheduler.core.records import SETTINGS
from scheduler.migrations.settings import decode_setting, requested_fields, stored_fields
from scheduler.model.actions import Put, ShareObjects
from scheduler.model.cluster_version import VersionTooLow
from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import InvalidSpec
from scheduler.model.events import ClusterVersionChanged, ObjectsStored, SetSetting
from scheduler.model.settings import RESOURCES_MAX, Account, Policy, Qos, Safety, SettingEntry, User
from sim.planning.live_snapshot import decode_page, parse_live
from tests.scheduler.cluster import Cluster

GIB = 1 << 30
HEX_ROWS = {
    "user/user": "95a9757365722f75736572cd138801de0006a474797065a475736572a673686172657303a97461736b735f6d617864ad"
    "6370755f6d696c6c695f6d6178cd01f4b06d656d6f72795f62797465735f6d6178cf0000001000000000a86a6f62735f"
    "6d617802cb0000000000000000",
    "user/both": "95a9757365722f626f7468cd138801de0006a474797065a475736572ad6370755f6d696c6c695f6d6178cd05dcb06d65"
    "6d6f72795f62797465735f6d6178cf0000001000000000a86a6f62735f6d61780aad7265736f75726365735f6d617883"
    "a3637075cb4020000000000000a66d656d6f7279cb41d0000000000000a3677075cb4000000000000000b27375626d69"
    "747465645f6a6f62735f6d617814cb0000000000000000",
    "account/closed": "95ae6163636f756e742f636c6f736564cd138801de0005a474797065a76163636f756e74ad6370755f6d696c6c695f6d"
    "6178cd0fa0a86a6f62735f6d617805ad7265736f75726365735f6d617881a3637075cb0000000000000000b27375626d"
    "69747465645f6a6f62735f6d617800cb0000000000000000",
    "account/open": "95ac6163636f756e742f6f70656ecd138801de0002a474797065a76163636f756e74a673686172657302cb0000000000"
    "000000",
    "policy/default": "95ae706f6c6963792f64656661756c74cd138801de0007a474797065a6706f6c696379b069736f6c6174655f70726f6a"
    "65637473c3ad7374726963745f726573697a65c3af696e68657269745f73616e64626f78c3ad726572756e5f6e65775f"
    "696473c3b0736c75726d5f636f6d70617469626c65c3ad726573657276655f7573616765c3cb0000000000000000",
    "safety/default": "95ae7361666574792f64656661756c74cd13880183a474797065a6736166657479ac7265667573655f7269736b79c3ad"
    "66696e616c5f72656d6f76616cc3cb0000000000000000",
}
"""Commit a04affa2 encoded these entries, with version 5000."""
ROWS = {name: bytes.fromhex(text) for name, text in HEX_ROWS.items()}
VALUES = {
    "user/user": User(shares=3, resources_max={"cpu": 0.5, "memory": 64 * GIB, "tasks": 100}, submitted_jobs_max=2),
    # It had 1.5 cores, 64 GiB and 10 jobs in the earlier form, and 8 cores, 1 GiB and 20 jobs in the current one.
    "user/both": User(resources_max={"cpu": 1.5, "memory": GIB, "gpu": 2}, submitted_jobs_max=10),
    # It had 4 cores and 5 jobs in the earlier form, and 0 of each in the current one.
    "account/closed": Account(resources_max={"cpu": 0}, submitted_jobs_max=0),
    # It had 0 in all fields of the earlier form.
    "account/open": Account(shares=2),
    "policy/default": Policy(reserve_usage=True),
    "safety/default": Safety(final_removal=True),
}


class Node:
    """A scheduler, with the settings that it has written to its ledger and passed to the store."""

    def __init__(self, version: int, rows: dict[str, bytes]) -> None:
        self.machine = Scheduler(SchedulerConfig(), "n1", 1, boot_epoch=1, seed=0, version=version)
        self.ledger = dict(rows)
        self.store: dict[str, bytes] = {}
        self._record(self.machine.restore(0.0, 100.0, {SETTINGS: rows}))

    def _record(self, outcome):
        puts = (change for change in outcome.changes if isinstance(change, Put))
        self.ledger |= {put.key: put.value for put in puts if put.table == SETTINGS}
        for action in outcome.actions:
            if isinstance(action, ShareObjects):
                self.store |= {stored.key.removeprefix("settings/"): stored.value for stored in action.objects}
        return outcome

    def handle(self, event):
        return self._record(self.machine.handle(0.0, event))

    def set(self, name: str, value) -> dict:
        self.handle(SetSetting(name, value, 100.0))
        return stored_fields(self.ledger[name])

    def assert_converted(self) -> None:
        assert dict(self.machine.settings()) == VALUES
        entries = {name: msgspec.msgpack.decode(row, type=SettingEntry) for name, row in self.ledger.items()}
        assert {name: entry.value for name, entry in entries.items()} == VALUES
        assert {name for name, entry in entries.items() if entry.version != 5001} == {"account/open"}
        assert all(self.store[name] == self.ledger[name] for name in ROWS.keys() - {"account/open"})


def test_rows_stay_unchanged_until_the_version_rises_and_are_converted_once() -> None:
    node = Node(10, ROWS)
    assert dict(node.machine.settings()) == VALUES
    assert node.ledger == node.store == ROWS

    node.handle(ClusterVersionChanged(11))
    node.assert_converted()
    assert Node(11, node.ledger).ledger == node.ledger


def test_rows_of_a_backup_or_a_late_host_are_converted_at_once() -> None:
    Node(11, ROWS).assert_converted()
    node = Node(11, {})
    node.handle(ObjectsStored(SETTINGS, tuple(ROWS.values())))
    node.assert_converted()


def test_outdated_row_does_not_replace_a_later_change() -> None:
    node = Node(10, ROWS)
    node.set("user/user", User(resources_max={"cpu": 2}))
    node.handle(ObjectsStored(SETTINGS, (ROWS["user/user"],)))
    node.handle(ClusterVersionChanged(11))
    assert stored_fields(node.ledger["user/user"]) == {"resources_max": {"cpu": 2}}


def test_change_before_the_rise_has_the_form_of_the_previous_release() -> None:
    node = Node(10, ROWS)
    user = User(resources_max={"cpu": 1.5, "memory": 0, "tasks": 4, "gpu": 1})
    assert node.set("user/new", user) == {
        "cpu_milli_max": 1500, "tasks_max": 4, "resources_max": {"memory": 0, "gpu": 1},
    }  # fmt: skip
    assert decode_setting(node.ledger["user/new"]).value == user
    assert node.set("safety/default", Safety()) == {"refuse_risky": True}
    assert Node(10, {}).set("policy/default", Policy()) == {"strict_resize": True, "inherit_sandbox": True}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("user/a", User(resources_max={"tasks": 0})),
        ("qos/a", Qos(resources_max={"tasks": 1})),
        ("user/a", User(resources_max={"cpu": 0} | {f"r{number}": 1 for number in range(RESOURCES_MAX)})),
    ],
)
def test_limit_that_the_previous_release_would_ignore_needs_the_rise(name, value) -> None:
    with pytest.raises(VersionTooLow):
        Node(10, {}).set(name, value)
    assert Node(11, {}).set(name, value) == {"resources_max": value.resources_max}


def test_checks_backups_and_snapshots_read_the_rows() -> None:
    assert not list(find_bad_rows({SETTINGS: ROWS}))
    assert count_records([{SETTINGS: ROWS}], SETTINGS) == len(ROWS)
    settings = [(name, msgspec.msgpack.decode(row)[3]) for name, row in ROWS.items()]
    ignored: set[str] = set()
    page = decode_page(json.dumps({"node": "n1", "unix_s": 1, "settings": settings}).encode(), ignored)
    assert (dict(page.settings), ignored) == (VALUES, set())
    node = msgspec.to_builtins(Cluster(nodes=1).agent("n1").snapshot(5.0, after=0, count=1)) | {"settings": settings}
    live = parse_live(json.dumps({"taken_unix_s": 1, "states": {}, "nodes": [node]}), "file")
    assert dict(live.nodes[0].settings) == VALUES


@pytest.mark.parametrize("fields", [{"cpu_milli_max": "many"}, {"jobs_max": 1, "unknown": 1}, {"unknown": 1}])
def test_damaged_row_is_reported(fields) -> None:
    row = msgspec.msgpack.encode(["user/a", 1, 1, {"type": "user", **fields}])
    assert [bad.key for bad in find_bad_rows({SETTINGS: {"user/a": row}})] == ["user/a"]


@pytest.mark.parametrize(
    ("name", "safe"), [("strict_resize", True), ("inherit_sandbox", True), ("rerun_new_ids", False)]
)
def test_request_may_set_a_deleted_switch_only_to_its_remaining_value(name, safe) -> None:
    assert requested_fields("policy", {name: safe}) == {}
    with pytest.raises(InvalidSpec, match="Remove this field"):
        requested_fields("policy", {name: not safe})
