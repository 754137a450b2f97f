"""Derive the future cluster from today's: jobs and services grow, and old nodes are retired."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.model.resources import Resources
from scheduler.placement.fit import fits
from sim.errors import BadValue
from sim.planning.cluster import Cluster, NodeType
from sim.planning.scenario import Replica, Scenario
from sim.purchase.growth import grow
from sim.purchase.request import PurchaseRequest
from sim.replay.job_shapes import GPU


class Future(NamedTuple):
    """A cluster before the purchase, with its jobs."""

    scenario: Scenario
    requests: Sequence[Resources] = ()
    """The service replicas that need a node, because they are new or their node was retired."""
    share: float = 0.0
    """The part of the growth period that has passed."""


def future_of(today: Scenario, request: PurchaseRequest, months: int) -> Future:
    """Return the cluster after some months. Raises BadValue if a node to retire does not exist."""
    share = months / request.months
    scenario = today.with_workload(grow(today.source.workload, request.growth, share, request.seed * 1000))
    whole, part = divmod((1 + request.service_growth) ** share - 1, 1)
    requests = [each.request for each in today.services] * int(whole)
    if part:  # Rounding each service up to whole replicas would exaggerate the growth of small services.
        requests += [_part_of(each.request, part) for each in today.services]
    if request.retire and share >= 1:
        retired = retired_nodes(today, request.retire)
        requests += [each.request for each in today.services if each.node in retired]
        services = [each for each in today.services if each.node not in retired]
        scenario = _without_nodes(scenario, retired)._replace(services=services)
    return Future(scenario, sorted(requests, key=lambda each: (-each.get(GPU), -each.cpu_milli)), share)


def _part_of(request: Resources, part: float) -> Resources:
    extra = tuple((name, ceil(count * part)) for name, count in request.extra)
    return Resources(round(request.cpu_milli * part), round(request.memory_bytes * part), extra)


def retired_nodes(scenario: Scenario, names: Sequence[str]) -> set[str]:
    """Return the nodes that have one of the names, or whose type has. Raises BadValue for an unknown name."""
    assert scenario.cluster is not None
    groups = {kind.name: [each.name for each in kind.specs()] for kind in scenario.cluster.types}
    nodes = [*(each.name for each in scenario.cluster.specs), *(each.node for each in scenario.services)]
    # A type that comes from a live cluster is named after its first node, and the name then means that node.
    groups |= {name: [name] for name in nodes}
    if unknown := [name for name in names if name not in groups]:
        examples = ", ".join(list(groups)[:5])
        raise BadValue("retire", repr(unknown[0]), f"Use the name of a node or a node type, such as {examples}.")
    return {node for name in names for node in groups[name]}


def _without_nodes(scenario: Scenario, nodes: set[str]) -> Scenario:
    assert scenario.cluster is not None
    kept = ((kind, [each.name for each in kind.specs() if each.name not in nodes]) for kind in scenario.cluster.types)
    types = tuple(replace(kind, count=len(names), names=tuple(names)) for kind, names in kept if names)
    return scenario._replace(cluster=Cluster(types), settings=scenario.effective_settings)


def place_services(scenario: Scenario, requests: Sequence[Resources]) -> tuple[Scenario, list[Resources]]:
    """Reserve the requests by best fit. Return the scenario with the remaining capacity, and those that do not fit."""
    if not requests:
        return scenario, []
    assert scenario.cluster is not None
    kinds = {spec.name: kind for kind in scenario.cluster.types for spec in kind.specs()}
    by_size: dict[Resources, list[str]] = {}  # Most nodes are alike, so this avoids a pass over all of them.
    for name, kind in reversed(kinds.items()):
        by_size.setdefault(_size(kind), []).append(name)
    placed, unplaced, left = list(scenario.services), [], {}
    for request in requests:
        request = replace(request, extra=tuple(pair for pair in request.extra if pair[0] == GPU))
        candidates = (each for each in by_size if fits(request, each))
        size = min(candidates, key=lambda each: (each.get(GPU), each.cpu_milli, each.memory_bytes), default=None)
        if size is None:
            unplaced.append(request)
            continue
        name = by_size[size].pop()
        if not by_size[size]:
            del by_size[size]
        left[name] = size - request
        by_size.setdefault(left[name], []).append(name)
        placed.append(Replica(name, request))
    reduced = [_resized(kinds[name], name, size) for name, size in left.items()]
    others = _without_nodes(scenario, set(left))
    assert others.cluster is not None
    return others._replace(cluster=Cluster((*others.cluster.types, *reduced)), services=placed), unplaced


def _size(kind: NodeType) -> Resources:
    return Resources(kind.cpu_milli, kind.memory_bytes, ((GPU, kind.gpus),) if kind.gpus else ())


def _resized(kind: NodeType, name: str, size: Resources) -> NodeType:
    return replace(kind, cpu=f"{size.cpu_milli}m", memory=size.memory_bytes, gpus=size.get(GPU), count=1, names=(name,))
