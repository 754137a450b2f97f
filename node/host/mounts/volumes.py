"""Volume roots, the host directories that the operator lets containers mount, and safe access to paths below them.

This module parses the configuration of a root, checks which owners may use it, and opens paths below it. No symlink or
rename can escape a root: paths are opened with openat2(2) and RESOLVE_BENEATH, and only the resulting descriptor is
used afterwards.
"""

import errno
import os
import re
import stat
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import msgspec

from node.base.errors import InvalidConfig
from node.host.durable_file import closing_fd
from node.host.errors import HostError
from node.host.mounts import remote_mounts
from node.host.mounts.acting_as import Ids, acting_as, as_owner_if_denied, open_private
from node.host.mounts.idmap import IdMapping, MountError, idmap_error
from node.host.mounts.mount_calls import mount_types
from scheduler.model.spec.files import HOMES, PERSONAL_VOLUMES_ROOT

NAME = re.compile(r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?")
IDS = re.compile(r"(\d{1,10})(?:-(\d{1,10}))?", re.ASCII)
ID_MAX = (1 << 32) - 2
IDS_MAX = 65_536
LARGE_ID_ON_DISK = 65_533
"""The id under which a volume of container ids stores the files of a host user whose uid or gid exceeds 16 bits."""
PARTS_MAX = 16
SHARED_HOMES = f"{HOMES}:shared"
"""A marker that a node advertises with its volume names if HOMES is not partitioned by owner.

No volume can have this name.
"""
EXPECTED = (
    "Use PATH[:OPTION,...] with an absolute path. The options are rw, create, by-owner, owner-at=N, "
    "owners=NAME+NAME, ids=FIRST[-LAST] and local."
)


class VolumeError(HostError):
    """A container cannot use a volume. The message names the volume and the reason."""


class VolumeRoot(msgspec.Struct, frozen=True):
    """A host directory that provides volumes, with its access rules."""

    name: str
    path: Path
    writable: bool = False
    create: bool = False
    by_owner: bool = False
    owners: frozenset[str] | None = None
    """The owners who may use this root. None allows everyone."""
    first_id: int = 0
    last_id: int = IDS_MAX - 1
    """The ids from `first_id` to `last_id` on disk appear as 0, 1, ... in containers."""
    owner_at: int = 0
    """The position (starting at 1) of the path component that names a directory's owner, or 0 if there is none."""
    shares_root_limit: bool = False
    """Whether writes count towards the size limit of the container's root file system, as for a work directory."""
    is_local: bool = False
    """Whether the operator has declared that the directory is not shared with other hosts."""
    device: int | None = None
    """The file system on which the node has checked the directory. Another one at its path must not be used."""

    @property
    def is_per_owner(self) -> bool:
        """Whether each owner can access only their own directories."""
        return self.by_owner or bool(self.owner_at)

    @property
    def shares_homes(self) -> bool:
        """Whether this root holds all users' home directories without access rules, so that only a path indicates its
        owner.
        """
        return self.name == HOMES and not self.is_per_owner and self.owners is None

    @property
    def stores_host_ids(self) -> bool:
        """Whether ids are stored unchanged, so that a host user's files have the same owner as on the host.

        User volumes store only container ids, because the owner's other containers must be able to use their files.
        """
        return (self.first_id, self.last_id) == (0, IDS_MAX - 1) and self.name != PERSONAL_VOLUMES_ROOT

    def stored_ids(self, ids: tuple[int, int]) -> tuple[int, int]:
        """Return the (uid, gid), counted from `first_id`, under which a command with these ids stores its files."""
        if self.stores_host_ids:
            return ids
        uid, gid = (owner_id if owner_id < IDS_MAX else LARGE_ID_ON_DISK for owner_id in ids)
        return uid, gid

    def mapping(self, container: IdMapping, command_ids: tuple[int, int]) -> IdMapping:
        """Return the id mapping of a mount of this root, for a container whose command has the given (uid, gid)."""
        if self.stores_host_ids:
            return container
        renumbered = container.renumbered(command_ids, self.stored_ids(command_ids))
        return renumbered.on_disk(self.first_id, self.last_id - self.first_id + 1)

    def split_owner_directory(self, owner: str, directory: str) -> tuple[str, str]:
        """Split a path into the owner's directory and the remainder. The first part is "" if the root is shared.

        Raises VolumeError if the path belongs to another owner.
        """
        if self.by_owner:
            return owner, directory
        parts = directory.split("/")
        if self.owner_at and parts[self.owner_at - 1 : self.owner_at] != [owner]:
            raise VolumeError(
                f"Cannot use directory {directory or '.'} of volume {self.name}: component {self.owner_at} of the path "
                f"must be {owner}."
            )
        return "/".join(parts[: self.owner_at]), "/".join(parts[self.owner_at :])

    def require_responsive(self) -> None:
        """Raise MountUnavailable if the root is on a file server that is stale or does not respond."""
        if reason := self._unresponsive_reason():
            raise remote_mounts.MountUnavailable(f"cannot use volume {self.name}: {reason}")

    def _unresponsive_reason(self) -> str:
        return remote_mounts.unavailable((str(self.path),), mount_types()).get(str(self.path), "")

    def unavailable_reason(self) -> str | None:
        """Return the reason why this root cannot be offered, worded for an operator, or None if it can."""
        if reason := self._unresponsive_reason():
            return f"{self.path}: {reason}"
        try:
            status = os.stat(self.path)
        except OSError as error:
            return f"{self.path}: {error.strerror}"
        if not stat.S_ISDIR(status.st_mode):
            return f"{self.path} is not a directory"
        if status.st_uid == os.geteuid() and not os.access(self.path, os.X_OK):
            return f"the file server denies root access to {self.path} (run `chmod 0711` on the server's directory)"
        if not self.writable or self.first_id or _is_private(self.path) or _nosuid(self.path):
            return None
        if not _lacks_idmap(self.path):
            return (
                f"containers could create setuid-root files that local users can run (run `chmod 0700 {self.path}`, "
                "mount it nosuid, or give it separate ids with ids=FIRST-LAST)"
            )
        if self.is_per_owner:  # A container gets only the ids of its owner's directory, and never those of root.
            return None
        return f"containers could create setuid files for other users (mount {self.path} with nosuid)"


def read_roots(table: Mapping[str, str]) -> dict[str, VolumeRoot]:
    """Parse the `files.volumes` table into roots by name. Raises InvalidConfig if an entry is malformed."""
    return {name: _read_root(name, text) for name, text in table.items()}


def _read_root(name: str, text: str) -> VolumeRoot:
    field = f"files.volumes.{name}"
    if not NAME.fullmatch(name):
        raise InvalidConfig(field, name, "Use a name of 1 to 32 lowercase letters, digits, underscores or hyphens.")
    path, _, rest = text.partition(":")
    options: dict[str, str] = {}
    if rest:
        for option in rest.split(","):
            key, equals, value = option.partition("=")
            valid_keys = ("owners", "ids", "owner-at") if equals else ("rw", "create", "by-owner", "local")
            if key not in valid_keys:
                raise InvalidConfig(field, text, EXPECTED)
            options[key] = value
    has_empty_owner = "owners" in options and not all(_owners(options))
    if not path.startswith("/") or ".." in path.split("/") or has_empty_owner:
        raise InvalidConfig(field, text, EXPECTED)
    owner_at = options.get("owner-at", "0")
    if not owner_at.isdecimal() or int(owner_at) > PARTS_MAX or (int(owner_at) and "by-owner" in options):
        raise InvalidConfig(
            field,
            text,
            "Use either by-owner or owner-at=N. "
            f"N is the position, from 1 to {PARTS_MAX}, of the path component that must equal the user's name.",
        )
    first_id, last_id = _read_ids(field, options.get("ids", f"0-{IDS_MAX - 1}"))
    owners = frozenset(_owners(options)) if "owners" in options else None
    return VolumeRoot(
        name=name,
        path=Path(path),
        writable="rw" in options,
        create="create" in options,
        by_owner="by-owner" in options,
        owners=owners,
        first_id=first_id,
        last_id=last_id,
        owner_at=int(owner_at),
        is_local="local" in options,
    )


def _owners(options: Mapping[str, str]) -> list[str]:
    return options["owners"].split("+")


def _read_ids(field: str, text: str) -> tuple[int, int]:
    match = IDS.fullmatch(text)
    if match:
        first_text, last_text = match.groups()
        first = int(first_text)
        last = int(last_text or first_text)
        if first <= last <= ID_MAX and last - first < IDS_MAX:
            return first, last
    raise InvalidConfig(field, text, f"Use ids=FIRST[-LAST] with at most {IDS_MAX} ids.")


def _is_private(path: Path) -> bool:
    """Return whether this directory or one of its ancestors is not traversable by other users of the host."""
    real = path.resolve()
    return any(not directory.stat().st_mode & stat.S_IXOTH for directory in (real, *real.parents))


def _lacks_idmap(path: Path) -> bool:
    """Return whether it is certain that no container can get an idmapped mount of a directory below `path`."""
    prefix = os.path.join(path.resolve(), "")
    if os.geteuid() != 0 or any(point.startswith(prefix) for point in mount_types()):
        return False
    try:
        return idmap_error(path) is not None
    except MountError:  # The trial needs a user namespace.
        return False


def _nosuid(path: Path) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_NOSUID)


