"""Apply the agents' preference for nodes with headroom to a simulated fleet.

The fleet is offered only the capacity within each node's headroom. A task that fits nowhere then goes to the node with
the smallest shortage, as in `scheduler.placement.stages`. Memory amounts are in MiB.
"""

from collections.abc import Callable, Sequence

from scheduler.executor.headroom import HeadroomEstimator
from scheduler.model.resources import Resources
from scheduler.placement.fit import fits
from sim.replay.fleet import Fleet
from sim.replay.nodes import Demand, NodeSpec, Placement


class HeadroomFleet:
    """Places tasks by headroom.

    `free_of` returns a node's uncommitted capacity, or None while it is down. `used_of` returns its usage. The caller
    adds a node to `changed` when one of them changes, and when a task has settled.
    """

    def __init__(
        self,
        fleet: Fleet,
        specs: Sequence[NodeSpec],
        free_of: Callable[[int], Resources | None],
        used_of: Callable[[int], Resources],
        *,
        overcommits_cpu: bool,
    ) -> None:
        self._fleet = fleet
        self._sizes = [Resources(spec.cpu_milli, spec.memory_mib) for spec in specs]
        self._free_of = free_of
        self._used_of = used_of
        self._overcommits_cpu = overcommits_cpu
        self._estimators = [HeadroomEstimator() for _ in specs]
        self._limited: dict[int, tuple[Resources, Resources]] = {}
        """The free capacity and the headroom of the nodes whose headroom is the smaller one."""
        self.changed = set(range(len(specs)))

    def place(self, now_s: float, task: int, demand: Demand) -> Placement | None:
        for node in sorted(self.changed):
            self._refresh(now_s, node)
        self.changed.clear()
        request = Resources(demand.cpu_milli, demand.memory_mib)
        placement = self._fleet.place(demand) or self._place_beyond_headroom(demand, request)
        if placement is not None:
            node, _ = placement
            estimator = self._estimators[node]
            estimator.add(task, request)
            estimator.on_started(now_s, task)
        return placement

    def remove(self, node: int, task: int) -> None:
        self._estimators[node].remove(task)

    def _refresh(self, now_s: float, node: int) -> None:
        self._limited.pop(node, None)
        free = self._free_of(node)
        if free is None:
            return
        estimator = self._estimators[node]
        estimator.measure(now_s, self._used_of(node))
        headroom = estimator.headroom(self._sizes[node], overcommits_cpu=self._overcommits_cpu)
        cpu_milli = max(0, min(free.cpu_milli, headroom.cpu_milli))
        memory_mib = max(0, min(free.memory_bytes, headroom.memory_bytes))
        self._fleet.set_free(node, cpu_milli, memory_mib)
        if not fits(free, headroom):
            self._limited[node] = (free, headroom)

    def _place_beyond_headroom(self, demand: Demand, request: Resources) -> Placement | None:
        def shortage(node: int) -> tuple[int, float, int]:
            _, headroom = self._limited[node]
            cpu_share = headroom.cpu_milli / max(1, self._sizes[node].cpu_milli)
            return max(0, request.memory_bytes - headroom.memory_bytes), -cpu_share, node

        fitting = [node for node, (free, _) in self._limited.items() if fits(request, free)]
        for node in sorted(fitting, key=shortage):
            if not self._fleet.has_gpus_for(node, demand):
                continue
            free, _ = self._limited[node]
            self._fleet.set_free(node, free.cpu_milli, free.memory_bytes)
            return self._fleet.place(demand)
        return None
