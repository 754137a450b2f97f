"""A record moves between its host's file and etcd while commits go on, and the power may go at any step."""

from __future__ import annotations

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
from tests.node.ledger.home_records import ACCESS, Wanted, home_record

ROWS = 250
KEPT = 40
"""How many rows of the newest commits there are beside the others."""


def commit(number: int) -> list[Change]:
    """The changes of one commit, of which a host keeps the last for itself."""
    return [
        Put("jobs", str(number), b"job %d" % number),
        Delete("jobs", str(number - KEPT)),
        Put("meta", "sequence", b"%d" % number),
        Put("allocations", "newest", b"%d" % number),
    ]


def after(number: int) -> Content:
    """What the record has after so many commits."""
    jobs = {str(each): b"job %d" % each for each in range(max(0, number - KEPT) + 1, number + 1)}
    old = {f"old {each}": b"%d" % each for each in range(ROWS)}
    return {"tasks": old, **({"jobs": jobs, "meta": {"sequence": b"%d" % number}} if number else {})}


async def moved(record: HomeRecord, wanted: Wanted, etcd: EtcdAccess | None, meanwhile: Callable[[], Any]) -> None:
    """Let the record go there, while something else goes on."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(record.run)
        record.allow_moves()
        wanted.want(etcd)
        with trio.fail_after(60):
            while record.in_etcd is not (etcd is not None) or not record._group.idle or wanted.settled[-1] != etcd:
                await meanwhile()
                await trio.sleep(0)
        for _ in range(20):
            await meanwhile()
        nursery.cancel_scope.cancel()


class PowerCuts:
    """Copies of all there is, as it was before and after each write to the file or to etcd."""

    def __init__(self, host: Path, etcd: FakeEtcd, monkeypatch: pytest.MonkeyPatch) -> None:
        self._host = host
        self._etcd = etcd
        self.acknowledged = 0
        self.taken: list[tuple[Path, FakeEtcd, int]] = []
        etcd.before = etcd.after = lambda path, body: self.take(path == "/v3/kv/txn" and bool(body["success"]))
        write_batch = database_file.write_batch
        self._one = RLock()  # the file is written by a thread

        def watched(*arguments: Any) -> None:
            with self._one:
                self.take()
                write_batch(*arguments)
                self.take()

        monkeypatch.setattr(database_file, "write_batch", watched)

    def take(self, worth_it: bool = True) -> None:
        if not worth_it:
            return
        with self._one:
            folder = self._host.with_name(f"cut {len(self.taken)}")
            shutil.copytree(self._host, folder)
            etcd = FakeEtcd()
            etcd.keys = dict(self._etcd.keys)
            self.taken.append((folder, etcd, self.acknowledged))


def without_host(rows: Content) -> Content:
    return {name: table for name, table in rows.items() if name != "allocations"}


@pytest.mark.parametrize("to_etcd", [True, False], ids=["to etcd", "to the file"])
async def test_wherever_the_power_goes_one_place_has_all_that_was_acknowledged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, to_etcd: bool
) -> None:
    etcd, host = FakeEtcd(), tmp_path / "host"
    begin, end = (None, ACCESS) if to_etcd else (ACCESS, None)
    wanted = Wanted(begin)
    record = await home_record(host, etcd, wanted)
    await record.commit([Put("tasks", key, row) for key, row in after(0)["tasks"].items()])
    cuts = PowerCuts(host, etcd, monkeypatch)

    async def go_on() -> None:
        await record.commit(commit(cuts.acknowledged + 1))
        cuts.acknowledged += 1

    await go_on()
    await moved(record, wanted, end, go_on)
    monkeypatch.undo()
    etcd.before = etcd.after = lambda path, body: None
    assert record.in_etcd is to_etcd
    assert wanted.settled == [begin, end]
    assert without_host(await record.load()) == after(cuts.acknowledged)
    await record.close()
    assert len(cuts.taken) > 50
    places = set()
    for number, (folder, its_etcd, acknowledged) in enumerate(cuts.taken[:: max(1, len(cuts.taken) // 150)]):
        its_etcd.keys = {key: row for key, row in its_etcd.keys.items() if not row[1]}  # leases have run out
        expected = after(acknowledged), after(acknowledged + 1)
        try:
            stand_in = await home_record(tmp_path / f"n2 {number}", its_etcd, node="n2")
        except LedgerElsewhere:
            stands_in = False
        else:
            stands_in = True
            assert without_host(await stand_in.load()) in expected
            await stand_in.close()
        now = Wanted(ACCESS if number % 2 else None)
        survivor = await home_record(folder, its_etcd, now)
        assert survivor.in_etcd is stands_in, "two have the record, or nobody"
        rows = without_host(await survivor.load())
        assert rows in expected, f"cut {number}"
        places.add(survivor.in_etcd)
        if number % 10 < 2:  # and the next move begins with what this one left
            await moved(survivor, now, None if survivor.in_etcd else ACCESS, trio.lowlevel.checkpoint)
            assert without_host(await survivor.load()) == rows
        await survivor.close()
    assert places == {True, False}


async def test_an_etcd_that_goes_away_while_rows_are_copied_holds_nobody_up(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    etcd, wanted = FakeEtcd(), Wanted(None)
    record = await home_record(tmp_path, etcd, wanted)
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
        wanted.want(ACCESS)
        for number in range(100):
            await record.commit(commit(number))
            assert record.trouble() is None
            assert not record.in_etcd
            await trio.sleep(0.5)
        etcd.before = lambda path, body: None
        while not record.in_etcd:  # time goes on by itself while the file is written
            await trio.sleep(1)
        assert (await record.load())["jobs"].keys() == {str(number) for number in range(100 - KEPT, 100)}
        nursery.cancel_scope.cancel()
    await record.close()


async def test_a_record_that_etcd_has_lost_is_told_and_not_begun_anew(tmp_path: Path) -> None:
    record = await home_record(tmp_path, FakeEtcd())
    await record.commit(commit(1))
    await record.close()
    for _ in range(2):
        with pytest.raises(LedgerCorrupt, match="is not there any more"):
            await home_record(tmp_path, FakeEtcd())
    record = await home_record(tmp_path, FakeEtcd(), accept_loss=True)
    assert without_host(await record.load()) == {}
    await record.close()


async def test_a_home_that_was_never_protected_asks_no_etcd(tmp_path: Path) -> None:
    etcd = FakeEtcd()
    record = await home_record(tmp_path, etcd, Wanted(None))
    await record.commit(commit(1))
    await record.close()
    assert etcd.calls == []
    with pytest.raises(LedgerElsewhere):
        await home_record(tmp_path / "n2", etcd, node="n2")
    assert etcd.keys == {}, "who only looked has left something"


async def test_a_stand_in_keeps_a_record_in_its_place_until_the_home_wants_it(tmp_path: Path) -> None:
    etcd = FakeEtcd()
    record = await home_record(tmp_path / "n1", etcd)
    await record.commit(commit(1))
    await record.close()
    wanted = Wanted(ACCESS)
    stand_in = await home_record(tmp_path / "n2", etcd, wanted, node="n2")
    assert wanted.settled == [], "that is said of the node's own record"
    wanted.want(None)

    async def stand() -> None:
        await stand_in.run()
        await stand_in.close()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stand)
        with trio.fail_after(60):
            back = await home_record(tmp_path / "n1", etcd)
    assert (await back.load())["jobs"] == {"1": b"job 1"}
    await back.close()


def begun(timeline: str, first: int, *sequences: int) -> list[Change]:
    """A record of home 7's, whose ids begin there."""
    jobs = [Put("jobs", f"{sequence}007", timeline.encode()) for sequence in sequences]
    tasks = [Put("tasks", f"{sequence}007.0", timeline.encode()) for sequence in sequences]
    return [*jobs, *tasks, Put("meta", "timelines", b'[["%s",%d,0,7]]' % (timeline.encode(), first))]


