"""Resolve the name of an image to a digest, in the cluster's names or at its registry."""

from collections.abc import Awaitable, Callable

from node.base import lab_hints, logs
from node.base.errors import KEEP_IMAGE, UnknownImage
from node.images.errors import FetchInterrupted, ImageError
from node.images.names import ImageNames, NamedImage
from node.images.reference import (
    ImageName,
    is_digest,
    origin_of,
    parse_image_name,
    split_pin,
)
from node.images.registry.cluster_pulls import ClusterPulls
from node.images.registry.errors import RegistryRefused
from node.images.tag_lookup import TagLookup, find_pin
from node.images.user_names import REGISTRY, owned_name
from scheduler.model.formatting import did_you_mean

log = logs.get("images")


class ImageResolver:
    """`is_stored` returns whether a reachable node has the content of a digest."""

    def __init__(
        self, names: ImageNames, pulls: ClusterPulls | None, is_stored: Callable[[str], Awaitable[bool]]
    ) -> None:
        self._names = names
        self._pulls = pulls
        self._is_stored = is_stored

    async def digest_of(self, reference: str, owner: str, lookup: TagLookup | None, *, may_pull: bool) -> str:
        if is_digest(reference):
            if not await self._is_stored(reference):
                raise UnknownImage(reference, "No reachable node has this image.")
            return reference
        try:
            name_text, pinned = split_pin(reference)
            name = parse_image_name(name_text)
            private_name = owned_name(name, owner) if owner else name
        except ImageError as error:
            raise UnknownImage(reference, str(error)) from None
        if pinned:
            return await self._resolve_pinned(reference, name, pinned)
        if not (self._names.find(str(private_name)) or self._names.find(str(name))):
            await self._names.store.refresh()
        entry = self._names.find(str(private_name)) or self._names.find(str(name))
        if entry is not None and not entry.registry_digest:
            return entry.digest
        if may_pull:
            pin = await self._resolve_at_registry(name, entry, lookup or TagLookup(), fresh=lookup is not None)
            if lookup is not None:
                lookup.resolved.append(pin)
            return pin
        if entry is None:
            raise UnknownImage(reference, "It is missing, and the pull policy is never. Run `fofoca image pull`.")
        return f"{name}@{entry.registry_digest}"

    async def _resolve_pinned(self, reference: str, name: ImageName, digest: str) -> str:
        """Resolve NAME@DIGEST to content stored in the cluster, or else to a registry reference."""
        if await self._is_stored(digest):
            return digest
        if self._pulls is None or not self._pulls.is_allowed(name.name):
            raise UnknownImage(reference, self.not_allowed_message(name))
        has_tag = ":" in reference.partition("@")[0].rpartition("/")[2]
        if has_tag:
            return f"{name}@{digest}"
        return f"{name.name}@{digest}"

    async def _resolve_at_registry(
        self, name: ImageName, known: NamedImage | None, lookup: TagLookup, *, fresh: bool
    ) -> str:
        """Resolve a tag at its registry. If that is unreachable, fall back to the running or last known digest."""
        # The last known digest can be that of a release that was rolled back.
        last_pin = find_pin(lookup.running, name) or (f"{name}@{known.registry_digest}" if known is not None else "")
        planned_pin = last_pin if lookup.pins == KEEP_IMAGE else find_pin(lookup.pins, name)
        if planned_pin:
            return planned_pin
        if self._pulls is None or not self._pulls.is_allowed(name.name) or name.name.startswith(REGISTRY):
            if last_pin:
                lookup.unchecked.append(f"The registry {origin_of(name.name).host} is not allowed in this cluster.")
                return last_pin
            raise UnknownImage(str(name), self.not_allowed_message(name))
        try:
            return await self._pulls.pin(name.name, name.tag, fresh=fresh)
        except RegistryRefused as error:
            raise UnknownImage(str(name), str(error)) from None
        except FetchInterrupted as error:
            if not last_pin:
                raise
            log.warning("registry is unreachable, using the last known image", why=str(error))
            lookup.unchecked.append(str(error))
            return last_pin

    def not_allowed_message(self, name: ImageName) -> str:
        host = origin_of(name.name).host
        hint = f"To allow it, an operator can run `fofoca registry allow {host}`.{lab_hints.sealed_hint()}"
        public_names = (
            image.name for image in self._names.entries() if image.digest and not image.name.startswith(REGISTRY)
        )
        # A common tag such as `latest` would make unrelated names look similar.
        similar = (other for other in public_names if did_you_mean(name.name, [other.rpartition(":")[0]]))
        suggestion = did_you_mean(str(name), similar)
        return (
            f"The cluster has no such image.{suggestion} Run `fofoca image ls` to list the images. "
            f"The registry {host} is not allowed. {hint}"
        )
