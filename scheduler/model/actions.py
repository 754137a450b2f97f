"""The scheduler's output: ledger changes, actions for the driver to execute, and the `Outcome` that holds both."""

from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import msgspec

from scheduler.model.condition import FrozenFor
from scheduler.model.notice import Notice
from scheduler.model.run_claim import RunClaim
from scheduler.model.task import Allocation, AllocationId
from scheduler.model.task_range import RangeId, TaskRange
from scheduler.model.timeline import Timeline
from scheduler.model.write_lease import HeldLease

# --- Ledger changes


class Put(msgspec.Struct, frozen=True, gc=False):
    """Store a row in the ledger. The state machine defines the encoding of the value."""

    table: str
    key: str
    value: bytes


class Delete(msgspec.Struct, frozen=True, gc=False):
    """Delete a row from the ledger, if the row exists."""

    table: str
    key: str


Change = Put | Delete

# --- Actions


class Action(msgspec.Struct, frozen=True, gc=False):
    """Base class of the side effects that the driver executes for the state machine."""


class Send(Action, frozen=True, gc=False):
    """Send a message to the scheduler of node `to`, which can be the local node.

    The message arrives there as a `MessagesReceived` event.
    """

    to: str
    message: bytes


class StartContainer(Action, frozen=True, gc=False):
    """Set up and start a container. This action is idempotent per allocation ID.

    The driver responds with `ContainerStarted`, and later with `ContainerEnded`.
    """

    allocation: Allocation
    lease_until_s: float | None = None
    """The lease expiry on this node's monotonic clock.

    The container may start only before this time, and is stopped at this time unless the lease is renewed.
    """


class RequestYield(Action, frozen=True, gc=False):
    """Signal a pool worker that it should exit after its current call."""

    id: AllocationId


class RunCommand(Action, frozen=True, gc=False):
    """Let a container that waits for the rest of its gang run its command. This action is idempotent."""

    id: AllocationId


class RenewLease(Action, frozen=True, gc=False):
    """Extend a container's lease to `until_s` on this node's monotonic clock."""

    id: AllocationId
    until_s: float


class SetWriteLease(Action, frozen=True, gc=False):
    """Store a write lease for the supervisors and the next agent, before any later action is executed."""

    lease: HeldLease
    is_confirmed: bool = False
    """Whether an expired lease may become valid. Otherwise the driver responds to that with `WriteLeasesFound`."""


class DropWriteLease(Action, frozen=True, gc=False):
    """Remove the write lease for a home node's tasks."""

    home: str


class UpdateContainer(Action, frozen=True, gc=False):
    """Apply the limits of an updated allocation to its running container.

    The driver responds with `ContainerUpdated`.
    """

    allocation: Allocation
    revision: int


class FreezeContainer(Action, frozen=True, gc=False):
    """Freeze a container in favor of a higher-tier job.

    The driver responds with `ContainerFrozen` after the kernel confirms the freeze.
    """

    id: AllocationId
    job: int
    recovering: bool = False
    """Whether a previous agent process may already have frozen the container.

    If so, a container that is already frozen counts as frozen for `job`.
    """


class ThawContainer(Action, frozen=True, gc=False):
    """Thaw a container, retrying until that succeeds. The driver responds with `ContainerThawed`."""

    id: AllocationId
    suspended_s: float = 0.0
    """The total time for which the container was frozen by its node, which extends its time limit."""


class CapMemory(Action, frozen=True, gc=False):
    """Temporarily cap a container's memory, regardless of its limit. A size of 0 removes the cap."""

    id: AllocationId
    size_bytes: int
    hard: bool
    """Whether the container is killed when it exceeds the cap. Otherwise it may be throttled first."""


class SwapOut(Action, frozen=True, gc=False):
    """Move the memory of frozen containers to swap, one container at a time."""

    ids: tuple[AllocationId, ...]


class SetCpuWeight(Action, frozen=True, gc=False):
    """Reduce a container's CPU weight to `permille` thousandths of its normal weight."""

    id: AllocationId
    permille: int


class SignalContainer(Action, frozen=True, gc=False):
    """Send signals, in this order, to a container's main process or to its job steps."""

    id: AllocationId
    signals: tuple[str, ...]
    target: Literal["command", "steps", "steps_only"]
    """If no step is running, "steps" selects the descendants of the main process, and "steps_only" selects nothing."""


class StopContainer(Action, frozen=True, gc=False):
    """Stop a container: send the stop signal, wait for the grace period, then kill it.

    The driver responds with `ContainerEnded`, even if the container does not exist.
    """

    id: AllocationId
    grace_s: float
    reason: str


class Intervention(msgspec.Struct, frozen=True, gc=False):
    """The reason why a node has stopped or frozen a container on its own. The fields are those of `LocalAllocation`."""

    id: AllocationId
    unhealthy: str
    eviction_reason: str
    frozen_for: FrozenFor | None


