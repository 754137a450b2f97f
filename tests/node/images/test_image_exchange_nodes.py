"""Tests for image distribution between nodes, with real stores and an in-memory network.

Image names propagate to every node, and fetched content is verified.
"""

import hashlib
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from node.base.errors import NotFound, PeerRefused, UnknownImage
from node.images import downloads
from node.images.errors import ImageError
from node.images.exchange import ImageExchange
from node.images.names import ImageNames
from node.images.store import ImageStore
from node.images.transfer import READ_METHOD
from node.peers.method import BYTES, Method
from node.store.store import Store
from tests.node.host.folders import import_folder
from tests.node.images.image_cluster import serve_no_dependents
from tests.node.images.packing import docker_archive, entry, tar
from tests.node.shell import Wire


@dataclass
class Cluster:
    """A set of nodes that all consider each other alive."""

    directory: Path
    wire: Wire
    nodes: dict[str, ImageExchange]

    async def add(self, name: str) -> ImageExchange:
        store = await ImageStore.open(self.directory / name / "images")
        peers = self.wire.join(name)
        others = lambda: [node for node in self.nodes if node != name]  # noqa: E731
        serve_no_dependents(peers)
        self.nodes[name] = ImageExchange(store, ImageNames(Store(None, peers, others)), peers, others)
        return self.nodes[name]

    async def repair(self, name: str, other: str) -> None:
        await self.nodes[name]._names.store.exchange.repair_with(other)
        await self.apply_name_changes()

    async def apply_name_changes(self) -> None:
        for node in self.nodes.values():
            await node.apply_name_changes()

    async def remove(self, at: str, name: str) -> None:
        await self.nodes[at].remove(name, "latest")
        await self.apply_name_changes()

    async def put(self, at: str, name: str = "busybox", text: str = "a shell") -> str:
        source = self.directory / "source"
        (source / "bin").mkdir(parents=True, exist_ok=True)
        (source / "bin" / "sh").write_text(text)
        os.utime(source / "bin" / "sh", (0, 0))  # Timestamps affect the digest.
        staging = await ImageStore.open(self.directory / "staging")
        image = await import_folder(staging, "staged", source)
        document = await self.nodes[at].put(name, "latest", staging.export(image.digest))
        assert document.digest == image.digest
        await self.apply_name_changes()
        return image.digest


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(downloads, "BACKOFF_S", 0.0)
    cluster = Cluster(tmp_path, Wire(), {})
    for name in ("n1", "n2", "n3"):
        await cluster.add(name)
    return cluster


async def test_name_assigned_on_one_node_resolves_on_all(cluster: Cluster) -> None:
    digest = await cluster.put("n1")
    for node in cluster.nodes.values():
        assert await node.digest_of("busybox") == digest
        assert await node.digest_of(digest) == digest
    assert cluster.nodes["n2"].list() == []


async def test_image_resolves_by_every_docker_reference_form(cluster: Cluster) -> None:
    digest = await cluster.put("n1")
    node = cluster.nodes["n2"]
    for name in ("docker.io/library/busybox", "busybox:latest", f"busybox@{digest}", f"docker.io/busybox:9@{digest}"):
        assert await node.digest_of(name) == digest, name
    for name in (f"busybox@sha256:{'0' * 64}", "busybox@sha256:12", "busybox@latest", "busybox@"):
        with pytest.raises(UnknownImage):
            await node.digest_of(name)


async def test_image_stop_signal_and_volumes_propagate_to_every_node(cluster: Cluster) -> None:
    async def archive() -> AsyncIterator[bytes]:
        yield docker_archive([tar(entry("bin/web", b"web"))], StopSignal="SIGQUIT", Volumes={"/data/": {}})

    image = await cluster.nodes["n1"].put("web", "1", archive())
    assert cluster.nodes["n3"].stop_signal(f"{await cluster.put('n1')};{image.digest}") == "QUIT"
    assert [listed.stop_signal for listed in cluster.nodes["n1"].list()] == ["", "QUIT"]
    assert await cluster.nodes["n3"].volumes(image.digest) == ["/data"]


async def test_node_that_missed_name_update_catches_up_on_sync_or_lookup(cluster: Cluster) -> None:
    cluster.wire.cut = {"n2", "n3"}
    digest = await cluster.put("n1")
    cluster.wire.cut.add("n1")
    with pytest.raises(UnknownImage):
        await cluster.nodes["n2"].digest_of("busybox")
    cluster.wire.cut = set()
    assert await cluster.nodes["n2"].digest_of("busybox") == digest
    await cluster.repair("n1", "n3")
    assert cluster.nodes["n3"]._names.digest("busybox:latest") == digest


async def test_content_is_fetched_on_demand_and_matches_digest(cluster: Cluster) -> None:
    digest = await cluster.put("n1")
    rootfs = await cluster.nodes["n3"].ensure(digest)
    assert (rootfs / "bin" / "sh").read_text() == "a shell"
    exported = hashlib.sha256()
    async for piece in await cluster.nodes["n3"].export("busybox", "latest"):
        exported.update(piece)
    assert digest == f"sha256:{exported.hexdigest()}"


