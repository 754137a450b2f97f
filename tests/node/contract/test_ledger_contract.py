"""The ledger contract, tested against every backend."""

import random
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import trio

from node.ledger.etcd.client import EtcdAccess, EtcdClient
from node.ledger.etcd.ledger import EtcdLedger
from node.ledger.protocol import InvalidChange, Ledger, LedgerClosed
from node.ledger.sqlite.ledger import SqliteLedger
from scheduler.model.actions import Delete, Put
from tests.node.ledger.etcd_stores import ETCD, FakeEtcd, RealEtcd
from tests.node.ledger.home_records import home_record
from tests.node.ledger.memory_ledger import MemoryLedger


class Store:
    """Storage for a ledger that can be closed and reopened."""

    def __init__(self, backend: str, directory: Path, url: str) -> None:
        self._backend = backend
        self._directory = directory
        self._url = url
        self._fake = FakeEtcd()
        self._ledger: Ledger | None = None

    async def open(self) -> Ledger:
        if self._backend == "sqlite":
            self._ledger = await SqliteLedger.open(self._directory / "ledger.db")
        elif self._backend == "two in one":
            self._ledger = await home_record(self._directory, self._fake)
        elif "etcd" in self._backend:
            ours = "one" if "gRPC" in self._backend else ""
            etcd = EtcdClient(EtcdAccess(urls=(self._url,), cluster=ours)) if self._url else self._fake
            prefix = f"/fofoca{self._directory}/homes/n1/"
            self._ledger = await EtcdLedger.open(etcd, prefix, "n1", self._directory / "etcd.lock")
        elif isinstance(self._ledger, MemoryLedger):
            self._ledger = self._ledger.crash()
        else:
            self._ledger = MemoryLedger()
        return self._ledger

    @property
    def ledger(self) -> Ledger:
        assert self._ledger is not None
        return self._ledger

    async def reopen(self) -> Ledger:
        await self.close()
        return await self.open()

    async def close(self) -> None:
        if self._ledger is not None:
            await self._ledger.close()


