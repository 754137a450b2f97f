"""Job specs, job records and the types that they are built from.

All values are immutable and can be shared freely. They are msgspec structs, so one definition serves memory, the ledger
and the wire. Resource amounts are integers (millicores, bytes), so admission has no rounding drift.

An immutable value can only refer to older values, so the types in this package cannot form reference cycles. `gc=False`
exempts them from cycle detection, which takes most of a second with 100,000 jobs in memory.
"""

import enum
from bisect import bisect_right
from collections.abc import Sequence
from operator import itemgetter
from typing import NamedTuple

import msgspec

from scheduler.model.environment import EnvironmentReference
from scheduler.model.gpus import GPU, NO_NEED, GpuNeed
from scheduler.model.layout import RANK_STRIDE
from scheduler.model.ranges import Ranges, positions_in, sequence_of, union_ranges
from scheduler.model.reasons import Limit
from scheduler.model.resources import Resources
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.files import Files
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.life import Life
from scheduler.model.spec.limits import Limits
from scheduler.model.spec.networking import HOST_NETWORK, Networking
from scheduler.model.spec.notify import Notify
from scheduler.model.spec.placement import Placement
from scheduler.model.spec.queueing import Queueing
from scheduler.model.spec.rows import Rows, RowSizes
from scheduler.model.spec.script import Script
from scheduler.model.spec.security import Security
from scheduler.model.spec.service import ServiceMember
from scheduler.model.spec.site import SiteMemory
from scheduler.model.spec.sizing import Sizing
from scheduler.model.spec.user import HOST_IMAGE, HostUser

DEFAULT_PIDS_MAX = 512
MAX_TASKS_PER_JOB = 1_000_000


class JobKind(enum.StrEnum):
    """Whether a task finishes (batch) or is restarted (service) when its process exits."""

    BATCH = "batch"
    SERVICE = "service"


class OnLost(enum.StrEnum):
    """The action to take when a task's node fails."""

    AUTO = "auto"  # Requeue. If the task writes lasting files, wait until the lost attempt is frozen.
    REQUEUE = "requeue"  # Requeue, even if the lost attempt can still write.
    FAIL = "fail"
    SINGLE = "single"  # Requeue after the lost attempt has been stopped.

    @property
    def may_resume(self) -> bool:
        """Whether a lost attempt is retried, and can continue instead if its node returns first."""
        return self in (OnLost.AUTO, OnLost.REQUEUE)


class State(enum.StrEnum):
    """The state of a job or task. All states except PENDING and RUNNING are final."""

    PENDING = "pending"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    LOST = "lost"

    @property
    def final(self) -> bool:
        return self not in (State.PENDING, State.RUNNING)


class Operator(enum.StrEnum):
    """The comparison between a node's label and the values of a constraint.

    HAS and the operators after it are derived from the job spec. HAS requires that the label, a comma-separated list,
    contains the value. WITHIN requires that the value does not exceed the label's number, if the node has that label.
    """

    IN = "in"
    NOT_IN = "not-in"
    EXISTS = "exists"
    ABSENT = "absent"
    HAS = "has"
    WITHIN = "within"
    EVEN = "even"  # The label value has the fewest tasks of the job.
    NEAR = "near"  # A task with this tag runs on the node.
    AT_MOST = "at-most"  # Limits the tasks with this tag on the node.
    STORES = "stores"  # The node is the first value, because it stores the user volumes that follow.
    DOMAINS = "domains"  # Limits the label's different values among a gang's nodes. Every single node satisfies it.
    SIZES = "sizes"  # The values are the sizes of a gang's components. Every single node satisfies it.
    SHAPE = "shape"  # The value is the shape of a flexible gang. Every single node satisfies it.

    @property
    def depends_on_tasks(self) -> bool:
        """Whether this constraint operator tests the tasks running on a node, rather than a fixed property of it."""
        return self in (Operator.EVEN, Operator.NEAR, Operator.AT_MOST)


