"""Determine how much an exclusive job counts against limits, which depends on the size of its nodes.

A running job counts with its actual nodes. A pending job counts with the largest nodes that it can get. Nodes on which
the job alone would exceed a limit are excluded, so that large nodes do not block a job that can use smaller ones.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from scheduler.model.allocated import exclusive_amount, task_request
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.requirements import requirements
from scheduler.settings.quotas import exceeded_quotas
from scheduler.settings.store import ClusterSettings

CACHED_MAX = 256


class ExclusiveDemand(NamedTuple):
    """The demand of a pending job.

    - `total`: the amount of one task or of the whole gang, or None if the job counts with its request.
    - `oversized_nodes`: the nodes on which the job alone would exceed a limit.
    """

    total: Resources | None = None
    oversized_nodes: tuple[str, ...] = ()


AS_REQUESTED = ExclusiveDemand()


class ExclusiveJobs:
    """Computes the amounts of exclusive jobs from the cluster view."""

    def __init__(self, view: ClusterView, settings: ClusterSettings) -> None:
        self._view = view
        self._settings = settings
        self._version = -1
        self._sizes: dict[tuple[Resources, tuple[Constraint, ...]], dict[Resources, list[str]]] = {}

    def demand(self, owner: str, spec: JobSpec) -> ExclusiveDemand:
        """Return the demand of a job that has not been placed."""
        if not spec.queueing.exclusive or self._settings.empty:
            return AS_REQUESTED
        sizes = self._nodes_by_size(spec)
        largest = NOTHING
        oversized = list[str]()
        for size, names in sizes.items():
            candidate_size = _maximum(largest, size)
            violations = exceeded_quotas(self._settings, owner, spec, _total(spec, candidate_size))
            if any(not violation.quota.startswith("licence/") for violation in violations):
                oversized += names
            else:
                largest = candidate_size
        allowed_nodes = sum(map(len, sizes.values())) - len(oversized)
        needed_nodes = spec.gang.nodes if spec.gang is not None else 1
        if allowed_nodes < needed_nodes:
            # The job must wait for a higher limit. The smallest size that exceeds a limit explains why.
            oversized_sizes = (size for size, names in sizes.items() if names[0] in oversized)
            size = next(oversized_sizes, NOTHING)
            return ExclusiveDemand(_total(spec, _maximum(largest, size)))
        return ExclusiveDemand(_total(spec, largest), tuple(sorted(oversized)))

    def amount_on(self, spec: JobSpec, tasks: Iterable[tuple[int, str]]) -> Resources:
        """Return the total amount of an exclusive job's tasks, which are given as (index, node)."""
        amounts = (exclusive_amount(spec, task_request(spec, index), self._size_of(node)) for index, node in tasks)
        return sum(amounts, NOTHING)

    def _size_of(self, name: str) -> Resources:
        node = self._view.get(name)
        if node is not None and node.report is not None:
            return node.report.allocatable
        return NOTHING

    def _nodes_by_size(self, spec: JobSpec) -> dict[Resources, list[str]]:
        """Return the names of the nodes that could run the job, grouped by size with the smallest first."""
        if self._version != self._view.capacity_version or len(self._sizes) > CACHED_MAX:
            self._version = self._view.capacity_version
            self._sizes = {}
        constraints = requirements(spec)
        key = spec.request, constraints
        if key not in self._sizes:
            sizes: dict[Resources, list[str]] = {}
            for node in self._view.nodes():
                if node.usable and fits(spec.request, node.largest) and first_unmet(constraints, node.labels) is None:
                    sizes.setdefault(self._size_of(node.name), []).append(node.name)
            smallest_first = sorted(sizes, key=lambda size: list(size.items()))
            self._sizes[key] = {size: sizes[size] for size in smallest_first}
        return self._sizes[key]


def _total(spec: JobSpec, size: Resources) -> Resources:
    indices = range(spec.gang.size if spec.gang is not None else 1)
    return sum((exclusive_amount(spec, task_request(spec, index), size) for index in indices), NOTHING)


def _maximum(first: Resources, second: Resources) -> Resources:
    extra = sorted((name, max(first.get(name), second.get(name))) for name in dict((*first.extra, *second.extra)))
    return Resources(max(first.cpu_milli, second.cpu_milli), max(first.memory_bytes, second.memory_bytes), tuple(extra))
