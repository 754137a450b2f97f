"""Apply the operator's submission rule to a new or changed job, before the limits of its user."""

import trio
from msgspec.structs import replace

from node.api.jobs.admission_checks import Lowered, Request
from node.api.schema.service_definition import job_definition
from node.base.errors import NotPermitted
from node.host.accounts import group_names
from scheduler.model.formatting import format_duration, format_size
from scheduler.model.job import JobSpec
from scheduler.model.job_name import job_name
from scheduler.model.job_warning import WarningCode, as_advice, as_cost
from scheduler.model.spec.queueing import Queueing
from scheduler.settings.change import Change, Source
from scheduler.settings.submit_rule import CHANGEABLE, Submission, submission_of, with_rule_changes

REFUSED = "refused-by-rule"


async def with_submit_rule(request: Request, change: Change) -> Lowered:
    """Return the spec as the rule has changed it, and a warning that lists the changes. Raises NotPermitted."""
    rule = request.services.admission.submit_rule
    if rule is None:
        return change.new, []
    original = await _submission(request, change)
    if original is None:
        return change.new, []
    changed = await rule(original)
    if isinstance(changed, str):
        raise NotPermitted(f"The cluster's submission rule refused the request: {changed}", code=REFUSED)
    notices = [as_advice(text, WarningCode.RULE_NOTICE) for text in changed.notices]
    fields = (field for field in CHANGEABLE if getattr(changed, field) != getattr(original, field))
    changes = ", ".join(_describe(changed, field) for field in fields)
    if not changes:
        return change.new, notices
    if change.source is Source.STORED:
        raise NotPermitted(
            f"Cannot start {change.new.name}: the cluster's submission rule now sets {changes}. Submit it again.",
            code=REFUSED,
        )
    warning = as_cost(f"the cluster's submission rule set {changes}", WarningCode.CHANGED_BY_RULE)
    return with_rule_changes(change.new, original, changed), [*notices, warning]


async def _submission(request: Request, change: Change) -> Submission | None:
    """Return a request as the rule receives it, or None if it neither creates nor updates a job."""
    is_update = change.source is Source.EDIT
    if change.source is Source.STORED and not change.grows:
        return None
    machine = request.services.jobs.machine
    groups = await trio.to_thread.run_sync(group_names, request.owner)
    default_partition, _ = machine.partition_groups(replace(change.new, queueing=Queueing()))

    def describe(spec: JobSpec) -> Submission:
        sizes = machine.job_sizes(request.owner, spec, default_partition)
        submission = submission_of(request.owner, spec, default_partition, sizes)
        if is_update and spec.script is not None and spec.script.title:  # An update changes only the title.
            submission.name = job_name(spec.script.title)
        return replace(submission, groups=groups, partitions=machine.partition_names(), request=job_definition(spec))

    submission = replace(describe(change.new), is_update=is_update, is_running=change.is_running_job)
    if not is_update or change.old is None:
        return replace(submission, has_partition=bool(change.new.queueing.partition))
    previous = describe(change.old)
    return replace(submission, previous=previous, has_partition=submission.partition != previous.partition)


def _describe(submission: Submission, field: str) -> str:
    if field == "time_limit_s":
        limit_s = submission.time_limit_s
        return f"the time limit to {format_duration(limit_s) if limit_s else 'the default'}"
    if field == "memory_bytes":
        return f"the memory to {format_size(submission.memory_bytes)}"
    if field == "cpus":
        return f"the cores to {submission.cpus:g}"
    return f"the {field} to {getattr(submission, field) or 'the default'}"
