"""Plan a rebalance, and describe its moves and the instances that cannot move.

Each plan continues until its search finds no improvement, so a plan for the resulting placement is empty.
"""

from collections.abc import Iterable, Sequence
from functools import partial

from scheduler.model.formatting import abbreviate_list, format_count
from scheduler.model.job_warning import WarningText, as_cost, as_delay
from scheduler.model.rebalance import Demand, Inventory, Move, MoveCause, RebalancePlan, Room, Unmoved
from scheduler.model.resources import Resources, format_amount
from scheduler.placement.fit import fits
from scheduler.rebalance.layout import Host, Layout, Step, Task, dependent_of, unmet_preferences
from scheduler.rebalance.packing import occupants, pack
from scheduler.rebalance.room import RoomSearch, Solution
from scheduler.rebalance.search import DETOURS_MAX, Goal, Search, detours_max, helpful_tasks, share

MOVES_MAX = 2000
"""The number of moves in one plan, which bounds the size of its operation."""
NAMES_MAX = 10
ORDERS_MAX = 4
DETOUR = "makes room for a later move"


def plan_balance(
    inventories: Iterable[Inventory], moves_max: int = MOVES_MAX, barred: frozenset[tuple[str, str]] = frozenset()
) -> RebalancePlan:
    """Relieve overloaded hosts and restore the spread of services. See `Layout` for `barred`."""
    layout = Layout(inventories, barred)
    services = sorted(layout.instances)
    # The services compete for hosts, so a small cluster tries several orders.
    outcomes = []
    order_count = ORDERS_MAX if detours_max(layout) == DETOURS_MAX else 1
    for first in range(order_count):
        moves = _balance(layout, services[first:] + services[:first], moves_max)
        cost = sum(map(_overload, layout.hosts)), layout.shared_pairs, len(moves)
        outcomes.append((cost, moves, layout.undo_to(0)))
        if not moves:
            break
    _, moves, steps = min(outcomes, key=lambda outcome: outcome[0])
    layout.redo(steps)
    overloaded = [host for host in layout.hosts if _overload(host)]
    stuck = [task for host in overloaded for task in helpful_tasks(_relief(host))]
    stuck += [task for tasks in layout.instances.values() for task in tasks if _better_hosts(layout, task)]
    warnings = [as_cost(f"{host.name} stays overloaded, because no moves can free enough there") for host in overloaded]
    if moves:
        summary = f"{format_count(len(moves), 'move')} can improve the placement."
    else:
        summary = "Nothing to move."
    return RebalancePlan(summary, tuple(moves), _unmoved(layout, stuck), warnings=(*warnings, *_warnings(layout)))


def _balance(layout: Layout, services: list[str], moves_max: int) -> list[Move]:
    """Apply improvements until none is left. Detours are tried only when no direct move helps."""
    moves: list[Move] = []
    detours = 0
    while detours <= detours_max(layout):
        new_moves = [] if detours else _relieve(layout, moves_max)
        for service in services:
            while spreading := _spread_once(layout, service, moves_max, detours):
                new_moves += spreading
        moves += new_moves
        detours = 0 if new_moves else detours + 1
    return moves


def _overload(host: Host) -> float:
    return share(Resources(max(0, -host.margin.cpu_milli), max(0, -host.margin.memory_bytes)), host)


def _relief(host: Host) -> Goal:
    return Goal(host, partial(_overload, host))


def _relieve(layout: Layout, moves_max: int) -> list[Move]:
    """Relieve all overloaded hosts together, because they compete for targets. If that fails, relieve them singly."""
    hosts = sorted(filter(_overload, layout.hosts), key=_overload, reverse=True)
    reasons = {
        host: f"{host.name} is overloaded ({'cpu' if host.margin.cpu_milli < 0 else 'memory'})" for host in hosts
    }
    groups = [hosts, hosts[::-1]] if len(hosts) > 1 else []
    groups += [[host] for host in hosts]
    moves = []
    for group in groups:
        goals = [_relief(host) for host in group]
        steps = Search(layout, moves_max).reach(goals, closed=frozenset(), shortest=True) or []
        layout.redo(steps)
        for step in steps:
            effect = f"{step.source.name} uses {_amounts(step.task.resident.used)} less"
            moves.append(_move(step, MoveCause.OVERLOAD, reasons.get(step.source, DETOUR), effect))
    return moves


