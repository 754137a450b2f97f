"""Tests for the etcd ledger under faults: crashes between transactions, lost and delayed messages, competing agents,
and an unreachable etcd.
"""

import random
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from node.ledger.etcd import reading
from node.ledger.etcd.client import EtcdError
from node.ledger.etcd.ledger import EtcdLedger
from node.ledger.etcd.lock import LEASE_S, LockHolder, RecordLock
from node.ledger.etcd.transactions import BYTES_MAX, WRITES_MAX, last_changes, pack, plan_transactions, unpack
from node.ledger.protocol import LedgerCorrupt, LedgerError, LedgerLocked, LedgerTaken
from scheduler.model.actions import Change, Delete, Put
from tests.node.ledger.etcd_stores import FakeEtcd

PREFIX = "/fofoca/test/homes/n1/"


@pytest.fixture
def etcd() -> FakeEtcd:
    return FakeEtcd()


async def open_ledger(etcd: FakeEtcd, path: Path, node: str = "n1") -> EtcdLedger:
    ledger = await EtcdLedger.open(etcd, PREFIX, node, path)
    if not ledger.is_authoritative:
        await ledger.set_authoritative(authoritative=True)
    return ledger


def die(ledger: EtcdLedger) -> None:
    """Simulate kill -9. The kernel releases the file lock, but etcd is not notified."""
    ledger._instance.close()


class Crash(BaseException):
    """Simulates the death of the agent's process."""


def batch(seed: int) -> list[Change]:
    """Return many rows and one large value, which together exceed the limits of a single transaction."""
    rng = random.Random(seed)
    return [*(Put("t", str(n), rng.randbytes(8)) for n in range(250)), Put("t", "large", rng.randbytes(1_300_000))]


def state(changes: list[Change]) -> dict[str, dict[str, bytes]]:
    return {"t": {change.key: change.value for change in changes if isinstance(change, Put)}}


@pytest.mark.parametrize("happened", [False, True], ids=["before the call", "after it"])
async def test_batch_is_atomic_across_crash_at_any_transaction(tmp_path: Path, happened: bool) -> None:
    old = batch(1)
    new = batch(2)
    seen = set()
    for crash_at in range(1, 40):
        etcd = FakeEtcd()
        path = tmp_path / f"{crash_at}"
        ledger = await open_ledger(etcd, path)
        await ledger.commit(old)
        count = 0

        def crash(_path: str, _body: Mapping[str, Any], at: int = crash_at) -> None:
            nonlocal count
            count += 1
            if count == at:
                raise Crash

        setattr(etcd, "after" if happened else "before", crash)
        try:
            await ledger._write(new)
            acknowledged = True
        except Crash:
            acknowledged = False
        etcd.before = etcd.after = lambda path, body: None
        die(ledger)
        survivor = await open_ledger(etcd, path)
        content = await survivor.load()
        assert content in ((state(new),) if acknowledged else (state(old), state(new))), f"crash at call {crash_at}"
        assert etcd.names("/pending/") == []
        seen.add((content == state(new), acknowledged))
        # The recovered ledger accepts further writes as usual.
        await survivor.commit([Delete("t", "large")])
        assert [name for name in etcd.names() if "/parts/" in name] == []
        await survivor.close()
        if acknowledged:
            break
    assert acknowledged
    assert seen == {(False, False), (True, False), (True, True)}


@pytest.mark.parametrize("seed", range(8))
async def test_lost_requests_and_responses_only_delay_commits(
    tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock, seed: int
) -> None:
    print("seed", seed)
    rng = random.Random(seed)
    ledger = await open_ledger(etcd, tmp_path / "lock")

    def lose(_path: str, _body: Mapping[str, Any]) -> None:
        if rng.random() < 0.2:
            raise EtcdError("no answer")

    etcd.before = etcd.after = lose
    model: dict[str, bytes] = {}
    for _ in range(40):
        changes: list[Change] = []
        for _ in range(rng.choice((1, 3, 150))):
            key = str(rng.randrange(200))
            if rng.random() < 0.7:
                model[key] = rng.randbytes(5)
                changes.append(Put("t", key, model[key]))
            else:
                model.pop(key, None)
                changes.append(Delete("t", key))
        await ledger.commit(changes)
    assert await ledger.load() == {"t": model}
    etcd.before = etcd.after = lambda path, body: None
    await ledger.close()


