"""Assign exclusive CPU cores to containers, taking NUMA nodes into account.

Assignments are stored in a file, so that a restarted agent never assigns a core twice. Cores come from as few NUMA
nodes as possible. Among the nodes with enough free cores, the one with the fewest is chosen (best fit), which keeps
whole nodes free for large requests.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from node.base.affinity import usable_cores
from node.host.durable_file import write_durably
from node.host.errors import HostError
from scheduler.model.spec.limits import parse_cpu_list

SYSTEM = Path("/sys/devices/system/node")


class CoreAssignment(msgspec.Struct, frozen=True):
    """A set of cores and the NUMA nodes that they belong to."""

    cores: tuple[int, ...]
    memory_nodes: tuple[int, ...]


def cores_by_memory_node(system: Path = SYSTEM, usable: Sequence[int] | None = None) -> dict[int, tuple[int, ...]]:
    """Return the cores that this process may use, by NUMA node. Without NUMA information, all are on node 0."""
    allowed = set(usable_cores() if usable is None else usable)
    cores = {}
    for directory in sorted(system.glob("node[0-9]*")):
        node_cores = tuple(
            core for core in parse_cpu_list((directory / "cpulist").read_text().strip()) if core in allowed
        )
        if node_cores:
            cores[int(directory.name.removeprefix("node"))] = node_cores
    return cores or {0: tuple(sorted(allowed))}


class CorePool:
    """The cores of one cluster node. At most `count_max` are exclusive at a time, and containers share the rest."""

    def __init__(
        self, path: Path, by_node: Mapping[int, Sequence[int]], count_max: int, reserved: Collection[int] = ()
    ) -> None:
        """Load the assignments. The `reserved` cores are assigned last. Raises HostError if the file cannot be read."""
        self._reserved = reserved
        self._path = path
        self._by_node = {node: tuple(cores) for node, cores in by_node.items()}
        self._count_max = count_max
        self._owned = self._read()

    def _read(self) -> dict[str, tuple[int, ...]]:
        try:
            return {name: tuple(cores) for name, cores in json.loads(self._path.read_text()).items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, AttributeError, TypeError) as error:
            raise HostError(f"Cannot read the core assignments in {self._path}: {error}.") from error

    def holders(self) -> Mapping[str, tuple[int, ...]]:
        return self._owned

    def shared(self) -> tuple[int, ...]:
        """Return the cores that are not exclusive. The result is empty if none is exclusive, meaning no restriction."""
        if not self._owned:
            return ()
        owned = {core for cores in self._owned.values() for core in cores}
        return tuple(core for core in self._all() if core not in owned)

    def acquire(self, name: str, count: int, avoided: Collection[int] = ()) -> CoreAssignment:
        """Assign `count` exclusive cores to a container, or return the cores that it already has.

        `avoided` lists cores that other containers requested by number. This call blocks until the assignment is
        durable. Raises HostError if too few cores are free.
        """
        if name not in self._owned:
            free = self._free(avoided)
            free_count = sum(map(len, free.values()))
            assigned_count = sum(map(len, self._owned.values()))
            available = min(free_count, self._count_max - assigned_count)
            if count > available:
                raise HostError(f"Cannot assign {count} exclusive cores: only {available} are available.")
            unreserved = self._free([*avoided, *self._reserved])
            if count <= sum(map(len, unreserved.values())):
                free = unreserved
            self._write({**self._owned, name: _pick(free, count)})
        cores = self._owned[name]
        memory_nodes = tuple(node for node, node_cores in sorted(self._by_node.items()) if set(cores) & set(node_cores))
        return CoreAssignment(cores, memory_nodes)

    def release(self, name: str) -> bool:
        """Release a container's cores, and return whether it had any. This call is idempotent and blocks for an fsync.

        A write error is ignored. The next agent releases the cores again, because the container no longer exists.
        """
        if name not in self._owned:
            return False
        owned = {holder: cores for holder, cores in self._owned.items() if holder != name}
        with suppress(OSError):
            self._write(owned)
        self._owned = owned
        return True

    def _free(self, avoided: Collection[int]) -> dict[int, tuple[int, ...]]:
        taken = {core for cores in self._owned.values() for core in cores} | set(avoided)
        free = {node: tuple(core for core in cores if core not in taken) for node, cores in self._by_node.items()}
        return {node: cores for node, cores in free.items() if cores}

    def _all(self) -> list[int]:
        return sorted(core for cores in self._by_node.values() for core in cores)

    def _write(self, owned: dict[str, tuple[int, ...]]) -> None:
        write_durably(self._path, json.dumps(owned).encode())
        self._owned = owned


def _pick(free: dict[int, tuple[int, ...]], count: int) -> tuple[int, ...]:
    picked: list[int] = []
    while len(picked) < count:
        needed = count - len(picked)
        fitting_nodes = [(len(cores), node) for node, cores in free.items() if len(cores) >= needed]
        # If no node has enough cores, use the node with the most, so that the fewest nodes are involved.
        if fitting_nodes:
            _size, node = min(fitting_nodes)
        else:
            node = max(free, key=lambda numa_node: (len(free[numa_node]), -numa_node))
        picked += free.pop(node)[:needed]
    return tuple(sorted(picked))
