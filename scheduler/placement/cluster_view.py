"""The cluster as one node sees it: members, their newest reports, and claims that no report covers yet.

Owns which nodes can take tasks and how much each has free, as this node sees it. A claim is capacity that the home or
the leader plans to use on a node. It counts until it is released, so that capacity in a view some seconds old is not
promised twice. A stale view costs refusals, never double bookings, because every node decides about its own resources.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Container, Hashable, Iterator
from math import inf

import msgspec
from sortedcontainers import SortedList

from scheduler.model.gossip import OverflowLabels, with_labels
from scheduler.model.job import Constraint
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.timeline import HomeIndex, Timeline
from scheduler.placement.affinity_search import ExcludedNodes, place_with_affinity, static_constraints
from scheduler.placement.engine import NO_NODES, PlacementEngine
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.node import UNKNOWN, Membership, Node
from scheduler.placement.reasons import RUNNERS_UP
from scheduler.placement.score import Policy

FEASIBLE_MAX = 10_000


class ClusterView:
    """Nodes by name. `shape` counts changes of what the cluster could ever take (members, capacity, labels),
    `version` all changes that could make room, `changes` all. `changed` names the nodes of which anything changed since
    its reader emptied it. `leader` is the live node with the lowest number that others can call: the one that should
    lead the queue.
    """

    def __init__(self, me: str, number: int, policy: Policy, near_equal_permille: int) -> None:
        self.me = me
        self.capacity_version = 0
        self.version = 0
        self.changes = 0
        self.changed: dict[str, None] = {me: None}
        self._engine = PlacementEngine(policy, 1000 // near_equal_permille if near_equal_permille else 1_000_000)
        self._alive: SortedList[tuple[int, str]] = SortedList([(number, me)])
        self.leader = me
        self._nodes: dict[str, Node] = {me: Node(me, number, Membership.ALIVE)}
        self._homes = HomeIndex()
        self._homes.set(me, number, ())
        self._claims: dict[Hashable, tuple[str, Resources, tuple[str, ...]]] = {}
        self._values: dict[tuple[str, Resources, tuple[Constraint, ...]], tuple[str, ...]] = {}
        self._feasible_cache: dict[tuple[Resources, tuple[Constraint, ...]], bool] = {}
        self._cache_version = -1

    # --- members

    def get(self, name: str) -> Node | None:
        return self._nodes.get(name)

    def nodes(self) -> Iterator[Node]:
        """Yield all nodes ever heard of, in the order they were."""
        yield from self._nodes.values()

    def alive(self, name: str) -> bool:
        return self._nodes.get(name, UNKNOWN).alive

    def membership(self, name: str) -> Membership:
        return self._nodes.get(name, UNKNOWN).membership

    def number_of(self, name: str) -> int:
        """Return a node's number; 0 if it is not known."""
        return self._nodes.get(name, UNKNOWN).number

    def boot_epoch(self, name: str) -> int:
        """Return the boot epoch a node's newest report is of; 0 before the first."""
        report = self._nodes.get(name, UNKNOWN).report
        return report.boot_epoch if report is not None else 0

    def timelines(self, name: str) -> tuple[Timeline, ...]:
        """Return the timelines that a home answers for; () when it did not say."""
        return self._nodes.get(name, UNKNOWN).timelines

    def set_timelines(self, name: str, timelines: tuple[Timeline, ...], boot_epoch: int = 0) -> bool:
        """Set a home's timelines; return whether they changed."""
        node = self._nodes.setdefault(name, Node(name))
        changed, node.timelines = node.timelines != timelines, timelines
        self._homes.set(name, node.number, timelines, boot_epoch)
        return changed

    def home_of(self, job_id: int) -> str | None:
        """Return the home of a job by its id; None if no node ever heard of has its number."""
        return self._homes.home_of(job_id)

    def alive_nodes(self) -> list[str]:
        return [node.name for node in self.nodes() if node.alive]

    @property
    def alive_count(self) -> int:
        """How many nodes are alive and can be called, this one included."""
        return len(self._alive)

    def set_membership(self, name: str, membership: Membership, number: int = 0) -> None:
        """Set what gossip says of a node. For this node itself it is ignored."""
        if name == self.me:
            return
        node = self._nodes.setdefault(name, Node(name))
        self._alive.discard((node.number, name))
        node.membership = membership
        if membership is Membership.ALIVE:
            node.number = number
            self._add_alive(node)
        self._update_leader()
        self.capacity_version += 1
        self.version += 1
        self._on_node_changed(node)

    def expect(self, name: str, number: int) -> None:
        """A node was there before this one's restart, and may come back."""
        self._nodes.setdefault(name, Node(name, number))

    def may_lead(self, name: str) -> bool:
        """Whether a node is alive, and its clock does not keep others from calling it."""
        node = self._nodes.get(name, UNKNOWN)
        return node.alive and (node.report is None or not node.report.clock_off_s)

    def _add_alive(self, node: Node) -> None:
        if node.report is None or not node.report.clock_off_s:
            self._alive.add((node.number, node.name))

    def _update_leader(self) -> None:
        self.leader = self._alive[0][1] if self._alive else self.me

    def forget(self, name: str) -> None:
        """Drop a node that is not alive and on which nothing is claimed."""
        node = self._nodes.get(name)
        if node is not None and not node.alive and node.claimed == Resources():
            del self._nodes[name]
            self._homes.remove(name)
            self._engine.remove_node(name)
            self.changed[name] = None
            self.capacity_version += 1

    def _on_node_changed(self, node: Node) -> None:
        self.changes += 1
        self.changed[node.name] = None
        self._engine.update_node(node)

    # --- how full they are

    def update_report(self, report: Report) -> bool:
        """Take a report when it is newer than the one known; return whether it was."""
        node = self._nodes.get(report.node)
        if node is None:
            node = self._nodes[report.node] = Node(report.node)
        old, largest, number = node.report, node.largest, node.number
        if old and (report.boot_epoch, report.sequence) <= (old.boot_epoch, old.sequence):
            return False
        may_lead = old is None or not old.clock_off_s
        moved = node.alive and (node.number, may_lead) != (report.number, not report.clock_off_s)
        if moved:
            self._alive.discard((node.number, node.name))
        node.set_report(report)
        if moved:
            self._add_alive(node)
            self._update_leader()
        self.version += 1
        if old is None or (old.accepting, old.labels) != (report.accepting, report.labels) or largest != node.largest:
            self.capacity_version += 1
            self._on_node_changed(node)
        elif number != report.number:
            self._on_node_changed(node)
        else:
            self.changes += 1
            self.changed[node.name] = None
            self._engine.update_free(node)
        return True

    def update_labels(self, name: str, overflow: OverflowLabels) -> None:
        """Believe the labels that a node's report has no room for."""
        node = self._nodes.setdefault(name, Node(name))
        node.overflow_labels = overflow
        # Timelines of another boot say nothing about this report, as the node's number may have changed.
        if node.report is not None and (report := with_labels(node.report, overflow)) is not node.report:
            node.set_report(report)
            self.capacity_version += 1
            self.version += 1
            self._on_node_changed(node)

    def update_images(self, name: str, held: frozenset[bytes]) -> None:
        node = self._nodes.setdefault(name, Node(name))
        node.images = held
        self._engine.update_node(node)

    def claim(
        self, key: Hashable, name: str, amount: Resources, end_s: float = inf, tags: tuple[str, ...] = ()
    ) -> None:
        """Count `amount` as taken on a node until released; a key's newer claim replaces its older one.

        `end_s`: when it will be free again, on this node's clock, if all goes as estimated; `tags`:
        what the task goes by.
        """
        if key in self._claims:
            self.release(key)
        node = self._nodes.get(name)
        if node is None:
            node = self._nodes[name] = Node(name)
        self._claims[key] = (name, amount, tags)
        if tags:
            node.claimed_tags.update(tags)
            node.update_tags()
        node.in_flight[key] = (end_s, amount)
        node.claimed = node.claimed + amount
        if node.report is not None:
            node.free = node.free - amount
        self.changes += 1
        self.changed[name] = None
        self._engine.update_free(node)

    def reduce_claim(self, key: Hashable, amount: Resources) -> None:
        if key in self._claims:
            name, _, tags = self._claims[key]
            self.claim(key, name, amount, self._nodes[name].in_flight[key][0], tags)

    def release(self, key: Hashable) -> None:
        name, amount, tags = self._claims.pop(key, ("", None, ()))
        if amount is not None:
            node = self._nodes[name]
            del node.in_flight[key]
            node.claimed = node.claimed - amount
            if tags:
                node.claimed_tags = +(node.claimed_tags - Counter(tags))
                node.update_tags()
            node.update_free()
            self.version += 1
            self.changes += 1
            self.changed[name] = None
            self._engine.update_free(node)

    def claims(self) -> list[str]:
        return [f"{key} on {name}" for key, (name, *_) in self._claims.items()]

    # --- what fits where

    def is_feasible(self, request: Resources, constraints: tuple[Constraint, ...]) -> bool:
        """Whether any usable node could take one such task, were it empty. Remembered until `shape` changes.

        What a node runs is no question here: that may change.
        """
        self._invalidate_caches()
        key = (request, constraints)
        known = self._feasible_cache.get(key)
        if known is None:
            known = self._feasible_cache[key] = any(self._feasible_nodes(request, static_constraints(constraints)))
        return known

    def is_feasible_on(self, name: str, request: Resources, constraints: tuple[Constraint, ...]) -> bool:
        """Whether this node could take one such task, were it empty."""
        node = self._nodes.get(name)
        return node is not None and _is_feasible_on(node, request, static_constraints(constraints))

    def label_values(self, label: str, request: Resources, constraints: tuple[Constraint, ...]) -> tuple[str, ...]:
        """Return a label's values on the usable nodes that could take such a task, were they empty. Remembered, too."""
        self._invalidate_caches()
        key = (label, request, constraints)
        known = self._values.get(key)
        if known is None:
            feasible = self._feasible_nodes(request, static_constraints(constraints))
            label_values = {value for node in feasible if (value := node.labels.get(label)) is not None}
            known = self._values[key] = tuple(sorted(label_values))
        return known

    def _feasible_nodes(self, request: Resources, constraints: tuple[Constraint, ...]) -> Iterator[Node]:
        return (node for node in self._nodes.values() if _is_feasible_on(node, request, constraints))

    def _invalidate_caches(self) -> None:
        full = len(self._feasible_cache) > FEASIBLE_MAX or len(self._values) > FEASIBLE_MAX // 10
        if full or self._cache_version != self.capacity_version:
            self._feasible_cache, self._values = {}, {}
            self._cache_version = self.capacity_version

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
        """Choose nodes for up to `count` equal tasks: {node: how many}, the policy's best first, near-equals by `seed`.

        `images`: what the tasks need of images (`scheduler.placement.image_locality`); nodes that have them are
        preferred. At most `per_node` on one node (0: what fits), none on those to `avoid`. Costs O(log nodes) for each
        node chosen.
        """
        if constraints and any(each.soft or each.operator.depends_on_tasks for each in constraints):
            return place_with_affinity(self._engine, self._nodes, request, constraints, count, seed, images)
        return self._engine.place(request, constraints, count, seed, images, per_node=per_node, avoid=avoid)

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
        """Return up to `count` nodes that could take one such task, the one that `place` would choose first.

        Those that go against a wish come last.
        """
        static, names = static_constraints(constraints), list[str]()
        rules = tuple(each for each in constraints if each.operator.depends_on_tasks and not each.soft)
        preferences = tuple(msgspec.structs.replace(each, soft=False) for each in constraints if each.soft)
        if preferences:
            not_preferred = ExcludedNodes(self._nodes, request, (*rules, *preferences), avoid)
            names = self._engine.best(request, static, seed, images, count=count, avoid=not_preferred)
        if len(names) < count:
            excluded = ExcludedNodes(self._nodes, request, rules, avoid) if rules else avoid
            more = self._engine.best(request, static, seed, images, count=count + len(names), avoid=excluded)
            names += [name for name in more if name not in names][: count - len(names)]
        return names

    def runners_up(
        self,
        request: Resources,
        constraints: tuple[Constraint, ...],
        seed: int,
        images: tuple[bytes, ...],
        chosen: Collection[str],
    ) -> list[str]:
        """Return the next best nodes for one such task beside those that were chosen."""
        # The chosen ones are among the best: to drop them costs less than a search that has to ask for names.
        best = self.best(request, constraints, seed, images, count=RUNNERS_UP + len(chosen))
        return [name for name in best if name not in chosen][:RUNNERS_UP]

    def sort_key(self, request: Resources, node: Node, seed: int, images: tuple[bytes, ...] = ()) -> tuple[int, int]:
        """Return how good a node is for a request that fits there: `place` prefers the smallest of these keys."""
        return self._engine.sort_key(request, node, seed, images)


def _is_feasible_on(node: Node, request: Resources, constraints: tuple[Constraint, ...]) -> bool:
    return node.usable and first_unmet(constraints, node.labels) is None and fits(request, node.largest)


def claim_key(epoch: int, directive_id: int, node: str) -> tuple[str, int, int, str]:
    """Return what an order's claim on a node is named by."""
    return ("go", epoch, directive_id, node)
