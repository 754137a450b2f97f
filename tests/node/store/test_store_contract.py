"""The contract of the store for cluster objects, with and without etcd."""

import sqlite3
from contextlib import closing, suppress

import pytest
import trio

from cluster.store.replica import Record
from node.base.errors import Conflict, DiskFull, LedgerUnreachable, OutcomeUnknown
from node.driver.cluster_objects import ClusterObjects
from node.host.errors import HostError
from node.ledger.etcd.client import EtcdAccess, put, transact
from node.store import authority, cache, exchange, store
from node.store.tables import Kind, Table
from scheduler.model.settings import User
from tests.node.driver.homes import home_of
from tests.node.ledger.etcd_stores import ETCD, RealEtcd
from tests.node.shell import CountingLedger, running
from tests.node.store.nodes import fail, lone_store, running_nodes
from tests.waiting import until

COUNTS = Kind("counts", int)
with_etcd = pytest.mark.parametrize("mode", ["etcd"])
without_etcd = pytest.mark.parametrize("mode", ["map"])
in_both_modes = pytest.mark.parametrize("mode", ["map", "etcd"])


@pytest.fixture(scope="module")
def etcd_url(tmp_path_factory):
    if ETCD is None:
        pytest.skip("etcd is not installed")
    etcd = RealEtcd(tmp_path_factory.mktemp("etcd"))
    try:
        etcd.start()
        yield etcd.url
    finally:
        etcd.stop()


@pytest.fixture
def url(mode, request):
    return request.getfixturevalue("etcd_url") if mode == "etcd" else ""


@pytest.fixture
async def nodes(tmp_path, url, monkeypatch):
    monkeypatch.setattr(exchange, "REPAIR_INTERVAL_S", 0.02)
    monkeypatch.setattr(authority, "RECONCILE_INTERVAL_S", 0.1)
    monkeypatch.setattr(store, "RETRY_S", 0.05)
    async with running_nodes(tmp_path, url) as started:
        yield started


def start(nodes, *names):
    return [Table(nodes.start(name), COUNTS) for name in names]


@in_both_modes
async def test_all_reachable_nodes_have_a_change_when_it_is_acknowledged(nodes):
    tables = start(nodes, "n1", "n2", "n3")
    seen = []
    tables[2].subscribe(seen.append)
    assert not (await tables[0].update("a/b", lambda _: 7)).unconfirmed
    assert [table.items() for table in tables] == [[("a/b", 7)]] * 3
    await tables[1].update("a/b", lambda _: None)
    assert [table.get("a/b") for table in tables] == [None] * 3
    assert seen == [{}, {"a/b": 7}, {"a/b": None}]


@in_both_modes
async def test_acknowledged_change_is_in_the_file(nodes, tmp_path):
    (table,) = start(nodes, "n1")
    await table.update("a", lambda _: 7)
    assert Table(lone_store(tmp_path / "n1"), COUNTS).get("a") == 7


@in_both_modes
async def test_error_of_the_decision_changes_nothing(nodes):
    (table,) = start(nodes, "n1")

    def refuse(_):
        raise Conflict("no")

    with pytest.raises(Conflict):
        await table.update("a", refuse)
    assert not nodes.stores["n1"].cache.replica.of_kind(table.kind.name)


@in_both_modes
async def test_concurrent_changes_on_one_node_are_all_applied(nodes):
    (table,) = start(nodes, "n1")
    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(table.update, "a", lambda count: (count or 0) + 1)
    assert table.get("a") == 5


@in_both_modes
async def test_node_that_missed_a_change_gets_it_after_the_writer_has_died(nodes):
    first, _, third = start(nodes, "n1", "n2", "n3")
    nodes.wire.cut.add("n3")
    nodes.locators["n3"].before = fail
    await first.update("a", lambda _: 7)
    nodes.kill("n1", lose_disk=True)
    nodes.wire.cut.discard("n3")
    nodes.gossip()
    await until(lambda: third.get("a") == 7)


@in_both_modes
async def test_returning_node_does_not_restore_a_removed_object(nodes):
    first, _ = start(nodes, "n1", "n2")
    await first.update("a", lambda _: 7)
    nodes.kill("n2")
    await first.update("a", lambda _: None)
    (second,) = start(nodes, "n2")
    assert second.get("a") == 7
    await until(lambda: second.get("a") is None)
    assert first.get("a") is None


