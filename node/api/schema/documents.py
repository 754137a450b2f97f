"""What is shown of nodes, jobs and images: the API's JSON is exactly these structs.

Numbers keep their units; what is unknown is null. Fields are only ever added, so that older clients go on working.
"""

from __future__ import annotations

from typing import Any

import msgspec

from node.base.security.tokens import Role


class Amounts(msgspec.Struct, frozen=True, omit_defaults=True):
    """Resources as users see them; `extra` where there are others."""

    cpu_milli: int
    memory_bytes: int
    extra: dict[str, int] = {}


class Ratios(msgspec.Struct, frozen=True):
    """A ratio for each resource, such as committed / allocatable."""

    cpu: float
    memory: float


class NodeReservationDocument(msgspec.Struct, frozen=True, kw_only=True):
    """For whom and when a node is kept, or is going to be."""

    name: str
    start_unix_s: float
    end_unix_s: float


class NodeDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A node as this one knows it. `state`: alive, suspect, down, failed or left.

    `trouble`: what it can't do just now, in words; if that is everything, it is not `accepting` either. `closed_for`:
    why an operator wants that. `orphans`: how many tasks run there whose home lost them, by home. `peak`: what its
    tasks are expected to want together at worst, and `sure` from 0 to 1 how well the node knows; null where it does not
    say. `learns`: for which resources it learns what is permitted. `pressure`: in which share of the last ten seconds
    something waited for cpu, memory and io. `reservations`: those that are not over, the next one first.
    `stand_in`: the node that carries on the jobs of one that has failed.
    """

    name: str
    number: int | None
    state: str
    capacity: Amounts
    allocatable: Amounts
    committed: Amounts
    used: Amounts
    overcommit: Ratios
    permitted: Ratios
    containers: int
    labels: dict[str, str]
    leader: bool
    address: str
    accepting: bool
    draining: bool = False
    trouble: str = ""
    closed_for: str = ""
    closed_by: str = ""
    closed_unix_s: int = 0
    orphans: dict[str, int] = {}
    peak: Amounts | None = None
    sure: float = 0.0
    learns: list[str] = []
    pressure: dict[str, float] = {}
    reservations: tuple[NodeReservationDocument, ...] = ()
    stand_in: str = ""


class NodeOrderDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a node takes tasks after an order, and whether it is being emptied."""

    node: str
    accepting: bool
    draining: bool = False


class MemberDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A member as one node's gossip sees it; `since_s`: for how long it has been in its state."""

    name: str
    state: str
    host: str = ""
    port: int = 0
    incarnation: int = 0
    boot_epoch: int = 0
    since_s: float = 0.0


class VersionDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Which node answers, and which user it takes the caller for."""

    version: str
    node: str
    cluster: str
    user: str
    role: str


class PortDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A published port: `port` of the task is reached at `host_port` of its node."""

    protocol: str
    host_port: int
    port: int


class ResultDocument(msgspec.Struct, frozen=True, kw_only=True):
    """How an attempt ended, as its node measured it; times are 0 where it never ran.

    `unhealthy`: what its last check said, where it was stopped for that. `last_lines`: of what it wrote, if it failed.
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


class PreviousAttemptDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt that was followed by another; `result` is null where nobody saw it end."""

    attempt: int
    node: str
    reason: str
    result: ResultDocument | None


class FailureDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The last attempt of a job that went wrong: why, when (0: not known), and what it wrote last."""

    task: int
    attempt: int
    node: str
    reason: str
    unix_s: float
    exit_code: int | None
    signal: int | None
    last_lines: str


class TaskDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A task; `attempt` 0 and an empty `node` mean that nothing was tried yet. `job_id`: of an array's element that was
    tried, its own: what `SLURM_JOB_ID` says there. Requests about a job take it, and mean this task.

    `health`: starting, healthy or unhealthy where it is checked, and what its last check that counted said. A `frozen`
    task is running, but stands still; by preemption for the job `frozen_for`. Before, and until it ended, preemption
    froze it `frozen_times` and for `frozen_s` in all. `previous`: its last attempts before this one, oldest first.
    `time_limit_s`: where it was given another than its job has.
    """

    index: int
    job_id: int | msgspec.UnsetType = msgspec.UNSET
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
    frozen_times: int = 0
    frozen_s: float = 0.0
    started_unix_s: float = 0.0
    time_limit_s: float | msgspec.UnsetType | None = msgspec.UNSET
    result: ResultDocument | None = None
    previous: tuple[PreviousAttemptDocument, ...] = ()


class AskedDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a job was submitted with, as far as lists tell it; a part that is left out was not asked for.

    `command` is shortened. `nodes` and `tasks_per_node` are a gang's. `array`: as it was written; `elements_have_ids`:
    the job ids after its own are its elements'. `after`: what it waits for, such as afterok:1001. Times are in seconds,
    `cpu_milli` and `memory_bytes` those of one task. From `tasks` on: a script's and its user's. `whole_node`: what of
    a node it has for itself: `all`, its `memory`, its `cores` (with as much memory for each as asked) or `cores-only`.
    `submit_line`: the command that asked for it, as it was typed, where that was one of Slurm's.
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
    account: str = ""
    reservation: str = ""
    begin_unix_s: float = 0
    after: tuple[str, ...] = ()
    licences: dict[str, int] = msgspec.field(default_factory=dict)
    constraints: tuple[str, ...] = ()
    nodes: int = 0
    tasks_per_node: int = 0
    array: str = ""
    elements_have_ids: bool = False
    tasks: int = 0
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
    submit_line: str = ""
    on_lost: str = "requeue"


class WaitingDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A job in the queue; `position` 1 is next, null is set aside. See GET /v1/queue.

    `asked`: where the question wants it, and its home answers.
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
    asked: AskedDocument | None = None


class QueueDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The queue as its leader has it: how many jobs wait, and those that the caller may see."""

    leader: str
    waiting: int
    jobs: list[WaitingDocument]


class JobDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A job as its home knows it: how many tasks are in each state, and the tasks asked for (10,000 at most).

    `warnings`: what is not done as asked for where these tasks run.
    """

    id: int
    name: str
    home: str
    state: str
    owner: str
    submitted_unix_s: float
    counts: dict[str, int]
    tasks: list[TaskDocument]
    asked: AskedDocument = AskedDocument()
    last_failure: FailureDocument | None = None
    schedule: str = ""
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET


class JobSummaryDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A job with its tasks counted by state; `frozen` and `unhealthy` ones are running, too.

    `waits_for`: a word for what keeps tasks from starting, and `why` a few more. Of the tasks themselves, `listed` has
    those asked for, and `untouched` the first and the last index of those that were never tried.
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
    asked: AskedDocument = AskedDocument()
    listed: tuple[TaskDocument, ...] = ()
    untouched: tuple[int, int] | None = None
    untried: dict[str, str] = {}
    schedule: str = ""


class ProblemDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What went wrong (RFC 9457): `type` for programs, `detail` for people.

    `field`, `value` and `expected` are there where a value was wrong, `node` where another node is the reason, and
    `warnings` where a job was not taken since it would wait, with a code for each ("" for none) in `warning_codes`.
    """

    type: str
    title: str
    status: int
    detail: str
    field: str | msgspec.UnsetType = msgspec.UNSET
    value: Any = msgspec.UNSET
    expected: str | msgspec.UnsetType = msgspec.UNSET
    node: str | msgspec.UnsetType = msgspec.UNSET
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET
    warning_codes: list[str] | msgspec.UnsetType = msgspec.UNSET


class SubmittedDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A job that was taken: durable from now on. `warnings`: why it would wait however little else ran, and what was
    not taken as asked for, with a code for each ("" for none) in `warning_codes`."""

    id: int
    home: str
    warnings: list[str] = []
    warning_codes: list[str] = []


class SubmittedListDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A list of jobs that were taken, in its order."""

    ids: list[int]
    home: str
    warnings: list[str] = []
    warning_codes: list[str] = []


class ForecastDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What would become of a job: how many of its tasks would go to which node now; when there is room, if that can be
    told; how many jobs wait before it; and why.
    """

    places: dict[str, int]
    start_in_s: float | None
    waiting: int
    summary: str
    reasons: list[dict[str, Any]]


class JobStateDocument(msgspec.Struct, frozen=True):
    """How a job stands after an order."""

    id: int
    state: str


class TasksChangedDocument(msgspec.Struct, frozen=True):
    """How many running tasks of a job an order has reached."""

    id: int
    tasks: int


class FrozenDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A task that stands still, or goes on."""

    id: int
    task: int
    node: str
    frozen: bool


class StepDocument(msgspec.Struct, frozen=True, kw_only=True):
    """One of the steps that `srun` started in a job; `ended_unix_s` 0: it runs."""

    id: int
    name: str
    tasks: int
    nodes: list[str]
    code: int
    started_unix_s: float
    ended_unix_s: float
    cpu_s: float
    peak_bytes: int


class TaskStepsDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The steps of a task; while it runs, what all of it uses."""

    task: int
    steps: list[StepDocument]
    cpu_s: float
    memory_bytes: int


