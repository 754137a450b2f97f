"""The structs that define the API's JSON responses.

Numeric field names include their unit, and unknown values are null. Fields are only ever added, so that older clients
keep working.
"""

from typing import Any, NotRequired, TypedDict

import msgspec

from node.api.schema.step_documents import TaskStepsDocument
from node.security.tokens import Role
from scheduler.home.aliases import JobAlias
from scheduler.model.gpu_usage import GpuUsage
from scheduler.model.gpus import NO_NEED, GpuNeed
from scheduler.model.spec.gang import Gang, GangComponent
from scheduler.model.spec.script_component import ScriptComponent
from scheduler.model.task import Resize


class VersionDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The responding node, its version, and the authenticated caller."""

    version: str
    node: str
    cluster: str
    user: str
    role: str


class PortDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A published port. The task's `port` is reachable at `host_port` on its node."""

    protocol: str
    host_port: int
    port: int


class TermsDocument(TypedDict, total=False):
    """The parts of a job's request that differed for one attempt."""

    account: str
    partition: str
    qos: str
    cpu_milli: int
    memory_bytes: int
    extra: dict[str, int]


class ResultDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an attempt, as measured by its node. The times are 0 if the attempt never ran.

    `unhealthy` is the message of the last health check if that check caused the stop. `last_lines` holds the last
    output lines of a failed attempt. `artifacts` is the digest of the attempt's artifacts, if it has any.
    `frozen_s` is the time that was not charged because of suspension or preemption. `mean_request` has the mean
    millicores and bytes of memory of an attempt that was resized. If the job was updated after the attempt had started,
    `asked` has the attempt's own `account`, `partition` and `qos` and its `cpu_milli`, `memory_bytes` and `extra`.
    For an attempt that was resized, these amounts are its last ones. `billing_weights` has the weights at the end of
    the attempt, unless a release before 0.6 recorded it. `not_started` is true if the attempt certainly failed before
    its command started. Agents before 0.7 omit it. `system_ns` is the part of `cpu_ns` that was spent in the kernel, if
    the node has measured it. `gpu` is null for an attempt without GPUs.
    """

    exit_code: int | None
    signal: int | None
    oom_killed: bool
    timed_out: bool
    error: str | None
    memory_peak_bytes: int
    cpu_ns: int
    started_unix_s: float
    ended_unix_s: float
    unhealthy: str = ""
    last_lines: str = ""
    artifacts: str = ""
    frozen_s: float | msgspec.UnsetType = msgspec.UNSET
    mean_request: tuple[int, int] | msgspec.UnsetType = msgspec.UNSET
    billing_weights: dict[str, float] | msgspec.UnsetType = msgspec.UNSET
    asked: TermsDocument | msgspec.UnsetType = msgspec.UNSET
    not_started: bool | msgspec.UnsetType = msgspec.UNSET
    system_ns: int | None = None
    gpu: GpuUsage | None = None


class NodeShareDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks of a gang's attempt on one node, and the resources that they requested together.

    `index` is the task index of the first container on the node.
    """

    node: str
    index: int
    tasks: int
    cpu_milli: int
    memory_bytes: int
    extra: dict[str, int]


class GrantDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The resources that an attempt of an exclusive task got on a node, for which it is limited and charged."""

    node: str
    cpu_milli: int
    memory_bytes: int
    extra: dict[str, int]


class PreviousAttemptDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An earlier attempt of a task. `result` is null if no node observed its exit.

    `unconfirmed` is true if the task was in a batch on a node that failed, so it may never have started there.
    `time_limit_s` is present if the attempt's limit differs from that of the latest attempt.
    `member_lost` is true for a gang in an array if no node observed the exit of another member.
    """

    attempt: int
    node: str
    reason: str
    result: ResultDocument | None
    preempted_unix_s: float | msgspec.UnsetType = msgspec.UNSET
    unconfirmed: bool | msgspec.UnsetType = msgspec.UNSET
    member_lost: bool | msgspec.UnsetType = msgspec.UNSET
    time_limit_s: float | msgspec.UnsetType | None = msgspec.UNSET
    layout: tuple[NodeShareDocument, ...] | msgspec.UnsetType = msgspec.UNSET
    grants: tuple[GrantDocument, ...] | msgspec.UnsetType = msgspec.UNSET


class FailureDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A job's most recent failed attempt, with its reason, time (0 if unknown) and last output lines."""

    task: int
    attempt: int
    node: str
    reason: str
    unix_s: float
    exit_code: int | None
    signal: int | None
    last_lines: str


class TaskDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A task of a job. If `attempt` is 0 and `node` is empty, the task has had no attempt yet.

    - `original_job_id`: in a rerun, the ID that the element had in the first job. It remains its `SLURM_JOB_ID`.
    - `run`: with `reruns=1`, the job that has the task's newest run, if there are several runs.
    - `job_id`: the ID of an array element that has had an attempt, as in its `SLURM_JOB_ID`. Job endpoints accept this
      ID to select the task.
    - `health`: starting, healthy or unhealthy, if the task has a health check.
    - `health_reason`: the message of the last health check that counted.
    - `frozen`: whether the running task is suspended.
    - `frozen_for`: the job that the task was frozen for by preemption, or -1 if an operator has suspended it.
    - `frozen_unix_s`: the time since which that is so.
    - `frozen_times`, `frozen_s`: the number and total duration of earlier freezes by preemption or suspension.
    - `preempted_unix_s`: present if preemption is stopping the latest attempt, or has ended the task.
    - `eligible_unix_s`: the time until which an array task's own hold or dependency or the throttle delayed it.
    - `previous`: the most recent earlier attempts, oldest first.
    - `time_limit_s`: present if the task's time limit differs from the job's.
    - `asked`: the payer or the request of an unfinished task, if its row or an update makes them differ from the job's.
    - `evictions`: descriptions of the recent attempts that a node stopped for lack of a resource, if there are any.
    - `raised_memory_bytes`: the memory that `retry_memory_bytes` has given the task, if it has run out of memory.
    - `checkpoint`, `checkpoint_unix_s`: the digest and time of the checkpoint from which the task would resume.
    - `checkpoint_problem`: the reason why a running task has no newer checkpoint, if there is one.
    - `resize`: the current size of a running task that was resized.
    - `row`: the task's values by column, if the job has `rows`. Lists of jobs omit it.
    - `layout`: for rank 0 of a flexible gang or of a gang in an array, the nodes of the attempt in rank order.
    - `grants`: what an exclusive task got on its node, or a gang in an array on each of its nodes.
    """

    index: int
    run: int | msgspec.UnsetType = msgspec.UNSET
    job_id: int | msgspec.UnsetType = msgspec.UNSET
    original_job_id: int | msgspec.UnsetType = msgspec.UNSET
    state: str
    node: str = ""
    attempt: int = 0
    exit_code: int | None = None
    reason: str = ""
    addresses: tuple[str, ...] = ()
    ports: tuple[PortDocument, ...] = ()
    health: str = ""
    health_reason: str = ""
    frozen: bool = False
    frozen_for: int | None = None
    frozen_unix_s: float | msgspec.UnsetType = msgspec.UNSET
    frozen_times: int = 0
    frozen_s: float = 0.0
    started_unix_s: float = 0.0
    eligible_unix_s: float | msgspec.UnsetType = msgspec.UNSET
    preempted_unix_s: float | msgspec.UnsetType = msgspec.UNSET
    time_limit_s: float | msgspec.UnsetType | None = msgspec.UNSET
    asked: TermsDocument | msgspec.UnsetType = msgspec.UNSET
    resize: Resize | msgspec.UnsetType = msgspec.UNSET
    row: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    evictions: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    raised_memory_bytes: int | msgspec.UnsetType = msgspec.UNSET
    checkpoint: str | msgspec.UnsetType = msgspec.UNSET
    checkpoint_unix_s: float | msgspec.UnsetType = msgspec.UNSET
    checkpoint_problem: str | msgspec.UnsetType = msgspec.UNSET
    layout: tuple[NodeShareDocument, ...] | msgspec.UnsetType = msgspec.UNSET
    grants: tuple[GrantDocument, ...] | msgspec.UnsetType = msgspec.UNSET
    result: ResultDocument | None = None
    previous: tuple[PreviousAttemptDocument, ...] = ()


class AskedDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A summary of a job's submitted specification. Fields that were not requested are omitted, and times are in
    seconds.

    - `command`: the command, truncated.
    - `cpu_milli`, `memory_bytes`: the request of one task, or of the smallest row if there are `row_resources`.
    - `nodes`, `tasks_per_node`: the size of a gang.
    - `components`: the sizes of a heterogeneous gang's nodes.
    - `flexible`: the totals and ranges of a gang whose layout is chosen at its start.
    - `array`: the array expression as submitted.
    - `elements_have_ids`: whether the job IDs after this job's ID belong to its array elements.
    - `after`: the dependencies, such as afterok:1001.
    - `after_for_tasks`: each dependency's `for_tasks`, if any has them.
    - `after_any`: whether one satisfied dependency is sufficient.
    - `workflow`: an identifier that the steps of one workflow share.
    - `original_job`: the job whose ID this rerun has in Slurm's variables and file names.
    - `sync_manifest`: the digest of the upload that lists the files of `--sync`, if the job runs in such a copy.
    - `tasks` to `gid`: the properties of a batch script and its user.
    - `whole_node`: the part of a node that the job uses exclusively: `all`, `memory`, `cores` (with the requested
      memory per core) or `cores-only`.
    - `whole_node_memory_bytes_max`: the most memory that its partition gives such a job on a node.
    - `is_placeholder`: whether the script only reserves nodes for `salloc` or `srun`.
    - `submit_line`: the Slurm command line that submitted the job, if any.
    - `memory_per_cpu_bytes`, `script_tasks_per_node`: a script's memory per core and tasks per node, as submitted.
    - `tmp_bytes`: the free disk space that the job requires.
    - `switches_max`, `switches_wait_s`: the number of switches that a gang may span, and how long that rule applies.
    """

    kind: str = "batch"
    command: tuple[str, ...] = ()
    image: str = ""
    cpu_milli: int = 0
    memory_bytes: int = 0
    extra: dict[str, int] = msgspec.field(default_factory=dict)
    time_limit_s: float | None = None
    priority: int = 0
    partition: str = ""
    partitions: tuple[str, ...] = ()
    account: str = ""
    reservation: str = ""
    qos: str = ""
    begin_unix_s: float = 0
    deadline_unix_s: float = 0
    time_min_s: float = 0
    after: tuple[str, ...] = ()
    after_for_tasks: tuple[tuple[int, int] | None, ...] = ()
    after_any: bool = False
    licences: dict[str, int] = msgspec.field(default_factory=dict)
    constraints: tuple[str, ...] = ()
    nodes: int = 0
    tasks_per_node: int = 0
    components: tuple[GangComponent, ...] = ()
    flexible: Gang | None = None
    array: str = ""
    elements_have_ids: bool = False
    tasks: int = 0
    script_components: tuple[ScriptComponent, ...] = ()
    title: str = ""
    comment: str = ""
    file: str = ""
    directory: str = ""
    stdin: str = ""
    stdout: str = ""
    stderr: str = ""
    uid: int | None = None
    gid: int | None = None
    whole_node: str = ""
    whole_node_memory_bytes_max: int = 0
    submit_line: str = ""
    is_placeholder: bool = False
    memory_per_cpu_bytes: int = 0
    script_tasks_per_node: int = 0
    retry_memory_bytes: int = 0
    max_failures: int = 0
    gpu: GpuNeed = NO_NEED
    row_resources: dict[str, str] = msgspec.field(default_factory=dict)
    tmp_bytes: int = 0
    switches_max: int = 0
    switches_wait_s: int = 0
    on_lost: str = "auto"
    project: str = ""
    workflow: str = ""
    original_job: int = 0
    sync_manifest: str = ""
    artifacts: tuple[str, ...] = ()


class WaitingDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A job in the queue. See GET /v1/queue.

    `position` is 1 for the next job, and null for a blocked job. `asked` is set if the request includes `asked=1` and
    the job's home node responds. Jobs are ordered by `tier`, and then by the sum of `waiting_s`, `priority_s` and
    `share_s`, highest first. `name`, `unschedulable` and `waits_for` are set together with `asked`, and are as in the
    job list.
    """

    job: int
    home: str
    wanted: int
    priority: int
    position: int | None
    owner: str
    account: str
    waiting_s: float
    quota: str
    start_in_s: float | None
    making_room: int
    cpu_milli: int
    memory_bytes: int
    tier: int = 0
    priority_s: float = 0.0
    share_s: float = 0.0
    asked: AskedDocument | None = None
    name: str | msgspec.UnsetType = msgspec.UNSET
    waits_for: str | msgspec.UnsetType = msgspec.UNSET
    unschedulable: str | msgspec.UnsetType = msgspec.UNSET


class QueueDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The queue leader's queue: the total number of pending jobs, and the jobs that the caller may see.

    `waiting_for_capacity` omits the jobs that exceed a quota or the size of the cluster.
    """

    leader: str
    waiting: int
    waiting_for_capacity: int = 0
    jobs: list[WaitingDocument]


