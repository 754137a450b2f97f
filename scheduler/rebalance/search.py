"""A bounded backtracking search for the moves that free capacity on hosts.

The search is greedy until it reaches a dead end. It may backtrack less often in a larger cluster, so it is nearly exact
in a small cluster and stays fast in a large one.

The generators apply a solution to the layout, yield, and undo it when they are resumed.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from scheduler.model.allocated import count_gpus
from scheduler.model.resources import WHOLE_NODE, Resources
from scheduler.placement.fit import shortages
from scheduler.rebalance.layout import Host, Layout, Step, Task, conflicts, dependent_of, unmet_preferences

EFFORT = 30_000
"""The dead ends that one search may reach, times the numbers of hosts and instances."""
DEAD_ENDS_MIN = 3
DETOURS_MAX = 2
"""The length of a chain of moves that only make room for other moves."""


class Goal(NamedTuple):
    """A host to move instances from. `lack` returns the distance from the goal, which is 0 once it is reached."""

    host: Host
    lack: Callable[[], float]


def shortfall(request: Resources, free: Resources) -> float:
    """Return the sum of the missing fractions of a request, or 0 if it fits."""
    missing = (short for short in shortages(request, free) if short.dimension != WHOLE_NODE)
    return sum((short.need - short.free) / short.need for short in missing)


def share(amount: Resources, host: Host) -> float:
    """Return the sum of an amount's fractions of a host's CPU and memory."""
    largest = host.inventory.largest
    return amount.cpu_milli / max(1, largest.cpu_milli) + amount.memory_bytes / max(1, largest.memory_bytes)


def lack_without(goal: Goal, task: Task) -> float:
    goal.host.remove(task)
    lack = goal.lack()
    goal.host.add(task)
    return lack


def helpful_tasks(goal: Goal) -> list[Task]:
    """Return the services' tasks whose departure brings a goal closer, most helpful first."""
    lack = goal.lack()
    remaining_lack = {task: lack_without(goal, task) for task in goal.host.services()}

    def order(task: Task) -> tuple[bool, float, float]:
        size = share(task.resident.request, goal.host)
        # Prefer the smallest task that reaches the goal alone, and otherwise the largest.
        size_order = size if remaining_lack[task] == 0 else -size
        return dependent_of(task) is not None, remaining_lack[task], size_order

    return sorted((task for task in remaining_lack if remaining_lack[task] < lack), key=order)


def estimate_moves(goal: Goal, tasks: Iterable[Task]) -> int | None:
    """Return the moves that a goal needs if targets exist, or None if moving all of `tasks` would not reach it."""
    removed = []
    for task in tasks:
        if not goal.lack():
            break
        if task.resident.is_movable:
            goal.host.remove(task)
            removed.append(task)
    is_reached = not goal.lack()
    for task in removed:
        goal.host.add(task)
    return len(removed) if is_reached else None


def _allowance(layout: Layout) -> int:
    return EFFORT // max(1, len(layout.hosts) * sum(host.service_count for host in layout.hosts))