def _better_hosts(layout: Layout, task: Task) -> list[Host]:
    """Return the hosts that would improve the spread of a task's service, and that its owner likes as much."""
    crowding = layout.crowding(task, task.host)
    if not task.resident.spread_label or not any(crowding):
        return []
    unmet = unmet_preferences(task, task.host)
    hosts = [host for host in layout.eligible(task) if layout.crowding(task, host) < crowding]
    return [host for host in hosts if unmet_preferences(task, host) <= unmet]


def _spread_once(layout: Layout, service: str, moves_max: int, detours: int) -> list[Move]:
    """Move the most crowded instance of a service that has a better host."""
    one_per_host = {task.host: task for task in layout.instances[service] if task.resident.is_movable}
    tasks = sorted(one_per_host.values(), key=lambda task: (layout.crowding(task, task.host), task.host.name))
    steps_before = len(layout.steps)
    search = Search(layout, moves_max, keeps_preferences=True)
    for task in reversed(tasks):
        if not detours:  # Direct moves are cheap, so that every instance gets a try.
            search.renew()
        hosts = [] if search.is_exhausted() else _better_hosts(layout, task)
        if hosts and search.spread(task, hosts, detours):
            *detour_steps, last = layout.steps[steps_before:]
            return [*(_move(step, MoveCause.SPREAD, DETOUR) for step in detour_steps), _spreading_move(layout, last)]
    return []


def _spreading_move(layout: Layout, step: Step) -> Move:
    in_domain, on_host = layout.crowding(step.task, step.source)
    in_new_domain, on_new_host = layout.crowding(step.task, step.target)
    if on_host > on_new_host:
        reason = f"{on_host + 1} instances share {step.source.name}"
        effect = f"{on_host} on {step.source.name}, {on_new_host + 1} on {step.target.name}"
    else:
        label = step.task.resident.spread_label
        source = step.source.domain(label).lstrip("/")
        target = step.target.domain(label).lstrip("/")
        reason = f"{in_domain + 1} instances share {label} {source}"
        effect = f"{in_domain} in {source}, {in_new_domain + 1} in {target}"
    return _move(step, MoveCause.SPREAD, reason, effect)


def plan_packing(inventories: Iterable[Inventory], moves_max: int = MOVES_MAX) -> RebalancePlan:
    """Empty as many hosts as possible. Preferences, including the default spread, only choose among the targets."""
    layout = Layout(inventories)
    pack(layout, moves_max)
    empty = tuple(host.name for host in layout.hosts if not occupants(host))
    moves = []
    for step in layout.steps:
        reason = f"empties {step.source.name}" if step.source.name in empty else DETOUR
        moves.append(_move(step, MoveCause.PACK, reason))
    remaining = [task for host in layout.hosts for task in occupants(host) if task.resident.service]
    moved = {step.task for step in layout.steps}
    remaining = [task for task in remaining if task not in moved]
    stuck = [task for task in remaining if not layout.has_alternative(task) or dependent_of(task)]
    unmoved = _unmoved(layout, stuck) + _one_reason_per_host(layout, remaining, {task.host for task in stuck})
    if moves:
        summary = f"Empty after {format_count(len(moves), 'move')}"
    else:
        summary = "Nothing to move. Empty hosts"
    summary += f": {', '.join(empty) or 'none'}."
    batch_hosts = [host.name for host in layout.hosts if len(host.tasks) > host.service_count]
    if batch_hosts:
        summary += f" Batch tasks keep {abbreviate_list(batch_hosts, NAMES_MAX)} in use."
    return RebalancePlan(summary, tuple(moves), unmoved, empty, warnings=_warnings(layout))


def _one_reason_per_host(layout: Layout, tasks: Iterable[Task], explained: set[Host]) -> tuple[Unmoved, ...]:
    """Return, for each further host, an instance that no other occupied host accepts."""
    occupied = {host for host in layout.hosts if occupants(host)}
    by_host: dict[Host, Unmoved] = {}
    for task in tasks:
        if task.host in explained or task.host in by_host:
            continue
        targets = [host for host in layout.eligible(task) if host in occupied and host is not task.host]
        if targets and not any(layout.accepts(task, host) for host in targets):
            has_capacity = any(fits(task.resident.request, host.free) for host in targets)
            if has_capacity:
                cause = "placement rules, measured load or waiting jobs exclude"
            else:
                cause = "it does not fit on"
            reason = f"{cause} the other nodes in use"
            by_host[task.host] = Unmoved(task.resident.service, task.resident.job, task.host.name, reason)
    return tuple(by_host.values())


