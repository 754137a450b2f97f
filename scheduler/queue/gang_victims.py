"""Reduce the victims of a flexible gang by using all the nodes that a preempted gang leaves."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from scheduler.model.report import GangKey, PreemptibleCapacity
from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.fit import fits
from scheduler.placement.flexible import LayoutSearch, Shares
from scheduler.placement.node import Node
from scheduler.placement.victims import minimal_subset

GANGS_MAX = 16
"""The most gangs to choose among. Each one costs up to two layout searches."""


class GangVictims(NamedTuple):
    """Chooses the gangs that one job preempts."""

    search: LayoutSearch
    nodes: Sequence[Node]
    capacity_of: Callable[[Node], PreemptibleCapacity | None]
    needed_free: Callable[[Resources, Node], Resources]

    def fewest(self, planned: Mapping[str, Resources]) -> list[GangKey]:
        """Return a part of a plan's victims that alone frees enough capacity, or [] if there is none."""
        gangs: dict[GangKey, None] = {}
        for node in self.nodes:
            if node.name in planned:
                gangs |= dict.fromkeys(self._unavoidable(planned[node.name], node))
        if not gangs:
            return []
        return minimal_subset(list(gangs)[:GANGS_MAX], lambda chosen: bool(self.layout_without(chosen))) or []

    def layout_without(self, gangs: Sequence[GangKey]) -> Shares:
        free = {node.name: node.free + self._held(gangs, node) for node in self.nodes}

        def can_run(amount: Resources, node: Node) -> bool:
            return fits(self.needed_free(amount, node), free[node.name])

        slots = {node.name: self.search.slots_where(can_run, node) for node in self.nodes}
        return self.search.choose(self.nodes, slots)

    def _unavoidable(self, amount: Resources, node: Node) -> list[GangKey]:
        """Return the gangs that a node preempts to free an amount, even if it preempts all other tasks first."""
        capacity = self.capacity_of(node)
        if capacity is None:
            return []
        gangs = [gang for gang, _ in capacity.gangs]
        free = capacity.free - node.claimed - self._held(gangs, node)
        needed = self.needed_free(amount, node)
        return minimal_subset(gangs, lambda chosen: fits(needed, free + self._held(chosen, node))) or []

    def _held(self, gangs: Sequence[GangKey], node: Node) -> Resources:
        capacity = self.capacity_of(node)
        amounts = capacity.gangs if capacity is not None else ()
        return sum((amount for gang, amount in amounts if gang in gangs), NOTHING)
