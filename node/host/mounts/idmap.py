"""Idmapped mounts, which make files appear to be owned by a range of host ids instead of their ids on disk.

The kernel takes an id mapping in the form of a user namespace, which `IdMaps` creates and caches. `IdmappedMounts`
has one read-only mount for each pair of image directory and id range, shared by all containers of that range. The
mounts live in the agent's mount namespace, and `ensure` recreates a missing one. Each container's start copies that
namespace, so only the mounts of starting containers and of the most recent ranges are kept.
"""

import os
import subprocess
import threading
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise
from pathlib import Path

import msgspec

from node.host.durable_file import closing_fd
from node.host.mounts import mount_calls
from node.host.mounts.mount_calls import MountError as MountError

CACHE_SIZE_MAX = 64
RECENT_RANGES_MAX = 8
"""The number of id ranges whose image mounts are kept for their next containers."""
NOBODY = 65_534
GAPS_MAX = 64
RUNS_MAX = 128
"""The number of id ranges that always fit in a mapping. The kernel accepts less than one page of text."""
SYSTEM_ID_MAX = 999


class IdMap(msgspec.Struct, frozen=True):
    """Maps `count` ids starting at `on_disk` to ids starting at `on_host`. Unmapped ids appear as nobody."""

    on_disk: int
    on_host: int
    count: int


class IdMapping(msgspec.Struct, frozen=True):
    """Maps the user and group ids in a container (or on a disk) to host ids."""

    users: tuple[IdMap, ...]
    groups: tuple[IdMap, ...]

    def host_user(self, id: int) -> int:
        """Return the host uid for a uid, or NOBODY if it is not mapped."""
        return _on_host(self.users, id)

    def host_group(self, id: int) -> int:
        """Return the host gid for a gid, or NOBODY if it is not mapped."""
        return _on_host(self.groups, id)

    def on_disk(self, first_id: int, count: int) -> IdMapping:
        """Return the mapping for a disk that stores the ids 0, 1, ... as `count` ids starting at `first_id`."""
        return IdMapping(_shift_on_disk(self.users, first_id, count), _shift_on_disk(self.groups, first_id, count))

    def with_host_ids(self, ids: tuple[int, int], host_ids: tuple[int, int]) -> IdMapping:
        """Return a mapping in which the (uid, gid) `ids` has other ids on the host."""
        uid, gid = ids
        host_uid, host_gid = host_ids
        users = (*_without(self.users, uid), IdMap(uid, host_uid, 1))
        return IdMapping(users, (*_without(self.groups, gid), IdMap(gid, host_gid, 1)))

    def renumbered(self, ids: tuple[int, int], stored: tuple[int, int]) -> IdMapping:
        """Return the mapping for a disk that stores the (uid, gid) `ids` as `stored`."""
        uid, gid = ids
        stored_uid, stored_gid = stored
        return IdMapping(_renumber(self.users, uid, stored_uid), _renumber(self.groups, gid, stored_gid))


def range_mapping(first_id: int, width: int, users: Iterable[int] = (), groups: Iterable[int] = ()) -> IdMapping:
    """Map the `width` ids from 0 to ids starting at `first_id`. The ids in `users` and `groups` map to themselves."""
    return IdMapping(
        _maps_with_identity_ids(first_id, width, tuple(users)), _maps_with_identity_ids(first_id, width, tuple(groups))
    )


@lru_cache(maxsize=CACHE_SIZE_MAX)
def _maps_with_identity_ids(first_id: int, width: int, identity_ids: tuple[int, ...]) -> tuple[IdMap, ...]:
    maps: list[IdMap] = []
    next_id = 0
    runs = _runs(sorted(set(identity_ids)), first_id)
    for low, high in runs:
        # With many runs, the gaps between them stay unmapped, so that the mapping fits.
        if next_id < min(low, width) and (not maps or len(runs) <= GAPS_MAX):
            maps.append(IdMap(next_id, first_id + next_id, min(low, width) - next_id))
        maps.append(IdMap(low, low, high - low + 1))
        next_id = high + 1
    if next_id < width:
        return (*maps, IdMap(next_id, first_id + next_id, width - next_id))
    return tuple(maps)