class Constraint(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A condition on one label of a node.

    Do not add fields. They would change the encoding, whose checksum identifies the version of a running site.
    """

    label: str
    operator: Operator = Operator.EXISTS
    values: tuple[str, ...] = ()
    soft: bool = False
    """Whether the constraint is dropped if no node satisfies it."""
    others: tuple[Constraint, ...] = ()
    """Alternative conditions, any of which also satisfies the constraint."""

    @property
    def alternatives(self) -> tuple[Constraint, ...]:
        """The single-label conditions of which at least one must be satisfied."""
        if not self.others:
            return (self,)
        return (msgspec.structs.replace(self, others=()), *self.others)


def format_constraint(constraint: Constraint) -> str:
    """Format a constraint in the syntax of `--constraint`."""
    if constraint.others:
        return "|".join(map(format_constraint, constraint.alternatives))
    label = constraint.label
    values = ", ".join(constraint.values)
    match constraint.operator:
        case Operator.IN:
            if len(constraint.values) == 1:
                return f"{label}={values}"
            return f"{label} in ({values})"
        case Operator.NOT_IN:
            if len(constraint.values) == 1:
                return f"{label}!={values}"
            return f"{label} not in ({values})"
        case Operator.STORES:
            return f"{label}={constraint.values[0]}"
        case Operator.ABSENT:
            return f"!{label}"
        case Operator.EXISTS:
            return label
        case _:  # other operators are generated internally, never by users
            return f"{label} {constraint.operator.value} {values}"


class ArrayRange(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The task indices of a job array: `first`, `first + step` and so on, up to `last`."""

    first: int = 0
    last: int = 0
    step: int = 1
    throttle: int = 0
    """The maximum number of tasks that run at the same time. 0 means no limit."""
    listed: Ranges = ()
    """If not empty, the array has only these indices, given as ascending ranges."""
    elements_have_ids: bool = False
    """Whether the home assigned a job ID to each element (see `job_id.py`). Earlier releases did not."""

    def __len__(self) -> int:
        if self.listed:
            return len(self.indices())
        return (self.last - self.first) // self.step + 1

    def __contains__(self, index: object) -> bool:
        return isinstance(index, int) and index in self.indices()

    def indices(self) -> Sequence[int]:
        if self.listed:
            return sequence_of(self.listed)
        return range(self.first, self.last + 1, self.step)


class Origin(msgspec.Struct, frozen=True, gc=False):
    """The job that a rerun continues. Scripts derive their share of the input and their file names from it."""

    job: int
    """The ID of the first job, or 0 if the rerun inherits only the shape of its array."""
    array: ArrayRange | None = None
    """The complete array of the first job."""
    runs: tuple[tuple[int, int], ...] = ()
    """Ascending (index, number of earlier runs) pairs. Each number applies up to the next pair's index."""
    keeps_output: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the rerun renames existing output files instead of truncating them."""

    def earlier_runs(self, index: int) -> int:
        position = bisect_right(self.runs, index, key=itemgetter(0))
        if not position:
            return 0
        _, count = self.runs[position - 1]
        return count


class JobParts(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, kw_only=True):
    """The job fields that are stored in the same form in which users submit them."""

    image: str = ""
    kind: JobKind = JobKind.BATCH
    priority: int = 0
    time_limit_s: float | None = None
    stop_grace_s: float = 5.0
    attempts_max: int = 3
    on_lost: OnLost = OnLost.AUTO
    pids_max: int = DEFAULT_PIDS_MAX
    network: str = "bridge"
    limits: Limits = Limits()
    networking: Networking = Networking()
    files: Files = Files()
    security: Security = Security()
    life: Life = Life()
    gang: Gang | None = None
    queueing: Queueing = Queueing()
    placement: Placement = Placement()
    script: Script | None = None
    rows: Rows | None = None
    reuse: bool = False
    """Whether tasks on the same node may run one after another in one container."""
    notify: Notify = Notify()
    retries: int = 0
    """How many times the home runs a task again after its command has failed."""
    project: str = ""
    """The project whose services the job reaches by their short names, or ""."""
    deploy: Deploy = Deploy()
    literal_labels: bool = False
    """Whether a label or variable merely resembles an earlier release's form. Only `migrations/specs.py` reads it."""
    sizing: Sizing | None = None
    """The form of a batch script's request, or None if it is not known."""
    retry_memory_bytes: int = 0
    """The most memory with which a task runs again after it has exceeded its limit, or 0 for no such retries."""
    max_failures: int = 0
    """The number of failed or lost tasks after which an array starts no more, or 0 for no limit."""
    gpu: GpuNeed = NO_NEED


class JobSpec(JobParts, frozen=True, gc=False, omit_defaults=True):
    """The specification of a job."""

    name: str
    argv: tuple[str, ...]
    """The command. If it is empty, the image's default command runs."""
    request: Resources
    """The resources that the scheduler reserves for each task."""
    limit: Resources = Resources()
    """The resources that are enforced. 0 in a dimension means no limit beyond the request."""
    image_digest: str = ""
    """The digest that the home resolved `image` to at submission, so that every attempt runs the same bytes.

    Both fields can hold a stack of images, topmost first, separated by ";".
    """
    env: tuple[tuple[str, str], ...] = ()
    array: ArrayRange | None = None
    constraints: tuple[Constraint, ...] = ()
    attached: bool = False
    """Whether a client reads the complete output of the tasks."""
    user: HostUser | None = None
    """The host account that the tasks run as, or None if they use no host account."""
    service: ServiceMember | None = None
    """The service that this job is an instance of. Users cannot set this field."""
    arguments: tuple[str, ...] = ()
    """The arguments for the image's entrypoint, used if `argv` is empty."""
    workflow: str = ""
    """An identifier that the jobs of one workflow share, or "". Users cannot set this field."""
    origin: Origin | None = None
    """The job that this rerun of a script continues. Users cannot set this field."""
    nodes_needed: int = 0
    """The fewest idle nodes that hold the gang, if its range starts lower. Only lists use this estimate."""
    site: SiteMemory | None = None
    """The memory that a site's container is expected to need. Users cannot set this field."""
    row_sizes: RowSizes | None = None
    """The amounts that `rows.resources` stands for (see `row_sizes.py`). Users cannot set this field."""
    own_variables: tuple[str, ...] | None = None
    """The names that the submitter has set, if the rest of `env` is known to come from the submitter's shell."""

    @property
    def has_gpu_part(self) -> bool:
        """Whether each task gets a part of one GPU."""
        return self.gpu != NO_NEED and not self.request.get(GPU) and not (self.gang is not None and self.gang.gpus)

    @property
    def original_job(self) -> int:
        """The ID that this rerun has in Slurm's variables and file names, or 0 if it has its own."""
        return self.origin.job if self.origin is not None else 0

    @property
    def words(self) -> tuple[str, ...]:
        """The command as submitted: `argv`, or the arguments for the image's entrypoint."""
        return self.argv or self.arguments

    @property
    def has_image(self) -> bool:
        """Whether the job runs in an image, rather than with the programs of its node."""
        return self.image not in ("", HOST_IMAGE)

    @property
    def uses_host_files(self) -> bool:
        return self.image == HOST_IMAGE or (not self.image and self.script is not None)

    @property
    def writes_lasting_files(self) -> bool:
        """Whether a task can write files that outlive it: a directory of the host, a volume or a home."""
        return self.uses_host_files or self.files.has_writable_volume

    @property
    def is_sole_writer(self) -> bool:
        """Whether a task's next container may start only once the earlier one can no longer write.

        Failures, updates, moves, schedules and requeues all follow this rule.
        """
        if self.on_lost is OnLost.SINGLE:
            return True
        return self.on_lost is not OnLost.REQUEUE and self.writes_lasting_files

    @property
    def has_write_lease(self) -> bool:
        """Whether the tasks are frozen while they may be replaced on another node (see `write_lease.py`).

        `single` stops them instead. A user volume needs no lease, because only its own node can write to it.
        """
        if self.on_lost in (OnLost.SINGLE, OnLost.REQUEUE):
            return False
        return self.uses_host_files or self.files.writes_host_volume

    @property
    def is_batch_script(self) -> bool:
        """Whether the job runs a script that was submitted with it, as with `sbatch`."""
        return self.script is not None and self.script.has_text

    @property
    def has_leader(self) -> bool:
        """Whether the job is a gang whose script runs only in the first task, while the other tasks reserve
        capacity.
        """
        return self.gang is not None and self.is_batch_script

    @property
    def has_init(self) -> bool:
        """Whether an init process, rather than the command, is PID 1 of the job's containers.

        Commands written for a host rely on default signal handling, and on an init process that reaps orphans.
        """
        return self.life.init or self.reuse or self.gang is not None or self.user is not None or self.is_batch_script

    @property
    def shares_containers(self) -> bool:
        """Whether several tasks may run one after another in the same container.

        The tasks of an array do so automatically if they use the host's file system and network, because a task then
        leaves no state in the container.
        """
        if self.gang is not None:
            return False
        needs_own = self.files.has_work_directory or self.life.stdin_open
        is_on_host = self.image == HOST_IMAGE and self.network == HOST_NETWORK
        return self.reuse or (self.array is not None and is_on_host and not needs_own)

    @property
    def node_request(self) -> Resources:
        """The least that one task, or a gang, needs on each of its nodes."""
        if self.gang is None:
            return self.request
        if not self.gang.is_flexible:
            return self.request * self.gang.tasks_per_node
        shape = self.gang.shape(self.request)
        return shape.amount(shape.smallest_share)

    @property
    def size_depends_on_nodes(self) -> bool:
        """Whether the job's total resources are known only once it is placed."""
        return self.has_grants or (self.gang is not None and self.gang.nodes_max > 0)

    @property
    def has_grants(self) -> bool:
        """Whether a task counts with an amount that depends on its node (see `allocated.py`)."""
        return self.queueing.exclusive or (self.gpu.memory_bytes > 0 and self.has_gpu_part)

    @property
    def has_layouts(self) -> bool:
        """Whether each attempt records its layout and creates its members, as in flexible gangs and arrays of gangs."""
        return self.gang is not None and (self.array is not None or self.gang.is_flexible)

    @property
    def differs_by_element(self) -> bool:
        """Whether nodes need a separate spec for each element of an array."""
        return self.has_layouts or self.rows is not None or bool(self.files.subsets)

    def indices(self) -> Sequence[int]:
        """Return the indices of the tasks that exist from the start. With `has_layouts`, they all have rank 0."""
        if self.gang is not None and not self.has_layouts:
            return range(self.gang.size)
        return self.array.indices() if self.array else range(1)

    def rank_of(self, index: int) -> int:
        """Return a task's rank in its gang, or 0 if it is in none."""
        return index if self.array is None else index // RANK_STRIDE

    def element_of(self, index: int) -> int:
        """Return a task's array index, or 0 outside an array. This is also the index of rank 0 of its gang."""
        return 0 if self.array is None else index % RANK_STRIDE

    def member_indices(self, index: int, count: int) -> range:
        """Return the indices of the first `count` ranks of a task's gang."""
        first = self.element_of(index)
        stride = 1 if self.array is None else RANK_STRIDE
        return range(first, first + count * stride, stride)


FORMER_TERMS_MAX = 100


class FormerTerms(msgspec.Struct, frozen=True, gc=False):
    """The request and the payer of a job before an update. Reports describe earlier attempts with them."""

    until_unix_s: float
    attempts: int
    """The number of attempts of all tasks at that time."""
    request: Resources
    account: str
    partition: str
    qos: str


def terms_at(former: Sequence[FormerTerms], started_unix_s: float) -> FormerTerms | None:
    """Return the terms under which an attempt started, or None if they are the current ones or it never started."""
    for terms in former:
        if 0 < started_unix_s < terms.until_unix_s:
            return terms
    return None


class JobRecord(msgspec.Struct, frozen=True, gc=False):
    """The home's durable record of a job. Each task has a separate record.

    `cancelled_tasks`, `owner_holds` and `operator_holds` are ranges of positions in the array, so that a million tasks
    fit into one row.
    """

    id: int
    owner: str
    spec: JobSpec
    submitted_unix_s: float
    cancelled: bool = False
    held: str = ""
    """The hold that prevents the job from starting (see `home/user_holds.py`)."""
    settled: tuple[int, ...] = msgspec.field(default=(), name="met")
    """The positions of the dependencies whose outcome is stored, so that the other job may be deleted.

    The outcome of `aftercorr` differs between tasks. Use `satisfied_dependencies` to find what a task still needs.
    """
    released: Ranges = ()
    """The indices whose corresponding task (`aftercorr`) succeeded. They are stored once the other job has finished."""
    why_cancelled: str = ""
    key: str = ""
    cancelled_tasks: Ranges = ()
    """The array tasks that were cancelled before their first attempt."""
    owner_holds: Ranges = ()
    operator_holds: Ranges = ()
    cancelled_unix_s: float = 0.0
    """The time when the job or some of its tasks were last cancelled.

    It is 0 for jobs that an earlier release cancelled.
    """
    own_time_limits: tuple[tuple[int, int, float | None], ...] = ()
    """The (index, attempt, limit) of each attempt whose time limit differs from the job's.

    Attempt 0 stands for all later attempts of a task that was updated while it was pending.
    """
    former_terms: tuple[FormerTerms, ...] = ()
    """The terms that updates have replaced, oldest first."""
    canceller: str | msgspec.UnsetType = msgspec.UNSET
    """The user who last cancelled the job or some of its tasks, unless that was the owner or the scheduler."""
    rerun_of: int | msgspec.UnsetType = msgspec.UNSET
    """See `first_run`."""
    unmet: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the job or some of its tasks were cancelled because a dependency could never be satisfied."""
    environment: EnvironmentReference | msgspec.UnsetType = msgspec.UNSET
    """Replaces `spec.env` in a stored row. It is never set in memory (see `records.read_jobs`)."""
    failed_dependencies: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    """The positions of the dependencies that had failed when the job was cancelled."""
    unblocked_unix_s: float | msgspec.UnsetType = msgspec.UNSET
    """The time when holds and dependencies last stopped delaying the job's first attempt."""
    whole: Ranges | msgspec.UnsetType = msgspec.UNSET
    """In a rerun, the indices that all runs together have from now on (see `home/runs.py`). A removed step has none."""

    @property
    def first_run(self) -> int:
        """The ID of the job that this job and any earlier reruns repeat, or else this job's own ID."""
        return self.rerun_of or self.id

    def satisfied_dependencies(self, indices: Sequence[int]) -> set[int]:
        """Return the positions of the dependencies that are permanently satisfied for all of these tasks."""
        satisfied = set(self.settled)
        corresponding = self.spec.queueing.corresponding
        all_positions = ((0, len(indices) - 1),)
        if corresponding is not None and positions_in(indices, self.released) != all_positions:
            satisfied.discard(self.spec.queueing.after.index(corresponding))
        return satisfied

    def before_update(self, spec: JobSpec, attempts: int, unix_s: float) -> JobRecord:
        """Return the record with its current terms preserved, if `spec` changes them and an attempt has used them."""

        def terms_of(version: JobSpec) -> FormerTerms:
            queueing = version.queueing
            return FormerTerms(unix_s, attempts, version.request, queueing.account, queueing.partition, queueing.qos)

        old = terms_of(self.spec)
        attempts_at_last_update = self.former_terms[-1].attempts if self.former_terms else 0
        is_unchanged = old == terms_of(spec) and spec.queueing.partitions == self.spec.queueing.partitions
        if is_unchanged or attempts == attempts_at_last_update:
            return self
        return msgspec.structs.replace(self, former_terms=(*self.former_terms, old)[-FORMER_TERMS_MAX:])

    def time_limit_of(self, index: int, attempt: int) -> float | None:
        sizes = self.spec.row_sizes
        if sizes is not None and (row_limit_s := sizes.of_task(index).time_limit_s) is not msgspec.UNSET:
            return row_limit_s
        if not self.own_time_limits:
            return self.spec.time_limit_s
        if self.spec.has_layouts:
            index = self.spec.element_of(index)
        limits = {number: limit_s for task, number, limit_s in self.own_time_limits if task == index}
        task_limit_s = limits.get(0, self.spec.time_limit_s)  # Attempt 0 stands for all later attempts.
        return limits.get(attempt, task_limit_s)

    @property
    def holds(self) -> Ranges:
        """The array positions of the tasks that the owner or an operator has put on hold individually."""
        return union_ranges(self.owner_holds, self.operator_holds)


class PendingReason(NamedTuple):
    """The reason why a whole job cannot start, as a machine-readable `kind` and a human-readable `text`."""

    kind: str
    text: str
    code: str = ""
    """A stable identifier for a case that clients distinguish within the kind, such as "operator-hold"."""
    limit: Limit | None = None
