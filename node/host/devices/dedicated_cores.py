"""Choose the CPUs of each batch script, taking physical cores, NUMA nodes and the script's GPUs into account.

Admission control has already counted the CPUs, so an assignment never fails. If the node has committed more CPUs than
its host has, scripts share the least used ones. Assignments are not stored, because each container's spec records its
CPUs for the next agent. Short array tasks therefore never wait for a disk write.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from node.host.devices.cpu_topology import PhysicalCore


class CoreRequest(NamedTuple):
    """The CPUs that one script needs."""

    cpus: int
    one_per_core: bool = False
    """Whether each CPU should be on a different physical core, as with `sbatch --hint=nomultithread`."""
    near: frozenset[int] = frozenset()
    """The NUMA nodes of the script's devices."""


class DedicatedCores:
    """The CPU assignments of one node, by container name.

    `offset` rotates the order of equally suitable cores, so that several nodes on one host start at different cores.
    The `reserved` CPUs are assigned only if no other one is free.
    """

    def __init__(self, cores: Sequence[PhysicalCore], offset: int = 0, reserved: Collection[int] = ()) -> None:
        self._reserved = reserved
        first = offset % len(cores)
        self._cores = (*cores[first:], *cores[:first])
        self.cpus = tuple(sorted(cpu for core in cores for cpu in core.cpus))
        self._assigned: dict[str, tuple[int, ...]] = {}
        self._idle_siblings: dict[str, set[int]] = {}
        """The unused hardware threads of the scripts that requested one CPU per core. They are assigned last."""

    def of(self, name: str) -> tuple[int, ...]:
        """Return a container's CPUs, or () if it has none."""
        return self._assigned.get(name, ())

    def used_by(self, names: Iterable[str]) -> set[int]:
        return {cpu for name in names for cpu in self.of(name)}

    def used(self) -> set[int]:
        return self.used_by(self._assigned)

    def assign(
        self, name: str, request: CoreRequest, *, current: Sequence[int] = (), avoided: Collection[int] = ()
    ) -> tuple[int, ...]:
        """Assign CPUs to a container and return them. An assignment of the right size stays unchanged.

        `current` lists the CPUs that a recovered container runs on. The CPUs in `avoided` are chosen last.
        """
        count = min(request.cpus, len(self.cpus))
        previous = self.of(name) or tuple(current)
        self.release(name)
        is_valid = len(previous) == count and set(previous) <= set(self.cpus)
        cpus = self._assigned[name] = previous if is_valid else self._choose(count, request, avoided)
        if request.one_per_core:
            siblings = {cpu for core in self._cores if not set(core.cpus).isdisjoint(cpus) for cpu in core.cpus}
            self._idle_siblings[name] = siblings.difference(cpus)
        return cpus

    def release(self, name: str) -> bool:
        """Release a container's CPUs, and return whether it had any."""
        self._idle_siblings.pop(name, None)
        return self._assigned.pop(name, None) is not None

    def transfer(self, name: str, new_name: str) -> None:
        """Pass a range worker's CPUs on to its long-running task."""
        if name in self._assigned:
            self._assigned[new_name] = self._assigned.pop(name)
        if name in self._idle_siblings:
            self._idle_siblings[new_name] = self._idle_siblings.pop(name)

    def _choose(self, count: int, request: CoreRequest, avoided: Collection[int]) -> tuple[int, ...]:
        # An idle sibling or reserved CPU costs 1, and each assignment 2. An avoided CPU costs more than any other can.
        cost = Counter(cpu for cpus in self._idle_siblings.values() for cpu in cpus)
        cost |= Counter(self._reserved)
        for cpus in self._assigned.values():
            cost.update(dict.fromkeys(cpus, 2))
        cost.update(dict.fromkeys(avoided, 2 * len(self._assigned) + 2))
        chosen: list[int] = []
        while len(chosen) < count:
            remaining = set(self.cpus).difference(chosen)
            lowest = min(cost[cpu] for cpu in remaining)
            cheapest = {cpu for cpu in remaining if cost[cpu] == lowest}
            chosen += self._from_one_memory_node(cheapest, count - len(chosen), request, set(chosen))
        return tuple(sorted(chosen))

    def _from_one_memory_node(self, free: set[int], needed: int, request: CoreRequest, chosen: set[int]) -> list[int]:
        """Return between 1 and `needed` of the `free` CPUs, from the most suitable NUMA node."""
        cores = [core for core in self._cores if not free.isdisjoint(core.cpus)]
        if request.one_per_core:
            idle = [core for core in cores if free.issuperset(core.cpus)]
            cores = idle or [core for core in cores if chosen.isdisjoint(core.cpus)] or cores
        by_node: dict[int, list[list[int]]] = {}
        for core in cores:
            cpus = [cpu for cpu in core.cpus if cpu in free]
            usable = cpus[:1] if request.one_per_core else cpus
            by_node.setdefault(core.memory_node, []).append(usable)

        sockets = {core.memory_node: core.socket for core in self._cores}
        used_sockets = {
            core.socket for core in self._cores if core.memory_node in request.near or not chosen.isdisjoint(core.cpus)
        }
        socket_sizes: Counter[str] = Counter()
        for node, groups in by_node.items():
            socket_sizes[sockets[node]] += sum(map(len, groups))

        def preference(node: int) -> tuple[bool, bool, bool, bool, int]:
            # Best fit keeps whole NUMA nodes free. If none is large enough, the largest involves the fewest others.
            size = sum(map(len, by_node[node]))
            is_remote = sockets[node] not in used_sockets
            socket_is_small = socket_sizes[sockets[node]] < needed
            size_rank = size if size >= needed else -size
            return (
                node not in request.near,
                is_remote,
                socket_is_small,
                size < needed,
                size_rank,
            )

        return _pack(by_node[min(by_node, key=preference)], needed)


def _pack(cores: list[list[int]], needed: int) -> list[int]:
    """Take up to `needed` CPUs from the free CPUs of each core. Whole cores go first, and the rest fills a used
    core."""
    cores = sorted(cores, key=len, reverse=True)
    taken = list[int]()
    while cores and len(cores[0]) < needed - len(taken):
        taken += cores.pop(0)
    remaining_count = needed - len(taken)
    fitting_cores = [cpus for cpus in cores if len(cpus) >= remaining_count]
    best_fit = min(fitting_cores, key=len, default=[])
    return taken + best_fit[:remaining_count]