def plan_room(inventories: Iterable[Inventory], demands: Sequence[Demand], moves_max: int = MOVES_MAX) -> RebalancePlan:
    """Make room for one job, which has a demand for each of its partitions.

    The plan lets the job start at once if possible, and otherwise when the running batch tasks have finished.
    """
    layout = Layout(inventories)
    job = demands[0].job
    for host in layout.hosts:
        host.held.pop(job, None)
    for may_wait in (False, True):
        searches = [RoomSearch(layout, demand, may_wait=may_wait) for demand in demands]
        results = [search.solve(moves_max) for search in searches]
        solutions = [solution for solution in results if solution]
        if solutions:
            return _room_plan(layout, min(solutions, key=lambda solution: len(solution.steps)), may_wait=may_wait)
    goals = (goal for search in searches for goal in search.goals())
    stuck = [task for goal in goals for task in helpful_tasks(goal)]
    summary = f"Cannot make room for job {job}: too few instances can leave the nodes that could run it."
    return RebalancePlan(summary, unmoved=_unmoved(layout, stuck), is_blocked=True)


def _room_plan(layout: Layout, solution: Solution, *, may_wait: bool) -> RebalancePlan:
    job = solution.demand.job
    names = [host.name for host in solution.hosts]
    where = abbreviate_list(names, NAMES_MAX)
    if may_wait:
        where += " once batch tasks have finished there"
    if not solution.steps:
        return RebalancePlan(f"Nothing to move. Job {job} fits on {where}.")
    layout.redo(solution.steps)
    moves = []
    for step in solution.steps:
        reason = f"blocks job {job}" if step.source in solution.hosts else DETOUR
        moves.append(_move(step, MoveCause.JOB, reason))
    summary = f"After {format_count(len(moves), 'move')}, job {job} fits on {where}."
    room = Room(job, tuple(names), solution.demand.partition)
    return RebalancePlan(summary, tuple(moves), room=room, warnings=_warnings(layout))


def _move(step: Step, cause: MoveCause, reason: str, effect: str = "") -> Move:
    resident = step.task.resident
    effect = effect or f"frees {_amounts(resident.request)} on {step.source.name}"
    return Move(
        service=resident.service,
        instance=resident.job,
        source=step.source.name,
        target=step.target.name,
        cause=cause,
        reason=reason,
        effect=effect,
    )


def _unmoved(layout: Layout, tasks: Iterable[Task]) -> tuple[Unmoved, ...]:
    moved = {step.task for step in layout.steps}
    reasons = {task: _obstacle(layout, task) for task in tasks if task not in moved}
    return tuple(
        Unmoved(task.resident.service, task.resident.job, task.host.name, reason) for task, reason in reasons.items()
    )


def _obstacle(layout: Layout, task: Task) -> str:
    if task.resident.obstacle:
        return task.resident.obstacle
    dependent = dependent_of(task)
    if dependent is not None:
        return f"job {dependent.resident.job} must be near it"
    if not layout.has_alternative(task):
        return "no other available node meets its requirements"
    hosts = _better_hosts(layout, task) or [host for host in layout.eligible(task) if host is not task.host]
    if any(layout.accepts(task, host) for host in hosts):
        return "moving it would not free enough"
    if any(fits(task.resident.request, host.free) for host in hosts):
        return "placement rules, measured load or waiting jobs exclude the nodes with free capacity"
    return "no suitable node has the capacity for its replacement"


def _warnings(layout: Layout) -> tuple[WarningText, ...]:
    warnings = []
    for service in sorted({step.task.resident.service for step in layout.steps}):
        tasks = layout.instances[service]
        if len(tasks) > 1 and len({task.host for task in tasks}) == 1:
            warnings.append(as_cost(f"all {len(tasks)} instances of {service} will run on {tasks[0].host.name}"))
    if len(layout.steps) > MOVES_MAX * 0.9:
        warnings.append(as_delay(f"a rebalance makes at most {MOVES_MAX:,} moves, so another one may find more"))
    return tuple(warnings)


def _amounts(amount: Resources) -> str:
    return f"{format_amount('cpu', amount.cpu_milli)} and {format_amount('memory', amount.memory_bytes)}"
