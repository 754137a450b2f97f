"""What goes into one node's scheduling machine, and what comes out.

The whole of a node's deciding (home, queue leader, executing node) is one machine with one mutating entry,
`Scheduler.handle(now, event) -> Outcome`. `now` is the node's own monotonic clock in seconds. The caller first makes
`changes` durable, all at once, and only then carries out `actions`: so nothing is promised or asked for that a crash
could forget. Every send may be lost, doubled or late; the machine repeats what matters.
"""

from __future__ import annotations

import enum

import msgspec

from scheduler.model.condition import Condition
from scheduler.model.job import JobSpec
from scheduler.model.ranges import Ranges
from scheduler.model.resources import Resources
from scheduler.model.schedule import Schedule
from scheduler.model.settings import AnySetting
from scheduler.model.site import ControlledSite, Site, SiteUse
from scheduler.model.task import NO_ENDPOINT, AllocationId, Endpoint, Result
from scheduler.model.task_range import RangeProgress
from scheduler.model.timeline import Timeline


class Event(msgspec.Struct, frozen=True, gc=False):
    """The base of everything that a machine is told."""


class ContainerEvent(Event, frozen=True, gc=False):
    """What the runtime, or who watches a container, tells of it."""


class ServiceEvent(Event, frozen=True, gc=False):
    """What owners ask of their services."""


class SubmitJob(Event, frozen=True, gc=False):
    """A client's job; `Outcome.answer` is its id. Raises InvalidSpec and changes nothing when it can't be taken.

    `key`: the client's own name for this submission; the owner's second one of the same key gets the first one's id.
    """

    owner: str
    spec: JobSpec
    unix_s: float
    key: str = ""


class SubmitJobs(Event, frozen=True, gc=False):
    """A client's list of jobs: all are taken, or none. `Outcome.answer` has their ids, in order.

    An InvalidSpec names the job, too: its field begins with the place in the list, as in `[3].cpu`.
    """

    jobs: tuple[SubmitJob, ...]
    unix_s: float


class WithdrawJobs(Event, frozen=True, gc=False):
    """Their submission can't be written now, and their client is told that they were not taken: they never run."""

    job_ids: tuple[int, ...]


class CancelJob(Event, frozen=True, gc=False):
    """End all tasks of a job of this home that have not ended. `tasks`: only those of these indices, () for all.

    `by`: the user, here and below, for events.
    """

    job_id: int
    unix_s: float
    tasks: Ranges = ()
    by: str = ""


class HoldJob(Event, frozen=True, gc=False):
    """Keep a job of this home from starting anything more; what runs goes on. `operator`: the owner can't undo it."""

    job_id: int
    operator: bool = False
    tasks: Ranges = ()
    by: str = ""


class ReleaseJob(Event, frozen=True, gc=False):
    """Undo a hold; NotPossible for an operator's hold, unless an operator releases it."""

    job_id: int
    operator: bool = False
    tasks: Ranges = ()
    by: str = ""


class RequeueJob(Event, frozen=True, gc=False):
    """Stop what runs of a job of this home and line it up again; NotPossible when nothing runs."""

    job_id: int
    tasks: Ranges = ()
    by: str = ""


class Drain(Event, frozen=True, gc=False):
    """An operator: take nothing new, send services away now and batch tasks after `deadline_s` (None: let them end)."""

    deadline_s: float | None
    unix_s: float
    by: str = ""
    reason: str = ""


class StopOrphans(Event, frozen=True, gc=False):
    """A user: end what runs here of a job that its home no longer knows; answers how many tasks that are."""

    job: int


class SetSetting(Event, frozen=True, gc=False):
    """An operator: set (or, without a value, remove) one of the cluster's settings, `KIND/NAME`; InvalidSpec."""

    name: str
    value: AnySetting | None
    unix_s: float
    by: str = ""