async def test_a_home_that_began_anew_alone_gets_its_record_and_keeps_its_new_jobs(tmp_path: Path) -> None:
    etcd = FakeEtcd()
    record = await home_record(tmp_path / "old", etcd)
    await record.commit(begun("old", 1, 1, 2, 3))
    await record.close()
    wanted = Wanted(None)
    alone = await home_record(tmp_path / "new", etcd, wanted)
    await alone.commit(begun("new", 500, 500, 501))
    alone.allow_moves()
    wanted.want(ACCESS)
    with pytest.raises(ExceptionGroup) as raised:
        await alone.run()
    assert raised.group_contains(LedgerTaken), "an agent starts anew then"
    await alone.close()
    for _ in range(2):
        joined = await home_record(tmp_path / "new", etcd, wanted)
        rows = await joined.load()
        assert {key: row.decode() for key, row in rows["jobs"].items()} == {
            "1007": "old", "2007": "old", "3007": "old", "500007": "new", "501007": "new",
        }  # fmt: skip
        assert rows["tasks"].keys() == {f"{key}.0" for key in rows["jobs"]}
        assert rows["meta"]["timelines"] == b'[["new",500,0,7],["old",1,3,7]]'
        await joined.close()
    # The same files once more, as a backup of the host has them: they tell nothing new.
    await joined_from_older(tmp_path, etcd)


async def joined_from_older(tmp_path: Path, etcd: FakeEtcd) -> None:
    older = await home_record(tmp_path / "older", etcd, Wanted(None))
    await older.commit(begun("old", 1, 1, 2))
    await older.close()
    record = await home_record(tmp_path / "older", etcd)
    assert (await record.load())["jobs"].keys() == {"1007", "2007", "3007", "500007", "501007"}
    await record.close()
