"""The data types of tasks and their attempts: IDs, allocations, endpoints, results and records."""

from collections.abc import Sequence

import msgspec

from scheduler.model.attempt_terms import AttemptTerms
from scheduler.model.checkpoint import Checkpoint, CheckpointReport
from scheduler.model.condition import FreezeTotals
from scheduler.model.gpu_usage import GpuUsage
from scheduler.model.job import JobSpec, OnLost, State
from scheduler.model.resources import Resources
from scheduler.model.shape import Layout


class AllocationId(msgspec.Struct, frozen=True, gc=False, array_like=True, order=True):
    """Identifies one attempt of one task. The text form, `JOB.INDEX.ATTEMPT`, is also the container's name."""

    job: int
    index: int
    attempt: int

    def __str__(self) -> str:
        return f"{self.job}.{self.index}.{self.attempt}"

    @classmethod
    def parse(cls, text: str) -> AllocationId:
        """Parse `JOB.INDEX.ATTEMPT`. Raises ValueError if the text is malformed."""
        job, index, attempt = text.split(".")
        return cls(int(job), int(index), int(attempt))


class Allocation(msgspec.Struct, frozen=True, gc=False):
    """An attempt that is bound to a node, with all the data that the node needs to run it."""

    id: AllocationId
    home: str
    owner: str
    spec: JobSpec
    gang_nodes: tuple[str, ...] = ()
    """The nodes of the gang in rank order. Empty if the task is not part of a gang."""
    timeline: str = ""
    """The timeline that issued the job ID. Empty if the home did not report it."""
    restarts: int | None = None
    """The number of earlier attempts that were not refused. None means all of them."""
    checkpoint: str = ""
    """The digest of the earlier attempt's artifacts from which this attempt resumes, if any."""
    awaits_gang: bool = False
    """Whether the command starts only after the home has confirmed that all members of the gang are set up."""
    memory_peak_bytes: int = 0
    """The memory that an earlier attempt used before its eviction, or 0. It counts against the node's headroom."""
    gang_cores: tuple[int, ...] = ()
    """The number of cores that a script has on each of `gang_nodes`. Empty if it is the same on all."""
    gang_tasks: tuple[int, ...] = ()
    """The number of tasks on each of `gang_nodes`. Empty unless the gang is flexible."""
    gang_gpus: tuple[int, ...] = ()
    """The number of GPUs on each of `gang_nodes`. Empty unless the gang is flexible and has GPUs."""
    grant: Resources | None = None
    """See `TaskRecord.grant`."""
    gpus: tuple[str, ...] = ()
    """The `Gpu.id` of each GPU that the node has chosen. Empty if it lists none, or if an earlier release chose."""
    gpu_part_bytes: int = 0
    """The memory that the task may use on its one shared GPU, or 0 if it has whole GPUs or none."""
    gpu_group: str = ""
    """The sharing group of that part (see `gpus.py`)."""

    @property
    def single(self) -> bool:
        """Whether this attempt must never run at the same time as another attempt of the task."""
        return self.spec.on_lost is OnLost.SINGLE


