"""Pulls an image from its registry once for the whole cluster: one node pulls, the others copy from it.

A job's image is `NAME[:TAG]@sha256:DIGEST`, the registry's digest, from the moment that the job is taken. A node that
needs it asks the node that ranks highest for that digest (rendezvous hashing), so that many nodes at once share one
pull. If that node can't pull it, the next one is asked. The pull goes on in the background, and the image is named in
the cluster once it is stored.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import msgspec
import trio

from node.base import logs
from node.base.errors import Busy, PeerError
from node.containers.images.archive import platforms
from node.containers.images.errors import FetchInterrupted, ImageError
from node.containers.images.reference import Origin, origin_of, parse_image_name, split_pin
from node.containers.images.registry.client import RegistryClient
from node.containers.images.registry.download import ImageDownload
from node.containers.images.registry.errors import RegistryRefused, RegistryUnavailable
from node.containers.images.store import Image, ImageStore
from node.peers.rpc import Peers
from scheduler.sites.rendezvous import rendezvous_choice

METHOD = "image.pull"
POLL_S, CALL_TIMEOUT_S = 1.0, 20.0
PULLERS_MAX = 3
PULLS_AT_ONCE_MAX = 3
RESOLVE_PATIENCE_S = 5.0
RESOLVED_KEEP_S = 5.0
"""How long a resolved tag is cached, as jobs are often submitted many at a time."""
AWAY_S = 15.0
"""So long a registry that did not answer is not asked for tags."""

log = logs.get("registries")

Named = Callable[[Image, str, str], Awaitable[None]]
"""Tells the cluster an image's NAME:TAG, and the digest that its registry has for it."""


class _Asked(msgspec.Struct, frozen=True, array_like=True):
    reference: str
    platform: str


class PullState(msgspec.Struct, frozen=True, array_like=True):
    """How a pull stands: `digest` is the stored content's; `refused`: no other node would fare better."""

    digest: str = ""
    size_bytes: int = 0
    stop_signal: str = ""
    doing: str = ""
    trouble: str = ""
    refused: bool = False


_decode_asked = msgspec.msgpack.Decoder(_Asked).decode
_decode_state = msgspec.msgpack.Decoder(PullState).decode


class _Pull:
    """One pull on this node, and the callers that wait for it."""

    def __init__(self, download: ImageDownload) -> None:
        self.download = download
        self.ended = trio.Event()
        self.state = PullState()


