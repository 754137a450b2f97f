"""Apply the operator's submission rule to a new or changed job, before the limits of its user."""

from __future__ import annotations

from msgspec.structs import replace

from node.api.jobs.admission_checks import Lowered, Request
from node.base.errors import NotPermitted
from scheduler.model.formatting import format_duration, format_size
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import JobWarning, WarningCode
from scheduler.settings.change import Change, Source
from scheduler.settings.submit_rule import Submission, changed_fields, submission_of, with_rule_changes

REFUSED = "refused-by-rule"


async def with_submit_rule(request: Request, change: Change) -> Lowered:
    """Return the spec as the rule has changed it, and a warning that lists the changes. Raises NotPermitted."""
    rule = request.services.admission.submit_rule
    if rule is None:
        return change.new, []
    original = _submission(request, change.new)
    if not change.affects(lambda spec: _submission(request, spec)):
        return change.new, []
    original.is_update = change.source is Source.EDIT
    original.is_running = change.is_running_job
    changed = await rule(original)
    if isinstance(changed, str):
        raise NotPermitted(f"The cluster's submission rule refused the request: {changed}", code=REFUSED)
    changes = ", ".join(_describe(changed, field) for field in changed_fields(original, changed))
    if not changes:
        return change.new, []
    if change.source is Source.STORED:
        raise NotPermitted(
            f"Cannot start {change.new.name}: the cluster's submission rule now sets {changes}. Submit it again.",
            code=REFUSED,
        )
    warning = JobWarning(f"the cluster's submission rule set {changes}", WarningCode.CHANGED_BY_RULE)
    return with_rule_changes(change.new, original, changed), [warning]


def _submission(request: Request, spec: JobSpec) -> Submission:
    without_partition = replace(spec, queueing=replace(spec.queueing, partition=""))
    default_partition, _ = request.services.jobs.machine.partition_groups(without_partition)
    return submission_of(request.owner, spec, default_partition)


def _describe(submission: Submission, field: str) -> str:
    if field == "time_limit_s":
        limit_s = submission.time_limit_s
        return f"the time limit to {format_duration(limit_s) if limit_s else 'the default'}"
    if field == "memory_bytes":
        return f"the memory to {format_size(submission.memory_bytes)}"
    if field == "cpus":
        return f"the cores to {submission.cpus:g}"
    return f"the {field} to {getattr(submission, field) or 'the default'}"