def _runs(ids: list[int], avoided: int) -> list[tuple[int, int]]:
    """Return at most RUNS_MAX (lowest, highest) ranges that contain the sorted `ids` and do not span `avoided`.

    If the ids need more ranges, the smallest gaps are closed, and those between system groups last. Mapping a group
    does not make a process a member of it, and a host user's job has no capability to change its groups.
    """

    def importance(gap: tuple[int, int]) -> tuple[bool, bool, int]:
        low, high = gap
        return low < avoided < high, low <= SYSTEM_ID_MAX, high - low

    gaps = [(low, high) for low, high in pairwise(ids) if high - low > 1]
    gaps.sort(key=importance, reverse=True)
    gap_bounds = [bound for gap in gaps[: RUNS_MAX - 1] for bound in gap]
    bounds = sorted([*ids[:1], *gap_bounds, *ids[-1:]])
    return list(zip(bounds[::2], bounds[1::2], strict=True))


def _renumber(maps: tuple[IdMap, ...], id: int, stored: int) -> tuple[IdMap, ...]:
    if id == stored:
        return maps
    return (*_without(_without(maps, id), stored), IdMap(stored, _on_host(maps, id), 1))


def _without(maps: Iterable[IdMap], id: int) -> Iterator[IdMap]:
    for id_map in maps:
        offset = id - id_map.on_disk
        if not 0 <= offset < id_map.count:
            yield id_map
            continue
        parts = (
            IdMap(id_map.on_disk, id_map.on_host, offset),
            IdMap(id + 1, id_map.on_host + offset + 1, id_map.count - offset - 1),
        )
        yield from (part for part in parts if part.count)


def _shift_on_disk(maps: Iterable[IdMap], first_id: int, count: int) -> tuple[IdMap, ...]:
    return tuple(
        IdMap(first_id + id_map.on_disk, id_map.on_host, min(id_map.count, count - id_map.on_disk))
        for id_map in maps
        if id_map.on_disk < count
    )


def _on_host(maps: Iterable[IdMap], id: int) -> int:
    for id_map in maps:
        offset = id - id_map.on_disk
        if 0 <= offset < id_map.count:
            return id_map.on_host + offset
    return NOBODY


class IdMaps:
    """A thread-safe LRU cache of user namespace descriptors, one for each id mapping."""

    def __init__(self, cache_size: int = CACHE_SIZE_MAX) -> None:
        self._cache_size = cache_size
        self._cache: OrderedDict[IdMapping, int] = OrderedDict()
        self._lock = threading.Lock()

    def attach(self, source: int, label: str, target: Path, attributes: int, ids: IdMapping) -> None:
        """Mount the directory `source` at `target` with its ids mapped.

        This call blocks for a few milliseconds if the mapping is new. Raises MountError on failure.
        """
        with self._lock:
            try:
                mount_calls.attach(source, label, target, attributes, self._namespace(ids))
            finally:
                self._evict(self._cache_size)

    def close(self) -> None:
        """Close all cached namespaces. Existing mounts keep their mappings."""
        with self._lock:
            self._evict(0)

    def _namespace(self, ids: IdMapping) -> int:
        if ids not in self._cache:
            self._cache[ids] = _user_namespace(ids)
        self._cache.move_to_end(ids)
        return self._cache[ids]

    def _evict(self, count: int) -> None:
        while len(self._cache) > count:
            _ids, descriptor = self._cache.popitem(last=False)
            os.close(descriptor)