class VolumesMoved(Event, frozen=True, gc=False):
    """The shell: on which nodes users' own volumes lie now, by OWNER/NAME; "" for one that is gone."""

    nodes: dict[str, str]


class SuspensionsChanged(Event, frozen=True, gc=False):
    """The set of suspended users has changed. `users` is the complete new set."""

    users: frozenset[str]


class BeginTimeline(Event, frozen=True, gc=False):
    """The shell: this home's ledger may not know all ids that were given out, so new ones begin at `first`.

    `first` 1: it knows them all, and the timeline that it is in gets its name. `elsewhere`: the ledger comes from
    another machine, whose agent may still live where nobody here can reach it.
    """

    id: str
    first: int = 1
    from_other_host: bool = False


class MemberUp(Event, frozen=True, gc=False):
    """Gossip: this node is alive (again); its home answers for these timelines."""

    node: str
    number: int
    boot_epoch: int
    timelines: tuple[Timeline, ...] = ()


class MemberDown(Event, frozen=True, gc=False):
    """Gossip: the node's agent is gone, its host answers; containers may run, nothing is rescheduled."""

    node: str


class MemberFailed(Event, frozen=True, gc=False):
    """Gossip: the node's host is unreachable; after a grace period its tasks start elsewhere."""

    node: str


class MemberLeft(Event, frozen=True, gc=False):
    """Gossip: the node said goodbye; its containers may run on."""

    node: str


class MemberForgotten(Event, frozen=True, gc=False):
    """Gossip: the node was away for so long that nobody remembers it."""

    node: str


class GossipReceived(Event, frozen=True, gc=False):
    """Gossip: something another node published (`Publish` of the same key)."""

    node: str
    key: str
    value: bytes


class MessagesReceived(Event, frozen=True, gc=False):
    """A message of another node's (or our own) scheduling machine, and `more` that came with it, in order.

    BadMessage if any of them can't be read.
    """

    sender: str
    message: bytes
    more: tuple[bytes, ...] = ()


CPU_BOUND_MILLI = 900
"""A task that runs or waits for a core for this share of the time (in thousandths) always has more work to do."""


class TaskUse(msgspec.Struct, frozen=True, gc=False):
    """What a container used of CPU since the last sample, and waited for it; its memory but what can be taken back."""

    id: AllocationId
    cpu_milli: float
    waited_milli: float
    memory_bytes: int

    @property
    def wanted_milli(self) -> float:
        """What the task would have used without waiting. A task that is idle now and then got all it wanted, only
        later.
        """
        total = self.cpu_milli + self.waited_milli
        return total if total >= CPU_BOUND_MILLI else self.cpu_milli


class ResourcesMeasured(Event, frozen=True, gc=False):
    """This node's own capacity and use, sampled by the shell.

    `trouble`: why it can take nothing new just now, in words that go with a node's name; `unix_s`: its wall clock.
    `swap_bytes`: how much could be written out; `pressure`: as `Outlook` has it; `tasks`: what runs, in samples that
    tell of it.
    """

    capacity: Resources
    allocatable: Resources
    used: Resources
    labels: tuple[tuple[str, str], ...] = ()
    fault: str = ""
    unix_s: float = 0.0
    swap_bytes: int = 0
    pressure: tuple[int, ...] = ()
    tasks: tuple[TaskUse, ...] | None = None


class MemoryMeasured(Event, frozen=True, gc=False):
    """The shell: how much memory tasks may still take, and what those have that the machine wants guarded.

    `stalled`: the share of the last seconds in which everything waited for memory. `swapping`: a SwapOut is under way.
    """

    free_bytes: int
    tasks: tuple[tuple[AllocationId, int], ...]
    stalled: float = 0.0
    swap_free_bytes: int = 0
    swapping: bool = False


