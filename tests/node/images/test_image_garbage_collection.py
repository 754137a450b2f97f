"""Tests for image garbage collection.

A node may delete unnamed images, and cached copies that another node stores. It never deletes the last copy of a named
image.
"""

import time
from pathlib import Path

import pytest

from node.images import downloads, exchange
from node.images.errors import ImageError
from node.images.exchange import ImageExchange
from node.images.garbage_collection import ImageGarbageCollector
from node.images.store import ImageStore
from scheduler.placement.image_locality import decode, prefix
from tests.node.images.image_cluster import Cluster
from tests.waiting import next_clock_tick


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(downloads, "BACKOFF_S", 0.0)
    monkeypatch.setattr(exchange, "CALL_TIMEOUT_S", 30.0)  # The disk may be slow, but no node is down.
    cluster = Cluster(tmp_path)
    for name in ("n1", "n2"):
        await cluster.add(name)
    return cluster


def listed_images(node: ImageExchange) -> list[tuple[str, str, bool]]:
    return [(image.name, image.tag, image.fetched) for image in node.list()]


async def test_fetched_image_is_listed_under_all_its_names(cluster: Cluster) -> None:
    digest = await cluster.put("n1", "app", "1")
    await cluster.put("n1", "app", "2")
    await cluster.nodes["n2"].ensure(digest)
    assert listed_images(cluster.nodes["n2"]) == [("app", "1", True), ("app", "2", True)]
    await cluster.put("n1", "app", "2", text="other")
    assert listed_images(cluster.nodes["n2"]) == [("app", "1", True)]


async def test_prune_removes_only_unused_copies_that_another_node_stores(cluster: Cluster) -> None:
    digest = await cluster.put("n1", "app")
    await cluster.nodes["n2"].ensure(digest)
    assert await cluster.nodes["n1"].prune(0, dry_run=False) == []
    assert [idle.digest for idle in await cluster.nodes["n2"].prune(0, dry_run=True)] == [digest]
    assert listed_images(cluster.nodes["n2"]) != []
    assert await cluster.nodes["n2"].prune(60, dry_run=False) == []
    cluster.wire.cut = {"n1"}
    assert await cluster.nodes["n2"].prune(0, dry_run=False) == [], "nobody who answers has it"
    cluster.wire.cut = set()
    cluster.nodes["n2"].store.acquire(digest)
    assert await cluster.nodes["n2"].prune(0, dry_run=False) == [], "it is used"
    cluster.nodes["n2"].store.release(digest)
    assert len(await cluster.nodes["n2"].prune(0, dry_run=False)) == 1
    assert (listed_images(cluster.nodes["n1"]), listed_images(cluster.nodes["n2"])) == ([("app", "latest", False)], [])


