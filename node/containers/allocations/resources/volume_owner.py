"""Choose the host ids of a container's command if it mounts host volumes that cannot be idmapped, such as NFS.

A file server sees the host ids of a process. Those of an owner's range differ between nodes, so the container's user
namespace instead maps the command's user to the owner of the mounted directory. The container's other ids stay in its
range. Id 0 is never mapped, so no container can create a file that belongs to root.
"""

import hashlib
import os
import pwd
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from node.base import logs
from node.containers.runtime.spec import VolumeMount
from node.host.durable_file import closing_fd
from node.host.mounts.acting_as import Ids, acting_as
from node.host.mounts.idmap import can_idmap
from node.host.mounts.volumes import VolumeError, VolumeRoot, create_directory, open_directory, open_nearest

DERIVED_IDS = range(2_001_000_000, 2_147_000_000)
"""The ids for directories without a usable owner. They are above those of SSSD and systemd, and below 2**31."""

log = logs.get("volumes")


def prepare_volumes(mounts: Sequence[VolumeMount], account: Ids | None) -> Ids | None:
    """Create the missing directories that cannot be idmapped, and return the host ids with which the command uses them.

    The result is None if all mounts can be idmapped. A host `account` keeps its own ids. This call blocks. Raises
    VolumeError.
    """
    owners: dict[VolumeMount, Ids | None] = {}
    for mount in sorted(mounts, key=lambda mount: not mount.writable):
        descriptor, is_owners = open_nearest(mount.root, mount.owner, _directory(mount))
        with closing_fd(descriptor):
            if not can_idmap(descriptor):
                owners[mount] = _usable_owner(mount, os.fstat(descriptor)) if is_owners else None
    if not owners:
        return None
    first = next(iter(owners))
    ids = account or next(filter(None, owners.values()), None) or (derived_id(first.root, first.owner),) * 2
    for mount in owners:
        if mount.root.create:
            create_directory(mount.root, mount.owner, _directory(mount), ids)
        _check_access(mount, ids)
    return ids


def derived_id(root: VolumeRoot, owner: str) -> int:
    """Return an id for a user's files that is the same on every node.

    Two users can get the same id. They still cannot mount each other's directories.
    """
    ids = range(root.first_id, root.last_id + 1) if root.first_id else DERIVED_IDS
    return ids[int.from_bytes(hashlib.sha256(owner.encode()).digest()) % len(ids)]


def _directory(mount: VolumeMount) -> str:
    return os.path.dirname(mount.folder) if mount.is_file else mount.folder


def _usable_owner(mount: VolumeMount, status: os.stat_result) -> Ids | None:
    """Return the ids of a directory's owner, or None if a container must not get them."""
    root = mount.root

    def is_allowed(id: int) -> bool:
        return id != 0 and (root.stores_host_ids or root.first_id <= id <= root.last_id)

    if not is_allowed(status.st_uid):
        return None
    # If every user can mount every directory, choosing one must not make a job run as another person's account.
    is_open_to_all = not root.is_per_owner and root.owners is None and root.stores_host_ids
    if is_open_to_all and status.st_uid != root.path.stat().st_uid:
        with suppress(KeyError):
            pwd.getpwuid(status.st_uid)
            return None
    return status.st_uid, status.st_gid if is_allowed(status.st_gid) else derived_id(root, mount.owner)


def _check_access(mount: VolumeMount, ids: Ids) -> None:
    """Raise VolumeError if the ids cannot read a mount's directory, and log a warning if they cannot write to it."""
    directory = _directory(mount)
    with closing_fd(open_directory(replace(mount.root, create=False), mount.owner, directory)) as descriptor:
        status = os.fstat(descriptor)
        with acting_as(ids):
            can_enter = os.access(".", os.X_OK, dir_fd=descriptor, effective_ids=True)
            can_write = os.access(".", os.W_OK, dir_fd=descriptor, effective_ids=True)
    if mount.is_file or (can_enter and (can_write or not mount.writable)):
        return
    uid, _ = ids
    if status.st_uid == uid:
        advice = "Check its mode, and the options of the export and the mount"
    elif status.st_uid == 0:
        advice = "Give the directory and its files an owner other than root"
    elif _usable_owner(mount, status) is None:
        advice = "An operator can permit that uid with the volume's option owner-at, by-owner, owners or ids"
    else:
        advice = "All such directories of a job must have the same owner"
    reason = f"it belongs to uid {status.st_uid}, and the job accesses this file system as uid {uid}. {advice}."
    if not can_enter:
        raise VolumeError(f"Cannot open directory {directory or '.'} of volume {mount.root.name}: {reason}")
    log.warning("a job cannot write to its volume", volume=mount.root.name, directory=directory, why=reason)
