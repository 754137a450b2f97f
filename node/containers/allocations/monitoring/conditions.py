"""The conditions of this node's containers, such as frozen or unhealthy, collected from the parts that know them.

The image exchange reports what is fetched, the health watch a task's health, and the freezer what is frozen. The
scheduler only hears of changes.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from scheduler.model.condition import NO_CONDITION, Condition
from scheduler.model.events import ContainerCondition, ContainerEvent
from scheduler.model.task import AllocationId


class Conditions:
    """The conditions of the `live` containers, which have not ended."""

    def __init__(self, post: Callable[[ContainerEvent], None], live: Callable[[AllocationId], bool]) -> None:
        self._post = post
        self._live = live
        self._conditions: dict[AllocationId, Condition] = {}

    def set(self, id: AllocationId, **changes: object) -> None:
        """Change parts of a container's condition, by the names of Condition."""
        before = self._conditions.get(id, NO_CONDITION)
        after = msgspec.structs.replace(before, **changes)
        if after != before and self._live(id):
            self._conditions[id] = after
            self._post(ContainerCondition(id, after))

    def set_frozen(self, container: str, frozen: bool) -> None:
        self.set(AllocationId.parse(container), frozen=frozen)

    def forget(self, id: AllocationId) -> None:
        """It has ended."""
        self._conditions.pop(id, None)
