"""Pull an image from its registry once for the whole cluster. One node pulls it, and the others copy it from that node.

When a job is accepted, its image is pinned to the registry's digest as `NAME[:TAG]@sha256:DIGEST`. A node that needs
the image sends its request to the node that ranks highest for the digest under rendezvous hashing, so concurrent
requests share one pull. If that node cannot pull the image, the next one is tried. The pull runs in the background, and
the image's name is replicated once it is stored.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec
import trio

from node.base import logs
from node.base.errors import Busy, PeerError
from node.images.archive import platforms
from node.images.errors import FetchInterrupted, ImageError
from node.images.reference import Origin, origin_of, parse_image_name, split_pin
from node.images.registry.client import LOOKUP_TIMEOUT_S, UNREACHABLE_CACHE_S, RegistryClient, retry_while_busy
from node.images.registry.download import ImageDownload
from node.images.registry.errors import RegistryRefused, RegistryUnavailable
from node.images.store import Image, ImageStore
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from scheduler.sites.rendezvous import rendezvous_choice

POLL_S = 1.0
CALL_TIMEOUT_S = 20.0
PULLERS_MAX = 3
PULLS_AT_ONCE_MAX = 3
CONFIG_BYTES_MAX = 4 << 20
WAIT_S_MAX = 900.0
"""How long a pull waits without progress for a registry that is throttling or temporarily unavailable."""
RESOLVE_TIMEOUT_S = 25.0
"""The time for a whole tag lookup, including mirrors and credential helpers."""
VOLUMES_TIMEOUT_S = 2 * LOOKUP_TIMEOUT_S
RESOLVED_TTL_S = 5.0
"""How long a resolved tag is cached, as jobs are often submitted many at a time."""

log = logs.get("registries")

PublishName = Callable[[Image, str, str], Awaitable[None]]
"""Publishes an image's NAME:TAG and its registry digest to the cluster."""


class _PullRequest(msgspec.Struct, frozen=True, array_like=True):
    reference: str
    platform: str


class PullState(msgspec.Struct, frozen=True, array_like=True):
    """The state of a pull.

    `digest` is set once the content is stored. `refused` means that the pull would fail on other nodes too.
    """

    digest: str = ""
    size_bytes: int = 0
    stop_signal: str = ""
    progress: str = ""
    failure: str = ""
    refused: bool = False


METHOD = Method("image.pull", msgpack(_PullRequest), msgpack(PullState))


class _Pull:
    """A pull in progress on this node."""

    def __init__(self, download: ImageDownload) -> None:
        self.download = download
        self.finished = trio.Event()
        self.state = PullState()


