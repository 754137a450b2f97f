"""The input events of a node's scheduler.

All scheduling decisions of a node (as home, queue leader and executing node) are made by one state machine with one
mutating entry point, `Scheduler.handle(now, event) -> Outcome`. `now` is the node's monotonic clock in seconds.

The caller must commit the outcome's `changes` atomically before it executes the `actions`. This guarantees that the
node never acknowledges or requests anything that it could forget in a crash. Any message may be lost, duplicated or
delayed, and the state machine retransmits the important ones.

In events that have a `by` field, it is the name of the requesting user and appears in the event log.
"""

import enum
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from scheduler.model.condition import Condition
from scheduler.model.gpus import Gpu
from scheduler.model.job import JobSpec
from scheduler.model.messages import WatchedJobStatus
from scheduler.model.notice import Notice
from scheduler.model.ranges import Ranges
from scheduler.model.report import Withdrawal
from scheduler.model.resources import Resources
from scheduler.model.run_claim import RunClaim
from scheduler.model.schedule import Schedule
from scheduler.model.settings import AnySetting
from scheduler.model.site import ControlledSite, Site, SiteRecord, SiteUse
from scheduler.model.task import NO_ENDPOINT, AllocationId, Endpoint, Result
from scheduler.model.task_range import RangeProgress
from scheduler.model.timeline import Timeline
from scheduler.model.usage import UsageDay
from scheduler.model.write_lease import HeldLease


class Event(msgspec.Struct, frozen=True, gc=False):
    """Base class of the state machine's inputs."""


class ContainerEvent(Event, frozen=True, gc=False):
    """Base class of the events about a container, from the runtime or from a monitor."""


class ServiceEvent(Event, frozen=True, gc=False):
    """Base class of the requests that owners make about their services."""


class SubmitJob(Event, frozen=True, gc=False):
    """Submit a job. The response is the job ID. Raises InvalidSpec if the job is invalid."""

    owner: str
    spec: JobSpec
    unix_s: float
    key: str = ""
    """An idempotency key chosen by the client.

    A repeated submission with the same owner and key returns the ID of the first.
    """
    needs: tuple[int | tuple[int, JobSpec], ...] = ()
    """In `SubmitJobs`, the jobs that must succeed first and provide their artifacts.

    Each is the position of an earlier job in the list, or the ID and the spec of an existing job.
    """
    is_replacement: bool = False
    """Whether the job takes the place of another one. Its owner's limits on unfinished jobs then do not apply."""
    rerun_of: int = 0
    """The `first_run` of the job that this job repeats, or 0."""
    whole: Ranges | None = None
    """See `JobRecord.whole`."""


class SubmitJobs(Event, frozen=True, gc=False):
    """Submit several jobs atomically. The response is their IDs, in order.

    The field of an InvalidSpec starts with the job's position in the list, as in `[3].cpu`.
    """

    jobs: tuple[SubmitJob, ...]
    unix_s: float


class WithdrawJobs(Event, frozen=True, gc=False):
    """Withdraw jobs whose submission could not be committed. The client receives an error, and the jobs never run."""

    job_ids: tuple[int, ...]


class CancelJob(Event, frozen=True, gc=False):
    """Cancel the unfinished tasks of one of this home's jobs."""

    job_id: int
    unix_s: float
    tasks: Ranges = ()
    """The indices of the tasks to cancel. Empty means all tasks."""
    by: str = ""


class HoldJob(Event, frozen=True, gc=False):
    """Prevent a job from starting more tasks. Running tasks continue."""

    job_id: int
    operator: bool = False
    """Whether this is an operator's hold, which the owner cannot release."""
    tasks: Ranges = ()
    by: str = ""
    special_exit: bool = False
    """Whether an owner's hold of the whole job marks its last run as needing attention."""


class ReleaseJob(Event, frozen=True, gc=False):
    """Release a hold. Raises OperationNotAllowed if a regular user tries to release an operator's hold."""

    job_id: int
    operator: bool = False
    tasks: Ranges = ()
    by: str = ""


