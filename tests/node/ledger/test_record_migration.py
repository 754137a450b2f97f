"""Tests for migrating a home's record between its local file and etcd during commits, with a power loss at any step."""

import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from threading import RLock
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from node.ledger.etcd.client import EtcdAccess, EtcdError
from node.ledger.home_record import HomeRecord
from node.ledger.protocol import Content, LedgerCorrupt, LedgerElsewhere, LedgerTaken
from node.ledger.sqlite import database_file
from scheduler.model.actions import Change, Delete, Put
from tests.node.ledger.etcd_stores import FakeEtcd
from tests.node.ledger.home_records import ACCESS, FakeLedgerLocation, home_record

ROWS = 250
RECENT_JOBS = 40
"""The number of recent job rows that exist in addition to the `ROWS` initial rows."""


def commit(number: int) -> list[Change]:
    """Return the changes of one commit. The last change is to a host-local table."""
    return [
        Put("jobs", str(number), b"job %d" % number),
        Delete("jobs", str(number - RECENT_JOBS)),
        Put("meta", "sequence", b"%d" % number),
        Put("allocations", "newest", b"%d" % number),
    ]


def content_after(number: int) -> Content:
    """Return the expected content of the record after `number` commits."""
    jobs = {str(job_id): b"job %d" % job_id for job_id in range(max(0, number - RECENT_JOBS) + 1, number + 1)}
    old = {f"old {index}": b"%d" % index for index in range(ROWS)}
    return {"tasks": old, **({"jobs": jobs, "meta": {"sequence": b"%d" % number}} if number else {})}


async def migrate(
    record: HomeRecord, location: FakeLedgerLocation, etcd: EtcdAccess | None, meanwhile: Callable[[], Any]
) -> None:
    """Migrate the record to `etcd` (None for the local file) while calling `meanwhile` repeatedly."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(record.run)
        record.allow_moves()
        location.move_to(etcd)
        with trio.fail_after(60):
            while record.in_etcd is not (etcd is not None) or not record._group.idle or location.settled[-1] != etcd:
                await meanwhile()
                await trio.sleep(0)
        for _ in range(20):
            await meanwhile()
        nursery.cancel_scope.cancel()


class PowerCuts:
    """Snapshots of the host's files and of etcd, taken before and after every write to either."""

    def __init__(self, host: Path, etcd: FakeEtcd, monkeypatch: pytest.MonkeyPatch) -> None:
        self._host = host
        self._etcd = etcd
        self.acknowledged = 0
        self.taken: list[tuple[Path, FakeEtcd, int]] = []
        etcd.before = etcd.after = lambda path, body: self.take(path == "/v3/kv/txn" and bool(body["success"]))
        write_batch = database_file.write_batch
        self._lock = RLock()  # A thread writes the file.

        def watched(*arguments: Any) -> None:
            with self._lock:
                self.take()
                write_batch(*arguments)
                self.take()

        monkeypatch.setattr(database_file, "write_batch", watched)

    def take(self, needed: bool = True) -> None:
        if not needed:
            return
        with self._lock:
            directory = self._host.with_name(f"cut {len(self.taken)}")
            shutil.copytree(self._host, directory)
            etcd = FakeEtcd()
            etcd.data.load(self._etcd.unleased())
            self.taken.append((directory, etcd, self.acknowledged))


def without_host(rows: Content) -> Content:
    return {name: table for name, table in rows.items() if name != "allocations"}


