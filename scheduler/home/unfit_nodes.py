"""Temporarily avoid unfit nodes, which failed to run a job's tasks through no fault of the job.

Exclusions are per job and use exponential backoff. They are not durable, so a restarted home tries all nodes again.
`restart_policy.py` decides what happens to the failed attempt.
"""

from dataclasses import dataclass
from itertools import islice

from scheduler.core.effects import Effects
from scheduler.core.timers import Timers
from scheduler.home.failure_streaks import UnfitNode
from scheduler.home.jobs import Job
from scheduler.model.config import SchedulerConfig
from scheduler.model.formatting import abbreviate_list, pluralize
from scheduler.model.job import Constraint, Operator

EXCLUDED_MAX = 64
"""The maximum number of excluded nodes per job, because their names are sent with the job.

The most recent ones are retained.
"""
DESCRIBED_MAX = 3
WIDESPREAD_NODES = 5
WIDESPREAD_PAUSE_S = 5.0


@dataclass(frozen=True, slots=True)
class UnfitNodes:
    config: SchedulerConfig
    timers: Timers

    def exclude(self, fx: Effects, job: Job, node: str, reason: str, next_try_s: float | None = None) -> None:
        """Exclude a node for this job's tasks for a while.

        With `next_try_s`, the exclusion lasts until after that retry.
        """
        former = job.unfit.pop(node, None)
        times = former.times + 1 if former is not None else 0
        # Each retry of a gang also restarts its members on the healthy nodes.
        pause_max_s = self.config.retry_max_s if job.spec.gang is None else self.config.restart_max_s
        pause_s = min(self.config.restart_s * 2 ** min(times, 30), pause_max_s)
        if next_try_s is not None:
            pause_s = next_try_s + self.config.restart_s
        job.unfit[node] = UnfitNode(reason, fx.now + pause_s, times)
        while len(job.unfit) > EXCLUDED_MAX:
            del job.unfit[next(iter(job.unfit))]
        job.resend_to_leader()
        self._set_timer(job)

    def on_timer(self, fx: Effects, job: Job) -> None:
        for unfit in job.unfit.values():
            unfit.excluded = unfit.excluded and unfit.until_s > fx.now
        job.resend_to_leader()
        self._set_timer(job)

    def _set_timer(self, job: Job) -> None:
        due_s = min((unfit.until_s for unfit in job.unfit.values() if unfit.excluded), default=None)
        if due_s is not None:
            self.timers.set(("unfit_nodes", job.id), due_s)


def exclude_unfit_nodes(job: Job) -> tuple[Constraint, ...]:
    """Return the constraint that excludes the nodes which recently failed to run this job's tasks.

    It also excludes the nodes that are too large for the limits of an exclusive job.
    """
    oversized = job.exclusive_demand.oversized_nodes
    if not job.unfit and not oversized and not job.avoided_nodes:
        return ()
    unfit = (name for name, node in job.unfit.items() if node.excluded)
    excluded = tuple(sorted({*oversized, *unfit, *job.avoided_nodes}))
    return (Constraint("node", Operator.NOT_IN, excluded),) if excluded else ()


def pause_before_next_node(job: Job) -> float:
    """Return a pause if several nodes are excluded, because the cause may then affect all, as with absent files."""
    excluded_count = sum(node.excluded for node in job.unfit.values())
    return WIDESPREAD_PAUSE_S if excluded_count >= WIDESPREAD_NODES else 0.0


def describe_failed_start(job: Job) -> str:
    """Describe the latest failed start of a job that is waiting for a retry or is being retried, or return ""."""
    if job.started_unix_s or job.ranges:
        return ""  # Some tasks are running, so the others wait for capacity.
    for name, node in reversed(job.unfit.items()):
        if node.failed_start is not None and (node.excluded or not job.placeable):
            return f"launch failed on {name}: {node.why}"
    return ""


def describe_unfit(job: Job, now: float) -> list[str]:
    """Describe which nodes failed to run a job, why, and when they will be retried.

    Nodes with the same reason share one description, with the time of the earliest retry.
    """
    by_reason: dict[str, list[str]] = {}
    for name, unfit in job.unfit.items():
        if unfit.excluded:
            by_reason.setdefault(unfit.why, []).append(name)
    descriptions = []
    omitted = sum(map(len, by_reason.values()))
    for name, streak in islice(job.avoided_nodes.items(), DESCRIBED_MAX):
        descriptions.append(f"{name} is avoided after {streak.length} failures in a row: {streak.reason}")
    for reason, names in islice(by_reason.items(), DESCRIBED_MAX):
        until_s = min(job.unfit[name].until_s for name in names)
        retry = f" (retrying in {until_s - now:.0f} s)" if now < until_s else ""
        nodes = abbreviate_list(sorted(names), DESCRIBED_MAX)
        descriptions.append(f"{nodes} could not run the task: {reason.removesuffix('.')}{retry}")
        omitted -= len(names)
    if not omitted:
        return descriptions
    return [*descriptions, f"{omitted} more {pluralize('node', omitted)} could not run it either"]