class DiskMeasured(Event, frozen=True, gc=False):
    """The shell: little is free on the disk that containers write to, less than `least`; and what each container has
    there, those that are being removed too. In bytes, or `of_files` in files."""

    free: int
    minimum: int
    tasks: tuple[tuple[AllocationId, int], ...]
    counts_files: bool = False


class ContainerStarted(ContainerEvent, frozen=True, gc=False):
    """The runtime: the container's process runs, and since when; after the agent's restart that is a while ago."""

    id: AllocationId
    started_unix_s: float
    endpoint: Endpoint = NO_ENDPOINT


class ContainerCondition(ContainerEvent, frozen=True, gc=False):
    """The shell: what a container that has not ended is doing. An unhealthy one is ended, where its job says so."""

    id: AllocationId
    condition: Condition


class ContainerEnded(ContainerEvent, frozen=True, gc=False):
    """The runtime: the container ended, or never started (`result.error`). Also what recovery found."""

    id: AllocationId
    result: Result


class RangeProgressed(ContainerEvent, frozen=True, gc=False):
    """The runtime: more became of a range's tasks. After a restart: all that became of those of a former agent's."""

    home: str
    progress: RangeProgress


class UpdateJob(Event, frozen=True, gc=False):
    """Give a job's running tasks (or those of these indices) the limits of this spec, and with all of them the job.

    `Outcome.answer` is the revision; JobChanged follows when `Scheduler.amendment` says that it is done. Raises
    InvalidSpec, UnknownJob, NotPossible or ForOperators with nothing changed.

    `timed`: the time limit was named, so also tasks that have one of their own get it. An `operator` may give running
    tasks more time, and any job more than its partition allows.
    """

    job_id: int
    spec: JobSpec
    tasks: Ranges = ()
    by: str = ""
    sets_time_limit: bool = False
    operator: bool = False


class ContainerUpdated(ContainerEvent, frozen=True, gc=False):
    """The runtime: a container's limits are those of this revision of its spec, or, with `why`, the former ones."""

    id: AllocationId
    revision: int
    reason: str = ""


class ContainerFrozen(ContainerEvent, frozen=True, gc=False):
    """The runtime: nothing of what FreezeContainer named runs any more; or, with `why`, it goes on as before."""

    id: AllocationId
    reason: str = ""


class ContainerThawed(ContainerEvent, frozen=True, gc=False):
    """The runtime: what ThawContainer named goes on."""

    id: AllocationId


class ContainerEvents(Event, frozen=True, gc=False):
    """What containers of this node did at about the same time, in order: one look at what follows is enough."""

    events: tuple[ContainerEvent, ...]


class HomeHeldUntil(Event, frozen=True, gc=False):
    """The shell: before this moment nobody else can be this home; told again and again as it moves on."""

    until_s: float


class SetAccepting(Event, frozen=True, gc=False):
    """An operator: whether this node takes new allocations (cordon), and why it does not."""

    accepting: bool
    by: str = ""
    reason: str = ""
    unix_s: float = 0.0


class EnsureSite(Event, frozen=True, gc=False):
    """A door: a request asks for this site (`wake`), or only defines it. `Outcome.answer` is its SiteView.

    `lacking`: why it is to stay what it was, though something else is wished for.

    Raises NotPossible (another owner's site), Overloaded, InvalidSpec with nothing changed.
    """

    site: Site
    wake: bool = True
    stale_reason: str = ""


class SiteUsed(Event, frozen=True, gc=False):
    """A door: the number of open connections to a site. The last one was used `age_s` ago, the site is busy for
    `busy_s`. `jobs`: whose containers they lead to. `unseen`: a front end was told the address, and has its own.
    """

    key: str
    gateway: str
    open: int
    age_s: float = 0.0
    busy_s: float = 0.0
    jobs: tuple[int, ...] = ()
    unseen: bool = False


class SiteReady(Event, frozen=True, gc=False):
    """The shell: the container that ProbeSite named answers."""

    key: str
    id: AllocationId


