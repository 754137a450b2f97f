"""The messages between nodes' schedulers: tagged items, many in one message (`codec.py`).

Every message is a batch of items in order; a report that belongs to an answer goes before it in the same batch. Bounded
at decode: the lengths of lists are in the types. The sender's name comes from the sealed transport, never from
the message, so nobody can speak for another node. Items are idempotent; each may be lost, doubled or late.
"""

from __future__ import annotations

from math import inf
from typing import Annotated

import msgspec

from scheduler.model.condition import Condition
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.schedule import ScheduleEntry
from scheduler.model.service import Instances, ServiceEntry
from scheduler.model.settings import SettingEntry
from scheduler.model.task import NO_ENDPOINT, AllocationId, Endpoint, Result
from scheduler.model.task_range import Indices, RangeId, RangeProgress

BATCH_MAX = 1000
Ids = Annotated[tuple[AllocationId, ...], msgspec.Meta(max_length=BATCH_MAX)]
Tasks = Annotated[tuple[tuple[int, int], ...], msgspec.Meta(max_length=BATCH_MAX)]
Text = Annotated[str, msgspec.Meta(max_length=1000)]
Draws = Annotated[tuple[tuple[str, Resources], ...], msgspec.Meta(max_length=32)]
"""The quotas a job draws on, each with the amount of one task (or of a whole gang)."""
Nodes = Annotated[tuple[str, ...], msgspec.Meta(max_length=BATCH_MAX)]
RankKey = Annotated[tuple[float, ...], msgspec.Meta(max_length=16)]
"""A rank on its way: numbers that sort as the leader sorts; () is worse than any."""


class Item(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=True):
    """The base of everything said."""


class Admit(Item, frozen=True, tag="admit"):
    """Home to node: take these (index, attempt) of a job. `epoch` 0: by the home's own view, no leader's order.

    `boot_epoch` is the node's when this attempt was first asked for: a node that restarted since and does not hold the
    attempt refuses it, because it may have forgotten that it refused, ran or ended it. `reserve_s`: keep room for a
    member of a gang for so long, start nothing; the same without it then starts. `gang_nodes` is Allocation's.
    `timeline`: the one that gave out the job's id (scheduler/model/timeline.py).
    """

    job: int
    owner: str
    spec: JobSpec
    tasks: Tasks
    boot_epoch: int
    epoch: int = 0
    directive_id: int = 0
    rank: RankKey = ()
    reserve_s: float = 0.0
    gang_nodes: Nodes = ()
    timeline: Text = ""


class Reserved(Item, frozen=True, tag="reserved"):
    """Node to home: room for these members of a gang is kept for a moment."""

    job: int
    tasks: Tasks


class Admitted(Item, frozen=True, tag="admitted"):
    """Node to home: taken, durable, being started."""

    job: int
    tasks: Tasks


NODE_RESTARTED, ANSWERED_BEFORE = "the node restarted", "an attempt as new or newer was answered here"
MAY_HAVE_RUN = (NODE_RESTARTED, ANSWERED_BEFORE)
"""Causes of refusals that do not tell whether the attempt ever ran there: what its node knew of it is gone."""


class Refused(Item, frozen=True, tag="refused"):
    """Node to home: not taken, and why: a dimension with amounts, or a cause without amounts."""

    job: int
    tasks: Tasks
    cause: Text
    need: int = 0
    free: int = 0


class Started(Item, frozen=True, tag="started"):
    """Node to home: the container runs, since when, and where it is reached."""

    id: AllocationId
    endpoint: Endpoint = NO_ENDPOINT
    started_unix_s: float = 0.0


class ConditionChanged(Item, frozen=True, tag="condition"):
    """Node to home: what it is doing just now; said when it changes, and with all that I hold."""

    id: AllocationId
    condition: Condition


class Ended(Item, frozen=True, tag="ended"):
    """Node to home: how it ended; repeated until taken."""

    id: AllocationId
    result: Result


class EndedAck(Item, frozen=True, tag="taken"):
    """Home to node: these ends are in the ledger (or no longer matter); forget them."""

    ids: Ids


class Stop(Item, frozen=True, tag="stop"):
    """Home to node: end this attempt; answered by Ended, or by Gone."""

    id: AllocationId
    reason: Text


class Reconcile(Item, frozen=True, tag="census"):
    """Home to node: I believe that you hold these."""

    ids: Ids


class Gone(Item, frozen=True, tag="gone"):
    """Node to home: I don't hold these, and never will."""

    ids: Ids


