"""List the finished tasks of jobs, page by page, for accounting and replays.

Each task has one row, for its last attempt. `earlier_runs`, `held_s` and the mean size include the earlier ones.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from math import inf

import msgspec

from scheduler.home.jobs import Job
from scheduler.home.task_eligibility import eligible_unix_s
from scheduler.model.allocated import GPU, inferred_grant, task_request
from scheduler.model.attempt_terms import differing_terms
from scheduler.model.gpu_usage import GpuUsage
from scheduler.model.job import JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.task import Result

TASKS_PER_PAGE_MAX = 10_000
NEVER_RAN = Result()


class EndedTask(msgspec.Struct, frozen=True, kw_only=True):
    """The request and result of a finished task. The times are 0 if the task never ran.

    The request is the mean over the stored attempts. An exclusive task has the amount that it occupied.
    """

    job: int
    index: int
    name: str
    owner: str
    account: str
    kind: str
    state: str
    node: str
    attempt: int
    exit_code: int | None
    submitted_unix_s: float
    started_unix_s: float
    ended_unix_s: float
    time_limit_s: float | None
    cpu_milli: int
    memory_bytes: int
    gang: int
    """The number of tasks in the task's gang, or 0 if it is not in a gang."""
    cpu_ns: int
    memory_peak_bytes: int
    partition: str = ""
    nodes: int = 0
    """The number of nodes of the gang, or 1."""
    gpus: int = 0
    """The task's number of GPUs of all types."""
    qos: str = ""
    """The job's QOS, or "" for the default."""
    held_s: float = 0.0
    """The charged time of all stored attempts, which excludes suspensions."""
    rank: int | msgspec.UnsetType = msgspec.UNSET
    """The task's rank, if its gang is flexible or in an array. The rank in any other gang is the index."""
    gang_total: tuple[int, int, int] | msgspec.UnsetType = msgspec.UNSET
    """For a gang whose members can differ, the millicores, memory and GPUs of all members in the last attempt."""
    eligible_unix_s: float = 0.0
    """The time from which no hold, dependency, start time or throttle delayed the first attempt, or 0 if unknown."""
    earlier_runs: tuple[tuple[float, float], ...] = ()
    """The start and end times of the stored attempts before the last one, oldest first."""
    gpu: GpuUsage | None = None
    """The measured usage of the task's GPUs in its last attempt."""
    gpu_type: str = ""
    """The requested type of GPU, if there is exactly one."""
    gpu_part_bytes: int | None = None
    """The size of the task's part of a GPU, if it had one and that is known."""
    gpu_part: float | None = None
    """The same as a fraction of the GPU."""

    @property
    def is_first_rank(self) -> bool:
        return not self.gang or (self.index if self.rank is msgspec.UNSET else self.rank) == 0

    @property
    def total(self) -> tuple[int, int, int]:
        """The millicores, memory and GPUs of the task, or of its whole gang."""
        ranks = max(1, self.gang)
        return self.gang_total or (self.cpu_milli * ranks, self.memory_bytes * ranks, self.gpus * ranks)


class EndedPage(msgspec.Struct, frozen=True):
    """A page of finished tasks, sorted by job and index.

    `next` is the (job, index) cursor, or None on the last page.
    """

    node: str
    tasks: tuple[EndedTask, ...]
    next: tuple[int, int] | None
    removed_hosts: tuple[str, ...] = ()
    """The former hosts, which are not listed as nodes but also have a history."""
    never_placed: int | msgspec.UnsetType = msgspec.UNSET
    """The number of tasks of this page's finished jobs that have no row, because they were cancelled while pending."""


def ended_tasks(
    jobs: Mapping[int, Job], owner: str | None, after: tuple[int, int], count: int
) -> tuple[tuple[EndedTask, ...], tuple[int, int] | None]:
    """Return at most `count` finished tasks after the cursor (job, index), and the next cursor.

    `owner` is an optional filter.
    """
    tasks: list[EndedTask] = []
    after_job, after_index = after
    for job_id in sorted(job_id for job_id, job in jobs.items() if job.tasks and job_id >= after_job):
        job = jobs[job_id]
        if owner not in (None, job.record.owner):
            continue
        total_of = cache(partial(_gang_total, job))
        for index in _indices(job, after=after_index if job_id == after_job else -1):
            if len(tasks) == count:
                return tuple(tasks), (tasks[-1].job, tasks[-1].index)
            tasks.append(_make_row(job, index, total_of))
    return tuple(tasks), None


def _indices(job: Job, after: int) -> Iterator[int]:
    for index in sorted(job.tasks):
        if index > after and (job.tasks[index].state.final or _is_left_dormant(job, index)):
            yield index


def _is_left_dormant(job: Job, index: int) -> bool:
    """Return whether a rank ran only in earlier attempts of a finished gang."""
    return (
        job.gangs is not None and bool(job.tasks[index].previous) and job.task_state(job.spec.element_of(index)).final
    )


