"""The built-in preferences of placement. `StagedSearch._select_stages` lists them in order, like Nomad's stack.

A search passes through stages, and the first stage in which the task fits decides. Each stage offers a part of the
nodes' free capacity. The last one offers all of it, so no task waits because of these preferences.

Each stage has its own `PlacementEngine`, and a cluster without GPUs whose headroom covers its free capacity needs only
the main one. The other engines are created and updated only when a search reaches them.
"""

from collections import Counter
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from functools import partial

from scheduler.model.allocated import count_gpus
from scheduler.model.gpu_packing import gpu_room, needed_mib, needs_of, without_idle_gpus
from scheduler.model.gpus import Dimension, part_of
from scheduler.model.job import Constraint
from scheduler.model.resources import WHOLE_NODE, Resources
from scheduler.placement.custom_engine import CustomEngine
from scheduler.placement.engine import NO_NODES, PlacementEngine, Rank
from scheduler.placement.fit import fits
from scheduler.placement.node import Node
from scheduler.placement.score import Policy

GPU_RESERVE_SHARE = 0.75
"""The default share of a node's CPU and memory that is reserved for its GPUs while all of them are free."""
GPUS_MAX = 16
"""Each number of requested GPUs has its own stage and engine. Larger requests share the last one, which bounds them."""
UNUSED_NODES_MIN = 8
UNUSED_SHARE_MIN = 0.1
"""The default reserve spares this number or share of empty nodes, or jobs that need a whole node would wait longer."""
_UNAVAILABLE = Resources(cpu_milli=-1, memory_bytes=-1)


def _within_headroom(node: Node) -> Resources:
    free = node.free
    if not node.is_limited:
        return free
    cpu_milli = free.cpu_milli - max(0, node.unbacked_milli)
    return Resources(cpu_milli, free.memory_bytes - max(0, node.unbacked_bytes), free.extra)


def _beside_gpu_reserve(node: Node, taken_gpus: int = 0) -> Resources:
    """Return the capacity that leaves enough CPU and memory for the GPUs that are still free after a task's own."""
    capacity = _within_headroom(node)
    report = node.report
    if report is None or (gpus := count_gpus(node.largest)) <= 0:
        return capacity
    room = gpu_room(capacity.extra)
    free_gpus = max(0, room.idle - taken_gpus + sum(free_mib / size_mib for free_mib, size_mib in room.shared))
    reserve = report.gpu_reserve or report.allocatable
    times = free_gpus if report.gpu_reserve else free_gpus * GPU_RESERVE_SHARE / gpus
    capacity -= Resources(int(reserve.cpu_milli * times), int(reserve.memory_bytes * times))
    return capacity if capacity.cpu_milli > 0 and room.idle >= taken_gpus else _UNAVAILABLE  # The index skips it.


def _is_unused(node: Node) -> bool:
    """Return whether a job could take the whole node, and the node has only the default reserve."""
    return node.free.get(WHOLE_NODE) > 0 and node.report is not None and node.report.gpu_reserve is None


def _beside_reserve_in_use(node: Node, taken_gpus: int) -> Resources:
    return _UNAVAILABLE if _is_unused(node) else _beside_gpu_reserve(node, taken_gpus)


def _on_shared_gpus(capacity: Resources) -> Resources:
    return without_idle_gpus(capacity) if gpu_room(capacity.extra).shared else _UNAVAILABLE


def _within_memory_headroom(node: Node) -> Resources:
    return node.free - Resources(memory_bytes=max(0, node.unbacked_bytes))


def _least_cpu_load(node: Node, capacity: Resources) -> int:
    """Rank nodes by their CPU headroom as a share of their size, because all their tasks share an overload."""
    size_milli = node.report.allocatable.cpu_milli if node.report is not None else 0
    return (node.unbacked_milli - capacity.cpu_milli) * 100 // max(1, size_milli)


def _most_memory_headroom(node: Node, capacity: Resources) -> int:
    """Rank nodes by their memory headroom in MiB. It is negated, because the lowest rank is best."""
    return (node.unbacked_bytes - capacity.memory_bytes) >> 20


def _keep_rank(node: Node, _capacity: Resources) -> int:
    return node.keep_rank


@dataclass(slots=True, eq=False)
class _Stage:
    capacity_of: Callable[[Node], Resources]
    rank: Rank | None = None
    """The order of the nodes, or None for the placement policy."""
    engine: PlacementEngine | None = None
    outdated: dict[str, Node] = field(default_factory=dict)
    """The nodes whose capacity has changed since the engine's last search."""
    _split: tuple[_Stage, ...] = ()

    def split_by_use(self) -> tuple[_Stage, ...]:
        """Return a stage of the hosts in use, and one that orders the remaining hosts by their `keep_rank`."""
        if not self._split:
            in_use = _Stage(lambda node: _UNAVAILABLE if node.is_idle else self.capacity_of(node))
            self._split = in_use, _Stage(self.capacity_of, _keep_rank)
        return self._split


