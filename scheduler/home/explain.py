"""Explain why a job is waiting, or where and why it was placed, based on this node's cluster view.

Every pending task has a reason. The explanation covers insufficient resources (by amount and node count), the
constraints that exclude nodes, the nodes that accept no tasks, and the job's position in the queue.
"""

from collections import Counter
from collections.abc import Callable
from itertools import islice
from math import inf

import msgspec

from scheduler.core.clock import format_time
from scheduler.home.dependencies import rerun_hint
from scheduler.home.explain_layouts import describe_missing_slots
from scheduler.home.job_constraints import next_task_constraints
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.home.topology_waits import relaxed_spec
from scheduler.home.unfit_nodes import describe_unfit, exclude_unfit_nodes
from scheduler.model.allocated import component_requests
from scheduler.model.condition import NO_CONDITION, NODE_PRESSURE, SUSPENDED, Condition, FreezeTotals
from scheduler.model.evictions import describe_evictions
from scheduler.model.formatting import format_count
from scheduler.model.job import JobRecord, PendingReason, State
from scheduler.model.job_warning import WarningCode
from scheduler.model.layout import task_label
from scheduler.model.reasons import for_job
from scheduler.model.resources import GPU_MEMORY, GPU_SHARE, format_amount
from scheduler.model.schedule import parse_run_key
from scheduler.model.task import Failure
from scheduler.placement.affinity import address_constraints, affinity_constraints
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.components import assign_nodes, members_in
from scheduler.placement.diagnosis import (
    ASLEEP,
    EMPTY_DIAGNOSIS,
    NO_RESERVED_NODES,
    WAKING,
    Diagnosis,
    DiagnosisCache,
    DisabledNodes,
    ExhaustedDimension,
    ReservedNodeMap,
)
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.flexible import search_in
from scheduler.placement.node import Node
from scheduler.placement.requirements import describe_missing, failover_host, requirements
from scheduler.placement.topology import rule_in, topology_constraints
from scheduler.settings.imposed_constraints import named_exclusions
from scheduler.settings.job_limits import describe_exceeded_quotas
from scheduler.settings.quota_texts import describe_limit
from scheduler.settings.quotas import HELD, UNKNOWN_USAGE
from scheduler.settings.store import ClusterSettings

TASKS_SHOWN = 100


class PlacedTask(msgspec.Struct, frozen=True):
    """The node of a task and the reason for its placement.

    `doing` is the current setup step, such as pulling the image.
    """

    index: int
    node: str
    state: State
    reason: str
    doing: str = ""


class Explanation(msgspec.Struct, frozen=True):
    """The explanation of a job's status. `summary` is one line for users, and the other fields are its parts.

    Counts refer to nodes unless the field name mentions tasks.
    """

    job: int
    state: State
    summary: str
    pending_tasks: int
    nodes: int
    fitting: int
    short: tuple[ExhaustedDimension, ...] = ()
    constraints: tuple[tuple[str, int], ...] = ()
    leader: str = ""
    position: int = -1
    """The job's position in the queue, where 0 is the head. It is -1 if unknown or not queued."""
    waiting: int = 0
    placed: tuple[PlacedTask, ...] = ()
    blocks: tuple[PendingReason, ...] = ()
    """The reasons that keep the whole job out of the queue."""
    quota: str = ""
    making_room: int = 0
    """The number of nodes on which lower-tier tasks are being preempted for the job."""
    start_in_s: float | None = None
    """The time until the job's reservation starts, or None if it has no reservation."""
    disabled: tuple[DisabledNodes, ...] = ()
    """The nodes that accept no tasks at all."""
    unfit: tuple[str, ...] = ()
    """The reasons why nodes failed to run the job."""
    last_failure: Failure | None = None
    """The most recent failure, unless the job succeeded in the end."""
    evictions: tuple[str, ...] = ()
    schedule: str = ""
    unschedulable: str = ""
    """The main reason why the job could not start even if the available nodes were idle, or "" if it could."""
    quota_reason: str = ""
    """The reason why `quota` blocks the job."""
    causes: str = ""
    """The part of `summary` that states why tasks are waiting, or "" if the summary has no such part."""
    other_partitions: tuple[str, ...] = ()
    """The causes in each of the job's other partitions. The counts above describe only its current one."""

    @property
    def fits_no_node(self) -> bool:
        """Whether every node is too small for a task or excluded by a constraint, which fails a deployment."""
        too_small = max((dimension.never for dimension in self.short), default=0)
        return 0 < self.nodes <= too_small + sum(count for _, count in self.constraints)


