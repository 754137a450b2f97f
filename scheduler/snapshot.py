"""Copies a node's lasting state: the unfinished jobs of its home, and the allocations that it holds.

Pure reading, for planners that try something on a copy of the cluster. A page is bounded, in jobs and in tasks, and the
next one begins after it. Commands, environments and secrets are left out, as planning does not need them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from math import inf

import msgspec

from scheduler.executor.executor import Executor
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import FINAL, phase_of
from scheduler.home.usage import UsageCounters
from scheduler.model.config import SchedulerConfig
from scheduler.model.job import JobRecord, JobSpec
from scheduler.model.ranges import index_ranges
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting
from scheduler.model.task import TaskRecord
from scheduler.settings.quotas import charged_account
from scheduler.settings.store import ClusterSettings

JOBS_PER_PAGE_MAX = 1_000
TASKS_PER_PAGE_MAX = 10_000
CHARGES_MAX = 1_000


class AllocationCopy(msgspec.Struct, frozen=True):
    """An allocation as its node holds it; `ends_in_s` by the time limit, None for what has none to end by."""

    id: str
    home: str
    request: Resources
    ends_in_s: float | None


class JobCopy(msgspec.Struct, frozen=True):
    """A job that has not ended: its tasks that were tried and have not ended, and the others that have, by state.

    `tasks_left_out`: the number of live tasks that the page has no room for.
    """

    record: JobRecord
    tasks: tuple[tuple[int, TaskRecord], ...] = ()
    ended: tuple[tuple[str, int, int], ...] = ()
    tasks_left_out: int = 0


class Rules(msgspec.Struct, frozen=True):
    """What decides on this node, and how far it lets itself be overcommitted."""

    policy: str
    near_equal_permille: int
    queue_policy: str
    estimate_s: float
    reservations_max: int
    cpu_ratio_permille: int
    memory_ratio_permille: int


class NodeSnapshot(msgspec.Struct, frozen=True):
    """One page. `report`, `rules`, `settings`, `charges` (core seconds, decayed, by account and user) and `held` are
    on the first; `next` is where the following page begins, None after the last.
    """

    node: str
    unix_s: float
    jobs: tuple[JobCopy, ...] = ()
    next: int | None = None
    report: Report | None = None
    rules: Rules | None = None
    settings: tuple[tuple[str, AnySetting], ...] = ()
    charges: tuple[tuple[str, str, float], ...] = ()
    held: tuple[AllocationCopy, ...] = ()
    held_left_out: int = 0


def copy_jobs(node: str, unix_s: float, jobs: Mapping[int, Job], after: int, count: int) -> NodeSnapshot:
    """Return a page of unfinished jobs with ids above `after`, at most `count` of them."""
    copies: list[JobCopy] = []
    tasks = 0
    for job_id in sorted(job_id for job_id, job in jobs.items() if job_id > after and not job.finished):
        if len(copies) >= min(count, JOBS_PER_PAGE_MAX) or tasks >= TASKS_PER_PAGE_MAX:
            return NodeSnapshot(node, unix_s, tuple(copies), copies[-1].record.id)
        copies.append(_copy(jobs[job_id]))
        tasks += len(copies[-1].tasks)
    return NodeSnapshot(node, unix_s, tuple(copies))


def copy_node(
    page: NodeSnapshot,
    config: SchedulerConfig,
    executor: Executor,
    settings: ClusterSettings,
    usage: UsageCounters,
    now: float,
) -> NodeSnapshot:
    """Return the first page: with what the node holds, says of itself and counted."""
    held, omitted = _allocations(executor, now)
    charges = usage.charges_s(now, settings.ranking.half_life_s, partial(charged_account, settings))
    by_usage = sorted(((*key, round(charge_s, 3)) for key, charge_s in charges.items()), key=lambda each: -each[2])
    values = sorted((each.name, each.value) for each in settings.entries() if each.value is not None)
    return msgspec.structs.replace(
        page,
        report=executor.reporter.report(),
        rules=Rules(**{name: getattr(config, name) for name in Rules.__struct_fields__}),
        settings=tuple(values),
        charges=tuple(by_usage[:CHARGES_MAX]),
        held=held,
        held_left_out=omitted,
    )


def _allocations(executor: Executor, now: float) -> tuple[tuple[AllocationCopy, ...], int]:
    live = [(id_, each.allocation) for id_, each in executor.allocations().items() if each.result is None]
    copies = []
    for id_, allocation in live[:TASKS_PER_PAGE_MAX]:
        end_s = executor.capacity.end_of(id_)
        ends_in_s = None if end_s == inf else round(max(0.0, end_s - now), 3)
        copies.append(AllocationCopy(str(id_), allocation.home, allocation.spec.request, ends_in_s))
    return tuple(copies), max(0, len(live) - TASKS_PER_PAGE_MAX)


def _copy(job: Job) -> JobCopy:
    record = msgspec.structs.replace(job.record, spec=_without_secrets(job.spec), key="")
    included = list(job.live)[:TASKS_PER_PAGE_MAX]
    waiting = [i for i, task in job.unpacked.items() if i not in job.live and phase_of(task) not in FINAL]
    included += waiting[: TASKS_PER_PAGE_MAX - len(included)]
    omitted = len(job.live) + len(waiting) - len(included)
    tasks = tuple(
        (index, msgspec.structs.replace(job.task(index), result=None, previous=())) for index in sorted(included)
    )
    return JobCopy(record, tasks, tuple(_finished_ranges(job.tasks.items())), omitted)


def _finished_ranges(tasks: Iterable[tuple[int, TaskRecord]]) -> list[tuple[str, int, int]]:
    by_state: dict[str, list[int]] = {}
    for index, task in tasks:
        if phase_of(task) in FINAL:
            by_state.setdefault(task.state.value, []).append(index)
    return [(state, *pair) for state, indices in sorted(by_state.items()) for pair in index_ranges(sorted(indices))]


def _without_secrets(spec: JobSpec) -> JobSpec:
    files = msgspec.structs.replace(spec.files, secrets=())
    return msgspec.structs.replace(spec, argv=spec.argv[:1], env=(), files=files)