class SessionDocument(msgspec.Struct, frozen=True):
    """A session inside a task."""

    session: str


class InputTakenDocument(msgspec.Struct, frozen=True):
    """How much of a command's input has been taken in all."""

    taken: int


class DoneDocument(msgspec.Struct, frozen=True):
    """It is done, and there is nothing to say of it."""


class ExplanationDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Why a job waits, or where its tasks are and why there.

    `reasons` have a `kind`: short (of a dimension, on so many nodes), constraint, not-accepting, unreachable, unfit (a
    node was asked and lacked something for now); or what
    keeps the whole job out of the queue: hold, begin, dependency; or preemption: lower tiers give way to it.
    `position` is the place in the leader's queue, 1 being next; null when the job is not in it. `start_in_s`: when its
    reservation begins, null without one.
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
    tasks: list[dict[str, Any]]
    last_failure: FailureDocument | None = None
    schedule: str = ""


class EventDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Something that happened: `kind` for programs, `text` for people. What does not apply is left out.

    `source` is the node that tells it, `node` the one that it is about. `tasks`: the indices it happened to, as in
    `0-24,30`. `state`: the job's, in the event that ended it. `by`: who wanted it.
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


class SiteDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A site: where it answers while it is awake (node, address, port), else why not and when to ask again."""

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


class InstanceDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An instance of a service: a task (`job`, `index`), and whether requests go to it.

    `reason`: why it is not ready; `action`: what a plan has for it (keep, replace or stop); `unhealthy`: it has
    failed its checks, and runs on.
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


class ServiceDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A service. `state`: healthy, updating, degraded, or failed (`version` 0: its first one was never well).
    `address`: what its name leads to for its life; empty where containers have no network of their own.

    `doing`: what is done for it now, or waited for; `failed_version`: the last one that was given up, and why.
    `leaving`: instances that end; of a plan, `starts` instances come besides, and `changes` are the fields that differ.
    `warnings`: what its owner may not have meant, of what was just deployed or of where its instances run.
    """

    name: str
    owner: str
    version: int
    state: str
    replicas: int
    ready: int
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
    revision: int
    leaving: int
    instances: list[InstanceDocument]
    starts: int = 0
    changes: list[str] = []
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET


class NodeKeysDocument(msgspec.Struct, frozen=True):
    """The ids of the keys a node holds, and of the one that seals; none where `why` says why not."""

    name: str
    seals: str | None
    ids: tuple[str, ...]
    why: str


class TokenDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A token that is in use, without what makes it one."""

    id: str
    name: str
    role: Role
    issued_unix_s: int
    expires_unix_s: int


class KeysDocument(msgspec.Struct, frozen=True):
    """The cluster's keys. `id`: the one ordered about; `lacking`: live nodes that hold others than the asked one."""

    id: str
    version: int
    nodes: list[NodeKeysDocument]
    lacking: tuple[str, ...]


class ImageCopyDocument(msgspec.Struct, frozen=True, kw_only=True):
    """One node's copy of an image; `percent` below 100: on its way there.

    `fetched`: from another node, which keeps it. `used_by`: at most 100 of those who use it now, `uses`: how many do.
    """

    node: str
    percent: int
    imported_unix_s: int
    last_used_unix_s: float
    fetched: bool
    uses: int
    used_by: list[str]


class ImageDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An image, the nodes that have it, what they know of their copies, and how it says it is run.

    `notes`: after an import, what was not taken over as it was.
    """

    name: str
    tag: str
    digest: str
    size_bytes: int
    nodes: list[str] = msgspec.field(default_factory=list)
    copies: list[ImageCopyDocument] = msgspec.field(default_factory=list)
    config: dict[str, Any] = msgspec.field(default_factory=dict)
    notes: list[str] = msgspec.field(default_factory=list)


class SettingNameDocument(msgspec.Struct, frozen=True):
    """A setting that is gone."""

    kind: str
    name: str


class ImageNameDocument(msgspec.Struct, frozen=True):
    """A name that is gone."""

    name: str
    tag: str


class HostDocument(msgspec.Struct, frozen=True):
    """A registry that nothing is pulled from any more."""

    host: str


class RegistryDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A registry that images may be pulled from. `beside`: hosts that it may send nodes to."""

    host: str
    user: str
    beside: list[str]
    mirrors: list[str]
    plain_http: bool
    authorities: str


class PrunedDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What a node removed, or would."""

    node: str
    digest: str
    size_bytes: int


class PruneDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The names and the copies that were removed, or would be."""

    names: list[str]
    copies: list[PrunedDocument]