@pytest.mark.parametrize("to_etcd", [True, False], ids=["to etcd", "to the file"])
async def test_power_loss_at_any_step_leaves_one_location_with_all_acknowledged_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, to_etcd: bool
) -> None:
    etcd = FakeEtcd()
    host = tmp_path / "host"
    source, target = (None, ACCESS) if to_etcd else (ACCESS, None)
    location = FakeLedgerLocation(source)
    record = await home_record(host, etcd, location)
    await record.commit([Put("tasks", key, row) for key, row in content_after(0)["tasks"].items()])
    cuts = PowerCuts(host, etcd, monkeypatch)

    async def commit_next() -> None:
        await record.commit(commit(cuts.acknowledged + 1))
        cuts.acknowledged += 1

    await commit_next()
    await migrate(record, location, target, commit_next)
    monkeypatch.undo()
    etcd.before = etcd.after = lambda path, body: None
    assert record.in_etcd is to_etcd
    assert location.settled == [source, target]
    assert without_host(await record.load()) == content_after(cuts.acknowledged)
    await record.close()
    assert len(cuts.taken) > 50
    locations = set()
    for number, (directory, snapshot_etcd, acknowledged) in enumerate(cuts.taken[:: max(1, len(cuts.taken) // 150)]):
        expected = content_after(acknowledged), content_after(acknowledged + 1)
        try:
            failover_record = await home_record(tmp_path / f"n2 {number}", snapshot_etcd, node="n2")
        except LedgerElsewhere:
            took_over = False
        else:
            took_over = True
            assert without_host(await failover_record.load()) in expected
            await failover_record.close()
        now = FakeLedgerLocation(ACCESS if number % 2 else None)
        survivor = await home_record(directory, snapshot_etcd, now)
        assert survivor.in_etcd is took_over, "two have the record, or nobody"
        rows = without_host(await survivor.load())
        assert rows in expected, f"cut {number}"
        locations.add(survivor.in_etcd)
        if number % 10 < 2:  # Also migrate again from this state.
            await migrate(survivor, now, None if survivor.in_etcd else ACCESS, trio.lowlevel.checkpoint)
            assert without_host(await survivor.load()) == rows
        await survivor.close()
    assert locations == {True, False}


async def test_etcd_outage_during_copy_does_not_block_commits(tmp_path: Path, autojump_clock: MockClock) -> None:
    etcd = FakeEtcd()
    location = FakeLedgerLocation(None)
    record = await home_record(tmp_path, etcd, location)
    await record.commit([Put("tasks", str(number), b"") for number in range(ROWS)])
    calls = 0

    def fail_in_between(_path: str, _body: Mapping[str, Any]) -> None:
        nonlocal calls
        calls += 1
        if calls > 7:
            raise EtcdError("connection refused")

    etcd.before = fail_in_between
    async with trio.open_nursery() as nursery:
        nursery.start_soon(record.run)
        record.allow_moves()
        location.move_to(ACCESS)
        for number in range(100):
            await record.commit(commit(number))
            assert record.write_error() is None
            assert not record.in_etcd
            await trio.sleep(0.5)
        etcd.before = lambda path, body: None
        while not record.in_etcd:  # Virtual time advances during file writes.
            await trio.sleep(1)
        assert (await record.load())["jobs"].keys() == {str(number) for number in range(100 - RECENT_JOBS, 100)}
        nursery.cancel_scope.cancel()
    await record.close()


async def test_record_lost_by_etcd_is_reported_and_not_recreated(tmp_path: Path) -> None:
    record = await home_record(tmp_path, FakeEtcd())
    await record.commit(commit(1))
    await record.close()
    for _ in range(2):
        with pytest.raises(LedgerCorrupt, match="is missing from etcd"):
            await home_record(tmp_path, FakeEtcd())
    record = await home_record(tmp_path, FakeEtcd(), accept_loss=True)
    assert without_host(await record.load()) == {}
    await record.close()


async def test_home_that_was_never_highly_available_does_not_contact_etcd(tmp_path: Path) -> None:
    etcd = FakeEtcd()
    record = await home_record(tmp_path, etcd, FakeLedgerLocation(None))
    await record.commit(commit(1))
    await record.close()
    assert etcd.calls == []
    with pytest.raises(LedgerElsewhere):
        await home_record(tmp_path / "n2", etcd, node="n2")
    assert etcd.names() == [], "who only looked has left something"


async def test_failover_node_leaves_record_in_etcd_until_home_reclaims_it(tmp_path: Path) -> None:
    etcd = FakeEtcd()
    record = await home_record(tmp_path / "n1", etcd)
    await record.commit(commit(1))
    await record.close()
    location = FakeLedgerLocation(ACCESS)
    failover_record = await home_record(tmp_path / "n2", etcd, location, node="n2")
    assert location.settled == [], "that is said of the node's own record"
    location.move_to(None)

    async def run_failover() -> None:
        await failover_record.run()
        await failover_record.close()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_failover)
        with trio.fail_after(60):
            back = await home_record(tmp_path / "n1", etcd)
    assert (await back.load())["jobs"] == {"1": b"job 1"}
    await back.close()


def timeline_rows(timeline: str, first: int, *sequences: int) -> list[Change]:
    """Return the rows of a record of home 7 whose timeline starts at sequence number `first`."""
    jobs = [Put("jobs", f"{sequence}007", timeline.encode()) for sequence in sequences]
    tasks = [Put("tasks", f"{sequence}007.0", timeline.encode()) for sequence in sequences]
    return [*jobs, *tasks, Put("meta", "timelines", b'[["%s",%d,0,7]]' % (timeline.encode(), first))]


async def test_home_restarted_with_empty_ledger_merges_new_jobs_into_its_record(tmp_path: Path) -> None:
    etcd = FakeEtcd()
    record = await home_record(tmp_path / "old", etcd)
    await record.commit(timeline_rows("old", 1, 1, 2, 3))
    await record.close()
    location = FakeLedgerLocation(None)
    alone = await home_record(tmp_path / "new", etcd, location)
    await alone.commit(timeline_rows("new", 500, 500, 501))
    alone.allow_moves()
    location.move_to(ACCESS)
    with pytest.raises(ExceptionGroup) as raised:
        await alone.run()
    assert raised.group_contains(LedgerTaken), "an agent starts anew then"
    await alone.close()
    for _ in range(2):
        joined = await home_record(tmp_path / "new", etcd, location)
        rows = await joined.load()
        assert {key: row.decode() for key, row in rows["jobs"].items()} == {
            "1007": "old", "2007": "old", "3007": "old", "500007": "new", "501007": "new",
        }  # fmt: skip
        assert rows["tasks"].keys() == {f"{key}.0" for key in rows["jobs"]}
        assert rows["meta"]["timelines"] == b'[["new",500,0,7],["old",1,3,7]]'
        await joined.close()
    # A backup of the host contains the same files again. They add nothing to the record.
    await joined_from_older(tmp_path, etcd)


async def joined_from_older(tmp_path: Path, etcd: FakeEtcd) -> None:
    older = await home_record(tmp_path / "older", etcd, FakeLedgerLocation(None))
    await older.commit(timeline_rows("old", 1, 1, 2))
    await older.close()
    record = await home_record(tmp_path / "older", etcd)
    assert (await record.load())["jobs"].keys() == {"1007", "2007", "3007", "500007", "501007"}
    await record.close()
