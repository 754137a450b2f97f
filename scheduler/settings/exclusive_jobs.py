"""Determine how much an exclusive job, a flexible gang or a part of a GPU counts against limits on its nodes.

A running job counts with its actual nodes. A pending job counts with the largest nodes that it can get. Nodes on which
the job alone would exceed a limit are excluded, so that large nodes do not block a job that can use smaller ones.
Likewise, a flexible gang's range is narrowed to the node counts at which it is within its limits.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from heapq import nlargest
from typing import NamedTuple

from scheduler.model.allocated import grant_on, task_spec
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.messages import Draws
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.shape import largest_of
from scheduler.model.spec.gang import Gang
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.flexible import LayoutSearch
from scheduler.placement.gang_nodes import suitable_nodes
from scheduler.placement.requirements import requirements
from scheduler.placement.topology import TopologyRule, rule_in
from scheduler.settings.job_limits import Violation, exceeded_quotas, partition_violations
from scheduler.settings.quotas import as_resources, quota_demands, total_on
from scheduler.settings.store import ClusterSettings

CACHED_MAX = 256


class ExclusiveDemand(NamedTuple):
    """The demand of a pending job.

    - `total`: the amount of one task or of the whole gang, or None if the job counts with its request.
    - `oversized_nodes`: the nodes on which the job alone would exceed a limit.
    - `node_range`: the permitted node counts of a flexible gang. `total` applies to the fewest.
    - `node_draws`: the most that each further node draws from the quotas.
    - `partition_limit`: the maximum of its partition that the job exceeds on the fewest nodes that hold it.
    - `exceeds_quota`: whether only a quota makes `node_range` too small for the gang.
    """

    total: Resources | None = None
    oversized_nodes: tuple[str, ...] = ()
    node_range: tuple[int, int] | None = None
    node_draws: Draws = ()
    partition_limit: Violation | None = None
    exceeds_quota: bool = False


AS_REQUESTED = ExclusiveDemand()


class ExclusiveJobs:
    """Computes the amounts of exclusive jobs from the cluster view."""

    def __init__(self, view: ClusterView, settings: ClusterSettings) -> None:
        self._view = view
        self._settings = settings
        self._version = -1
        self._fewest: dict[tuple[tuple[Constraint, ...], tuple[str, ...]], int] = {}
        self._sizes: dict[tuple[Resources, tuple[Constraint, ...]], dict[Resources, list[str]]] = {}

    def demand(self, owner: str, spec: JobSpec) -> ExclusiveDemand:
        """Return the demand of a job that has not been placed."""
        if not spec.size_depends_on_nodes or self._settings.empty:
            return AS_REQUESTED
        self._invalidate_caches()
        if not spec.queueing.exclusive and spec.gang is not None and spec.gang.is_flexible:
            return self._flexible_demand(owner, spec, sizes={}, oversized=()) if spec.gang.nodes_max else AS_REQUESTED
        sizes = self._nodes_by_size(spec)
        if spec.gang is not None and spec.gang.is_flexible:
            return self._exclusive_flexible_demand(owner, spec, sizes)
        return self._fixed_demand(owner, spec, sizes)

    def _fixed_demand(self, owner: str, spec: JobSpec, sizes: Mapping[Resources, list[str]]) -> ExclusiveDemand:
        """Allow nodes from the smallest up, as long as the job is within its limits on any choice of them."""
        needed = spec.gang.nodes if spec.gang is not None else 1
        allowed: list[Resources] = []
        oversized: list[str] = []

        def total_with(size: Resources, count: int) -> Resources:
            return _fixed_total(spec, allowed + [size] * max(count, needed - len(allowed)))

        def is_too_many(size: Resources, count: int) -> bool:
            return any(
                not (violation.quota.startswith("licence/") or (violation.is_shortfall and spec.has_layouts))
                for violation in self._violations(owner, spec, total_with(size, count))
            )

        for size, names in sizes.items():
            most = min(needed, len(names))
            if is_too_many(size, most):
                count = bisect_left(range(1, most), True, key=partial(is_too_many, size))
                oversized += names[count:]
                most = count
            allowed += [size] * most
        if len(allowed) >= needed:
            return ExclusiveDemand(_fixed_total(spec, allowed), tuple(sorted(oversized)))
        # The job must wait for a higher limit. The smallest size that exceeds a limit explains why.
        total = total_with(next((size for size, names in sizes.items() if names[-1] in oversized), NOTHING), 1)
        limit = next(self._exceeded_maxima(owner, spec, total), None)
        return ExclusiveDemand(total, tuple(sorted(oversized)) if limit else (), partition_limit=limit)

    def _violations(self, owner: str, spec: JobSpec, total: Resources | None) -> Iterator[Violation]:
        yield from exceeded_quotas(self._settings, owner, spec, total)
        yield from self._exceeded_maxima(owner, spec, total)

    def _exceeded_maxima(self, owner: str, spec: JobSpec, total: Resources | None) -> Iterator[Violation]:
        """Yield the maxima of its partition that a job exceeds. The minima apply to its request."""
        return (limit for limit in partition_violations(self._settings, owner, spec, total) if not limit.is_shortfall)

    def _exclusive_flexible_demand(
        self, owner: str, spec: JobSpec, sizes: dict[Resources, list[str]]
    ) -> ExclusiveDemand:
        """Exclude the largest nodes until the gang is within its limits on any of the others, while it fits on them."""
        allowed = dict(sizes)
        oversized: tuple[str, ...] = ()
        while True:
            demand = self._flexible_demand(owner, spec, allowed, oversized)
            violations = self._violations(owner, spec, demand.total)
            if not allowed or all(limit.is_shortfall or limit.quota.startswith("licence/") for limit in violations):
                return demand
            _, largest_nodes = allowed.popitem()
            oversized = tuple(sorted((*oversized, *largest_nodes)))
            if not self._fewest_nodes(spec, oversized):
                # The job must wait for a higher limit. The queue leader enforces quotas, but no partition's maximum.
                return demand._replace(oversized_nodes=oversized if demand.partition_limit else ())

    def _flexible_demand(
        self, owner: str, spec: JobSpec, sizes: Mapping[Resources, list[str]], oversized: tuple[str, ...]
    ) -> ExclusiveDemand:
        assert spec.gang is not None
        settings = self._settings

        def violates(nodes: int, *, minimum: bool) -> bool:
            total = _flexible_total(spec, sizes, nodes)
            violations = (
                *self._violations(owner, spec, total),
                *partition_violations(settings, owner, spec, total_on(spec, nodes)),
            )
            return any(violation.is_shortfall == minimum for violation in violations)

        most = spec.gang.shape(spec.request).counts.most_nodes
        fewest = self._fewest_nodes(spec, oversized) or spec.gang.nodes
        if violates(fewest, minimum=True):
            fewest = bisect_left(range(most), True, lo=fewest, key=lambda nodes: not violates(nodes, minimum=True))
        if violates(most, minimum=False):
            too_many = bisect_left(
                range(most), True, lo=spec.gang.nodes + 1, key=lambda nodes: violates(nodes, minimum=False)
            )
            most = too_many - 1
        total = _flexible_total(spec, sizes, fewest)
        limit = next(self._exceeded_maxima(owner, spec, total), None)
        if most < fewest:  # The job needs more nodes than it may have, and `total` shows which limit it exceeds.
            limit = limit or next(partition_violations(settings, owner, spec, total_on(spec, fewest)), None)
            return ExclusiveDemand(total, oversized, (most, most), partition_limit=limit, exceeds_quota=limit is None)
        if most == fewest:
            return ExclusiveDemand(total, oversized, (most, most), partition_limit=limit)
        narrowest = dict(quota_demands(settings, owner, spec, total))
        node_draws = []
        wider = fewest + 1 if sizes else most  # Among whole nodes, the first further one is the largest.
        for name, widest in quota_demands(settings, owner, spec, _flexible_total(spec, sizes, wider)):
            growth = widest - narrowest.get(name, NOTHING)
            per_node = {dimension: -(-amount // (wider - fewest)) for dimension, amount in growth.items() if amount > 0}
            if per_node:
                node_draws.append((name, as_resources(per_node)))
        return ExclusiveDemand(total, oversized, (fewest, most), tuple(node_draws))

    def _fewest_nodes(self, spec: JobSpec, excluded: tuple[str, ...]) -> int:
        """Return the number of idle nodes that a flexible gang needs, or 0 if the cluster is too small."""
        assert spec.gang is not None
        constraints = requirements(spec)
        if (constraints, excluded) not in self._fewest:
            shape = spec.gang.shape(spec.request)
            nodes = [node for node in suitable_nodes(self._view, spec, constraints) if node.name not in excluded]
            rule = rule_in(constraints)
            narrow = shape._replace(counts=shape.counts._replace(prefer_most_nodes=False))
            # No node has an empty label, so a preference for few switches adds no nodes.
            search = LayoutSearch(narrow, rule if rule.is_mandatory else TopologyRule(label=""))
            self._fewest[constraints, excluded] = len(search.when_idle(nodes))
        return self._fewest[constraints, excluded]

    def largest_total(self, owner: str, spec: JobSpec, nodes: int) -> Resources:
        """Return the most that an exclusive job gets on this many of the nodes that its limits allow.

        Closed nodes count, because they can return. If no known node matches, the job may wait for any size.
        """
        oversized = set(self.demand(owner, spec).oversized_nodes)
        allowed = [node for node in self._view.nodes() if node.name not in oversized]
        constraints = requirements(spec)
        matching = [node for node in allowed if first_unmet(constraints, node.labels) is None]
        sizes: dict[Resources, list[str]] = {}
        for node in [node for node in matching if fits(spec.request, node.largest)] or allowed:
            sizes.setdefault(self._view.allocatable(node.name), []).append(node.name)
        if spec.gang is not None and spec.gang.is_flexible:
            return _flexible_total(spec, sizes, nodes)
        return _fixed_total(spec, [size for size, names in sizes.items() for _ in names[:nodes]] + [NOTHING] * nodes)

    def held(self, spec: JobSpec, request: Resources, node: str, grant: Resources | None) -> Resources:
        """Return what an attempt holds, which is its `grant`, or else follows from its node's present size."""
        return grant or grant_on(spec, request, self._view.allocatable(node))

    def _invalidate_caches(self) -> None:
        if self._version != self._view.capacity_version or len(self._sizes) + len(self._fewest) > CACHED_MAX:
            self._version = self._view.capacity_version
            self._sizes = {}
            self._fewest = {}

    def _nodes_by_size(self, spec: JobSpec) -> dict[Resources, list[str]]:
        """Return the names of the nodes that could run the job, grouped by size with the smallest first.

        Closed nodes count, because the queue leader can see one reopen before the job's home does.
        """
        constraints = requirements(spec)
        key = spec.request, constraints
        if key not in self._sizes:
            sizes: dict[Resources, list[str]] = {}
            for node in sorted(self._view.nodes(), key=lambda node: not node.is_plannable):
                is_suitable = fits(spec.request, node.largest) and first_unmet(constraints, node.labels) is None
                if is_suitable and node.report is not None:
                    # A part also waits for withdrawn GPUs.
                    size = node.largest if spec.has_gpu_part else self._view.allocatable(node.name)
                    sizes.setdefault(size, []).append(node.name)
            smallest_first = sorted(sizes, key=lambda size: list(size.items()))
            self._sizes[key] = {size: sizes[size] for size in smallest_first}
        return self._sizes[key]