class AllocationStatus(Item, frozen=True, tag="holding"):
    """Node to home: these of yours I hold and have not ended; `running` tells which run already.

    `conditions`: left out when there is nothing to say of any.
    """

    ids: Ids
    running: Annotated[tuple[bool, ...], msgspec.Meta(max_length=BATCH_MAX)]
    endpoints: Annotated[tuple[Endpoint, ...], msgspec.Meta(max_length=BATCH_MAX)] = ()
    conditions: Annotated[tuple[Condition, ...], msgspec.Meta(max_length=BATCH_MAX)] = ()
    started_unix_s: Annotated[tuple[float, ...], msgspec.Meta(max_length=BATCH_MAX)] = ()


class ReportUpdate(Item, frozen=True, tag="fresh"):
    """Node to home and leader: my newest report, and the highest leader's epoch I have seen.

    `push`: the leader is to say that it knows.
    """

    report: Report
    epoch: int = 0
    push: bool = False


class ReportAck(Item, frozen=True, tag="noted"):
    """Leader to node: I know your report of this sequence, and what you said with it."""

    boot_epoch: int
    sequence: int


class DirectiveProcessed(Item, frozen=True, tag="settled"):
    """Node to leader: I answered for this many tasks of this order; my report covers what I took."""

    epoch: int
    directive_id: int
    count: int


class GangMemberEnded(Item, frozen=True, tag="parting"):
    """Node to leader: a member of a gang of `members` ended here, and others elsewhere at this moment.

    Sent with the report that shows the free capacity. A job placed before all members have reported could overtake the
    first in the queue.
    """

    job: int
    index: int
    members: int


class PendingJob(Item, frozen=True, tag="wait"):
    """Home to leader: `wanted` tasks of this job wait for a place (0: none any more).

    `go_seen` is the leader's newest order for this job that `wanted` reflects. `since_s` and `clock_s` are on the
    home's own monotonic clock, so only ages travel. Newer means a higher (boot_epoch, version). `estimate_s`: how long
    a task is taken to run. A gang has `nodes` above 0: it waits as one (`wanted` is 1) for `per_node` tasks on each of
    so many nodes, and `attempt` will be the number of its next attempt. `images`: what it needs of them, as nodes tell
    what they have (`scheduler.placement.image_locality`). `draws`: the quotas of each of what is wanted; `owner` and
    `account`: whose share it uses.
    """

    job: int
    boot_epoch: int
    version: int
    wanted: int
    epoch: int
    last_directive_id: int
    priority: int
    since_s: float
    clock_s: float
    request: Resources
    constraints: tuple[Constraint, ...] = ()
    estimate_s: float = inf
    nodes: int = 0
    per_node: int = 1
    attempt: int = 0
    images: tuple[bytes, ...] = ()
    draws: Draws = ()
    owner: Text = ""
    account: Text = ""
    tier: int = 0


class PendingJobStatus(Item, frozen=True, tag="heard"):
    """Leader to home: I know of this job's version; its position among `waiting` jobs (0: next, -1: not in it).

    `quota`: the one that has no room for it. `making_room`: on how many nodes lower tiers are giving way to it.
    `start_in_s`: when its reservation begins, below 0 without one.
    """

    job: int
    boot_epoch: int
    version: int
    position: int
    waiting: int
    quota: Text = ""
    preempting_nodes: int = 0
    start_in_s: float = -1.0


class SyncRequest(Item, frozen=True, tag="tell"):
    """Leader to home: I lead with this epoch; tell me all that waits."""

    epoch: int


class SyncDone(Item, frozen=True, tag="told"):
    """Home to leader: you have heard all of it."""

    epoch: int


class PlaceTasks(Item, frozen=True, tag="go"):
    """Leader to home: place `count` waiting tasks of this job on this node. `go` only grows within an epoch.

    `why`: the reason for that node, to explain it to users.
    """

    epoch: int
    directive_id: int
    job: int
    node: str
    count: int
    rank: RankKey = ()
    reason: Text = ""

    @property
    def nodes(self) -> tuple[str, ...]:
        return (self.node,)


class PlaceGang(Item, frozen=True, tag="muster"):
    """Leader to home: place this gang on these nodes, all of it or nothing. Numbered like `Go`."""

    epoch: int
    directive_id: int
    job: int
    nodes: Nodes
    rank: RankKey = ()
    reason: Text = ""

    @property
    def count(self) -> int:
        """A gang waits as one."""
        return 1


