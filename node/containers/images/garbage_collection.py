"""Remove expendable images: when space is needed, when an operator prunes, and periodically.

The same rules apply in all three cases:

- Content that is in use is never removed.
- The node that imported an image retains it as long as it has a name anywhere.
- A fetched copy is expendable while another reachable node has the content.
- An image from a registry is expendable while that registry is allowed.
- Unnamed content is expendable, but the periodic sweep retains it for a while because pending jobs may still refer to
  it.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping

import trio

from node.base import logs
from node.containers.images.errors import ImageError
from node.containers.images.eviction import UnusedImage
from node.containers.images.names import ImageNames
from node.containers.images.store import ImageStore

SWEEP_INTERVAL_S = 300.0

log = logs.get("images")

Holders = Callable[[str], Awaitable[Mapping[str, int]]]
"""Returns the other nodes that store a digest."""


class ImageGarbageCollector:
    """Decides which images a node's store may remove. Installs itself as the store's `expendable` callback."""

    def __init__(
        self,
        store: ImageStore,
        names: ImageNames,
        holders: Holders,
        can_pull: Callable[[str], bool],
        unnamed_keep_s: float,
    ) -> None:
        self._store = store
        self._names = names
        self._holders = holders
        self._can_pull = can_pull
        self._unnamed_keep_s = unnamed_keep_s
        store.space.expendable = self.expendable
        self._is_needed: Callable[[str], bool] = lambda _digest: False
        """Returns whether a future job refers to this digest, even if the name has since been reassigned."""

    def protect(self, is_needed: Callable[[str], bool]) -> None:
        """Keep the images whose digest `is_needed` accepts. The scheduler provides it once it has started."""
        self._is_needed = is_needed

    async def run(self) -> None:
        """Periodically remove unnamed content that has been unused for `unnamed_keep_s`. Runs until cancelled."""
        while True:
            await trio.sleep(SWEEP_INTERVAL_S)
            await self.sweep()

    async def sweep(self) -> list[UnusedImage]:
        return await self._remove(
            [idle for idle in self._unused(self._unnamed_keep_s) if not self._is_referenced(idle.digest)]
        )

    async def prune(self, unused_for_s: float, dry_run: bool) -> list[UnusedImage]:
        """Remove and return all expendable images that have been unused for `unused_for_s`."""
        candidates = [idle for idle in self._unused(unused_for_s) if await self.expendable(idle.digest)]
        return candidates if dry_run else await self._remove(candidates)

    async def expendable(self, digest: str) -> bool:
        """Return whether this node's copy can be removed without loss to the cluster."""
        if not self._is_referenced(digest):
            return True
        return self._can_pull(digest) or (self._store.metadata(digest).fetched and bool(await self._holders(digest)))

    def _is_referenced(self, digest: str) -> bool:
        return self._names.is_named(digest) or self._store.is_named(digest) or self._is_needed(digest)

    def _unused(self, for_s: float) -> list[UnusedImage]:
        return [idle for idle in self._store.idle() if idle.last_used_unix_s <= time.time() - for_s]

    async def _remove(self, candidates: list[UnusedImage]) -> list[UnusedImage]:
        removed = []
        for idle in candidates:
            try:
                if await self._store.remove_idle(idle.digest):
                    removed.append(idle)
            except ImageError as error:
                log.warning("cannot remove an unused image", digest=idle.digest, why=str(error))
        if removed:
            size_bytes = sum(idle.size_bytes for idle in removed)
            log.info("removed unused images", count=len(removed), size_bytes=size_bytes)
        return removed
