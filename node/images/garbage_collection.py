"""Remove expendable images: when space is needed, when an operator prunes, and periodically.

The same rules apply in all three cases:

- Content that is in use is never removed.
- The node that imported an image retains it as long as it has a name anywhere, or a workload on any node needs it.
- A fetched copy is expendable while another reachable node has the content and is not about to remove it.
  Pruning leaves two copies of an image that a workload needs, because one host can fail.
- An image from a registry is expendable while that registry is allowed.
- Other content is expendable. The periodic sweep retains it for a while, because a finished job can be rerun.
"""

import time
from collections.abc import Awaitable, Callable, Mapping
from math import inf

import trio

from cluster.copies import COPIES
from node.base import logs
from node.images.errors import ImageError
from node.images.eviction import UnusedImage
from node.images.names import ImageNames
from node.images.store import ImageStore
from node.peers.dependents import Dependents, Findings
from scheduler.queries.dependencies import DataKind

SWEEP_INTERVAL_S = 300.0
REMOVAL_S = 60.0
"""The time within which a copy that was found expendable is removed."""

log = logs.get("images")

Holders = Callable[[str], Awaitable[Mapping[str, int]]]
"""Returns the other nodes that store a digest and will keep it."""


class ImageGarbageCollector:
    """Decides which images a node's store may remove. Installs itself as the store's `expendable` callback."""

    def __init__(
        self,
        store: ImageStore,
        names: ImageNames,
        holders: Holders,
        can_pull: Callable[[str], bool],
        dependents: Dependents,
        unnamed_keep_s: float,
    ) -> None:
        self._store = store
        self._names = names
        self._holders = holders
        self._can_pull = can_pull
        self._unnamed_keep_s = unnamed_keep_s
        store.space.expendable = self.expendable
        self._dependents = dependents
        self._removing_until_s: dict[str, float] = {}

    async def dependents(self, digest: str) -> Findings:
        """Return the workloads that need an image. They refer to its digest, even if its name has been reassigned."""
        if self._store.resolve(digest) is not None:
            pull_keys = self._store.metadata(digest).pulled
        else:
            pull_keys = ()
        registry_digests = [key.partition(" ")[0] for key in pull_keys]  # A key is "DIGEST PLATFORM".
        return await self._dependents.of(DataKind.IMAGE, digest, *registry_digests)

    async def is_needed(self, digest: str) -> bool:
        """Return whether a workload needs an image, or might because a home node does not respond."""
        findings = await self.dependents(digest)
        return bool(findings.values or findings.silent)

    def will_keep(self, digest: str) -> bool:
        """Return whether another node may rely on this node's copy in order to remove its own."""
        return self._removing_until_s.get(digest, -inf) < trio.current_time()

    async def run(self) -> None:
        """Periodically remove unnamed content that has been unused for `unnamed_keep_s`. Runs until cancelled."""
        while True:
            await trio.sleep(SWEEP_INTERVAL_S)
            await self.sweep()

    async def sweep(self) -> list[UnusedImage]:
        unused = self._unused(self._unnamed_keep_s)
        return await self._remove([idle for idle in unused if not await self._is_referenced(idle.digest)])

    async def prune(self, unused_for_s: float, dry_run: bool) -> list[UnusedImage]:
        """Remove and return all expendable images and cached layers that have been unused for `unused_for_s`."""
        pruned = []
        for idle in self._unused(unused_for_s):
            if await self.expendable(idle.digest, dry_run=dry_run, keep_second_copy=True):
                pruned += [idle] if dry_run else await self._remove([idle])
        return pruned + await self._store.blobs.trim(0, time.time() - unused_for_s, dry_run)

    async def expendable(self, digest: str, *, dry_run: bool = False, keep_second_copy: bool = False) -> bool:
        """Return whether this node's copy can be removed without loss to the cluster."""
        if self._can_pull(digest) or not await self._is_referenced(digest):
            return True
        if self._store.resolve(digest) is None or not self._store.metadata(digest).fetched:
            return False
        required_copies = COPIES if keep_second_copy and await self.is_needed(digest) else 1
        if dry_run:
            return len(await self._holders(digest)) >= required_copies
        # The intent is recorded first. Otherwise the last two nodes could each rely on the other's copy.
        now_s = trio.current_time()
        self._removing_until_s = {
            image: until_s for image, until_s in self._removing_until_s.items() if until_s > now_s
        }
        self._removing_until_s[digest] = now_s + REMOVAL_S
        has_enough = len(await self._holders(digest)) >= required_copies
        if not has_enough:
            self._removing_until_s.pop(digest, None)
        return has_enough

    async def _is_referenced(self, digest: str) -> bool:
        def is_named() -> bool:
            return self._names.is_named(digest) or self._store.is_named(digest)

        return is_named() or await self.is_needed(digest) or is_named()  # An import can finish during the query.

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
