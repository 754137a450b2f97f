"""One node's view of the cluster: the members, their latest reports, and claims that no report covers yet.

A *claim* is capacity that the local home or leader plans to use on a node. It counts as taken until it is released, so
that a view that is a few seconds old does not hand out the same capacity twice. A stale view causes refusals but never
double bookings, because every node decides about its own resources.
"""

from collections import Counter
from collections.abc import Callable, Collection, Container, Hashable, Iterable, Iterator, Mapping
from math import inf

from msgspec.structs import replace
from sortedcontainers import SortedList

from scheduler.model.gossip import OverflowLabels, with_labels
from scheduler.model.gpu_packing import as_whole_gpus
from scheduler.model.job import Constraint
from scheduler.model.power import HostPower
from scheduler.model.report import Report
from scheduler.model.resources import WHOLE, WHOLE_NODE, Resources
from scheduler.model.timeline import HomeIndex, Timeline
from scheduler.placement.affinity import has_few_addresses, with_tags_from
from scheduler.placement.choice import NodeChoice, static_constraints
from scheduler.placement.engine import NO_NODES
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.node import UNKNOWN, Membership, Node
from scheduler.placement.reasons import RUNNERS_UP, seen_headroom
from scheduler.placement.requirements import FAILOVER_LABEL, failover_host
from scheduler.placement.score import Policy
from scheduler.placement.stages import StagedSearch

FEASIBLE_MAX = 10_000


