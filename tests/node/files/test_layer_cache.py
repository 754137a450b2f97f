"""An upload is extracted once, and the cache deletes only layers that no task uses."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from node.files.layers import LayerCache, LayerKey
from node.files.store import FileStore

LAYER_BYTES = 100_000


async def upload(store: FileStore, content: bytes, owner: str = "ana") -> LayerKey:
    async def chunks() -> AsyncIterator[bytes]:
        await trio.lowlevel.checkpoint()
        yield content

    return LayerKey(owner, await store.add(owner, chunks()), None)


async def extract(directory: Path) -> None:
    await trio.Path(directory).mkdir(parents=True)
    await trio.Path(directory, "file").write_bytes(b"x" * LAYER_BYTES)


@pytest.fixture
def store(tmp_path: Path) -> FileStore:
    return FileStore(tmp_path / "files", 1 << 20, 3600)


def cache_of(tmp_path: Path, store: FileStore) -> LayerCache:
    """Return a cache that has capacity for one layer."""
    return LayerCache(tmp_path / "extracted", store, 3 * LAYER_BYTES // 2)


async def test_tasks_of_one_owner_share_a_layer(tmp_path: Path, store: FileStore) -> None:
    cache = cache_of(tmp_path, store)
    key = await upload(store, b"a")
    paths = set[Path]()

    async def acquire(container: str) -> None:
        paths.add(await cache.acquire(container, key, extract))

    async with trio.open_nursery() as nursery:
        for container in "123":
            nursery.start_soon(acquire, container)
    assert len(paths) == 1
    assert await cache.acquire("4", await upload(store, b"a", "ben"), extract) not in paths


async def test_only_unused_layers_are_evicted(tmp_path: Path, store: FileStore) -> None:
    cache = cache_of(tmp_path, store)
    keys = [await upload(store, content) for content in (b"a", b"b")]
    first, second = [await cache.acquire(key.digest, key, extract) for key in keys]
    assert (first.exists(), second.exists()) == (True, True)
    for key in keys:
        await cache.release(key.digest)
    assert (first.exists(), second.exists()) == (False, True)
    store.remove("ana", keys[1].digest)
    await cache.release("another task")
    assert not second.exists()


async def test_next_agent_retains_a_layer_only_for_its_running_task(tmp_path: Path, store: FileStore) -> None:
    old = cache_of(tmp_path, store)
    keys = [await upload(store, content) for content in (b"a", b"b")]
    used, unused = [await old.acquire("1", key, extract) for key in keys]
    cache = cache_of(tmp_path, store)
    await cache.recover({"1": [keys[0].digest]})
    assert (used.exists(), unused.exists()) == (True, False)
    await cache.release("1")
    assert not used.exists()
