"""The placement engine, which finds nodes for tasks. Homes, the leader and the simulator all use it.

The engine keeps nodes in the policy's order, in one index per kind of query (see grid_index.py and bucket_index.py). A
kind of query is a combination of constraints, extra resources and images. An index contains only the nodes that satisfy
the constraints and have those resources, so a selective query does not visit other nodes.

Indexes are created on first use and evicted in LRU order. A node update only appends to a change log, and each index
replays the log when it is next queried. Repeated updates of one node are coalesced.

A placement typically costs O(log nodes), and never more than one visit to each node of the index. A request that fit
nowhere is not searched again until capacity grows somewhere. The engine tracks only the capacity that it tentatively
takes during one search. The caller is responsible for claims.
"""

from collections.abc import Callable, Collection, Container, Iterator, Sequence
from operator import attrgetter

from scheduler.model.gpus import GPU, is_internal
from scheduler.model.job import Constraint
from scheduler.model.resources import Resources
from scheduler.model.shape import count_fitting
from scheduler.placement.bucket_index import FRACTION_BITS, RING_MASK, SLOT_MASK, SLOTS_MAX, BucketIndex, Scan
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.grid_index import STEPS_MAX, GridIndex, Need
from scheduler.placement.image_locality import WEIGHT, locality
from scheduler.placement.node import Node
from scheduler.placement.residue import Residue
from scheduler.placement.scale import Scale
from scheduler.placement.score import POLICIES, Policy, mix_bits

CANDIDATE_INDEXES_MAX = 64
CHANGES_MAX = 100_000
UNPLACEABLE_MAX = 1000
SHORT_LIST = 4
NO_NODES: frozenset[str] = frozenset()
RESIDUE_WEIGHT = 30
COARSE_AMOUNTS = (0, 999, 1 << 30)

Key = tuple[tuple[Constraint, ...], tuple[str, ...], tuple[bytes, ...]]

Query = tuple[Resources, tuple[Constraint, ...]]

Rank = Callable[[Node, Resources], int]
"""Returns the level of a node, given its remaining capacity. Lower is better."""
_FREE = attrgetter("free")


class _CandidateIndex:
    """The ordered candidate nodes for one kind of query.

    `seen` is the position in the change log that the index has reached. `last_used` is the number of its latest query.
    """

    def __init__(self, key: Key, index: BucketIndex | GridIndex) -> None:
        self.constraints, self.extras, self.images = key
        self.main = self.extras[0] if self.extras else "cpu"
        self.index = index
        self.seen = -1
        self.last_used = 0
        self.meets: dict[int, tuple[dict[str, str], bool]] = {}


