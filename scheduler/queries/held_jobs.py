"""Build job summaries from a node's local allocations, for jobs whose home is unreachable."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence

from scheduler.executor.occupant import Occupant
from scheduler.model.job import State
from scheduler.model.job_id import element_id
from scheduler.model.task import Allocation
from scheduler.queries.job_list import JobFilter, ShownTasks
from scheduler.queries.views import JobSummary, TaskView


def held_jobs(
    held: Iterable[Occupant], node: str, homes: Collection[str], job_filter: JobFilter
) -> Iterator[JobSummary]:
    """Yield a summary of each job of `homes` that has local allocations and matches the filter."""
    by_job: defaultdict[int, list[Occupant]] = defaultdict(list)
    for local in held:
        if local.allocation.home in homes and _matches(local.allocation, job_filter):
            by_job[local.allocation.id.job].append(local)
    for job, tasks in sorted(by_job.items()):
        summary = _summarize_job(job, tasks, node, job_filter.tasks)
        if not job_filter.states or summary.state in job_filter.states:
            yield summary


def _matches(allocation: Allocation, job_filter: JobFilter) -> bool:
    spec = allocation.spec
    if job_filter.owner not in (None, allocation.owner) or job_filter.name not in (None, spec.name):
        return False
    service = spec.service.name if spec.service is not None else ""
    if job_filter.service and job_filter.service != service:
        return False
    return not job_filter.ids or not job_filter.ids.isdisjoint(_ids(allocation))


def _ids(allocation: Allocation) -> tuple[int, ...]:
    """Return the IDs that refer to a task: the job ID and, for an array element, the element's ID."""
    id_ = allocation.id
    array = allocation.spec.array
    if array is None or not array.elements_have_ids:
        return (id_.job,)
    return id_.job, element_id(id_.job, array.indices().index(id_.index), len(array))


def _summarize_job(job: int, tasks: Sequence[Occupant], node: str, shown: ShownTasks) -> JobSummary:
    allocation = tasks[0].allocation
    views = tuple(_task_view(local, node) for local in tasks)
    counts = Counter(view.state for view in views)
    start_times = [view.started_unix_s for view in views if view.started_unix_s]
    return JobSummary(
        id=job,
        name=allocation.spec.name,
        home=allocation.home,
        state=State.RUNNING if counts[State.RUNNING] else State.PENDING,
        owner=allocation.owner,
        submitted_unix_s=min(start_times, default=0.0),
        counts=dict(counts),
        frozen=sum(view.condition.frozen for view in views),
        spec=allocation.spec,
        started_unix_s=min(start_times, default=0.0),
        tasks=views if shown is not ShownTasks.NONE else (),
    )


def _task_view(occupant: Occupant, node: str) -> TaskView:
    """Return the view of a local task. An exited task counts as running until its home has processed the result."""
    id_ = occupant.allocation.id
    result = occupant.result
    state = State.RUNNING if occupant.running or result is not None else State.PENDING
    started_unix_s = occupant.started_unix_s if result is None else result.started_unix_s
    if result is not None:
        reason = f"exited ({result.describe()}), but its home node has not received the result"
    else:
        reason = ""
    return TaskView(
        id_.index, state, node, id_.attempt, None, reason, condition=occupant.condition, started_unix_s=started_unix_s
    )