DescribeUnavailable = Callable[[Job, str, float], str]
"""Describes why a node is unavailable and what will happen to the job's tasks on it.

Returns "" for an available node.
"""


def explain(
    job: Job,
    diagnoses: DiagnosisCache,
    position: int,
    waiting: int,
    now: float = inf,
    describe_unavailable: DescribeUnavailable = lambda _job, _node, _now: "",
    settings: ClusterSettings | None = None,
    reserved: ReservedNodeMap = NO_RESERVED_NODES,
    *,
    names_leader: bool = True,
) -> Explanation:
    """Explain why one of this home's jobs is waiting, or where its tasks were placed.

    `position` is the job's position in the queue, and `waiting` is the queue's length. `reserved` lists the nodes that
    are reserved for other users.
    """
    view = diagnoses.view
    unfit = describe_unfit(job, now) if job.waiting else []
    own_reasons = () if job.pending_reasons or unfit else self_imposed_reasons(job)
    diagnosis = EMPTY_DIAGNOSIS if job.finished or own_reasons else diagnose_job(job, diagnoses, reserved)
    unfinished = list(islice(job.live, TASKS_SHOWN))
    placed = tuple(_placed(job, index) for index in unfinished)
    pending = job.waiting
    quota_reasons = _quota_reasons(job, settings) if pending else []
    unschedulable = _describe_unschedulable(job, diagnosis, diagnoses) if pending and not unfit else ""
    if unschedulable and reserved:  # A reservation only delays the job.
        unschedulable = main_unschedulable_reason(job, diagnoses)
    causes: list[str] = []
    if pending:
        causes = [reason.text for reason in job.pending_reasons or own_reasons]
        if not causes:
            # The leader sets aside jobs that fit on no node, so an earlier queue position is no longer valid.
            valid_position = position if diagnosis.able and not unschedulable else -1
            queue_text = _position(valid_position, waiting, _describe_leader(view)) if names_leader else []
            node_causes = _node_causes(job, diagnosis, view, reserved)
            causes = _home_fault(view) or [*quota_reasons, *unfit, *node_causes, *queue_text]
        summary = f"{format_count(pending, 'task')} waiting: {'; '.join(causes)}"
    else:
        summary = _describe_placement(job, view, lambda node: describe_unavailable(job, node, now))
    queued = pending > 0 and job.placeable > 0 and not job.pending_reasons
    start_in_s = None
    if queued and job.queue_status.start_s < inf:
        start_in_s = max(0.0, job.queue_status.start_s - now)
    return Explanation(
        job=job.id,
        state=job.state,
        summary=summary,
        causes="; ".join(causes),
        schedule=parse_run_key(job.record.key)[0],
        pending_tasks=pending,
        nodes=diagnosis.nodes,
        fitting=diagnosis.fitting,
        short=diagnosis.exhausted(),
        constraints=_excluded(job, diagnosis),
        blocks=(job.pending_reasons or own_reasons) if pending else (),
        quota=job.queue_status.quota if pending else "",
        leader=view.leader,
        position=position,
        waiting=waiting,
        placed=placed,
        making_room=job.queue_status.preempting_nodes if queued else 0,
        start_in_s=start_in_s,
        disabled=diagnosis.disabled(),
        unfit=tuple(unfit),
        last_failure=last_failure(job),
        evictions=describe_evictions(job.tasks.items()),
        unschedulable=unschedulable,
        quota_reason=quota_reasons[0] if quota_reasons else "",
    )


