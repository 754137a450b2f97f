"""Measure the capacity that each class of jobs needs, so that a margin buys only nodes that are short.

A pool is the set of nodes on which a class of jobs can run, given its partition and its size. A pool's slack is the
factor by which its jobs can run longer before the cheapest sufficient purchase misses a target.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from functools import cache
from math import inf, sqrt
from operator import mul
from typing import NamedTuple

from scheduler.model.resources import Resources
from scheduler.placement.fit import fits
from sim.planning.fleet_search import Fleet
from sim.planning.scenario import Scenario
from sim.purchase.draws import size_of
from sim.purchase.estimate import PoolNeed
from sim.purchase.forecasts import Forecaster, Trial
from sim.purchase.offers import Expansion
from sim.replay.jobs import AGENTS

SLACKS: Sequence[float] = (1.0, 1.03, 1.06, 1.1, 1.15, 1.2, 1.25, 1.3, 1.4, 1.5, 1.6, 1.8, 2.0, 2.5, 3.0, 4.0)
POOLS_MAX = 6
"""Only the pools with the highest loads are measured, because each one costs replays."""
RELIEF = 0.9
"""The run time of the other jobs while a pool is measured. The purchase barely suffices for their full run time."""
SMALL_STEP = 1.1
"""If the last node enlarges a pool by less than this factor, the search has measured its need closely enough."""

Nodes = frozenset[str]


class Pool(NamedTuple):
    """The nodes of a class of jobs. A capacity is the inverse of the time in which the nodes could run those jobs."""

    nodes: Nodes
    sizes: frozenset[Hashable]
    capacity: float
    per_node: tuple[float, ...]
    """The capacity of one node of each offer."""


def find_pools(bought: Scenario, expansion: Expansion, sample: Scenario) -> list[Pool]:
    """Return the busiest pools of a cluster. `sample` is a cluster that ends with one node of each offer."""
    if bought.policy != AGENTS:
        cores = tuple(offer.node.overcommitted(bought.config).cpu_milli // 1000 for offer in expansion.offers)
        return [Pool(frozenset(), frozenset(), bought.processors, cores)]
    assert bought.cluster is not None
    work = bought.source.workload
    resolver = bought.resolver()
    offered_shapes = sample.resolver().shapes
    offered = sample.hosts[-len(expansion.offers) :]
    speeds = {spec.name: kind.speed for kind in bought.cluster.types for spec in kind.specs()}
    capacities = {host.name: host.capacity for host in bought.hosts}

    @cache
    def members(partition: str, request: Resources) -> tuple[Nodes, tuple[bool, ...]]:
        fitting = {capacity for capacity in kinds if fits(request, capacity)}
        nodes = frozenset(host.name for host in resolver.shapes.hosts_in(partition) if capacities[host.name] in fitting)
        joining = offered_shapes.hosts_in(partition)[-len(offered) :]
        key = nodes, tuple(host in joining and fits(request, host.capacity) for host in offered)
        return distinct.setdefault(key, key)

    kinds = set(capacities.values())
    distinct: dict[Hashable, tuple[Nodes, tuple[bool, ...]]] = {}
    demands_s: dict[Hashable, Counter[Resources]] = defaultdict(Counter)
    sizes: dict[Hashable, set[Hashable]] = defaultdict(set)
    for job, run_s in enumerate(work.run_s):
        resolved = resolver.resolve(0.0, work.needs[job], work.estimate_s[job], work.details_of(job))
        if not isinstance(resolved, str) and not resolved.spec.has_layouts:
            key = members(resolved.spec.queueing.partition, resolved.spec.request)
            demands_s[key][resolved.spec.request] += resolved.nodes * max(1, round(run_s))
            sizes[key].add(size_of(work, job))
    pools = []
    for key in distinct.values():
        nodes, usable = key
        rates = {kind: _rate(kind, demands_s[key]) for kind in {capacities[name] for name in nodes}}
        capacity = sum(rates[capacities[name]] * speeds[name] for name in sorted(nodes))
        per_node = tuple(
            _rate(host.capacity, demands_s[key]) * offer.node.speed if is_usable else 0.0
            for host, offer, is_usable in zip(offered, expansion.offers, usable, strict=True)
        )
        if capacity:
            pools.append(Pool(nodes, frozenset(sizes[key]), capacity, per_node))
    return sorted(pools, key=lambda pool: pool.capacity)[:POOLS_MAX]


def _rate(node: Resources, demands_s: Mapping[Resources, int]) -> float:
    """Return the inverse of the time that one node needs for the jobs, if it runs equal jobs side by side."""
    total_s = 0.0
    for request, run_s in demands_s.items():
        amounts = [(node.cpu_milli, request.cpu_milli), (node.memory_bytes, request.memory_bytes)]
        amounts += [(node.get(name), count) for name, count in request.extra]
        total_s += run_s / min(available // wanted for available, wanted in amounts if wanted)
    return 1 / total_s


def measure_needs(
    pools: Sequence[Pool], forecaster: Forecaster, trial: Trial, fleet: Fleet, *, is_thorough: bool
) -> list[PoolNeed]:
    """Return the need of each pool of the cluster that includes `fleet`, the cheapest sufficient purchase."""
    pools_by_kind = {}
    for kind, count in enumerate(fleet):
        if count:
            pools_by_kind[kind] = [pool for pool in pools if pool.per_node[kind]]
    slacks: dict[Nodes, float] = {}
    for kind, enlarged_pools in pools_by_kind.items():
        if len({pool.nodes for pool in enlarged_pools}) == 1 and _slack_max(enlarged_pools[0], kind) == 1:
            slacks[enlarged_pools[0].nodes] = 1.0
    steps = SLACKS if is_thorough else SLACKS[::2]
    while remaining := [pool.nodes for pool in pools if pool.nodes not in slacks]:
        # The jobs of a smaller pool also load the pools that contain it, so its slack must be known first.
        bounds = {nodes: steps for nodes in remaining if not any(other < nodes for other in remaining)}
        while middles := {nodes: len(values) // 2 for nodes, values in bounds.items() if len(values) > 1}:
            probes = [_probe(trial, pools, nodes, bounds[nodes][middle], slacks) for nodes, middle in middles.items()]
            outlooks = forecaster.all((probe, fleet) for probe in probes)
            for (nodes, middle), outlook in zip(middles.items(), outlooks, strict=True):
                bounds[nodes] = bounds[nodes][middle:] if outlook.score.met else bounds[nodes][:middle]
        slacks |= {nodes: values[0] for nodes, values in bounds.items()}
    for kind, enlarged_pools in pools_by_kind.items():
        if enlarged_pools:
            tightest = min(enlarged_pools, key=lambda pool: slacks[pool.nodes])
            slacks[tightest.nodes] = min(slacks[tightest.nodes], _slack_max(tightest, kind))
    needs = []
    for pool in pools:
        per_node = [added * slacks[pool.nodes] / pool.capacity for added in pool.per_node]
        needs.append(PoolNeed(slacks[pool.nodes] - sum(map(mul, per_node, fleet)), per_node))
    return needs


def _slack_max(pool: Pool, kind: int) -> float:
    """Return the highest slack of a pool that is too small without one node of a type. It equals half that node."""
    reduced_capacity = pool.capacity - pool.per_node[kind]
    step = pool.capacity / reduced_capacity if reduced_capacity > 0 else inf
    return sqrt(step) if step > SMALL_STEP else 1.0


def _probe(trial: Trial, pools: Sequence[Pool], nodes: Nodes, slack: float, known: Mapping[Nodes, float]) -> Trial:
    """Return the trial in which the jobs that are confined to some nodes run longer by the factor `slack`."""
    longer = trial.with_more_demand(slack - 1)
    if len(pools) == 1:
        return longer
    # All jobs are lengthened and the others are shortened again, so that no job exceeds its time limit.
    shares: dict[Hashable, float] = {}
    for other in pools:
        factor = min(slack, RELIEF * known.get(other.nodes, inf)) if other.nodes <= nodes else RELIEF
        shares |= dict.fromkeys(other.sizes, factor / slack)
    draws = [draw.shortened(shares) for draw in trial.draws]
    number = [pool.nodes for pool in pools].index(nodes) + 1
    return longer._replace(name=f"{longer.name} in pool {number}", draws=draws)
