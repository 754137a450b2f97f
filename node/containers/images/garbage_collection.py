"""Removes images that a node can do without: for room, on an operator's request, and after some time.

The rule, one for all three: content in use stays. The node where an image was imported keeps it as long as it has a
name anywhere. A fetched copy may go while another node that answers has the content, too, and what a registry has can
be had again while that is allowed. Content without a name may go, but is kept for a while where nothing presses, for
jobs that wait may still mean it.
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
"""Returns the other nodes that have some content."""


class ImageGarbageCollector:
    """Decides which images one node's store may drop, and sets itself as the store's `expendable`."""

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
        self.needed: Callable[[str], bool] = lambda _digest: False
        """Whether a job is still to come that has this content, whatever its name means by now."""

    async def run(self) -> None:
        """Collect content without a name once nobody has used it for `unnamed_keep_s`; until cancelled."""
        while True:
            await trio.sleep(SWEEP_INTERVAL_S)
            await self.sweep()

    async def sweep(self) -> list[UnusedImage]:
        return await self._remove(
            [idle for idle in self._unused(self._unnamed_keep_s) if not self._is_referenced(idle.digest)]
        )

    async def prune(self, unused_for_s: float, dry_run: bool) -> list[UnusedImage]:
        """Remove all images that were unused for this time and that the cluster can do without; return them."""
        candidates = [idle for idle in self._unused(unused_for_s) if await self.expendable(idle.digest)]
        return candidates if dry_run else await self._remove(candidates)

    async def expendable(self, digest: str) -> bool:
        """Whether the cluster can do without this node's copy."""
        if not self._is_referenced(digest):
            return True
        return self._can_pull(digest) or (self._store.metadata(digest).fetched and bool(await self._holders(digest)))

    def _is_referenced(self, digest: str) -> bool:
        return self._names.is_named(digest) or self._store.is_named(digest) or self.needed(digest)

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