class RequeueJob(Event, frozen=True, gc=False):
    """Stop a job's running tasks and queue them again. Raises OperationNotAllowed if no task is running."""

    job_id: int
    tasks: Ranges = ()
    by: str = ""


class Drain(Event, frozen=True, gc=False):
    """Drain this node: accept no new tasks, evict services now, and evict batch tasks after `deadline_s`.

    If `deadline_s` is None, batch tasks run to completion.
    """

    deadline_s: float | None
    unix_s: float
    by: str = ""
    reason: str = ""
    only_if_accepting: bool = False
    """Whether an existing cordon or drain keeps its reason and deadline."""


class SuspendTask(Event, frozen=True, gc=False):
    """An operator suspends or resumes a task on this node. The result is whether it is or was suspended."""

    id: AllocationId
    suspended: bool


class StopOrphans(Event, frozen=True, gc=False):
    """Stop the local tasks of a job that its home has no record of. The response is the number of tasks."""

    job: int


class ObjectsStored(Event, frozen=True, gc=False):
    """The store has new entries for the table of settings, services or schedules. `values` are their encodings."""

    table: str
    values: tuple[bytes, ...]


class ProposalCommitted(Event, frozen=True):
    """The store has committed a user's change. Only `Scheduler.propose` creates this event."""

    proposal: object
    notices: tuple[Notice, ...]


class SetSetting(Event, frozen=True, gc=False):
    """Set the cluster setting `KIND/NAME`, or remove it if `value` is None.

    Raises InvalidSpec for an invalid setting.
    """

    name: str
    value: AnySetting | None
    unix_s: float
    by: str = ""


class VolumesMoved(Event, frozen=True, gc=False):
    """The locations of user volumes changed. `nodes` maps OWNER/NAME to a node, or to "" for a deleted volume."""

    nodes: dict[str, str]
    moved_from: dict[str, str] = {}
    """The node from which each volume was last moved with its data, or "" if it never was."""


class SuspensionsChanged(Event, frozen=True, gc=False):
    """The set of suspended users has changed. `users` is the complete new set."""

    users: frozenset[str]


class ClusterVersionChanged(Event, frozen=True, gc=False):
    """The cluster's active version has risen."""

    version: int


class BeginTimeline(Event, frozen=True, gc=False):
    """Start a new timeline, because this home's ledger may be missing job IDs that were already issued."""

    id: str
    first: int = 1
    """The first sequence number of the timeline. 1 means that no IDs are missing, and the event only names the current
    timeline.
    """
    from_other_host: bool = False
    """Whether the ledger comes from another host, whose agent may be unreachable but still running."""


class MemberUp(Event, frozen=True, gc=False):
    """Gossip reports that a node is alive, and which timelines its home is responsible for."""

    node: str
    number: int
    boot_epoch: int
    timelines: tuple[Timeline, ...] = ()


class MemberDown(Event, frozen=True, gc=False):
    """Gossip reports that a node's agent is down but its host responds.

    The node's containers may still be running, so no tasks are rescheduled.
    """

    node: str


class MemberFailed(Event, frozen=True, gc=False):
    """Gossip reports that a node's host is unreachable. Its tasks are rescheduled after a grace period."""

    node: str


class MemberLeft(Event, frozen=True, gc=False):
    """Gossip reports that a node left gracefully. Its containers may still be running."""

    node: str


class MemberForgotten(Event, frozen=True, gc=False):
    """Gossip dropped a node from the member list because it was unreachable for too long."""

    node: str


class HostsChanged(Event, frozen=True, gc=False):
    """The record of the cluster's hosts has changed. Each field maps the names of changed hosts to their numbers."""

    active: Mapping[str, int] = {}
    """The hosts that belong to the cluster, whether or not they are reachable."""
    expired: Mapping[str, int] = {}
    """The hosts that were absent for so long that no node waits for them."""
    removed: Mapping[str, int] = {}
    with_work: frozenset[str] = frozenset()
    """The hosts in `removed` whose jobs a failover agent must still manage."""


class RemovedHomeStatuses(Event, frozen=True, gc=False):
    """The final status of a removed host's jobs that local jobs depend on."""

    statuses: Sequence[WatchedJobStatus]


