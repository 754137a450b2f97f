"""A cluster of image stores for tests."""

import os
from pathlib import Path

from node.images.exchange import ImageExchange
from node.images.names import ImageNames
from node.images.store import ImageStore
from node.peers.dependents import QUERY_METHOD, Labels, Query
from node.peers.rpc import Peers
from node.store.store import Store
from tests.node.host.folders import import_folder
from tests.node.shell import Wire


def serve_no_dependents(peers: Peers) -> None:
    """Make a node report that it has no workloads, unless the test gives it a DependencyService."""

    async def on_query(_sender: str, _query: Query) -> Labels:
        return {}

    async def register() -> None:
        peers.register(QUERY_METHOD, on_query)

    peers.register_later(register)


class Cluster:
    """Nodes on an in-memory network, with image stores on disk."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.wire = Wire()
        self.nodes: dict[str, ImageExchange] = {}
        self.homes: list[str] = []

    async def add(self, name: str, disk_bytes_max: int = 1 << 20) -> ImageExchange:
        store = await ImageStore.open(self.directory / name / "images", disk_bytes_max=disk_bytes_max)
        peers = self.wire.join(name)
        serve_no_dependents(peers)
        others = lambda: [node for node in self.nodes if node != name]  # noqa: E731
        names = ImageNames(Store(None, peers, others))
        self.nodes[name] = ImageExchange(store, names, peers, others, homes=lambda: self.homes)
        return self.nodes[name]

    async def put(self, at: str, name: str, tag: str = "latest", text: str = "x") -> str:
        source = self.directory / "source"
        source.mkdir(exist_ok=True)
        (source / "content").write_text(text.ljust(1000))
        for path in (source / "content", source):
            os.utime(path, (1_700_000_000, 1_700_000_000))  # Fixed times make the digest reproducible.
        staging = await ImageStore.open(self.directory / "staging")
        image = await import_folder(staging, "staged", source)
        stored = await self.nodes[at].put(name, tag, staging.export(image.digest))
        for node in self.nodes.values():
            await node.apply_name_changes()
        return stored.digest
