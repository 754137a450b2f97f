"""Apply the cluster's settings and quotas to an update of a job. `updates.py` then carries the update out."""

from operator import attrgetter

from msgspec.structs import replace

from scheduler.home.jobs import Job
from scheduler.home.partition_choice import fit_time_limit
from scheduler.home.quota_reporter import QuotaReporter
from scheduler.home.updates import is_longer
from scheduler.model.attempt_terms import AttemptTerms
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.events import UpdateJob
from scheduler.model.gpus import without_internal
from scheduler.model.job import JobSpec
from scheduler.model.resources import EXCLUSIVE_CORES
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.needed_nodes import with_needed_nodes
from scheduler.placement.requirements import requirements
from scheduler.settings.gpu_sharing import with_gpu_request
from scheduler.settings.imposed_constraints import without_reserved_nodes
from scheduler.settings.inherited import with_terms
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.memory_bounds import with_bounded_memory

_ADMITTED_PER_SIZE = attrgetter(
    "request", "limit", "time_limit_s", "gang", "queueing.partition", "queueing.partitions", "queueing.account",
    "queueing.qos", "gpu",
)  # fmt: skip


def permitted_update(
    policy: JobPolicy, quotas: QuotaReporter, view: ClusterView, job: Job, event: UpdateJob
) -> JobSpec:
    """Return the job's new spec. Raises a SchedulerError if the settings or a quota forbid it."""
    owner = job.record.owner
    old = job.spec
    new = with_gpu_request(policy.settings, owner, event.spec)
    _check_waits(job, event)
    if old.row_sizes is not None and (event.sets_time_limit or _ADMITTED_PER_SIZE(new) != _ADMITTED_PER_SIZE(old)):
        raise OperationNotAllowed(
            f"Cannot change the resources, time, partition, account or QOS of job {job.id}: its rows set their own "
            "resources. Cancel the job, and rerun it with the new values."
        )
    if (new.queueing.account, new.queueing.qos) != (old.queueing.account, old.queueing.qos):
        if job.slots:
            raise OperationNotAllowed(f"Cannot change the account or QOS of job {job.id}: it is running.")
        new = policy.change_account(owner, new, old)
    if new.queueing.reservation != old.queueing.reservation:
        unreserved = without_reserved_nodes(replace(new, queueing=old.queueing))
        new = policy.with_reservation(owner, replace(new, constraints=unreserved.constraints))
    if not event.operator and (new.request, new.gang) != (old.request, old.gang):
        new = new if job.slots else with_bounded_memory(policy.settings, owner, new)
        policy.check_resized(owner, new)
        live_terms = filter(None, (job.tasks[index].terms for index in job.live))
        for partition in sorted({terms.partition for terms in live_terms} - {new.queueing.partition}):
            policy.check_resized(owner, with_terms(new, AttemptTerms(partition)))
    if new.queueing.partition != old.queueing.partition:
        new = policy.change_partition(owner, new, old.queueing.partition)
    may_not_fit = (new.request, new.constraints, new.queueing.partition) != (
        old.request,
        old.constraints,
        old.queueing.partition,
    )
    if new.gang is not None and (may_not_fit or new.gang != old.gang):
        new = with_needed_nodes(new, requirements(new), view)
    if event.operator:
        return new
    if is_longer(new.time_limit_s, old.time_limit_s):
        if not event.tasks:
            new = fit_time_limit(policy, job, new)
        policy.check_time_limit(new)
    new = policy.bound_time_limit(owner, old, new)
    policy.check_update(owner, old, new)
    quotas.check_growth(job, new)
    quotas.check_unfinished(quotas.move_growth(job, new))
    return new


def _check_waits(job: Job, event: UpdateJob) -> None:
    """Raise OperationNotAllowed for a change that the job's running tasks could not follow."""
    old = job.spec
    new = event.spec
    changed = set(without_internal(new.request).extra) ^ set(without_internal(old.request).extra)
    changed_extra = {name for name, _ in changed} - {EXCLUSIVE_CORES}
    if job.slots and (changed_extra or new.gpu != old.gpu or new.queueing.reservation != old.queueing.reservation):
        raise OperationNotAllowed(
            f"Cannot change the GPUs, custom resources or reservation of job {job.id}: it is running."
        )
    if new.constraints != old.constraints and (event.tasks or not job.waiting):
        raise OperationNotAllowed(f"Cannot change the constraints of job {job.id}: this needs a whole, waiting job.")
