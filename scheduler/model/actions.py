"""The output of the scheduler: changes of the ledger, actions for the node to carry out, and their container."""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from scheduler.model.notice import Notice
from scheduler.model.site import Site
from scheduler.model.task import Allocation, AllocationId
from scheduler.model.task_range import RangeId, TaskRange
from scheduler.model.timeline import Timeline

# --- changes of the ledger


class Put(msgspec.Struct, frozen=True, gc=False):
    """Store a row. Keys are text; the machine owns the encoding of the value."""

    table: str
    key: str
    value: bytes


class Delete(msgspec.Struct, frozen=True, gc=False):
    """Remove a row, if it is there."""

    table: str
    key: str


Change = Put | Delete

# --- actions


class Action(msgspec.Struct, frozen=True, gc=False):
    """The base of everything that a node is to carry out."""


class Send(Action, frozen=True, gc=False):
    """Give a message to a node's scheduling machine (`Received` there); `to` may be this node itself."""

    to: str
    message: bytes


class StartContainer(Action, frozen=True, gc=False):
    """Set up and start; answer with ContainerStarted, then ContainerEnded. Idempotent by id.

    With `lease_until_s`, on this node's monotonic clock, only before then, and stopped then unless renewed.
    """

    allocation: Allocation
    lease_until_s: float | None = None


class RenewLease(Action, frozen=True, gc=False):
    """Let the container run until this moment of this node's monotonic clock."""

    id: AllocationId
    until_s: float


class UpdateContainer(Action, frozen=True, gc=False):
    """Give a running container its changed allocation's limits; answer with ContainerUpdated."""

    allocation: Allocation
    revision: int


class FreezeContainer(Action, frozen=True, gc=False):
    """Have a container stand still for a job of a higher tier; answer with ContainerFrozen once the kernel says so.

    `again`: a former agent may have done it, so that one which stands does so for that job.
    """

    id: AllocationId
    job: int
    recovering: bool = False


class ThawContainer(Action, frozen=True, gc=False):
    """Let it go on, however often that has to be tried; answer with ContainerThawed."""

    id: AllocationId


class CapMemory(Action, frozen=True, gc=False):
    """Let a container have no more memory than this for now, whatever its limit; 0: as its limit says.

    `firm`: it is killed when it wants more. Else it may first be slowed down.
    """

    id: AllocationId
    size_bytes: int
    hard: bool


class SwapOut(Action, frozen=True, gc=False):
    """Move the memory of these frozen containers to swap, one after the other."""

    ids: tuple[AllocationId, ...]


class SetCpuWeight(Action, frozen=True, gc=False):
    """Reduce a container's CPU weight to so many thousandths of its usual one."""

    id: AllocationId
    permille: int


class StopContainer(Action, frozen=True, gc=False):
    """End the container (signal, grace, kill); answer with ContainerEnded, also when there is none."""

    id: AllocationId
    grace_s: float
    reason: str


class RemoveContainer(Action, frozen=True, gc=False):
    """Remove what is left of an ended container; its kept output stays for as long as the shell's bound allows."""

    id: AllocationId


class StartRange(Action, frozen=True, gc=False):
    """Work off a range; answer with RangeProgressed until it has no slots, and each task was told of."""

    range: TaskRange


class ShortenRange(Action, frozen=True, gc=False):
    """Begin none of a range's tasks but the first `keep`."""

    id: RangeId
    keep: int


class RemoveRange(Action, frozen=True, gc=False):
    """Remove what the workers of a range that is over wrote down."""

    id: RangeId


class OrphansChanged(Action, frozen=True, gc=False):
    """The home of these tasks began anew without knowing them, so that they end in `grace_s`; or (None) knows them
    again.

    For the log.
    """

    home: str
    ids: tuple[AllocationId, ...]
    grace_s: float | None


class TimelinesChanged(Action, frozen=True, gc=False):
    """This home answers for these timelines from now on: tell all nodes."""

    timelines: tuple[Timeline, ...]


class Publish(Action, frozen=True, gc=False):
    """Gossip this under the node's name (`Heard` elsewhere). `load`: only how full the node or its queue is."""

    key: str
    value: bytes
    load: bool = False


class JobChanged(Action, frozen=True, gc=False):
    """A job of this home changed: wake the callers that wait for it."""

    job_id: int


class ProbeSite(Action, frozen=True, gc=False):
    """Try until a site's container answers there, or `ready_s` is over; tell by SiteReady or SiteUnready."""

    key: str
    id: AllocationId
    address: str
    port: int
    path: str
    ready_s: float


class FreezeSiteTask(Action, frozen=True, gc=False):
    """Freeze the container of a site's task on that node; answer with SiteTaskFrozen."""

    key: str
    id: AllocationId
    node: str


class ThawSiteTask(Action, frozen=True, gc=False):
    """Let it go on; answer with SiteTaskThawed, also when it was not frozen."""

    key: str
    id: AllocationId
    node: str


class SiteChanged(Action, frozen=True, gc=False):
    """A site kept here changed: wake the callers that wait for it, and tell the doors that know it.

    `everywhere`: it is new, gone or has other hosts, which doors that never heard of it must know, too.
    """

    key: str
    everywhere: bool = False


class MoveSite(Action, frozen=True, gc=False):
    """A sleeping site should be kept by another node: tell it (EnsureSite without `wake`), then RemoveSite here."""

    site: Site
    controller: str


class ServiceChanged(Action, frozen=True, gc=False):
    """A service or its instances changed: wake the callers that wait for it, and route requests accordingly."""

    key: str


@dataclass(slots=True)
class Outcome:
    """First make `changes` durable, then carry out `actions`, in order. `answer`: what the event's sender is told.

    `notices`: the events to publish, once the changes are durable.
    """

    changes: list[Change] = field(default_factory=list)
    actions: list[Action] = field(default_factory=list)
    answer: object = None
    notices: list[Notice] = field(default_factory=list)
