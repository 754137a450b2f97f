"""Assign a separate range of host user ids to each owner's containers.

A process that escapes its container therefore has no privileges on the host and no access to other owners' files (see
user_namespaces(7)).

Ranges are assigned in order of first use, and the assignments are stored in a small file. When no range is free, those
that no task, process or file has are released for new owners. Volumes never have these ids, because they are idmapped.
A range that contains the id of a host account that runs jobs is reserved and never assigned.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from node.host.durable_file import write_durably
from node.host.errors import HostError

FIRST_USER_ID = 1_900_000_000
"""The first container id in a new configuration.

It is above Debian's subordinate ids (up to 600,100,000) and systemd's container ids (up to 1,879,048,191).
"""
RANGE_WIDTH = 65_536
RESERVED_PREFIX = "@"
"""The name prefix of ranges that are reserved for host accounts. No owner's name starts with it."""
HOST_SUFFIX = "+host"
"""The name suffix of an owner's second range, for containers on the host's file system."""


class RangesExhausted(HostError):
    """More owners have containers on the node than it has id ranges."""


class RangeTaken(HostError):
    """A host account has an id in the range of an owner's containers."""


class UserRanges:
    """The id ranges of one node: `count` ranges starting at id `first`, with the assignments stored in `path`.

    `directories` are the locations of all files with these ids. Each such tree must have an id of its range at most two
    levels below one of them. Raises HostError if the file is corrupt.
    """

    def __init__(self, path: Path, first: int, count: int, directories: Iterable[Path] = ()) -> None:
        self._path = path
        self._first = first
        self._count = count
        self._directories = tuple(directories)
        self._slots = _read(path)
        self._assigning = trio.Lock()
        self._requested: set[str] = set()
        """The owners whose range was requested since the last search for unused ranges began."""
        self.active_owners: Callable[[], Iterable[str]] = tuple
        """Returns the owners with a task on this node, which may not have a process or a file yet."""

    async def base(self, owner: str) -> int:
        """Return the first host id of the owner's range, durably assigning a range if necessary.

        Raises RangesExhausted if all ranges are in use, and OSError if the assignment cannot be saved.
        """
        if owner not in self._slots:
            async with self._assigning:
                await self._assign(owner)
        self._requested.add(owner)
        return self._first + self._slots[owner] * RANGE_WIDTH

    def is_container(self, id: int) -> bool:
        wanted = self._slot_of(id)
        if not 0 <= wanted < self._count:
            return False
        return any(slot == wanted and not name.startswith(RESERVED_PREFIX) for name, slot in self._slots.items())

    async def reserve(self, ids: Iterable[int]) -> None:
        """Permanently reserve the ranges that contain these ids, so that no owner gets them.

        Raises RangeTaken if an owner already has such a range, and OSError if the reservation cannot be saved.
        """
        id_by_slot = {self._slot_of(host_id): host_id for host_id in ids}
        for slot, id in id_by_slot.items():
            if self.is_container(id):
                raise RangeTaken(
                    f"Id {id} is in a range that containers use on this node. "
                    "An operator can move the ranges with runtime.first_user_id."
                )
            name = f"{RESERVED_PREFIX}{slot}"
            if 0 <= slot < self._count and name not in self._slots:
                async with self._assigning:
                    await self._write({**self._slots, name: slot})

    def _slot_of(self, id: int) -> int:
        return (id - self._first) // RANGE_WIDTH

    async def _assign(self, owner: str) -> None:
        if owner in self._slots:
            return
        if len(self._slots) >= self._count:
            await self._release_unused()
        if len(self._slots) >= self._count:
            raise RangesExhausted(
                f"All {self._count} user id ranges of this node are in use. {self._path} lists their owners."
            )
        taken = set(self._slots.values())
        free_slots = (slot for slot in range(self._count) if slot not in taken)
        await self._write({**self._slots, owner: next(free_slots)})

    async def _release_unused(self) -> None:
        """Release the ranges that nothing uses. The file changes with the next assignment, which may reuse one."""
        active = set(self.active_owners())
        self._requested.clear()
        used_slots = await trio.to_thread.run_sync(self._used_slots)
        active |= self._requested
        self._slots = {
            name: slot
            for name, slot in self._slots.items()
            if slot in used_slots or name.startswith(RESERVED_PREFIX) or not active.isdisjoint(_names(name))
        }

    def _used_slots(self) -> set[int]:
        ids = set(_process_ids())
        for directory in self._directories:
            ids.update(_file_ids(directory))
        return set(map(self._slot_of, ids))

    async def _write(self, slots: dict[str, int]) -> None:
        with trio.CancelScope(shield=True):  # keep the file and memory consistent
            await trio.to_thread.run_sync(write_durably, self._path, msgspec.json.encode(slots))
        self._slots = slots


def _names(range_name: str) -> tuple[str, str]:
    return range_name, range_name.removesuffix(HOST_SUFFIX)


def _process_ids() -> Iterator[int]:
    """Yield the user ids of all processes. The owner of /proc/PID would be root for those that cannot dump core."""
    for process in _entries(Path("/proc")):
        if not process.name.isdigit():
            continue
        with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
            _, _, ids = (process / "status").read_bytes().partition(b"\nUid:")
            yield from map(int, ids.split()[:4])


def _file_ids(directory: Path) -> Iterator[int]:
    for child in _entries(directory):
        for path in (child, *_entries(child)):
            with suppress(FileNotFoundError):  # It was just removed.
                yield path.lstat().st_uid


def _entries(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []


def _read(path: Path) -> dict[str, int]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, int])
    except FileNotFoundError:
        return {}
    except msgspec.MsgspecError as error:
        raise HostError(
            f"{path} is corrupt ({error}). Restore it from a backup, or remove it together with all containers."
        ) from None