def _make_row(
    job: Job, index: int, total_of: Callable[[int, int], tuple[int, int, int] | msgspec.UnsetType]
) -> EndedTask:
    record = job.record
    spec = job.spec
    task = job.tasks[index]
    # A task that was cancelled while it waited for a retry is described by its last attempt.
    last = task.previous[-1] if task.previous and not task.node else task
    result = last.result or NEVER_RAN
    all_results = (task.result, *(old.result for old in task.previous))
    runs = [run for run in all_results if run and run.held_s]
    held_s = sum(run.held_s for run in runs)
    cpu_milli, memory_bytes = _size(job, index, result)
    if held_s:  # Average the sizes of the attempts, weighted by their durations.
        sizes = [(_size(job, index, run), run.held_s) for run in runs]
        cpu_milli = round(sum(cpu * run_s for (cpu, _), run_s in sizes) / held_s)
        memory_bytes = round(sum(memory * run_s for (_, memory), run_s in sizes) / held_s)
    terms = differing_terms(record, last.terms or None, result.started_unix_s)
    payer = terms or spec.queueing
    nodes = 1
    if spec.gang is not None:
        nodes = len(job.task(spec.element_of(index)).layout_of(last.attempt)) or spec.gang.nodes
    earlier = [old.result for old in task.previous if old is not last and old.result and old.result.run_s]
    first_start_unix_s = (earlier[0] if earlier else result).started_unix_s
    own = job.with_task_size(spec, index) if job.row_sizes is not None else spec
    part_bytes, part = (
        _gpu_part(own, result.gpu.size_bytes if result.gpu else None) if own.has_gpu_part else (None, None)
    )
    types = [name.removeprefix(f"{GPU}/") for name, _ in own.request.extra if name.startswith(f"{GPU}/")]
    return EndedTask(
        job=job.id,
        index=index,
        name=spec.name,
        owner=record.owner,
        account=payer.account,
        kind=spec.kind.value,
        state=task.state.value if task.state.final else State.CANCELLED.value,
        node=last.node,
        attempt=task.attempt,
        exit_code=result.exit_code,
        submitted_unix_s=record.submitted_unix_s,
        started_unix_s=result.started_unix_s,
        ended_unix_s=result.ended_unix_s,
        time_limit_s=job.time_limit_of(index, task.attempt),
        cpu_milli=cpu_milli,
        memory_bytes=memory_bytes,
        gang=spec.gang.size_on(nodes) if spec.gang is not None else 0,
        cpu_ns=result.cpu_ns,
        memory_peak_bytes=result.memory_peak_bytes,
        partition=payer.partition,
        nodes=nodes,
        gpus=_grant(job, index, result).get(GPU),
        qos=payer.qos,
        held_s=held_s,
        rank=spec.rank_of(index) if spec.has_layouts else msgspec.UNSET,
        gang_total=total_of(spec.element_of(index), nodes) if spec.gang is not None else msgspec.UNSET,
        eligible_unix_s=min(eligible_unix_s(job, index), first_start_unix_s or inf),
        earlier_runs=tuple((run.started_unix_s, run.ended_unix_s) for run in earlier),
        gpu=result.gpu,
        gpu_type=types[0] if len(types) == 1 else spec.gpu.type,
        gpu_part_bytes=part_bytes,
        gpu_part=part,
    )


def _gpu_part(spec: JobSpec, size_bytes: int | None) -> tuple[int | None, float | None]:
    """Return a job's part in bytes and as a fraction. Only the measured size of its GPU converts between them."""
    if spec.gpu.milli:
        return size_bytes and size_bytes * spec.gpu.milli // 1000, spec.gpu.milli / 1000
    return spec.gpu.memory_bytes, size_bytes and round(min(1.0, spec.gpu.memory_bytes / size_bytes), 4)


def _gang_total(job: Job, index: int, nodes: int) -> tuple[int, int, int] | msgspec.UnsetType:
    gang = job.spec.gang
    if gang is None or not (gang.is_flexible or gang.components or job.spec.queueing.exclusive):
        return msgspec.UNSET
    members = [member for member in job.spec.member_indices(index, gang.size_on(nodes)) if member in job.tasks]
    sizes = [_size(job, member, job.tasks[member].result or NEVER_RAN) for member in members]
    gpus = sum((job.tasks[member].grant or job.request_of(member)).get(GPU) for member in members)
    return sum(cpu_milli for cpu_milli, _ in sizes), sum(memory_bytes for _, memory_bytes in sizes), gpus


def _grant(job: Job, index: int, result: Result) -> Resources:
    """Return what an attempt got. Unless it is exclusive, that is the request with which it started."""
    task = job.tasks[index]
    attempt = next((previous for previous in task.previous if previous.result == result), task)
    if attempt.grant:
        return attempt.grant
    request = task_request(job.spec, index, attempt.layout or ())
    terms = differing_terms(job.record, attempt.terms or None, result.started_unix_s)
    if not attempt.layout and terms and terms.request != job.spec.request:  # A heterogeneous job cannot be resized.
        request = terms.request
    return inferred_grant(job.spec, request, result.whole_node)


def _size(job: Job, index: int, result: Result) -> tuple[int, int]:
    """Return the mean millicores and memory that an attempt held."""
    grant = _grant(job, index, result)
    return result.mean_request or (grant.cpu_milli, grant.memory_bytes)
