"""Gangs: tasks that start together on several nodes or not at all."""

import re

from scheduler.model.layout import Counts
from scheduler.model.resources import EXCLUSIVE_CORES, NOTHING, WHOLE_NODE, Resources
from scheduler.model.shape import Shape
from scheduler.model.spec.part import Part, require
from scheduler.model.spec.script import TASKS_MAX

GANG_NODES_MAX = 999
TASKS_PER_NODE_MAX = 1000
GANG_TASKS_MAX = 65_536
LISTED_PEERS_MAX = 4096
"""A wider gang has no FOFOCA_PEERS, which could exceed Linux's limit on one variable."""
TASKS_PER_RESERVATION = 2048
COMPONENTS_MAX = 128
AMOUNT_MAX = 1 << 52
WAIT_S_MAX = 1e9
SWITCH = "switch"
"""The node label that names a node's leaf switch."""
_WORD = r"[A-Za-z0-9][A-Za-z0-9._/-]{0,62}"
_RESOURCE = re.compile(_WORD)
# One label, or 2 to 64 alternatives of the form LABEL or LABEL=VALUE that are separated by "|".
_DOMAINS = re.compile(rf"{_WORD}|{_WORD}(={_WORD})?(\|{_WORD}(={_WORD})?){{1,63}}")
_PREREQUISITES = {
    "prefer_most_nodes": "nodes_max",
    "tasks_per_node_max": "tasks",
    "gpus": "per_task",
    "tasks_per_gpu": "gpus",
}


class GangComponent(Part, frozen=True, kw_only=True):
    """A group of consecutive nodes of a heterogeneous gang, and the request on each of them."""

    nodes: int = 1
    cpu_milli: int
    memory_bytes: int
    extra: dict[str, int] = {}  # noqa: RUF012 (msgspec copies the default)
    has_own_memory: bool = False
    """Whether the component gets only `memory_bytes`, although its script's `sizing` gives the others more."""

    @property
    def request(self) -> Resources:
        return Resources(self.cpu_milli, self.memory_bytes, tuple(sorted(self.extra.items())))

    def __hash__(self) -> int:
        return hash((self.nodes, self.request))


class GangAmount(Part, frozen=True, kw_only=True):
    """The resources that a gang needs for each task or for each GPU."""

    cpu_milli: int = 0
    memory_bytes: int = 0
    extra: dict[str, int] = {}  # noqa: RUF012 (msgspec copies the default)

    @property
    def request(self) -> Resources:
        return Resources(self.cpu_milli, self.memory_bytes, tuple(sorted(self.extra.items())))

    def __hash__(self) -> int:
        return hash(self.request)


ONE_GPU = GangAmount(extra={"gpu": 1})


