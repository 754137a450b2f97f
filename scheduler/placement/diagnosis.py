"""Count, over all nodes, the reasons why they cannot accept a task.

Users poll for these explanations, and a scan of 10,000 nodes takes tens of milliseconds. A result is therefore cached
until about one percent of the nodes have changed. In a small cluster, it is always exact.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

import msgspec

from scheduler.model.formatting import did_you_mean, format_count
from scheduler.model.gpu_packing import fits_beside_other_group
from scheduler.model.gpus import GPU, part_of
from scheduler.model.job import Constraint
from scheduler.model.resources import GPU_MEMORY, GPU_SHARE, Resources, format_amount
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import Shortage, first_unmet, fits, shortages
from scheduler.placement.memory_need import peak_in, required_free
from scheduler.placement.node import Node
from scheduler.placement.requirements import FAILOVER_LABEL, describe_unmet
from scheduler.placement.topology import rule_in

CACHE_MAX = 1000
STALE_SHARE = 100
"""A cached diagnosis tolerates one change per this many nodes."""
NAMED_MAX = 3
WAKING_NAMED_MAX = 16


class ExhaustedDimension(msgspec.Struct, frozen=True):
    """A resource that is insufficient on `nodes` nodes.

    The request is `need`, and at most `most_free` is free on any of them.
    """

    dimension: str
    need: int
    most_free: int
    nodes: int
    never: int
    """The number of those nodes that could not run the task even when empty."""
    withdrawn: int = 0
    """The number of such devices that those nodes have withdrawn."""

    def describe(self, nodes: int) -> str:
        """Describe the shortage for users. `nodes` is the total number of nodes."""
        need, free = (format_amount(self.dimension, value) for value in (self.need, max(0, self.most_free)))
        never = f", and {self.never} of those nodes could never fit the task" if self.never else ""
        withdrawn = f", {self.withdrawn} withdrawn" if self.withdrawn else ""
        return (
            f"insufficient {self.dimension} on {self.nodes} of {nodes} nodes (requested {need}, at most {free} "
            f"free{withdrawn}){never}"
        )


class DisabledNodes(msgspec.Struct, frozen=True):
    """A group of nodes that accept no tasks for the same reason."""

    why: str
    """The kind of reason, such as "cordoned"."""
    trouble: str
    """Details, such as the fault that the nodes report."""
    nodes: int
    names: tuple[str, ...]
    """The names of the first few nodes."""

    def __str__(self) -> str:
        names = ", ".join(self.names) if len(self.names) == self.nodes else ""
        if self.why == WAKING and not names:
            names = f"{', '.join(self.names)} and {self.nodes - len(self.names)} more"
        details = ", ".join(filter(None, (names, self.trouble)))
        reason = "unreachable" if self.why == UNREACHABLE else self.why
        summary = f"{format_count(self.nodes, 'node')} {reason}"
        return f"{summary}: {details}" if details else summary


CORDONED = "cordoned"
UNFIT = "unfit"
UNREACHABLE = "not in reach"
STARTING = "starting"
ASLEEP = "asleep"
WAKING = "starting up"
SWITCHED_OFF = "switched off"
START_FAILED = "failed to start"
RESERVED = "reserved"
"""The values of `DisabledNodes.why`. Nodes of all releases exchange them, so they must not change."""
ReservedNodeMap = Mapping[str, str]
"""Maps each node that is reserved for other users to a description of its reservation."""
NO_RESERVED_NODES: ReservedNodeMap = {}


class Diagnosis:
    """Classifies nodes by the first reason that prevents each from accepting a task.

    `able` counts the nodes that could run the task now or after other tasks finish. `fitting` counts the nodes that
    have capacity now.
    """

    def __init__(
        self, request: Resources, constraints: tuple[Constraint, ...], reserved: ReservedNodeMap = NO_RESERVED_NODES
    ) -> None:
        self._request = request
        self._reserved = reserved
        self._constraints = constraints
        self._short: dict[str, list[tuple[Shortage, bool]]] = {}
        self._withdrawn = Counter[str]()
        self._offered: set[str] = set()
        self._disabled: dict[tuple[str, str], tuple[int, list[str]]] = {}
        self.nodes = self.able = self.fitting = 0
        self.large_enough = 0
        """The value of `able` before the topology rule is applied."""
        self.excluded: dict[str, int] = {}
        self.largest: dict[str, int] = {}
        """For each insufficient resource, the most that one of the affected nodes could provide when empty."""
        self.with_foreign_gpus = 0
        """The number of nodes with space for the task's part on a GPU that it may not share."""
        self.short_headrooms: list[int] = []
        """The memory headroom in bytes of each node that has too little for an evicted task."""
        self.too_small: dict[str, list[Shortage]] = {}
        """For each resource, the shortages of the cordoned and reserved nodes that lack it even when empty."""

    def add_nodes(self, nodes: Iterable[Node]) -> None:
        """Classify the nodes. Under a topology rule, `able` and `fitting` count only the largest allowed domains."""
        rule = rule_in(self._constraints)
        able = Counter[str | None]()
        fitting = Counter[str | None]()
        for node in nodes:
            able_before = self.able
            fitting_before = self.fitting
            self.add_node(node)
            if rule.is_mandatory:
                able[rule.domain_of(node.labels)] += self.able - able_before
                fitting[rule.domain_of(node.labels)] += self.fitting - fitting_before
        if rule.is_mandatory:
            self.able = rule.capacity(able)
            self.fitting = rule.capacity(fitting)

    def add_node(self, node: Node) -> None:
        self.nodes += 1
        if self._request.extra:
            self._offered.update(name for name, _ in node.largest.extra)
        constraint = first_unmet(self._constraints, node.labels)
        # The labels of a host that is off are known, so it is named only if waking it would help.
        is_excluded_while_off = constraint is not None and node.power.may_be_off and FAILOVER_LABEL not in node.labels
        if not node.is_plannable and not is_excluded_while_off:
            self._disable(node, *_unavailability(node))
        elif constraint is not None:
            text = describe_unmet(constraint, node.labels)
            self.excluded[text] = self.excluded.get(text, 0) + 1
        elif node.name in self._reserved:
            self._disable(node, RESERVED, self._reserved[node.name])
        elif node.is_standby and fits(self._request, node.largest):
            self._disable(node, ASLEEP if node.power.is_leaving else WAKING, detail="")
            self.able += 1
            self.large_enough += 1
        else:
            self._check_capacity(node)

    def _check_capacity(self, node: Node) -> None:
        node_shortages = list(shortages(self._request, node.free))
        if not node_shortages and self._check_headroom(node):
            self.fitting += 1
        if node_shortages and (part := part_of(self._request)):
            self.with_foreign_gpus += fits_beside_other_group(part, node.free.extra)
        lasting = list(shortages(self._request, node.largest)) if node_shortages else []
        # A busy node can lack GPUs in one way, and be too small in another.
        by_dimension = {short.dimension: short for short in (*lasting, *node_shortages)}
        limits = {short.dimension: short.free for short in lasting}
        for shortage in by_dimension.values():
            largest = limits.get(shortage.dimension, max(shortage.need, node.largest.get(shortage.dimension)))
            never_fits = shortage.dimension in limits
            self.largest[shortage.dimension] = max(self.largest.get(shortage.dimension, 0), largest)
            self._short.setdefault(shortage.dimension, []).append((shortage, never_fits))
            if node.report is not None and node.report.withdrawn:
                resource = GPU if shortage.dimension in (GPU_MEMORY, GPU_SHARE) else shortage.dimension
                self._withdrawn[shortage.dimension] += dict(node.report.withdrawn).get(resource, 0)
        if not lasting:
            self.able += 1
            self.large_enough += 1

    def _check_headroom(self, node: Node) -> bool:
        """Return whether a node has the headroom that an evicted task requires, and record the shortage otherwise."""
        peak_bytes = peak_in(self._constraints)
        if not peak_bytes or fits(required_free(self._request, peak_bytes, node), node.free):
            return True
        self.short_headrooms.append(node.headroom.memory_bytes)
        return False

    def describe_headroom(self) -> str:
        """Describe the nodes that lack only the headroom for an evicted task, or return "" if there are none."""
        if not self.short_headrooms:
            return ""
        peak = format_amount("memory", peak_in(self._constraints))
        requested = format_amount("memory", self._request.memory_bytes)
        most = format_amount("memory", max(0, *self.short_headrooms))
        return (
            f"insufficient memory headroom on {len(self.short_headrooms)} of {self.nodes} nodes "
            f"(requested {requested}, evicted at a peak of {peak} and may grow, at most {most} available)"
        )

    def _disable(self, node: Node, reason: str, detail: str) -> None:
        if reason in (CORDONED, RESERVED):
            for shortage in shortages(self._request, node.largest):
                self.too_small.setdefault(shortage.dimension, []).append(shortage)
        count, names = self._disabled.get((reason, detail), (0, []))
        if count < (WAKING_NAMED_MAX if reason == WAKING else NAMED_MAX):
            names.append(node.name)
        self._disabled[reason, detail] = count + 1, names

    def suggest_type(self, dimension: str) -> str:
        """Return a text to append if no node has a type such as `gpu/H200`, but one has a similar type."""
        resource, _, wanted = dimension.partition("/")
        types = sorted(name.partition("/")[2] for name in self._offered if name.startswith(f"{resource}/"))
        hint = "" if wanted in types else did_you_mean(wanted.lower(), types)
        return hint and f" ({hint.strip()})"

    def disabled(self) -> tuple[DisabledNodes, ...]:
        return tuple(DisabledNodes(*key, count, tuple(names)) for key, (count, names) in self._disabled.items())

    def exhausted(self) -> tuple[ExhaustedDimension, ...]:
        """Return the insufficient resources, starting with those for which waiting will not help."""
        dimensions = []
        for name, shortfalls in self._short.items():
            first, _ = shortfalls[0]
            most_free = max(short.free for short, _ in shortfalls)
            too_small = sum(never for _, never in shortfalls)
            dimensions.append(
                ExhaustedDimension(name, first.need, most_free, len(shortfalls), too_small, self._withdrawn[name])
            )
        return tuple(sorted(dimensions, key=lambda dimension: -dimension.never))