class UsageStored(Event, frozen=True, gc=False):
    """Daily usage totals in the cluster store have changed. None means that an entry was deleted."""

    changes: Mapping[str, UsageDay | None]


class CollectUsage(Event, frozen=True, gc=False):
    """Request the days whose usage totals have changed since the last request."""


class RunClaimsEnabled(Event, frozen=True, gc=False):
    """Whether the cluster store is in etcd, and can therefore decide which node starts a schedule's run."""

    enabled: bool


class RunClaimed(Event, frozen=True, gc=False):
    """The response to `ClaimRun`. `previous` is the claim that the store held before."""

    claim: RunClaim
    previous: RunClaim | None


class GossipReceived(Event, frozen=True, gc=False):
    """Gossip delivered a value that another node published with `Publish`."""

    node: str
    key: str
    value: bytes


class MessagesReceived(Event, frozen=True, gc=False):
    """Messages arrived from a scheduler, possibly the local one. Raises BadMessage if any of them is malformed."""

    sender: str
    message: bytes
    more: tuple[bytes, ...] = ()
    """Further messages that arrived together with `message`, in order."""


CPU_BOUND_MILLI = 900
"""A task that runs or waits for a core for at least this fraction of the time, in thousandths, is CPU-bound."""


class TaskUse(msgspec.Struct, frozen=True, gc=False):
    """A container's CPU usage and CPU wait since the last sample, and its non-reclaimable memory."""

    id: AllocationId
    cpu_milli: float
    waited_milli: float | None
    """None if the kernel does not report wait times."""
    memory_bytes: int
    peak_bytes: int = 0
    """The highest memory usage since the task started, or 0 if it is unknown."""
    refused_forks: int = 0
    """How often the task's process limit has prevented a new process or thread since the task started."""
    cpu_ms: int = 0
    """The CPU time since the task started."""

    @property
    def wanted_milli(self) -> float:
        """The CPU that the task would have used without contention.

        Wait time counts only for a CPU-bound task. A task that is sometimes idle received all the CPU that it needed,
        only later.
        """
        total = self.cpu_milli + (self.waited_milli or 0.0)
        return total if total >= CPU_BOUND_MILLI else self.cpu_milli


class ResourcesMeasured(Event, frozen=True, gc=False):
    """A sample of this node's capacity and usage, taken by the driver."""

    capacity: Resources
    allocatable: Resources
    used: Resources
    labels: tuple[tuple[str, str], ...] = ()
    fault: str = ""
    """The reason why the node cannot accept new tasks, as a phrase to be shown with the node's name."""
    unix_s: float = 0.0
    """The node's wall-clock time."""
    swap_bytes: int = 0
    """The amount of memory that could be swapped out."""
    pressure: tuple[int, ...] = ()
    """Pressure stall information, in the format of `Outlook.pressure`."""
    tasks: tuple[TaskUse, ...] | None = None
    """The usage of each running task, or None if this sample does not include it."""
    free_memory_bytes: int | None = None
    """The memory that tasks can still take, as in `MemoryMeasured.free_bytes`, or None if it was not measured."""
    tasks_total: Resources | None = None
    """The usage of all tasks together in the period of `tasks`, including tasks that were too short to be listed."""
    withdrawn: tuple[tuple[str, int], ...] = ()
    withdrawals: tuple[Withdrawal, ...] = ()
    """See `Report` for both fields."""
    gpus: tuple[Gpu, ...] = ()
    """The GPUs that `allocatable` and `withdrawn` count. Empty if they are only a number in the configuration."""


class MemoryMeasured(Event, frozen=True, gc=False):
    """A sample of the memory still available to tasks, and of the memory usage of the monitored tasks."""

    free_bytes: int
    tasks: tuple[tuple[AllocationId, int], ...]
    stalled: float = 0.0
    """The fraction of the last few seconds in which all processes were stalled on memory."""
    swap_free_bytes: int = 0
    swapping: bool = False
    """Whether a `SwapOut` action is in progress."""
    killed: tuple[tuple[AllocationId, int], ...] = ()
    """The number of processes that the kernel has newly killed in each task that has a temporary cap."""
    compressible_bytes: int = 0
    """The part of `swap_free_bytes` that zram or zswap would store compressed in memory."""


