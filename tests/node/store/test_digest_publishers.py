"""Replicas converge although only a few nodes gossip their digests."""

import time
from unittest.mock import Mock

import pytest
import trio

from cluster import StateChanged
from cluster.store import repair
from cluster.store.repair import Sync
from cluster.store.replica import successor
from node.store.store import Store
from tests.node.shell import Wire

NAMES = [f"n{number}" for number in range(1, 7)]
REPAIR_S = 6.0


class Replicas:
    def __init__(self, nursery):
        self.wire = Wire()
        self.minority = set()
        self.gossiped = {}
        self.stores = {name: self._start(name, nursery) for name in NAMES}

    def _start(self, name, nursery):
        def alive():
            return [node for node in NAMES if node != name and (node in self.minority) == (name in self.minority)]

        def publish(key, value):
            self.gossiped[name] = value
            for store in self.stores.values():
                store.exchange.on_state(StateChanged(name, key, value))

        store = Store(None, self.wire.join(name), alive)
        nursery.start_soon(store.run, publish)
        return store

    def partition(self, *minority):
        self.minority = set(minority)
        for store in self.stores.values():
            store.exchange.on_peer_up()

    def write_unannounced(self, name):
        self.stores[name].offer_soon([successor(f"test/{name}", None, b"value", time.time())], announce=False)

    def holders(self, writer):
        return [name for name, store in self.stores.items() if store.cache.replica.get(f"test/{writer}")]

    def publishers(self):
        return sorted(name for name, digest in self.gossiped.items() if digest)


@pytest.fixture
async def replicas(nursery):
    replicas = Replicas(nursery)
    await trio.sleep(REPAIR_S)
    return replicas


async def test_record_spreads_if_its_writer_reached_only_one_node(autojump_clock, replicas):
    record = successor("test/n6", None, b"value", time.time())
    await replicas.stores["n6"].exchange.send("n5", Sync((record,)))
    await trio.sleep(REPAIR_S)
    assert replicas.holders("n6") == NAMES
    posts = replicas.wire.posts
    await trio.sleep(600)
    assert replicas.wire.posts == posts


async def test_each_side_of_a_partition_converges_and_then_both_do(autojump_clock, replicas):
    replicas.partition("n1", "n2")
    replicas.write_unannounced("n2")
    replicas.write_unannounced("n6")
    await trio.sleep(REPAIR_S)
    assert replicas.holders("n2") == NAMES[:2]
    assert replicas.holders("n6") == NAMES[2:]
    replicas.partition()
    await trio.sleep(REPAIR_S)
    assert replicas.holders("n2") == replicas.holders("n6") == NAMES
    assert replicas.publishers() == ["n1", "n2"]


async def test_record_spreads_while_the_publishers_seem_alive_but_accept_no_calls(autojump_clock, replicas):
    replicas.wire.cut = {"n1", "n2"}
    replicas.write_unannounced("n6")
    await trio.sleep(REPAIR_S)
    assert replicas.holders("n6") == NAMES
    assert replicas.publishers() == ["n1", "n2"]


@pytest.mark.parametrize("is_relay_cut_off", [False, True])
async def test_distant_node_fetches_from_its_relay_if_it_can(autojump_clock, replicas, monkeypatch, is_relay_cut_off):
    monkeypatch.setattr(repair, "FANOUT", 2)
    replicas.write_unannounced("n2")
    await trio.sleep(REPAIR_S)
    exchange = replicas.stores["n6"].exchange
    exchange.send = Mock(wraps=exchange.send)
    if is_relay_cut_off:
        replicas.wire.cut = {"n3"}
    replicas.write_unannounced("n1")
    await trio.sleep(REPAIR_S)
    assert replicas.holders("n1") == NAMES
    contacted = {call.args[0] for call in exchange.send.call_args_list}
    assert "n3" in contacted
    assert bool(contacted & {"n1", "n2"}) == is_relay_cut_off
