"""The protocol between the schedulers of different nodes.

A message is an ordered batch of tagged items (see `codec.py`). If a response comes with a node report, the report
precedes it in the same batch. The types declare the maximum length of lists, and the decoder enforces it.

The sender's name comes from the authenticated transport, never from the message, so a node cannot impersonate another.
Any item may be lost, duplicated or delayed, so all items are idempotent.

Each docstring starts with the direction of the item. "Node" is the executing node, and "leader" is the queue leader. A
*directive* is the leader's instruction to place or preempt tasks, and is identified by (`epoch`, `directive_id`).
"""

from math import inf
from typing import Annotated

import msgspec

from scheduler.model.condition import Condition
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.layout import Slots
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.service import FinalExit, Instances
from scheduler.model.task import NO_ENDPOINT, AllocationId, Endpoint, Result
from scheduler.model.task_range import Indices, RangeId, RangeProgress, RangeRows
from scheduler.model.write_lease import LeaseTerms

BATCH_MAX = 1000
LICENCE_RELEASES_MAX = 64
Ids = Annotated[tuple[AllocationId, ...], msgspec.Meta(max_length=BATCH_MAX)]
Tasks = Annotated[tuple[tuple[int, int], ...], msgspec.Meta(max_length=BATCH_MAX)]
Text = Annotated[str, msgspec.Meta(max_length=1000)]
Draws = Annotated[tuple[tuple[str, Resources], ...], msgspec.Meta(max_length=32)]
"""The quotas that a job counts against, each with the amount for one task or for a whole gang."""
Nodes = Annotated[tuple[str, ...], msgspec.Meta(max_length=BATCH_MAX)]
RankKey = Annotated[tuple[float, ...], msgspec.Meta(max_length=16)]
"""The wire form of a rank: numbers that sort in the leader's queue order. The empty tuple ranks last."""


class Item(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=True):
    """Base class of all protocol items."""


class Admit(Item, frozen=True, tag="admit"):
    """Home to node: admit the given (index, attempt) pairs of a job."""

    job: int
    owner: str
    spec: JobSpec
    tasks: Tasks
    boot_epoch: int
    """The node's boot epoch when the attempt was first requested.

    A node that has restarted since and does not have the attempt refuses it, because the node may have forgotten that
    it refused, ran or stopped the attempt.
    """
    epoch: int = 0
    """The epoch of the leader's directive, or 0 if the home placed the tasks itself."""
    directive_id: int = 0
    rank: RankKey = ()
    reserve_s: float = 0.0
    """If set, only reserve capacity for the gang members for this long.

    The same request without `reserve_s` then starts them.
    """
    gang_nodes: Nodes = ()
    """See `Allocation.gang_nodes`."""
    timeline: Text = ""
    """The timeline that issued the job ID (see scheduler/model/timeline.py)."""
    restarts: Tasks = ()
    """The (index, `Allocation.restarts`) pairs of the tasks that had earlier attempts."""
    checkpoints: tuple[tuple[int, Text], ...] = ()
    """The (index, `Allocation.checkpoint`) pairs of the tasks that resume."""
    awaits_gang: bool = False
    """See `Allocation.awaits_gang`."""
    memory_peaks: tuple[tuple[int, int], ...] = ()
    """The (index, `Allocation.memory_peak_bytes`) pairs of the tasks that were evicted."""
    expects_headroom: bool = False
    """Whether to refuse the tasks that the node's headroom does not cover, because the home chose it for its headroom.

    Several homes can choose one node at once. The queue leader then places the refused tasks, without this condition.
    """
    gang_cores: tuple[int, ...] = ()
    """See `Allocation.gang_cores`."""
    gang_tasks: tuple[int, ...] = ()
    """See `Allocation.gang_tasks`."""
    gang_gpus: tuple[int, ...] = ()
    """See `Allocation.gang_gpus`."""
    grant: Resources | None = None
    """See `TaskRecord.grant`."""
    lease_epoch: int = 0
    """The number of times that the home has revoked the node's write lease."""