class IdmappedMounts:
    """Idmapped mounts below one directory, created on demand. All methods are thread-safe.

    A container needs its mounts only until it has started, because its overlay then has its own references.
    """

    def __init__(self, directory: Path, width: int) -> None:
        self._directory = directory
        self._width = width
        self._maps = IdMaps(cache_size=0)  # each mapping is needed only once per image
        self._recent: OrderedDict[int, None] = OrderedDict()
        """The first ids of the ranges whose mounts may be used without `_mounting`, in order of their last use."""
        self._starting: dict[str, int] = {}
        """The first id of each container that has not started yet."""
        self._recent_lock = threading.Lock()
        self._mounting = threading.Lock()

    def path(self, source: Path, first_id: int) -> Path:
        status = source.stat()
        return self._directory / f"{status.st_dev:x}-{status.st_ino:x}-{first_id}"

    def is_recent(self, first_id: int) -> bool:
        """Return whether the mounts that were created for a range still exist."""
        return first_id in self._recent

    def ensure(self, source: Path, first_id: int, container: str) -> Path:
        """Return the mount of `source` for the range that starts at `first_id`. It stays until `started(container)`.

        This call blocks for a few milliseconds if it has to create the mount. Raises MountError or FileNotFoundError.
        """
        target = self.path(source, first_id)
        with self._recent_lock:
            self._starting[container] = first_id
            if first_id in self._recent and is_mounted(target, source):
                self._recent.move_to_end(first_id)
                return target
        with self._mounting:
            if not is_mounted(target, source):
                self._mount(source, target, first_id)
            self._keep_recent(first_id)
        return target

    def _mount(self, source: Path, target: Path, first_id: int) -> None:
        target.mkdir(parents=True, exist_ok=True)
        target.parent.chmod(0o711)  # override the umask: containers' root users must traverse it
        with closing_fd(os.open(source, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
            attributes = mount_calls.RDONLY | mount_calls.NODEV
            self._maps.attach(descriptor, str(source), target, attributes, range_mapping(first_id, self._width))

    def _keep_recent(self, first_id: int) -> None:
        """Record the use of a range, and unmount the images of the older ones."""
        with self._recent_lock:
            self._recent[first_id] = None
            needed = set(self._starting.values())
            unneeded = [older for older in list(self._recent)[:-RECENT_RANGES_MAX] if older not in needed]
            for older in unneeded:
                del self._recent[older]
        for older in unneeded:
            for target in self._directory.glob(f"*-{older}"):
                _remove(target)

    def started(self, container: str) -> None:
        """Record that a container has started or was removed, so that it no longer needs its mounts."""
        with self._recent_lock:
            self._starting.pop(container, None)

    def release(self, source: Path) -> None:
        """Unmount all mounts of `source`. Running containers keep their own references."""
        status = source.stat()
        for target in self._directory.glob(f"{status.st_dev:x}-{status.st_ino:x}-*"):
            _remove(target)

    def release_all(self) -> None:
        self._recent.clear()
        for target in self._directory.glob("*"):
            _remove(target)
        with suppress(OSError):
            self._directory.rmdir()


def idmap_error(directory: Path) -> str | None:
    """Return why the file system of a directory cannot be idmapped, or None if it can.

    The first call for a directory blocks for a few milliseconds. Raises OSError or MountError if it cannot try.
    """
    # The device number of a file system without a disk is reused after it is unmounted.
    return _idmap_error((directory.stat().st_dev, os.statvfs(directory).f_fsid), directory)


def can_idmap(descriptor: int) -> bool:
    """Return whether the file system of an open directory or file can be idmapped. Raises OSError or MountError."""
    return idmap_error(Path(f"/proc/self/fd/{descriptor}")) is None


@lru_cache(maxsize=CACHE_SIZE_MAX)
def _idmap_error(_file_system: tuple[int, int], directory: Path) -> str | None:
    with closing_fd(_user_namespace(range_mapping(NOBODY, 1))) as namespace:
        try:
            mount_calls.require_idmap(directory, namespace)
        except MountError as error:
            return str(error)
    return None


def is_mounted(target: Path, source: Path) -> bool:
    try:
        actual = target.stat()
        expected = source.stat()
    except FileNotFoundError:
        return False
    return (actual.st_dev, actual.st_ino) == (expected.st_dev, expected.st_ino)


def _remove(target: Path) -> None:
    mount_calls.detach(target)
    with suppress(OSError):
        target.rmdir()


def _user_namespace(ids: IdMapping) -> int:
    """Create a user namespace with this mapping and return a descriptor for it.

    The namespace is created by a short-lived helper program, because the agent has threads and cannot safely fork.
    """
    with subprocess.Popen(
        ["unshare", "--user", "--", "sh", "-c", "echo; read line"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as helper:
        assert helper.stdout is not None, "stdout is a pipe"
        helper.stdout.readline()  # Wait until the helper is in its namespace.
        try:
            write_maps(helper.pid, ids)
            return os.open(f"/proc/{helper.pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise MountError(f"cannot map ids starting at {ids.users[0].on_host}: {error.strerror}") from error


def write_maps(pid: int, ids: IdMapping) -> None:
    """Set the id mapping of a process's user namespace. It cannot be changed later. Raises OSError on failure."""
    for file, maps in (("uid_map", ids.users), ("gid_map", ids.groups)):
        text = "".join(f"{id_map.on_disk} {id_map.on_host} {id_map.count}\n" for id_map in maps)
        Path(f"/proc/{pid}/{file}").write_text(text)
