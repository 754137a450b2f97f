"""The directories of this node that the operator lets containers mount, and safe access to folders below them.

Owns the syntax of a volume root, which owners may use it, and the opening of folders below it. No link or rename can
lead outside: openat2(2) with RESOLVE_BENEATH opens a folder, and afterwards only the descriptor is used, never the
path. Knows no containers, mounts or jobs.
"""

from __future__ import annotations

import errno
import os
import re
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from node.base.errors import InvalidConfig
from node.base.host.durable_file import closing_fd
from node.base.host.errors import HostError
from node.base.host.mounts.mount_calls import open_beneath

NAME = re.compile(r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?")
IDS = re.compile(r"(\d{1,10})(?:-(\d{1,10}))?", re.ASCII)
ID_MAX = (1 << 32) - 2
IDS_MAX = 65_536
PARTS_MAX = 16
HOMES = "homes"
"""The name of the root below which sites' users have their homes."""
SHARED_HOMES = f"{HOMES}:shared"
"""Said beside the names of a node's volumes where HOMES is not parted by owner; no volume is called so."""
EXPECTED = (
    "Use PATH[:OPTION,...] with an absolute path. The options are rw, create, by-owner, owner-at=PART, "
    "owners=NAME+NAME and ids=FIRST[-LAST]."
)


class VolumeError(HostError):
    """A volume that a container can't have: names it and why."""


class VolumeRoot(msgspec.Struct, frozen=True):
    """One directory and what may be done below it."""

    name: str
    path: Path
    writable: bool = False
    create: bool = False
    by_owner: bool = False
    owners: frozenset[str] | None = None
    """None: everybody."""
    first_id: int = 0
    last_id: int = IDS_MAX - 1
    """The ids on disk that are 0, 1, ... inside containers."""
    owner_at: int = 0
    """Which part of a folder's path names whose it is, from 1 on; 0: none."""

    @property
    def is_per_owner(self) -> bool:
        """Whether everybody has only folders of their own."""
        return self.by_owner or bool(self.owner_at)

    @property
    def shares_homes(self) -> bool:
        """Whether it has everybody's homes, and only a folder's path can say whose it is."""
        return self.name == HOMES and not self.is_per_owner and self.owners is None

    def split_owner_directory(self, owner: str, directory: str) -> tuple[str, str]:
        """Return an owner's own folder below it ("": the root is everybody's), and the rest of the way to this one."""
        if self.by_owner:
            return owner, directory
        parts = directory.split("/")
        if self.owner_at and parts[self.owner_at - 1 : self.owner_at] != [owner]:
            raise VolumeError(
                f"Cannot use directory {directory or '.'} of volume {self.name}: component {self.owner_at} of the path "
                f"must be {owner}."
            )
        return "/".join(parts[: self.owner_at]), "/".join(parts[self.owner_at :])

    def unavailable_reason(self) -> str | None:
        """Why this root can't be offered, in an operator's words; None if it can."""
        try:
            status = os.stat(self.path)
        except OSError as error:
            return f"{self.path}: {error.strerror}"
        if not stat.S_ISDIR(status.st_mode):
            return f"{self.path} is not a directory"
        if self.writable and self.first_id == 0 and not (_is_private(self.path) or _nosuid(self.path)):
            return (
                f"containers could create setuid-root files that local users can run (run `chmod 0700 {self.path}`, "
                "mount it nosuid, or give it separate ids with ids=FIRST-LAST)"
            )
        return None


def read_roots(table: Mapping[str, str]) -> dict[str, VolumeRoot]:
    """Return the roots of a configuration's table, by name; InvalidConfig."""
    return {name: _read_root(name, text) for name, text in table.items()}


def _read_root(name: str, text: str) -> VolumeRoot:
    field = f"files.volumes.{name}"
    if not NAME.fullmatch(name):
        raise InvalidConfig(field, name, "Use a name of 1 to 32 lowercase letters, digits, underscores or hyphens.")
    path, _, rest = text.partition(":")
    flags = dict.fromkeys(("rw", "create", "by-owner"), False)
    options: dict[str, str] = {}
    for option in rest.split(",") if rest else []:
        key, equals, value = option.partition("=")
        if (key in flags) == bool(equals) or (equals and key not in ("owners", "ids", "owner-at")):
            raise InvalidConfig(field, text, EXPECTED)
        options[key] = value
    if not path.startswith("/") or ".." in path.split("/") or ("owners" in options and not all(_owners(options))):
        raise InvalidConfig(field, text, EXPECTED)
    owner_at = options.get("owner-at", "0")
    if not owner_at.isdecimal() or int(owner_at) > PARTS_MAX or (int(owner_at) and "by-owner" in options):
        raise InvalidConfig(field, text, f"Use either by-owner or owner-at=PART, where PART is from 1 to {PARTS_MAX}.")
    first_id, last_id = _read_ids(field, options.get("ids", f"0-{IDS_MAX - 1}"))
    owners = frozenset(_owners(options)) if "owners" in options else None
    allowed = ("rw" in options, "create" in options, "by-owner" in options)
    return VolumeRoot(name, Path(path), *allowed, owners, first_id, last_id, int(owner_at))


def _owners(options: Mapping[str, str]) -> list[str]:
    return options["owners"].split("+")


def _read_ids(field: str, text: str) -> tuple[int, int]:
    match = IDS.fullmatch(text)
    first = int(match[1]) if match else -1
    last = int(match[2]) if match and match[2] else first
    if not (match and first <= last <= ID_MAX and last - first < IDS_MAX):
        raise InvalidConfig(field, text, f"Use ids=FIRST[-LAST] with at most {IDS_MAX} ids.")
    return first, last


def _is_private(path: Path) -> bool:
    """Whether other users of the host can't pass this directory or one above it."""
    real = path.resolve()
    return any(not each.stat().st_mode & stat.S_IXOTH for each in (real, *real.parents))


def _nosuid(path: Path) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_NOSUID)


