"""Share images between nodes: resolve names, locate content and fetch it.

A name assigned on one node is replicated to all other nodes immediately, and later to each node that joins, so a job
can use it anywhere. Content is transferred only when a container needs it, and the store verifies its digest.
"""

import random
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, aclosing
from dataclasses import replace
from functools import partial
from itertools import cycle
from pathlib import Path

from cluster.store.replica import next_version
from node.base import logs
from node.base.errors import Conflict, NodeError, NotFound, UnknownImage
from node.config.sections import ImagesSection
from node.images.build import BuildRequest
from node.images.config import EMPTY
from node.images.errors import ImageError, ImageUnreachable
from node.images.eviction import UnusedImage
from node.images.garbage_collection import ImageGarbageCollector
from node.images.names import ImageNames, NamedImage
from node.images.reference import (
    join_stack,
    parse_image_name,
    split_pin,
    split_stack,
)
from node.images.registry.client import RegistryClient
from node.images.registry.cluster_pulls import ClusterPulls, pull_key
from node.images.registry.errors import RegistryRefused
from node.images.resolution import ImageResolver
from node.images.stack import ImageStack
from node.images.store import Image, ImageStore
from node.images.tag_lookup import TagLookup
from node.images.transfer import ImageTransfers
from node.images.user_names import REGISTRY, namespace
from node.peers.dependents import Dependents
from node.peers.method import DECIMAL, TEXT, Method, optional
from node.peers.rpc import Peers
from node.store.kinds import version_of
from scheduler.model.formatting import abbreviate_list
from scheduler.placement.image_locality import encode as holdings
from scheduler.queries.dependencies import CONTAINER
lazy from node.images.archive.docker_archive import docker_archive, docker_config

SOURCES_MAX = 3
CALL_TIMEOUT_S = 2.0
HAS = Method("image.has", TEXT, optional(DECIMAL))
"""Returns the size of an image, or None if the node does not store it."""
LASTING = "lasting "
"""The prefix of a query for a copy that the node is not about to remove."""

log = logs.get("images")