class VolumeGrowth(NamedTuple):
    """The amount by which a user's volume has grown. `job` is set for the private volume of a service's instance."""

    owner: str
    name: str
    amount: int
    job: int = 0


class DiskMeasured(Event, frozen=True, gc=False):
    """The free space on the disk that containers write to has fallen below `minimum`."""

    free: int
    minimum: int
    tasks: tuple[tuple[AllocationId, int], ...]
    """The disk usage of each container, including containers that are being removed."""
    counts_files: bool = False
    """Whether the amounts count files instead of bytes."""
    volumes: tuple[VolumeGrowth, ...] = ()
    """The volumes that are still growing, with their growth since the free space fell below `minimum`."""
    written: tuple[tuple[AllocationId, int], ...] = ()
    """The bytes that each task wrote to any disk while `volumes` grew."""
    growth: tuple[tuple[AllocationId, int], ...] | None = None
    """Each container's part of the latest loss of free space. None means that all usage in `tasks` is new."""
    other_growth: int = 0
    """The part of that loss that no container explains, such as images, volumes and the files of host processes."""


class RootFilled(Event, frozen=True, gc=False):
    """A task's root volume has exceeded the task's `root_bytes`."""

    id: AllocationId
    reason: str


class ContainerStarted(ContainerEvent, frozen=True, gc=False):
    """A container's process is running. After an agent restart, `started_unix_s` can be well in the past."""

    id: AllocationId
    started_unix_s: float
    endpoint: Endpoint = NO_ENDPOINT


class ContainerCondition(ContainerEvent, frozen=True, gc=False):
    """The condition of a live container changed. An unhealthy container is stopped if its job requests that."""

    id: AllocationId
    condition: Condition


class DeviceError(ContainerEvent, frozen=True, gc=False):
    """A device of a container reported an error. If the error is fatal, the device has failed."""

    id: AllocationId
    text: str
    is_fatal: bool


class GpuUse(msgspec.Struct, frozen=True, gc=False):
    """The current usage of one GPU, or that of one task's processes on it. None means that a value is unknown."""

    percent: float | None = None
    """The part of the time in which the GPU ran a kernel."""
    memory_bytes: int | None = None


class GpuSample(msgspec.Struct, frozen=True, gc=False):
    """One reading of a GPU or a MIG slice."""

    index: int
    use: GpuUse
    tasks: tuple[tuple[AllocationId, GpuUse], ...] = ()
    """Each running task that has the GPU or a part of it, with the usage of its own processes."""
    watts: float | None = None
    """The mean power since the previous reading."""
    size_bytes: int | None = None


class GpusMeasured(ContainerEvent, frozen=True, gc=False):
    """A reading of this node's GPUs. While a task has one, it arrives every few seconds and before a task's failure."""

    gpus: tuple[GpuSample, ...]


class ContainerEnded(ContainerEvent, frozen=True, gc=False):
    """A container exited, or failed to start (`result.error`). Recovery also reports exits with this event."""

    id: AllocationId
    result: Result
    error_code: str = ""
    """The stable identifier of `result.error`, if it has one."""


class RangeProgressed(ContainerEvent, frozen=True, gc=False):
    """The runtime reports new results of a range's tasks.

    After an agent restart, the event contains all results of a range that the previous agent started.
    """

    home: str
    progress: RangeProgress


class UpdateJob(Event, frozen=True, gc=False):
    """Apply the limits of `spec` to a job's running tasks.

    If `tasks` selects all tasks, the job itself is updated too. The response is the revision number. `JobChanged`
    follows when the update is complete. Raises InvalidSpec, UnknownJob, OperationNotAllowed or OperatorRequired without
    changing anything.
    """

    job_id: int
    spec: JobSpec
    tasks: Ranges = ()
    by: str = ""
    sets_time_limit: bool = False
    """Whether the request sets the time limit. If so, it also overrides the limits of individual tasks."""
    operator: bool = False
    """Whether the caller is an operator.

    Operators may extend the time limit of running tasks, and exceed the partition's maximum.
    """


