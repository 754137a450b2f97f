"""Convert scheduler and gossip views into API documents."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from functools import cache
from itertools import starmap
from operator import attrgetter
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from fofoca.sync_manifest import manifest_digest
from node.api.schema.documents import (
    AskedDocument,
    ExplanationDocument,
    FailureDocument,
    GrantDocument,
    JobDocument,
    JobSummaryDocument,
    NodeShareDocument,
    PortDocument,
    PreviousAttemptDocument,
    ResultDocument,
    RowSizeDocument,
    TaskDocument,
    TermsDocument,
)
from node.api.schema.syntax import format_array
from node.base.notation.job_syntax import SUBMIT_LINE
from node.base.notation.task_ranges import id_of_element
from scheduler.home.dependencies import format_dependency
from scheduler.home.explain import Explanation, describe_excluded, describe_preemption, describe_quota
from scheduler.model.allocated import whole_node
from scheduler.model.gpus import visible_extra
from scheduler.model.job import FormerTerms, JobRecord, JobSpec, OnLost, State, format_constraint, terms_at
from scheduler.model.layout import task_label
from scheduler.model.placeholders import HOLD, SLEEP_SCRIPT
from scheduler.model.ranges import Ranges, ranges_contain
from scheduler.model.resources import Resources
from scheduler.model.schedule import parse_run_key
from scheduler.model.shape import Layout
from scheduler.model.spec.gang import SWITCH
from scheduler.model.spec.rows import RowSize
from scheduler.model.spec.script import Script
from scheduler.model.spec.sizing import MemoryUnit
from scheduler.model.task import Failure, Result
from scheduler.placement.diagnosis import STARTING, UNREACHABLE
from scheduler.queries.views import JobSummary, JobView, TaskView
from scheduler.settings.imposed_constraints import constraint_sources

WORDS_MAX = 20
WORD_LENGTH_MAX = 100
"""Limits on the number and length of the command arguments shown in listings."""
_NO_SCRIPT = Script()


def to_document[Document: msgspec.Struct](kind: type[Document], view: Any, **overrides: Any) -> Document:
    """Build a document from the attributes of `view` that have the same names, plus `overrides`.

    Large job listings avoid this function, because it takes twice as long as naming each field.
    """
    names, read_values = _shared_fields(kind, type(view), (*overrides,))  # type: ignore[arg-type]
    return kind(**dict(zip(names, read_values(view), strict=False)), **overrides)


@cache
def _shared_fields(
    kind: type[msgspec.Struct], view: Hashable, overrides: tuple[str, ...]
) -> tuple[tuple[str, ...], Callable[[object], tuple[Any, ...]]]:
    """Return the field names that the document and view share, and a function that reads them."""
    names = tuple(name for name in kind.__struct_fields__ if hasattr(view, name) and name not in overrides)
    # The two extra attributes make `attrgetter` return a tuple even for fewer than two names.
    return names, attrgetter(*names, "__class__", "__class__")


def summary(job: JobSummary) -> JobSummaryDocument:
    return JobSummaryDocument(
        id=job.id,
        name=job.name,
        home=job.home,
        owner=job.owner,
        state=job.state,
        submitted_unix_s=job.submitted_unix_s,
        tasks={state.value: count for state, count in job.counts.items() if count},
        frozen=job.frozen,
        unhealthy=job.unhealthy,
        started_unix_s=job.started_unix_s,
        ended_unix_s=job.ended_unix_s,
        waits_for=job.waits_for,
        why=job.why,
        why_code=job.why_code or msgspec.UNSET,
        why_limit=job.why_limit or msgspec.UNSET,
        asked=request_summary(job.spec) if job.spec is not None else AskedDocument(),
        listed=tuple(_task(task, job.id, job.spec) for task in job.tasks),
        untouched=job.untouched,
        untried=job.untried,
        untried_sizes=tuple(starmap(_row_size, job.untried_sizes)) or msgspec.UNSET,
        schedule=job.schedule,
        unschedulable=job.unschedulable or msgspec.UNSET,
        task_time_limits_s={str(index): limit_s for index, limit_s in job.task_time_limits.items()} or msgspec.UNSET,
        qos_priority=job.qos_priority or msgspec.UNSET,
        billing_weights=job.billing_weights or msgspec.UNSET,
        former_billing_weights=job.former_billing_weights or msgspec.UNSET,
        dependency_states=job.dependency_states or msgspec.UNSET,
        nodes=job.nodes or msgspec.UNSET,
        cancelled_by=job.cancelled_by or msgspec.UNSET,
        operator_holds=job.operator_holds or msgspec.UNSET,
        imposed_constraints=job.imposed_constraints or msgspec.UNSET,
        eligible_unix_s=msgspec.UNSET if job.eligible_unix_s is None else job.eligible_unix_s,
        aliases=job.aliases or msgspec.UNSET,
        rerun_of=job.rerun_of or msgspec.UNSET,
        rerun=job.rerun or msgspec.UNSET,
    )


def _row_size(tasks: str, size: RowSize) -> RowSizeDocument:
    asked = cast("TermsDocument", _request_fields(size.request))
    return RowSizeDocument(tasks=tasks, asked=asked, time_limit_s=size.time_limit_s)


def with_identity(alike: JobSummaryDocument, record: JobRecord) -> JobSummaryDocument:
    """Return a job's summary, given that of a job with the same `likeness`."""
    schedule, _ = parse_run_key(record.key)
    return replace(
        alike,
        id=record.id,
        name=record.spec.name,
        owner=record.owner,
        submitted_unix_s=record.submitted_unix_s,
        asked=_with_personal_fields(alike.asked, record.spec),
        schedule=schedule,
    )