class ImageExchange:
    """One node's view of the cluster's images. `alive` returns the other reachable nodes."""

    def __init__(
        self,
        store: ImageStore,
        names: ImageNames,
        peers: Peers,
        alive: Callable[[], Sequence[str]],
        settings: ImagesSection | None = None,
        client: RegistryClient | None = None,
        homes: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        """Without a registry `client`, no images are pulled. `homes` returns the hosts that may have workloads."""
        self.store = store
        self._names = names
        self._peers = peers
        self._transfers = ImageTransfers(store, peers)
        self._alive = alive
        self.on_imported: Callable[[str], Awaitable[None]] | None = None
        """Called with the digest of an imported or built image, before the user receives a response."""
        self.is_announced_by: Callable[[str, str], bool] = lambda _node, _digest: False
        """Returns whether a node gossips that it has an image. That list can be outdated or truncated."""
        self._sources: dict[str, str] = {}
        self.settings = settings or ImagesSection()
        if client is not None:
            client.credential_helpers = self.settings.credential_helpers
        self.garbage_collector = ImageGarbageCollector(
            store,
            names,
            partial(self._holders, lasting=True),
            self.can_pull,
            Dependents(peers, alive, homes),
            self.settings.unnamed_keep_s,
        )
        self.pulls: ClusterPulls | None = None
        if client is not None:
            self.pulls = ClusterPulls(store, client, peers, alive, self._name_pulled)
        self._name_changes: deque[tuple[NamedImage | None, NamedImage]] = deque()
        names.watch(lambda previous, entry: self._name_changes.append((previous, entry)))
        peers.register(HAS, self._on_has)

    async def follow_names(self) -> None:
        """Apply changes of names to the local images, until cancelled."""
        while True:
            changed = self._names.store.cache.changed
            await self.apply_name_changes()
            await changed.wait()

    async def apply_name_changes(self) -> None:
        while self._name_changes:
            previous, entry = self._name_changes.popleft()
            try:
                if self._names.get(entry.name) == entry:
                    await self._on_name_changed(previous, entry)
            except (ImageError, OSError) as error:
                log.warning("cannot apply a changed image name", image=entry.name, why=str(error))

    def announce(self, publish: Callable[[bytes], None]) -> None:

        def changed() -> None:
            local_images = sorted(self.store.images(), key=lambda image: -image.last_used_unix_s)
            known_as = ((image.digest, *self.store.metadata(image.digest).pulled) for image in local_images)
            publish(holdings(digest for digests in known_as for digest in digests))

        self.store.subscribe(changed)
        changed()

    # --- names

    async def digest_of(
        self, reference: str, owner: str = "", *, may_pull: bool = True, lookup: TagLookup | None = None
    ) -> str:
        """Resolve an image reference to digests, with `owner`'s own images first.

        Raises UnknownImage if it cannot be resolved. A deployment passes a `lookup`.
        """
        try:
            parts = split_stack(reference)
        except ImageError as error:
            raise UnknownImage(reference, str(error)) from None
        resolver = self._resolver()
        return join_stack([await resolver.digest_of(part, owner, lookup, may_pull=may_pull) for part in parts])

    def _resolver(self) -> ImageResolver:
        return ImageResolver(self._names, self.pulls, self._is_stored)

    async def _is_stored(self, digest: str) -> bool:
        return self.store.resolve(digest) is not None or bool(await self._some_holders(digest))

    def stop_signal(self, digests: str) -> str:
        """Return the stop signal of the topmost image in a stack that is known to define one, or ""."""
        for digest in split_stack(digests):
            stop_signal = self._names.stop_signal(digest)
            if stop_signal:
                return stop_signal
        return ""

    async def volumes(self, digests: str) -> list[str]:
        """Return the `VOLUME` paths of a stack's images. Raises ImageError or OSError if a registry is unreachable."""
        if not digests:
            return []
        paths: list[str] = []
        for digest in split_stack(digests):
            if "@" in digest and self.pulls:
                paths += await self.pulls.volumes(digest)
            else:
                paths += self._names.volumes(digest)
        return sorted(set(paths))

    def knows_volumes(self, digests: str) -> bool:
        """Return whether `volumes` is complete. The paths of an imported image are stored with its name."""
        named = self._names.by_digest()
        return all("@" in digest or digest in named for digest in split_stack(digests))

    # --- API operations

    def list(self) -> Sequence[Image]:
        """Return the images that are stored on this node or being fetched, once for each of their names in the
        cluster.
        """
        local_images = {image.digest: image for image in self.store.images()}
        incoming = {digest: _incoming_image(digest, *progress) for digest, progress in self.store.fetching().items()}
        names = self._names.by_digest()
        named = [
            replace(_with_name(image, name), stop_signal=self._names.stop_signal(digest))
            for digest, image in (incoming | local_images).items()
            for name in names.get(digest, [""])
        ]
        return sorted(named, key=lambda image: (not image.name, image.name, image.tag, image.digest))

    async def put(
        self, name: str, tag: str, tar: AsyncIterator[bytes], check: Callable[[int], None] = lambda size: None
    ) -> Image:
        """Import a tar archive and replicate its name to all nodes. Raises ImageError if nothing was stored.

        `check` receives the image's size, and can refuse the image with a NodeError.
        """
        await self._require_new_name(f"{name}:{tag}")
        image = await self.store.import_tar(f"{name}:{tag}", tar)
        try:
            check(image.size_bytes)
        except NodeError:
            await self.store.forget_name(f"{name}:{tag}")
            await self._remove_unnamed(f"{name}:{tag}", image.digest)
            raise
        await self._publish_name(
            f"{image.name}:{image.tag}", image.digest, image.size_bytes, image.stop_signal, volumes=image.volumes
        )
        return image

    async def build(self, name: str, tag: str, request: BuildRequest) -> AsyncGenerator[str | Image]:
        """Build an image on this node and replicate its name. Yields progress messages and then the image."""
        await self._require_new_name(f"{name}:{tag}")
        async with aclosing(self.store.build(f"{name}:{tag}", request, self.settings)) as steps:
            async for step in steps:
                if isinstance(step, Image):
                    await self._publish_name(f"{name}:{tag}", step.digest, step.size_bytes)
                yield step

    async def pin(self, reference: str) -> str:
        """Return NAME[:TAG]@DIGEST for `pull`. Unlike `digest_of`, this never falls back to a stored image."""
        name_text, digest = split_pin(reference)
        name = parse_image_name(name_text)
        entry = self._names.find(str(name))
        if entry is not None and not entry.registry_digest and not name.name.startswith(REGISTRY) and not digest:
            raise Conflict(
                f"Cannot pull {name}: an imported image has this name. Remove it with `fofoca image rm {name}`."
            )
        if self.pulls is None or not self.pulls.is_allowed(name.name) or name.name.startswith(REGISTRY):
            raise UnknownImage(reference, self._resolver().not_allowed_message(name))
        if digest:
            return f"{name.name}@{digest}"
        try:
            return await self.pulls.pin(name.name, name.tag)
        except RegistryRefused as error:
            raise UnknownImage(reference, str(error)) from None

    async def pull(self, pinned: str) -> Image:
        """Store the image that `pin` returned on this node. Raises ImageError on failure."""
        image = self.store.resolve(await self.ensure_content(pinned))
        if image is None:
            raise ImageError(f"Image {pinned} was removed while it was being pulled. Try again.")
        name, registry_digest = split_pin(pinned)
        has_tag = ":" in name.rpartition("/")[2]
        if not has_tag:
            return _with_name(image, "")
        await self._name_pulled(image, name, registry_digest)  # The content may have been pulled under another tag.
        return _with_name(image, name)

    async def prune(self, unused_for_s: float, dry_run: bool) -> Sequence[UnusedImage]:
        """Remove and return the local images that are expendable and have been unused for `unused_for_s`."""
        return await self.garbage_collector.prune(unused_for_s, dry_run)

    def sizes_of(self, owner: str) -> dict[str, int]:
        """Return the size of each image that a user owns, by its full name."""
        prefix = namespace(owner)
        return {
            image.name: image.size_bytes
            for image in self._names.entries()
            if image.digest and image.name.startswith(prefix)
        }

    def outdated_names(self, keep_last: int) -> Sequence[str]:
        """Return all tagged names except the `keep_last` newest tags of each NAME."""
        tags: dict[str, list[NamedImage]] = {}
        for entry in self._names.entries():
            if entry.digest:
                tags.setdefault(parse_image_name(entry.name).name, []).append(entry)
        ordered = (sorted(entries, key=lambda entry: -entry.version) for entries in tags.values())
        return sorted(entry.name for entries in ordered for entry in entries[keep_last:])

    async def remove(self, name: str, tag: str) -> None:
        """Remove a name from the cluster and its content from this node.

        The content remains as long as a workload needs it. Raises ImageInUse if local containers use it.
        """
        reference = f"{name}:{tag}"
        await self._names.require_writable(reference)  # Without a quorum, refuse before the content is deleted.
        digest = self._names.digest(reference)
        if digest and len(self._names.by_digest()[digest]) == 1:
            dependents = (await self.garbage_collector.dependents(digest)).merged()
            containers = [dependent for dependent in dependents if dependent.startswith(f"{CONTAINER} ")]
            if containers:
                raise Conflict(
                    f"Cannot remove image {reference}: a system container is based on it. Delete "
                    f"{abbreviate_list(containers, 5)} first."
                )
        if self.store.resolve(reference) is not None:
            await self._remove_local_name(reference)
        elif digest is None:
            raise NotFound(f"Image {reference} not found.", code=UnknownImage.error_code)
        await self._publish_name(reference, digest="", size_bytes=0)
        await self._remove_unnamed(reference, digest)

    async def export(self, name: str, tag: str) -> AsyncIterator[bytes]:
        """Return an image's canonical tar, fetching the image first if necessary.

        Raises NotFound for an unknown name.
        """
        digest = self._names.digest(f"{name}:{tag}")
        if digest is None:
            raise NotFound(f"Image {name}:{tag} not found.", code=UnknownImage.error_code)
        return await self.export_content(digest)

    async def export_content(self, digest: str) -> AsyncIterator[bytes]:
        """Return the canonical tar with this digest, fetching it first if necessary."""
        await self.ensure(digest)
        return self.store.export(digest)

    async def export_for_docker(self, reference: str, owner: str) -> AsyncIterator[bytes]:
        """Return the image that a job would get, in the format of `docker save`. It is pulled if necessary."""
        # An agent starts without tarfile.
        resolved = split_stack(await self.digest_of(reference, owner))
        if len(resolved) > 1:
            raise ImageError(f"Cannot export the stack {reference} as one image. Export each of its images.")
        digest = await self.ensure_content(resolved[0])
        metadata = self.store.metadata(digest)
        size_bytes = (await self.store.canonical_tar(digest)).size_bytes
        config = docker_config(digest, metadata.config, self.stop_signal(digest), await self.volumes(resolved[0]))
        return docker_archive(self.store.export(digest), size_bytes, config)

    # --- content

    async def ensure_content(self, image: str) -> str:
        """Fetch or pull a job's image if necessary, and return its content digest. Raises ImageError on failure."""
        if "@" not in image:
            await self.ensure(image)
            return image
        key = pull_key(image)
        while (local_image := self.store.pulled(key)) is None:
            if self.pulls is None:
                raise ImageError(f"Cannot pull image {image}: this node does not pull from registries.")
            pulled = await self.pulls.wait_for(image)
            await self.ensure(pulled.digest)
            await self.store.mark_pulled(pulled.digest, key, pulled.stop_signal)
        return local_image.digest

    async def ensure(self, digest: str) -> Path:
        """Return the image's local root file system, fetching it if necessary. Raises ImageError on failure."""
        if self.store.resolve(digest) is None:
            holders = await self._some_holders(digest)
            if not holders:
                raise ImageUnreachable(digest)
            log.info("fetching image", digest=digest, sources=" ".join(holders))
            nodes = list(holders)
            random.shuffle(nodes)  # spread the load across the nodes
            stream = partial(self._stream, cycle(nodes), digest)
            try:
                await self.store.fetch(digest, stream, size_bytes=max(holders.values()))
            finally:
                self._sources.pop(digest, None)
        return self.store.rootfs(digest)

    async def acquire(self, images: Sequence[str], user: str) -> tuple[str, ...]:
        """Fetch any missing images, acquire all of them for `user`, and return their digests.

        The caller must release each image. If ImageError is raised, no image remains acquired.
        """
        acquired_digests = []
        with ExitStack() as undo:
            for image in images:
                digest = await self.ensure_content(image)
                while self.store.resolve(digest) is None:
                    digest = await self.ensure_content(image)
                self.store.acquire(digest, user)
                undo.callback(self.store.release, digest, user)
                acquired_digests.append(digest)
            undo.pop_all()
        return tuple(acquired_digests)

    def fetch_progress(self, digest: str, name: str) -> str:
        if "@" in digest:
            return self.pulls.progress(digest) if self.pulls is not None else ""
        progress = self.store.fetching().get(digest)
        if progress is None:
            return ""
        source = self._sources.get(digest)
        percent = _incoming_image(digest, *progress).percent
        text = f"fetching image {name}"
        if source:
            text += f" from {source}"
        _, total_bytes = progress
        if total_bytes:
            text += f": {percent} %"
        return text

    def has(self, images: Sequence[str]) -> bool:
        return all(self._find_local(image) for image in images)

    def _find_local(self, image: str) -> Image | None:
        if "@" in image:
            return self.store.pulled(pull_key(image))
        return self.store.resolve(image)

    def acquire_local(self, images: Sequence[str], user: str) -> tuple[str, ...]:
        """Acquire those `images` that are stored locally for `user`, and return their digests."""
        digests = tuple(image.digest for image in map(self._find_local, images) if image is not None)
        for digest in digests:
            self.store.acquire(digest, user)
        return digests

    def stack(self, digests: Sequence[str]) -> ImageStack:
        """Return the root file systems of locally stored images, with the topmost non-empty run configuration."""
        configs = [self.store.metadata(digest).config for digest in digests]
        stop_signals = [self.store.metadata(digest).stop_signal for digest in digests]
        return ImageStack(
            roots=tuple(self.store.rootfs(digest) for digest in digests),
            config=next(filter(None, configs), EMPTY),
            stop_signal=next(filter(None, stop_signals), ""),
        )

    def _stream(self, holders: Iterator[str], digest: str, offset: int) -> AsyncIterator[bytes]:
        """Return the canonical tar from `offset` onward. Each call uses the next node in `holders`."""
        holder = self._sources[digest] = next(holders)
        return self._transfers.stream(holder, digest, offset)

    async def _some_holders(self, digest: str) -> dict[str, int]:
        """Return a few nodes that store the image. All nodes are queried only if gossip leads to none."""
        likely = [node for node in self._alive() if self.is_announced_by(node, digest)]
        sample = random.sample(likely, min(len(likely), SOURCES_MAX))
        return await self._holders_among(sample, digest) or await self._holders(digest)

    async def _holders(self, digest: str, *, lasting: bool = False) -> dict[str, int]:
        """Return the other reachable nodes that store the image, each with the size that it reports."""
        return await self._holders_among(self._alive(), digest, lasting=lasting)

    async def _holders_among(self, nodes: Sequence[str], digest: str, *, lasting: bool = False) -> dict[str, int]:
        query = LASTING + digest if lasting else digest
        sizes = await self._peers.call_each(nodes, HAS, query, CALL_TIMEOUT_S)
        return {node: size for node, size in sizes.values.items() if size is not None}

    async def holders(self, digest: str, among: Sequence[str] | None, local_node: str) -> Sequence[str]:
        """Return the nodes that store an image, including this one under the name `local_node`.

        `among` are the other nodes to query. None selects all reachable ones.
        """
        nodes = list(await self._holders_among(self._alive() if among is None else among, digest))
        if self.store.resolve(digest) is not None:
            nodes.append(local_node)
        return nodes

    def imported_names(self) -> Sequence[str]:
        """Return the names of the cluster's images that did not come from a registry."""
        return sorted(entry.name for entry in self._names.entries() if entry.digest and not entry.registry_digest)

    def imported_here(self) -> set[str]:
        """Return the digests of the named images on this node that did not come from a registry."""
        digests = (entry.digest for entry in self._names.entries() if entry.digest and not entry.registry_digest)
        return {digest for digest in digests if self.store.resolve(digest) is not None}

    def can_pull(self, digest: str) -> bool:
        """Return whether the content is known to be available from an allowed registry."""
        names = [entry.name for entry in self._names.entries() if entry.digest == digest and entry.registry_digest]
        return self.pulls is not None and any(self.pulls.is_allowed(parse_image_name(name).name) for name in names)

    # --- peer communication

    async def _require_new_name(self, name: str) -> None:
        """Raise an error now, instead of after a long import, if the name cannot be stored."""
        await self._names.require_writable(name)
        self._names.require_capacity(name)

    async def _publish_name(
        self, name: str, digest: str, size_bytes: int, stop_signal: str = "", volumes: tuple[str, ...] = ()
    ) -> None:
        try:
            await self._names.put(
                NamedImage(
                    name=name,
                    digest=digest,
                    version=0,
                    size_bytes=size_bytes,
                    stop_signal=stop_signal,
                    registry_digest="",
                    volumes=volumes,
                ),
                frees_space=not digest,
            )
        except NodeError:
            if digest:
                await self.store.forget_name(name)
            raise
        if digest and self.on_imported is not None:
            await self.on_imported(digest)

    async def _name_pulled(self, image: Image, name: str, registry_digest: str) -> None:
        """Record what a registry's name resolved to. A task must not wait for a quorum for that."""
        version = next_version(version_of(self._names.get(name)), time.time())
        entry = NamedImage(name, image.digest, version, image.size_bytes, image.stop_signal, registry_digest)
        await self._names.offer([entry])

    async def _on_name_changed(self, previous: NamedImage | None, entry: NamedImage) -> None:
        """Apply a name change. The name's previous content is retained for pending jobs."""
        if not entry.digest:
            await self._remove_unnamed(entry.name, previous.digest if previous else None)
            return
        local = self.store.resolve(entry.name)
        if local is not None and local.digest != self._names.digest(entry.name):
            await self.store.forget_name(entry.name)

    async def _remove_local_name(self, name: str) -> None:
        """Remove a name from this node's store, and its content unless a workload needs it. May raise ImageInUse."""
        image = self.store.resolve(name)
        if image is not None and not image.users and await self.garbage_collector.is_needed(image.digest):
            await self.store.forget_name(name)
        elif self.store.resolve(name) is not None:
            await self.store.remove(name)

    async def _remove_unnamed(self, name: str, digest: str | None) -> None:
        """Remove the content of a deleted name, unless a workload needs it."""
        try:
            await self._remove_local_name(name)
            if not digest or self.store.resolve(digest) is None or self._names.is_named(digest):
                return
            if not await self.garbage_collector.is_needed(digest) and not self._names.is_named(digest):
                await self.store.remove(digest)
        except ImageError as error:
            log.info("retaining a removed image that is still in use", image=name, why=str(error))

    async def _on_has(self, sender: str, query: str) -> int | None:
        image = self.store.resolve(query.removeprefix(LASTING))
        if image is None or (query.startswith(LASTING) and not self.garbage_collector.will_keep(image.digest)):
            return None
        return image.size_bytes


def _with_name(image: Image, name: str) -> Image:
    if not name:
        return replace(image, name="", tag="")
    parsed = parse_image_name(name)
    return replace(image, name=parsed.name, tag=parsed.tag)


def _incoming_image(digest: str, received_bytes: int, total_bytes: int) -> Image:
    percent = min(99, 100 * received_bytes // total_bytes) if total_bytes else 0
    return Image(name="", tag="", digest=digest, size_bytes=total_bytes, imported_unix_s=0, percent=percent)
