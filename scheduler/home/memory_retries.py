"""Choose the memory with which a task runs again after it was killed at its memory limit (`--retry-memory`)."""

from __future__ import annotations

from bisect import bisect_left

from scheduler.home.jobs import Job
from scheduler.model.errors import InvalidSpec, LimitExceeded
from scheduler.model.formatting import format_size
from scheduler.model.job import JobSpec
from scheduler.model.resize import resized
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.requirements import requirements
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.quotas import exceeded_quotas

STEP_BYTES = 1 << 20


def next_memory(policy: JobPolicy, view: ClusterView, job: Job, index: int) -> tuple[int, str]:
    """Return the memory for a task's next attempt, or 0 if it cannot get more, and a reason for its owner.

    The memory doubles, unless the job's ceiling, its owner's limits or the largest node allow only less.
    """
    spec = job.with_task_memory(job.planning_spec, index)
    limit_bytes = max(spec.request.memory_bytes, spec.limit.memory_bytes)
    wanted_bytes = min(2 * limit_bytes, spec.retry_memory_bytes)
    failure = f"out of memory at {format_size(limit_bytes)}"
    if wanted_bytes <= limit_bytes:
        return 0, f"{failure}, the most that --retry-memory allows"

    def refusal(memory_bytes: int) -> str:
        return _refusal(policy, view, job.record.owner, resized(spec, memory_bytes=memory_bytes))

    largest_first = range(wanted_bytes, limit_bytes, -STEP_BYTES)
    position = bisect_left(largest_first, True, key=lambda memory_bytes: not refusal(memory_bytes))
    if position == len(largest_first):
        return 0, f"{failure}, and cannot retry with more: {refusal(largest_first[-1])}"
    memory_bytes = largest_first[position]
    return memory_bytes, f"{failure}, retrying with {format_size(memory_bytes)}"


def _refusal(policy: JobPolicy, view: ClusterView, owner: str, spec: JobSpec) -> str:
    """Return the reason why a task with this spec could never start, or ""."""
    if not view.is_feasible(spec.request, requirements(spec)):
        return "no suitable node has more"
    try:
        policy.check_resized(owner, spec)
    except InvalidSpec as error:
        return error.expected.rstrip(".")
    except LimitExceeded as error:
        return str(error).rstrip(".")
    return next(map(str, exceeded_quotas(policy.settings, owner, spec, None)), "")
