"""Place tasks on a set of simulated nodes according to a policy, and track free capacity.

`Fleet` has three implementations. `AgentsFleet` runs the agents' policies. `ScoredFleet` supports every baseline. It
caches the scores of all nodes for each distinct demand and recomputes only those of nodes that have changed.
`IndexedFleet` supports only the baselines best-fit and spread over CPU and memory, and scales to many nodes.
"""

import random
from collections.abc import Sequence
from math import inf
from typing import Protocol

from sim.replay.agents_fleet import AgentsFleet
from sim.replay.baselines import BASELINES, Policy
from sim.replay.free_index import FreeIndex
from sim.replay.nodes import Demand, Node, NodeSpec, Placement
from sim.replay.policies import check_policy, placement_config

CHANGE_LOG_MAX = 100_000


class Fleet(Protocol):
    """A set of nodes, identified by number."""

    def place(self, demand: Demand) -> Placement | None:
        """Allocate `demand` on the node that the policy selects. Return None if it fits on no node."""

    def release(self, demand: Demand, place: Placement) -> None:
        """Release a placed demand."""

    def close(self, number: int) -> None:
        """Mark an empty node as down, so that nothing is placed on it."""

    def open(self, number: int) -> None:
        """Mark a node as up again, with its full capacity free."""

    def set_free(self, number: int, cpu_milli: int, memory_mib: int) -> None:
        """Set a node's free capacity, regardless of the tasks placed on it."""

    def has_gpus_for(self, number: int, demand: Demand) -> bool:
        """Return whether a demand fits on a node, apart from its CPU and memory."""

    def nodes(self) -> list[Node]:
        """Return the nodes with their free capacity."""


def make_fleet(specs: Sequence[NodeSpec], demands: list[Demand], policy: str, seed: int) -> Fleet:
    """Create a fleet of empty nodes. Raises BadValue for an unknown policy."""
    if policy not in BASELINES:
        check_policy(policy)
        return AgentsFleet(specs, placement_config(policy), seed)
    nodes = [Node(spec) for spec in specs]
    chosen = BASELINES[policy](nodes, demands)
    if policy in ("best-fit", "spread") and not any(spec.gpus for spec in specs):
        return IndexedFleet(specs, policy)
    return ScoredFleet(nodes, chosen, random.Random(f"ties {seed}"))


class ScoredFleet:
    """A fleet for any baseline and resource, which caches scores per demand and updates them from a log of changed
    nodes.
    """

    def __init__(self, nodes: list[Node], policy: Policy, ties: random.Random) -> None:
        self._nodes = nodes
        self._policy = policy
        self._ties = ties
        self._changed: list[int] = []
        self._scores: dict[Demand, tuple[list[float], int]] = {}
        """The scores of all nodes for each demand, and the number of entries of `_changed` that they reflect."""

    def nodes(self) -> list[Node]:
        return self._nodes

    def place(self, demand: Demand) -> Placement | None:
        scores = self._scores_of(demand)
        best = max(scores, default=-inf)
        if best == -inf:
            return None
        if self._policy.random_ties:
            number = self._ties.choice([number for number, score in enumerate(scores) if score == best])
        else:
            number = scores.index(best)
        devices = self._policy.devices(self._nodes[number], demand)
        self._nodes[number].take(demand, devices)
        self._mark_changed(number)
        return number, devices

    def release(self, demand: Demand, place: Placement) -> None:
        number, devices = place
        self._nodes[number].release(demand, devices)
        self._mark_changed(number)

    def close(self, number: int) -> None:
        self._nodes[number].take(self._blocking_demand(number), ())
        self._mark_changed(number)

    def open(self, number: int) -> None:
        self._nodes[number].release(self._blocking_demand(number), ())
        self._mark_changed(number)

    def set_free(self, number: int, cpu_milli: int, memory_mib: int) -> None:
        self._nodes[number].cpu_milli = cpu_milli
        self._nodes[number].memory_mib = memory_mib
        self._mark_changed(number)

    def has_gpus_for(self, number: int, demand: Demand) -> bool:
        return self._nodes[number].fits(demand._replace(cpu_milli=0, memory_mib=0))

    def _blocking_demand(self, number: int) -> Demand:
        # Exceed the capacity by one, so that even a task with an empty request does not fit.
        spec = self._nodes[number].spec
        return Demand(spec.cpu_milli + 1, spec.memory_mib + 1)

    def _mark_changed(self, number: int) -> None:
        self._changed.append(number)
        if len(self._changed) > CHANGE_LOG_MAX:
            # Recomputing all scores is cheaper than replaying such a long log.
            self._changed.clear()
            self._scores.clear()

    def _scores_of(self, demand: Demand) -> list[float]:
        cached = self._scores.get(demand)
        if cached is None:
            scores = [self._score(node, demand) for node in self._nodes]
            self._scores[demand] = (scores, len(self._changed))
            return scores
        scores, applied_changes = cached
        for number in set(self._changed[applied_changes:]):
            scores[number] = self._score(self._nodes[number], demand)
        self._scores[demand] = (scores, len(self._changed))
        return scores

    def _score(self, node: Node, demand: Demand) -> float:
        return self._policy.score(node, demand) if node.fits(demand) else -inf


class IndexedFleet:
    """A fleet for CPU and memory only.

    Like the agents, it ranks nodes by the mean fraction of their capacity left free.
    """

    def __init__(self, specs: Sequence[NodeSpec], policy: str) -> None:
        self._specs = specs
        self._index = FreeIndex()
        self._find = self._index.best_fit if policy == "best-fit" else self._index.spread
        for number, spec in enumerate(specs):
            self._index.add(number, max(1, spec.cpu_milli), max(1, spec.memory_mib))

    def nodes(self) -> list[Node]:
        nodes = [Node(spec) for spec in self._specs]
        for number, node in enumerate(nodes):
            cpu, memory = self._index.free(number)
            node.cpu_milli = min(cpu, node.spec.cpu_milli)
            node.memory_mib = min(memory, node.spec.memory_mib)
        return nodes

    def place(self, demand: Demand) -> Placement | None:
        slot = self._find(demand.cpu_milli, demand.memory_mib) if not demand.gpus else None
        if slot is None:
            return None
        self._index.change(slot.node, -demand.cpu_milli, -demand.memory_mib)
        return slot.node, []

    def release(self, demand: Demand, place: Placement) -> None:
        number, _ = place
        self._index.change(number, demand.cpu_milli, demand.memory_mib)

    def close(self, number: int) -> None:
        cpu, memory = self._index.free(number)
        self._index.change(number, -cpu, -memory)

    def set_free(self, number: int, cpu_milli: int, memory_mib: int) -> None:
        cpu, memory = self._index.free(number)
        self._index.change(number, cpu_milli - cpu, memory_mib - memory)

    def has_gpus_for(self, number: int, demand: Demand) -> bool:
        return not demand.gpus

    def open(self, number: int) -> None:
        spec = self._specs[number]
        self._index.change(number, max(1, spec.cpu_milli), max(1, spec.memory_mib))