class SiteUnready(Event, frozen=True, gc=False):
    """The shell: the container that ProbeSite named did not answer in time; or a door (no `id`): it does no more."""

    key: str
    reason: str
    id: AllocationId | None = None


class SleepSite(Event, frozen=True, gc=False):
    """Its owner: end the site's container now; UnknownSite, NotPossible for one that is always on."""

    key: str


class RestartSite(Event, frozen=True, gc=False):
    """Its owner wants another container for a site, which runs this. `Outcome.answer` is its SiteView; UnknownSite."""

    key: str
    spec: JobSpec


class RemoteSitesReported(Event, frozen=True, gc=False):
    """Another node tells what it keeps; of two keepers of a site one gives up. `Outcome.answer`: what both keep."""

    node: str
    sites: tuple[ControlledSite, ...]


class RemoveSite(Event, frozen=True, gc=False):
    """Forget a site and end its container; UnknownSite. `moved`: another node keeps it from now on."""

    key: str
    moved: bool = False


class SiteTaskFrozen(Event, frozen=True, gc=False):
    """The shell: FreezeSiteTask was carried out, or can't be. `use`: what it had, if its node says so."""

    key: str
    job: int
    worked: bool
    use: SiteUse | None = None


class SiteTaskThawed(Event, frozen=True, gc=False):
    """The shell: ThawSiteTask was carried out."""

    key: str
    job: int


class WakeSiteTask(Event, frozen=True, gc=False):
    """The shell: a site's container is to go on here. `Outcome.answer`: whether there is room; if not, it ends."""

    id: AllocationId


class DeployService(ServiceEvent, frozen=True, gc=False):
    """Its owner: have a service run this. `Outcome.answer` is its ServiceView; with `plan` nothing is changed.

    `replicas`, `at_once`: None leaves them as they are. `again`: new instances also where it runs just that. Raises
    InvalidSpec, NotPossible, Overloaded with nothing changed.
    """

    owner: str
    name: str
    spec: JobSpec
    replicas: int | None
    at_once: int | None
    unix_s: float
    plan: bool = False
    by: str = ""
    force_restart: bool = False
    operator: bool = False
    """Whether the request comes from an operator, who may see other users' services."""


class ScaleService(ServiceEvent, frozen=True, gc=False):
    """Its owner: another number of instances. Answered like DeployService; UnknownService."""

    key: str
    replicas: int
    by: str = ""


class RollBackService(ServiceEvent, frozen=True, gc=False):
    """Its owner: back to the version before (0), or to this one. Answered like DeployService; UnknownService."""

    key: str
    version: int = 0
    by: str = ""


class PinServiceAddress(Event, frozen=True, gc=False):
    """The agent reports that a service skipped `step` candidate addresses. Only the service's controller stores it."""

    key: str
    step: int


class RemoveService(ServiceEvent, frozen=True, gc=False):
    """Its owner: end all instances and forget the service; UnknownService."""

    key: str
    by: str = ""


class SetSchedule(Event, frozen=True, gc=False):
    """Its owner: have a job run at these times. `Outcome.answer` is its ScheduleView. InvalidSpec, Overloaded.

    `new`: NotPossible if there is one of its name. `test`: nothing is changed.
    """

    schedule: Schedule
    unix_s: float
    new: bool = False
    test: bool = False
    by: str = ""


class ScheduleStep(enum.StrEnum):
    """What an owner wants of a schedule."""

    PAUSE = "pause"
    RESUME = "resume"
    RUN = "run"
    REMOVE = "remove"


class ControlSchedule(Event, frozen=True, gc=False):
    """Its owner wants this of a schedule. Answered like SetSchedule; UnknownSchedule, NotPossible."""

    key: str
    step: ScheduleStep
    unix_s: float
    by: str = ""
    operator: bool = False


class Timer(Event, frozen=True, gc=False):
    """The time `Scheduler.next_timer()` named has come (or any later time)."""
