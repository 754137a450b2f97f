"""Cache extracted uploads, so that a node extracts each once and its tasks share it as a read-only layer.

The index is in memory. An agent never reuses the layers of its predecessor, because their files are not synced to the
disk. It deletes them when the tasks that may have mounted them have finished.
"""

import os
import shutil
from collections.abc import Awaitable, Callable, Collection, Mapping
from pathlib import Path
from typing import NamedTuple

import trio

from fofoca.archives import DIGEST_PREFIX
from node.base import logs
from node.base.keyed_locks import KeyedLocks
from node.files.store import FileStore
from node.host.disk_usage import usage_by_directory
from node.host.mounts.layered_directory import unsupported_reason

log = logs.get("files")


class LayerKey(NamedTuple):
    """An owner's archive, and the host (uid, gid) of its extracted files. None stands for the agent's own."""

    owner: str
    digest: str
    ids: tuple[int, int] | None


class _Layer(NamedTuple):
    path: Path
    size_bytes: int


class LayerCache:
    """One node's extracted uploads. Unused layers are deleted, oldest first, while all layers exceed `bytes_max`."""

    def __init__(self, root: Path, store: FileStore, bytes_max: int) -> None:
        self._root = root
        self._store = store
        self._bytes_max = bytes_max
        self._is_supported: bool | None = None
        self._layers: dict[LayerKey, _Layer] = {}
        """The layers in order of their last use."""
        self._inherited: set[Path] = set()
        self._users: dict[str, Collection[str]] = {}
        """The digests that each container may have mounted."""
        self._locks = KeyedLocks()

    async def is_available(self) -> bool:
        """Return whether tasks can share layers on this node."""
        if not self._bytes_max:
            return False
        if self._is_supported is None:
            self._root.mkdir(mode=0o700, exist_ok=True)
            reason = await trio.to_thread.run_sync(unsupported_reason, self._root)
            if reason:
                log.info("each task gets its own copy of its uploads", why=reason)
            self._is_supported = not reason
        return self._is_supported

    async def acquire(self, container: str, key: LayerKey, extract: Callable[[Path], Awaitable[None]]) -> Path:
        """Return a layer, which is not deleted before `release`. `extract` fills a new layer's directory."""
        self._users[container] = {*self._users.get(container, ()), key.digest}
        async with self._locks.acquire(repr(key)):
            layer = self._layers.pop(key, None) or await self._create(key, extract)
            self._layers[key] = layer
        await self._trim()
        return layer.path

    async def _create(self, key: LayerKey, extract: Callable[[Path], Awaitable[None]]) -> _Layer:
        path = self._root / f"{key.digest.removeprefix(DIGEST_PREFIX)}.{os.urandom(4).hex()}"
        try:
            await extract(path)
            sizes = await usage_by_directory(path, depth=0)
            return _Layer(path, sum(sizes.values()))
        except BaseException:
            await _delete(path)
            raise

    async def release(self, container: str) -> None:
        """Record that a container no longer uses its layers."""
        self._users.pop(container, None)
        await self._trim()

    async def recover(self, uploads: Mapping[str, Collection[str]]) -> None:
        """Delete the previous agent's layers, except for those of the uploads of the given containers."""
        self._users |= uploads
        self._inherited = set(self._root.glob("*")) - {layer.path for layer in self._layers.values()}
        await self._trim()

    async def _trim(self) -> None:
        if not (self._layers or self._inherited):
            return
        used_digests = {digest for digests in self._users.values() for digest in digests}
        paths_to_delete = {path for path in self._inherited if DIGEST_PREFIX + path.stem not in used_digests}
        self._inherited -= paths_to_delete
        excess_bytes = sum(layer.size_bytes for layer in self._layers.values()) - self._bytes_max
        is_disk_low = not self._store.has_space()
        unused_keys = [key for key in self._layers if key.digest not in used_digests]
        for key in unused_keys:
            if excess_bytes > 0 or is_disk_low or self._store.size(key.owner, key.digest) is None:
                layer = self._layers.pop(key)
                excess_bytes -= layer.size_bytes
                paths_to_delete.add(layer.path)
        for path in paths_to_delete:
            await _delete(path)


async def _delete(path: Path) -> None:
    with trio.CancelScope(shield=True):
        try:
            await trio.to_thread.run_sync(shutil.rmtree, path)
        except (OSError, RecursionError) as error:
            log.warning("cannot remove an extracted upload", path=str(path), why=str(error))
