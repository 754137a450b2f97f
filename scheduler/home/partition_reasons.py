"""Explain why a job with several partitions waits in each of them."""

from collections.abc import Iterator
from copy import copy

from msgspec.structs import replace

from scheduler.home import budget_limits
from scheduler.home.explain import Explanation, explain
from scheduler.home.jobs import Job
from scheduler.home.queue_status import QueueStatus
from scheduler.model.errors import InvalidSpec, OperationNotAllowed
from scheduler.model.job import JobSpec
from scheduler.placement.diagnosis import DiagnosisCache
from scheduler.settings.job_policy import JobPolicy


def in_all_partitions(policy: JobPolicy, job: Job) -> Iterator[Job]:
    """Yield a job, and a read-only copy of it for each other partition in which it may start."""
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
        other = explain(
            _copy_with(policy, job, spec),
            diagnoses,
            position=-1,
            waiting=0,
            settings=policy.settings,
            reserved=policy.reservations.reserved_nodes(spec, policy.wall.now),
            names_leader=False,
        )
        texts.append(f"in partition {name}: {other.causes}")
        if not other.unschedulable:
            unschedulable = ""
    causes = "; ".join([f"in partition {queueing.partition}: {first.causes}", *texts])
    summary = first.summary.removesuffix(first.causes) + causes
    return replace(first, summary=summary, causes=causes, unschedulable=unschedulable, other_partitions=tuple(texts))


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
