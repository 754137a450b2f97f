"""Explain why a job with several partitions or sizes waits in each of them."""

from collections.abc import Iterator
from copy import copy
from itertools import islice

from msgspec.structs import replace

from scheduler.home import budget_limits
from scheduler.home.explain import Explanation, explain
from scheduler.home.jobs import Job
from scheduler.home.queue_status import QueueStatus
from scheduler.model.errors import InvalidSpec, OperationNotAllowed
from scheduler.model.formatting import pluralize
from scheduler.model.job import JobSpec
from scheduler.model.row_sizes import describe_columns
from scheduler.placement.diagnosis import DiagnosisCache
from scheduler.settings.job_policy import JobPolicy

SIZES_SHOWN = 5


def in_all_partitions(policy: JobPolicy, job: Job) -> Iterator[Job]:
    """Yield a job, and a read-only copy of it for each other partition or size in which it may start."""
    if sizes := job.waiting_sizes:
        yield from map(job.of_size, sizes)
        return
    yield job
    for spec in policy.in_other_partitions(job.record.owner, job.spec).values():
        yield _copy_with(policy, job, spec)


def with_other_partitions(first: Explanation, job: Job, policy: JobPolicy, diagnoses: DiagnosisCache) -> Explanation:
    """Complete the explanation for a job's current partition."""
    queueing = job.spec.queueing
    is_blocked_everywhere = any(reason.kind not in ("partition", "limit") for reason in first.blocks)
    if not queueing.partitions or not first.causes or is_blocked_everywhere:
        return first
    texts = []
    unschedulable = first.unschedulable
    for name in queueing.partitions:
        if name == queueing.partition:
            continue
        try:
            spec = policy.in_partition(job.record.owner, job.spec, name)
        except (InvalidSpec, OperationNotAllowed) as error:
            refusal = error.expected if isinstance(error, InvalidSpec) else str(error)
            texts.append(f"the job cannot use partition {name}: {refusal.removesuffix('.')}")
            continue
        other = _explain_copy(_copy_with(policy, job, spec), policy, diagnoses)
        texts.append(f"in partition {name}: {other.causes}")
        if not other.unschedulable:
            unschedulable = ""
    causes = "; ".join([f"in partition {queueing.partition}: {first.causes}", *texts])
    summary = first.summary.removesuffix(first.causes) + causes
    return replace(first, summary=summary, causes=causes, unschedulable=unschedulable, other_partitions=tuple(texts))


def with_other_sizes(first: Explanation, job: Job, policy: JobPolicy, diagnoses: DiagnosisCache) -> Explanation:
    """Complete the explanation for the first of a sweep's waiting sizes."""
    sizes = job.waiting_sizes
    if job.row_sizes is None or not sizes or job.pending_reasons or not first.causes:
        return first
    others = [_explain_copy(job.of_size(size), policy, diagnoses) for size in islice(sizes, 1, SIZES_SHOWN)]
    texts = []
    for (size, count), explained in zip(sizes.items(), (first, *others), strict=False):
        columns = describe_columns(job.spec, job.row_sizes.sizes[size.number].row)
        texts.append(f"{count:,} {pluralize('row', count)} with {columns}: {explained.causes}")
    if len(sizes) > SIZES_SHOWN:
        texts.append(f"rows of {len(sizes) - SIZES_SHOWN} other sizes are waiting too")
    is_stuck = len(sizes) <= SIZES_SHOWN and all(other.unschedulable for other in others)
    causes = "; ".join(texts)
    return replace(
        first,
        summary=first.summary.removesuffix(first.causes) + causes,
        causes=causes,
        unschedulable=first.unschedulable if is_stuck else "",
        other_partitions=tuple(texts[1:]),
    )


def _explain_copy(job: Job, policy: JobPolicy, diagnoses: DiagnosisCache) -> Explanation:
    reserved = policy.reservations.reserved_nodes(job.spec, policy.wall.now)
    return explain(job, diagnoses, -1, waiting=0, settings=policy.settings, reserved=reserved, names_leader=False)


def _copy_with(policy: JobPolicy, job: Job, spec: JobSpec) -> Job:
    owner = job.record.owner
    other = copy(job)
    other.record = replace(job.record, spec=spec)
    other.queue_status = QueueStatus()
    other.exclusive_demand = policy.exclusive_demand(owner, spec)
    other.pending_reasons = (
        *(reason for reason, _ in policy.pending_reasons(spec, policy.wall.now)),
        *policy.limit_reasons(owner, spec, other.exclusive_demand.total),
        *budget_limits.pending_reasons(policy, other),
    )
    return other