def _flexible_total(spec: JobSpec, sizes: Mapping[Resources, list[str]], nodes: int) -> Resources:
    """Return the most that a flexible gang gets on this many nodes. `sizes` has the nodes of an exclusive gang."""
    candidates = [size for size, names in sizes.items() for _ in names[:nodes]]
    return largest_of((total_on(spec, nodes), _largest_grants(spec, candidates, nodes)))


def _fixed_total(spec: JobSpec, sizes: Sequence[Resources]) -> Resources:
    """Return the most that a task or a fixed gang gets on any of the nodes with these sizes."""
    gang = spec.gang or Gang()
    if not gang.components:
        return _largest_grants(spec, sizes, gang.nodes) * gang.tasks_per_node
    members = (task_spec(spec, index) for index in range(gang.size))
    largest = largest_of(sizes)
    return sum((grant_on(member, member.request, largest) for member in members), NOTHING)


def _largest_grants(spec: JobSpec, sizes: Sequence[Resources], nodes: int) -> Resources:
    amounts: dict[str, list[int]] = {}
    for size, count in Counter(sizes).items():
        for dimension, amount in grant_on(spec, spec.request, size).items():
            amounts.setdefault(dimension, []).extend([amount] * count)
    return as_resources({dimension: sum(nlargest(nodes, values)) for dimension, values in amounts.items()})