def _node_causes(job: Job, diagnosis: Diagnosis, view: ClusterView, reserved: ReservedNodeMap) -> list[str]:
    """Return the reasons why the nodes cannot run a waiting job now."""
    components = _describe_components(job, view, reserved, when_idle=False)
    if components and diagnosis.able:
        return [components, *(str(group) for group in diagnosis.disabled() if group.why in (ASLEEP, WAKING))]
    return describe_causes(job, diagnosis)


def explain_from_ledger(job: Job, home: str) -> Explanation:
    """Explain a job from a copy of its home's ledger, which has no information about the nodes or the queue."""
    blocks = job.pending_reasons if job.waiting else ()
    causes = "; ".join([*(reason.text for reason in blocks), f"its home node, {home}, is not responding"])
    nodes = sorted({job.tasks[index].node for index in job.live})
    if job.waiting:
        summary = f"{format_count(job.waiting, 'task')} waiting: {causes}"
    elif nodes:
        summary = f"all tasks are placed on {', '.join(nodes)}; {causes}"
    else:
        summary = causes
    return Explanation(
        job=job.id,
        state=job.state,
        summary=summary,
        causes=causes if job.waiting else "",
        schedule=parse_run_key(job.record.key)[0],
        pending_tasks=job.waiting,
        nodes=0,
        fitting=0,
        blocks=blocks,
        placed=tuple(_placed(job, index) for index in islice(job.live, TASKS_SHOWN)),
        last_failure=last_failure(job),
        evictions=describe_evictions(job.tasks.items()),
    )


def _quota_reasons(job: Job, settings: ClusterSettings | None) -> list[str]:
    """Describe the quotas that the job alone exceeds, or else the quota that other jobs have exhausted."""
    quota = job.queue_status.quota
    total = job.exclusive_demand.total
    if settings is not None:
        exceeded = list(describe_exceeded_quotas(settings, job.record.owner, job.spec, total))
        if exceeded:
            return exceeded
    if violation := job.exclusive_demand.partition_limit:
        return [violation.text]
    if not quota:
        return []
    if job.queue_status.quota_dimension == UNKNOWN_USAGE:
        return [f"the usage of {quota.replace('/', ' ', 1)} is unknown until an unreachable node returns or fails over"]
    if job.queue_status.quota_dimension == HELD:
        return [f"the free units of {quota.replace('/', ' ', 1)} are held for a job that is ahead in the queue"]
    if settings is not None:
        limit = describe_limit(settings, quota, job.queue_status.quota_dimension)
    else:
        limit = ""
    return [describe_quota(quota) + (f" (limit: {limit})" if limit else "")]


def last_failure(job: Job) -> Failure | None:
    """Return a job's most recent failure, or None if the job succeeded despite it."""
    return None if job.state is State.SUCCEEDED else job.last_failure


def self_imposed_reasons(job: Job) -> tuple[PendingReason, ...]:
    """Return why a job's tasks are waiting if the cause is the job itself rather than the nodes, or else ().

    Examples are held tasks, an array's concurrency limit and a retry backoff.
    """
    if job.finished or job.placeable or not job.waiting:
        return ()
    if job.held_waiting == job.waiting:
        text = f"the tasks are held individually (run `fofoca job release {job.id}` to release them)"
        return (PendingReason("hold", text),)
    if job.oversized and job.waiting_sizes and not job.placeable_sizes:
        return job.oversized[next(iter(job.waiting_sizes)).number]
    throttle = job.spec.array.throttle if job.spec.array else 0
    if throttle and job.slots >= throttle:
        noun = "tasks" if throttle > 1 else "task"
        return (PendingReason("throttle", f"the array is limited to {throttle} running {noun} at a time"),)
    if job.ranges:
        nodes = ", ".join(sorted({bound.node for bound in job.ranges.values()}))
        return (PendingReason("turn", f"the tasks are assigned to {nodes}, where they run one after another"),)
    if job.waits_per_task and not job.awaits_rerun and _counterparts_have_finished(job):
        text = f"a dependency can never be satisfied: the same tasks of job {_corresponding(job)} did not succeed"
        return (PendingReason("dependency", text + rerun_hint(_corresponding(job)), WarningCode.NEVER_MET),)
    if job.waits_per_task and job.spec.queueing.corresponding is None and job.never_released:
        return (PendingReason("dependency", "the remaining tasks are waiting for their own dependencies"),)
    if job.spec.queueing.corresponding is not None:
        text = f"each task is waiting for the task with the same index of job {_corresponding(job)}"
        return (PendingReason("dependency", text),)
    return (PendingReason("pause", "backing off before the next attempt"),)


