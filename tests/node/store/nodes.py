"""Stores on an in-memory network, with or without a real etcd."""

import math
from contextlib import asynccontextmanager

import trio

from cluster import StateChanged
from node.ledger.etcd.client import EtcdAccess, EtcdClient, EtcdError
from node.ledger.etcd.objects import EtcdObjects
from node.store.store import Store
from tests.node.shell import Wire
from tests.waiting import until


def lone_store(path=None, peers=None):
    """Return the store of a node without peers."""
    return Store(path, peers or Wire().join("n1"), list)


class Locator:
    """The location of a real etcd, with hooks that can fail a call before or after etcd has executed it."""

    def __init__(self, url):
        self.etcd = EtcdAccess(urls=(url,)) if url else None
        self.before = self.after = lambda body: None

    async def wait_for_move(self, current):
        await until(lambda: self.etcd is not None, math.inf)

    def client(self):
        locator = self

        class Client(EtcdClient):
            async def _call_member(self, url, path, body, timeout_s):
                locator.before(body)
                response = await super()._call_member(url, path, body, timeout_s)
                locator.after(body)
                return response

        return Client(self.etcd)


def fail(body):
    raise EtcdError("the member is cut off")


class Nodes:
    def __init__(self, directory, nursery, url):
        self.wire = Wire()
        self.url = url
        self.stores = {}
        self.locators = {}
        self.peers = {}
        self._directory = directory
        self._nursery = nursery
        self._scopes = {}
        self._gossip = {}

    def start(self, name):
        """Start a node, from its file if it has run before."""
        self.wire.cut.discard(name)
        self.locators[name], self.peers[name] = Locator(self.url), self.wire.join(name)
        etcd = EtcdObjects(self.locators[name], "/test", self._directory.name)
        store = self.stores[name] = Store(self._directory / name, self.peers[name], lambda: self._alive(name), etcd)
        self._scopes[name] = scope = trio.CancelScope()

        async def run():
            with scope:
                await store.run(lambda key, value: self._publish(name, key, value))

        self._nursery.start_soon(run)
        return store

    def kill(self, name, *, lose_disk=False):
        self._scopes.pop(name).cancel()
        self.wire.cut.add(name)
        del self.stores[name]
        if lose_disk:
            (self._directory / name).unlink(missing_ok=True)

    def _alive(self, me):
        return [] if me in self.wire.cut else [name for name in self.stores if name not in (me, *self.wire.cut)]

    def _publish(self, name, key, value):
        self._gossip[name] = StateChanged(name, key, value)
        self.gossip()

    def gossip(self):
        for store in self.stores.values():
            for change in self._gossip.values():
                store.exchange.on_state(change)


@asynccontextmanager
async def running_nodes(directory, url=""):
    async with trio.open_nursery() as nursery:
        yield Nodes(directory, nursery, url)
        nursery.cancel_scope.cancel()