@dataclass(eq=False)
class ClusterPulls:
    """Runs this node's pulls and requests pulls from other nodes. Pulls progress only while `run` is running."""

    store: ImageStore
    client: RegistryClient
    peers: Peers
    alive: Callable[[], Sequence[str]]
    publish_name: PublishName

    def __post_init__(self) -> None:
        self._pulls: dict[str, _Pull] = {}
        self._resolved: dict[str, tuple[str, float]] = {}
        self._failures: dict[Origin, tuple[str, float]] = {}
        self._progress: dict[str, str] = {}
        self._limiter = trio.CapacityLimiter(PULLS_AT_ONCE_MAX)
        self._send, self._receive = trio.open_memory_channel[tuple[str, _Pull]](1_000)
        self.peers.register(METHOD, self._on_pull)

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                async for reference, pull in self._receive:
                    nursery.start_soon(self._run_pull, reference, pull)
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
                await self.client.close()

    def is_allowed(self, name: str) -> bool:
        return self.client.is_allowed(origin_of(name))

    async def pin(self, name: str, tag: str, *, fresh: bool = False) -> str:
        """Return a tag's NAME:TAG@DIGEST. `fresh` skips the cache. Raises RegistryRefused or RegistryUnavailable."""
        key = f"{name}:{tag}"
        digest, until_s = self._resolved.get(key, ("", 0.0))
        if fresh or until_s < trio.current_time():
            digest = await self._resolve(origin_of(name), tag)
            now = trio.current_time()
            self._resolved = {cached_key: value for cached_key, value in self._resolved.items() if value[1] >= now}
            self._resolved[key] = digest, now + RESOLVED_TTL_S
        return f"{key}@{digest}"

    async def _resolve(self, origin: Origin, tag: str) -> str:
        """Resolve a tag. A failure is cached for its repository, so that it does not delay each submission."""
        failure, until_s = self._failures.get(origin, ("", 0.0))
        if until_s > trio.current_time():
            raise RegistryUnavailable(failure)
        failure = f"Registry {origin.host} did not respond within {RESOLVE_TIMEOUT_S:g} s{self.client.node_suffix}."
        try:
            with trio.move_on_after(RESOLVE_TIMEOUT_S):
                return await retry_while_busy(partial(self.client.digest, origin, tag), LOOKUP_TIMEOUT_S)
        except FetchInterrupted as error:
            failure = str(error)
        now_s = trio.current_time()
        self._failures = {key: (text, end_s) for key, (text, end_s) in self._failures.items() if end_s > now_s}
        self._failures[origin] = failure, now_s + UNREACHABLE_CACHE_S
        raise RegistryUnavailable(failure)

    async def volumes(self, reference: str) -> tuple[str, ...]:
        """Return the `VOLUME` paths of NAME[:TAG]@DIGEST without pulling its layers. Raises ImageError or OSError."""
        download = self._download(reference, CONFIG_BYTES_MAX)
        with trio.move_on_after(VOLUMES_TIMEOUT_S), self.store.blobs.protect(download.digests):
            return await retry_while_busy(download.volumes, LOOKUP_TIMEOUT_S)
        raise RegistryUnavailable(f"The registry did not respond within {VOLUMES_TIMEOUT_S:g} s.")

    def progress(self, reference: str) -> str:
        return self._progress.get(reference, "")

    async def wait_for(self, reference: str) -> PullState:
        """Wait until some node has pulled the image, and return the final state. Raises ImageError on failure."""
        failure: Exception = ImageError(f"No node can pull image {reference}.")
        candidates = [self.peers.name, *self.alive()]
        try:
            for _ in range(min(PULLERS_MAX, len(candidates))):
                node = rendezvous_choice(reference.rpartition("@")[2], candidates)
                candidates.remove(node)
                try:
                    return await self._pull_on(node, reference)
                except (PeerError, Busy, FetchInterrupted) as error:
                    failure = error
                    log.info("node failed to pull an image", image=reference, node=node, why=str(error))
        finally:
            self._progress.pop(reference, None)
        raise failure if isinstance(failure, ImageError) else FetchInterrupted(str(failure))

    async def _pull_on(self, node: str, reference: str) -> PullState:
        request = _PullRequest(reference, str(platforms.host_platform()))
        while True:
            if node == self.peers.name:
                state = await self._poll(reference)
            else:
                state = await self.peers.call(node, METHOD, request, CALL_TIMEOUT_S)
            if state.failure:
                error_type = ImageError if state.refused else FetchInterrupted
                raise error_type(state.failure)
            if state.digest:
                return state
            self._progress[reference] = f"{state.progress} (on {node})" if node != self.peers.name else state.progress

    async def _on_pull(self, sender: str, request: _PullRequest) -> PullState:
        if request.platform != str(platforms.host_platform()):
            return PullState(failure=f"Node {self.peers.name} runs a different platform.")
        return await self._poll(request.reference)

    async def _poll(self, reference: str) -> PullState:
        """Start a local pull if necessary, wait up to `POLL_S`, and return its state."""
        key = pull_key(reference)
        local_image = self.store.pulled(key)
        if local_image is not None:
            await trio.lowlevel.checkpoint()
            return PullState(local_image.digest, local_image.size_bytes, local_image.stop_signal)
        pull = self._pulls.get(key)
        if pull is None:
            pull = self._pulls[key] = _Pull(self._download(reference, self.store.pull_bytes_max))
            await self._send.send((reference, pull))
        with trio.move_on_after(POLL_S):
            await pull.finished.wait()
            return pull.state
        received_bytes, total_bytes = pull.download.progress
        percent_text = f": {min(99, 100 * received_bytes // total_bytes)} %" if total_bytes else ""
        return PullState(progress=f"pulling image {split_pin(reference)[0]}{percent_text}")

    def _download(self, reference: str, bytes_max: int) -> ImageDownload:
        name, digest = split_pin(reference)
        origin = origin_of(parse_image_name(name).name)
        return ImageDownload(self.client, origin, digest, self.store.blobs, bytes_max)

    async def _run_pull(self, reference: str, pull: _Pull) -> None:
        key = pull_key(reference)
        try:
            with self.store.blobs.protect(pull.download.digests):
                attempt = partial(self._pull, reference, key, pull)
                pull.state = await retry_while_busy(attempt, WAIT_S_MAX, lambda: pull.download.progress)
            await self.store.trim_blobs()
        except ImageError as error:
            refused = isinstance(error, RegistryRefused) or not isinstance(error, FetchInterrupted)
            pull.state = PullState(failure=str(error), refused=refused)
            log.warning("cannot pull an image", image=reference, why=str(error))
        except OSError as error:
            pull.state = PullState(failure=f"Cannot pull image {reference}: {error.strerror}.")
            log.warning("cannot pull an image", image=reference, why=str(error))
        finally:
            del self._pulls[key]
            pull.finished.set()

    async def _pull(self, reference: str, key: str, pull: _Pull) -> PullState:
        """Make one attempt. Between attempts, a pull holds no slot and no layer, because other pulls need them."""
        async with self._limiter:
            log.info("pulling image", image=reference)
            config, layers = await pull.download.run(self.store.free_space)
            image = await self.store.import_pulled(key, config, layers)
        name, registry_digest = split_pin(reference)
        has_tag = ":" in name.rpartition("/")[2]
        if has_tag:
            await self.publish_name(image, str(parse_image_name(name)), registry_digest)
        return PullState(image.digest, image.size_bytes, image.stop_signal)


def pull_key(reference: str) -> str:
    """Return the store's key for a pulled image. It includes the platform because one digest may cover several."""
    return f"{reference.rpartition('@')[2]} {platforms.host_platform()}"
