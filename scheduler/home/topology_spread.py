"""Count a job's live tasks by node and by label value, for the `per_node` and `spread` rules.

The home has all live tasks of its jobs on record, so the counts are exact even if its cluster view is stale. The leader
receives the rules as constraints, and may not yet see the effect of its own directives. The home declines any directive
that would violate a rule.
"""

from collections import Counter

from scheduler.home.jobs import Job
from scheduler.model.job import Constraint, Operator
from scheduler.placement.affinity import affinity_constraints
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.requirements import requirements


class TopologySpread:
    """The counts of a job's live tasks, by node and by the value of the spread label."""

    def __init__(self, job: Job, view: ClusterView) -> None:
        self._view = view
        self._placement = placement = job.spec.placement
        self._label = placement.spread or placement.prefer_spread
        self._by_node = Counter(job.tasks[index].node for index in job.live)
        self._sibling_constraints = tuple(
            constraint
            for constraint in affinity_constraints(job.spec, job.id)
            if constraint not in affinity_constraints(job.spec)
        )
        self._by_value: dict[str, int] = {}
        if self._label:
            self._by_value = dict.fromkeys(view.label_values(self._label, job.spec.request, requirements(job.spec)), 0)
            for node, count in self._by_node.items():
                self._count(node, count)

    def _count(self, node: str, count: int) -> None:
        value = self._value(node)
        if value in self._by_value:
            self._by_value[value] += count

    def _value(self, node: str) -> str:
        status = self._view.get(node)
        return status.labels.get(self._label, "") if status is not None else ""

    def constraints(self) -> tuple[Constraint, ...]:
        """Return the constraints for the next task's node, in addition to the spec's requirements."""
        if not self._label:
            return self._sibling_constraints
        minimum = min(self._by_value.values(), default=0)
        values = tuple(value for value, count in self._by_value.items() if count == minimum)
        soft = not self._placement.spread
        return (*self._sibling_constraints, Constraint(self._label, Operator.EVEN, values, soft))

    def allowed_on(self, node: str, count: int) -> int:
        """Return how many of `count` additional tasks the mandatory rules allow on a node."""
        placement = self._placement
        if placement.per_node:
            count = min(count, placement.per_node - self._by_node[node])
        if placement.spread:
            current = self._by_value.get(self._value(node))
            if current is None:
                return 0
            tasks_max = min(self._by_value.values()) + 1
            count = min(count, tasks_max - current)
        return max(0, count)
