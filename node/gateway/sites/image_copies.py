"""Copy the images of running sites to a second node, so that losing one host does not lose a site permanently.

Normally only nodes that run an image have it, so a site's image may be on a single node. The controller of an awake
site therefore makes one more node fetch it. Rendezvous hashing on the image chooses that node, so each image goes to
few nodes.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable

import trio

from node.base import logs
from node.base.errors import NodeError
from node.gateway.sites import calls
from node.images.errors import ImageError
from node.images.reference import split_stack
from node.peers.rpc import Peers
from scheduler.sites.rendezvous import rendezvous_choice

CALL_TIMEOUT_S = 5.0
SEEN_MAX = 1_000

log = logs.get("sites")


class ImageCopies:
    """Requests image copies from other nodes, and fetches the copies that they request, one at a time.

    `fetch` downloads an image by digest unless it is already stored. It raises ImageError on failure. `node` is the
    name of this node.
    """

    def __init__(
        self,
        peers: Peers,
        controllers: Callable[[], list[str]],
        fetch: Callable[[str], Awaitable[object]],
        nursery: trio.Nursery,
        node: str = "",
    ) -> None:
        self._node = node
        self._peers = peers
        self._controllers = controllers
        self._fetch = fetch
        self._nursery = nursery
        self._one_by_one = trio.CapacityLimiter(1)
        self._seen: OrderedDict[tuple[str, str], None] = OrderedDict()
        peers.register(calls.COPY, self._on_copy)

    def ensure_copy(self, image: str, node: str) -> None:
        """Make a node other than `node` fetch a site's image stack. The request is sent in the background."""
        others = [each for each in self._controllers() if each != node]
        if not image or not others:
            return
        copy_key = image, rendezvous_choice(image, others)
        if copy_key in self._seen:
            return
        self._seen[copy_key] = None
        if len(self._seen) > SEEN_MAX:
            self._seen.popitem(last=False)
        self._nursery.start_soon(self.request_copy, *copy_key)

    async def request_copy(self, image: str, node: str) -> None:
        """Make a node, which can be this one, fetch an image stack in the background. A failure is only logged."""
        try:
            if node == self._node:
                self._nursery.start_soon(self._fetch_all, tuple(split_stack(image)))
            else:
                await self._peers.call(node, calls.COPY, split_stack(image), CALL_TIMEOUT_S)
        except NodeError as error:
            self._seen.pop((image, node), None)
            log.debug("cannot request an image copy from a node", node=node, why=str(error))

    async def _on_copy(self, controller: str, digests: tuple[str, ...]) -> None:
        self._nursery.start_soon(self._fetch_all, digests)

    async def _fetch_all(self, digests: tuple[str, ...]) -> None:
        async with self._one_by_one:
            for digest in digests:
                try:
                    await self._fetch(digest)
                except (ImageError, NodeError, OSError) as error:
                    log.warning("cannot fetch a second copy of an image", image=digest, why=str(error))