class ClusterPulls:
    """What one node pulls, and has others pull. `run` must be running for anything to come."""

    def __init__(
        self, store: ImageStore, client: RegistryClient, peers: Peers, alive: Callable[[], Sequence[str]], named: Named
    ) -> None:
        self._store = store
        self._client = client
        self._peers = peers
        self._alive = alive
        self._named = named
        self._pulls: dict[str, _Pull] = {}
        self._resolved: dict[str, tuple[str, float]] = {}
        self._away: dict[str, tuple[str, float]] = {}
        self._doing: dict[str, str] = {}
        self._limiter = trio.CapacityLimiter(PULLS_AT_ONCE_MAX)
        self._send, self._receive = trio.open_memory_channel[tuple[str, _Pull]](1_000)
        peers.register(METHOD, self._on_pull)

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                async for reference, pull in self._receive:
                    nursery.start_soon(self._carry_out, reference, pull)
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
                await self._client.close()

    def is_allowed(self, name: str) -> bool:
        return self._client.is_allowed(origin_of(name))

    async def pin(self, name: str, tag: str) -> str:
        """Return NAME:TAG@DIGEST with what the tag means at the registry now; RegistryRefused, RegistryUnavailable."""
        key = f"{name}:{tag}"
        digest, until_s = self._resolved.get(key, ("", 0.0))
        if until_s < trio.current_time():
            digest = await self._resolve(origin_of(name), tag)
            now = trio.current_time()
            self._resolved = {each: value for each, value in self._resolved.items() if value[1] >= now}
            self._resolved[key] = digest, now + RESOLVED_KEEP_S
        return f"{key}@{digest}"

    async def _resolve(self, origin: Origin, tag: str) -> str:
        """Ask with a short time limit, and not at all for a while after a failure: a registry that is away must not
        hold up submissions.
        """
        trouble, until_s = self._away.get(origin.host, ("", 0.0))
        if until_s > trio.current_time():
            raise RegistryUnavailable(trouble)
        trouble = f"Registry {origin.host} did not respond within {RESOLVE_PATIENCE_S:g} s{self._client.asker}."
        try:
            with trio.move_on_after(RESOLVE_PATIENCE_S):
                return await self._client.digest(origin, tag, RESOLVE_PATIENCE_S)
        except FetchInterrupted as error:
            trouble = str(error)
        self._away[origin.host] = trouble, trio.current_time() + AWAY_S
        raise RegistryUnavailable(trouble)

    def progress(self, reference: str) -> str:
        return self._doing.get(reference, "")

    async def wait_for(self, reference: str) -> PullState:
        """Have an image pulled, unless it was; return what it is. Raises ImageError."""
        trouble: Exception = ImageError(f"No node can pull image {reference}.")
        left = [self._peers.name, *self._alive()]
        try:
            for _ in range(min(PULLERS_MAX, len(left))):
                node = rendezvous_choice(reference.rpartition("@")[2], left)
                left.remove(node)
                try:
                    return await self._pulled_at(node, reference)
                except (PeerError, Busy, FetchInterrupted) as error:
                    trouble = error
                    log.info("node failed to pull an image", image=reference, node=node, why=str(error))
        finally:
            self._doing.pop(reference, None)
        raise trouble if isinstance(trouble, ImageError) else FetchInterrupted(str(trouble))

    async def _pulled_at(self, node: str, reference: str) -> PullState:
        asked = _Asked(reference, str(platforms.here()))
        while True:
            if node == self._peers.name:
                state = await self._poll(reference)
            else:
                answer = await self._peers.call(node, METHOD, msgspec.msgpack.encode(asked), CALL_TIMEOUT_S)
                state = _decode_state(answer)
            if state.trouble:
                raise (ImageError if state.refused else FetchInterrupted)(state.trouble)
            if state.digest:
                return state
            self._doing[reference] = f"{state.doing} (on {node})" if node != self._peers.name else state.doing

    async def _on_pull(self, sender: str, payload: bytes) -> bytes:
        asked = _decode_asked(payload)
        if asked.platform != str(platforms.here()):
            return msgspec.msgpack.encode(PullState(trouble=f"Node {self._peers.name} runs a different platform."))
        return msgspec.msgpack.encode(await self._poll(asked.reference))

    async def _poll(self, reference: str) -> PullState:
        """Return how a pull on this node stands after a moment at most; one that is needed is begun."""
        key = pull_key(reference)
        if (here := self._store.pulled(key)) is not None:
            await trio.lowlevel.checkpoint()
            return PullState(here.digest, here.size_bytes, here.stop_signal)
        pull = self._pulls.get(key)
        if pull is None:
            pull = self._pulls[key] = _Pull(self._download(reference, key))
            await self._send.send((reference, pull))
        with trio.move_on_after(POLL_S):
            await pull.ended.wait()
            return pull.state
        here_bytes, total_bytes = pull.download.progress
        share = f": {min(99, 100 * here_bytes // total_bytes)} %" if total_bytes else ""
        return PullState(doing=f"pulling image {split_pin(reference)[0]}{share}")

    def _download(self, reference: str, key: str) -> ImageDownload:
        name, digest = split_pin(reference)
        origin = origin_of(parse_image_name(name).name)
        return ImageDownload(self._client, origin, digest, self._store.pull_folder(key), self._store.pull_bytes_max)

    async def _carry_out(self, reference: str, pull: _Pull) -> None:
        key = pull_key(reference)
        try:
            async with self._limiter:
                pull.state = await self._pull(reference, key, pull)
        except ImageError as error:
            refused = isinstance(error, RegistryRefused) or not isinstance(error, FetchInterrupted)
            pull.state = PullState(trouble=str(error), refused=refused)
            log.warning("cannot pull an image", image=reference, why=str(error))
        except OSError as error:
            pull.state = PullState(trouble=f"Cannot pull image {reference}: {error.strerror}.")
            log.warning("cannot pull an image", image=reference, why=str(error))
        finally:
            del self._pulls[key]
            pull.ended.set()

    async def _pull(self, reference: str, key: str, pull: _Pull) -> PullState:
        log.info("pulling image", image=reference)
        config, layers = await pull.download.run(self._store.make_room)
        image = await self._store.import_pulled(key, config, layers)
        name = split_pin(reference)[0]
        if ":" in name.rpartition("/")[2]:
            await self._named(image, str(parse_image_name(name)), reference.rpartition("@")[2])
        return PullState(image.digest, image.size_bytes, image.stop_signal)


def pull_key(reference: str) -> str:
    """Return by what a store knows an image that was pulled: one digest may stand for several platforms."""
    return f"{reference.rpartition('@')[2]} {platforms.here()}"
