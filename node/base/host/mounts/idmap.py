"""Idmapped mounts: files owned by some ids on disk appear as owned by a range of host ids.

Owns: user namespaces as maps of ids, and the directory of images' read-only mounts, one for each (directory, first id),
shared by all containers of that range. May not know: containers, LXC. A mount lives in the agent's mount namespace;
`ensure` makes it anew where it is missing.
"""

from __future__ import annotations

import os
import subprocess
import threading
from collections import OrderedDict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from node.base.host.durable_file import closing_fd
from node.base.host.mounts import mount_calls
from node.base.host.mounts.mount_calls import MountError

__all__ = ["IdMap", "IdMapping", "IdMaps", "IdmappedMounts", "MountError", "is_mounted", "range_mapping", "write_maps"]

CACHE_SIZE_MAX = 64
NOBODY = 65_534
GAPS_MAX = 64


class IdMap(msgspec.Struct, frozen=True):
    """`count` ids from `on_disk` on appear as those from `on_host` on; all others as nobody's."""

    on_disk: int
    on_host: int
    count: int


class IdMapping(msgspec.Struct, frozen=True):
    """Users' and groups' ids inside of a container (or on a disk), and what they are on the host."""

    users: tuple[IdMap, ...]
    groups: tuple[IdMap, ...]

    def host_user(self, id: int) -> int:
        """Return the host's id of a user; nobody's for one that has none."""
        return _on_host(self.users, id)

    def host_group(self, id: int) -> int:
        """Return the host's id of a group; nobody's for one that has none."""
        return _on_host(self.groups, id)

    def on_disk(self, first_id: int, count: int) -> IdMapping:
        """Return it for a disk on which 0, 1, ... are written as `count` ids from `first_id` on."""
        return IdMapping(_shift_on_disk(self.users, first_id, count), _shift_on_disk(self.groups, first_id, count))


def range_mapping(first_id: int, width: int, users: Iterable[int] = (), groups: Iterable[int] = ()) -> IdMapping:
    """Map ids from 0 to `width` to those from `first_id` on, except `own` ids, which are the same on both sides."""
    return IdMapping(_maps_with_identity_ids(first_id, width, users), _maps_with_identity_ids(first_id, width, groups))


def _maps_with_identity_ids(first_id: int, width: int, identity_ids: Iterable[int]) -> tuple[IdMap, ...]:
    maps: list[IdMap] = []
    next_id, sorted_ids = 0, sorted(set(identity_ids))
    for each in sorted_ids:
        # Between very many of them the others stay nobody's: the kernel takes a page of text, and no more.
        if next_id < min(each, width) and (not maps or len(sorted_ids) <= GAPS_MAX):
            maps.append(IdMap(next_id, first_id + next_id, min(each, width) - next_id))
        maps.append(IdMap(each, each, 1))
        next_id = each + 1
    return (*maps, IdMap(next_id, first_id + next_id, width - next_id)) if next_id < width else tuple(maps)


def _shift_on_disk(maps: Iterable[IdMap], first_id: int, count: int) -> tuple[IdMap, ...]:
    return tuple(
        IdMap(first_id + each.on_disk, each.on_host, min(each.count, count - each.on_disk))
        for each in maps
        if each.on_disk < count
    )


def _on_host(maps: Iterable[IdMap], id: int) -> int:
    ids = (each.on_host + id - each.on_disk for each in maps if each.on_disk <= id < each.on_disk + each.count)
    return next(ids, NOBODY)


class IdMaps:
    """Descriptors of user namespaces, the kernel's form of a map; the ones used last are kept. For any thread."""

    def __init__(self, cache_size: int = CACHE_SIZE_MAX) -> None:
        self._cache_size = cache_size
        self._cache: OrderedDict[IdMapping, int] = OrderedDict()
        self._lock = threading.Lock()

    def attach(self, source: int, label: str, target: Path, attributes: int, ids: IdMapping) -> None:
        """Mount a directory there with its ids mapped. Blocks for milliseconds for a new map. Raises MountError."""
        with self._lock:
            try:
                mount_calls.attach(source, label, target, attributes, self._namespace(ids))
            finally:
                self._evict(self._cache_size)

    def close(self) -> None:
        """Forget all maps; mounts keep theirs."""
        with self._lock:
            self._evict(0)

    def _namespace(self, ids: IdMapping) -> int:
        if ids not in self._cache:
            self._cache[ids] = _user_namespace(ids)
        self._cache.move_to_end(ids)
        return self._cache[ids]

    def _evict(self, count: int) -> None:
        while len(self._cache) > count:
            os.close(self._cache.popitem(last=False)[1])


class IdmappedMounts:
    """Mounts below one directory, made when first asked for."""

    def __init__(self, directory: Path, width: int) -> None:
        self._directory = directory
        self._width = width
        self._maps = IdMaps(cache_size=0)  # each map is needed once for each image

    def path(self, source: Path, first_id: int) -> Path:
        status = source.stat()
        return self._directory / f"{status.st_dev:x}-{status.st_ino:x}-{first_id}"

    def ensure(self, source: Path, first_id: int) -> Path:
        """The mount of source for ids first_id and up. Blocks for some milliseconds when it has to be made.
        Raises MountError, FileNotFoundError."""
        target = self.path(source, first_id)
        if not is_mounted(target, source):
            target.mkdir(parents=True, exist_ok=True)
            target.parent.chmod(0o711)  # whatever the agent's umask is: mapped roots walk through
            with closing_fd(os.open(source, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
                attributes = mount_calls.RDONLY | mount_calls.NODEV
                self._maps.attach(descriptor, str(source), target, attributes, range_mapping(first_id, self._width))
        return target

    def release(self, source: Path) -> None:
        """Unmounts the source's mounts; what runs on them keeps its own hold."""
        status = source.stat()
        for target in self._directory.glob(f"{status.st_dev:x}-{status.st_ino:x}-*"):
            _remove(target)

    def release_all(self) -> None:
        for target in self._directory.glob("*"):
            _remove(target)
        with suppress(OSError):
            self._directory.rmdir()


def is_mounted(target: Path, source: Path) -> bool:
    try:
        actual, expected = target.stat(), source.stat()
    except FileNotFoundError:
        return False
    return (actual.st_dev, actual.st_ino) == (expected.st_dev, expected.st_ino)


def _remove(target: Path) -> None:
    mount_calls.detach(target)
    with suppress(OSError):
        target.rmdir()


def _user_namespace(ids: IdMapping) -> int:
    """A descriptor of a user namespace of this map. Its only process is ended again; a helper program and no fork, for
    the agent has threads."""
    with subprocess.Popen(
        ["unshare", "--user", "--", "sh", "-c", "echo; read line"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as helper:
        assert helper.stdout is not None, "stdout is a pipe"
        helper.stdout.readline()
        try:
            write_maps(helper.pid, ids)
            return os.open(f"/proc/{helper.pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise MountError(f"cannot map ids starting at {ids.users[0].on_host}: {error.strerror}") from error


def write_maps(pid: int, ids: IdMapping) -> None:
    """Give the user namespace of a process its ids, for good. Raises OSError."""
    for file, maps in (("uid_map", ids.users), ("gid_map", ids.groups)):
        text = "".join(f"{each.on_disk} {each.on_host} {each.count}\n" for each in maps)
        Path(f"/proc/{pid}/{file}").write_text(text)
