"""The cluster's map from image names to digests."""

import msgspec

from node.base.notation.signal_names import signal_name
from node.images.errors import ImageError
from node.images.reference import is_digest, parse_image_name
from node.store.kinds import VERSION_MAX, Kind, OwnVersion, tombstone_lifetime_s
from node.store.store import Store
from node.store.tables import Table

NAMES_MAX = 10_000
PULLED_LIFETIME_S = 100 * 366 * 86_400.0
"""A name that a registry can resolve again has an expiry only so that the store may drop it if it has too many."""


class NamedImage(msgspec.Struct, frozen=True, array_like=True):
    """The latest value of an image name. An empty digest is a tombstone for a removed name."""

    name: str
    digest: str
    version: int
    size_bytes: int = 0
    stop_signal: str = ""
    """The stop signal that the image defines. It is not part of the digest."""
    registry_digest: str = ""
    """The image's digest at its registry, or "" for an imported or built image."""
    volumes: tuple[str, ...] = ()
    """The paths of the image's `VOLUME` instructions. They are not part of the digest."""


def _validated(entry: NamedImage) -> NamedImage | None:
    """Return the entry with its name normalized, or None if it is invalid, so that bad entries do not spread."""
    try:
        name = str(parse_image_name(entry.name))
    except ImageError:
        return None
    has_valid_digests = all(not digest or is_digest(digest) for digest in (entry.digest, entry.registry_digest))
    if not has_valid_digests or signal_name(entry.stop_signal) != entry.stop_signal:
        return None
    has_tag = ":" in entry.name.rpartition("/")[2]
    is_valid = has_tag and 0 <= entry.version <= VERSION_MAX
    return msgspec.structs.replace(entry, name=name) if is_valid else None


_decode = msgspec.msgpack.Decoder(list[NamedImage]).decode


def decode(data: bytes) -> list[NamedImage]:
    """Decode the output of `encode_list`, dropping invalid entries. Raises ValueError if the data is malformed."""
    return [entry for entry in map(_validated, _decode(data)) if entry is not None]


def _lifetime_s(entry: NamedImage) -> float:
    lifetime_s = PULLED_LIFETIME_S if entry.registry_digest else 0.0
    return tombstone_lifetime_s(is_tombstone=not entry.digest) or lifetime_s


IMAGE_NAMES = Kind("images", NamedImage, OwnVersion(lambda entry: entry.name, decode, _lifetime_s), is_backed_up=False)


class ImageNames(Table[NamedImage]):
    def __init__(self, store: Store) -> None:
        super().__init__(store, IMAGE_NAMES)

    def digest(self, name: str) -> str | None:
        entry = self.find(name)
        return entry.digest if entry else None

    def find(self, name: str) -> NamedImage | None:
        entry = self._values.get(name)
        return entry if entry is not None and entry.digest else None

    def stop_signal(self, digest: str) -> str:
        """Return the stop signal for a digest, or "" if the image defines none."""
        for entry in self._values.values():
            if entry.digest == digest:
                return entry.stop_signal
        return ""

    def volumes(self, digest: str) -> tuple[str, ...]:
        """Return the `VOLUME` paths for a digest."""
        for entry in self._values.values():
            if entry.digest == digest and entry.volumes:
                return entry.volumes
        return ()

    def by_digest(self) -> dict[str, list[str]]:
        names: dict[str, list[str]] = {}
        for entry in sorted(self._values.values(), key=lambda entry: entry.name):
            if entry.digest:
                names.setdefault(entry.digest, []).append(entry.name)
        return names

    def is_named(self, digest: str) -> bool:
        return any(entry.digest == digest for entry in self._values.values())

    async def require_writable(self, name: str) -> None:
        """Fetch the latest entry of a name. Raises the error that a change would raise without a quorum."""
        await self.update(name, lambda current: current)

    def require_capacity(self, name: str) -> None:
        """Raise ImageError if adding `name` would exceed `NAMES_MAX`."""
        if self.find(name) is not None:
            return
        imported_images = [image for image in self.entries() if image.digest and not image.registry_digest]
        if len(imported_images) >= NAMES_MAX:
            raise ImageError(
                f"Cannot add image {name}: the cluster has reached its limit of {NAMES_MAX} image names. "
                "Remove some with `fofoca image rm`."
            )