class StagedSearch:
    """Finds nodes by the built-in preferences first, and by the placement policy second.

    `PlacementEngine` describes the parameters of the methods.
    """

    def __init__(self, policy: Policy, steps: int) -> None:
        self._policy = policy
        self._steps = steps
        self._nodes: dict[str, Node] = {}
        self._gpu_nodes: set[str] = set()
        self._limited_nodes: set[str] = set()
        self._shared_gpus: dict[str, tuple[tuple[int, int], ...]] = {}
        """The `GpuRoom.shared` of the nodes that have any."""
        self._shared_rooms: Counter[tuple[int, int]] = Counter()
        """The number of those GPUs with each room. Many have the same."""
        self._without_gpus = _Stage(self._unless_gpu_node)
        self._beside_reserve = {
            (has_spare_nodes, gpus): _Stage(partial(capacity_of, taken_gpus=gpus))
            for has_spare_nodes, capacity_of in ((True, _beside_gpu_reserve), (False, _beside_reserve_in_use))
            for gpus in range(GPUS_MAX + 1)
        }
        self._unused_gpu_nodes: set[str] = set()
        self._on_shared_gpus = [
            _Stage(lambda node: _on_shared_gpus(_beside_gpu_reserve(node))),
            _Stage(lambda node: _on_shared_gpus(_within_headroom(node))),
        ]
        self._main = self._new_engine(_within_headroom, rank=None)
        self._with_headroom = _Stage(_within_headroom, engine=self._main)
        self._short_of_cpu = _Stage(_within_memory_headroom, _least_cpu_load)
        self._short_of_memory = _Stage(lambda node: node.free, _most_memory_headroom)
        self._created: dict[_Stage, PlacementEngine] = {}
        self.is_consolidating = False
        self._cpu_job_stages = self._select_stages()
        self.ranks_by_level = self._main.ranks_by_level

    def _select_stages(self, whole_gpus: int = 0, part: Dimension | None = None) -> list[_Stage]:
        """List a task's stages in order of preference, omitting those that cannot change a result in this cluster."""
        stages = []
        # 1. Nodes without GPUs, for a task without any.
        if not (whole_gpus or part) and 0 < len(self._gpu_nodes) < len(self._nodes):
            stages.append(self._without_gpus)
        # 2. The CPU and memory that a node does not reserve for its free GPUs, which are useless without them.
        if len(self._gpu_nodes) > 1:
            stages.append(self._beside_reserve[self._has_spare_nodes, min(whole_gpus, GPUS_MAX)])
        # 3. Any node with enough headroom.
        stages.append(self._with_headroom)
        # While hosts may sleep, each of stages 1 to 3 tries the hosts in use, and then the idle ones in a fixed order.
        if self.is_consolidating:
            stages = [half for stage in stages for half in stage.split_by_use()]
        # A part first tries stages 2 and 3 on the GPUs that are already shared, which keeps the idle ones whole.
        if part and len(self._gpu_nodes) > 1 and self._may_join(part):
            stages = [*self._on_shared_gpus, *stages]
        if self._limited_nodes:
            # 4. The lowest CPU load among the nodes with memory headroom. A CPU shortage only slows tasks down.
            stages.append(self._short_of_cpu)
            # 5. The most memory headroom. This comes last, because a memory shortage stops tasks.
            stages.append(self._short_of_memory)
        return stages

    # --- Updates

    def update_node(self, node: Node) -> None:
        self._nodes[node.name] = node
        has_gpus = count_gpus(node.largest) > 0
        _set_member(self._gpu_nodes, node.name, has_gpus)
        self._update_gpu_use(node)
        _set_member(self._limited_nodes, node.name, node.is_limited)
        self._cpu_job_stages = self._select_stages()
        self._main.update_node(node)
        for engine in self._created.values():
            engine.update_node(node)

    def update_free(self, node: Node) -> None:
        name = node.name
        if name in self._gpu_nodes:
            had_spare_nodes = self._has_spare_nodes
            self._update_gpu_use(node)
            if had_spare_nodes != self._has_spare_nodes:
                self._cpu_job_stages = self._select_stages()
        if name not in self._nodes or node.is_limited != (name in self._limited_nodes):
            self.update_node(node)
        self._main.update_free(node)
        for stage in self._created:
            stage.outdated[name] = node

    @property
    def _has_spare_nodes(self) -> bool:
        """Whether the reserve may send a task to an empty node. The last ones are saved for large jobs."""
        return len(self._unused_gpu_nodes) > max(UNUSED_NODES_MIN, len(self._gpu_nodes) * UNUSED_SHARE_MIN)

    def _update_gpu_use(self, node: Node) -> None:
        _set_member(self._unused_gpu_nodes, node.name, node.name in self._gpu_nodes and _is_unused(node))
        self._forget_shared_gpus(node.name)
        if shared := gpu_room(node.free.extra).shared:
            self._shared_gpus[node.name] = shared
            self._shared_rooms.update(shared)

    def _forget_shared_gpus(self, name: str) -> None:
        for room in self._shared_gpus.pop(name, ()):
            self._shared_rooms[room] -= 1
            if not self._shared_rooms[room]:
                del self._shared_rooms[room]

    def set_consolidating(self, is_consolidating: bool) -> None:
        self.is_consolidating = is_consolidating
        self._cpu_job_stages = self._select_stages()

    def remove_node(self, name: str) -> None:
        self._nodes.pop(name, None)
        self._gpu_nodes.discard(name)
        self._unused_gpu_nodes.discard(name)
        self._limited_nodes.discard(name)
        self._forget_shared_gpus(name)
        self._cpu_job_stages = self._select_stages()
        self._main.remove_node(name)
        for stage, engine in self._created.items():
            stage.outdated.pop(name, None)
            engine.remove_node(name)

    # --- Queries

    @property
    def has_one_stage(self) -> bool:
        return len(self._cpu_job_stages) == 1

    def place(
        self,
        request: Resources,
        constraints: tuple[Constraint, ...],
        count: int,
        seed: int,
        images: tuple[bytes, ...],
        per_node: int,
        avoid: Container[str],
    ) -> dict[str, int]:
        """Choose nodes in the first stage in which a task fits. Later stages may have capacity for further tasks."""
        stages = self._cpu_job_stages
        if request.extra and needs_of(request.extra):
            stages = self._stages(request)
            if len(self._gpu_nodes) > 1:
                count = 1  # Each task changes its node's reserve and shared GPUs, and with them the stage of the next.
        for stage in stages:
            placed = self._engine(stage).place(
                request, constraints, count, seed, images, per_node=per_node, avoid=avoid
            )
            if placed:
                return placed
        return {}

    def best(
        self,
        request: Resources,
        constraints: tuple[Constraint, ...],
        seed: int,
        images: tuple[bytes, ...],
        *,
        count: int,
        avoid: Container[str] = NO_NODES,
    ) -> list[str]:
        """Return up to `count` nodes on which one task fits, best first."""
        names: list[str] = []
        for stage in self._stages(request):
            in_stage = self._engine(stage).best(request, constraints, seed, images, count=count, avoid=avoid)
            names = list(dict.fromkeys(names + in_stage)) if names else in_stage
            if len(names) >= count:
                break
        return names[:count]

    def most_headroom_bytes(
        self, request: Resources, constraints: tuple[Constraint, ...], avoid: Container[str]
    ) -> int:
        """Return the largest memory headroom among the nodes on which a task fits, or 0 if it fits nowhere."""
        names = self._engine(self._short_of_memory).best(request, constraints, seed=0, count=1, avoid=avoid)
        return self._nodes[names[0]].headroom.memory_bytes if names else 0

    def stage_of(self, request: Resources, node: Node) -> int:
        """Return the position of the first stage in which a task fits on a node, given that it fits in the last."""
        stages = self._stages(request)
        position = 0
        while position < len(stages) - 1 and not fits(request, stages[position].capacity_of(node)):
            position += 1
        return position

    def sort_key(self, request: Resources, node: Node, seed: int, images: tuple[bytes, ...]) -> tuple[int, float, int]:
        """Return a node's stage, its score and its tie-breaker. The smallest key is best."""
        if len(self._cpu_job_stages) == 1:
            return 0, *self._main.sort_key(request, node, seed, images)
        position = self.stage_of(request, node)
        stage = self._stages(request)[position]
        engine = stage.engine or self._engine(stage)
        return position, *engine.sort_key(request, node, seed, images)

    # --- Stages

    def _unless_gpu_node(self, node: Node) -> Resources:
        if node.name in self._gpu_nodes:
            return _UNAVAILABLE
        return _within_headroom(node)

    def _stages(self, request: Resources) -> list[_Stage]:
        if request.extra and needs_of(request.extra):
            return self._select_stages(count_gpus(request), part_of(request))
        return self._cpu_job_stages

    def _may_join(self, part: Dimension) -> bool:
        """Return whether any shared GPU has room for a part. A search that finds none would visit every node."""
        return any(needed_mib(part, size_mib) <= free_mib for free_mib, size_mib in self._shared_rooms)

    def _new_engine(self, capacity_of: Callable[[Node], Resources], rank: Rank | None) -> PlacementEngine:
        if rank is None and self._policy.custom is not None:
            return CustomEngine(self._policy.custom, self._steps, capacity_of)
        return PlacementEngine(self._policy, self._steps, capacity_of=capacity_of, rank=rank)

    def _engine(self, stage: _Stage) -> PlacementEngine:
        """Return a stage's engine, after bringing it up to date."""
        engine = stage.engine
        if engine is None:
            engine = self._new_engine(stage.capacity_of, stage.rank)
            stage.engine = self._created[stage] = engine
            for node in self._nodes.values():
                engine.update_node(node)
        outdated = stage.outdated
        while outdated:
            _, node = outdated.popitem()
            engine.update_free(node)
        return engine


def _set_member(names: set[str], name: str, is_member: bool) -> None:
    if is_member:
        names.add(name)
    else:
        names.discard(name)
