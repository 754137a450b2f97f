"""Fetch the image of a service's new version on the nodes that still run an old instance.

The controller does not stop such an instance before its node has the image (see `scheduler.services.controller`).
"""

from collections.abc import Awaitable, Callable

import trio

from node.base import logs
from node.base.errors import NodeError

RETRY_S = 10.0

log = logs.get("images")


class ImagePrefetcher:
    """Fetches images in the background. `upcoming` returns the digests that a service will need on this node."""

    def __init__(
        self, upcoming: Callable[[str], list[str]], fetch: Callable[[str], Awaitable[object]], nursery: trio.Nursery
    ) -> None:
        self._upcoming = upcoming
        self._fetch = fetch
        self._nursery = nursery
        self._active: set[tuple[str, str]] = set()

    def changed(self, key: str) -> None:
        """Start fetching the images that the service with this key needs next."""
        for digest in self._upcoming(key):
            if (key, digest) not in self._active:
                self._active.add((key, digest))
                self._nursery.start_soon(self._fetch_while_needed, key, digest)

    async def _fetch_while_needed(self, key: str, digest: str) -> None:
        while digest in self._upcoming(key):
            try:
                await self._fetch(digest)
            except (NodeError, OSError) as error:
                log.warning("cannot fetch the image of a service's new version", service=key, why=str(error))
            await trio.sleep(RETRY_S)
        self._active.discard((key, digest))