def open_directory(root: VolumeRoot, owner: str, directory: str, owner_ids: tuple[int, int] = (0, 0)) -> int:
    """A descriptor (O_PATH) of a folder below a root, made if it is missing and the root allows that; what is made
    belongs to this user and group inside.

    Raises VolumeError. The caller closes it.
    """
    owner_directory, rest = root.split_owner_directory(owner, directory)
    try:
        with closing_fd(os.open(root.path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as base_fd:
            if not owner_directory:
                return _open_below(root, base_fd, rest, owner_ids)
            if root.create:
                _make_all(root, base_fd, owner_directory, owner_ids)
            # From here on the owner's folder is what no link leads out of.
            with closing_fd(open_beneath(base_fd, owner_directory, follow=False)) as owner_fd:
                return _open_below(root, owner_fd, rest, owner_ids)
    except OSError as error:
        raise VolumeError(
            f"Cannot open directory {directory or '.'} of volume {root.name}: {_reason(error)}."
        ) from None


def open_file(root: VolumeRoot, owner: str, path: str) -> int:
    """A descriptor (O_PATH) of a plain file below a root, and never of a link. Raises VolumeError."""
    directory, _, name = path.rpartition("/")
    with closing_fd(open_directory(root, owner, directory)) as parent:
        try:
            file = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
        except OSError as error:
            raise VolumeError(f"Cannot open file {path} of volume {root.name}: {error.strerror}.") from None
    if not stat.S_ISREG(os.fstat(file).st_mode):
        os.close(file)
        raise VolumeError(f"Cannot open file {path} of volume {root.name}: it is not a regular file.")
    return file


def _open_below(root: VolumeRoot, base_fd: int, directory: str, owner_ids: tuple[int, int]) -> int:
    if directory and root.create:
        _make_all(root, base_fd, directory, owner_ids)
    return open_beneath(base_fd, directory or ".")


def _make_all(root: VolumeRoot, base_fd: int, path: str, owner_ids: tuple[int, int]) -> None:
    parts = path.split("/")
    for depth in range(len(parts)):
        _make(root, base_fd, "/".join(parts[: depth + 1]), owner_ids)


def _make(root: VolumeRoot, base_fd: int, path: str, owner_ids: tuple[int, int]) -> None:
    """Make one directory if it is missing."""
    parent_path, _, name = path.rpartition("/")
    with closing_fd(open_beneath(base_fd, parent_path or ".")) as parent, suppress(FileExistsError):
        os.mkdir(name, 0o700, dir_fd=parent)
        with closing_fd(open_beneath(parent, name, follow=False)) as created:
            # Only what is fresh from mkdir: something else may have been renamed to this place.
            if os.fstat(created).st_uid == os.geteuid():
                os.chown(f"/proc/self/fd/{created}", *(root.first_id + each for each in owner_ids))


def _reason(error: OSError) -> str:
    messages = {
        errno.EXDEV: "a symlink points outside the volume",
        errno.ELOOP: "the path contains a symlink where none is allowed",
        errno.ENOENT: "it does not exist",
        errno.ENOTDIR: "it is not a directory",
    }
    return messages.get(error.errno or 0, error.strerror or str(error))