async def test_content_with_wrong_digest_is_rejected_and_not_stored(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = await cluster.put("n1")
    other = await cluster.put("n1", "other", "a wolf")

    async def export_wrong_image(self: ImageStore, _: str, offset: int = 0) -> AsyncIterator[bytes]:
        async for piece in original_export(self, other, offset):
            yield piece

    original_export = ImageStore.export
    monkeypatch.setattr(ImageStore, "export", export_wrong_image)
    with pytest.raises(ImageError, match=f"{digest} was expected"):
        await cluster.nodes["n2"].ensure(digest)
    assert cluster.nodes["n2"].store.images() == []


async def test_fetch_fails_over_to_next_holder(cluster: Cluster) -> None:
    digest = await cluster.put("n1")
    await cluster.nodes["n2"].ensure(digest)
    fetching = cluster.nodes["n3"]
    holders = await fetching._holders(digest)
    assert sorted(holders) == ["n1", "n2"]

    async def both(_: str) -> dict[str, int]:
        cluster.wire.cut = {"n1"}
        return {"n1": 7, "n2": 7}

    fetching._holders = both  # type: ignore[method-assign]
    assert (await fetching.ensure(digest)).exists()


async def test_fetch_progress_reports_source_and_percentage(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.images.transfer.READ_BYTES_MAX", 1024)
    digest = await cluster.put("n1", text="x" * 20_000)
    source = cluster.nodes["n1"]
    fetching = cluster.nodes["n2"]
    reads = iter(range(1000))
    stalled = trio.Event()
    resume = trio.Event()

    async def slow(sender: str, payload: bytes) -> bytes:
        if next(reads) == 3:
            stalled.set()
            await resume.wait()
        return await source._transfers._on_read(sender, READ_METHOD.request.decode(payload))

    monkeypatch.setitem(cluster.wire.nodes["n1"]._methods, "image.read", slow)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetching.ensure, digest)
        await stalled.wait()
        here, whole = fetching.store.fetching()[digest]
        progress = fetching.fetch_progress(digest, "busybox:1")
        assert progress == f"fetching image busybox:1 from n1: {100 * here // whole} %"
        assert 0 < here < whole
        resume.set()
    assert fetching.fetch_progress(digest, "busybox:1") == ""
    assert (fetching.store.rootfs(digest) / "bin" / "sh").exists()


async def test_content_that_no_node_has_is_reported_missing(cluster: Cluster) -> None:
    with pytest.raises(ImageError, match="not available on any reachable node"):
        await cluster.nodes["n1"].ensure("sha256:" + "0" * 64)
    with pytest.raises(UnknownImage):
        await cluster.nodes["n1"].digest_of("Not A Name")


async def test_removal_retains_content_while_a_live_node_cannot_report_its_workloads(cluster: Cluster) -> None:
    digest = await cluster.put("n1")
    cluster.wire.cut = {"n3"}
    await cluster.remove("n1", "busybox")
    assert [(image.name, image.digest) for image in cluster.nodes["n1"].list()] == [("", digest)]


async def test_removal_deletes_image_and_fetched_copies_on_every_node(cluster: Cluster) -> None:
    digest = await cluster.put("n1")
    await cluster.nodes["n2"].ensure(digest)
    down = cluster.nodes.pop("n3")
    await cluster.remove("n2", "busybox")
    cluster.nodes["n3"] = down
    for name in ("n1", "n2"):
        assert cluster.nodes[name].store.images() == []
    await cluster.repair("n3", "n1")
    with pytest.raises(UnknownImage):
        await cluster.nodes["n3"].digest_of("busybox")
    with pytest.raises(NotFound):
        await cluster.remove("n3", "busybox")


async def test_delayed_removal_also_deletes_content(cluster: Cluster) -> None:
    digest = await cluster.put("n1")
    await cluster.nodes["n3"].ensure(digest)
    cluster.wire.cut = {"n3"}
    await cluster.remove("n1", "busybox")
    assert len(cluster.nodes["n3"].store.images()) == 1
    cluster.wire.cut = set()
    await cluster.repair("n3", "n1")
    assert cluster.nodes["n3"].store.images() == []


async def test_content_with_another_name_or_in_use_is_not_deleted(cluster: Cluster) -> None:
    digest = await cluster.put("n1")
    await cluster.put("n1", "alias")
    await cluster.nodes["n2"].ensure(digest)
    await cluster.nodes["n3"].ensure(digest)
    await cluster.remove("n1", "busybox")
    assert await cluster.nodes["n2"].digest_of("alias") == digest
    assert len(cluster.nodes["n2"].store.images()) == 1
    cluster.nodes["n3"].store.acquire(digest)
    await cluster.remove("n1", "alias")
    assert len(cluster.nodes["n3"].store.images()) == 1
    assert cluster.nodes["n2"].store.images() == []


@pytest.mark.parametrize("method", ["objects.sync", "image.read"])
async def test_malformed_peer_request_is_rejected(method: str, cluster: Cluster) -> None:
    with pytest.raises(PeerRefused, match=r"is not valid|cannot decode"):
        await cluster.wire.nodes["n1"].call("n2", Method(method, BYTES, BYTES), b"\xc1", 1.0)


async def test_image_chunk_requested_by_peer_is_capped_in_size(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = await cluster.put("n1", text="x" * 100_000)
    monkeypatch.setattr("node.images.transfer.READ_BYTES_MAX", 1000)
    request = (digest, 0, 1 << 40)
    assert len(await cluster.wire.nodes["n2"].call("n1", READ_METHOD, request, 5.0)) == 1000


async def test_malformed_peer_response_is_ignored(cluster: Cluster) -> None:
    async def malformed_response(sender: str, payload: bytes) -> bytes:
        return b"\xc1"

    cluster.wire.nodes["n2"]._methods["objects.sync"] = malformed_response
    await cluster.repair("n1", "n2")
    assert await cluster.put("n1")