@without_etcd
async def test_new_node_fetches_more_than_fits_into_one_message(nodes):
    records = [Record(f"large/{number}", 1, 0, bytes(400 << 10)) for number in range(50)]
    nodes.start("n1").offer_soon(records)
    assert await nodes.start("n2").refresh()
    assert len(nodes.stores["n2"].cache.replica.records()) == 50


@without_etcd
async def test_full_disk_refuses_a_change_without_effect(nodes, monkeypatch):
    first, second = start(nodes, "n1", "n2")

    def full(*_):
        raise OSError("database or disk is full")

    monkeypatch.setattr(cache, "write_records", full)
    with pytest.raises(DiskFull, match="Nothing was changed"):
        await first.update("a", lambda _: 7)
    assert (first.get("a"), second.get("a")) == (None, None)


@with_etcd
async def test_concurrent_changes_on_several_nodes_are_all_applied(nodes):
    tables = start(nodes, "n1", "n2", "n3")
    nodes.wire.cut.update(nodes.stores)
    async with trio.open_nursery() as nursery:
        for table in tables * 4:
            nursery.start_soon(table.update, "a", lambda count: (count or 0) + 1)
    await until(lambda: [table.get("a") for table in tables] == [12] * 3)


@with_etcd
async def test_concurrent_changes_of_a_setting_on_several_nodes_build_on_each_other(nodes):
    async def add_share(home):
        def decide():
            return User(shares=dict(home.machine.settings()).get("user/ana", User(shares=0)).shares + 1)

        await home.change_settings({"user/ana": decide}, "root")

    async with running(CountingLedger()) as first, running(CountingLedger()) as second:
        for name, node in (("n1", first), ("n2", second)):
            ClusterObjects(node.effects, nodes.start(name)).follow()
        nodes.wire.cut.update(nodes.stores)
        async with trio.open_nursery() as nursery:
            for home in [home_of(first), home_of(second)] * 3:
                nursery.start_soon(add_share, home)
        await until(lambda: dict(first.effects.machine.settings())["user/ana"].shares == 6)


@with_etcd
async def test_acknowledged_change_survives_the_loss_of_the_only_node_that_had_it(nodes):
    (first,) = start(nodes, "n1")
    await first.update("a", lambda _: 7)
    nodes.kill("n1", lose_disk=True)
    (second,) = start(nodes, "n2")
    assert await nodes.stores["n2"].refresh()
    assert second.get("a") == 7


@with_etcd
async def test_change_without_a_quorum_is_refused_and_never_appears(nodes):
    first, second = start(nodes, "n1", "n2")
    await first.update("a", lambda _: 1)
    nodes.locators["n1"].before = fail
    with pytest.raises(LedgerUnreachable, match="Nothing was changed"):
        await first.update("a", lambda _: 2)
    assert first.get("a") == 1
    nodes.locators["n1"].before = lambda body: None
    await second.update("a", lambda count: count + 10)
    assert first.get("a") == 11


@with_etcd
async def test_lost_response_is_an_unknown_outcome_and_the_change_appears_later(nodes):
    (table,) = start(nodes, "n1")
    nodes.locators["n1"].after = lambda body: fail(body) if body.get("compare") else None
    with pytest.raises(OutcomeUnknown):
        await table.update("a", lambda _: 7)
    await until(lambda: table.get("a") == 7)


@with_etcd
async def test_offer_without_a_quorum_applies_at_once_and_is_committed_by_another_node(nodes):
    first, second = start(nodes, "n1", "n2")
    nodes.locators["n1"].before = fail
    receipt = await nodes.stores["n1"].offer([Record("counts/a", 1, 0, b"\x07")])
    assert "quorum" in receipt.not_durable
    assert (first.get("a"), second.get("a")) == (7, 7)
    nodes.kill("n1", lose_disk=True)
    nodes.wire.cut.add("n2")
    (third,) = start(nodes, "n3")
    await until(lambda: third.get("a") == 7)


@with_etcd
async def test_enabling_high_availability_copies_the_objects_to_etcd(nodes, url):
    nodes.url = ""
    nodes.start("n1").offer_soon(Record(f"counts/{number}", 1, 0, b"\x07") for number in range(300))
    nodes.locators["n1"].etcd = EtcdAccess(urls=(url,))
    nodes.url = url
    nodes.wire.cut.add("n1")
    (second,) = start(nodes, "n2")
    await until(lambda: len(second.items()) == 300)