class PlacementEngine:
    """Finds nodes for tasks according to a placement policy.

    `steps` is the number of score levels between an empty and a full node. Ties within a level are broken by the seed
    if `drawn` is true, and otherwise by node order.

    `capacity_of` returns the part of a node's free capacity that tasks may take. A `rank` replaces the policy.
    """

    def __init__(
        self,
        policy: Policy,
        steps: int,
        *,
        drawn: bool = True,
        capacity_of: Callable[[Node], Resources] = _FREE,
        rank: Rank | None = None,
    ) -> None:
        if rank is not None:
            policy = POLICIES["spread"]  # Its search makes no assumption about the levels.
        self._capacity_of = capacity_of
        self._rank = rank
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
        self._totals: list[int] = []  # Fixed-point levels.
        self._rings: list[int] = []
        self._sizes: list[Resources | None] = []
        self._changes: list[int] = []  # Changed slots, as ~slot if more than the free capacity changed.
        self._log_offset = 0
        self._unplaceable: set[Query] = set()
        self._candidates: dict[Key, _CandidateIndex] = {}
        self._query_count = 0
        self._residue = Residue(1, 1) if policy.uses_residue else None
        by_level = not policy.worst_fit and policy.scorer is None and not policy.uses_residue
        self.ranks_by_level = policy.scorer is None and not policy.uses_residue
        """Whether `place` always chooses the smallest `sort_key`. Other policies score only a shortlist."""
        self._uses_grids = by_level and steps <= STEPS_MAX

    # --- Updates

    def update_node(self, node: Node) -> None:
        """Add a node, or update it after any kind of change."""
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
        self._set(slot, self._capacity_of(node))
        self._changes[-1] = ~slot  # `_set` has logged only a change of the free capacity.

    def update_free(self, node: Node) -> None:
        """Update a node of which only the free capacity has changed."""
        slot = self._slots.get(node.name)
        if slot is None:
            self.update_node(node)
        else:
            self._set(slot, self._capacity_of(node))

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
        for column in (self._cpu, self._memory, self._totals, self._rings):
            column.append(0)
        return len(self._nodes) - 1

    def _set(self, slot: int, free: Resources) -> None:
        if self._unplaceable and not _within(free, self._free[slot]):
            self._unplaceable.clear()
        self._free[slot] = free
        self._cpu[slot] = free.cpu_milli
        self._memory[slot] = free.memory_bytes
        self._totals[slot] = self._scale.level(free)
        self._changes.append(slot)

    # --- Queries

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
        """Choose nodes for up to `count` identical tasks, best first, and return the number of tasks for each node.

        A node gets at most `per_node` tasks, or as many as fit if that is 0. Nodes in `avoid` get none. The result is
        the same as placing the tasks one at a time. No capacity is claimed.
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
        full_slots: set[int] = set()
        scan = self._scan(request, avoid, full_slots)
        fills_nodes = not self._policy.worst_fit and self._policy.scorer is None and not self._policy.uses_residue
        if fills_nodes and count > 1:
            fitting_slots = self._iter_fitting(self._index_for(key), request, seed, scan, avoid)
            if fitting_slots is not None:
                return self._fill(fitting_slots, query, count, per_node, avoid)
        while count > 0:
            candidates = self._index_for(key)
            slot = self._find(candidates, request, self._seed(seed), scan)
            if slot < 0:
                if not placements:
                    self._mark_unplaceable(query, avoid)
                break
            times = 1
            if fills_nodes and count > 1:
                # Under best fit, a node that received a task remains the fullest, so the next tasks go there while they
                # fit.
                times = min(count, fit_count(request, self._free[slot]), per_node or count)
            placements[slot] = placements.get(slot, 0) + times
            count -= times
            if fills_nodes or placements[slot] == per_node:
                full_slots.add(slot)
            elif count:
                self._set(slot, self._free[slot] - request)
        return {self._restore_slot(slot): times for slot, times in placements.items()}

    def _place_one(
        self, request: Resources, constraints: tuple[Constraint, ...], seed: int, images: tuple[bytes, ...]
    ) -> dict[str, int]:
        """Place one task that requests only CPU and memory. This is the fast path for most requests."""
        if self._unplaceable and (request, constraints) in self._unplaceable:
            return {}
        index = self._index_for((constraints, (), images)).index
        memory = request.memory_bytes
        assert isinstance(index, GridIndex), "this path requires a grid index"
        rest = memory * self._scale.memory
        ring = mix_bits(seed) if self._drawn else 0
        bonus = self._bonus_max if images else 0
        slot = index.first_plain(request.cpu_milli, memory, rest, bonus, ring)
        if slot < 0:
            self._mark_unplaceable((request, constraints), NO_NODES)
            return {}
        node = self._nodes[slot]
        assert node is not None, "the index returned a removed node"
        return {node.name: 1}

    def _fill(
        self, slots: Iterator[int], query: Query, count: int, per_node: int, avoid: Container[str]
    ) -> dict[str, int]:
        """Place `count` identical tasks by filling each candidate node in `slots` in turn, as best fit would.

        Return the number of tasks for each node.
        """
        request, _ = query
        placements = {}
        for slot in slots:
            node = self._nodes[slot]
            assert node is not None, "the index returned a removed node"
            times = placements[node.name] = min(count, fit_count(request, self._free[slot]), per_node or count)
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
        """Undo the tentative use of capacity on the node with the number `slot`, and return the node's name."""
        node = self._nodes[slot]
        assert node is not None, "the index returned a removed node"
        if self._free[slot] is not node.free:
            capacity = self._capacity_of(node)
            if self._free[slot] != capacity:
                self._set(slot, capacity)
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
        """Return up to `count` nodes on which one task fits, best first."""
        if self._unplaceable and (request, constraints) in self._unplaceable:
            return []
        key = constraints, _extras(request), images
        chosen_slots: set[int] = set()
        scan = self._scan(request, avoid, chosen_slots)
        names: list[str] = []
        if count > 1:
            fitting_slots = self._iter_fitting(self._index_for(key), request, seed, scan, avoid)
        else:
            fitting_slots = None
        while len(names) < count:
            if fitting_slots is not None:
                slot = next(fitting_slots, -1)
            else:
                slot = self._find(self._index_for(key), request, self._seed(seed), scan)
            if slot < 0:
                break
            chosen_slots.add(slot)
            node = self._nodes[slot]
            assert node is not None, "the index returned a removed node"
            names.append(node.name)
        return names

    def sort_key(self, request: Resources, node: Node, seed: int, images: tuple[bytes, ...] = ()) -> tuple[float, int]:
        """Return the sort key of a node on which a request fits, using the full score. The smallest key is best."""
        ring = (mix_bits(node.number) - mix_bits(seed)) & RING_MASK if self._drawn else node.number
        free = self._capacity_of(node)
        if self._policy.scorer is None and not self._policy.uses_residue:
            return self._level(free, node) - self._bonus(images, node), ring
        request_shares = self._scale.shares(request)
        scale = self._scale
        return -int(self._score(request, request_shares, free, scale.shares(free)) * self._steps), ring

    # --- Indexes

    def _index_for(self, key: Key) -> _CandidateIndex:
        """Return the search index of the nodes that are eligible for one kind of request, which `key` identifies.

        The index is created if necessary, and updated with the node changes since its last use.
        """
        if self._scaled != self._scale.version:
            self._candidates.clear()
            self._scaled = self._scale.version
            self._totals[:] = map(self._scale.level, self._free)
            if self._residue is not None:
                self._residue.resize(self._scale.whole.get("cpu", 1), self._scale.whole.get("memory", 1))
        if len(self._changes) > CHANGES_MAX:
            # An index that was last queried during the older half of the log is cheaper to rebuild.
            self._log_offset += CHANGES_MAX // 2
            del self._changes[: CHANGES_MAX // 2]
        candidates = self._candidates.get(key)
        if candidates is None:
            _, extras, _ = key
            main = extras[0] if extras else "cpu"
            candidates = _CandidateIndex(key, self._new_index(main))
            self._candidates[key] = candidates
            if len(self._candidates) > CANDIDATE_INDEXES_MAX:
                # Exclude the new index, which has not been queried yet.
                older_keys = list(self._candidates)[:-1]
                least_recent = min(older_keys, key=lambda index_key: self._candidates[index_key].last_used)
                del self._candidates[least_recent]
        self._query_count += 1
        candidates.last_used = self._query_count
        log_end = self._log_offset + len(self._changes)
        if candidates.seen != log_end:
            self._catch_up(candidates)
            candidates.seen = log_end
        return candidates

    def _new_index(self, main: str) -> BucketIndex | GridIndex:
        """Create an empty search index of nodes by their free amount of the resource `main`.

        Best fit with few distinct scores uses the faster GridIndex. All other cases use a BucketIndex.
        """
        if self._policy.worst_fit:
            return BucketIndex(growth=None)
        growth = self._scale.growth(main)
        if self._uses_grids:
            return GridIndex(growth, self._bonus_max, self._cpu, self._memory)
        return BucketIndex(growth)

    def _catch_up(self, candidates: _CandidateIndex) -> None:
        begin = candidates.seen - self._log_offset
        index = candidates.index
        if begin >= 0:
            changes = {*self._changes[begin:]}
            reevaluate: Sequence[int] = [~change for change in changes if change < 0]
        else:
            # The index is new, or the log no longer has all the changes that it missed.
            changes = set()
            reevaluate = range(len(self._nodes))
        self._put(candidates, [slot for slot in reevaluate if self._update_membership(candidates, slot)])
        self._put(candidates, index.entries.keys() & changes)

    def _update_membership(self, candidates: _CandidateIndex, slot: int) -> bool:
        """Return whether the changed node `slot` still belongs in an index of candidates. If not, remove it."""
        node = self._nodes[slot]
        if node is None or self._sizes[slot] is None or not self._belongs(candidates, slot, node):
            candidates.index.drop(slot)
            return False
        if candidates.images and isinstance(candidates.index, GridIndex):
            candidates.index.lowered[slot] = self._bonus(candidates.images, node)
        return True

    def _put(self, candidates: _CandidateIndex, slots: Collection[int]) -> None:
        index = candidates.index
        free = self._free
        if candidates.extras:
            amounts: dict[int, int] | list[int] = {slot: free[slot].get(candidates.main) for slot in slots}
        else:
            amounts = self._cpu
        if isinstance(index, GridIndex):
            index.put(slots, amounts, self._totals, self._rings)
            return
        for slot in slots:
            node = self._nodes[slot]
            if node is not None:
                level = self._level(free[slot], node) - self._bonus(candidates.images, node)
                amount = amounts[slot] if self._rank is None else _coarse(amounts[slot])
                index.put(slot, amount, level, self._rings[slot])

    def _belongs(self, candidates: _CandidateIndex, slot: int, node: Node) -> bool:
        if not candidates.constraints and not candidates.extras:
            return True
        checked_labels, meets = candidates.meets.get(slot, (None, False))
        if checked_labels is not node.labels:
            meets = first_unmet(candidates.constraints, node.labels) is None
            candidates.meets[slot] = (node.labels, meets)
        return meets and all(node.largest.get(name) > 0 for name in candidates.extras)

    def _level(self, free: Resources, node: Node) -> int:
        """Return a node's quantized score under the placement policy, before the image bonus. Lower is better."""
        if not self._policy.worst_fit:
            return self._scale.level(free) >> FRACTION_BITS
        if self._rank is not None:
            return self._rank(node, free)
        largest = node.largest
        shares = [free.get(dimension) * self._steps // maximum for dimension, maximum in largest.items() if maximum > 0]
        return -(sum(shares) // len(shares)) if shares else 0

    def _bonus(self, images: tuple[bytes, ...], node: Node) -> int:
        if images and self._rank is None:
            return int(locality(images, node.images) * self._steps)
        return 0

    # --- Searching

    def _scan(self, request: Resources, avoid: Container[str], full: set[int]) -> Scan:
        """Return a function that finds the first node in a list of index entries on which a request fits.

        The function skips the node names in `avoid` and the slot numbers in `full`.
        """
        cpu = request.cpu_milli
        memory = request.memory_bytes
        cpus = self._cpu
        memories = self._memory
        if request.extra or avoid is not NO_NODES or min(cpu, memory) <= 0:
            nodes = self._nodes
            free = self._free

            def is_eligible(slot: int) -> bool:
                if 0 < cpu > cpus[slot] or slot in full or not fits(request, free[slot]):
                    return False
                node = nodes[slot]
                return node is not None and node.name not in avoid

            def scan_general(entries: Sequence[int], begin: int, last: int) -> int:
                for position in range(begin, len(entries)):
                    entry = entries[position]
                    if entry > last:
                        break
                    if is_eligible(entry & SLOT_MASK):
                        return position
                return -1

            return scan_general

        def scan(entries: Sequence[int], begin: int, last: int) -> int:
            # This loop dominates the time of a placement.
            for position in range(begin, len(entries)):
                entry = entries[position]
                if entry > last:
                    break
                slot = entry & SLOT_MASK
                if memories[slot] >= memory and cpus[slot] >= cpu and slot not in full:
                    return position
            return -1

        return scan

    def _iter_fitting(
        self, candidates: _CandidateIndex, request: Resources, seed: int, scan: Scan, avoid: Container[str]
    ) -> Iterator[int] | None:
        """Iterate over the slot numbers of all nodes that fit a request, best first.

        Return None if the index supports only one search at a time.
        """
        if not isinstance(candidates.index, GridIndex):
            return None
        main, rest, need = self._amounts(candidates, request)
        bonus = self._bonus_max if candidates.images else 0
        return candidates.index.all(main, rest, bonus, self._seed(seed), scan, need, every=avoid is NO_NODES)

    def _amounts(self, candidates: _CandidateIndex, request: Resources) -> tuple[int, int, Need | None]:
        """Return the (amount, rest, need) arguments with which to search a node index for `request`.

        `amount` is the request in the resource by which the index is sorted. `rest` is the fixed-point best-fit score
        of the other resources. `need` is (CPU, memory), or None if the request includes other resources.
        """
        main = request.get(candidates.main) if candidates.extras else request.cpu_milli
        rest = self._scale.level(request) - main * self._scale.growth(candidates.main)
        need = (request.cpu_milli, request.memory_bytes) if _is_plain(request) else None
        # A part requests no whole GPU, but needs one that no task has as a whole.
        return max(1, main) if candidates.extras else main, rest, need

    def _find(self, candidates: _CandidateIndex, request: Resources, seed: int, scan: Scan) -> int:
        """Return the slot number of the best node on which a request fits, or -1 if there is none."""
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

        def quantized_score(slot: int) -> int:
            free = self._free[slot]
            return int(self._score(request, request_shares, free, self._scale.shares(free)) * self._steps)

        return max(slots, key=quantized_score)

    def _score(
        self, request: Resources, request_shares: tuple[float, ...], free: Resources, shares: tuple[float, ...]
    ) -> float:
        if self._policy.scorer is not None:
            return self._policy.scorer(request_shares, shares)
        assert self._residue is not None, "this policy has neither a scorer nor a residue model"
        growth = self._residue.growth((request.cpu_milli, request.memory_bytes), (free.cpu_milli, free.memory_bytes))
        return -RESIDUE_WEIGHT * growth - (sum(shares) - sum(request_shares)) / len(shares)


def _coarse(amount: int) -> int:
    """Round an amount up to one of a few values, because a search by rank visits every bucket that is large enough."""
    for bound in COARSE_AMOUNTS:
        if amount <= bound:
            return bound
    return amount


def _within(free: Resources, old: Resources) -> bool:
    if free.cpu_milli > old.cpu_milli or free.memory_bytes > old.memory_bytes:
        return False
    return free.extra == old.extra or all(growth <= 0 for _, growth in (free - old).extra)


def _extras(request: Resources) -> tuple[str, ...]:
    if not request.extra:
        return ()
    return tuple({GPU if is_internal(name) else name: None for name, need in request.extra if need > 0})


def _is_plain(request: Resources) -> bool:
    return not request.extra and request.cpu_milli > 0 and request.memory_bytes > 0


def fit_count(request: Resources, free: Resources) -> int:
    """Return how many times a request fits into free capacity."""
    if _is_plain(request):
        return min(free.cpu_milli // request.cpu_milli, free.memory_bytes // request.memory_bytes)
    return count_fitting(request, free, 1 << 62)