async def test_delayed_duplicate_transaction_has_no_effect(tmp_path: Path, etcd: FakeEtcd) -> None:
    ledger = await open_ledger(etcd, tmp_path / "lock")
    await ledger.commit([Put("t", "1", b"old")])
    late = [call for call in etcd.calls if call[0] == "/v3/kv/txn"][-1]
    await ledger.commit([Put("t", "1", b"new")])
    response = etcd.execute(*late)
    assert not response.get("succeeded")
    assert await ledger.load() == {"t": {"1": b"new"}}
    await ledger.commit([Put("t", "1", b"newer")])
    await ledger.close()


async def test_replaced_agent_can_never_write_again(tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock) -> None:
    first = await open_ledger(etcd, tmp_path / "1", "host-a")
    await first.commit([Put("t", "1", b"first")])
    await trio.sleep(LEASE_S + 1)  # Its lease is not renewed.
    second = await open_ledger(etcd, tmp_path / "2", "host-b")
    assert await second.load() == {"t": {"1": b"first"}}
    with pytest.raises(LedgerTaken, match="held by an agent on host-b"):
        await first.commit([Put("t", "1", b"late")])
    with pytest.raises(LedgerTaken):
        await first.run()
    await second.commit([Put("t", "2", b"second")])
    assert await second.load() == {"t": {"1": b"first", "2": b"second"}}
    await first.close()
    await second.commit([Put("t", "3", b"")])
    await second.close()