def request_summary(spec: JobSpec) -> AskedDocument:
    return _with_personal_fields(_common_request(spec), spec)


def _with_personal_fields(asked: AskedDocument, spec: JobSpec) -> AskedDocument:
    """Set the fields in which jobs of one `likeness` can differ."""
    words = spec.words
    script = spec.script or _NO_SCRIPT
    user = spec.user
    return replace(
        asked,
        command=tuple([word[:WORD_LENGTH_MAX] for word in words[:WORDS_MAX]]) if words else (),
        is_placeholder=script.text in (HOLD, SLEEP_SCRIPT),
        title=script.title,
        comment=script.comment,
        file=script.file,
        directory=script.directory,
        stdin=script.stdin,
        stdout=script.stdout,
        stderr=script.stderr,
        uid=None if user is None else user.uid,
        gid=None if user is None else user.gid,
        submit_line=_submit_line(spec.env) if spec.script else "",
    )


def _submit_line(variables: Sequence[tuple[str, str]]) -> str:
    position = bisect_left(variables, (SUBMIT_LINE,))  # The API sorts the variables, and a shell can have hundreds.
    return dict(variables[position : position + 1]).get(SUBMIT_LINE) or dict(variables).get(SUBMIT_LINE, "")


def _common_request(spec: JobSpec) -> AskedDocument:
    queueing = spec.queueing
    gang = spec.gang
    array = spec.array
    script = spec.script or _NO_SCRIPT
    dependencies = tuple(map(format_dependency, queueing.after))
    for_tasks = tuple(dependency.for_tasks for dependency in queueing.after)
    if queueing.singleton:
        dependencies += ("singleton",)
    switch_rule = gang if gang and gang.within == SWITCH else None
    return AskedDocument(
        kind=spec.kind,
        # exactly the default, so that it is omitted
        on_lost="auto" if spec.on_lost is OnLost.AUTO else spec.on_lost,
        image=spec.image,
        **_request_fields(spec.request),
        time_limit_s=spec.time_limit_s,
        priority=spec.priority,
        partition=queueing.partition,
        partitions=queueing.partitions,
        account=queueing.account,
        reservation=queueing.reservation,
        qos=queueing.qos,
        begin_unix_s=queueing.begin_unix_s or 0,  # a constant, which is left out
        deadline_unix_s=queueing.deadline_unix_s or 0,
        time_min_s=queueing.time_min_s or 0,
        after=dependencies,
        after_for_tasks=for_tasks if any(for_tasks) else (),
        after_any=queueing.after_any,
        licences=queueing.licences,
        constraints=tuple(map(format_constraint, spec.constraints)),
        nodes=max(gang.nodes, spec.nodes_needed) if gang else 0,
        tasks_per_node=gang.tasks_per_node if gang else 0,
        components=gang.components if gang else (),
        flexible=gang if gang and gang.is_flexible else None,
        array=format_array(array) if array else "",
        elements_have_ids=array is not None and array.elements_have_ids,
        tasks=script.tasks if spec.script is not None else 0,
        script_components=script.components,
        whole_node=whole_node(spec) if queueing.exclusive else "",
        whole_node_memory_bytes_max=spec.sizing.memory_bytes_max if spec.sizing and queueing.exclusive else 0,
        memory_per_cpu_bytes=_memory_per_cpu_bytes(spec),
        script_tasks_per_node=spec.sizing.tasks_per_node if spec.sizing is not None else 0,
        retry_memory_bytes=spec.retry_memory_bytes,
        max_failures=spec.max_failures,
        gpu=spec.gpu,
        row_resources=spec.rows.resources.templates if spec.rows is not None else {},
        tmp_bytes=spec.files.free_bytes,
        switches_max=switch_rule.domains_max if switch_rule else 0,
        switches_wait_s=round(switch_rule.within_wait_s) if switch_rule else 0,
        workflow=spec.workflow,
        project=spec.project,
        original_job=spec.original_job,
        sync_manifest=manifest_digest(spec.files.uploads, spec.files.artifacts),
        artifacts=spec.files.artifacts,
    )


