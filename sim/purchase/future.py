"""Derive the future cluster from today's: jobs and services grow, and old nodes are retired."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from math import ceil, sqrt
from statistics import NormalDist
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.model.resources import Resources
from scheduler.placement.fit import fits
from sim.errors import BadValue
from sim.planning.cluster import Cluster, NodeType
from sim.planning.scenario import Replica, Scenario
from sim.purchase.growth import growth_factor
from sim.purchase.periods import ROUNDING
from sim.purchase.request import PurchaseRequest
from sim.replay.job_shapes import GPU


class Future(NamedTuple):
    """A cluster before the purchase. Its scenario still has the jobs of the history."""

    scenario: Scenario
    requests: Sequence[Resources] = ()
    """The service replicas that need a node, because they are waiting, new or larger, or their node was retired."""
    growth: Mapping[str, float] = {}
    """The growth in the number of jobs until then, by account."""


def future_of(today: Scenario, request: PurchaseRequest, months: int) -> Future:
    """Return the cluster after some months. Raises BadValue if a node to retire does not exist."""
    share = months / request.months
    growth = {account: growth_factor(request.growth, account, share) - 1 for account in request.growth}
    retired = retired_nodes(today, request.retire) if request.retire and share >= 1 else set()
    factor = (1 + request.service_growth) ** share
    counts = Counter(replica.service for replica in today.services)
    # A service with one replica gets a larger one, because a second replica would double even a slow growth.
    requests = []
    request_by_service = {replica.service: replica.request for replica in today.services}
    for name, replica_request in request_by_service.items():
        if counts[name] > 1:
            added_replicas = ceil(counts[name] * (factor - 1) - ROUNDING)
            requests += [replica_request] * added_replicas
    moving = []
    for replica in today.services:
        if counts[replica.service] == 1:
            wanted = _scaled(replica.request, factor)
        else:
            wanted = replica.request
        if wanted != replica.request or not replica.node or replica.node in retired:
            moving.append(replica)
            requests.append(wanted)
    scenario = _released(today, moving)
    if retired:
        scenario = _without_nodes(scenario, retired)
    return Future(scenario, _largest_first(requests), growth)


def _scaled(request: Resources, factor: float) -> Resources:
    extra = tuple((name, int(count * factor)) for name, count in request.extra)
    return Resources(round(request.cpu_milli * factor), round(request.memory_bytes * factor), extra)


def _largest_first(requests: Iterable[Resources]) -> list[Resources]:
    return sorted(requests, key=lambda request: (-request.get(GPU), -request.cpu_milli, -request.memory_bytes))


def _released(scenario: Scenario, replicas: Sequence[Replica]) -> Scenario:
    """Return the scenario without some replicas, whose nodes regain their resources."""
    if not replicas:
        return scenario
    kinds = _kinds(scenario)
    sizes = dict[str, Resources]()
    for replica in (replica for replica in replicas if replica.node in kinds):
        sizes[replica.node] = sizes.get(replica.node, _size(kinds[replica.node])) + replica.request
    remaining = Counter(scenario.services) - Counter(replicas)
    return _with_sizes(scenario, sizes)._replace(services=list(remaining.elements()))


def displaced_by_failures(scenario: Scenario, down_share: float, confidence: float) -> int:
    """Return how many replicas can lack a node while any one node is down.

    If more are likely to be down at once, the others are the largest ones.
    """
    free = {name: _size(kind) for name, kind in _kinds(scenario).items()}
    hosted = defaultdict[str, list[Resources]](list)
    for replica in scenario.services:
        hosted[replica.node].append(replica.request)
    totals = {name: sum(hosted[name], size) for name, size in free.items()}
    names = sorted(totals, key=lambda name: (totals[name].cpu_milli, totals[name].memory_bytes), reverse=True)
    mean = len(names) * down_share
    down_count = max(1, round(mean + NormalDist().inv_cdf(max(0.5, confidence)) * sqrt(mean * (1 - down_share))))
    # Nodes with the same free capacity and the same replicas need only one trial.
    distinct_nodes = {(free[node], *_largest_first(hosted[node])): node for node in names[down_count - 1 :]}
    for name in distinct_nodes.values():
        down = {name, *names[: down_count - 1]}
        requests = _largest_first(request for node in down for request in hosted[node])
        _, _, unplaced = _best_fit({node: size for node, size in free.items() if node not in down}, requests)
        if unplaced:
            return len(unplaced)
    return 0 if down_count <= len(names) else len(scenario.services)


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
        raise BadValue("retire", repr(unknown[0]), f"Use the name of a node or a node type, such as {examples}.")
    return {node for name in names for node in groups[name]}


def _without_nodes(scenario: Scenario, nodes: set[str]) -> Scenario:
    assert scenario.cluster is not None
    types = []
    for kind in scenario.cluster.types:
        names = tuple(spec.name for spec in kind.specs() if spec.name not in nodes)
        if names:
            types.append(replace(kind, count=len(names), names=names))
    return scenario._replace(cluster=Cluster(tuple(types)), settings=scenario.effective_settings)


def place_services(scenario: Scenario, requests: Sequence[Resources]) -> tuple[Scenario, list[Resources]]:
    """Reserve the requests by best fit. Return the scenario with the remaining capacity, and those that do not fit."""
    if not requests:
        return scenario, []
    placed, left, unplaced = _best_fit({name: _size(kind) for name, kind in _kinds(scenario).items()}, requests)
    return _with_sizes(scenario, left)._replace(services=[*scenario.services, *placed]), unplaced


def _best_fit(
    free: Mapping[str, Resources], requests: Sequence[Resources]
) -> tuple[list[Replica], dict[str, Resources], list[Resources]]:
    """Return the placed replicas, the remaining size of the nodes that received them, and the unplaced requests."""
    by_size: dict[Resources, list[str]] = {}  # Most nodes are alike, so this avoids a pass over all of them.
    for name in reversed(list(free)):
        by_size.setdefault(free[name], []).append(name)
    placed = []
    unplaced = []
    remaining_sizes = {}
    for request in requests:
        request = replace(request, extra=tuple(pair for pair in request.extra if pair[0] == GPU))
        candidates = (size for size in by_size if fits(request, size))
        size = min(candidates, key=lambda size: (size.get(GPU), size.cpu_milli, size.memory_bytes), default=None)
        if size is None:
            unplaced.append(request)
            continue
        name = by_size[size].pop()
        if not by_size[size]:
            del by_size[size]
        remaining_sizes[name] = size - request
        by_size.setdefault(remaining_sizes[name], []).append(name)
        placed.append(Replica(name, request))
    return placed, remaining_sizes, unplaced


def _kinds(scenario: Scenario) -> dict[str, NodeType]:
    assert scenario.cluster is not None
    return {spec.name: kind for kind in scenario.cluster.types for spec in kind.specs()}


def _with_sizes(scenario: Scenario, sizes: Mapping[str, Resources]) -> Scenario:
    kinds = _kinds(scenario)
    others = _without_nodes(scenario, set(sizes))
    assert others.cluster is not None
    resized = (_resized(kinds[name], name, size) for name, size in sizes.items())
    return others._replace(cluster=Cluster((*others.cluster.types, *resized)))


def _size(kind: NodeType) -> Resources:
    extra = ((GPU, kind.gpus),) if kind.gpus else ()
    return Resources(kind.cpu_milli, kind.memory_bytes, extra)


def _resized(kind: NodeType, name: str, size: Resources) -> NodeType:
    return replace(kind, cpu=f"{size.cpu_milli}m", memory=size.memory_bytes, gpus=size.get(GPU), count=1, names=(name,))
