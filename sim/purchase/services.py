"""Place the replicas of services on a planned cluster, with the agents' own search and rules.

A purchased node has no labels yet. It is assumed to get the labels and features that its replicas require.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from math import sqrt
from statistics import NormalDist

from msgspec.structs import replace

from scheduler.model.job import Constraint, Operator
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition
from scheduler.placement.affinity import affinity_constraints, tags
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership
from scheduler.placement.requirements import requirements
from scheduler.placement.score import policy_of
from scheduler.services.instance_spec import spread_over
from scheduler.settings.job_policy import NODE
from sim.planning.cluster import NodeType
from sim.planning.scenario import Replica, Scenario
from sim.purchase.offers import NEW_PREFIX
from sim.replay.job_shapes import GPU

_IS_NEW = Constraint("~new", Operator.EXISTS)


class ServicePlacer:
    """The nodes of a scenario and the replicas on them."""

    def __init__(self, scenario: Scenario) -> None:
        config = scenario.config
        self._view = ClusterView("", 0, policy_of(config), config.near_equal_permille)
        self._hosted: dict[str, list[Replica]] = {}
        self._sizes: dict[str, Resources] = {}
        self._tags: Counter[str] = Counter()
        self._new_nodes: list[str] = []
        self._settings = dict(scenario.effective_settings)
        running = defaultdict(list)
        for replica in scenario.services:
            running[replica.node].append(replica)
        for name, kind in kinds_by_node(scenario).items():
            self._add_node(name, kind, running[name])

    def free(self, name: str) -> Resources:
        return self._sizes[name] - sum(map(request_of, self._hosted[name]), Resources())

    def place(self, replicas: Iterable[Replica]) -> tuple[list[Replica], list[Replica]]:
        """Return the replicas that got a node, and those for which the rules and the capacity leave none."""
        placed = []
        unplaced = []
        for seed, replica in enumerate(sorted(replicas, key=_placement_order)):
            nodes = self._view.place(
                request_of(replica), self._constraints(replica), count=1, seed=seed, avoid=self._mislabelled(replica)
            )
            if nodes:
                placed.append(self._host(replica, next(iter(nodes))))
            else:
                unplaced.append(replica)
        return placed, unplaced

    def extend_global_services(self) -> list[Replica]:
        """Start the global services on the new nodes, and return the added replicas."""
        added = []
        services = {replica.service: replica for hosted in self._hosted.values() for replica in hosted}
        for replica in filter(is_global, services.values()):
            placed, _ = self.place([replica] * len(self._new_nodes))
            added += placed
        return added

    def count_stranded(self, down_count: int) -> int:
        """Return how many replicas can lack a node while any one node and the `down_count` - 1 largest are down."""
        sizes = self._sizes
        names = sorted(sizes, key=lambda name: (sizes[name].cpu_milli, sizes[name].memory_bytes), reverse=True)
        if down_count >= len(names):
            return sum(map(len, self._hosted.values()))
        for name in names[down_count - 1 :]:
            stranded = self._count_stranded_without([name, *names[: down_count - 1]])
            if stranded:
                return stranded
        return 0

    def _count_stranded_without(self, down: Collection[str]) -> int:
        displaced = []
        for name in down:
            self._view.set_membership(name, Membership.FAILED)
            while self._hosted[name]:
                displaced.append(self._remove_last(name))
        placed, unplaced = self.place(filter(can_fail_over, displaced))
        for replica in placed:
            self._remove_last(replica.node)
        for replica in displaced:
            self._host(replica, replica.node)
        for name in down:
            self._view.set_membership(name, Membership.ALIVE, self._view.number_of(name))
        return len(unplaced)

    def _add_node(self, name: str, kind: NodeType, running: Sequence[Replica]) -> None:
        size = sum(map(request_of, running), size_of(kind))
        self._sizes[name] = size
        self._hosted[name] = []
        labels = dict(kind.labels)
        if kind.name.startswith(NEW_PREFIX):
            labels[_IS_NEW.label] = ""
            self._new_nodes.append(name)
        report = Report(
            node=name,
            number=len(self._sizes),
            boot_epoch=1,
            sequence=1,
            capacity=size,
            allocatable=size,
            labels=tuple(labels.items()),
        )
        self._view.set_membership(name, Membership.ALIVE, report.number)
        self._view.update_report(report)
        for replica in running:
            self._host(replica, name)

    def _host(self, replica: Replica, name: str) -> Replica:
        replica = replica._replace(node=name)
        own_tags = _tags_of(replica)
        self._view.claim((name, len(self._hosted[name])), name, request_of(replica), tags=own_tags)
        self._hosted[name].append(replica)
        self._tags.update(own_tags)
        return replica

    def _remove_last(self, name: str) -> Replica:
        replica = self._hosted[name].pop()
        self._view.release((name, len(self._hosted[name])))
        self._tags.subtract(_tags_of(replica))
        return replica

    def _constraints(self, replica: Replica) -> tuple[Constraint, ...]:
        spec = replica.spec
        if spec is None:
            return ()
        partition = self._settings.get(f"partition/{spec.queueing.partition}")
        rules = list(partition.constraints) if isinstance(partition, Partition) else []
        for rule in dict.fromkeys((*requirements(spec), *affinity_constraints(spec, replica.job))):
            if _is_pin(rule):  # An operator who retires or outgrows a node also moves its data.
                rules.append(replace(rule, soft=True))
            elif not (rule.soft or rule.operator.depends_on_tasks):
                rules.append(replace(rule, others=(*rule.others, _IS_NEW)))
            elif rule.operator is not Operator.NEAR or self._tags[rule.values[0]]:  # No purchase replaces a lost job.
                rules.append(rule)
        if spec.placement.spread or spec.placement.prefer_spread:
            siblings = [other.node for hosted in self._hosted.values() for other in hosted if other.job == replica.job]
            rules += spread_over(spec, self._view, siblings)
        return tuple(rules)

    def _mislabelled(self, replica: Replica) -> set[str]:
        """Return the new nodes whose replicas require another value of one of this replica's labels."""
        names = set()
        for label, values in _required_labels(replica).items():
            for name in self._new_nodes:
                if any(values.isdisjoint(_required_labels(other).get(label, values)) for other in self._hosted[name]):
                    names.add(name)
        return names