class Gang(Part, frozen=True):
    """A gang of at least `tasks_per_node` tasks on each of at least `nodes` nodes, which start together or not at all.

    A gang with a total or a range is *flexible*: the scheduler chooses its layout for each attempt. The containers of
    a gang are its *members*. Their ranks follow the order of the nodes.
    """

    nodes: int = 1
    tasks_per_node: int = 1
    within: str = ""
    """A node label of which the gang's nodes may have at most `domains_max` different values."""
    domains_max: int = 1
    prefer_within: str = ""
    """A node label of which the gang's nodes should have as few different values as possible."""
    within_wait_s: float = 0.0
    """The waiting time after which `within` becomes a preference. 0 means never."""
    components: tuple[GangComponent, ...] = ()
    """The sizes of a heterogeneous gang's nodes, in rank order. Each is at least as large as the job's request."""
    including: tuple[str, ...] = ()
    """The names of nodes that must be among the gang's nodes."""
    nodes_max: int = 0
    """The largest number of nodes. 0 means exactly `nodes`."""
    prefer_most_nodes: bool = False
    """Whether to take as many nodes of the range as have capacity, instead of as few as possible."""
    range_is_optional: bool = False
    """This field has no effect. Clients and stored specs of releases up to 0.10 have it."""
    tasks: int = 0
    """The total of tasks. 0 means `tasks_per_node` on each node."""
    tasks_per_node_max: int = 0
    """The most of `tasks` that one node may run. 0 means no limit."""
    per_task: GangAmount | None = None
    """If set, a node's tasks share one container. The job's request is then the minimum for each node."""
    gpus: int = 0
    """The total of GPUs, of which each node gets at least one."""
    per_gpu: GangAmount = ONE_GPU
    """The resources for each of `gpus`, including the GPU itself."""
    tasks_per_gpu: int = 0
    """If set, each node runs this many tasks for each of its `gpus`."""

    @property
    def reservation_factor(self) -> float:
        """How much longer than usual the nodes reserve capacity, because the home must first record every member."""
        return max(1.0, self.size / TASKS_PER_RESERVATION)

    @property
    def size(self) -> int:
        """The number of members. For a range of nodes, this is the minimum."""
        return self.size_on(self.nodes)

    def size_on(self, nodes: int) -> int:
        if self.per_task is not None:
            return nodes
        return self.tasks or nodes * self.tasks_per_node

    @property
    def is_flexible(self) -> bool:
        return bool(self.nodes_max or self.tasks) or self.per_task is not None

    def shape(self, request: Resources) -> Shape:
        """Return the layouts that the gang accepts, given its job's request."""
        counts = Counts(
            nodes_min=self.nodes,
            nodes_max=self.nodes_max or self.nodes,
            tasks=self.tasks,
            tasks_per_node_min=self.tasks_per_node,
            gpus=self.gpus,
            prefer_most_nodes=self.prefer_most_nodes,
        )
        tasks = self.tasks or self.gpus * self.tasks_per_gpu or self.tasks_per_node
        tasks_per_node_max = min(tasks, self.tasks_per_node_max or tasks)
        if self.per_task is None:
            return Shape(
                counts, request, request, min(tasks_per_node_max, TASKS_PER_NODE_MAX), has_task_containers=True
            )
        per_gpu = self.per_gpu.request if self.gpus else NOTHING
        return Shape(counts, request, self.per_task.request, tasks_per_node_max, per_gpu, self.tasks_per_gpu)


def check(gang: Gang, request: Resources) -> None:
    require(1 <= gang.nodes <= GANG_NODES_MAX, "gang.nodes", gang.nodes, f"Use 1 to {GANG_NODES_MAX} nodes.")
    require(
        1 <= gang.tasks_per_node <= TASKS_PER_NODE_MAX,
        "gang.tasks_per_node",
        gang.tasks_per_node,
        f"Use a number from 1 to {TASKS_PER_NODE_MAX}.",
    )
    require(
        gang.size <= GANG_TASKS_MAX, "gang", gang.size, f"A gang can have at most {GANG_TASKS_MAX:,} tasks in total."
    )
    for field in ("within", "prefer_within"):
        label = getattr(gang, field)
        expected = "Use the name of a node label, such as rack, or a list of features, such as r2|r3."
        require(not label or _DOMAINS.fullmatch(label), f"gang.{field}", label, expected)
    expected = "Use either within or prefer_within, not both."
    require(not (gang.within and gang.prefer_within), "gang.prefer_within", gang.prefer_within, expected)
    count = gang.domains_max
    require(1 <= count <= GANG_NODES_MAX, "gang.domains_max", count, f"Use a number from 1 to {GANG_NODES_MAX}.")
    require(count == 1 or gang.within, "gang.domains_max", count, "This option requires within.")
    wait_s = gang.within_wait_s
    require(0 <= wait_s <= WAIT_S_MAX, "gang.within_wait_s", wait_s, f"Use 0 to {WAIT_S_MAX:.0f} seconds.")
    require(not wait_s or gang.within, "gang.within_wait_s", wait_s, "This option requires within.")
    names = gang.including
    has_rule = gang.within or gang.prefer_within or gang.components
    expected = f"Name up to {gang.nodes} different nodes, or increase the number of nodes."
    require(len(set(names)) == len(names) <= gang.nodes and all(names), "gang.including", ",".join(names), expected)
    expected = "This option cannot be combined with within, prefer_within or components."
    require(not (names and has_rule), "gang.including", ",".join(names), expected)
    if gang.components:
        _check_components(gang, request)
    _check_ranges(gang)
    _check_amounts(gang)
    if gang.is_flexible:
        _check_totals(gang, gang.shape(request))


