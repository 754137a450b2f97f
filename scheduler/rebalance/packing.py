"""Empty as many hosts as possible. Global services do not count, because they need no replacement."""

from functools import partial

from scheduler.model.rebalance import STAYS_AWAKE
from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.fit import fits
from scheduler.rebalance.layout import Host, Layout, Step, Task, dependent_of
from scheduler.rebalance.search import Goal, Search, share

REOPENED_MAX = 2
"""The number of empty hosts that are tried in exchange for several smaller ones."""
SHORTCUTS_MAX = 20


def occupants(host: Host) -> list[Task]:
    return [task for task in host.tasks if not task.resident.is_global]


def pack(layout: Layout, steps_max: int) -> None:
    """Apply moves until no further host can be emptied."""
    while _empty_hosts(layout, steps_max) or _exchange_hosts(layout, steps_max):
        pass
    _take_shortcuts(layout)


def _load(host: Host) -> Resources:
    return sum((task.resident.request for task in occupants(host)), NOTHING)


def _by_size(layout: Layout) -> list[Host]:
    """Return the hosts in the order in which to empty them. While hosts may sleep, placement uses the reverse order."""
    reference = max(layout.hosts, key=lambda host: host.inventory.largest.cpu_milli)

    def order(host: Host) -> tuple[bool, int, float, int]:
        inventory = host.inventory
        return inventory.accepting, -(inventory.keep_rank or 0), share(inventory.largest, reference), len(host.tasks)

    return sorted(layout.hosts, key=order)


def _usable(host: Host) -> Resources:
    if not host.inventory.accepting:
        return NOTHING
    return Resources(max(0, host.free.cpu_milli), max(0, host.free.memory_bytes), host.free.extra)


def _empty_hosts(layout: Layout, steps_max: int, reopened: Host | None = None) -> int:
    """Try to empty each host, smallest first, and return the number of emptied hosts."""
    hosts = [host for host in _by_size(layout) if host.inventory.keep_rank != STAYS_AWAKE]
    closed = frozenset(host for host in hosts if not occupants(host) and host is not reopened)
    candidates = [
        host for host in hosts if occupants(host) and all(task.resident.is_movable for task in occupants(host))
    ]
    emptied = 0
    for position, host in enumerate(candidates):
        dispensable = _dispensable(layout, candidates[position:], closed)
        if host not in dispensable:
            continue
        global_count = len(host.tasks) - len(occupants(host))
        goal = Goal(host, lack=partial(_tasks_above, host, global_count))
        steps = Search(layout, steps_max, last_resort=dispensable).reach([goal], closed | {host}, shortest=False)
        if steps is not None:
            layout.redo(steps)
            closed |= {host}
            emptied += 1
    return emptied


def _tasks_above(host: Host, count: int) -> int:
    return len(host.tasks) - count


def _dispensable(layout: Layout, candidates: list[Host], closed: frozenset[Host]) -> set[Host]:
    """Return the leading candidates whose tasks fit into the total free capacity of the other hosts."""
    free = sum((_usable(host) for host in layout.hosts if host not in closed), NOTHING)
    hosts = set()
    for host in candidates:
        load = _load(host)
        free -= _usable(host)
        if not fits(load, free):
            break
        free -= load
        hosts.add(host)
    return hosts


def _exchange_hosts(layout: Layout, steps_max: int) -> bool:
    """Fill a large empty host if that empties at least two others."""
    empty = [host for host in _by_size(layout) if host.inventory.accepting and not occupants(host)]
    for host in reversed(empty[-REOPENED_MAX:]):
        length = len(layout.steps)
        if _empty_hosts(layout, steps_max, reopened=host) > 1:
            return True
        layout.undo_to(length)
    return False


def _take_shortcuts(layout: Layout) -> None:
    """Send an instance that moves several times directly to its last host, if all steps then remain legal."""
    last_steps = {step.task: step for step in layout.steps}
    repeated = dict.fromkeys(step.task for step in layout.steps if step is not last_steps[step.task])
    for task in list(repeated)[:SHORTCUTS_MAX]:
        steps = layout.undo_to(0)
        task_steps = [step for step in steps if step.task is task]
        # Try the direct move at the position of the task's last move, and then at that of its first.
        for replaced_step in (task_steps[-1], task_steps[0]):
            remaining = [step for step in steps if step is replaced_step or step.task is not task]
            shorter = [task_steps[-1] if step is replaced_step else step for step in remaining]
            if _replay(layout, shorter):
                break
        else:
            layout.redo(steps)


def _replay(layout: Layout, steps: list[Step]) -> bool:
    """Apply all steps if each is legal, and otherwise none."""
    for task, _, target in steps:
        if task.host is target:
            continue
        if not layout.accepts(task, target) or dependent_of(task) is not None:
            layout.undo_to(0)
            return False
        layout.move(task, target)
    return True