@pytest.fixture(scope="module")
def etcd_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a real etcd that all tests share. Each test uses its own key prefix."""
    if ETCD is None:
        pytest.skip("no etcd (on Debian: apt-get install etcd-server)")
    etcd = RealEtcd(tmp_path_factory.mktemp("etcd"))
    try:
        etcd.start()
        yield etcd.url
    finally:
        etcd.stop()


@pytest.fixture(params=["sqlite", "memory", "two in one", "etcd in memory", "etcd", "etcd by gRPC"])
async def store(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Store]:
    url = request.getfixturevalue("etcd_url") if request.param in ("etcd", "etcd by gRPC") else ""
    store = Store(request.param, tmp_path, url)
    yield store
    await store.close()


async def test_new_ledger_is_empty(store: Store) -> None:
    assert await (await store.open()).load() == {}


async def test_commits_survive_reopening(store: Store) -> None:
    ledger = await store.open()
    await ledger.commit([Put("job", "1001", b"a"), Put("job", "2001", b""), Put("node", "self", b"\x00\xff")])
    expected = {"job": {"1001": b"a", "2001": b""}, "node": {"self": b"\x00\xff"}}
    assert await ledger.load() == expected
    assert await (await store.reopen()).load() == expected


async def test_similar_keys_stay_distinct(store: Store) -> None:
    ledger = await store.open()
    keys = ["1", "01", "1.0", "1e0", " 1", "é", "e\u0301", "", "K" * 512, "k" * 512]
    await ledger.commit([Put("t", key, key.encode()) for key in keys])
    assert (await (await store.reopen()).load())["t"] == {key: key.encode() for key in keys}


async def test_last_change_in_commit_wins(store: Store) -> None:
    ledger = await store.open()
    await ledger.commit(
        [Put("t", "1", b"x"), Delete("t", "1"), Put("t", "1", b"y"), Put("t", "2", b"z"), Delete("t", "2")]
    )
    assert await ledger.load() == {"t": {"1": b"y"}}


@pytest.mark.parametrize("count", [100, 101, 1_024, 1_025])
async def test_batches_at_the_limits_of_a_transaction_round_trip(store: Store, count: int) -> None:
    rows = {str(number): b"%d" % number for number in range(count)}
    await (await store.open()).commit([Put("t", key, value) for key, value in rows.items()])
    assert await (await store.reopen()).load() == {"t": rows}
    await store.ledger.commit([Delete("t", key) for key in rows])
    assert await store.ledger.load() == {}


@pytest.mark.slow
async def test_large_batches_and_values_round_trip(store: Store) -> None:
    ledger = await store.open()
    rows = {str(number): b"%d" % number for number in range(700)}
    large = random.Random(1).randbytes(3 << 20)
    await ledger.commit([*(Put("t", key, value) for key, value in rows.items()), Put("t", "large", large)])
    assert await (await store.reopen()).load() == {"t": {**rows, "large": large}}
    await store.ledger.commit([Put("t", "large", large[: 600 << 10]), *(Delete("t", key) for key in rows)])
    assert await (await store.reopen()).load() == {"t": {"large": large[: 600 << 10]}}
    await store.ledger.commit([Put("t", "large", b"small")])
    assert await (await store.reopen()).load() == {"t": {"large": b"small"}}
    await store.ledger.commit([Put("t", "large", large), Delete("t", "large"), Put("t", "large", large[:-1])])
    await store.ledger.commit([Put("t", "large", large)])
    assert await (await store.reopen()).load() == {"t": {"large": large}}
    await store.ledger.commit([Delete("t", "large")])
    assert await (await store.reopen()).load() == {}


async def test_deleting_missing_key_is_a_no_op(store: Store) -> None:
    ledger = await store.open()
    await ledger.commit([Delete("t", "1"), Delete("other", "x")])
    assert await ledger.load() == {}


async def test_empty_commit_succeeds(store: Store) -> None:
    await (await store.open()).commit([])


async def test_concurrent_commits_apply_in_call_order(store: Store) -> None:
    ledger = await store.open()

    async def commit(value: int) -> None:
        started.append(value)
        await ledger.commit([Put("t", "last", b"%d" % value), Put("seen", str(value), b"")])

    started: list[int] = []
    async with trio.open_nursery() as nursery:
        for value in range(200):
            nursery.start_soon(commit, value)
    content = await ledger.load()
    assert content["t"]["last"] == b"%d" % started[-1]
    assert len(content["seen"]) == 200


async def test_cancelled_caller_does_not_abort_any_commit(store: Store) -> None:
    ledger = await store.open()
    with trio.CancelScope() as scope:
        scope.cancel()
        await ledger.commit([Put("t", "1", b"cancelled")])
    assert scope.cancelled_caught
    await ledger.commit([Put("t", "2", b"next")])
    assert (await ledger.load())["t"] == {"1": b"cancelled", "2": b"next"}


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (Put("no such; table", "1", b""), "ASCII identifier"),
        (Put("", "1", b""), "ASCII identifier"),
        (Delete("t" * 65, "1"), "ASCII identifier"),
        (Put("t", 1, b""), "must be str, not int"),  # type: ignore[arg-type]
        (Put("t", b"1", b""), "must be str, not bytes"),  # type: ignore[arg-type]
        (Put("t", "k" * 513, b""), "at most 512 bytes"),
        (Put("t", "nul\0", b""), "no NUL"),
        (Put("t", "\udc80", b""), "valid Unicode"),
        (Put("t", "1", "text"), "must be bytes, not str"),  # type: ignore[arg-type]
        (("t", "key", b"a tuple"), "change must be a Put or a Delete"),
    ],
    ids=repr,
)
async def test_invalid_change_rejects_whole_commit_and_ledger_stays_usable(
    store: Store, change: object, reason: str
) -> None:
    ledger = await store.open()
    with pytest.raises(InvalidChange, match=reason):
        await ledger.commit([Put("t", "7", b"good"), change])  # type: ignore[list-item]
    assert await ledger.load() == {}
    await ledger.commit([Put("t", "8", b"good")])


async def test_closed_ledger_refuses_commits_and_close_is_idempotent(store: Store) -> None:
    ledger = await store.open()
    await ledger.close()
    await ledger.close()
    with pytest.raises(LedgerClosed):
        await ledger.commit([Put("t", "1", b"")])


async def test_close_completes_pending_commits(store: Store) -> None:
    ledger = await store.open()
    async with trio.open_nursery() as nursery:
        for key in range(50):
            nursery.start_soon(ledger.commit, [Put("t", str(key), b"x")])
        await trio.lowlevel.checkpoint()
        nursery.start_soon(ledger.close)
    assert len((await (await store.reopen()).load())["t"]) == 50


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
async def test_random_commits_match_dictionary_model(store: Store, seed: int) -> None:
    rng = random.Random(seed)
    print("seed", seed)
    model: dict[str, dict[str, bytes]] = {}
    ledger = await store.open()
    for _ in range(60):
        changes: list[Put | Delete] = []
        for _ in range(rng.randrange(6)):
            table = rng.choice("ab")
            key = str(rng.randrange(5))
            if rng.random() < 0.6:
                value = rng.randbytes(rng.randrange(2000))
                changes.append(Put(table, key, value))
                model.setdefault(table, {})[key] = value
            else:
                changes.append(Delete(table, key))
                model.get(table, {}).pop(key, None)
        await ledger.commit(changes)
        if rng.random() < 0.1:
            ledger = await store.reopen()
    assert await ledger.load() == {name: table for name, table in model.items() if table}