def _memory_per_cpu_bytes(spec: JobSpec) -> int:
    if spec.sizing is None or spec.sizing.memory_per is not MemoryUnit.CORE:
        return 0
    return spec.request.memory_bytes // max(1, spec.request.cpu_milli // 1000)


def job(view: JobView) -> JobDocument:
    requested = request_summary(view.spec)
    words = tuple(view.spec.words)
    imposed = constraint_sources(view.spec)
    own_constraints = [text for position, text in enumerate(requested.constraints) if position not in imposed]
    return to_document(
        JobDocument,
        view,
        counts={state.value: count for state, count in view.counts.items() if count},
        tasks=[_with_row(_task(task, view.id, view.spec), view.spec) for task in view.tasks],
        priority=view.spec.priority,
        asked=requested,
        own_constraints=own_constraints if imposed else msgspec.UNSET,
        full_command=msgspec.UNSET if requested.command == words else words,
        last_failure=_failure(view.last_failure),
    )


def _with_row(task: TaskDocument, spec: JobSpec) -> TaskDocument:
    if spec.rows is None:
        return task
    return replace(task, row=spec.rows.of_task(spec.element_of(task.index)))


def _failure(failure: Failure | None) -> FailureDocument | None:
    if failure is None:
        return None
    result = failure.result or Result()
    exit_fields = {name: getattr(result, name) for name in ("exit_code", "signal", "last_lines")}
    return to_document(FailureDocument, failure, task=failure.index, **exit_fields)