def open_directory(root: VolumeRoot, owner: str, directory: str, owner_ids: Ids = (0, 0)) -> int:
    """Open a directory below a root and return an O_PATH descriptor, which the caller must close.

    If the root allows it, missing directories are created with the container-side (uid, gid) in `owner_ids`. Raises
    VolumeError on failure.
    """
    uid, gid = (root.first_id + owner_id for owner_id in owner_ids)

    def create(parent: int, name: str, _is_owners: bool) -> None:
        _make_as_root(parent, name, 0o700, (uid, gid))

    descriptor, _ = _walk(root, owner, directory, create if root.create else None)
    return descriptor


def create_directory(root: VolumeRoot, owner: str, directory: str, ids: Ids) -> None:
    """Create the missing directories of a path on a file system that cannot be idmapped. Raises VolumeError."""

    def create(parent: int, name: str, is_owners: bool) -> None:
        mode = 0o700 if is_owners else 0o711  # Other users pass through it as themselves.
        try:
            with acting_as(ids):  # With root_squash, root could not change the owner afterwards.
                os.mkdir(name, mode, dir_fd=parent)
        except PermissionError:
            _make_as_root(parent, name, mode, ids)

    descriptor, _ = _walk(root, owner, directory, create)
    os.close(descriptor)


def open_nearest(root: VolumeRoot, owner: str, directory: str) -> tuple[int, bool]:
    """Open the last directory of a path that exists. Also return whether `owner` may mount it. Raises VolumeError."""
    return _walk(root, owner, directory, None, on_missing=lambda _: None)


