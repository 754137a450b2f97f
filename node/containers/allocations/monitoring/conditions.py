"""Collect the conditions of this node's containers, such as frozen or unhealthy.

The image exchange reports fetches, the health checker reports health, and the freezer reports frozen containers. Only
changes are posted to the scheduler.
"""

from collections.abc import Callable, Mapping

import msgspec

from node.containers.runtime.protocol import Usage
from scheduler.model.condition import NO_CONDITION, Condition
from scheduler.model.events import ContainerCondition, ContainerEvent
from scheduler.model.task import AllocationId


class Conditions:
    """The conditions of the containers for which `live` returns true."""

    def __init__(self, post: Callable[[ContainerEvent], None], live: Callable[[AllocationId], bool]) -> None:
        self._post = post
        self._live = live
        self._conditions: dict[AllocationId, Condition] = {}

    def set(self, id: AllocationId, **changes: object) -> None:
        """Update some fields of a container's `Condition`, and post an event if it changed."""
        before = self._conditions.get(id, NO_CONDITION)
        after = msgspec.structs.replace(before, **changes)
        if after != before and self._live(id):
            self._conditions[id] = after
            self._post(ContainerCondition(id, after))

    def set_frozen(self, container: str, frozen: bool) -> None:
        self.set(AllocationId.parse(container), frozen=frozen)

    def on_scan(self, _now_s: float, containers: Mapping[str, Usage]) -> None:
        for name, usage in containers.items():
            if usage.oom_kills:
                self.set(AllocationId.parse(name), oom_kills=usage.oom_kills)

    def forget(self, id: AllocationId) -> None:
        """Drop the condition of a container that has exited."""
        self._conditions.pop(id, None)