def detours_max(layout: Layout) -> int:
    """Return the longest chain of detours to try. A large cluster gets none, because it has many direct targets."""
    return min(DETOURS_MAX, _allowance(layout) // DEAD_ENDS_MIN)


class Search:
    """One search. The layout never gets more than `steps_max` steps.

    `last_resort` lists the hosts to use last. With `keeps_preferences`, no move may lead to a less preferred host.
    """

    def __init__(
        self, layout: Layout, steps_max: int, *, last_resort: Collection[Host] = (), keeps_preferences: bool = False
    ) -> None:
        self._layout = layout
        self._steps_max = steps_max
        self._last_resort = last_resort
        self._keeps_preferences = keeps_preferences
        self._allowance = max(DEAD_ENDS_MIN, _allowance(layout))
        self._dead_ends_left = self._allowance

    def renew(self) -> None:
        """Restore the allowance of dead ends."""
        self._dead_ends_left = self._allowance

    def reach(self, goals: Sequence[Goal], closed: frozenset[Host], *, shortest: bool) -> list[Step] | None:
        """Return steps that reach all goals and use no `closed` host as a target. The layout stays unchanged."""
        start = len(self._layout.steps)
        best = None
        for detours in range(detours_max(self._layout) + 1):
            self.renew()
            for _ in self._clear(goals, closed, detours):
                if not shortest:
                    return self._layout.undo_to(start)
                if best is None or len(self._layout.steps) - start < len(best):
                    best = self._layout.steps[start:]
                    self._steps_max = len(self._layout.steps) - 1
        return best

    def spread(self, task: Task, targets: Sequence[Host], detours: int) -> bool:
        """Move a task to one of the targets if the spread improves in total. Return whether it moved."""
        layout = self._layout
        start = len(layout.steps)
        best: list[Step] = []
        best_cost = layout.shared_pairs, start
        for _ in self._relocate(task, targets, frozenset(), detours):
            cost = layout.shared_pairs, len(layout.steps)
            if cost < best_cost:
                if not detours:  # The best direct target comes first.
                    return True
                best = layout.steps[start:]
                best_cost = cost
        layout.redo(best)
        return bool(best)

    def _can_leave(self, task: Task, closed: frozenset[Host]) -> bool:
        return any(self._layout.accepts(task, host) for host in self._targets(task, closed))

    def _clear(self, goals: Sequence[Goal], closed: frozenset[Host], detours: int) -> Iterator[None]:
        """Yield each way to reach the goals. An explicit stack allows more moves than Python's recursion limit."""
        candidates = []
        for goal in goals:
            tasks = [task for task in helpful_tasks(goal) if task.resident.is_movable]
            if not detours:
                tasks = [task for task in tasks if self._can_leave(task, closed)]
            if estimate_moves(goal, tasks) is None:
                return
            candidates.append(tasks)
        # Each iterator yields positions, which are (index of a goal, index of its next candidate task).
        stack = [iter([(0, 0)])]
        while stack:
            position = next(stack[-1], None)
            if position is None:
                stack.pop()
                continue
            goal_index, task_index = position
            while goal_index < len(goals) and not goals[goal_index].lack():
                goal_index += 1
                task_index = 0
            if goal_index < len(goals):
                position = goal_index, task_index
                stack.append(self._move_next(goals[goal_index], candidates[goal_index], position, closed, detours))
            elif not any(goal.lack() for goal in goals):
                yield

    def _move_next(
        self, goal: Goal, tasks: list[Task], position: tuple[int, int], closed: frozenset[Host], detours: int
    ) -> Iterator[tuple[int, int]]:
        """Move one of a goal's remaining tasks, and yield the goal's number and the index of its next task."""
        goal_index, first = position
        for index in range(first, len(tasks)):
            task = tasks[index]
            if self.is_exhausted():
                return
            if task.host is not goal.host or lack_without(goal, task) >= goal.lack():
                continue
            remaining = (later for later in tasks[index:] if later.host is goal.host)
            if index > first and estimate_moves(goal, remaining) is None:
                return
            for _ in self._relocate(task, self._targets(task, closed), closed, detours):
                yield goal_index, index + 1

    def is_exhausted(self) -> bool:
        return self._dead_ends_left <= 0 or len(self._layout.steps) >= self._steps_max

    def _targets(self, task: Task, closed: frozenset[Host]) -> list[Host]:
        layout = self._layout
        hosts = [host for host in layout.eligible(task) if host is not task.host and host not in closed]
        if not self._keeps_preferences:
            return hosts
        unmet = unmet_preferences(task, task.host)
        return [host for host in hosts if unmet_preferences(task, host) <= unmet]

    def _relocate(self, task: Task, targets: Sequence[Host], closed: frozenset[Host], detours: int) -> Iterator[None]:
        layout = self._layout
        source = task.host
        rank = partial(self._rank, task)
        accepting = [host for host in targets if layout.accepts(task, host)]
        for host in sorted(accepting, key=rank):
            yield from self._try_move(task, host)
        if detours and not self.is_exhausted():
            full_hosts = [host for host in targets if host not in accepting]
        else:
            full_hosts = []
        for host in sorted(full_hosts, key=lambda host: (_lack_for(task, host), rank(host))):
            if self.is_exhausted():
                break
            detour_goal = Goal(host, lack=partial(_lack_for, task, host))
            for _ in self._clear([detour_goal], closed | {host}, detours - 1):
                if task.host is source and layout.accepts(task, host):
                    yield from self._try_move(task, host)
            self._dead_ends_left -= 1
        self._dead_ends_left -= 1

    def _try_move(self, task: Task, host: Host) -> Iterator[None]:
        if self.is_exhausted() or dependent_of(task) is not None:
            return
        length = len(self._layout.steps)
        self._layout.move(task, host)
        yield
        self._layout.undo_to(length)

    def _rank(self, task: Task, host: Host) -> tuple[object, ...]:
        """Order targets by preferences and spread. Then save the hosts with GPUs, and take the best fit."""
        return (
            host in self._last_resort,
            unmet_preferences(task, host),
            self._layout.crowding(task, host),
            count_gpus(host.inventory.largest) > 0,
            share(host.free, host),
        )


def _lack_for(task: Task, host: Host) -> float:
    resident = task.resident
    measured = shortfall(resident.used, host.headroom) + shortfall(resident.used, host.margin)
    return shortfall(resident.request, host.free) + measured + conflicts(task, host)
