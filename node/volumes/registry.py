"""The registry of user volumes, which records the node that stores each one.

It is replicated to all nodes and is available while that node is unreachable. A job must never start
with an empty volume elsewhere because the location of its data was unknown.
"""

import secrets
from collections.abc import Container
from itertools import count

import msgspec

from cluster.store.replica import next_version
from node.base.errors import Busy
from node.store.kinds import Kind, OwnVersion, tombstone_lifetime_s
from node.store.store import Store
from node.store.tables import Table
from scheduler.model.spec.files import BUILD_CACHE_VOLUME

VOLUMES_MAX = 50_000
VOLUMES_PER_OWNER_MAX = 1_000
"""The maximum number of volumes in a cluster and per owner. Deleted volumes do not count."""


class UserVolume(msgspec.Struct, frozen=True, array_like=True):
    """The registry entry of a user volume. Of two entries for one volume, the one with the higher version wins."""

    owner: str
    name: str
    node: str
    """The node that stores the volume, or "" if it was removed."""
    version: int
    former_name: str = ""
    """The previous name of a volume that was renamed because that name was reassigned or deleted."""
    created: bool = False
    """Whether the directory has existed on `node`, so that its absence means that data is missing.

    Setting this does not raise the version, so it never undoes a concurrent deletion.
    """
    id: str = ""
    """A random identifier that a move preserves. A volume of an earlier release gets one from its upgraded node."""
    moved_from: str = ""
    """The node from which the volume was last moved. Jobs that used it there continue on `node`.

    A deleted volume has its last node here, and an import under the same name counts as a move from that node.
    """
    fingerprint: str = ""
    """The identity of the volume's directory on its disk (see `directories.py`), or "" until `node` has recorded it."""
    revision: int = 0
    """How often `node` has recorded a fingerprint. It orders the entries of one version."""

    @property
    def key(self) -> str:
        return f"{self.owner}/{self.name}"

    @property
    def needs_backups(self) -> bool:
        """False for the cache of image builds, and for files that were set aside because others replaced them."""
        return not self.former_name and self.name != BUILD_CACHE_VOLUME


decode = msgspec.msgpack.Decoder(list[UserVolume]).decode


def new_id() -> str:
    return secrets.token_hex(6)


VOLUMES = Kind(
    "volumes",
    UserVolume,
    OwnVersion(
        name_of=lambda volume: volume.key,
        decode_list=decode,
        lifetime_s=lambda volume: tombstone_lifetime_s(is_tombstone=not volume.node),
        revision=lambda volume: 2 * volume.revision + int(volume.created),  # Orders by revision, then by `created`.
    ),
)


class VolumeRegistry:
    """The volumes by owner and name. `table` has their entries by key, including those of deleted volumes."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.table = Table(store, VOLUMES)
        self.merge = self.table.merge
        self.offer = self.table.offer

    def get(self, owner: str, name: str) -> UserVolume | None:
        """Return a volume's entry, or None if the volume is unknown or deleted."""
        entry = self.table.get(f"{owner}/{name}")
        return entry if entry is not None and entry.node else None

    def of(self, owner: str) -> list[UserVolume]:
        """Return `owner`'s volumes, or all volumes if `owner` is empty, sorted by owner and name."""
        existing = (volume for volume in self.table.entries() if volume.node and owner in ("", volume.owner))
        return sorted(existing, key=lambda volume: (volume.owner, volume.name))

    def node_of(self, owner: str, name: str) -> str:
        """Return the node that stores a volume, or "" if the volume does not exist."""
        entry = self.table.get(f"{owner}/{name}")
        return entry.node if entry is not None else ""

    def deleted_from(self, owner: str, name: str) -> str:
        """Return the last node of a deleted volume, or "" if the volume exists or its node is unknown."""
        entry = self.table.get(f"{owner}/{name}")
        return entry.moved_from if entry is not None and not entry.node else ""

    def next_entry(self, owner: str, name: str, node: str, unix_s: float) -> UserVolume:
        """Return an entry that supersedes the current one. Raises Busy if there are too many volumes."""
        if node and not self.node_of(owner, name):
            self.check_limits(owner, 1)
        return self._new_version(owner, name, node, unix_s)

    def moved_entry(self, entry: UserVolume, node: str, unix_s: float, *, created: bool) -> UserVolume:
        """Return the entry that a volume will have after a move to `node`."""
        successor = self._new_version(entry.owner, entry.name, node, unix_s)
        return msgspec.structs.replace(successor, id=entry.id or successor.id, created=created, moved_from=entry.node)

    def check_limits(self, owner: str, count: int) -> None:
        """Raise Busy if `count` more volumes would exceed the owner's limit or the cluster's."""
        owners = [volume.owner for volume in self.table.entries() if volume.node]
        advice = "remove some with `fofoca volume rm`"
        owned_count = owners.count(owner)
        if owned_count + count > VOLUMES_PER_OWNER_MAX:
            raise Busy(f"{owner} has {owned_count} volumes, and the limit is {VOLUMES_PER_OWNER_MAX}; {advice}")
        if len(owners) + count > VOLUMES_MAX:
            raise Busy(f"the cluster has {len(owners):,} volumes, and the limit is {VOLUMES_MAX:,}; {advice}")

    def is_superseded(self, owner: str, name: str, node: str) -> bool:
        """Return whether a node's directory of this name is stale, because the volume is elsewhere or was deleted."""
        entry = self.table.get(f"{owner}/{name}")
        return entry is not None and entry.node != node

    def renamed_entry(self, owner: str, name: str, node: str, directories: Container[str], unix_s: float) -> UserVolume:
        """Return an entry that turns a superseded directory into a separate volume.

        `directories` are the owner's directories on that node. No limit applies, because the files already exist. An
        entry that a crash left without its directory is reused.
        """
        for number in count(1):
            suffix = f"-{number}" if number > 1 else ""
            new_name = f"{name}-on-{node}{suffix}"
            entry = self.table.get(f"{owner}/{new_name}")
            is_available = entry is None or not entry.node or (entry.node, entry.former_name) == (node, name)
            if is_available and new_name not in directories:
                break
        return self._new_version(owner, new_name, node, unix_s, former_name=name)

    def _new_version(self, owner: str, name: str, node: str, unix_s: float, former_name: str = "") -> UserVolume:
        before = self.table.get(f"{owner}/{name}")
        version = next_version(before.version if before else 0, unix_s)
        return UserVolume(owner, name, node, version, former_name, id=new_id() if node else "")
