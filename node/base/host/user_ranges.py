"""Assigns each owner's containers a range of host user ids.

Every owner gets a range of its own, so that a process that breaks out of its container is nobody on the host and
nobody to other owners' files (user_namespaces(7)). Ranges are given out in order of first use, kept in one small file
for good, and never reused: files of removed containers may still carry the old ids. The ones that ids of the host's own
accounts are in, as far as they run jobs, are given to nobody.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import msgspec
import trio

from node.base.host.durable_file import write_durably
from node.base.host.errors import HostError

RANGE_WIDTH = 65_536
RESERVED_PREFIX = "@"
"""Begins the names of ranges that are the host's own; no owner's does."""


class RangesExhausted(HostError):
    """The operator's fault: more owners than ranges."""


class RangeTaken(HostError):
    """An account of the host has an id that an owner's containers run under."""


class UserRanges:
    """The owners' ranges of one node, kept in `path`; `count` ranges from `first` on. HostError for a damaged file."""

    def __init__(self, path: Path, first: int, count: int) -> None:
        self._path = path
        self._first = first
        self._count = count
        self._slots = _read(path)
        self._assigning = trio.Lock()

    async def base(self, owner: str) -> int:
        """Return the first host id of the owner's range, durably theirs; RangesExhausted when none is left, OSError."""
        if owner not in self._slots:
            async with self._assigning:
                await self._assign(owner)
        return self._first + self._slots[owner] * RANGE_WIDTH

    def is_container(self, id: int) -> bool:
        return any(
            slot == self._slot_of(id) and not name.startswith(RESERVED_PREFIX) for name, slot in self._slots.items()
        )

    async def reserve(self, ids: Iterable[int]) -> None:
        """Give the ranges that these ids are in to no owner, for good; RangeTaken if one has them, OSError."""
        for id in ids:
            if self.is_container(id):
                raise RangeTaken(
                    f"Id {id} is in a range that containers use on this node. "
                    "An operator can move the ranges with runtime.first_user_id."
                )
            if 0 <= self._slot_of(id) < self._count and f"{RESERVED_PREFIX}{self._slot_of(id)}" not in self._slots:
                async with self._assigning:
                    await self._write({**self._slots, f"{RESERVED_PREFIX}{self._slot_of(id)}": self._slot_of(id)})

    def _slot_of(self, id: int) -> int:
        return (id - self._first) // RANGE_WIDTH

    async def _assign(self, owner: str) -> None:
        if owner in self._slots:
            return
        if len(self._slots) >= self._count:
            raise RangesExhausted(
                f"All {self._count} user id ranges of this node are assigned. {self._path} lists their owners."
            )
        taken = set(self._slots.values())
        await self._write({**self._slots, owner: next(slot for slot in range(self._count) if slot not in taken)})

    async def _write(self, slots: dict[str, int]) -> None:
        with trio.CancelScope(shield=True):  # what is on the disk and what is in memory must not part
            await trio.to_thread.run_sync(write_durably, self._path, msgspec.json.encode(slots))
        self._slots = slots


def _read(path: Path) -> dict[str, int]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, int])
    except FileNotFoundError:
        return {}
    except msgspec.MsgspecError as error:
        raise HostError(
            f"{path} is corrupt ({error}). Restore it from a backup, or remove it together with all containers."
        ) from None
