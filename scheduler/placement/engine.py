"""The placement engine: finds nodes for tasks among many, the same for homes, the leader and the simulator.

Nodes are kept in the order of the policy, in an index for each kind of question: which constraints, which extra
resources, which images (grid_index.py, bucket_index.py). An index has only nodes that meet the constraints and have
such resources at all, so that a question for few nodes does not look at the others. It is made when first asked for,
those not used for longest are dropped, and each catches up with what changed since it was asked last: an update costs
one entry in a list of changes, and many updates of one node are one.

A decision costs O(log nodes) at most while tasks fit where the order says that they should; never more than a look at
each node of the index. A request that fitted nowhere is not tried again until capacity grew somewhere. Owns the order
and the capacity taken tentatively during one search. Knows no claims, reports or jobs.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Sequence

from scheduler.model.job import Constraint
from scheduler.model.resources import Resources
from scheduler.placement.bucket_index import FRACTION_BITS, RING_MASK, SLOT_MASK, SLOTS_MAX, BucketIndex, Scan
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.grid_index import STEPS_MAX, GridIndex, Need
from scheduler.placement.image_locality import WEIGHT, locality
from scheduler.placement.node import Node
from scheduler.placement.residue import Residue
from scheduler.placement.scale import Scale
from scheduler.placement.score import Policy, mix_bits

CANDIDATE_INDEXES_MAX = 64
CHANGES_MAX = 100_000
UNPLACEABLE_MAX = 1000
SHORT_LIST = 4
NO_NODES: frozenset[str] = frozenset()
RESIDUE_WEIGHT = 30

Key = tuple[tuple[Constraint, ...], tuple[str, ...], tuple[bytes, ...]]

Query = tuple[Resources, tuple[Constraint, ...]]


class _CandidateIndex:
    """The nodes that one kind of question is about, in order; `seen` changes are in it. `asked`: the number of the last
    question.
    """

    def __init__(self, key: Key, index: BucketIndex | GridIndex) -> None:
        self.constraints, self.extras, self.images = key
        self.main = self.extras[0] if self.extras else "cpu"
        self.index = index
        self.seen = -1
        self.last_used = 0
        self.meets: dict[int, tuple[dict[str, str], bool]] = {}


class PlacementEngine:
    """Nodes by name. `steps`: how many levels there are between empty and full; what lies on one is drawn among by the
    seed, or where not `drawn`, taken in the order of numbers.
    """

    def __init__(self, policy: Policy, steps: int, *, drawn: bool = True) -> None:
        self._policy = policy
        self._steps = steps
        self._drawn = drawn
        self._bonus_max = int(WEIGHT * steps) + 1
        self._scale = Scale(steps)
        self._scaled = 0
        self._slots: dict[str, int] = {}
        self._unused: list[int] = []
        self._nodes: list[Node | None] = []
        self._free: list[Resources] = []
        self._cpu: list[int] = []
        self._memory: list[int] = []
        self._totals: list[int] = []  # levels in fractions
        self._rings: list[int] = []
        self._sizes: list[Resources | None] = []
        self._changes: list[int] = []  # slots; their complements where more than what is free may have changed
        self._log_offset = 0
        self._unplaceable: set[Query] = set()
        self._candidates: dict[Key, _CandidateIndex] = {}
        self._query_count = 0
        self._residue = Residue(1, 1) if policy.uses_residue else None
        by_level = not policy.worst_fit and policy.scorer is None and not policy.uses_residue
        self._uses_grids = by_level and steps <= STEPS_MAX

    # --- changes

    def update_node(self, node: Node) -> None:
        """A node is new, or anything about it has changed."""
        slot = self._slots.get(node.name)
        if slot is None:
            slot = self._slots[node.name] = self._new_slot()
            self._nodes[slot] = node
        self._unplaceable.clear()
        self._rings[slot] = mix_bits(node.number) if self._drawn else 0
        size = node.largest if node.usable else None
        if size != self._sizes[slot]:
            self._scale.replace_size(self._sizes[slot], size)
            self._sizes[slot] = size
        self._set(slot, node.free)
        self._changes[-1] = ~slot

    def update_free(self, node: Node) -> None:
        """What a node has free has changed, and nothing else."""
        slot = self._slots.get(node.name)
        if slot is None:
            self.update_node(node)
        else:
            self._set(slot, node.free)

    def remove_node(self, name: str) -> None:
        slot = self._slots.pop(name, None)
        if slot is not None:
            self._scale.replace_size(self._sizes[slot], None)
            self._nodes[slot] = self._sizes[slot] = None
            self._unused.append(slot)
            self._changes.append(~slot)

    def _new_slot(self) -> int:
        if self._unused:
            return self._unused.pop()
        assert len(self._nodes) < SLOTS_MAX, "a cluster can have at most a million nodes"
        self._nodes.append(None)
        self._sizes.append(None)
        self._free.append(Resources())
        for each in (self._cpu, self._memory, self._totals, self._rings):
            each.append(0)
        return len(self._nodes) - 1

    def _set(self, slot: int, free: Resources) -> None:
        if self._unplaceable and not _within(free, self._free[slot]):
            self._unplaceable.clear()
        self._free[slot] = free
        self._cpu[slot], self._memory[slot] = free.cpu_milli, free.memory_bytes
        self._totals[slot] = self._scale.level(free)
        self._changes.append(slot)

    # --- questions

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
        """Choose nodes for up to `count` equal tasks, the best first: {node: how many}.

        At most `per_node` on one node (0: as many as fit), and none on those to `avoid`. As if one by one, each counted
        in before the next; nothing is claimed.
        """
        if count == 1 and avoid is NO_NODES and self._uses_grids and _is_plain(request):
            return self._place_one(request, constraints, seed, images)
        key = constraints, _extras(request), images
        if self._residue is not None:
            self._residue.learn(request.cpu_milli, request.memory_bytes, count)
        query = (request, constraints)
        if self._unplaceable and query in self._unplaceable:
            return {}
        placements: dict[int, int] = {}
        full: set[int] = set()
        scan = self._scan(request, avoid, full)
        whole_nodes = not self._policy.worst_fit and self._policy.scorer is None and not self._policy.uses_residue
        if (
            whole_nodes
            and count > 1
            and (many := self._iter_fitting(self._index_for(key), request, seed, scan, avoid)) is not None
        ):
            return self._fill(many, query, count, per_node, avoid)
        while count > 0:
            candidates = self._index_for(key)
            slot = self._find(candidates, request, self._seed(seed), scan)
            if slot < 0:
                if not placements:
                    self._mark_unplaceable(query, avoid)
                break
            times = 1
            if whole_nodes and count > 1:
                # What best fit has begun to fill stays the fullest: the next ones go there too, while they fit.
                times = min(count, _fit_count(request, self._free[slot]), per_node or count)
            placements[slot] = placements.get(slot, 0) + times
            count -= times
            if whole_nodes or placements[slot] == per_node:
                full.add(slot)
            elif count:
                self._set(slot, self._free[slot] - request)
        return {self._restore_slot(slot): times for slot, times in placements.items()}

    def _place_one(
        self, request: Resources, constraints: tuple[Constraint, ...], seed: int, images: tuple[bytes, ...]
    ) -> dict[str, int]:
        """The fast path for most requests: one task that only asks for CPU and memory."""
        if self._unplaceable and (request, constraints) in self._unplaceable:
            return {}
        index, memory = self._index_for((constraints, (), images)).index, request.memory_bytes
        assert isinstance(index, GridIndex), "this path requires a grid index"
        rest, ring = memory * self._scale.memory, mix_bits(seed) if self._drawn else 0
        slot = index.first_plain(request.cpu_milli, memory, rest, self._bonus_max if images else 0, ring)
        if slot < 0:
            self._mark_unplaceable((request, constraints), NO_NODES)
            return {}
        node = self._nodes[slot]
        assert node is not None, "the index returned a removed node"
        return {node.name: 1}

    def _fill(
        self, slots: Iterator[int], query: Query, count: int, per_node: int, avoid: Container[str]
    ) -> dict[str, int]:
        """Place many equal tasks: what best fit has begun to fill stays the fullest, so each node takes what it can."""
        request, placements = query[0], {}
        for slot in slots:
            node = self._nodes[slot]
            assert node is not None, "the index returned a removed node"
            times = placements[node.name] = min(count, _fit_count(request, self._free[slot]), per_node or count)
            count -= times
            if count <= 0:
                break
        if not placements:
            self._mark_unplaceable(query, avoid)
        return placements

    def _mark_unplaceable(self, query: Query, avoid: Container[str]) -> None:
        if avoid is NO_NODES and len(self._unplaceable) < UNPLACEABLE_MAX:
            self._unplaceable.add(query)

    def _seed(self, seed: int) -> int:
        return mix_bits(seed) if self._drawn else 0

    def _restore_slot(self, slot: int) -> str:
        """Undo what was tentatively taken."""
        node = self._nodes[slot]
        assert node is not None, "the index returned a removed node"
        if self._free[slot] is not node.free:
            self._set(slot, node.free)
        return node.name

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
        """Return the `count` best nodes for one task, best first; fewer when it fits on fewer."""
        key = constraints, _extras(request), images
        full: set[int] = set()
        scan = self._scan(request, avoid, full)
        names: list[str] = []
        many = self._iter_fitting(self._index_for(key), request, seed, scan, avoid) if count > 1 else None
        while len(names) < count:
            slot = (
                next(many, -1)
                if many is not None
                else self._find(self._index_for(key), request, self._seed(seed), scan)
            )
            if slot < 0:
                break
            full.add(slot)
            names.append(self._restore_slot(slot))
        return names

    def sort_key(self, request: Resources, node: Node, seed: int, images: tuple[bytes, ...] = ()) -> tuple[int, int]:
        """Return how good a node is for a request that fits there, by the whole score; the smallest is best."""
        ring = (mix_bits(node.number) - mix_bits(seed)) & RING_MASK if self._drawn else node.number
        if self._policy.scorer is None and not self._policy.uses_residue:
            return self._level(node.free, node.largest) - self._bonus(images, node), ring
        request_shares, scale = self._scale.shares(request), self._scale
        return -int(self._score(request, request_shares, node.free, scale.shares(node.free)) * self._steps), ring

    # --- indexes

    def _index_for(self, key: Key) -> _CandidateIndex:
        """Return the candidates of a kind of question, up to date."""
        if self._scaled != self._scale.version:
            self._candidates.clear()
            self._scaled = self._scale.version
            self._totals[:] = map(self._scale.level, self._free)
            if self._residue is not None:
                self._residue.resize(self._scale.whole.get("cpu", 1), self._scale.whole.get("memory", 1))
        if len(self._changes) > CHANGES_MAX:
            # An index that was not asked since the older half is cheaper to make anew.
            self._log_offset += CHANGES_MAX // 2
            del self._changes[: CHANGES_MAX // 2]
        candidates = self._candidates.get(key)
        if candidates is None:
            candidates = self._candidates[key] = _CandidateIndex(key, self._new_index(key[1][0] if key[1] else "cpu"))
            if len(self._candidates) > CANDIDATE_INDEXES_MAX:
                # The new one was asked for never yet; all others were.
                del self._candidates[
                    min(list(self._candidates)[:-1], key=lambda each: self._candidates[each].last_used)
                ]
        self._query_count += 1
        candidates.last_used = self._query_count
        if candidates.seen != (now := self._log_offset + len(self._changes)):
            self._catch_up(candidates)
            candidates.seen = now
        return candidates

    def _new_index(self, main: str) -> BucketIndex | GridIndex:
        """Return what keeps nodes in order: a grid where that is by levels, and they are few."""
        if self._policy.worst_fit:
            return BucketIndex(None)
        growth = self._scale.growth(main)
        if self._uses_grids:
            return GridIndex(growth, self._bonus_max, self._cpu, self._memory)
        return BucketIndex(growth)

    def _catch_up(self, candidates: _CandidateIndex) -> None:
        begin, index = candidates.seen - self._log_offset, candidates.index
        changes = {*self._changes[begin:]} if begin >= 0 else set()
        reevaluate = [~change for change in changes if change < 0] if begin >= 0 else range(len(self._nodes))
        self._put(candidates, [slot for slot in reevaluate if self._update_membership(candidates, slot)])
        self._put(candidates, index.entries.keys() & changes)

    def _update_membership(self, candidates: _CandidateIndex, slot: int) -> bool:
        """Whether a node that may have changed in anything is a candidate; if not, it leaves the index."""
        node = self._nodes[slot]
        if node is None or self._sizes[slot] is None or not self._belongs(candidates, slot, node):
            candidates.index.drop(slot)
            return False
        if candidates.images and isinstance(candidates.index, GridIndex):
            candidates.index.lowered[slot] = self._bonus(candidates.images, node)
        return True

    def _put(self, candidates: _CandidateIndex, slots: Collection[int]) -> None:
        index, free = candidates.index, self._free
        amounts = {slot: free[slot].get(candidates.main) for slot in slots} if candidates.extras else self._cpu
        if isinstance(index, GridIndex):
            index.put(slots, amounts, self._totals, self._rings)
            return
        for slot in slots:
            if (node := self._nodes[slot]) is not None:
                level = self._level(free[slot], node.largest) - self._bonus(candidates.images, node)
                index.put(slot, amounts[slot], level, self._rings[slot])

    def _belongs(self, candidates: _CandidateIndex, slot: int, node: Node) -> bool:
        if not candidates.constraints and not candidates.extras:
            return True
        known = candidates.meets.get(slot)
        if known is None or known[0] is not node.labels:
            meets = first_unmet(candidates.constraints, node.labels) is None
            known = candidates.meets[slot] = (node.labels, meets)
        return known[1] and all(node.largest.get(name) > 0 for name in candidates.extras)

    def _level(self, free: Resources, largest: Resources) -> int:
        """Return where a node lies in the policy's order, before bonuses."""
        if not self._policy.worst_fit:
            return self._scale.level(free) >> FRACTION_BITS
        shares = [free.get(dimension) * self._steps // maximum for dimension, maximum in largest.items() if maximum > 0]
        return -(sum(shares) // len(shares)) if shares else 0

    def _bonus(self, images: tuple[bytes, ...], node: Node) -> int:
        return int(locality(images, node.images) * self._steps) if images else 0

    # --- one decision

    def _scan(self, request: Resources, avoid: Container[str], full: set[int]) -> Scan:
        """Return the search for the first slot that suits a request."""
        cpu, memory, cpus, memories = request.cpu_milli, request.memory_bytes, self._cpu, self._memory
        if request.extra or avoid is not NO_NODES or min(cpu, memory) <= 0:
            nodes, free = self._nodes, self._free

            def is_eligible(slot: int) -> bool:
                if slot in full or not fits(request, free[slot]):
                    return False
                node = nodes[slot]
                return node is not None and node.name not in avoid

            def scan_general(entries: Sequence[int], begin: int, last: int) -> int:
                for at in range(begin, len(entries)):
                    entry = entries[at]
                    if entry > last:
                        break
                    if is_eligible(entry & SLOT_MASK):
                        return at
                return -1

            return scan_general

        def scan(entries: Sequence[int], begin: int, last: int) -> int:
            # Most of a decision's time goes here.
            for at in range(begin, len(entries)):
                entry = entries[at]
                if entry > last:
                    break
                slot = entry & SLOT_MASK
                if memories[slot] >= memory and cpus[slot] >= cpu and slot not in full:
                    return at
            return -1

        return scan

    def _iter_fitting(
        self, candidates: _CandidateIndex, request: Resources, seed: int, scan: Scan, avoid: Container[str]
    ) -> Iterator[int] | None:
        """Return the search for all slots that suit, the best first; None where one is to be found after the other."""
        if not isinstance(candidates.index, GridIndex):
            return None
        main, rest, need = self._amounts(candidates, request)
        bonus = self._bonus_max if candidates.images else 0
        return candidates.index.all(main, rest, bonus, self._seed(seed), scan, need, avoid is NO_NODES)

    def _amounts(self, candidates: _CandidateIndex, request: Resources) -> tuple[int, int, Need | None]:
        """Return what is asked for of the main resource, the level of all else, and CPU and memory if that is all."""
        main = request.get(candidates.main) if candidates.extras else request.cpu_milli
        rest = self._scale.level(request) - main * self._scale.growth(candidates.main)
        return main, rest, (request.cpu_milli, request.memory_bytes) if _is_plain(request) else None

    def _find(self, candidates: _CandidateIndex, request: Resources, seed: int, scan: Scan) -> int:
        """Return the best slot, -1 when there is none."""
        main, rest, need = self._amounts(candidates, request)
        bonus = self._bonus_max if candidates.images else 0
        index = candidates.index
        if isinstance(index, GridIndex):
            return index.first(main, rest, bonus, seed, scan, need)
        if self._policy.scorer is None and self._residue is None:
            return index.first(main, rest, bonus, seed, scan)
        slots = index.best_per_bucket(main, rest, bonus, seed, scan, SHORT_LIST)
        if len(slots) < 2:
            return slots[0] if slots else -1
        request_shares = self._scale.shares(request)
        return max(
            slots,
            key=lambda slot: int(
                self._score(request, request_shares, self._free[slot], self._scale.shares(self._free[slot]))
                * self._steps
            ),
        )

    def _score(
        self, request: Resources, request_shares: tuple[float, ...], free: Resources, shares: tuple[float, ...]
    ) -> float:
        if self._policy.scorer is not None:
            return self._policy.scorer(request_shares, shares)
        assert self._residue is not None, "this policy has neither a scorer nor a residue model"
        growth = self._residue.growth((request.cpu_milli, request.memory_bytes), (free.cpu_milli, free.memory_bytes))
        return -RESIDUE_WEIGHT * growth - (sum(shares) - sum(request_shares)) / len(shares)


def _within(free: Resources, old: Resources) -> bool:
    return free.cpu_milli <= old.cpu_milli and free.memory_bytes <= old.memory_bytes and free.extra == old.extra


def _extras(request: Resources) -> tuple[str, ...]:
    return tuple([name for name, need in request.extra if need > 0]) if request.extra else ()


def _is_plain(request: Resources) -> bool:
    return not request.extra and request.cpu_milli > 0 and request.memory_bytes > 0


def _fit_count(request: Resources, free: Resources) -> int:
    if _is_plain(request):
        return min(free.cpu_milli // request.cpu_milli, free.memory_bytes // request.memory_bytes)
    have = dict(free.items())
    return min(have.get(dimension, 0) // need for dimension, need in request.items() if need > 0)