def _unavailability(node: Node) -> tuple[str, str]:
    """Return the kind and the details of the reason why a node accepts no tasks."""
    if node.drained_report is not None and not node.drained_report.accepting:
        return CORDONED, ""
    if node.power.may_be_off:
        return (SWITCHED_OFF, "use `fofoca node wake`") if node.power.is_leaving else (START_FAILED, "will be retried")
    if not node.alive or node.report is None:
        return STARTING if node.alive else UNREACHABLE, ""
    if FAILOVER_LABEL in node.labels:  # The host failed, and another node took over its jobs.
        return UNREACHABLE, ""
    if node.report.is_unfit:
        return UNFIT, node.report.trouble
    return CORDONED, ""


EMPTY_DIAGNOSIS = Diagnosis(Resources(), ())


class DiagnosisCache:
    """A cache of diagnoses by request."""

    def __init__(self, view: ClusterView) -> None:
        self.view = view
        self._cache: dict[object, tuple[int, int, Diagnosis]] = {}

    def diagnose(
        self, request: Resources, constraints: tuple[Constraint, ...], reserved: ReservedNodeMap = NO_RESERVED_NODES
    ) -> Diagnosis:
        key = (request, constraints, tuple(reserved.items()))
        cached = self._cache.get(key)
        if cached is not None:
            capacity_version, changes, diagnosis = cached
            if (
                capacity_version == self.view.capacity_version
                and self.view.changes - changes <= diagnosis.nodes // STALE_SHARE
            ):
                return diagnosis
        diagnosis = Diagnosis(request, constraints, reserved)
        diagnosis.add_nodes(self.view.nodes())
        if len(self._cache) >= CACHE_MAX:
            self._cache.clear()
        self._cache[key] = (self.view.capacity_version, self.view.changes, diagnosis)
        return diagnosis
