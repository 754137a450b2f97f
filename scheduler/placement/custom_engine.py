"""The placement engine for an operator's own policy. No index can predict its scores, so it scores every candidate."""

from collections import Counter
from collections.abc import Callable, Container
from heapq import heapify, heappop, heappush, nsmallest
from math import inf

from scheduler.model.job import Constraint
from scheduler.model.resources import Resources
from scheduler.placement.bucket_index import RING_MASK
from scheduler.placement.custom_score import Candidate, CustomScore
from scheduler.placement.engine import NO_NODES, PlacementEngine
from scheduler.placement.fit import fits
from scheduler.placement.node import Node
from scheduler.placement.score import DEFAULT_POLICY, mix_bits

_Entry = tuple[float, int, int, Node]
"""A node's negated score, its tie-breaker, its slot and the node. The smallest entry is best."""


class CustomEngine(PlacementEngine):
    """Ranks nodes by a score function. If that fails, the base class repeats the search with the default policy."""

    def __init__(self, custom: CustomScore, steps: int, capacity_of: Callable[[Node], Resources]) -> None:
        super().__init__(DEFAULT_POLICY, steps, capacity_of=capacity_of)
        self._custom = custom

    def place(
        self,
        request: Resources,
        constraints: tuple[Constraint, ...],
        count: int,
        seed: int,
        images: tuple[bytes, ...] = (),
        *,
        per_node: int = 0,
        avoid: Container[str] = NO_NODES,
    ) -> dict[str, int]:
        heap = self._score_nodes(request, constraints, seed, avoid)
        heapify(heap)
        placed: Counter[str] = Counter()
        missing = count
        while heap and missing > 0:
            _, ring, slot, node = heappop(heap)
            placed[node.name] += 1
            missing -= 1
            free = self._free[slot] - request * placed[node.name]
            if missing and placed[node.name] != per_node and fits(request, free):
                heappush(heap, (self._negated_score(request, node, free), ring, slot, node))
        if self._custom.function is None:
            return super().place(request, constraints, count, seed, images, per_node=per_node, avoid=avoid)
        return dict(placed)

    def best(
        self,
        request: Resources,
        constraints: tuple[Constraint, ...],
        seed: int,
        images: tuple[bytes, ...] = (),
        *,
        count: int,
        avoid: Container[str] = NO_NODES,
    ) -> list[str]:
        entries = self._score_nodes(request, constraints, seed, avoid)
        if self._custom.function is None:
            return super().best(request, constraints, seed, images, count=count, avoid=avoid)
        return [node.name for _, _, _, node in nsmallest(count, entries)]

    def sort_key(self, request: Resources, node: Node, seed: int, images: tuple[bytes, ...] = ()) -> tuple[float, int]:
        level, ring = super().sort_key(request, node, seed, images)
        free = self._capacity_of(node)
        if self._custom.function is None:
            return level, ring
        if not fits(request, free):  # A reservation also ranks nodes whose tasks have yet to finish.
            return inf, ring
        return self._negated_score(request, node, free), ring

    def _score_nodes(
        self, request: Resources, constraints: tuple[Constraint, ...], seed: int, avoid: Container[str]
    ) -> list[_Entry]:
        if self._custom.function is None:
            return []
        if not super().best(request, constraints, seed, count=1, avoid=avoid):
            return []  # The index finds this without a visit to every node of a full cluster.
        first_ring = mix_bits(seed)
        entries = []
        for slot in self._index_for((constraints, (), ())).index.entries:
            node = self._nodes[slot]
            free = self._free[slot]
            if node is not None and fits(request, free) and node.name not in avoid:
                ring = (self._rings[slot] - first_ring) & RING_MASK
                entries.append((self._negated_score(request, node, free), ring, slot, node))
        return entries

    def _negated_score(self, request: Resources, node: Node, free: Resources) -> float:
        candidate = Candidate(node.name, free, node.largest, frozendict(node.labels))
        return -self._custom(request, candidate)