class SaveIntervention(Action, frozen=True, gc=False):
    """Store an intervention on the host for the next agent, because the ledger does not have it yet."""

    intervention: Intervention


class DropIntervention(Action, frozen=True, gc=False):
    """Delete the host's copy of an intervention that the ledger now has."""

    intervention: Intervention


class RemoveContainer(Action, frozen=True, gc=False):
    """Clean up an exited container. Its stored output remains for as long as the driver's retention limit allows."""

    id: AllocationId


class RemoveArchives(Action, frozen=True, gc=False):
    """Delete some of an owner's archives from all reachable nodes."""

    owner: str
    digests: tuple[str, ...]


class StartRange(Action, frozen=True, gc=False):
    """Run the tasks of a range.

    The driver responds with `RangeProgressed` events until the range has no slots left and every task has been
    reported.
    """

    range: TaskRange


class ShortenRange(Action, frozen=True, gc=False):
    """Limit a range to its first `keep` tasks. The remaining tasks are not started."""

    id: RangeId
    keep: int


class RemoveRange(Action, frozen=True, gc=False):
    """Delete the files that the workers of a finished range wrote."""

    id: RangeId


class OrphansChanged(Action, frozen=True, gc=False):
    """Log that allocations became orphans, or are no longer orphans.

    An allocation is an orphan if its home started a new timeline without a record of the job.
    """

    home: str
    ids: tuple[AllocationId, ...]
    grace_s: float | None
    """The time until the orphans are stopped, or None if the home has recovered their records."""


class TimelinesChanged(Action, frozen=True, gc=False):
    """Announce to all nodes the timelines that this home is now responsible for."""

    timelines: tuple[Timeline, ...]


class Publish(Action, frozen=True, gc=False):
    """Publish a value by gossip under this node's name. Other nodes receive it as `GossipReceived`."""

    key: str
    value: bytes
    load: bool = False
    """Whether the value only updates the load of the node or of its queue."""


class ClaimRun(Action, frozen=True, gc=False):
    """Store a claim in etcd if it wins over the stored one, and then post `RunClaimed`. A failure has no response."""

    claim: RunClaim


class StoredObject(NamedTuple):
    """A setting, service or schedule as the store holds it. The fields are those of `cluster.store.replica.Record`."""

    key: str
    version: int
    revision: int
    value: bytes
    expires_unix_s: float


class ShareObjects(Action, frozen=True, gc=False):
    """Pass objects to the store. With `announce`, it sends them to all nodes at once."""

    objects: tuple[StoredObject, ...]
    announce: bool


class RecallJobs(Action, frozen=True, gc=False):
    """Search the archive for the jobs that other jobs wait for, and post `JobsRecalled`."""


class JobChanged(Action, frozen=True, gc=False):
    """Wake the callers that are waiting for a change to one of this home's jobs."""

    job_id: int


class ProbeSite(Action, frozen=True, gc=False):
    """Probe a site's container until it responds or `ready_s` has elapsed.

    The driver responds with `SiteReady` or `SiteUnready`.
    """

    key: str
    id: AllocationId
    address: str
    port: int
    path: str
    ready_s: float


class FreezeSiteTask(Action, frozen=True, gc=False):
    """Freeze the container of a site's task on `node`. The driver responds with `SiteTaskFrozen`."""

    key: str
    id: AllocationId
    node: str


class ThawSiteTask(Action, frozen=True, gc=False):
    """Thaw the container of a site's task. The driver responds with `SiteTaskThawed`, even if it was not frozen."""

    key: str
    id: AllocationId
    node: str


class SiteChanged(Action, frozen=True, gc=False):
    """Wake the callers that are waiting for a locally controlled site, and notify the gateways that have cached it."""

    key: str
    everywhere: bool = False
    """Whether to notify all gateways, because the site is new, was removed or has different host names."""


class MoveSite(Action, frozen=True, gc=False):
    """Offer a site to another controller node. The driver reports the outcome as `SiteOfferEnded`."""

    key: str
    controller: str
    offered_row: bytes
    """The site's row as it is stored now."""
    plain_row: bytes
    """The row without the offer."""


class ServiceChanged(Action, frozen=True, gc=False):
    """Wake the callers that are waiting for a service, and update its routing, after it or its instances changed."""

    key: str


@dataclass(slots=True)
class Outcome:
    """The result of handling one event.

    The driver must make `changes` durable before it executes `actions` in order. `scheduler/core/commit_order.py`
    has the exceptions.
    """

    changes: list[Change] = field(default_factory=list)
    actions: list[Action] = field(default_factory=list)
    answer: object = None
    """The response to the sender of the event."""
    notices: list[Notice] = field(default_factory=list)
    """User-visible events to publish after the changes are durable."""
