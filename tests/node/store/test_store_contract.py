"""The contract of the store for cluster objects, with and without etcd."""

from __future__ import annotations

import pytest
import trio

from cluster.store.replica import Record
from node.base.errors import Conflict, DiskFull, LedgerUnreachable, OutcomeUnknown
from node.base.host.errors import HostError
from node.driver.cluster_objects import ClusterObjects
from node.ledger.etcd.client import EtcdAccess
from node.store import authority, cache, exchange, store
from node.store.tables import Kind, Table
from scheduler.model.settings import User
from tests.node.driver.test_home_service import home_of
from tests.node.ledger.etcd_stores import ETCD, RealEtcd
from tests.node.shell import CountingLedger, running
from tests.node.store.nodes import eventually, fail, lone_store, running_nodes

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
    assert [each.items() for each in tables] == [[("a/b", 7)]] * 3
    await tables[1].update("a/b", lambda _: None)
    assert [each.get("a/b") for each in tables] == [None] * 3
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
    assert not nodes.stores["n1"].cache.replica.records()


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
    await eventually(lambda: third.get("a") == 7)


@in_both_modes
async def test_returning_node_does_not_restore_a_removed_object(nodes):
    first, _ = start(nodes, "n1", "n2")
    await first.update("a", lambda _: 7)
    nodes.kill("n2")
    await first.update("a", lambda _: None)
    (second,) = start(nodes, "n2")
    assert second.get("a") == 7
    await eventually(lambda: second.get("a") is None)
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
    await eventually(lambda: [each.get("a") for each in tables] == [12] * 3)


@with_etcd
async def test_concurrent_changes_of_a_setting_on_several_nodes_build_on_each_other(nodes):
    async def add_share(home):
        def decide():
            return User(shares=dict(home.machine.settings()).get("user/ana", User(shares=0)).shares + 1)

        await home.change_setting("user/ana", decide, "root")

    async with running(CountingLedger()) as first, running(CountingLedger()) as second:
        for name, node in (("n1", first), ("n2", second)):
            ClusterObjects(node.effects, nodes.start(name)).follow()
        nodes.wire.cut.update(nodes.stores)
        async with trio.open_nursery() as nursery:
            for home in [home_of(first), home_of(second)] * 3:
                nursery.start_soon(add_share, home)
        await eventually(lambda: dict(first.effects.machine.settings())["user/ana"].shares == 6)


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
    await eventually(lambda: table.get("a") == 7)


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
    await eventually(lambda: third.get("a") == 7)


@with_etcd
async def test_enabling_high_availability_copies_the_objects_to_etcd(nodes, url):
    nodes.url = ""
    nodes.start("n1").offer_soon(Record(f"counts/{number}", 1, 0, b"\x07") for number in range(300))
    nodes.locators["n1"].etcd = EtcdAccess(urls=(url,))
    nodes.url = url
    nodes.wire.cut.add("n1")
    (second,) = start(nodes, "n2")
    await eventually(lambda: len(second.items()) == 300)


def test_damaged_file_is_moved_aside(tmp_path):
    (tmp_path / "objects.db").write_bytes(b"not a database" * 100)
    assert not lone_store(tmp_path / "objects.db").cache.replica.records()
    assert [each.name.partition("-")[0] for each in tmp_path.iterdir()] == ["objects.db.aside"]


async def test_file_of_a_newer_release_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("node.store.cache_file.FORMAT", 2)
    await Table(lone_store(tmp_path / "objects.db"), COUNTS).update("a", lambda _: 7)
    monkeypatch.undo()
    with pytest.raises(HostError, match="newer release"):
        lone_store(tmp_path / "objects.db")