def diagnose_job(
    job: Job, diagnoses: DiagnosisCache, reserved: ReservedNodeMap, *, when_idle: bool = False
) -> Diagnosis:
    """Diagnose the placement of one task, or of a gang's tasks for one node."""
    amount = job.next_spec.node_request
    constraints = next_task_constraints(job, requirements(job.spec), diagnoses.view)
    if when_idle:
        constraints = tuple(rule for rule in constraints if rule not in address_constraints(job.spec))
    return diagnoses.diagnose(amount, constraints, reserved)


def unschedulable_reasons(
    job: Job, diagnoses: DiagnosisCache, reserved: ReservedNodeMap = NO_RESERVED_NODES
) -> list[str]:
    """Return the reasons why a job could not start even if the cluster were idle. The list is empty if it could."""
    job = _after_topology_wait(job) or job
    diagnosis = diagnose_job(job, diagnoses, reserved, when_idle=True)
    needed = job.spec.gang.nodes if job.spec.gang is not None else 1
    if diagnosis.able < needed:
        return describe_causes(job, diagnosis)
    if reason := _describe_components(job, diagnoses.view, reserved, when_idle=True):
        return [reason]
    return []


def main_unschedulable_reason(job: Job, diagnoses: DiagnosisCache) -> str:
    """Return the main reason why a job could not start even if the available nodes were idle, or "" if it could."""
    return _describe_unschedulable(job, diagnose_job(job, diagnoses, NO_RESERVED_NODES, when_idle=True), diagnoses)


def _after_topology_wait(job: Job) -> Job | None:
    """Return an unplaced copy of a job whose topology rule has expired, or None if it has no rule that expires."""
    spec = relaxed_spec(job.spec)
    if spec is None:
        return None
    return Job(JobRecord(job.id, job.record.owner, spec, job.record.submitted_unix_s), 0.0)


def _permitted_nodes(job: Job, view: ClusterView, reserved: ReservedNodeMap) -> list[Node]:
    required = requirements(job.spec)
    nodes = (node for node in view.nodes() if node.is_plannable and node.name not in reserved)
    return [node for node in nodes if first_unmet(required, node.labels) is None]


def _describe_components(job: Job, view: ClusterView, reserved: ReservedNodeMap, *, when_idle: bool) -> str:
    """Describe why a heterogeneous or flexible gang does not fit now, or on idle nodes. Return "" otherwise."""
    gang = job.spec.gang
    if gang is None or not (gang.components or gang.is_flexible):
        return ""
    required = requirements(job.spec)
    if not job.exclusive_demand.exceeds_quota:
        required = next_task_constraints(job, required, view)
    nodes = [node for node in _permitted_nodes(job, view, reserved) if when_idle or node.usable]
    if search := search_in(required):
        return describe_missing_slots(search, nodes, job.exclusive_demand.partition_limit, when_idle=when_idle)
    if assign_nodes(
        members_in(required), nodes, lambda size, node: fits(size, node.largest if when_idle else node.free)
    ):
        return ""
    sizes = []
    for count, request in component_requests(job.spec):
        amounts = []
        for name, amount in request.items():
            if amount:
                suffix = "" if name == "cpu" else f" {name}"
                amounts.append(format_amount(name, amount) + suffix)
        sizes.append(f"{format_count(count, 'node')} with {', '.join(amounts)}")
    lack = "the cluster has too few such nodes" if when_idle else "too few such nodes are free"
    return f"the components need {' and '.join(sizes)}, but {lack}"


