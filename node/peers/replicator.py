"""Keep enough copies of one kind of immutable content. `cluster/copies.py` makes the decisions."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Protocol

import trio

from cluster.copies import CopyPlanner, Goal
from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import NodeError

INTERVAL_S = 5.0
REPAIRS_AT_ONCE = 4
ITEMS_PER_COUNT = 2_000

log = logs.get("copies")


class Content(Protocol):
    """The storage and transfer of one kind of content. A string identifies each item."""

    def needed(self) -> Iterable[str]:
        """Return the items whose copies this node maintains. Several nodes may maintain the same item."""
        ...

    async def holders(self, items: Sequence[str]) -> Mapping[str, Collection[str]]:
        """Return the reachable nodes that store each item, including this one, or enough of them to meet the goal."""
        ...

    async def copy(self, item: str, host: str) -> None:
        """Make a host store an item, and wait until it has. Raises NodeError on failure."""
        ...


class Replicator:
    """Performs the plan for one kind of content. Keep `run` running."""

    def __init__(self, content: Content, planner: CopyPlanner, goal: Callable[[], Goal]) -> None:
        self._content = content
        self._planner = planner
        self._goal = goal
        self._rounds: dict[str, trio.Event] = {}
        """The items that are being copied, each with an event that is set afterwards."""
        self._repairs = trio.Semaphore(REPAIRS_AT_ONCE)

    async def ensure(self, item: str, holders: Collection[str] | None = None) -> frozenset[str]:
        """Copy an item now, and return the hosts that have confirmed a copy. Known `holders` save a query.

        The result has fewer hosts than the goal if no other host can take a copy. `run` then keeps trying.
        """
        while item in self._rounds:
            await self._rounds[item].wait()
        self._rounds[item] = trio.Event()
        try:
            self._planner.set_goal(self._goal())
            if holders is None:
                holders_by_item = await self._content.holders([item])
                holders = holders_by_item.get(item, ())
            self._planner.on_counted(item, holders, trio.current_time())
            while (host := self._planner.next_target(item)) is not None:
                await self._copy(item, host)
            return self._planner.holders(item)
        finally:
            self._rounds.pop(item).set()

    async def hand_over(self, items: Sequence[str] | None = None) -> int:
        """Meet the goal for items, by default for the needed ones. Return the number that still lack a copy."""
        items = list(self._content.needed()) if items is None else items
        remaining = 0
        for start in range(0, len(items), ITEMS_PER_COUNT):
            for item, holders in (await self._content.holders(items[start : start + ITEMS_PER_COUNT])).items():
                if holders and self._goal().targets(holders):
                    remaining += bool(self._goal().targets(await self.ensure(item, holders)))
        return remaining

    async def run(self) -> None:
        """Replace missing copies, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await aligned_sleep(INTERVAL_S)
                due = self._due_items()
                for start in range(0, len(due), ITEMS_PER_COUNT):
                    await self._check(due[start : start + ITEMS_PER_COUNT], nursery)

    def _due_items(self) -> list[str]:
        needed = [*self._content.needed(), *self._rounds]
        if needed:
            self._planner.set_goal(self._goal())
        self._planner.set_needed(needed, trio.current_time())
        return [item for item in self._planner.due(trio.current_time()) if item not in self._rounds]

    async def _check(self, items: Sequence[str], nursery: trio.Nursery) -> None:
        holders_by_item = await self._content.holders(items)
        for item in items:
            if item in self._rounds:
                continue
            holders = holders_by_item.get(item, ())
            self._planner.on_counted(item, holders, trio.current_time())
            if self._planner.next_target(item) is not None:
                await self._repairs.acquire()
                nursery.start_soon(self._repair, item, holders)

    async def _repair(self, item: str, holders: Collection[str]) -> None:
        try:
            await self.ensure(item, holders)
        finally:
            self._repairs.release()

    async def _copy(self, item: str, host: str) -> None:
        succeeded = False
        try:
            await self._content.copy(item, host)
            succeeded = True
        except NodeError as error:
            log.info("a host did not store a copy", item=item, host=host, why=str(error))
        finally:  # A cancelled copy must be retried too.
            self._planner.on_copied(item, host, trio.current_time(), succeeded=succeeded)
