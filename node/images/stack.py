"""Resolve paths and users in a stack of images, as a container would.

Symlink targets are controlled by the image's author, so they are never followed on the host. They are resolved within
the stack instead.
"""

import os
import re
import stat
from pathlib import Path

import msgspec

from node.images.archive.entries import CONTAINER_ID_MAX
from node.images.archive.links import resolve_symlinks
from node.images.config import EMPTY, ImageConfig
from node.images.errors import ImageError

PASSWD_BYTES_MAX = 1 << 20
GROUPS_MAX = 64
_NUMBER = re.compile(r"[0-9]{1,10}")


class ContainerUser(msgspec.Struct, frozen=True):
    """The user that a container's command runs as, inside the container."""

    uid: int = 0
    gid: int = 0
    home: str = "/root"
    groups: tuple[int, ...] = ()
    """Supplementary group IDs."""


class ImageStack(msgspec.Struct, frozen=True):
    """A stack of root file systems, topmost first, with the topmost non-empty run configuration."""

    roots: tuple[Path, ...]
    config: ImageConfig = EMPTY
    stop_signal: str = ""

    def user(self, wanted: str = "") -> ContainerUser:
        """Look up a user, by default the image's. This call blocks. Raises ImageError if the image has no such user."""
        name = wanted or self.config.user
        return find_user(self.roots, name) if name else ContainerUser()

    def groups(self, wanted: tuple[str, ...]) -> tuple[int, ...]:
        """Resolve group names or numbers to IDs. This call blocks. Raises ImageError if the image has no such group."""
        return tuple(_id(f"Group {name!r}", _group(self.roots, name)) for name in wanted)

    def has_program(self, program: str) -> bool:
        """Return whether an absolute path exists, or a name is in the image's PATH. This call blocks."""
        directories = dict(self.config.env).get("PATH", "/usr/local/bin:/usr/bin:/usr/sbin:/bin:/sbin").split(":")
        return any(locate(self.roots, os.path.join(directory, program)) for directory in directories)

    def is_systemd(self, command: str) -> bool:
        """Return whether a command is systemd, or an `init` that links to it (unlike busybox's). This call blocks."""
        if os.path.basename(command) == "init":
            command = real_path(self.roots, command if "/" in command else "/sbin/init") or ""
        return os.path.basename(command) == "systemd"


def locate(roots: tuple[Path, ...], path: str) -> Path | None:
    """Return the host path of a container path, or None if it does not exist. The result is never a symlink."""
    real = real_path(roots, path)
    return _topmost(roots, real) if real is not None else None


def real_path(roots: tuple[Path, ...], path: str) -> str | None:
    """Resolve the symlinks in a container path, which need not exist.

    The result is relative to the root. Returns None for a symlink loop.
    """

    def target_at(entry_path: bytes) -> bytes | None:
        topmost = _topmost(roots, os.fsdecode(entry_path))
        if topmost is not None and topmost.is_symlink():
            return os.readlink(os.fsencode(topmost))
        return None

    real = resolve_symlinks(os.fsencode(path), target_at)
    return None if real is None else os.fsdecode(real)


def _topmost(roots: tuple[Path, ...], path: str) -> Path | None:
    """Return the topmost entry at a resolved path. As in overlayfs, a file hides a directory in a lower image."""
    parts = path.split("/") if path else []
    for root in roots:
        host_path = root
        for part in parts[:-1]:
            host_path = host_path / part
            if os.path.lexists(host_path) and not _is_directory(host_path):
                return None
        host_path = root.joinpath(*parts)
        if os.path.lexists(host_path):
            return host_path
    return None


def merged_directories(roots: tuple[Path, ...], path: str) -> list[Path]:
    """Return the directories that a container sees merged at a resolved path, topmost first."""
    directories: list[Path] = []
    for root in roots:
        host_path = str(root)
        for part in path.strip("/").split("/"):
            host_path = f"{host_path}/{part}"
            if not os.path.lexists(host_path):
                break
            if not stat.S_ISDIR(os.lstat(host_path).st_mode):
                return directories
        else:
            directories.append(Path(host_path))
    return directories


def _is_directory(path: Path) -> bool:
    return stat.S_ISDIR(path.lstat().st_mode)


def find_user(roots: tuple[Path, ...], wanted: str) -> ContainerUser:
    """Resolve `USER[:GROUP]`, given as names or numbers.

    Without a group, the user gets all supplementary groups listed in /etc/group.
    """
    name, _, group = wanted.partition(":")
    entries = _table(roots, "/etc/passwd")
    entry = next((row for row in entries if name == row[0]), None)
    if entry is None and _NUMBER.fullmatch(name):
        unlisted_user = [name, "", name, "0", "", "/"]  # a numeric user needs no entry, and gets group 0 and home /
        entry = next((row for row in entries if row[2:3] == [name]), unlisted_user)
    if entry is None or len(entry) < 6:
        raise ImageError(f"User {name!r} not found in the image's /etc/passwd.")
    subject = f"User {wanted!r}"
    login, _, uid_text, gid_text, _, home = entry[:6]
    if group:
        gid_text = _group(roots, group)
    gid = _id(subject, gid_text)
    groups = () if group else _groups_of(roots, login, gid)
    if not home.startswith("/"):
        home = "/"
    return ContainerUser(_id(subject, uid_text), gid, home, groups)


def _groups_of(roots: tuple[Path, ...], name: str, gid: int) -> tuple[int, ...]:
    groups = set()
    for row in _table(roots, "/etc/group"):
        if len(row) < 4:
            continue
        _, _, gid_text, members = row[:4]
        if name in members.split(",") and _NUMBER.fullmatch(gid_text):
            groups.add(int(gid_text))
    groups.discard(gid)
    return tuple(sorted(group_id for group_id in groups if group_id <= CONTAINER_ID_MAX))[:GROUPS_MAX]


def _group(roots: tuple[Path, ...], name: str) -> str:
    if _NUMBER.fullmatch(name):
        return name
    for row in _table(roots, "/etc/group"):
        if len(row) < 3:
            continue
        group_name, _, gid_text = row[:3]
        if group_name == name:
            return gid_text
    raise ImageError(f"Group {name!r} not found in the image's /etc/group.")


def _id(subject: str, text: str) -> int:
    if not _NUMBER.fullmatch(text) or int(text) > CONTAINER_ID_MAX:
        raise ImageError(f"{subject} has the invalid ID {text[:20]!r}. IDs must be between 0 and {CONTAINER_ID_MAX}.")
    return int(text)


def _table(roots: tuple[Path, ...], path: str) -> list[list[str]]:
    file = locate(roots, path)
    if file is None:
        return []
    with open(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), errors="replace") as opened:
        return [line.split(":") for line in opened.read(PASSWD_BYTES_MAX).splitlines()]
