"""A scratch copy of the cluster on which moves are checked, applied and undone.

A replacement starts before its predecessor stops. A move is therefore legal only if its target has the capacity while
the instance still occupies its source.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from scheduler.model.allocated import count_gpus
from scheduler.model.job import Constraint, Operator
from scheduler.model.rebalance import Inventory, Resident
from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.affinity import RUNNING_TAGS, format_tags
from scheduler.placement.choice import static_constraints
from scheduler.placement.fit import first_unmet, fits, free_beside, has_headroom, meets


def affinity_rules(constraints: Iterable[Constraint]) -> list[Constraint]:
    """Return the mandatory constraints on a host's other tasks."""
    return [rule for rule in constraints if rule.label == RUNNING_TAGS and not rule.soft]


class Task:
    """A task's description, and the host that it has after the moves so far."""

    def __init__(self, resident: Resident, host: Host) -> None:
        self.resident = resident
        self.host = host
        self.affinity = affinity_rules(resident.rules)
        self.needed_tags = [rule.values[0] for rule in self.affinity if rule.operator is Operator.NEAR]
        limits = (rule.values for rule in self.affinity if rule.operator is Operator.AT_MOST)
        self.avoided_tags = [tag for tag, _, limit, *_ in limits if limit == "0"]


class Host:
    """A host's capacity after the moves so far."""

    def __init__(self, inventory: Inventory) -> None:
        self.inventory = inventory
        self.name = inventory.name
        self.free = inventory.free
        self.headroom = inventory.headroom
        self.margin = inventory.margin
        self.held = dict(inventory.held)
        self.tasks = dict.fromkeys(Task(resident, self) for resident in inventory.residents)
        self.tags = Counter(tag for resident in inventory.residents for tag in resident.tags)
        self.followers = {task: None for task in self.tasks if task.needed_tags}
        self.avoided_tags = Counter(tag for task in self.tasks for tag in task.avoided_tags)
        services = [resident for resident in inventory.residents if resident.service]
        self.service_count = len(services)
        self.service_tags = Counter(tag for resident in services for tag in resident.tags)
        self.eventually_free = inventory.largest - sum((resident.request for resident in services), NOTHING)
        """The free capacity once all batch tasks have finished."""

    def add(self, task: Task) -> None:
        self.tasks[task] = None
        if task.needed_tags:
            self.followers[task] = None
        self._account(task, sign=1)

    def remove(self, task: Task) -> None:
        del self.tasks[task]
        self.followers.pop(task, None)
        self._account(task, sign=-1)

    def _account(self, task: Task, sign: int) -> None:
        resident = task.resident
        request = resident.request if sign > 0 else NOTHING - resident.request
        used = resident.used if sign > 0 else NOTHING - resident.used
        for tag in task.avoided_tags:
            self.avoided_tags[tag] += sign
        self.free -= request
        self.eventually_free -= request
        self.headroom -= used
        self.margin -= used
        self.service_count += sign
        for tag in resident.tags:
            self.tags[tag] += sign
            self.service_tags[tag] += sign

    def services(self) -> list[Task]:
        """Return the services' tasks in an order that does not depend on earlier moves."""
        tasks = [task for task in self.tasks if task.resident.service]
        return sorted(tasks, key=lambda task: (task.resident.service, task.resident.job))

    def could_run(self, request: Resources, static: tuple[Constraint, ...]) -> bool:
        """Return whether the host would admit a task if it were empty."""
        inventory = self.inventory
        return inventory.accepting and fits(request, inventory.largest) and not first_unmet(static, inventory.labels)

    def meets(self, rule: Constraint, without: Iterable[Task] = ()) -> bool:
        if rule.label != RUNNING_TAGS:
            return meets(rule, self.inventory.labels)
        tag = rule.values[0]
        count = self.tags[tag] - sum(tag in task.resident.tags for task in without)
        return meets(rule, {RUNNING_TAGS: format_tags({tag: count})})

    def domain(self, label: str) -> str:
        """Return the host's failure domain. A host without the label is a domain of its own."""
        return self.inventory.labels.get(label) or f"/{self.name}"


class Step(NamedTuple):
    task: Task
    source: Host
    target: Host