class Endpoint(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The network location of a running task."""

    addresses: tuple[str, ...] = ()
    ports: tuple[tuple[str, int, int], ...] = ()
    """The published ports, as (protocol, host port, task port)."""
    host: str = ""
    """The node's address. It is set if other nodes cannot route to the task's own addresses."""

    def routes_to(self, protocol: str, port: int) -> tuple[tuple[str, int], ...]:
        """Return the (address, port) pairs at which any node can reach a port of the task.

        A published port is reached through the task's node. Other ports are reached at the task's own addresses.
        """
        if self.host:
            published = [
                host_port for kind, host_port, task_port in self.ports if (kind, task_port) == (protocol, port)
            ]
            if published:
                return ((self.host, published[0]),)
            if not self.addresses:
                return ((self.host, port),)
        return tuple((address, port) for address in self.addresses)


NO_ENDPOINT = Endpoint()


class Result(msgspec.Struct, frozen=True, gc=False):
    """The result of an attempt, as measured by its node."""

    exit_code: int | None = None
    signal: int | None = None
    oom_killed: bool = False
    timed_out: bool = False
    error: str | None = None
    """The reason why the attempt never ran, worded for operators."""
    memory_peak_bytes: int = 0
    cpu_ns: int = 0
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    unhealthy: str = ""
    """The reason why the node stopped the attempt, if it failed its health checks."""
    stopped: bool = False
    """Whether the node had received a request to stop the attempt."""
    stood: FreezeTotals | None = None
    """The number and duration of suspensions and of freezes by the node, or None if there were none."""
    written: tuple[int, int] | None = None
    """The bytes written to stdout and stderr, including any that the node discarded. None if they were not counted."""
    unfit: bool = False
    """Whether a temporary fault of the node, described in `error`, prevented or interrupted the attempt.

    The job is not at fault and can run on another node.
    """
    last_lines: str = ""
    """The end of the output, if the attempt failed."""
    whole_node: tuple[int, int] | None = None
    """For an exclusive task, the millicores and memory of the whole node, regardless of the request."""
    artifacts: str = ""
    """The digest of the archive with the attempt's artifacts, or "" if it has none."""
    mean_request: tuple[int, int] | None = None
    """The mean millicores and memory of an attempt that was resized. Its home sets this field."""
    estimated: bool = False
    """Whether the home gave the attempt up and recorded the time that it charged. The attempt may still be running."""
    last_request: tuple[int, int] | None = None
    """The final millicores and memory of an attempt that was resized."""
    not_started: bool = False
    """Whether the attempt certainly failed before its command started, so that a retry cannot run it twice."""
    weights: tuple[tuple[str, float], ...] | None = None
    """The billing weights at the end of the attempt. Its home sets this field, except in releases before 0.6."""
    system_ns: int | None = None
    """The part of `cpu_ns` that was spent in the kernel, or None if it was not measured."""
    unwritten: bool = False
    """Whether the attempt of a job that resumes has only the artifacts that it received, if any."""
    settled: bool = False
    """Whether the artifacts are a checkpoint whatever the other ranks did. Release 0.10 needs this field."""
    has_open_file: bool = False
    """Whether the artifacts are no complete save, whatever the exit code."""
    doubtful_since_unix_s: float = 0.0
    """The time of a save during which the attempt's program may have been killed, or 0."""
    reported: str = ""
    """The flat JSON object that a batch task reported, as text, or else a sentence about why it is invalid, or ""."""
    checkpoint: CheckpointReport | None = None
    """The last complete save of an attempt that can be resumed. It is None in results from release 0.10 or older."""
    gpu: GpuUsage | None = None
    """None if the attempt had no GPU."""

    @property
    def success(self) -> bool:
        """Whether the process exited on its own with code 0."""
        return self.exit_code == 0 and not (self.timed_out or self.oom_killed or self.error or self.unhealthy)

    @property
    def failed(self) -> bool:
        """Whether the attempt failed for a reason other than a request to stop it."""
        not_requested = not self.stopped or self.timed_out or self.oom_killed or bool(self.unhealthy)
        return not_requested and not self.success

    @property
    def evicted(self) -> bool:
        """Whether the running attempt was stopped or killed because its node ran out of a resource."""
        if self.oom_killed:
            return self.unfit or bool(self.unhealthy)
        return self.unfit and self.started_unix_s > 0

    @property
    def lost(self) -> bool:
        """Whether the attempt ran but its exit was not observed. This is a fault of the host, not of the job."""
        return self.exit_code is None and self.started_unix_s > 0 and not self.unhealthy

    @property
    def run_s(self) -> float:
        """The attempt's run time, or 0 if it never ran."""
        if not self.started_unix_s:
            return 0.0
        return max(0.0, self.ended_unix_s - self.started_unix_s)

    @property
    def held_s(self) -> float:
        """The time for which the attempt is charged, which excludes suspension and freezes by its node."""
        if self.stood is None:
            return self.run_s
        return max(0.0, self.run_s - self.stood.sum_s)

    @property
    def last_line(self) -> str:
        """The last line of a failed attempt's stderr, or else of its stdout."""
        return self.last_lines.rpartition("\n")[2]

    def describe_cause(self) -> str:
        """Describe the result, with the launcher's message instead of its exit code if the command never started."""
        if self.not_started and self.error is None and self.last_lines:
            return self.last_lines.removeprefix("fofoca: ")
        return self.describe()

    def describe(self) -> str:
        if self.error is not None:
            return self.error
        if self.unhealthy:
            if self.oom_killed:
                return self.unhealthy
            return f"unhealthy: {self.unhealthy}"
        if self.timed_out:
            return "time limit"
        if self.oom_killed:
            return "out of memory"
        if self.signal is not None:
            return f"signal {self.signal}"
        return f"exit code {self.exit_code}"


class Resize(msgspec.Struct, frozen=True, gc=False):
    """The current size of a running attempt that was resized."""

    cpu_milli: int
    memory_bytes: int
    offset_core_s: float
    """The core seconds that the attempt has held beyond its current size. It is negative if the attempt grew."""


ATTEMPT_HISTORY_MAX = 5
"""The number of finished attempts per task for which the home retains the result and the node retains the output."""


class PreviousAttempt(msgspec.Struct, frozen=True, gc=False):
    """An attempt that was superseded by a later one. `result` is None if its exit has not been observed."""

    attempt: int
    node: str
    reason: str = ""
    result: Result | None = None
    preempted_unix_s: float | msgspec.UnsetType = msgspec.UNSET
    """The time at which the attempt was preempted, if it was."""
    unconfirmed: bool | msgspec.UnsetType = msgspec.UNSET
    """True if the attempt was in a lost range, so it may never have started. It does not count as a restart."""
    layout: Layout | msgspec.UnsetType = msgspec.UNSET
    """See `TaskRecord.layout`."""
    terms: AttemptTerms | msgspec.UnsetType = msgspec.UNSET
    grant: Resources | msgspec.UnsetType = msgspec.UNSET


CONTINUED_ATTEMPTS_MAX = 2_000
"""Twice the number of retries that a job can have, which leaves space for preemptions and failed nodes."""


class AttemptOutput(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The location of an attempt's output. `written` is as in `Result`."""

    attempt: int
    node: str
    written: tuple[int, int] | None
    ended_unix_s: float


def count_restarts(previous_attempts: Sequence[int]) -> int:
    """Return how often a task was restarted, given the numbers of the confirmed attempts in `TaskRecord.previous`.

    Attempt numbers are also used up by refused requests and by ranges on failed nodes, which started nothing.
    """
    dropped_from_history = previous_attempts[0] - 1 if len(previous_attempts) >= ATTEMPT_HISTORY_MAX else 0
    return dropped_from_history + len(previous_attempts)


class Failure(msgspec.Struct, frozen=True, gc=False):
    """A failed attempt. `unix_s` is the time of the failure, or 0 if unknown.

    `result` is None if the attempt was lost.
    """

    index: int
    attempt: int
    node: str
    reason: str
    unix_s: float
    result: Result | None = None


class TaskRecord(msgspec.Struct, frozen=True, gc=False):
    """The home's durable record of a task. A task without a record is pending and has never been attempted."""

    state: State = State.PENDING
    attempt: int = 0
    """The number of the latest attempt."""
    node: str = ""
    """The node on which the attempt is requested or running, or on which it finished."""
    admitted: bool = False
    reason: str = ""
    result: Result | None = None
    tries: int = 0
    """The number of admitted attempts that exited or were lost.

    Refused attempts do not count, nor do attempts that the home stopped in order to reschedule them.
    """
    boot_epoch: int = 0
    """The node's boot epoch when the attempt was first requested.

    A node that has restarted since must not start the attempt.
    """
    leaving: str = ""
    """The reason why the home is stopping the attempt in order to reschedule it."""
    again: bool = False
    """Whether the task is requeued regardless of the job's `on_lost` policy."""
    preempted: int = 0
    """The number of times that the task was preempted by a higher-tier job."""
    previous: tuple[PreviousAttempt, ...] = ()
    """The most recent earlier attempts."""
    retried: int = 0
    """How many of `tries` were failed commands that used one of the job's `retries`."""
    preempted_unix_s: float = 0.0
    """The time at which the latest attempt was preempted, or 0."""
    requeued_attempt: int | None = None
    """An attempt that a user requeued while it was already leaving. Not even its success finishes the task."""
    tries_before_loss: int | None = None
    """Set while the latest attempt is missing: it was lost with an unreachable host, and continues if that returns."""
    layout: Layout = ()
    """The latest attempt's layout, if `JobSpec.has_layouts`. Rank 0 has all nodes, and other ranks only their own."""
    terms: AttemptTerms | None = None
    """The latest attempt's partition. It is None without one, and for attempts from release 0.7 or older."""
    memory_bytes: int = 0
    """The least memory for the task's next attempts, if `retry_memory_bytes` has raised it. Otherwise 0."""
    continued: tuple[AttemptOutput, ...] = ()
    """With `retry_exit_code`, the attempts before `previous`, whose output also belongs to the task's log."""
    checkpoint: Checkpoint | None = None
    """The checkpoint from which the task resumes (see `scheduler/home/checkpoints.py`)."""
    spare_checkpoint: Checkpoint | None = None
    """The preceding checkpoint, or a newer one that waits for those of the gang's other ranks."""
    eligible_unix_s: float = 0.0
    """For an array task, the time until which its own hold or dependency or the throttle delayed it. Otherwise 0."""
    grant: Resources | None = None
    """What the latest attempt of an exclusive task or a GPU part got on its node. Any other task gets its request.

    It is None for attempts from release 0.9 or older, and if the home had not yet received the node's size.
    """

    @property
    def attempts(self) -> tuple[PreviousAttempt | TaskRecord, ...]:
        """The stored attempts, which end with the latest one."""
        return (*self.previous, self)

    def grant_of(self, attempt: int) -> Resources | None:
        return next((run.grant or None for run in self.attempts if run.attempt == attempt), None)

    def terms_of(self, attempt: int) -> AttemptTerms | None:
        for previous in self.previous:
            if previous.attempt == attempt:
                return previous.terms or None
        return self.terms if attempt == self.attempt else None

    def layout_of(self, attempt: int) -> Layout:
        """Return the layout of an earlier attempt, or else that of the latest one."""
        for previous in self.previous:
            if previous.attempt == attempt and previous.layout:
                return previous.layout
        return self.layout