class JobRunDocument(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a job or step, with its own task counts. No later run has repeated or removed `current` of its tasks.

    `sync_manifest` is as in `asked`, or empty.
    """

    id: int
    name: str
    state: str
    submitted_unix_s: float
    counts: dict[str, int]
    current: int
    sync_manifest: str


class StepStateDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A step of a workflow together with its reruns. `id` is that of its newest run."""

    id: int
    name: str
    state: str
    counts: dict[str, int]


class JobDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A job as recorded by its home node, with task counts by state and up to 10,000 of the requested tasks.

    `full_command` is present if the command in `asked` is truncated. `own_constraints` is present if the job's
    partition or reservation has added some of the constraints in `asked`, and has the others.

    `runs` is present if the response covers the job's reruns, and lists all runs, oldest first. `state`, `counts` and
    `tasks` then have the newest run of each task. A workflow has `steps` instead of tasks, each after those it needs.
    """

    id: int
    name: str
    home: str
    state: str
    owner: str
    submitted_unix_s: float
    counts: dict[str, int]
    tasks: list[TaskDocument]
    priority: int = 0
    asked: AskedDocument = AskedDocument()
    last_failure: FailureDocument | None = None
    schedule: str = ""
    full_command: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    own_constraints: list[str] | msgspec.UnsetType = msgspec.UNSET
    runs: list[JobRunDocument] | msgspec.UnsetType = msgspec.UNSET
    steps: list[StepStateDocument] | msgspec.UnsetType = msgspec.UNSET


class RowSizeDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The rows of a sweep that wait with one request. `time_limit_s` is present if it differs from the job's."""

    tasks: str
    asked: TermsDocument
    time_limit_s: float | msgspec.UnsetType | None = msgspec.UNSET


class JobSummaryDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A job with its task counts by state. `frozen` and `unhealthy` tasks also count as running.

    `waits_for` is a one-word code for what prevents tasks from starting, and `why` is a short explanation.
    `why_code` is `operator-hold`, `special-exit`,
    `never-met` (a dependency), `licence`, `failed-start` or absent. `listed`
    holds the requested tasks. `untouched` holds the first and last index of the tasks that have had no attempt.
    `untried_sizes` groups those that wait by their request, if tasks are listed and the rows set their resources.
    `unschedulable` is present if the waiting tasks could not start even on idle nodes, and gives the main reason.
    `task_time_limits_s` has the limits that were set for individual pending tasks, by index.
    `qos_priority` and `billing_weights` are present if the current settings define them for the job.
    `former_billing_weights` has the weights of each partition in which its earlier attempts started.
    `dependency_states` has `satisfied`, `failed` or `pending` for each entry of `asked.after` except `singleton`.
    `why_limit` has the quota and the dimension of the limit for which the job waits.
    `nodes` lists the nodes that run its tasks, or the node on which its only task has finished.
    `cancelled_by` names the user who cancelled the job, unless that was its owner.
    `operator_holds` lists the array tasks that an operator has held individually, such as `0-24,30`.
    `imposed_constraints` has the positions in `asked.constraints` that the partition or reservation has added.
    `aliases` has the requested `ids` that select this job or one of its tasks, other than its own ID.
    `eligible_unix_s` is present if a hold, dependency or start time has delayed the job. It is 0 while it is unknown.
    `rerun_of` is the first run of a rerun. `rerun` is the newest rerun of a job that is not archived.
    `steps` is the response of GET /v1/jobs/ID/steps. It may be present if the request has `steps=1`.
    """

    id: int
    name: str
    home: str
    owner: str
    state: str
    submitted_unix_s: float
    tasks: dict[str, int]
    frozen: int = 0
    unhealthy: int = 0
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    waits_for: str = ""
    why: str = ""
    why_code: str | msgspec.UnsetType = msgspec.UNSET
    why_limit: tuple[str, str] | msgspec.UnsetType = msgspec.UNSET
    asked: AskedDocument = AskedDocument()
    listed: tuple[TaskDocument, ...] = ()
    untouched: tuple[int, int] | None = None
    untried: dict[str, str] = {}
    untried_sizes: tuple[RowSizeDocument, ...] | msgspec.UnsetType = msgspec.UNSET
    schedule: str = ""
    unschedulable: str | msgspec.UnsetType = msgspec.UNSET
    task_time_limits_s: dict[str, float | None] | msgspec.UnsetType = msgspec.UNSET
    qos_priority: int | msgspec.UnsetType = msgspec.UNSET
    billing_weights: dict[str, float] | msgspec.UnsetType = msgspec.UNSET
    former_billing_weights: dict[str, dict[str, float]] | msgspec.UnsetType = msgspec.UNSET
    dependency_states: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    cancelled_by: str | msgspec.UnsetType = msgspec.UNSET
    nodes: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    operator_holds: str | msgspec.UnsetType = msgspec.UNSET
    imposed_constraints: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    eligible_unix_s: float | msgspec.UnsetType = msgspec.UNSET
    aliases: tuple[JobAlias, ...] | msgspec.UnsetType = msgspec.UNSET
    rerun_of: int | msgspec.UnsetType = msgspec.UNSET
    rerun: int | msgspec.UnsetType = msgspec.UNSET
    steps: list[TaskStepsDocument] | msgspec.UnsetType = msgspec.UNSET


class ProblemDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An error response (RFC 9457). `detail` is a message for people.

    `type` is the stable category of the error, and `code` is its most specific stable identifier.

    `field`, `value` and `expected` are present if a value was invalid. `node` is present if another node caused the
    error. `warnings` is present if a job was rejected because it would stay pending, or if a request has
    risks. `warning_codes` then has a code for each warning ("" for none), and `consent` is the header that accepts
    the risks. `service` names the service of a project that caused the error. `limit` has the quota and the dimension
    of a limit that refused the request.
    """

    type: str
    code: str
    title: str
    status: int
    detail: str
    field: str | msgspec.UnsetType = msgspec.UNSET
    value: Any = msgspec.UNSET
    expected: str | msgspec.UnsetType = msgspec.UNSET
    # A pair. Schemathesis rejects a tuple of fixed length in a response that several routes share.
    limit: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    node: str | msgspec.UnsetType = msgspec.UNSET
    warning_subjects: list[str] | msgspec.UnsetType = msgspec.UNSET
    needs_host: bool | msgspec.UnsetType = msgspec.UNSET
    service: str | msgspec.UnsetType = msgspec.UNSET
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET
    warning_codes: list[str] | msgspec.UnsetType = msgspec.UNSET
    consent: str | msgspec.UnsetType = msgspec.UNSET


class SubmittedDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A job that was accepted and durably stored.

    `warnings` explains why the job would stay pending even on an idle cluster, and which parts of the request were not
    honoured. `warning_codes` has a code for each warning ("" for none).
    """

    id: int
    home: str
    warnings: list[str] = []
    warning_codes: list[str] = []


class SubmittedListDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The IDs of a list of accepted jobs, in submission order."""

    ids: list[int]
    home: str
    warnings: list[str] = []
    warning_codes: list[str] = []


class ForecastDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted outcome of a submission.

    `places` is the number of tasks that would start now on each node. `start_in_s` is the estimated time until there is
    enough capacity, if known. `waiting` is the length of the whole queue. `summary` and `reasons` explain the
    prediction. `never` is true if the job alone exceeds a quota, so that waiting would not help. `partition` is
    the partition that the job would join, or empty if none applies. `needs_preemption` is true if the job can start as
    early as `start_in_s` only by preempting lower-tier tasks. `expected_nodes` lists the nodes that are expected to
    have capacity for one task, or for the whole gang, at that time. `ahead` is the number of queued jobs that would
    precede the job and could use one of its nodes, or null if the queue leader does not report it. `cpu_milli` is the
    CPU that one task, or the whole gang, would hold on the predicted nodes.
    """

    places: dict[str, int]
    start_in_s: float | None
    waiting: int
    summary: str
    reasons: list[dict[str, Any]]
    unschedulable: str = ""
    never: bool = False
    partition: str = ""
    needs_preemption: bool = False
    expected_nodes: tuple[str, ...] = ()
    ahead: int | None = None
    cpu_milli: int = 0


class JobStateDocument(msgspec.Struct, frozen=True):
    """The state of a job after a request that changed it."""

    id: int
    state: str


class TasksChangedDocument(msgspec.Struct, frozen=True):
    """The number of a job's running tasks that a request affected, and the parts of it that were not honoured."""

    id: int
    tasks: int
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET
    warning_codes: list[str] | msgspec.UnsetType = msgspec.UNSET


class FrozenDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a task after a freeze or thaw request."""

    id: int
    task: int
    node: str
    frozen: bool


class SessionDocument(msgspec.Struct, frozen=True):
    """The ID of an exec session in a task."""

    session: str


class InputTakenDocument(msgspec.Struct, frozen=True):
    """The total number of input bytes that a session has accepted."""

    taken: int


class DoneDocument(msgspec.Struct, frozen=True):
    """An empty response that indicates success."""


class ExplainedTaskDocument(TypedDict):
    """A task's node, and the reason for its placement or its state. `doing` is its current setup step."""

    index: int
    node: str
    state: str
    reason: str
    doing: NotRequired[str]


class ExplanationDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An explanation of why a job is pending, or of how its tasks were placed.

    Each entry of `reasons` has one of these values for `kind`:

    - short: a resource is insufficient on some nodes.
    - constraint, not-accepting, unreachable: some nodes are excluded.
    - unfit: a node rejected the task because it temporarily lacked something.
    - hold, begin, dependency: the whole job is kept out of the queue.
    - other-partition: the causes in a further partition of the job.
    - preemption: lower tiers are being preempted for the job.

    `position` is 1 for the next job in the leader's queue, and null if the job is not queued. `start_in_s` is the time
    until the job's reservation begins, or null if it has none. `unschedulable` is the main reason why the job could not
    start even if the available nodes were idle, and is empty if it could.

    `evictions` describes recent attempts that a node stopped for lack of a resource, if there are any.

    A queued job has its `partition`, and its `place` among the `competing` jobs, which could use one of its nodes.
    """

    id: int
    state: str
    summary: str
    reasons: list[dict[str, Any]]
    pending_tasks: int
    nodes: int
    fitting: int
    position: int | None
    waiting: int
    start_in_s: float | None
    leader: str
    tasks: list[ExplainedTaskDocument]
    place: int | msgspec.UnsetType = msgspec.UNSET
    competing: int | msgspec.UnsetType = msgspec.UNSET
    partition: str | msgspec.UnsetType = msgspec.UNSET
    evictions: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    last_failure: FailureDocument | None = None
    schedule: str = ""
    unschedulable: str = ""


class EventDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A cluster event. `kind` is for programs and `text` is for people. Fields that do not apply are omitted.

    - `source`: the node that recorded the event.
    - `node`: the node that the event is about.
    - `tasks`: the affected task indices, such as `0-24,30`.
    - `state`: the job's final state, in the event that finished the job.
    - `by`: the user who requested the change.
    """

    id: str
    unix_s: float
    kind: str
    text: str
    source: str
    node: str = ""
    job: int | None = None
    tasks: str = ""
    attempt: int | None = None
    exit_code: int | None = None
    state: str = ""
    owner: str = ""
    service: str = ""
    by: str = ""


class SiteIncidentDocument(msgspec.Struct, frozen=True):
    """A kill, a move, a restart in place of a thaw, or a process limit that was reached."""

    unix_s: float
    text: str


class SiteStatisticsDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A site's limits, memory use and latest incidents. A limit of 0 means none.

    `request_bytes` and `memory_bytes` are 0 while the site has no container. `kills` counts the containers that lost a
    process for lack of memory.
    """

    memory_limit_bytes: int
    cpu_limit_milli: int
    pids_max: int
    request_bytes: int
    memory_bytes: int
    peak_bytes: int
    kills: int
    moves: int
    incidents: list[SiteIncidentDocument]


class SiteDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A site. While it is awake, `node`, `address` and `port` locate it. A frozen site has only a `node`.

    Otherwise `reason` explains why not, and `retry_s` is the retry delay. `update_failed` is true if the site keeps its
    container because the latest update or restart failed.
    """

    key: str
    owner: str
    phase: str
    hosts: list[str]
    application: str
    next_application: str
    keeper: str
    job: int | None
    node: str
    address: str
    port: int
    weight: int
    reason: str
    retry_s: float
    idle_for_s: float
    open: int
    update_failed: bool = False
    statistics: SiteStatisticsDocument | None = None


class InstanceDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An instance of a service, which is the task identified by `job` and `index`.

    - `ready`: whether the instance receives requests.
    - `reason`: why it is not ready.
    - `action`: in a deployment plan, one of keep, replace or stop.
    - `unhealthy`: whether it has failed its health checks but is still running.
    - `paused`: whether its processes are frozen.
    """

    job: int
    index: int
    node: str
    state: str
    version: int
    ready: bool
    addresses: list[str]
    reason: str
    action: str = ""
    unhealthy: bool = False
    paused: bool = False


class ServiceDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A service.

    - `state`: healthy, updating, degraded or failed.
    - `status`, `readiness`, `reason`: the state, the number of instances and the cause of any trouble, for people.
    - `serving`, `ready`: the number of ready instances of all versions, at most `replicas`, and of `version`.
    - `previous_version`: the default target of a rollback, or 0 if there is none.
    - `version`: the current version, or 0 if the first version never became healthy.
    - `address`: the stable address that the service's name resolves to. It is empty if containers have no private
      network.
    - `doing`: the current activity, or what the service is waiting for.
    - `failed_version`, `failed_reason`: the last failed deployment and its cause.
    - `leaving`: the number of instances that are stopping.
    - `volumes`: the user volumes that the service mounts.
    - `project`: the Compose project that the service belongs to, or an empty string.
    - `stopped_replicas`: the number of instances that a stopped service had. It is absent while the service runs.
    - `unconfirmed`: the number of instances on unreachable nodes that still get the requests, if there are any.
    - `final_failure`: the failure of an instance that `no_restart` left stopped, if there is one.
    - `monitoring`: present until the current version is proved. It is `awaited` if the deployment lasts until then,
      and otherwise `background`.
    - `update_failure`: why the current version has failed, if it was not rolled back and has not been proved since.
    - `definition`: the body that deploys the current version. It is present when one service is read without `wait_s`.
    - `stop_first_versions`: the versions for which a rollback, or a restart for `version`, stops each instance before
      its replacement starts, even if there is capacity for both. It is present with `definition`.
    - `starts`, `changes`: in a deployment plan, the number of additional instances and the fields that differ.
    - `would_fail`: in a deployment plan, the reason why the deployment would fail. It is absent if none is known.
    - `pins`: in a deployment plan, the resolved registry tags as NAME:TAG@DIGEST, separated by semicolons.
    - `warnings`: possible mistakes in the deployment or in the placement of its instances.
    - `warning_codes`: in the response to a deployment, a code for each warning ("" for none).
    """

    name: str
    owner: str
    version: int
    state: str
    replicas: int
    ready: int
    serving: int = 0
    status: str = ""
    readiness: str = ""
    reason: str = ""
    previous_version: int = 0
    doing: str
    image: str
    command: list[str]
    publish: list[str]
    address: str
    at_once: int
    versions: list[int]
    failed_version: int | None
    failed_reason: str
    keeper: str
    volumes: list[str] = []
    project: str = ""
    revision: int
    leaving: int
    instances: list[InstanceDocument]
    starts: int = 0
    changes: list[str] = []
    stopped_replicas: int | msgspec.UnsetType = msgspec.UNSET
    unconfirmed: int | msgspec.UnsetType = msgspec.UNSET
    final_failure: str | msgspec.UnsetType = msgspec.UNSET
    monitoring: str | msgspec.UnsetType = msgspec.UNSET
    update_failure: str | msgspec.UnsetType = msgspec.UNSET
    definition: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET
    stop_first_versions: list[int] | msgspec.UnsetType = msgspec.UNSET
    pins: str | msgspec.UnsetType = msgspec.UNSET
    would_fail: str | msgspec.UnsetType = msgspec.UNSET
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET
    warning_codes: list[str] | msgspec.UnsetType = msgspec.UNSET


class ServiceVersionDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A stored version of a service.

    - `outcome`: healthy if all its instances have been ready, failed if its rollout or its monitoring has failed, and
      otherwise unproven.
    - `definition`: the body that deploys it, with the service's current `replicas` and `at_once`.
    """

    number: int
    current: bool
    outcome: str
    image_digest: str
    definition: dict[str, Any]


class TokenDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata of a token that is in use. The token itself is not included."""

    id: str
    name: str
    role: Role
    issued_unix_s: int
    expires_unix_s: int


class SettingNameDocument(msgspec.Struct, frozen=True):
    """The kind and name of a removed setting."""

    kind: str
    name: str