class StartCommand(Item, frozen=True, tag="start command"):
    """Home to node: all members of this attempt's gang are set up."""

    id: AllocationId


class TasksFailHere(Item, frozen=True, tag="failing"):
    """Home to node: publish that an array avoids the node.

    The item does not identify the job, because every user can read a node's report.
    """

    failed: int
    succeeded: int


class Reserved(Item, frozen=True, tag="reserved"):
    """Node to home: capacity for these gang members is briefly reserved."""

    job: int
    tasks: Tasks


class Admitted(Item, frozen=True, tag="admitted"):
    """Node to home: these attempts are durably admitted and are starting."""

    job: int
    tasks: Tasks


NODE_RESTARTED = "the node restarted"
ANSWERED_BEFORE = "an attempt as new or newer was answered here"
MAY_HAVE_RUN = (NODE_RESTARTED, ANSWERED_BEFORE)
"""The refusal causes that leave open whether the attempt ran on the node, because the node no longer has its record."""
OLDER_LEADER = "the request is from an older leader"


class Refused(Item, frozen=True, tag="refused"):
    """Node to home: these attempts were refused.

    `cause` is either a resource dimension, with the amounts in `need` and `free`, or a reason without amounts.
    For `NODE_RESTARTED` and `OLDER_LEADER`, the two fields contain epochs.
    """

    job: int
    tasks: Tasks
    cause: Text
    need: int = 0
    free: int = 0
    code: Text = ""
    """The `WarningCode` of the cause, if it has one."""


class Started(Item, frozen=True, tag="started"):
    """Node to home: the container is running, with its endpoint and start time."""

    id: AllocationId
    endpoint: Endpoint = NO_ENDPOINT
    started_unix_s: float = 0.0


class ConditionChanged(Item, frozen=True, omit_defaults=True, tag="condition"):
    """Node to home: the attempt's condition changed. `AllocationStatus` repeats the condition periodically."""

    id: AllocationId
    condition: Condition
    unix_s: float = 0.0
    """The time of the change."""


class Ended(Item, frozen=True, tag="ended"):
    """Node to home: the attempt's result. It is retransmitted until `EndedAck` arrives."""

    id: AllocationId
    result: Result


class EndedAck(Item, frozen=True, tag="taken"):
    """Home to node: these results are in the ledger or are obsolete, so the node can discard them."""

    ids: Ids


class Stop(Item, frozen=True, tag="stop"):
    """Home to node: stop this attempt. The response is `Ended` or `Gone`."""

    id: AllocationId
    reason: Text
    is_preempted: bool = False


class Reconcile(Item, frozen=True, tag="census"):
    """Home to node: confirm that these allocations, which the home has on record, exist on the node."""

    ids: Ids


class Gone(Item, frozen=True, tag="gone"):
    """Node to home: these allocations do not exist on the node, and never will."""

    ids: Ids


class AllocationStatus(Item, frozen=True, tag="holding"):
    """Node to home: the home's live allocations on the node."""

    ids: Ids
    running: Annotated[tuple[bool, ...], msgspec.Meta(max_length=BATCH_MAX)]
    """For each allocation, whether its container has started."""
    endpoints: Annotated[tuple[Endpoint, ...], msgspec.Meta(max_length=BATCH_MAX)] = ()
    conditions: Annotated[tuple[Condition, ...], msgspec.Meta(max_length=BATCH_MAX)] = ()
    """The condition of each allocation. Empty if none has a condition to report."""
    started_unix_s: Annotated[tuple[float, ...], msgspec.Meta(max_length=BATCH_MAX)] = ()


class ReportUpdate(Item, frozen=True, tag="fresh"):
    """Node to home or leader: the node's latest report, and the highest leader epoch that the node has seen."""

    report: Report
    epoch: int = 0
    push: bool = False
    """Whether the leader must acknowledge the report."""


class ReportAck(Item, frozen=True, tag="noted"):
    """Leader to node: acknowledges the report with this sequence number, and the items sent with it."""

    boot_epoch: int
    sequence: int