async def test_prune_leaves_two_copies_of_a_needed_image(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async def is_needed(_collector: object, _digest: str) -> bool:
        return True

    monkeypatch.setattr(ImageGarbageCollector, "is_needed", is_needed)
    digest = await cluster.put("n1", "app")
    await cluster.add("n3")
    for name in ("n2", "n3"):
        await cluster.nodes[name].ensure(digest)
    assert [len(await node.prune(0, dry_run=False)) for node in cluster.nodes.values()] == [0, 1, 0]


async def test_removed_image_stays_while_a_home_node_is_down(cluster: Cluster) -> None:
    digest = await cluster.put("n1", "app")
    node = cluster.nodes["n1"]
    cluster.homes = ["n1", "n2", "down"]
    await node.remove("app", "latest")
    assert await node.prune(0, dry_run=False) == []
    cluster.homes = ["n1", "n2"]
    assert [idle.digest for idle in await node.prune(0, dry_run=False)] == [digest]


async def test_importing_fetched_image_protects_it_from_pruning(cluster: Cluster, tmp_path: Path) -> None:
    digest = await cluster.put("n1", "app")
    await cluster.nodes["n2"].ensure(digest)
    await cluster.put("n2", "mine")
    assert await cluster.nodes["n2"].prune(0, dry_run=False) == []
    again = await ImageStore.open(tmp_path / "n2/images")
    assert not again.metadata(digest).fetched


async def test_unnamed_image_is_collected_after_delay_or_pruned_immediately(cluster: Cluster) -> None:
    node = cluster.nodes["n1"]
    old = await cluster.put("n1", "app")
    await cluster.put("n1", "app", text="new")
    assert [(image.name, image.digest == old) for image in node.list()] == [("app", False), ("", True)]
    assert await node.garbage_collector.sweep() == [], "a waiting job may still mean it"
    node.store._uses.set_last_used(old, time.time() - 2 * 86_400)
    assert [idle.digest for idle in await node.garbage_collector.sweep()] == [old]
    middle = await cluster.put("n1", "app", text="newer still")
    await cluster.put("n2", "app", text="given elsewhere")
    assert len(await node.prune(0, dry_run=False)) == 2
    assert node.store.resolve(middle) is None
    assert node.list() == []


async def test_fetch_frees_space_by_evicting_cached_copies(cluster: Cluster) -> None:
    small = await cluster.add("n3", disk_bytes_max=2_500)
    digests = [await cluster.put("n1", f"app{number}", text=str(number)) for number in range(4)]
    for digest in digests:
        await small.ensure(digest)
        next_clock_tick()
    assert [image.name for image in small.list()] == ["app2", "app3"]
    imported = [await cluster.put("n3", f"own{number}", text=f"own {number}") for number in range(2)]
    with pytest.raises(ImageError, match="Not enough space"):
        await small.ensure(digests[0])
    assert {image.digest for image in small.list()} == set(imported)


async def test_image_stack_is_acquired_completely_or_not_at_all(cluster: Cluster) -> None:
    digests = [await cluster.put("n1", name, text=name) for name in ("app", "jdk", "base")]
    assert await cluster.nodes["n2"].digest_of("app;jdk;base") == ";".join(digests)
    node = cluster.nodes["n2"]
    await node.acquire(digests, "7.0.1")
    assert [node.store.users(digest) for digest in digests] == [["7.0.1"]] * 3
    assert node.stack(digests).roots == tuple(node.store.rootfs(digest) for digest in digests)
    for digest in digests:
        node.store.release(digest, "7.0.1")
    with pytest.raises(ImageError, match="not available on any reachable node"):
        await node.acquire([*digests, "sha256:" + "0" * 64], "7.0.1")
    assert [node.store.users(digest) for digest in digests] == [[]] * 3


async def test_image_being_fetched_is_listed_with_progress(cluster: Cluster) -> None:
    digest = await cluster.put("n1", "app", text="x" * 100_000)
    node = cluster.nodes["n2"]
    seen = []
    stream = node._stream

    async def slow(*args: object, **more: object):  # type: ignore[no-untyped-def]
        seen.append([(image.name, image.percent) for image in node.list()])
        async for chunk in stream(*args, **more):  # type: ignore[arg-type]
            yield chunk[:60_000]
            seen.append([(image.name, image.percent) for image in node.list()])
            yield chunk[60_000:]

    node._stream = slow  # type: ignore[method-assign, assignment]
    await node.ensure(digest)
    assert [transfers[0][0] for transfers in seen] == ["app", "app"]
    assert seen[0][0][1] == 0
    assert 50 <= seen[1][0][1] <= 60
    assert [(image.name, image.percent) for image in node.list()] == [("app", 100)]


async def test_all_but_the_newest_tags_of_an_image_name_are_outdated(cluster: Cluster) -> None:
    for tag in ("3", "1", "2"):
        await cluster.put("n1", "app", tag, text=tag)
        next_clock_tick()
    await cluster.put("n1", "other")
    assert cluster.nodes["n2"].outdated_names(1) == ["app:1", "app:3"]
    assert cluster.nodes["n2"].outdated_names(3) == []


async def test_node_announces_its_images_when_they_change(cluster: Cluster) -> None:
    announcements: list[frozenset[bytes]] = []
    node = cluster.nodes["n2"]
    node.announce(lambda value: announcements.append(decode(value)))
    digest = await cluster.put("n1", "app")
    await node.ensure(digest)
    await node.prune(0, dry_run=False)
    assert announcements == [frozenset(), frozenset((prefix(digest),)), frozenset()]