def _task(task: TaskView, job: int, spec: JobSpec | None) -> TaskDocument:
    array = spec.array if spec is not None else None
    origin = spec.origin if spec is not None else None
    element = spec.element_of(task.index) if spec is not None else task.index
    if origin and origin.job and origin.array:
        original_id = id_of_element(origin.job, element, origin.array)
    else:
        original_id = 0
    element_id = msgspec.UNSET if array is None or not task.attempt else id_of_element(job, element, array)
    ports = tuple(
        PortDocument(protocol=protocol, host_port=host_port, port=port)
        for protocol, host_port, port in task.reach.ports
    )
    frozen_for = task.condition.frozen_for
    return to_document(
        TaskDocument,
        task,
        job_id=element_id,
        original_job_id=original_id or msgspec.UNSET,
        addresses=task.reach.addresses,
        ports=ports,
        health=task.condition.health,
        health_reason=task.condition.why,
        frozen=task.condition.frozen,
        frozen_for=frozen_for.job if frozen_for is not None else None,
        frozen_unix_s=frozen_for.since_unix_s if frozen_for else msgspec.UNSET,
        frozen_times=task.freeze_totals.times,
        frozen_s=round(task.freeze_totals.sum_s, 3),
        preempted_unix_s=task.preempted_unix_s or msgspec.UNSET,
        eligible_unix_s=task.eligible_unix_s or msgspec.UNSET,
        asked=_running_terms(task) or _waiting_terms(task, spec) or msgspec.UNSET,
        resize=task.resize or msgspec.UNSET,
        evictions=tuple(eviction.describe() for eviction in task.evictions) or msgspec.UNSET,
        raised_memory_bytes=task.raised_memory_bytes or msgspec.UNSET,
        checkpoint=task.checkpoint.digest if task.checkpoint else msgspec.UNSET,
        checkpoint_unix_s=task.checkpoint.stored_unix_s if task.checkpoint else msgspec.UNSET,
        checkpoint_problem=task.checkpoint_problem or msgspec.UNSET,
        layout=_layout(spec, task.index, task.layout),
        grants=_grants(task, task.attempt),
        result=_result(task.result, task.former_terms, task.own_terms.get(task.attempt)),
        previous=tuple(
            to_document(
                PreviousAttemptDocument,
                attempt,
                layout=_layout(spec, task.index, attempt.layout or ()),
                grants=_grants(task, attempt.attempt),
                member_lost=attempt.attempt in task.attempts_with_lost_member or msgspec.UNSET,
                result=_result(attempt.result, task.former_terms, task.own_terms.get(attempt.attempt)),
                time_limit_s=task.previous_limits_s.get(attempt.attempt, msgspec.UNSET),
            )
            for attempt in task.previous
        ),
    )


def _layout(spec: JobSpec | None, index: int, layout: Layout) -> tuple[NodeShareDocument, ...] | msgspec.UnsetType:
    if not layout or spec is None or spec.rank_of(index):
        return msgspec.UNSET
    members = spec.member_indices(index, sum(share.containers for share in layout))
    documents = []
    for share in layout:
        amounts = _request_fields(share.request * share.containers)
        documents.append(NodeShareDocument(node=share.node, index=members[0], tasks=share.tasks, **amounts))
        members = members[share.containers :]
    return tuple(documents)


def _grants(task: TaskView, attempt: int) -> tuple[GrantDocument, ...] | msgspec.UnsetType:
    if attempt not in task.grants:
        return msgspec.UNSET
    return tuple(GrantDocument(node=node, **_request_fields(grant)) for node, grant in task.grants[attempt])


def _payer_fields(terms: FormerTerms) -> TermsDocument:
    return {"account": terms.account, "partition": terms.partition, "qos": terms.qos}


def _running_terms(task: TaskView) -> TermsDocument | None:
    if task.result is not None or not task.node:
        return None
    own = task.own_terms.get(task.attempt)
    if own is not None:
        return _payer_fields(own) | cast("TermsDocument", _request_fields(own.request))
    former = terms_at(task.former_terms, task.started_unix_s)
    return _payer_fields(former) if former is not None else None


def _waiting_terms(task: TaskView, spec: JobSpec | None) -> TermsDocument | None:
    if task.node or spec is None or spec.row_sizes is None:
        return None
    return cast("TermsDocument", _request_fields(spec.row_sizes.of_task(task.index).request))