class DirectiveProcessed(Item, frozen=True, tag="settled"):
    """Node to leader: the node admitted or refused `count` tasks of a directive.

    Its report includes the admitted tasks.
    """

    epoch: int
    directive_id: int
    count: int


class GangMemberEnded(Item, frozen=True, tag="parting"):
    """Node to leader: a member of a gang exited, and the other members are probably exiting on their nodes too.

    This item accompanies the report that shows the freed capacity. If the leader placed jobs before all members have
    reported, a job could overtake the head of the queue.
    """

    job: int
    index: int
    members: int


class QuotaTaskEnded(Item, frozen=True, tag="quota task ended"):
    """Node to leader: a task that uses quotas exited. This item accompanies the report with the freed capacity."""

    id: AllocationId
    home: Text
    request: Resources
    draws: Draws


class QuotaReturned(Item, frozen=True, tag="quota returned"):
    """Home to leader: the preceding `QuotaUsage` items no longer count these attempts."""

    ids: Ids


class PartitionOption(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The fields of a `PendingJob` that differ in another of the job's partitions."""

    partition: Text
    priority: int
    request: Resources
    constraints: tuple[Constraint, ...]
    estimate_s: float
    draws: Draws
    tier: int
    not_before_unix_s: float = 0.0
    node_draws: Draws = ()


class PendingJob(Item, frozen=True, tag="wait"):
    """Home to leader: a job has tasks that are waiting for placement.

    A higher (`boot_epoch`, `version`) supersedes a lower one. `since_s` and `clock_s` are on the home's monotonic
    clock, so only their difference is meaningful to the leader. `owner` and `account` determine whose fair share is
    charged.
    """

    job: int
    boot_epoch: int
    version: int
    wanted: int
    """The number of waiting tasks. 0 removes the job from the queue. A gang counts as 1."""
    epoch: int
    last_directive_id: int
    """The leader's latest directive for this job that `wanted` accounts for."""
    priority: int
    since_s: float
    clock_s: float
    request: Resources
    constraints: tuple[Constraint, ...] = ()
    estimate_s: float = inf
    """The expected run time of one task."""
    nodes: int = 0
    """For a gang, the number of nodes, each of which runs `per_node` tasks. Otherwise 0."""
    per_node: int = 1
    attempt: int = 0
    """For a gang, the number of its next attempt."""
    images: tuple[bytes, ...] = ()
    """The required images, in the form in which nodes advertise them (see `scheduler.placement.image_locality`)."""
    draws: Draws = ()
    """The quota usage of each unit that `wanted` counts."""
    owner: Text = ""
    account: Text = ""
    tier: int = 0
    tags: tuple[Text, ...] = ()
    """The affinity tags of one task, which the leader counts on a node until that node reports the task."""
    worker_pool: Text = ""
    victims: tuple[Text, ...] | None = None
    """The QOS whose tasks the job may preempt, or None if the tiers alone decide."""
    partition: Text = ""
    """For a job with several partitions, the one that the fields above describe."""
    other_partitions: Annotated[tuple[PartitionOption, ...], msgspec.Meta(max_length=BATCH_MAX)] = ()
    not_before_unix_s: float = 0.0
    """For a deferred job, the end of the operator's reservation that it waits for. `constraints` apply from then."""
    in_reservation: bool = False
    """Whether the job requests an operator's reservation."""
    node_draws: Draws = ()
    """For a flexible gang, what each node beyond the fewest of its range adds to `draws`."""
    size_counts: Annotated[tuple[int, ...], msgspec.Meta(max_length=BATCH_MAX)] = ()
    """For a sweep with several sizes, the waiting tasks of each. `partition` and `other_partitions` are its sizes."""


class PendingJobStatus(Item, frozen=True, tag="heard"):
    """Leader to home: acknowledges a version of `PendingJob`, and reports the job's status in the queue."""

    job: int
    boot_epoch: int
    version: int
    position: int
    """The position among the `waiting` jobs. 0 is the head of the queue, and -1 means that the job is not queued."""
    waiting: int
    quota: Text = ""
    """The exhausted quota that blocks the job, if any."""
    preempting_nodes: int = 0
    """The number of nodes on which lower-tier tasks are being preempted for the job."""
    start_in_s: float = -1.0
    """The time until the job's reservation starts. Negative if the job has no reservation."""
    quota_dimension: Text = ""
    is_uncontested: bool = False
    """For a service, whether the jobs ahead of it can use none of its nodes."""
    is_head: bool = False
    """Whether nodes are reserved for the job, even if their release time is unknown."""


class SyncRequest(Item, frozen=True, tag="tell"):
    """Leader to home: announces a leader epoch, and requests all pending jobs."""

    epoch: int


class SyncDone(Item, frozen=True, tag="told"):
    """Home to leader: all pending jobs have been delivered."""

    epoch: int
    homes: tuple[Text, ...] = ()
    """The homes of the tasks that run on the sender's node."""


class PlaceTasks(Item, frozen=True, tag="go"):
    """Leader to home: a directive to place `count` waiting tasks of a job on `node`."""

    epoch: int
    directive_id: int
    """The number of the directive, which increases within an epoch."""
    job: int
    node: str
    count: int
    rank: RankKey = ()
    reason: Text = ""
    """The reason for choosing the node, for display to users."""
    partition: Text = ""
    """For a job with several partitions, the one in which it starts."""

    @property
    def nodes(self) -> tuple[str, ...]:
        return (self.node,)


class PlaceGang(Item, frozen=True, tag="muster"):
    """Leader to home: a directive to place a whole gang on these nodes atomically. It is numbered like `PlaceTasks`."""

    epoch: int
    directive_id: int
    job: int
    nodes: Nodes
    rank: RankKey = ()
    reason: Text = ""
    partition: Text = ""
    """For a job with several partitions, the one in which it starts."""
    shares: tuple[Slots, ...] = ()
    """For a flexible gang, the share of each of the nodes."""

    @property
    def count(self) -> int:
        """Always 1, because a gang is queued as one unit."""
        return 1


class HoldCapacity(Item, frozen=True, tag="hold"):
    """Leader to node: hold capacity for a waiting job, starting `shadow_in_s` from now. An empty amount releases the
    hold.

    There is one hold per node and job, and a higher (`epoch`, `sequence`) supersedes a lower one. Other jobs must leave
    the amount free if they have a worse rank and may run past the shadow time.
    """

    epoch: int
    sequence: int
    owner: str
    """The job's home."""
    job: int
    attempt: int
    """The attempt that the hold is for. 0 means any attempt."""
    rank: RankKey
    shadow_in_s: float
    amount: Resources


class HoldAck(Item, frozen=True, tag="hold noted"):
    """Node to leader: acknowledges the `HoldCapacity` with this sequence number."""

    epoch: int
    sequence: int
    job: int


class DirectiveDeclined(Item, frozen=True, tag="declined"):
    """Home to leader: `count` placements of a directive were not needed."""

    epoch: int
    directive_id: int
    count: int


class WatchJob(Item, frozen=True, tag="follow"):
    """Home to home: subscribe to the status of a job of `owner`. The request is repeated until the status is final."""

    job: int
    owner: Text
    task_by_task: bool = False
    """Whether the response should list the succeeded task indices above `past`."""
    past: int = -1
    task: int | None = None
    """The index of the array element to watch, or None for the whole job."""


class WatchedJobStatus(Item, frozen=True, tag="news"):
    """Home to home: the status of a watched job."""

    job: int
    known: bool
    """False if the job does not exist or belongs to another owner."""
    begun_ago_s: float = -1.0
    """The time since the last of the job's tasks started, or -1 if some have not started."""
    ended: bool = False
    succeeded: bool = False
    ranges: Tasks = ()
    """The (first, last) ranges of succeeded task indices above `past`."""
    past: int = -1
    more: bool = False
    """Whether another request would return more ranges."""
    owner: Text = ""
    """The owner named in the request."""
    task: int | None = None
    """The array element named in the request."""
    is_rerunning: bool = False
    """Whether the job did not succeed, but a rerun still can."""


class SingletonQuery(Item, frozen=True, tag="rival?"):
    """Home to home: look for an unfinished job with this owner and name that `job` must wait for."""

    job: int
    owner: Text
    name: Text
    submitted_unix_s: float


class SingletonResponse(Item, frozen=True, tag="rival"):
    """Home to home: the job that `job` must wait for, or 0 if there is none."""

    job: int
    rival: int


class LeaseRequest(Item, frozen=True, tag="lease?"):
    """Node to home: renew the leases of these `single` attempts.

    `clock_s` is the time of the request on the node's monotonic clock during `boot_epoch`.
    """

    ids: Ids
    boot_epoch: int
    clock_s: float


class LeaseGrant(Item, frozen=True, tag="lease"):
    """Home to node: these attempts may run for `lease_s`, counted from the time of the request."""

    ids: Ids
    boot_epoch: int
    clock_s: float
    lease_s: float


class TermsRequest(Item, frozen=True, tag="lease terms?"):
    """Node to home: send the terms of the write lease. `clock_s` is as in `LeaseRequest`."""

    boot_epoch: int
    clock_s: float
    oldest_serial: int
    """The node no longer uses any terms with a lower serial."""
    epoch: int = 0
    is_release: bool = False
    voted_until_s: float = -inf
    """The expiry of the votes that the node has for an expired lease. It resumes `ids` and `ranges` if confirmed."""
    ids: tuple[AllocationId, ...] = ()
    ranges: tuple[RangeId, ...] = ()

    def to_confirm(self, until_s: float, ids: tuple[AllocationId, ...], ranges: tuple[RangeId, ...]) -> TermsRequest:
        return msgspec.structs.replace(self, voted_until_s=until_s, ids=ids, ranges=ranges)


class TermsResponse(Item, frozen=True, tag="lease terms"):
    """Home to node: the response to the `TermsRequest` with this `boot_epoch` and `clock_s`."""

    boot_epoch: int
    clock_s: float
    terms: LeaseTerms
    epoch: int
    confirmed_until_s: float
    """The request's `voted_until_s` if none of its attempts has been replaced, and otherwise -inf."""


class RenewalRequest(Item, frozen=True, tag="renewal?"):
    """Node to witness: vote to renew the write lease for the tasks of `home`. `clock_s` is as in `LeaseRequest`."""

    home: Text
    boot_epoch: int
    clock_s: float
    relied_s: float
    """For how much longer the node uses the witness's earlier votes."""
    is_expired: bool
    is_leaving: bool
    """Whether the node's agent is about to stop."""
    is_spare: bool = False
    """Whether the other witnesses are enough to renew the lease, so that this one can stop without a long vote."""


class Renewal(Item, frozen=True, tag="renewal"):
    """Witness to node: a vote that lasts `lease_s` from the time of the request."""

    home: Text
    boot_epoch: int
    clock_s: float
    lease_s: float
    is_leaving: bool = False
    """Whether the witness's agent is about to stop."""


class LongRenewal(Item, frozen=True, tag="long vote"):
    """Witness to node: a `Renewal` that outlasts an agent's restart. The witness commits it before it sends it."""

    home: Text
    boot_epoch: int
    clock_s: float
    lease_s: float


class Revocation(Item, frozen=True, tag="revocation"):
    """Home to witness: stop voting on the write lease of `node`. `clock_s` is on the home's clock."""

    node: Text
    boot_epoch: int
    clock_s: float


class RevocationAck(Item, frozen=True, tag="revocation!"):
    """Witness to home: the witness refuses to vote, and its earlier votes have expired."""

    node: Text
    boot_epoch: int
    clock_s: float


class Evict(Item, frozen=True, tag="evict"):
    """Node to home: the node is draining, so move these attempts elsewhere within `within_s`.

    The item is retransmitted until the home sends `Stop`.
    """

    ids: Ids
    within_s: float = inf


class WakeHosts(Item, frozen=True, tag="wake hosts"):
    """Home to leader: a running task waits for these standby hosts before it moves.

    The task's replacement is not in the queue yet. The item is repeated until the hosts are awake.
    """

    names: Annotated[tuple[Text, ...], msgspec.Meta(max_length=BATCH_MAX)]


class SiteSample(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The usage of a site's container."""

    id: AllocationId
    memory_bytes: int
    peak_bytes: int
    cpu_milli: int
    kills: int = 0
    """The number of its processes that the kernel is known to have killed."""
    target: Text = ""
    """The node to which the site should move, because its own node is short of memory."""
    refused_forks: int = 0
    """How often its process limit has prevented a new process or thread."""


class SitesMeasured(Item, frozen=True, tag="sites"):
    """Node to home: the usage of the home's sites. It is not retransmitted, because later samples supersede it."""

    samples: Annotated[tuple[SiteSample, ...], msgspec.Meta(max_length=BATCH_MAX)]


class Preempt(Item, frozen=True, tag="preempt"):
    """Leader to node: preempt tasks below `tier` until `amount` is free for a job that has a hold on the node.

    The directive is numbered like `PlaceTasks`, and is retransmitted until the node responds.
    """

    epoch: int
    directive_id: int
    job: int
    tier: int
    amount: Resources
    victims: tuple[Text, ...] = ()
    """If set, only the tasks with one of these QOS may be preempted."""
    gangs: tuple[tuple[int, int], ...] = ()
    """The (job, array index) of the gangs to preempt first, so that all nodes choose the same ones."""


class PreemptResponse(Item, frozen=True, tag="preempting"):
    """Node to leader: the response to `Preempt`.

    If `enough` is true, tasks are being preempted with the grace period `within_s`. Otherwise the leader should retry
    after `within_s`.
    """

    epoch: int
    directive_id: int
    job: int
    enough: bool
    within_s: float


class PreemptTasks(Item, frozen=True, tag="give way"):
    """Node to home: preempt these attempts for a job of `tier`.

    The item is retransmitted until the home stops them or declines.
    """

    job: int
    tier: int
    ids: Ids


class PreemptDeclined(Item, frozen=True, tag="keeps"):
    """Home to node: these attempts cannot be preempted now or, with `permanently`, at any later time."""

    ids: Ids
    permanently: bool = False


YIELD_INTERVAL_S = 1.0
"""The interval at which `PoolWorkers` and `YieldWorkers` are repeated while they apply."""


class PoolWorker(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A running task of a worker pool, with the inputs of its rank and the resources that its exit would free."""

    id: AllocationId
    owner: Text
    account: Text
    pool: Text
    tier: int
    priority: int
    request: Resources
    draws: Draws


class PoolWorkers(Item, frozen=True, tag="pool workers"):
    """Node to leader: all pool workers of the node."""

    workers: Annotated[tuple[PoolWorker, ...], msgspec.Meta(max_length=BATCH_MAX)]


class YieldWorkers(Item, frozen=True, tag="yield workers"):
    """Leader to node: request that these pool workers exit after their current call."""

    ids: Ids


class UpdateTasks(Item, frozen=True, tag="amend"):
    """Home to node: apply the limits of `spec` to these running tasks. `revision` only increases."""

    job: int
    revision: int
    spec: JobSpec
    tasks: Tasks


class TasksUpdated(Item, frozen=True, tag="amended"):
    """Node to home: the update was applied. If `cause` is set, it was refused and the old limits remain."""

    job: int
    revision: int
    tasks: Tasks
    cause: Text = ""
    need: int = 0
    free: int = 0


class QuotaUsage(Item, frozen=True, tag="tally"):
    """Home to leader: the quota usage of the home's live attempts.

    A higher (`boot_epoch`, `version`) supersedes a lower one.
    """

    quota: Text
    boot_epoch: int
    version: int
    amount: Resources
    releases: Annotated[tuple[tuple[float, int], ...], msgspec.Meta(max_length=LICENCE_RELEASES_MAX)] = ()
    """For a licence, the expected releases as (seconds from now, count)."""


class UsageCharges(Item, frozen=True, tag="spent"):
    """Home to leader: the decayed recent usage of the home's jobs, as (account, user, core seconds).

    If there are too many entries, only the largest are sent.
    """

    charges: Annotated[tuple[tuple[str, str, float], ...], msgspec.Meta(max_length=BATCH_MAX)]


class CpuUsed(Item, frozen=True, tag="cpu"):
    """Node to home: the CPU milliseconds that running attempts have used since they started."""

    counters: Annotated[tuple[tuple[AllocationId, int], ...], msgspec.Meta(max_length=BATCH_MAX)]


class QuotaUsageAck(Item, frozen=True, tag="tally!"):
    """Leader to home: acknowledges `QuotaUsage`."""

    quota: Text
    version: int


# Range items are sent only to nodes whose labels advertise support.


class BindRange(Item, frozen=True, tag="range"):
    """Home to node: run the tasks at `positions` of a job, `slots` at a time. `request` lists no tasks."""

    id: RangeId
    request: Admit
    positions: Tasks
    slots: int
    extended: bool = False
    """Whether the range may start tasks for `EXTENDED_RANGE_S`."""
    failures_max: int = 0
    """See `TaskRange.failures_max`."""
    rows: RangeRows | None = None
    """See `TaskRange.rows`. Release 0.10 would ignore this field, so it needs cluster version 11."""


class CheckRange(Item, frozen=True, tag="range?"):
    """Home to node: report the status of a range, and start at most its first `keep` tasks.

    `boot_epoch` is as in `Admit`.
    """

    id: RangeId
    boot_epoch: int
    keep: int


class RangeStatus(Item, frozen=True, tag="range is"):
    """Node to home: the range exists and is limited to `keep` tasks.

    Task results are retransmitted until `RangeAck` arrives.
    """

    progress: RangeProgress
    keep: int


class RangeRefused(Item, frozen=True, tag="no range"):
    """Node to home: the range does not exist on the node, and never will. `cause` is as in `Refused`."""

    id: RangeId
    cause: Text
    up_s: float
    """The uptime of the node's agent."""


class RangeAck(Item, frozen=True, tag="range!"):
    """Home to node: the results of these tasks are in the ledger or are obsolete."""

    id: RangeId
    indices: Indices


SERVICES_MAX = 5_000
"""The maximum number of services in a cluster."""


class NodeInstances(Item, frozen=True, tag="instances"):
    """Node to all nodes: the complete list of a service's instances on the sender.

    A higher (`boot_epoch`, `sequence`) supersedes a lower one. An empty `service` invalidates all lists from the
    sender's earlier boots that it has not sent again.
    """

    service: Text
    boot_epoch: int
    sequence: int
    instances: Instances = ()
    exits: tuple[FinalExit, ...] = ()
    """The latest final exits. A controller that has adopted an instance does not have its job's result."""


class NodeInstancesAck(Item, frozen=True, tag="instances!"):
    """Node to node: acknowledges `NodeInstances`."""

    service: Text
    boot_epoch: int
    sequence: int


class StopInstance(Item, frozen=True, tag="stop instance"):
    """Service controller to node: stop an instance directly, because its home may be unreachable."""

    service: Text
    id: AllocationId
    reason: Text


SCHEDULES_MAX = 1_000
"""The maximum number of schedules in a cluster."""


class VoteRequest(Item, frozen=True, tag="moment?"):
    """Schedule controller to all nodes: request the exclusive right to start the run for a scheduled time."""

    schedule: Text
    unix_s: int


class VoteResponse(Item, frozen=True, tag="moment"):
    """Node to schedule controller: the response to `VoteRequest`, with the schedule's unfinished runs that the node
    tracks.
    """

    schedule: Text
    unix_s: int
    granted: bool
    jobs: Annotated[tuple[int, ...], msgspec.Meta(max_length=BATCH_MAX)] = ()


SLACK_S = 0.005
"""The tolerance by which a job may overrun a shadow time, so that message latency does not affect the decision."""
