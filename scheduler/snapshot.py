"""Take a snapshot of a node's durable state: its home's unfinished jobs and its local allocations.

Planners use snapshots to simulate changes on a copy of the cluster. Snapshots are paginated, and each page has a
bounded number of jobs and tasks. Command arguments, environments and secrets are omitted, because planning does not
need them.
"""

from collections.abc import Iterable, Mapping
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
from scheduler.settings.store import ClusterSettings

JOBS_PER_PAGE_MAX = 1_000
TASKS_PER_PAGE_MAX = 10_000
CHARGES_MAX = 1_000


class AllocationCopy(msgspec.Struct, frozen=True):
    """A local allocation. `ends_in_s` is the time until its time limit, or None if it has no expected end."""

    id: str
    home: str
    request: Resources
    ends_in_s: float | None


class JobCopy(msgspec.Struct, frozen=True):
    """An unfinished job."""

    record: JobRecord
    tasks: tuple[tuple[int, TaskRecord], ...] = ()
    """The unfinished tasks that have been attempted, with their indices."""
    ended: tuple[tuple[str, int, int], ...] = ()
    """The finished tasks, as (state, first index, last index)."""
    tasks_left_out: int = 0
    """The number of unfinished tasks that did not fit on the page."""


class Rules(msgspec.Struct, frozen=True):
    """The node's scheduling policies and overcommit ratios."""

    policy: str
    near_equal_permille: int
    queue_policy: str
    estimate_s: float
    reservations_max: int
    cpu_ratio_permille: int
    memory_ratio_permille: int


class NodeSnapshot(msgspec.Struct, frozen=True):
    """One page of a snapshot. Only the first page has `report`, `rules`, `settings`, `charges` and `held`."""

    node: str
    unix_s: float
    jobs: tuple[JobCopy, ...] = ()
    next: int | None = None
    """The cursor of the next page, or None on the last page."""
    report: Report | None = None
    rules: Rules | None = None
    settings: tuple[tuple[str, AnySetting], ...] = ()
    charges: tuple[tuple[str, str, float], ...] = ()
    """The decayed usage, as (account, user, core seconds)."""
    held: tuple[AllocationCopy, ...] = ()
    held_left_out: int = 0
    asleep: tuple[Report, ...] = ()
    """The sleeping hosts that work would wake. Only the queue leader lists them."""


def copy_jobs(node: str, unix_s: float, jobs: Mapping[int, Job], after: int, count: int) -> NodeSnapshot:
    """Return a page of at most `count` unfinished jobs with IDs above `after`."""
    copies: list[JobCopy] = []
    task_count = 0
    for job_id in sorted(job_id for job_id, job in jobs.items() if job_id > after and not job.finished):
        if len(copies) >= min(count, JOBS_PER_PAGE_MAX) or task_count >= TASKS_PER_PAGE_MAX:
            return NodeSnapshot(node, unix_s, tuple(copies), next=copies[-1].record.id)
        copies.append(_copy(jobs[job_id]))
        task_count += len(copies[-1].tasks)
    return NodeSnapshot(node, unix_s, tuple(copies))


def copy_node(
    page: NodeSnapshot,
    config: SchedulerConfig,
    executor: Executor,
    settings: ClusterSettings,
    usage: UsageCounters,
    now: float,
) -> NodeSnapshot:
    """Add the node's report, rules, settings, usage and allocations to the first page."""
    held, omitted = _allocations(executor, now)
    charges = usage.charges_s(now)
    rounded_s = {owner: round(charge_s, 3) for owner, charge_s in charges.items()}
    largest_first = sorted(rounded_s, key=lambda owner: -rounded_s[owner])
    by_usage = [(account, user, rounded_s[account, user]) for account, user in largest_first]
    values = sorted((entry.name, entry.value) for entry in settings.entries() if entry.value is not None)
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
    live = list(executor.occupants())
    copies = []
    for occupant in live[:TASKS_PER_PAGE_MAX]:
        allocation = occupant.allocation
        end_s = occupant.end_s
        ends_in_s = None if end_s == inf else round(max(0.0, end_s - now), 3)
        copies.append(AllocationCopy(str(allocation.id), allocation.home, allocation.spec.request, ends_in_s))
    return tuple(copies), max(0, len(live) - TASKS_PER_PAGE_MAX)


def _copy(job: Job) -> JobCopy:
    record = msgspec.structs.replace(job.record, spec=_without_secrets(job.spec), key="")
    included = list(job.live)[:TASKS_PER_PAGE_MAX]
    waiting = [i for i, task in job.unpacked.items() if i not in job.live and phase_of(task) not in FINAL]
    waiting = [index for index in waiting if index in job.indices]  # The other ranks of a gang can be dormant.
    included += waiting[: TASKS_PER_PAGE_MAX - len(included)]
    omitted = len(job.live) + len(waiting) - len(included)
    tasks = tuple(
        (index, msgspec.structs.replace(job.task(index), result=None, previous=())) for index in sorted(included)
    )
    counted = ((index, task) for index, task in job.tasks.items() if job.gangs is None or index in job.indices)
    return JobCopy(record, tasks, tuple(_finished_ranges(counted)), omitted)


def _finished_ranges(tasks: Iterable[tuple[int, TaskRecord]]) -> list[tuple[str, int, int]]:
    by_state: dict[str, list[int]] = {}
    for index, task in tasks:
        if phase_of(task) in FINAL:
            by_state.setdefault(task.state.value, []).append(index)
    return [(state, *pair) for state, indices in sorted(by_state.items()) for pair in index_ranges(sorted(indices))]


def _without_secrets(spec: JobSpec) -> JobSpec:
    files = msgspec.structs.replace(spec.files, secrets=())
    return msgspec.structs.replace(spec, argv=spec.argv[:1], env=(), files=files)