class HoldCapacity(Item, frozen=True, tag="hold"):
    """Leader to node: keep this much for a waiting job from `shadow_in_s` from now on; nothing: no longer.

    One for each node and job; a newer (epoch, sequence) takes the place of an older one. `owner` is the job's home,
    `attempt` the attempt it is for (0: any). Jobs of a worse rank that are not the owner's, and may run past the shadow
    time, leave the amount free.
    """

    epoch: int
    sequence: int
    owner: str
    job: int
    attempt: int
    rank: RankKey
    shadow_in_s: float
    amount: Resources


class HoldAck(Item, frozen=True, tag="hold noted"):
    """Node to leader: I know your word of this sequence on a hold."""

    epoch: int
    sequence: int
    job: int


class DirectiveDeclined(Item, frozen=True, tag="declined"):
    """Home to leader: how many tasks of an order were not needed."""

    epoch: int
    directive_id: int
    count: int


class WatchJob(Item, frozen=True, tag="follow"):
    """Home to home: tell me how this job of that owner stands, and when it changes; repeated until it can't any more.

    `task_by_task`: with the indices above `past` that have succeeded.
    """

    job: int
    owner: Text
    task_by_task: bool = False
    past: int = -1


class WatchedJobStatus(Item, frozen=True, tag="news"):
    """Home to home: facts about a job of mine; one not `known` is none, or another owner's.

    `begun_ago_s`: for how long all its tasks have begun, -1 if they have not. `ranges`: (first, last) of the indices
    above `past` that have succeeded, `more` of which follow when asked for. `owner`: whose question this answers; ""
    from earlier releases.
    """

    job: int
    known: bool
    begun_ago_s: float = -1.0
    ended: bool = False
    succeeded: bool = False
    ranges: Tasks = ()
    past: int = -1
    more: bool = False
    owner: Text = ""


class SingletonQuery(Item, frozen=True, tag="rival?"):
    """Home to home: have you an unfinished job of this owner and name that this one has to wait for?"""

    job: int
    owner: Text
    name: Text
    submitted_unix_s: float


class SingletonResponse(Item, frozen=True, tag="rival"):
    """Home to home: this one; 0 for none."""

    job: int
    rival: int


class LeaseRequest(Item, frozen=True, tag="lease?"):
    """Node to home: may these single attempts run on? Asked at `clock_s` on my monotonic clock, in this boot."""

    ids: Ids
    boot_epoch: int
    clock_s: float


class LeaseGrant(Item, frozen=True, tag="lease"):
    """Home to node: these attempts may run, for `lease_s` from the time of the request."""

    ids: Ids
    boot_epoch: int
    clock_s: float
    lease_s: float


class Evict(Item, frozen=True, tag="evict"):
    """Node to home: I am being drained, take these elsewhere, `within_s`; repeated until told to stop them."""

    ids: Ids
    within_s: float = inf


class Preempt(Item, frozen=True, tag="preempt"):
    """Leader to node: preempt tasks below this tier until this much is free for a job that the node holds room for.

    Numbered like `Go`; repeated until answered.
    """

    epoch: int
    directive_id: int
    job: int
    tier: int
    amount: Resources


class PreemptResponse(Item, frozen=True, tag="preempting"):
    """Node to leader: tasks were asked to leave, with this grace; or there is not `enough`, so ask again after
    `within_s`.
    """

    epoch: int
    directive_id: int
    job: int
    enough: bool
    within_s: float


class PreemptTasks(Item, frozen=True, tag="give way"):
    """Node to home: have these leave for a job of this tier; repeated until told to stop or keep them."""

    job: int
    tier: int
    ids: Ids


class PreemptDeclined(Item, frozen=True, tag="keeps"):
    """Home to node: these don't give way now, or (`ever`) never again."""

    ids: Ids
    permanently: bool = False


class UpdateTasks(Item, frozen=True, tag="amend"):
    """Home to node: give these running tasks the limits of this spec; `revision` only grows."""

    job: int
    revision: int
    spec: JobSpec
    tasks: Tasks


class TasksUpdated(Item, frozen=True, tag="amended"):
    """Node to home: done, or (with a cause) refused, and then the former limits hold."""

    job: int
    revision: int
    tasks: Tasks
    cause: Text = ""
    need: int = 0
    free: int = 0