def _result(
    result: Result | None, former: Sequence[FormerTerms], own: FormerTerms | None = None
) -> ResultDocument | None:
    if result is None:
        return None
    frozen_s = round(result.stood.sum_s, 3) if result.stood is not None else msgspec.UNSET
    requested: TermsDocument = {}
    if terms := own or terms_at(former, result.started_unix_s):
        requested |= _payer_fields(terms)
        requested |= cast("TermsDocument", _request_fields(terms.request))
    if result.last_request:
        requested["cpu_milli"], requested["memory_bytes"] = result.last_request
    mean_request = result.mean_request or msgspec.UNSET
    return to_document(
        ResultDocument,
        result,
        frozen_s=frozen_s,
        mean_request=mean_request,
        asked=requested or msgspec.UNSET,
        billing_weights=msgspec.UNSET if result.weights is None else dict(result.weights),
    )


def _request_fields(request: Resources) -> dict[str, Any]:
    extra = visible_extra(request)
    return {"cpu_milli": request.cpu_milli, "memory_bytes": request.memory_bytes, "extra": extra}


def explanation(explained: Explanation) -> ExplanationDocument:
    """Convert an explanation to its document, with a flat list of reasons."""
    position = explained.position + 1 if explained.position >= 0 else None
    start_in_s = None if explained.start_in_s is None else round(explained.start_in_s, 3)
    return to_document(
        ExplanationDocument,
        explained,
        id=explained.job,
        reasons=reasons(explained),
        position=position,
        start_in_s=start_in_s,
        tasks=[msgspec.structs.asdict(task) for task in explained.placed],
        last_failure=_failure(explained.last_failure),
        evictions=explained.evictions or msgspec.UNSET,
    )


def explained_tasks(
    document: ExplanationDocument, view: JobView, tasks: Ranges, states: Counter[State]
) -> ExplanationDocument:
    """Restrict an explanation to `tasks`. `view` has the first of them, and `states` counts all of them."""
    pending_count = states[State.PENDING]
    description = ", ".join(f"{count} {state.value}" for state, count in states.items())
    single_task = view.tasks[0] if len(view.tasks) == 1 else None
    failure = document.last_failure
    evictions = tuple(
        f"task {task_label(task.index)}: {eviction.describe()}" for task in view.tasks for eviction in task.evictions
    )
    selection_state = document.state
    if single_task is not None:
        selection_state = single_task.state
        description = f"task {task_label(single_task.index)}: {single_task.reason or single_task.state.value}"
    return msgspec.structs.replace(
        document,
        state=selection_state,
        summary=description,
        reasons=document.reasons if pending_count else [],
        pending_tasks=pending_count,
        unschedulable=document.unschedulable if pending_count else "",
        last_failure=failure if failure and ranges_contain(tasks, failure.task) else None,
        evictions=evictions or msgspec.UNSET,
        tasks=[
            {"index": task.index, "node": task.node, "state": task.state, "reason": task.reason or task.state.value}
            for task in view.tasks
            if task is not single_task
        ],
    )


def reasons(explained: Explanation) -> list[dict[str, object]]:
    """Return the reasons why a job is pending, with the same wording as its summary.

    If the whole job is kept out of the queue, only the reasons for that are returned.
    """
    entries: list[dict[str, object]] = [{"kind": reason.kind, "text": reason.text} for reason in explained.blocks]
    others: list[dict[str, object]] = [{"kind": "other-partition", "text": text} for text in explained.other_partitions]
    if entries:
        return entries + others
    if explained.quota:
        reason = explained.quota_reason or describe_quota(explained.quota)
        entries = [{"kind": "limit", "text": reason, "limit": explained.quota}]
    entries += [
        {"kind": "short", "text": shortage.describe(explained.nodes), **msgspec.structs.asdict(shortage)}
        for shortage in explained.short
    ]
    for text, count in explained.constraints:
        description = describe_excluded(count, text)
        entries.append({"kind": "constraint", "text": description, "constraint": text, "nodes": count})
    entries += [{"kind": "unfit", "text": text} for text in explained.unfit]
    for group in explained.disabled:
        kind = "unreachable" if group.why in (UNREACHABLE, STARTING) else "not-accepting"
        entries.append({"kind": kind, "text": str(group), "nodes": group.nodes, "names": group.names})
    if count := explained.making_room:
        entries.append({"kind": "preemption", "text": describe_preemption(count), "nodes": count})
    return entries + others