def first_missing(root: VolumeRoot, owner: str, directory: str) -> str:
    """Return the shortest part of a path that does not exist, or "". Raises VolumeError."""
    missing: list[str] = []
    descriptor, _ = _walk(root, owner, directory, None, on_missing=missing.append)
    os.close(descriptor)
    return "".join(missing)


def _walk(
    root: VolumeRoot,
    owner: str,
    directory: str,
    create: Callable[[int, str, bool], None] | None,
    *,
    on_missing: Callable[[str], None] | None = None,
) -> tuple[int, bool]:
    """Open each directory of a path. Return the last one, and whether it is at or below the owner's directory.

    With `on_missing`, a missing directory ends the walk, and its path is passed to that function.
    """
    owner_directory, rest = root.split_owner_directory(owner, directory)
    is_owners = not owner_directory
    try:
        with ExitStack() as descriptors:
            current = descriptors.enter_context(closing_fd(os.open(root.path, os.O_PATH | os.O_DIRECTORY)))
            if root.device not in (None, os.fstat(current).st_dev):
                raise remote_mounts.MountUnavailable(f"cannot use volume {root.name}: it was just unmounted")
            # Symlinks cannot lead to the owner's directory, and cannot escape it.
            for path, follow in ((owner_directory, False), (rest, True)):
                base = current
                names = path.split("/") if path else []
                for depth, name in enumerate(names, 1):
                    open_next = partial(open_private, base, "/".join(names[:depth]), follow=follow)
                    is_next_owners = follow or depth == len(names)
                    try:
                        descriptor = open_next()
                    except FileNotFoundError:
                        if on_missing is not None:
                            above = [owner_directory] if follow and owner_directory else []
                            on_missing("/".join(above + names[:depth]))
                            return os.dup(current), is_owners
                        if create is None:
                            raise
                        with suppress(FileExistsError):
                            create(current, name, is_next_owners)
                        descriptor = open_next()
                    current = descriptors.enter_context(closing_fd(descriptor))
                    is_owners = is_next_owners
            return os.dup(current), is_owners
    except OSError as error:
        raise VolumeError(
            f"Cannot open directory {directory or '.'} of volume {root.name}: {_reason(error)}."
        ) from None


def open_file(root: VolumeRoot, owner: str, path: str) -> int:
    """Open a regular file below a root and return an O_PATH descriptor.

    Raises VolumeError on failure, including when the file is a symlink.
    """
    directory, _, name = path.rpartition("/")
    with closing_fd(open_directory(root, owner, directory)) as parent:
        try:
            flags = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
            file = as_owner_if_denied(parent, lambda: os.open(name, flags, dir_fd=parent))
        except OSError as error:
            raise VolumeError(f"Cannot open file {path} of volume {root.name}: {error.strerror}.") from None
    if not stat.S_ISREG(os.fstat(file).st_mode):
        os.close(file)
        raise VolumeError(f"Cannot open file {path} of volume {root.name}: it is not a regular file.")
    return file


def _make_as_root(parent: int, name: str, mode: int, ids: Ids) -> None:
    os.mkdir(name, mode, dir_fd=parent)
    with closing_fd(open_private(parent, name, follow=False)) as created:
        # Change the owner only of the directory just created. Another one may have been renamed to this path.
        if os.fstat(created).st_uid == os.geteuid():
            os.chown(f"/proc/self/fd/{created}", *ids)


def _reason(error: OSError) -> str:
    messages = {
        errno.EXDEV: "a symlink points outside the volume",
        errno.ELOOP: "the path contains a symlink where none is allowed",
        errno.ENOENT: "it does not exist",
        errno.ENOTDIR: "it is not a directory",
        errno.EACCES: "permission denied (with root_squash, create it on the file server for a regular user)",
    }
    return messages.get(error.errno or 0, error.strerror or str(error))