def _describe_unschedulable(job: Job, diagnosis: Diagnosis, diagnoses: DiagnosisCache) -> str:
    """Return the main reason why no node is suitable for a job, or "" if waiting can be enough."""
    if relaxed := _after_topology_wait(job):
        return main_unschedulable_reason(relaxed, diagnoses)
    gang = job.spec.gang
    needed = gang.nodes if gang is not None else 1
    disabled = sum(group.nodes for group in diagnosis.disabled() if group.why not in (ASLEEP, WAKING))
    excluded = sum(diagnosis.excluded.values())
    candidates = diagnosis.nodes - disabled - excluded
    if diagnosis.able >= needed:
        return _describe_components(job, diagnoses.view, NO_RESERVED_NODES, when_idle=True)
    if diagnosis.nodes == disabled:
        for dimension, shortfalls in diagnosis.too_small.items():
            if len(shortfalls) == diagnosis.nodes:
                largest = max(shortage.free for shortage in shortfalls)
                return _describe_oversized(job, dimension, shortfalls[0].need, largest, "node")
        return ""
    if diagnosis.able:
        suffix = " now" if disabled else ""
        return f"the job needs {_describe_needed_nodes(job)}, and only {diagnosis.able} can run it{suffix}"
    noun = "available node" if disabled else "node"
    queueing = job.spec.queueing
    in_partition = (
        f" in partition {queueing.partition}" if queueing.inherited and queueing.inherited.constraints else ""
    )
    if not candidates:
        # Constraints on the location of other tasks can become true without a change to the nodes.
        affinity = affinity_constraints(job.spec)
        permanent_causes = {
            describe_missing(constraint) for constraint in requirements(job.spec) if constraint not in affinity
        }
        if diagnosis.excluded.keys() <= permanent_causes:
            return f"no {noun}{in_partition} meets the job's requirements"
        return ""
    if diagnosis.large_enough:  # Only the topology rule excludes these nodes.
        return f"the job needs {_describe_needed_nodes(job)}, and no such set of nodes can run it"
    exhausted = diagnosis.exhausted()[0]
    if exhausted.never < candidates:
        return f"no {noun}{in_partition} has enough of all the requested resources"
    if excluded:
        noun = f"eligible node{in_partition}"
    text = _describe_oversized(job, exhausted.dimension, exhausted.need, diagnosis.largest[exhausted.dimension], noun)
    return text + diagnosis.suggest_type(exhausted.dimension)


def _describe_oversized(job: Job, dimension: str, need: int, largest: int, noun: str) -> str:
    """Compare a request with the largest node. `noun` describes the nodes that were compared."""
    requested = format_amount(dimension, need)
    available = format_amount(dimension, largest).split()[0]
    if dimension in (GPU_MEMORY, GPU_SHARE):
        if not largest:
            return f"no {noun} has a GPU {'that this job can share' if job.spec.has_gpu_part else 'of a known size'}"
        return f"the job requests {requested} on one GPU, and the largest suitable GPU of any {noun} has {available}"
    unit = {"cpu": "", "memory": " of memory"}.get(dimension, f" {dimension}")
    per_node = " per node" if job.spec.gang is not None else ""
    return f"the job requests {requested}{unit}{per_node}, and the largest {noun} has {available}"


def _excluded(job: Job, diagnosis: Diagnosis) -> tuple[tuple[str, int], ...]:
    """Return (constraint description, node count) for each constraint that excludes nodes for a job.

    The exclusion of nodes that recently failed to run the job is omitted, because those are listed by name.
    """
    unfit = {describe_missing(constraint) for constraint in exclude_unfit_nodes(job)}
    names = named_exclusions(job.spec)
    counts = Counter[str]()
    for text, count in diagnosis.excluded.items():
        if text not in unfit:
            counts[names.get(text, text)] += count
    return tuple(sorted(counts.items()))