class ContainerUpdated(ContainerEvent, frozen=True, gc=False):
    """The runtime applied this revision of a container's limits.

    If `reason` is set, it failed and the old limits remain.
    """

    id: AllocationId
    revision: int
    reason: str = ""


class ContainerFrozen(ContainerEvent, frozen=True, gc=False):
    """A `FreezeContainer` action completed. If `reason` is set, it failed and the container is still running."""

    id: AllocationId
    reason: str = ""


class ContainerThawed(ContainerEvent, frozen=True, gc=False):
    """A `ThawContainer` action completed."""

    id: AllocationId


class ContainerEvents(Event, frozen=True, gc=False):
    """An ordered batch of container events. Their consequences are evaluated once for the whole batch."""

    events: tuple[ContainerEvent, ...]


class HomeHeldUntil(Event, frozen=True, gc=False):
    """No other node can take over this home before `until_s`.

    The driver repeats this event as the deadline advances.
    """

    until_s: float


class WriteLeasesFound(Event, frozen=True, gc=False):
    """Write leases as the supervisors see them. This must be the first event after a restart."""

    leases: tuple[HeldLease, ...]


class AgentLeaving(Event, frozen=True, gc=False):
    """The agent is about to stop, and its containers continue."""


class SetAccepting(Event, frozen=True, gc=False):
    """Cordon or uncordon this node. `reason` explains a cordon."""

    accepting: bool
    by: str = ""
    reason: str = ""
    unix_s: float = 0.0


class CordonStored(Event, frozen=True, gc=False):
    """Whether the store has a cordon or drain that another node has not received yet, and with which reason."""

    node: str
    is_cordoned: bool
    reason: str = ""


class EnsureSite(Event, frozen=True, gc=False):
    """Define a site and, with `wake`, wake it for a request. A gateway sends this event.

    The response is a `SiteView`. Raises OperationNotAllowed (for another owner's site), Overloaded or InvalidSpec
    without changing anything.
    """

    site: Site
    wake: bool = True
    stale_reason: str = ""
    """The reason why the site keeps its previous definition although a different one was requested."""
    requested_unix_s: float = 0.0
    """The time of the request, or 0 for now. It decides between two copies, even if one controller handles it late."""


class SiteUsed(Event, frozen=True, gc=False):
    """A gateway reports the number of open connections to a site."""

    key: str
    gateway: str
    open: int
    age_s: float = 0.0
    """The time since a connection was last used."""
    busy_s: float = 0.0
    """How long the site continues to count as busy."""
    jobs: tuple[int, ...] = ()
    """The jobs whose containers the connections lead to."""
    unseen: bool = False
    """Whether a reverse proxy received the site's address and has connections that the gateway cannot see."""


class SiteReady(Event, frozen=True, gc=False):
    """The container of a `ProbeSite` action responded."""

    key: str
    id: AllocationId


class SiteUnready(Event, frozen=True, gc=False):
    """The container of a `ProbeSite` action did not respond in time.

    A gateway sends this event without an `id` when a site stops responding.
    """

    key: str
    reason: str
    id: AllocationId | None = None


class SetSiteLimits(Event, frozen=True, gc=False):
    """The values that replace these fields of `SchedulerConfig`. They do not affect sites that exist or run."""

    sites_max: int
    sites_per_owner_max: int
    sites_up_per_owner_max: int
    site_drain_s: float


class SleepSite(Event, frozen=True, gc=False):
    """Stop a site's container at the owner's request.

    Raises UnknownSite, or OperationNotAllowed if the site is always on.
    """

    key: str


class RestartSite(Event, frozen=True, gc=False):
    """Replace a site's container with one that runs `spec`. The response is a `SiteView`. Raises UnknownSite."""

    key: str
    spec: JobSpec


