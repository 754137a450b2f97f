"""Assign a separate range of host user ids to each owner's containers.

A process that escapes its container therefore has no privileges on the host and no access to other owners' files (see
user_namespaces(7)).

Ranges are assigned in order of first use and stored permanently in a small file. They are never reused, because files
of removed containers may still have the old ids. A range that contains the id of a host account that runs jobs is
reserved and never assigned.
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
"""The name prefix of ranges that are reserved for host accounts. No owner's name starts with it."""


class RangesExhausted(HostError):
    """The node has more owners than id ranges. An operator must fix this."""


class RangeTaken(HostError):
    """A host account has an id in the range of an owner's containers."""


class UserRanges:
    """The id ranges of one node: `count` ranges starting at id `first`, with the assignments stored in `path`.

    Raises HostError if the file is corrupt.
    """

    def __init__(self, path: Path, first: int, count: int) -> None:
        self._path = path
        self._first = first
        self._count = count
        self._slots = _read(path)
        self._assigning = trio.Lock()

    async def base(self, owner: str) -> int:
        """Return the first host id of the owner's range, durably assigning a range if necessary.

        Raises RangesExhausted if no range is free, and OSError if the assignment cannot be saved.
        """
        if owner not in self._slots:
            async with self._assigning:
                await self._assign(owner)
        return self._first + self._slots[owner] * RANGE_WIDTH

    def is_container(self, id: int) -> bool:
        return any(
            slot == self._slot_of(id) and not name.startswith(RESERVED_PREFIX) for name, slot in self._slots.items()
        )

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
            raise RangesExhausted(
                f"All {self._count} user id ranges of this node are assigned. {self._path} lists their owners."
            )
        taken = set(self._slots.values())
        free_slots = (slot for slot in range(self._count) if slot not in taken)
        await self._write({**self._slots, owner: next(free_slots)})

    async def _write(self, slots: dict[str, int]) -> None:
        with trio.CancelScope(shield=True):  # keep the file and memory consistent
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