def _placed(job: Job, index: int) -> PlacedTask:
    record = job.tasks[index]
    condition = job.conditions.get(index, NO_CONDITION)
    detail = describe_condition(condition)
    reason = f"{record.reason}; {detail}" if detail else record.reason
    return PlacedTask(index, record.node, record.state, reason, condition.activity)


def _describe_placement(job: Job, view: ClusterView, describe_unavailable: Callable[[str], str]) -> str:
    """Describe where the tasks of a fully placed job are, and which of those nodes are not responding."""
    if job.finished:
        is_stopped = job.has_too_many_failures and job.record.why_cancelled
        stop = f"; its remaining tasks were {job.record.why_cancelled}" if is_stopped else ""
        return f"the job has finished: {job.state.value}{_describe_first_failure(job)}{stop}"
    live = [job.tasks[index] for index in job.live]
    nodes = sorted({task.node for task in live})
    if not nodes:
        return "all tasks have finished"
    reasons = {node: describe_unavailable(node) for node in nodes}
    unavailable = [f"{node} {reason}" for node, reason in reasons.items() if reason]
    requested = sorted({task.node for task in live if phase_of(task) is Phase.REQUESTED})
    silent = [
        f"{node} has not responded yet{_fault_suffix(view, node)}"
        for node in requested
        if view.alive(node) and not describe_unavailable(node)
    ]
    return "; ".join([f"all tasks are placed on {', '.join(nodes)}{_describe_frozen(job)}", *unavailable, *silent])


def _home_fault(view: ClusterView) -> list[str]:
    """Return a reason if clock skew prevents this home from contacting other nodes."""
    me = view.get(view.me)
    clock_is_skewed = me is not None and me.report is not None and me.report.clock_off_s
    if not clock_is_skewed:
        return []
    return [f"its home node, {view.me}, cannot contact other nodes{_fault_suffix(view, view.me)}"]


def _fault_suffix(view: ClusterView, name: str) -> str:
    node = view.get(name)
    if node is not None and node.report is not None and node.report.trouble:
        return f": {node.report.trouble}"
    return ""


def _describe_frozen(job: Job) -> str:
    """Describe how many tasks are frozen by preemption, with the cause for one of them."""
    frozen = [condition for condition in job.conditions.values() if condition.frozen_for is not None]
    if not frozen:
        return ""
    return f"; {len(frozen)} of them cannot run now: {describe_condition(frozen[0])}"


def _describe_first_failure(job: Job) -> str:
    """Describe the first task that failed or was lost, and the number of such tasks if there are several."""
    failed_tasks = (
        (index, record) for index, record in job.unpacked.items() if record.state in (State.FAILED, State.LOST)
    )
    index, record = next(failed_tasks, (0, None))
    further_count = sum(1 for _ in failed_tasks)
    total = f"{further_count + 1} tasks failed, including " if further_count else ""
    if record is None:
        return ""
    return f"; {total}task {task_label(index)} on {record.node}: {record.reason}"