async def test_agent_is_fenced_as_soon_as_another_takes_the_lock(
    tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    first = await open_ledger(etcd, tmp_path / "1", "host-a")
    await trio.sleep(LEASE_S + 1)
    await RecordLock(etcd, PREFIX, LockHolder(token="another", node="host-b")).acquire()
    with pytest.raises(LedgerTaken, match="host-b"):
        await first.commit([Put("t", "1", b"late")])
    assert etcd.names("/rows/") == []
    await first.close()


async def test_two_agents_never_hold_the_same_home(tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        first = await open_ledger(etcd, tmp_path / "1", "host-a")
        nursery.start_soon(first.run)
        start_s = trio.current_time()
        with pytest.raises(LedgerLocked, match="locked by an agent on host-a"):
            await open_ledger(etcd, tmp_path / "2", "host-b")
        assert trio.current_time() - start_s > LEASE_S
        with pytest.raises(LedgerLocked, match="this data directory"):
            await open_ledger(etcd, tmp_path / "1", "host-a")
        await first.commit([Put("t", "1", b"")])
        nursery.cancel_scope.cancel()
    await first.close()


async def test_returning_home_reclaims_record_from_failover_node(
    tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    first = await open_ledger(etcd, tmp_path / "1")
    await first.commit([Put("t", "1", b"first")])
    await trio.sleep(LEASE_S + 1)
    failover_ledger = await EtcdLedger.open(etcd, PREFIX, "n2", tmp_path / "2", failover=True, timeout_s=0)
    await failover_ledger.commit([Put("t", "2", b"stand-in")])
    with pytest.raises(LedgerTaken, match="on n2"):
        await first.run()
    await first.close()

    async def run_failover() -> None:
        await failover_ledger.run()
        await failover_ledger.close()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_failover)
        with pytest.raises(LedgerLocked, match="on n2"):
            await EtcdLedger.open(etcd, PREFIX, "n3", tmp_path / "3", failover=True, timeout_s=0)
        await trio.sleep(3 * LEASE_S)
        start_s = trio.current_time()
        back = await open_ledger(etcd, tmp_path / "1")
        assert trio.current_time() - start_s < LEASE_S / 2
    assert await back.load() == {"t": {"1": b"first", "2": b"stand-in"}}
    assert etcd.names("/wanted") == []
    await back.close()


async def test_no_other_agent_takes_lock_before_holder_deadline(
    tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    first = await open_ledger(etcd, tmp_path / "1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.run)
        await trio.sleep(3 * LEASE_S)
        assert first.held_until_s > trio.current_time()
        nursery.cancel_scope.cancel()
    held_until_s = first.held_until_s
    while True:
        try:
            second = await EtcdLedger.open(etcd, PREFIX, "n2", tmp_path / "2", failover=True, timeout_s=0)
        except LedgerLocked:
            await trio.sleep(0.1)
        else:
            break
    assert held_until_s <= trio.current_time() <= held_until_s + LEASE_S
    await second.close()
    await first.close()


async def test_killed_agent_reacquires_lock_immediately(
    tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    first = await open_ledger(etcd, tmp_path / "lock")
    await first.commit([Put("t", "1", b"x")])
    die(first)
    start_s = trio.current_time()
    second = await open_ledger(etcd, tmp_path / "lock")
    assert trio.current_time() == start_s
    assert await second.load() == {"t": {"1": b"x"}}
    await second.close()


async def test_released_lock_is_available_immediately(
    tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    await (await open_ledger(etcd, tmp_path / "1")).close()
    start_s = trio.current_time()
    await (await open_ledger(etcd, tmp_path / "2")).close()
    assert trio.current_time() == start_s


async def test_commits_wait_while_etcd_is_unreachable_and_then_complete(
    tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    ledger = await open_ledger(etcd, tmp_path / "lock")

    etcd.before = refuse_connection
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ledger.run)
        async with trio.open_nursery() as commits:
            for number in range(3):
                commits.start_soon(ledger.commit, [Put("t", str(number), b"")])
            await trio.sleep(LEASE_S)
            assert ledger.write_error == "connection refused"
            await trio.sleep(300)  # The lease expires, but no node takes over.
            assert ledger.write_error == "connection refused"
            etcd.before = lambda path, body: None
        assert ledger.write_error == ""
        await trio.sleep(LEASE_S)
        assert etcd.names("/alive") == [f"{PREFIX}alive"]
        nursery.cancel_scope.cancel()
    assert await ledger.load() == {"t": {"0": b"", "1": b"", "2": b""}}
    etcd.before = refuse_connection
    start_s = trio.current_time()
    await ledger.close()
    assert trio.current_time() - start_s < LEASE_S


async def test_unreachable_etcd_is_detected_without_pending_commit(
    tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    ledger = await open_ledger(etcd, tmp_path / "lock")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ledger.run)
        for reached in (True, False, True):
            etcd.before = (lambda path, body: None) if reached else refuse_connection
            await trio.sleep(LEASE_S / 2)
            assert bool(ledger.write_error) is not reached
        nursery.cancel_scope.cancel()
    await ledger.close()


def refuse_connection(_path: str, _body: Mapping[str, Any]) -> None:
    raise EtcdError("connection refused")


async def test_open_fails_with_reason_if_etcd_is_never_reached(
    tmp_path: Path, etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    etcd.before = refuse_connection
    with pytest.raises(LedgerError, match="connection refused"):
        await open_ledger(etcd, tmp_path / "lock")


async def test_homes_are_isolated_from_each_other(tmp_path: Path, etcd: FakeEtcd) -> None:
    one = await EtcdLedger.open(etcd, "/f/c/homes/n1/", "n1", tmp_path / "1")
    other = await EtcdLedger.open(etcd, "/f/c/homes/n10/", "n10", tmp_path / "10")
    await one.commit([Put("t", "1", b"one")])
    await other.commit([Put("t", "1", b"other")])
    assert await one.load() == {"t": {"1": b"one"}}
    await one.close()
    await other.close()


OFFER = Put("t", "1", b"offered")


async def giver_and_taker(etcd: FakeEtcd, directory: Path) -> tuple[EtcdLedger, EtcdLedger]:
    giver = await open_ledger(etcd, directory / "1")
    await giver.commit([OFFER])
    return giver, await EtcdLedger.open(etcd, PREFIX.replace("n1", "n2"), "n2", directory / "2")


async def test_row_moves_between_ledgers_in_one_transaction(tmp_path: Path, etcd: FakeEtcd) -> None:
    giver, taker = await giver_and_taker(etcd, tmp_path)
    assert await taker.search_row("t", "1", ["n1", "n3"]) == (["n1"], ["n3"])
    assert await taker.search_row("t", "", ["n1"], is_prefix=True) == (["n1"], [])
    assert await taker.search_row("t", "", ["n1"]) == ([], ["n1"])
    assert await taker.take_row(OFFER, "n1", giver.holder)
    assert not await giver.replace_row(Put("t", "1", b"withdrawn"), OFFER.value)
    assert (await giver.load(), await taker.load()) == ({}, {"t": {"1": b"offered"}})
    assert await taker.search_row("t", "1", ["n1"]) == ([], ["n1"])
    await giver.close()
    assert await taker.search_row("t", "1", ["n1"]) == ([], [])
    await taker.close()


@pytest.mark.parametrize("event", ["withdrawal", "new giver", "new taker"])
async def test_row_stays_unless_the_offer_and_both_holders_are_unchanged(
    tmp_path: Path, etcd: FakeEtcd, event: str, autojump_clock: MockClock
) -> None:
    giver, taker = await giver_and_taker(etcd, tmp_path)
    ledgers = [giver, taker]
    if event == "withdrawal":
        assert await giver.replace_row(Put("t", "1", b"withdrawn"), OFFER.value)
    else:
        prefix = PREFIX if event == "new giver" else PREFIX.replace("n1", "n2")
        ledgers.append(await EtcdLedger.open(etcd, prefix, "n3", tmp_path / "3"))
    with pytest.raises(LedgerTaken) if event == "new taker" else nullcontext():
        assert not await taker.take_row(OFFER, "n1", giver.holder)
    assert ("t" in await giver.load(), await taker.load()) == (True, {})
    for ledger in ledgers:
        await ledger.close()


async def test_commit_before_load_leaves_no_orphaned_parts_of_large_values(tmp_path: Path, etcd: FakeEtcd) -> None:
    ledger = await open_ledger(etcd, tmp_path / "lock")
    await ledger.commit([Put("t", "1", bytes(2 << 20))])
    await ledger.close()
    ledger = await open_ledger(etcd, tmp_path / "lock")
    await ledger.commit([Put("t", "2", b"small")])
    await ledger.load()
    await ledger.commit([Delete("t", "1")])
    assert etcd.names("/parts/") == []
    await ledger.close()


async def test_row_with_missing_part_is_reported_as_corrupt(tmp_path: Path, etcd: FakeEtcd) -> None:
    ledger = await open_ledger(etcd, tmp_path / "lock")
    await ledger.commit([Put("t", "1", bytes(2 << 20))])
    etcd.data.load({etcd.names("/parts/")[1].encode(): None})
    with pytest.raises(LedgerCorrupt, match="rows/t/1"):
        await ledger.load()
    await ledger.close()


@pytest.mark.parametrize("seed", range(20))
def test_every_write_batch_fits_in_etcd_transaction_and_round_trips(seed: int) -> None:
    print("seed", seed)
    rng = random.Random(seed)
    sizes = (0, 10, 1000, 100_000, 900_000, 2_500_000)
    changes: list[Change] = []
    for _ in range(rng.randrange(400)):
        key = str(rng.randrange(300))
        keep = rng.random() < 0.7
        changes.append(Put("t", key, bytes(rng.choice(sizes[: rng.randrange(2, 7)]))) if keep else Delete("t", key))
    latest = last_changes(changes)
    assert len({change.key for change in latest}) == len(latest)
    split_rows = {("t", str(number)) for number in range(0, 300, 7)}
    for group in plan_transactions(latest, split_rows):
        assert 0 < len(group) <= WRITES_MAX
        assert sum(write.size_bytes for write in group) <= BYTES_MAX
        assert len({write.key for write in group}) == len(group)
    assert unpack(pack(latest)) == latest


async def test_home_requests_its_ledger_again_after_losing_a_race_with_the_failover_agent(
    etcd: FakeEtcd, autojump_clock: MockClock, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    failover = RecordLock(etcd, PREFIX, LockHolder(token="a", node="n2", stand_in=True), lease_s=4.0)
    home = RecordLock(etcd, PREFIX, LockHolder(token="b", node="n1"))
    await failover.acquire()
    replace_holder = home._replace

    async def lose_the_race(stored: bytes | None, alive: bytes | None) -> bool:
        """Let the failover agent restore its expired lease just before the home node's first attempt."""
        monkeypatch.setattr(home, "_replace", replace_holder)
        await failover._restore_lease()
        nursery.start_soon(failover.renew_forever, lambda _: None, lambda: False)
        return await replace_holder(stored, alive)

    monkeypatch.setattr(home, "_replace", lose_the_race)
    await home.acquire()


@pytest.mark.parametrize("seed", range(20))
async def test_scan_returns_exactly_the_keys_of_its_directory(etcd: FakeEtcd, seed: int, monkeypatch) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(reading, "PAGE_ROWS_MIN", 1)
    monkeypatch.setattr(reading, "PAGE_ROWS_MAX", rng.choice((1, 2, 5)))
    names = {b"rows/" + bytes(rng.choices(b"\0/a\xfe\xff", k=rng.randrange(6))) for _ in range(150)}
    etcd.data.load({b"/h/" + name: name for name in (*names, b"rows", b"rows0", b"pending/1", b"tail")})
    assert await reading.scan(etcd, "/h/", "rows/") == [(name, name) for name in sorted(names)]


async def test_scan_does_not_make_etcd_visit_the_whole_ledger_for_each_page(etcd: FakeEtcd, monkeypatch) -> None:
    monkeypatch.setattr(reading, "PAGE_ROWS_MAX", 16)
    etcd.data.load({b"/h/rows/tasks/%d001.%d" % (job, index): b"" for job in range(100, 200) for index in range(40)})
    assert len(await reading.scan(etcd, "/h/", "rows/")) == 4_000
    visited = sum(len(etcd.data.select(body)) for _, body in etcd.calls)
    assert visited < 20 * 4_000, "without narrower ranges, each key is visited 125 times"


async def test_a_thousand_rows_take_one_transaction(tmp_path: Path, etcd: FakeEtcd) -> None:
    ledger = await open_ledger(etcd, tmp_path / "lock")
    changes: list[Change] = [Put("t", str(number), b"x") for number in range(1_000)]
    etcd.calls.clear()
    await ledger.commit(changes)
    assert len(etcd.calls) == 1
    assert await ledger.load() == state(changes)
    await ledger.close()


async def test_starting_agent_waits_until_a_full_etcd_has_space(tmp_path: Path, etcd: FakeEtcd, autojump_clock) -> None:
    until_s = trio.current_time() + 600

    def refuse_writes(path: str, body: Mapping[str, Any]) -> None:
        if trio.current_time() < until_s and path.endswith("grant"):
            raise EtcdError("etcdserver: mvcc: database space exceeded", 8)

    etcd.before = refuse_writes
    ledger = await open_ledger(etcd, tmp_path / "lock")
    assert trio.current_time() >= until_s
    await ledger.close()


@pytest.mark.parametrize(("renewing_term", "is_extended"), [(2, False), (3, True)])
async def test_renewal_by_a_deposed_leader_does_not_extend_the_lock(autojump_clock, renewing_term, is_extended):
    class EtcdWithTerms(FakeEtcd):
        async def call(self, path, *arguments):
            response = await super().call(path, *arguments)
            if path == "/v3/lease/keepalive":
                return {"result": {**response["result"], "header": {"raft_term": renewing_term}}}
            return {**response, "header": {"raft_term": 3}}

    lock = RecordLock(EtcdWithTerms(), PREFIX, LockHolder(token="a", node="n1"))
    await lock.acquire()
    with trio.move_on_after(2 * LEASE_S):
        await lock.renew_forever(lambda _: None, lambda: False)
    assert (lock.until_s > trio.current_time()) == is_extended