def _check_ranges(gang: Gang) -> None:
    is_valid = not gang.nodes_max or gang.nodes <= gang.nodes_max <= GANG_NODES_MAX
    require(is_valid, "gang.nodes_max", gang.nodes_max, f"Use {gang.nodes} to {GANG_NODES_MAX} nodes.")
    for field in ("tasks", "tasks_per_node_max", "gpus", "tasks_per_gpu"):
        count = getattr(gang, field)
        require(0 <= count <= TASKS_MAX, f"gang.{field}", count, f"Use a number from 1 to {TASKS_MAX:,}.")
    for field, prerequisite in _PREREQUISITES.items():
        value = getattr(gang, field)
        require(not value or getattr(gang, prerequisite), f"gang.{field}", value, f"It requires gang.{prerequisite}.")
    require(gang.gpus or gang.per_gpu == ONE_GPU, "gang.per_gpu", "given", "It requires gang.gpus.")
    is_valid = not gang.tasks_per_gpu or (not gang.tasks and gang.tasks_per_node == 1)
    require(is_valid, "gang.tasks_per_gpu", gang.tasks_per_gpu, "Omit gang.tasks and gang.tasks_per_node.")


def _check_amounts(gang: Gang) -> None:
    for field, amount in (("gang.per_task", gang.per_task or GangAmount()), ("gang.per_gpu", gang.per_gpu)):
        require(len(amount.extra) <= 8, f"{field}.extra", len(amount.extra), "Request at most 8 extra resources.")
        _check_resource_names(f"{field}.extra", amount.extra)
        for name, count in amount.request.items():
            maximum = AMOUNT_MAX // max(gang.tasks, gang.tasks_per_node, gang.gpus * max(1, gang.tasks_per_gpu))
            require(0 <= count <= maximum, field, count, f"Use an amount of {name} from 0 to {maximum}.")
    expected = 'Include the GPU itself, as in {"gpu": 1}.'
    require(any(gang.per_gpu.extra.values()), "gang.per_gpu.extra", gang.per_gpu.extra, expected)


def _check_totals(gang: Gang, shape: Shape) -> None:
    require(not gang.components, "gang.components", "given", "Components cannot be combined with a total or a range.")
    expected = f"Each of the {gang.nodes} nodes needs a GPU. Request more GPUs or fewer nodes."
    require(not 0 < gang.gpus < gang.nodes, "gang.gpus", gang.gpus, expected)
    fewest = gang.nodes * gang.tasks_per_node
    most = shape.counts.most_nodes * shape.tasks_per_node_max
    expected = f"The nodes need at least {fewest} tasks. Request more tasks or fewer nodes."
    require(not 0 < gang.tasks < fewest, "gang.tasks", gang.tasks, expected)
    expected = f"The nodes can run at most {most} tasks. Allow more nodes, or more tasks per node."
    require(gang.tasks <= most, "gang.tasks", gang.tasks, expected)
    is_valid = gang.tasks or gang.per_task is not None or most <= GANG_TASKS_MAX
    require(is_valid, "gang.nodes_max", gang.nodes_max, f"A gang can have at most {GANG_TASKS_MAX:,} tasks in total.")


def _check_resource_names(field: str, extra: dict[str, int]) -> None:
    for name in extra:
        is_valid = _RESOURCE.fullmatch(name) and name not in ("cpu", "memory", WHOLE_NODE, EXCLUSIVE_CORES)
        require(is_valid, field, name, "Use the name of a custom resource, such as gpu.")


def _check_components(gang: Gang, request: Resources) -> None:
    field = "gang.components"
    counts = [component.nodes for component in gang.components]
    require(len(counts) <= COMPONENTS_MAX, field, len(counts), f"Use at most {COMPONENTS_MAX} components.")
    expected = f"Each component needs at least one node, and the counts must add up to gang.nodes ({gang.nodes})."
    require(min(counts) >= 1 and sum(counts) == gang.nodes, field, counts, expected)
    expected = "A gang with components of different sizes has one task per node, and cannot have a topology rule."
    require(gang.tasks_per_node == 1 and not (gang.within or gang.prefer_within), field, counts, expected)
    for component in gang.components:
        _check_resource_names(f"{field}.extra", component.extra)
        dimensions = dict((*request.items(), *component.request.items())).keys()
        for name in dimensions - {WHOLE_NODE}:
            amount = component.request.get(name)
            expected = f"Use at least the job's own request of {name}."
            require(request.get(name) <= amount <= AMOUNT_MAX, field, amount, expected)