@in_both_modes
async def test_transaction_makes_all_of_its_changes_or_none(nodes):
    first, second = start(nodes, "n1", "n2")

    def refuse(_):
        raise Conflict("no")

    with pytest.raises(Conflict):
        await first.store.commit(first.change("a", lambda _: 1), first.change("b", refuse))
    seen = []
    second.subscribe(seen.append)
    await first.store.commit(first.change("a", lambda _: 1), first.change("b", lambda _: 2))
    assert seen == [{}, {"a": 1, "b": 2}]


@in_both_modes
async def test_concurrent_changes_respect_a_limit_on_their_kind(nodes, mode):
    tables = start(nodes, "n1", "n2", "n3") if mode == "etcd" else start(nodes, "n1") * 3
    nodes.wire.cut.update(nodes.stores)
    accepted = []

    async def create(table, name):
        def decide(_):
            if len(table.items()) >= 4:
                raise Conflict("too many")
            return 1

        with suppress(Conflict):
            await table.store.commit(table.change(name, decide, reads_kind=True))
            accepted.append(name)

    async with trio.open_nursery() as nursery:
        for number, table in enumerate(tables * 4):
            nursery.start_soon(create, table, str(number))
    assert len(accepted) == 4


@with_etcd
async def test_damaged_value_in_etcd_is_replaced_from_a_replica(nodes, tmp_path):
    (table,) = start(nodes, "n1")
    await table.update("a", lambda _: 7)
    client = nodes.locators["n1"].client()
    await transact(client, [], [put(f"/test/{tmp_path.name}/objects/counts/a".encode(), b"\xc1")])
    await client.close()
    await table.update("a", lambda count: count + 1)
    assert table.get("a") == 8


async def test_bad_object_is_reported_and_does_not_affect_the_others():
    table = Table(lone_store(), COUNTS)
    inverses = {}
    table.subscribe(lambda changes: inverses.update({name: 1 / count for name, count in changes.items()}))
    values = {"garbage": b"\xc1", "zero": b"\x00", "two": b"\x02"}
    table.store.offer_soon(Record(f"counts/{name}", 1, 0, value) for name, value in values.items())
    assert inverses == {"two": 0.5}
    assert set(table.store.cache.unusable) == {"counts/garbage", "counts/zero"}
    await table.update("garbage", lambda _: 1)
    assert set(table.store.cache.unusable) == {"counts/zero"}


async def test_undecodable_setting_does_not_hide_the_others_after_a_restart():
    objects = lone_store()
    async with running(CountingLedger()) as first, running(CountingLedger()) as restarted:
        ClusterObjects(first.effects, objects).follow()
        await home_of(first).change_settings({"user/ana": lambda: User(shares=3)}, "root")
        valid = objects.cache.replica.get("settings/user/ana").value
        objects.offer_soon([Record("settings/user/bad", 1, 0, b"\xc1")])
        objects.offer_soon([Record("settings/user/text", 1, 0, valid.replace(b"ana", b"\xff\xff\xff"))])
        ClusterObjects(restarted.effects, objects).follow()
        assert await restarted.effects.wait_durable() is None
        assert dict(restarted.effects.machine.settings()) == {"user/ana": User(shares=3)}
    assert set(objects.cache.unusable) == {"settings/user/bad", "settings/user/text"}


async def test_damaged_row_does_not_lose_the_rest_of_the_file(tmp_path):
    await Table(lone_store(tmp_path / "objects.db"), COUNTS).update("a", lambda _: 7)
    with closing(sqlite3.connect(tmp_path / "objects.db")) as connection, connection:
        connection.execute("INSERT INTO objects VALUES ('counts/b', x'c1')")
    assert Table(lone_store(tmp_path / "objects.db"), COUNTS).items() == [("a", 7)]


def test_damaged_file_is_moved_aside(tmp_path):
    (tmp_path / "objects.db").write_bytes(b"not a database" * 100)
    assert not lone_store(tmp_path / "objects.db").cache.replica.records()
    assert [path.name.partition("-")[0] for path in tmp_path.iterdir()] == ["objects.db.aside"]


async def test_file_of_a_newer_release_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("node.store.cache_file.FORMAT", 2)
    await Table(lone_store(tmp_path / "objects.db"), COUNTS).update("a", lambda _: 7)
    monkeypatch.undo()
    with pytest.raises(HostError, match="newer release"):
        lone_store(tmp_path / "objects.db")
