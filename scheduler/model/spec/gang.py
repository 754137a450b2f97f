"""Gangs: tasks that start together on several nodes or not at all."""

from __future__ import annotations

import re

from scheduler.model.resources import EXCLUSIVE_CORES, WHOLE_NODE, Resources
from scheduler.model.spec.part import Part, require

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


class GangComponent(Part, frozen=True, kw_only=True):
    """A group of consecutive nodes of a heterogeneous gang, and the request on each of them."""

    nodes: int = 1
    cpu_milli: int
    memory_bytes: int
    extra: dict[str, int] = {}  # noqa: RUF012 (msgspec copies the default)

    @property
    def request(self) -> Resources:
        return Resources(self.cpu_milli, self.memory_bytes, tuple(sorted(self.extra.items())))

    def __hash__(self) -> int:
        return hash((self.nodes, self.request))


class Gang(Part, frozen=True):
    """A gang of `tasks_per_node` tasks on each of `nodes` different nodes. All tasks start together or not at all.

    The task with rank r has the index r, and runs on the gang's node number `r // tasks_per_node`.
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

    @property
    def reservation_factor(self) -> float:
        """How much longer than usual the nodes reserve capacity, because the home must first record every member."""
        return max(1.0, self.size / TASKS_PER_RESERVATION)

    @property
    def size(self) -> int:
        return self.nodes * self.tasks_per_node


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


def _check_components(gang: Gang, request: Resources) -> None:
    field = "gang.components"
    counts = [component.nodes for component in gang.components]
    require(len(counts) <= COMPONENTS_MAX, field, len(counts), f"Use at most {COMPONENTS_MAX} components.")
    expected = f"Each component needs at least one node, and the counts must add up to gang.nodes ({gang.nodes})."
    require(min(counts) >= 1 and sum(counts) == gang.nodes, field, counts, expected)
    expected = "A gang with components of different sizes has one task per node, and cannot have a topology rule."
    require(gang.tasks_per_node == 1 and not (gang.within or gang.prefer_within), field, counts, expected)
    for component in gang.components:
        for name in component.extra:
            is_valid = _RESOURCE.fullmatch(name) and name not in ("cpu", "memory", WHOLE_NODE, EXCLUSIVE_CORES)
            require(is_valid, f"{field}.extra", name, "Use the name of a custom resource, such as gpu.")
        dimensions = dict((*request.items(), *component.request.items())).keys()
        for name in dimensions - {WHOLE_NODE}:
            amount = component.request.get(name)
            expected = f"Use at least the job's own request of {name}."
            require(request.get(name) <= amount <= AMOUNT_MAX, field, amount, expected)