class ClusterView:
    """The known nodes by name, with placement queries over them.

    - `capacity_version` counts changes of what the cluster could run when empty: members, capacity and labels.
    - `version` counts changes that could free capacity.
    - `changes` counts all changes.
    - `changed` lists the nodes that have changed since its reader last cleared it.
    - `removed` lists the hosts that an operator has removed. A failover agent may still respond under such a name.
      `handing_over` lists those of them that still have unfinished jobs.
    - `leader` is the live, callable node with the lowest number, which should be the queue leader.
    """

    def __init__(self, me: str, number: int, policy: Policy, near_equal_permille: int) -> None:
        self.me = me
        self.policy = policy
        self.capacity_version = 0
        self.version = 0
        self.changes = 0
        self.changed: dict[str, None] = {me: None}
        score_steps = 1000 // near_equal_permille if near_equal_permille else 1_000_000
        self._engine = StagedSearch(policy, score_steps)
        self._alive: SortedList[tuple[int, str]] = SortedList([(number, me)])
        self.leader = me
        self._short_of_addresses: set[str] = set()
        self.removed: set[str] = set()
        self.handing_over: set[str] = set()
        self._nodes: dict[str, Node] = {me: Node(me, number, Membership.ALIVE)}
        self._homes = HomeIndex()
        self._homes.set(me, number, ())
        self._claims: dict[Hashable, tuple[str, Resources, tuple[str, ...]]] = {}
        self._surpluses: dict[Hashable, int] = {}
        self._values: dict[tuple[str, Resources, tuple[Constraint, ...]], tuple[str, ...]] = {}
        self._feasible_cache: dict[tuple[Resources, tuple[Constraint, ...]], bool] = {}
        self._physical_shortages: dict[tuple[Resources, tuple[Constraint, ...]], int] = {}
        self._cache_version = -1
        self.on_use: Callable[[str], None] = lambda _name: None
        """Called with a host that may sleep, whenever a report or a claim shows that it is in use."""

    # --- Membership

    def get(self, name: str) -> Node | None:
        return self._nodes.get(name)

    def nodes(self) -> Iterator[Node]:
        """Yield all known nodes in the order in which they were first seen."""
        yield from self._nodes.values()

    def alive(self, name: str) -> bool:
        return self._nodes.get(name, UNKNOWN).alive

    def membership(self, name: str) -> Membership:
        return self._nodes.get(name, UNKNOWN).membership

    def number_of(self, name: str) -> int:
        """Return a node's number, or 0 if it is unknown."""
        return self._nodes.get(name, UNKNOWN).number

    def boot_epoch(self, name: str) -> int:
        """Return the boot epoch of a node's latest report, or 0 before its first report."""
        report = self._nodes.get(name, UNKNOWN).report
        return report.boot_epoch if report is not None else 0

    def timelines(self, name: str) -> tuple[Timeline, ...]:
        """Return the timelines (spans of job IDs) that a home is responsible for, or () if it has announced none."""
        return self._nodes.get(name, UNKNOWN).timelines

    def set_timelines(self, name: str, timelines: tuple[Timeline, ...], boot_epoch: int = 0) -> bool:
        """Record the timelines (spans of job IDs) that a home announced, and return whether they changed."""
        node = self._nodes.setdefault(name, Node(name))
        changed = node.timelines != timelines
        node.timelines = timelines
        self._homes.set(name, node.number, timelines, boot_epoch)
        return changed

    def home_of(self, job_id: int) -> str | None:
        """Return the home of a job, or None if no known node has the ID's node number."""
        return self._homes.home_of(job_id)

    def alive_nodes(self) -> list[str]:
        return [node.name for node in self.nodes() if node.alive]

    @property
    def alive_count(self) -> int:
        """The number of live nodes that can be contacted, including this one."""
        return max(1, len(self._alive))  # A wrong clock excludes even this node from the list.

    def set_membership(self, name: str, membership: Membership, number: int = 0) -> None:
        """Set a node's membership state from gossip. Updates for the local node are ignored."""
        if name == self.me:
            return
        node = self._nodes.setdefault(name, Node(name))
        self._alive.discard((node.number, name))
        node.membership = membership
        if membership is Membership.ALIVE:
            node.number = number
            self._add_alive(node)
        self._update_leader()
        self._on_availability(node)

    def expect(self, name: str, number: int) -> None:
        """Register a host that belongs to the cluster, although gossip may not have reported it yet."""
        self._nodes.setdefault(name, Node(name, number))

    def set_cordoned(self, name: str, *, is_cordoned: bool) -> None:
        """Set whether a node has a cordon that its report may not show yet."""
        if is_cordoned != self._nodes.get(name, UNKNOWN).is_cordoned:
            node = self._nodes.setdefault(name, Node(name))
            node.is_cordoned = is_cordoned
            self._on_availability(node)

    def may_lead(self, name: str) -> bool:
        """Return whether a node may control services and schedules.

        It must be alive on its own host, and have no clock skew that prevents other nodes from calling it.
        """
        if not self.has_host(name):
            return False
        report = self._nodes[name].report
        return report is None or not report.clock_off_s

    def has_host(self, name: str) -> bool:
        """Return whether a node is alive and is not a failover agent."""
        node = self._nodes.get(name, UNKNOWN)
        return node.alive and FAILOVER_LABEL not in node.labels

    def site_controllers(self) -> list[str]:
        """Return the nodes among which sites are distributed."""
        alive = self.alive_nodes()
        return [name for name in alive if self.has_host(name)] or alive

    def _add_alive(self, node: Node) -> None:
        if node.report is None or not node.report.clock_off_s:
            self._alive.add((node.number, node.name))

    def _update_leader(self) -> None:
        # The entries are (number, name), with the lowest number first.
        self.leader = self._alive[0][1] if self._alive else self.me

    def forget(self, name: str) -> None:
        """Remove a node from the view, unless it is alive, sleeps, or has placements in flight."""
        node = self._nodes.get(name)
        if node is not None and not node.alive and node.claimed == Resources() and not node.power.may_be_off:
            del self._nodes[name]
            self._short_of_addresses.discard(name)
            self._homes.remove(name)
            self._engine.remove_node(name)
            self.changed[name] = None
            self.capacity_version += 1

    def _on_node_changed(self, node: Node) -> None:
        self.changes += 1
        self.changed[node.name] = None
        self._engine.update_node(node)

    # --- Sleeping hosts

    def may_be_off(self, name: str) -> bool:
        """Return whether a host is switched off on purpose, or is about to be. It then has no tasks."""
        return self._nodes.get(name, UNKNOWN).power.may_be_off

    def standby_reports(self) -> list[Report]:
        """Return the reports that the sleeping and the starting hosts would send if they were awake."""
        return [node.drained_report for node in self._nodes.values() if node.drained_report and node.is_standby]

    def set_power(self, record: HostPower) -> None:
        """Apply a host's power record. It describes a sleeping host even if gossip has forgotten the host."""
        node = self._nodes.get(record.name)
        drained = record.report if record.state.may_be_off else None
        if node is None and drained is None:
            return
        node = node or self._nodes.setdefault(record.name, Node(record.name))
        node.power = record.state
        node.drained_report = drained
        if drained is not None and record.name != self.me:
            if node.membership is Membership.UNHEARD:
                node.membership = Membership.LEFT
            if node.report is not None and failover_host(node.report):
                node.set_report(_with_size_of(drained, node.report))
            else:
                self.update_report(replace(drained, accepting=False))
        self._on_availability(node)

    def set_ready(self, name: str, ready_s: float) -> None:
        """Set the time at which a standby host could accept tasks. Infinity ends the standby."""
        node = self._nodes.get(name)
        if node is None:
            return
        was_standby = node.is_standby
        node.ready_s = ready_s
        if node.is_standby != was_standby:
            self._on_availability(node)
        else:
            self.version += 1
            self.changed[name] = None

    def set_idle_containers(self, node: Node, containers: int | None) -> None:
        if node.idle_containers != containers:
            node.idle_containers = containers
            self._engine.update_free(node)

    @property
    def is_consolidating(self) -> bool:
        return self._engine.is_consolidating

    def set_consolidating(self, is_consolidating: bool) -> None:
        """Set whether placement avoids idle hosts, so that they can sleep."""
        self._engine.set_consolidating(is_consolidating)

    def _on_availability(self, node: Node) -> None:
        self.capacity_version += 1
        self.version += 1
        self._on_node_changed(node)

    # --- Capacity

    def update_gossiped_report(self, report: Report, *, is_planning: bool) -> None:
        """Store a gossiped report, which omits the expected releases and the preemptible capacity if it is large.

        A queue leader with waiting jobs `is_planning`. Nodes send it every change of their load directly, and gossip
        can overtake that message. The leader then waits for the message, or it would backfill into reserved capacity.
        """
        node = self._nodes.get(report.node)
        if node is not None and (old := node.report) is not None and old.boot_epoch == report.boot_epoch:
            if report.sequence <= old.sequence:
                return
            may_be_partial = bool(old.ends or old.tiers) and not (report.ends or report.tiers) and report.containers > 0
            if old.committed.extra and report.committed == as_whole_gpus(old.committed):  # See `encode_bounded`.
                report = replace(report, committed=old.committed)
            if report.committed == old.committed:
                if may_be_partial:
                    report = replace(report, ends=old.ends, tiers=old.tiers)
            elif is_planning and (may_be_partial or node.in_flight):  # A task in flight would count twice.
                return
        self.update_report(report)

    def update_report(self, report: Report) -> bool:
        """Store a report if it is newer than the current one or completes it, and return whether it was stored."""
        node = self._nodes.get(report.node)
        if node is None:
            node = self._nodes[report.node] = Node(report.node)
        old = node.report
        old_largest = node.largest
        old_number = node.number
        if old and _supersedes(report, old):
            report = with_tags_from(report, old)
        elif old:
            report = with_tags_from(old, report)  # Gossip can overtake the direct message.
            if report is old:
                return False
        could_lead = old is None or not old.clock_off_s
        affects_election = node.alive and (node.number, could_lead) != (report.number, not report.clock_off_s)
        if affects_election:
            self._alive.discard((node.number, node.name))
        node.set_report(_with_size_of(node.drained_report, report))
        if node.idle_containers is not None and not node.is_empty:
            self.on_use(node.name)
        if has_few_addresses(report.all_runs or report.runs):
            self._short_of_addresses.add(node.name)
        else:
            self._short_of_addresses.discard(node.name)
        if affects_election:
            self._add_alive(node)
            self._update_leader()
        self.version += 1
        if (
            old is None
            or (old.accepting, old.labels) != (report.accepting, report.labels)
            or old_largest != node.largest
        ):
            self.capacity_version += 1
            self._on_node_changed(node)
        elif old_number != report.number or old.gpu_reserve != report.gpu_reserve:
            self._on_node_changed(node)
        else:
            self.changes += 1
            self.changed[node.name] = None
            self._engine.update_free(node)
        self._keep_occupied(node)
        return True

    def _keep_occupied(self, node: Node) -> None:
        """Keep exclusive jobs off an empty node whose claims were made while it still had other tasks."""
        if node.in_flight and node.free.get(WHOLE_NODE) > 0:
            key, (_, amount) = next(iter(node.in_flight.items()))
            self.resize_claim(key, amount + WHOLE)

    def update_labels(self, name: str, overflow: OverflowLabels) -> None:
        """Store the labels that did not fit into a node's report."""
        node = self._nodes.setdefault(name, Node(name))
        node.overflow_labels = overflow
        if node.report is None:
            return
        # Labels from another boot epoch do not apply to this report.
        report = with_labels(node.report, overflow)
        if report is not node.report:
            node.set_report(report)
            self._on_availability(node)

    def update_images(self, name: str, held: frozenset[bytes]) -> None:
        node = self._nodes.setdefault(name, Node(name))
        node.images = held
        self._engine.update_node(node)

    def claim(
        self, key: Hashable, name: str, amount: Resources, end_s: float = inf, tags: tuple[str, ...] = ()
    ) -> None:
        """Count `amount` as taken on a node until the claim is released. A new claim replaces an older one with the
        same key.

        `end_s` is the expected release time on the local clock. `tags` are the task's affinity tags.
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
        if node.idle_containers is not None:
            self.on_use(name)
        node.claimed = node.claimed + amount
        if node.report is not None:
            node.free = node.free - amount
        self.changes += 1
        self.changed[name] = None
        self._engine.update_free(node)

    def add_surplus(self, key: Hashable, size_bytes: int) -> None:
        """Count memory that a claim's tasks need beyond their requests against the headroom, until its release."""
        if size_bytes > 0:
            name, _, _ = self._claims[key]
            node = self._nodes[name]
            self._surpluses[key] = self._surpluses.get(key, 0) + size_bytes
            node.add_surplus(size_bytes)
            self._engine.update_free(node)

    def allocatable(self, name: str) -> Resources:
        """Return a node's allocatable resources, which are empty until it has reported them."""
        node = self._nodes.get(name)
        return node.report.allocatable if node is not None and node.report is not None else Resources()

    def occupied_by(self, name: str, request: Resources) -> Resources:
        """Return the amount to claim for tasks, which is the amount that their node will report as committed.

        The first task keeps exclusive jobs off a node, and an exclusive task keeps all others off.
        """
        node = self._nodes.get(name)
        if node is None or node.free.get(WHOLE_NODE) <= 0:
            return request
        return node.free if request.get(WHOLE_NODE) else request + WHOLE

    def resize_claim(self, key: Hashable, amount: Resources) -> None:
        if key in self._claims:
            name, _, tags = self._claims[key]
            surplus_bytes = self._surpluses.get(key, 0)
            end_s, _ = self._nodes[name].in_flight[key]
            self.claim(key, name, amount, end_s, tags)
            self.add_surplus(key, surplus_bytes)

    def release(self, key: Hashable) -> None:
        name, amount, tags = self._claims.pop(key, ("", None, ()))
        if amount is not None:
            node = self._nodes[name]
            del node.in_flight[key]
            if self._surpluses:
                node.add_surplus(-self._surpluses.pop(key, 0))
            node.claimed = node.claimed - amount
            if tags:
                node.claimed_tags = node.claimed_tags - Counter(tags)
                node.update_tags()
            node.update_free()
            self.version += 1
            self.changes += 1
            self.changed[name] = None
            self._engine.update_free(node)

    def claims(self) -> list[str]:
        return [f"{key} on {name}" for key, (name, *_) in self._claims.items()]

    # --- Placement queries

    def are_addresses_scarce(self) -> bool:
        """Return whether any usable node has few free container addresses."""
        return any(self._nodes[name].usable for name in self._short_of_addresses)

    @property
    def has_stages(self) -> bool:
        """Whether the nodes' headroom or GPUs can override the placement policy."""
        return not self._engine.has_one_stage

    def describe_headroom(self, names: Iterable[str]) -> str:
        """Return the end of a placement's reason, or "" if headroom cannot have affected the choice of these nodes."""
        nodes = [self._nodes[name] for name in names]
        if self.has_stages or any(node.report is not None and node.report.learns_memory for node in nodes):
            return seen_headroom(nodes)
        return ""

    def is_feasible(self, request: Resources, constraints: tuple[Constraint, ...]) -> bool:
        """Return whether any usable or standby node could run such a task if it were empty.

        Constraints on running tasks are ignored. The result is cached until `capacity_version` changes.
        """
        self._invalidate_caches()
        key = (request, constraints)
        is_feasible = self._feasible_cache.get(key)
        if is_feasible is None:
            is_feasible = self._feasible_cache[key] = any(
                self._feasible_nodes(request, static_constraints(constraints))
            )
        return is_feasible

    def physical_shortage(self, request: Resources, constraints: tuple[Constraint, ...]) -> int:
        """Return the most allocatable memory of a feasible node if all have less than `request`, or else 0.

        The result is cached until `capacity_version` changes.
        """
        self._invalidate_caches()
        key = (request, constraints)
        if key not in self._physical_shortages:
            most_bytes = 0
            for node in self._feasible_nodes(request, static_constraints(constraints)):
                assert node.report is not None
                most_bytes = max(most_bytes, node.report.allocatable.memory_bytes)
                if most_bytes >= request.memory_bytes:
                    most_bytes = 0
                    break
            self._physical_shortages[key] = most_bytes
        return self._physical_shortages[key]

    def is_feasible_on(self, name: str, request: Resources, constraints: tuple[Constraint, ...]) -> bool:
        """Return whether the named node could run such a task if it were empty."""
        node = self._nodes.get(name)
        return node is not None and _is_feasible_on(node, request, static_constraints(constraints))

    def label_values(self, label: str, request: Resources, constraints: tuple[Constraint, ...]) -> tuple[str, ...]:
        """Return the values of a label on the usable nodes that could run such a task if they were empty.

        The result is cached.
        """
        self._invalidate_caches()
        key = (label, request, constraints)
        sorted_values = self._values.get(key)
        if sorted_values is None:
            feasible = self._feasible_nodes(request, static_constraints(constraints))
            label_values = {node.labels[label] for node in feasible if label in node.labels}
            sorted_values = self._values[key] = tuple(sorted(label_values))
        return sorted_values

    def _feasible_nodes(self, request: Resources, constraints: tuple[Constraint, ...]) -> Iterator[Node]:
        return (node for node in self._nodes.values() if _is_feasible_on(node, request, constraints))

    def _invalidate_caches(self) -> None:
        requests = max(len(self._feasible_cache), len(self._physical_shortages))
        full = requests > FEASIBLE_MAX or len(self._values) > FEASIBLE_MAX // 10
        if full or self._cache_version != self.capacity_version:
            self._feasible_cache = {}
            self._physical_shortages = {}
            self._values = {}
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
        gang_nodes: int = 0,
        usable: Mapping[str, Resources] | None = None,
        held: Collection[str] = NO_NODES,
    ) -> dict[str, int]:
        """Choose nodes for up to `count` identical tasks, and return the number of tasks for each node.

        The best node (see `choice.py`) comes first, and `seed` breaks ties. Nodes that have `images` are preferred (see
        `scheduler.placement.image_locality`). A node gets at most `per_node` tasks, or as many as fit if that is 0.
        Nodes in `avoid` get none. The cost is O(log nodes) per chosen node.

        With `gang_nodes`, the result has that many nodes or none, and `request` is the amount for one node. The queue
        describes its reservations in `usable` and `held` (see `NodeChoice`).
        """
        if not gang_nodes and usable is None and (not constraints or constraints == static_constraints(constraints)):
            placed = self._engine.place(request, constraints, count, seed, images, per_node, avoid)
            if count == 1 or not placed or self._engine.has_one_stage or sum(placed.values()) == count:
                return placed
        choice = NodeChoice(
            engine=self._engine,
            nodes=self._nodes,
            request=request,
            constraints=constraints,
            seed=seed,
            images=images,
            avoid=avoid,
            usable=usable,
            held=held,
        )
        if gang_nodes:
            return dict.fromkeys(choice.gang(gang_nodes), 1)
        static = static_constraints(constraints)
        return choice.place(count, per_node, lambda label: self.label_values(label, request, static))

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
        """Return up to `count` nodes on which one such task fits, starting with the node that `place` would choose.

        Nodes that violate a preference come last.
        """
        return NodeChoice(
            engine=self._engine,
            nodes=self._nodes,
            request=request,
            constraints=constraints,
            seed=seed,
            images=images,
            avoid=avoid,
        ).best(count)

    def runners_up(
        self,
        request: Resources,
        constraints: tuple[Constraint, ...],
        seed: int,
        images: tuple[bytes, ...],
        chosen: Collection[str],
        usable: Mapping[str, Resources] | None = None,
    ) -> list[str]:
        """Return the next best nodes for one such task, excluding the `chosen` nodes."""
        if usable is not None and len(usable) <= len(chosen):
            return []
        # The chosen nodes are among the best. Filtering them afterward is cheaper than a search that checks node names.
        choice = NodeChoice(self._engine, self._nodes, request, constraints, seed, images, usable=usable)
        return [name for name in choice.best(RUNNERS_UP + len(chosen)) if name not in chosen][:RUNNERS_UP]

    def sort_key(self, request: Resources, node: Node, seed: int, images: tuple[bytes, ...] = ()) -> tuple[float, ...]:
        """Return the sort key of a node on which a request fits. `place` prefers the smallest key."""
        return self._engine.sort_key(request, node, seed, images)