def describe_causes(job: Job, diagnosis: Diagnosis) -> list[str]:
    """List the reasons why nodes cannot accept a task, and any other reasons why it is not placed."""
    causes = [
        short.describe(diagnosis.nodes) + diagnosis.suggest_type(short.dimension) for short in diagnosis.exhausted()
    ]
    if diagnosis.with_foreign_gpus:
        causes.append("a GPU of other jobs has space, but sharing it needs share_gpus=true in both partitions")
    if headroom := diagnosis.describe_headroom():
        causes.append(headroom)
    causes += [describe_excluded(count, text) for text, count in _excluded(job, diagnosis)]
    causes += map(str, diagnosis.disabled())
    if oversized := job.exclusive_demand.oversized_nodes:
        cause = "its share of their GPUs" if job.spec.has_gpu_part else "using them exclusively"
        causes.append(describe_excluded(len(oversized), f"{cause} would exceed a limit"))
    if job.spec.gang is not None and job.spec.gang.including and diagnosis.large_enough and not diagnosis.able:
        causes.append(f"the job needs {_describe_needed_nodes(job)} at once, but a named node cannot run its tasks")
    elif job.spec.gang is not None and diagnosis.fitting < job.spec.gang.nodes:
        needed = f"the job needs {_describe_needed_nodes(job)} at once"
        if diagnosis.able < job.spec.gang.nodes:
            causes.append(f"{needed}, but only {diagnosis.able} could run its tasks")
        else:
            causes.append(f"{needed}, but only {diagnosis.fitting} can fit its tasks now")
    if job.queue_status.preempting_nodes:
        causes.append(describe_preemption(job.queue_status.preempting_nodes))
    if own_reasons := self_imposed_reasons(job):
        causes += [reason.text for reason in own_reasons]
    elif diagnosis.fitting >= (job.spec.gang.nodes if job.spec.gang is not None else 1):
        free = f"capacity is free on {format_count(diagnosis.fitting, 'node')} now"
        if job.queue_status.position > 0 and not job.queue_status.quota:
            free += ", but it is reserved for jobs ahead in the queue"
        causes.append(free)
    return causes


def _describe_needed_nodes(job: Job) -> str:
    gang = job.spec.gang
    count = format_count(gang.nodes if gang else 1, "node")
    rule = rule_in(topology_constraints(gang))
    return f"{count} {rule.describe()}" if rule.is_mandatory else count


def _counterparts_have_finished(job: Job) -> bool:
    """Return whether the job of an `aftercorr` dependency has finished, so that it releases no further tasks."""
    after = job.spec.queueing.after
    dependency = job.spec.queueing.corresponding
    return dependency is not None and bool(job.never_released) and after.index(dependency) in job.record.settled


def _corresponding(job: Job) -> int:
    dependency = job.spec.queueing.corresponding
    return dependency.job if dependency is not None else 0


def describe_excluded(count: int, constraint: str) -> str:
    return f"{format_count(count, 'node')} excluded: {constraint}"


def describe_quota(quota: str) -> str:
    return f"the quota of {quota.replace('/', ' ', 1)} is exhausted"


def describe_preemption(count: int) -> str:
    return f"preempting lower-tier tasks on {format_count(count, 'node')}"


def _describe_leader(view: ClusterView) -> str:
    node = view.get(view.leader)
    host = failover_host(node.report) if node is not None else ""
    if not host:
        return view.leader
    return f"{view.leader} (running on the failover node {host})"


def _position(position: int, waiting: int, leader: str) -> list[str]:
    if position >= 0:
        return [f"position {position + 1} of {max(waiting, position + 1)} in the queue of leader {leader}"]
    return [f"the queue leader is {leader}"]


def describe_condition(condition: Condition) -> str:
    """Describe a task's freeze by preemption, its setup activity, or its killed processes and freezes, or return ""."""
    if condition.frozen_for is not None:
        since = format_time(condition.frozen_for.since_unix_s)
        causes = {NODE_PRESSURE: "frozen because its node is overloaded", SUSPENDED: "suspended by an operator"}
        cause = causes.get(condition.frozen_for.job, f"frozen {for_job(condition.frozen_for.job)} by preemption")
        current_freeze = f"{cause} since {since}"
        return "; previously ".join(filter(None, (current_freeze, describe_freezes(condition.freeze_totals))))
    kills = f"out of memory: the kernel killed {condition.oom_kills} of its processes" if condition.oom_kills else ""
    idle = condition.idleness.describe() if condition.idleness else ""
    return condition.activity or "; ".join(filter(None, (kills, idle, describe_freezes(condition.freeze_totals))))


def describe_freezes(totals: FreezeTotals | None) -> str:
    """Describe the number and total duration of a task's freezes, or return "" if there were none."""
    if totals is None:
        return ""
    return f"suspended {format_count(totals.times, 'time')}, for {totals.sum_s:.0f} s in total"
