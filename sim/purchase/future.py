"""Derive the future cluster from today's: jobs and services grow, and old nodes are retired."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import cycle, filterfalse, islice
from math import ceil
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.model.resources import Resources
from sim.errors import BadValue
from sim.planning.cluster import Cluster, NodeType
from sim.planning.loads import growth_factor
from sim.planning.scenario import Replica, Scenario
from sim.purchase.periods import ROUNDING
from sim.purchase.request import PurchaseRequest
from sim.purchase.services import ServicePlacer, is_global, kinds_by_node, size_of
from sim.replay.job_shapes import GPU


class Future(NamedTuple):
    """A cluster before the purchase. Its scenario still has the jobs of the history."""

    scenario: Scenario
    replicas: Sequence[Replica] = ()
    """The service replicas that need a node, because they are waiting, new or larger, or their node was retired."""
    growth: Mapping[str, float] = {}
    """The growth in the number of jobs until then, by account."""


def future_of(today: Scenario, request: PurchaseRequest, months: int) -> Future:
    """Return the cluster after some months. Raises BadValue if a node to retire does not exist."""
    share = months / request.months
    growth = {account: growth_factor(request.growth, account, share) - 1 for account in request.growth}
    retired = retired_nodes(today, request.retire) if request.retire and share >= 1 else set()
    factor = (1 + request.service_growth) ** share
    by_service = defaultdict(list)
    for replica in today.services:
        by_service[replica.service].append(replica)
    moving = []
    staying = []
    waiting: list[Replica] = []
    for replicas in by_service.values():
        # A second replica would double even a slow growth, and a global service has one replica on each node.
        grows_in_size = len(replicas) == 1 or is_global(replicas[0])
        if not grows_in_size:
            waiting += islice(cycle(replicas), max(0, ceil(len(replicas) * (factor - 1) - ROUNDING)))
        for replica in replicas:
            wanted = _scaled(replica.request, factor) if grows_in_size else replica.request
            if wanted != replica.request or not replica.node or replica.node in retired:
                moving.append(replica)
                # One replica remains as the model for the new nodes if all of a global service's nodes retire.
                is_model = replica is replicas[0] and all(other.node in retired for other in replicas)
                if is_model or not (is_global(replica) and replica.node in retired):
                    waiting.append(replica._replace(request=wanted))
            else:
                staying.append(replica)
    scenario = _released(today, moving)._replace(services=staying)
    if retired:
        scenario = _without_nodes(scenario, retired)
    return Future(scenario, waiting, growth)


def after_removal(scenario: Scenario, names: Sequence[str]) -> Scenario:
    """Return the scenario without some nodes. Their service replicas move to other nodes, or wait for one."""
    future = future_of(scenario, PurchaseRequest(offers=(), retire=names, months=1), months=1)
    scenario, unplaced = place_services(future.scenario, future.replicas)
    return scenario._replace(services=[*scenario.services, *(replica._replace(node="") for replica in unplaced)])


def _scaled(request: Resources, factor: float) -> Resources:
    extra = tuple((name, int(count * factor)) for name, count in request.extra)
    return Resources(round(request.cpu_milli * factor), round(request.memory_bytes * factor), extra)


def _released(scenario: Scenario, replicas: Sequence[Replica]) -> Scenario:
    """Return the scenario in which the nodes of some replicas have regained their resources."""
    if not replicas:
        return scenario
    kinds = kinds_by_node(scenario)
    sizes = dict[str, Resources]()
    for replica in (replica for replica in replicas if replica.node in kinds):
        sizes[replica.node] = sizes.get(replica.node, size_of(kinds[replica.node])) + replica.request
    return _with_sizes(scenario, sizes)


def retired_nodes(scenario: Scenario, names: Sequence[str]) -> set[str]:
    """Return the nodes that have one of the names, or whose type has. Raises BadValue for an unknown name."""
    assert scenario.cluster is not None
    groups = {kind.name: [spec.name for spec in kind.specs()] for kind in scenario.cluster.types}
    nodes = [
        *(spec.name for spec in scenario.cluster.specs),
        *(replica.node for replica in scenario.services if replica.node),
    ]
    # A type that comes from a live cluster is named after its first node, and the name then means that node.
    groups |= {name: [name] for name in nodes}
    if unknown := [name for name in names if name not in groups]:
        examples = ", ".join(list(groups)[:5])
        raise BadValue("remove", repr(unknown[0]), f"Use the name of a node or a node type, such as {examples}.")
    return {node for name in names for node in groups[name]}


def _without_nodes(scenario: Scenario, nodes: set[str]) -> Scenario:
    assert scenario.cluster is not None
    types = []
    for kind in scenario.cluster.types:
        names = tuple(spec.name for spec in kind.specs() if spec.name not in nodes)
        if names:
            types.append(replace(kind, count=len(names), names=names))
    remaining = scenario._replace(cluster=Cluster(tuple(types)), settings=scenario.effective_settings)
    return remaining.succeeding(scenario.cluster)


def place_services(scenario: Scenario, replicas: Sequence[Replica]) -> tuple[Scenario, list[Replica]]:
    """Place replicas. Return the scenario with the remaining capacity, and the replicas that got no node."""
    if not replicas and not any(map(is_global, scenario.services)):
        return scenario, []
    placer = ServicePlacer(scenario)
    placed, unplaced = placer.place(filter(is_global, replicas))
    placed += placer.extend_global_services()
    others_placed, others_unplaced = placer.place(filterfalse(is_global, replicas))
    placed += others_placed
    sizes = {replica.node: placer.free(replica.node) for replica in placed}
    return _with_sizes(scenario, sizes)._replace(services=[*scenario.services, *placed]), unplaced + others_unplaced


def _with_sizes(scenario: Scenario, sizes: Mapping[str, Resources]) -> Scenario:
    kinds = kinds_by_node(scenario)
    others = _without_nodes(scenario, set(sizes))
    assert others.cluster is not None
    resized = (_resized(kinds[name], name, size) for name, size in sizes.items())
    return others._replace(cluster=Cluster((*others.cluster.types, *resized)))


def _resized(kind: NodeType, name: str, size: Resources) -> NodeType:
    return replace(kind, cpu=f"{size.cpu_milli}m", memory=size.memory_bytes, gpus=size.get(GPU), count=1, names=(name,))