class SettingsSync(Item, frozen=True, tag="settings"):
    """Node to node: entries of the cluster's settings as I have them, and the digest of all; `answer` with yours."""

    entries: Annotated[tuple[SettingEntry, ...], msgspec.Meta(max_length=BATCH_MAX)]
    digest: bytes
    wants_reply: bool


class QuotaUsage(Item, frozen=True, tag="tally"):
    """Home to leader: what my live attempts draw on a quota. Newer means a higher (boot_epoch, version)."""

    quota: Text
    boot_epoch: int
    version: int
    amount: Resources


class UsageCharges(Item, frozen=True, tag="spent"):
    """Home to leader: (account, user, core seconds) of my jobs' recent use, decayed. Of too many, only the largest."""

    charges: Annotated[tuple[tuple[str, str, float], ...], msgspec.Meta(max_length=BATCH_MAX)]


class QuotaUsageAck(Item, frozen=True, tag="tally!"):
    """Leader to home: I know."""

    quota: Text
    version: int


# Ranges: only sent to nodes whose labels tell of them, because earlier releases can't read these items.


class BindRange(Item, frozen=True, tag="range"):
    """Home to node: work off the tasks at these places of a job, so many at once. `order` names no tasks."""

    id: RangeId
    request: Admit
    positions: Tasks
    slots: int


class CheckRange(Item, frozen=True, tag="range?"):
    """Home to node: have you this range? Begin no more than its first `keep` tasks. `boot_epoch` is as in Admit."""

    id: RangeId
    boot_epoch: int
    keep: int


class RangeStatus(Item, frozen=True, tag="range is"):
    """Node to home: I have it, and keep to so many tasks. What it says of tasks is repeated until taken."""

    progress: RangeProgress
    keep: int


class RangeRefused(Item, frozen=True, tag="no range"):
    """Node to home: I don't have it, and never will, for one of Refused's causes. `up_s`: since my agent started."""

    id: RangeId
    cause: Text
    up_s: float


class RangeAck(Item, frozen=True, tag="range!"):
    """Home to node: what became of these tasks is in the ledger (or no longer matters)."""

    id: RangeId
    indices: Indices


# Services: only sent to nodes that gossip about them, because earlier releases can't read these items.

SERVICES_MAX = 5_000
"""The most services in a cluster."""
Versions = Annotated[tuple[tuple[str, int, int], ...], msgspec.Meta(max_length=SERVICES_MAX)]


class ServiceVersions(Item, frozen=True, tag="services?"):
    """Node to node: (key, version, author) of each service that I know; tell me newer ones, and `answer` with yours."""

    known: Versions
    wants_reply: bool


class ServiceUpdate(Item, frozen=True, tag="service"):
    """Node to node: this is a service by now, or was one."""

    entry: ServiceEntry


class NodeInstances(Item, frozen=True, tag="instances"):
    """Node to all: the containers of a service that I have, all of them. Newer means a higher (boot_epoch, sequence).

    Without a `service`: what I told before this life of mine, and not since, is no more.
    """

    service: Text
    boot_epoch: int
    sequence: int
    instances: Instances = ()


class NodeInstancesAck(Item, frozen=True, tag="instances!"):
    """I know."""

    service: Text
    boot_epoch: int
    sequence: int


class StopInstance(Item, frozen=True, tag="stop instance"):
    """Keeper to node: end this container of a service whose home may be away."""

    service: Text
    id: AllocationId
    reason: Text


SCHEDULES_MAX = 1_000
"""The most schedules in a cluster."""


class ScheduleVersions(Item, frozen=True, tag="schedules?"):
    """As ServicesKnown; these messages, too, only go to nodes that gossip about schedules."""

    known: Annotated[tuple[tuple[str, int, int], ...], msgspec.Meta(max_length=SCHEDULES_MAX)]
    wants_reply: bool


class ScheduleUpdate(Item, frozen=True, tag="schedule"):
    """As ServiceTold."""

    entry: ScheduleEntry


class VoteRequest(Item, frozen=True, tag="moment?"):
    """Keeper to all: let me, and nobody else, start the run of a schedule for this moment."""

    schedule: Text
    unix_s: int


class VoteResponse(Item, frozen=True, tag="moment"):
    """The answer, with the unfinished runs of that schedule that this node knows best."""

    schedule: Text
    unix_s: int
    granted: bool
    jobs: Annotated[tuple[int, ...], msgspec.Meta(max_length=BATCH_MAX)] = ()


SLACK_S = 0.005
"""A job may pass a shadow time by this much: what a message takes on its way must not decide."""