def _is_feasible_on(node: Node, request: Resources, constraints: tuple[Constraint, ...]) -> bool:
    return node.is_plannable and first_unmet(constraints, node.labels) is None and fits(request, node.largest)


def _with_size_of(host: Report | None, failover: Report) -> Report:
    """If a report is from a failover agent, return it with the size and the labels of its sleeping host."""
    if host is None or not failover_host(failover):
        return failover
    return replace(
        failover,
        capacity=host.capacity,
        allocatable=host.allocatable,
        cpu_ratio_permille=host.cpu_ratio_permille,
        memory_ratio_permille=host.memory_ratio_permille,
        outlook=host.outlook,
        spare=host.spare,
        labels=(*host.labels, (FAILOVER_LABEL, failover_host(failover))),
    )


def _supersedes(report: Report, old: Report) -> bool:
    if (report.boot_epoch, report.sequence) == (old.boot_epoch, old.sequence):
        adds_parts = report.committed != old.committed and old.committed == as_whole_gpus(report.committed)
        return adds_parts or (report.ends, report.tiers) != (old.ends, old.tiers)
    return (report.boot_epoch, report.sequence) > (old.boot_epoch, old.sequence)


def claim_key(epoch: int, directive_id: int, node: str) -> tuple[str, int, int, str]:
    """Return the key under which the cluster view counts a placement directive's resources as taken on a node."""
    return ("go", epoch, directive_id, node)