class RemoteSitesReported(Event, frozen=True, gc=False):
    """Another node reports the sites that it controls. If both nodes control a site, one hands its copy over.

    The response lists the sites that both nodes control.
    """

    node: str
    sites: tuple[ControlledSite, ...]


class RemoveSite(Event, frozen=True, gc=False):
    """Remove a site and stop its container. Raises UnknownSite."""

    key: str


class AdoptSite(Event, frozen=True, gc=False):
    """Store a site that another node has offered. Raises OperationNotAllowed if the local copy is on offer too."""

    record: SiteRecord


class SiteOfferEnded(Event, frozen=True, gc=False):
    """A `MoveSite` action has finished."""

    key: str
    is_taken: bool
    """Whether the other node has certainly stored the site."""


class SiteTaskFrozen(Event, frozen=True, gc=False):
    """A `FreezeSiteTask` action completed or failed.

    `use` is the container's resource usage, if its node reported it.
    """

    key: str
    job: int
    worked: bool
    use: SiteUse | None = None


class SiteTaskThawed(Event, frozen=True, gc=False):
    """A `ThawSiteTask` action completed."""

    key: str
    job: int


class WakeSiteTask(Event, frozen=True, gc=False):
    """Request capacity to thaw a site's container on this node.

    The response is whether the capacity is available. If it is not, the container is stopped.
    """

    id: AllocationId


class DeployService(ServiceEvent, frozen=True, gc=False):
    """Create or update a service. The response is a `ServiceView`.

    Raises InvalidSpec, OperationNotAllowed or Overloaded without changing anything.
    """

    owner: str
    name: str
    spec: JobSpec
    replicas: int | None
    """The number of instances, or None to leave it unchanged."""
    at_once: int | None
    """The number of instances to replace at a time, or None to leave it unchanged."""
    unix_s: float
    plan: bool = False
    """Whether this is a dry run."""
    by: str = ""
    force_restart: bool = False
    """Whether to replace the instances even if the spec is unchanged."""
    operator: bool = False
    """Whether the request comes from an operator, who may see other users' services."""
    shared_volumes: bool = False
    """Whether several instances may write to one user volume."""
    retained: int = 0
    """A stored version that must remain, because a rollback of the service's project needs it."""
    request_key: str = ""


class ScaleService(ServiceEvent, frozen=True, gc=False):
    """Change the number of a service's instances. The response is a `ServiceView`. Raises UnknownService."""

    key: str
    replicas: int
    by: str = ""
    shared_volumes: bool = False
    """Whether several instances may write to one user volume."""


class RollBackService(ServiceEvent, frozen=True, gc=False):
    """Roll a service back to `version`, or to the previous version if it is 0.

    The response is a `ServiceView`. Raises UnknownService.
    """

    key: str
    version: int = 0
    by: str = ""
    request_key: str = ""


class PinServiceAddress(Event, frozen=True, gc=False):
    """The agent reports that a service skipped `step` candidate addresses. Only the service's controller stores it."""

    key: str
    step: int


class RemoveService(ServiceEvent, frozen=True, gc=False):
    """Stop all instances of a service and remove it. Raises UnknownService."""

    key: str
    by: str = ""


class SetSchedule(Event, frozen=True, gc=False):
    """Create or update a schedule. The response is a `ScheduleView`. Raises InvalidSpec or Overloaded."""

    schedule: Schedule
    unix_s: float
    new: bool = False
    """Whether to raise OperationNotAllowed if the schedule already exists."""
    test: bool = False
    """Whether this is a dry run."""
    by: str = ""


class ScheduleStep(enum.StrEnum):
    """An operation that an owner can perform on a schedule."""

    PAUSE = "pause"
    RESUME = "resume"
    RUN = "run"
    REMOVE = "remove"


class ControlSchedule(Event, frozen=True, gc=False):
    """Pause, resume, run or remove a schedule.

    The response is a `ScheduleView`. Raises UnknownSchedule or OperationNotAllowed.
    """

    key: str
    step: ScheduleStep
    unix_s: float
    by: str = ""
    operator: bool = False


class Timer(Event, frozen=True, gc=False):
    """The deadline that `Scheduler.next_timer()` returned has passed."""
