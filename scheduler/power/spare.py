"""Find the hosts that must be awake for the spare capacity, after the waiting jobs have started."""

from collections.abc import Iterable, Mapping

from scheduler.model.settings import NODES
from scheduler.placement.after_boot import wake_order
from scheduler.placement.node import Node
from scheduler.queue.wakes import WakePlan

SPARE_REASON = "the spare capacity needs it"


class SpareCapacity:
    """The balance of the spare capacity. `to_wake` has the hosts that are needed to reach it."""

    def __init__(self, spare: Mapping[str, float], nodes: Iterable[Node], jobs: WakePlan) -> None:
        self._jobs = jobs
        self._surplus = {name: -round(amount * 1000 if name == "cpu" else amount) for name, amount in spare.items()}
        self.to_wake: list[str] = []
        plannable = (node for node in nodes if spare and node.is_plannable)
        for node in sorted(plannable, key=lambda node: (self._is_leaving(node), wake_order(node))):
            free = self._free(node)
            if self._is_leaving(node):
                if not any(free[name] > 0 > surplus for name, surplus in self._surplus.items()):
                    continue
                self.to_wake.append(node.name)
            for name, amount in free.items():
                self._surplus[name] += amount

    def give_up(self, node: Node) -> bool:
        """Subtract an idle host and return True, unless the spare capacity needs it."""
        free = self._free(node)
        if any(amount > max(0, self._surplus[name]) for name, amount in free.items()):
            return False
        for name, amount in free.items():
            self._surplus[name] -= amount
        return True

    def _is_leaving(self, node: Node) -> bool:
        return node.power.is_leaving and node.name not in self._jobs.taken

    def _free(self, node: Node) -> dict[str, int]:
        """Return a host's part of the spare capacity."""
        is_taken = node.name in self._jobs.taken
        left = self._jobs.left[node.name] if is_taken else node.free
        free = {name: max(0, min(left.get(name), node.free.get(name))) for name in self._surplus}
        if NODES in free:
            free[NODES] = int(not is_taken and node.is_empty)
        return free