def likely_down_count(nodes: int, down_share: float, confidence: float) -> int:
    """Return the number of nodes that are down at once with a given confidence, and at least 1."""
    mean = nodes * down_share
    return max(1, round(mean + NormalDist().inv_cdf(max(0.5, confidence)) * sqrt(mean * (1 - down_share))))


def is_global(replica: Replica) -> bool:
    return replica.spec is not None and replica.spec.deploy.is_global


def is_pinned(replica: Replica) -> bool:
    """Return whether a volume or a constraint ties a replica to one node."""
    return replica.spec is not None and any(map(_is_pin, replica.spec.constraints))


def can_fail_over(replica: Replica) -> bool:
    return not (is_global(replica) or is_pinned(replica))


def kinds_by_node(scenario: Scenario) -> dict[str, NodeType]:
    assert scenario.cluster is not None
    return {spec.name: kind for kind in scenario.cluster.types for spec in kind.specs()}


def size_of(kind: NodeType) -> Resources:
    extra = ((GPU, kind.gpus),) if kind.gpus else ()
    return Resources(kind.cpu_milli, kind.memory_bytes, extra)


def _is_pin(rule: Constraint) -> bool:
    if rule.soft or rule.others:
        return False
    return rule.operator is Operator.STORES or (rule.label, rule.operator, len(rule.values)) == (NODE, Operator.IN, 1)


def _required_labels(replica: Replica) -> dict[str, set[str]]:
    if replica.spec is None:
        return {}
    mandatory = (rule for rule in replica.spec.constraints if not (rule.soft or rule.others or _is_pin(rule)))
    return {rule.label: set(rule.values) for rule in mandatory if rule.operator is Operator.IN}


def request_of(replica: Replica) -> Resources:
    """Return the part of a request that node types describe."""
    extra = tuple((name, count) for name, count in replica.request.extra if name == GPU)
    return replace(replica.request, extra=extra)


def _tags_of(replica: Replica) -> tuple[str, ...]:
    return () if replica.spec is None else tags(replica.job, replica.spec)


def _placement_order(replica: Replica) -> tuple[int, ...]:
    """Put replicas that belong on a node first, those that follow another job last, and otherwise the largest first."""
    follows = replica.spec is not None and bool(replica.spec.placement.near)
    request = replica.request
    return can_fail_over(replica), follows, -request.get(GPU), -request.cpu_milli, -request.memory_bytes