class Layout:
    """The hosts, and the `steps` that have been applied to them.

    `barred` has the (service, host) pairs to which no move may lead. The service "" stands for all services.
    """

    def __init__(self, inventories: Iterable[Inventory], barred: frozenset[tuple[str, str]] = frozenset()) -> None:
        self.hosts = sorted(map(Host, inventories), key=lambda host: host.name)
        self.steps: list[Step] = []
        self.instances: dict[str, list[Task]] = defaultdict(list)
        self.shared_pairs = (0, 0)
        """The change in the number of pairs of replicas that share a failure domain, and that share a host."""
        self._barred = barred
        self._per_host: dict[str, Counter[str]] = defaultdict(Counter)
        self._per_domain: dict[str, Counter[str]] = defaultdict(Counter)
        self._eligible: dict[str, list[Host]] = {}
        self._domains: dict[str, set[str]] = {}
        for host in self.hosts:
            for task in host.services():
                self.instances[task.resident.service].append(task)
                self._count(task, 1)

    def move(self, task: Task, target: Host) -> None:
        self.steps.append(Step(task, task.host, target))
        self._put(task, target)

    def undo_to(self, length: int) -> list[Step]:
        """Undo and return all steps after the first `length`."""
        undone = self.steps[length:]
        del self.steps[length:]
        for step in reversed(undone):
            self._put(step.task, step.source)
        return undone

    def redo(self, steps: Iterable[Step]) -> None:
        for step in steps:
            self.move(step.task, step.target)

    def _put(self, task: Task, host: Host) -> None:
        in_old_domain, on_old_host = self.crowding(task, task.host)
        in_new_domain, on_new_host = self.crowding(task, host)
        domain_pairs, host_pairs = self.shared_pairs
        self.shared_pairs = domain_pairs + in_new_domain - in_old_domain, host_pairs + on_new_host - on_old_host
        self._count(task, -1)
        task.host.remove(task)
        task.host = host
        host.add(task)
        self._count(task, 1)

    def _count(self, task: Task, change: int) -> None:
        resident = task.resident
        self._per_host[resident.service][task.host.name] += change
        self._per_domain[resident.service][task.host.domain(resident.spread_label)] += change

    def eligible(self, task: Task) -> list[Host]:
        """Return the hosts that could receive an instance if they were empty, and note their domains for `accepts`."""
        resident = task.resident
        service = resident.service
        if service not in self._eligible:
            static = static_constraints(resident.rules)
            hosts = [host for host in self.hosts if host.could_run(resident.request, static)]
            if resident.must_spread:
                hosts = [host for host in hosts if resident.spread_label in host.inventory.labels] or hosts
                self._domains[service] = {host.domain(resident.spread_label) for host in hosts}
            self._eligible[service] = [
                host for host in hosts if self._barred.isdisjoint(((service, host.name), ("", host.name)))
            ]
        return self._eligible[service]

    def has_alternative(self, task: Task) -> bool:
        """Return whether a task can move, provided that another host has the capacity."""
        return task.resident.is_movable and any(host is not task.host for host in self.eligible(task))

    def crowding(self, task: Task, host: Host) -> tuple[int, int]:
        """Return how many other instances of a task's service are in a host's failure domain, and on the host."""
        resident = task.resident
        domain = host.domain(resident.spread_label)
        in_domain = self._per_domain[resident.service].get(domain, 0)
        on_host = self._per_host[resident.service].get(host.name, 0)
        # The counts include the task itself.
        if domain == task.host.domain(resident.spread_label):
            in_domain -= 1
        if host is task.host:
            on_host -= 1
        return in_domain, on_host

    def accepts(self, task: Task, host: Host) -> bool:
        """Return whether an instance's replacement can start on an eligible host now."""
        resident = task.resident
        if not fits(resident.request, host.free):
            return False
        if not has_headroom(resident.used, host.headroom) or not fits(resident.used, host.margin):
            return False
        if _takes_gpu_reserve(resident, host):
            return False
        if host.held and _blocks_waiting_job(resident, host):
            return False
        if conflicts(task, host):
            return False
        return not resident.must_spread or self._is_emptiest_domain(task, host)

    def _is_emptiest_domain(self, task: Task, host: Host) -> bool:
        resident = task.resident
        counts = self._per_domain[resident.service]
        own_domain = task.host.domain(resident.spread_label)
        domains = self._domains[resident.service]
        fewest = min(counts[domain] - 1 if domain == own_domain else counts[domain] for domain in domains)
        in_domain, _ = self.crowding(task, host)
        return in_domain <= fewest


def _takes_gpu_reserve(resident: Resident, host: Host) -> bool:
    reserve = host.inventory.gpu_reserve
    if reserve is None or count_gpus(resident.request):
        return False
    reserved_for_free_gpus = reserve * count_gpus(host.free)
    return not fits(resident.request, host.free - reserved_for_free_gpus)


def _blocks_waiting_job(resident: Resident, host: Host) -> bool:
    return any(not fits(resident.request, free_beside(amount, host.eventually_free)) for amount in host.held.values())


def conflicts(task: Task, host: Host) -> int:
    """Count the affinity rules that a move to a host would violate, including those of the host's tasks."""
    count = 0
    for rule in task.affinity:
        if not host.meets(rule):
            # An anti-affinity rule conflicts with each matching task. An unmet affinity rule has none, and counts once.
            matching_tasks = host.tags[rule.values[0]]
            count += max(1, matching_tasks)
    for tag in task.resident.tags:
        count += host.avoided_tags.get(tag, 0)
    return count


def dependent_of(task: Task) -> Task | None:
    """Return a task on the same host that must be near this one."""
    for follower in task.host.followers:
        needs_it = any(tag in task.resident.tags and task.host.tags[tag] == 1 for tag in follower.needed_tags)
        if needs_it and follower is not task:
            return follower
    return None


def unmet_preferences(task: Task, host: Host) -> tuple[bool, ...]:
    """Return a sort key that orders hosts by the owner's preferences. The smallest key is best."""
    if not task.resident.preferences:
        return ()
    without = (task,) if host is task.host else ()
    return tuple(not host.meets(rule, without) for rule in task.resident.preferences)
