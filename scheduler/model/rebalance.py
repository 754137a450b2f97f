"""The input and the result of the rebalancing planner, and the events that carry out a plan."""

import enum

import msgspec

from scheduler.model.events import Event
from scheduler.model.job import Constraint
from scheduler.model.job_warning import WarningText
from scheduler.model.resources import NOTHING, Resources

SITE_PREFIX = "site "
"""With a site's key, this takes the place of a service's OWNER/NAME."""
STAYS_AWAKE = -1


class Resident(msgspec.Struct, frozen=True, omit_defaults=True):
    """A task on a host."""

    job: int
    request: Resources
    used: Resources = NOTHING
    """The measured CPU demand and memory, or the request until they are known."""
    service: str = ""
    """The OWNER/NAME of a task that never finishes on its own, or "" for any other task."""
    obstacle: str = ""
    """The reason why a service's task cannot move."""
    is_global: bool = False
    tags: tuple[str, ...] = ()
    rules: tuple[Constraint, ...] = ()
    """The mandatory constraints."""
    preferences: tuple[Constraint, ...] = ()
    spread_label: str = ""
    must_spread: bool = False

    @property
    def is_movable(self) -> bool:
        return bool(self.service) and not self.obstacle


class Inventory(msgspec.Struct, frozen=True):
    """One host's capacity and tasks. Unlike a gossiped report, it has the affinity tags of all tasks."""

    name: str
    labels: dict[str, str]
    largest: Resources
    free: Resources
    headroom: Resources
    """The measured capacity that new tasks can use."""
    margin: Resources
    """The further load at which the host is overloaded. It is negative on an overloaded host."""
    residents: tuple[Resident, ...] = ()
    held: dict[int, Resources] = {}
    """The capacity that the queue holds here, by waiting job."""
    accepting: bool = True
    gpu_reserve: Resources | None = None
    """The CPU and memory that tasks without GPUs leave for each free GPU."""
    keep_rank: int | None = None
    """While hosts may sleep, the host's position in the order in which placement uses empty hosts.

    It is `STAYS_AWAKE` if emptying the host would save nothing.
    """


class Demand(msgspec.Struct, frozen=True):
    """The capacity that a waiting job needs in one partition, which is `amount` on each of `nodes` nodes."""

    job: int
    amount: Resources
    constraints: tuple[Constraint, ...] = ()
    nodes: int = 1
    partition: str = ""


class MoveCause(enum.StrEnum):
    """The purpose of a move."""

    SPREAD = "spread"
    OVERLOAD = "overload"
    JOB = "job"
    PACK = "pack"


class Move(msgspec.Struct, frozen=True):
    """The replacement of a service's instance by one on another node. `service` is OWNER/NAME."""

    service: str
    instance: int
    source: str
    target: str
    cause: MoveCause
    reason: str
    effect: str


class Unmoved(msgspec.Struct, frozen=True):
    """An instance that should move but cannot."""

    service: str
    instance: int
    node: str
    reason: str


class Room(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The nodes on which a rebalance frees capacity for a job."""

    job: int
    nodes: tuple[str, ...]
    partition: str = ""


class RebalancePlan(msgspec.Struct, frozen=True):
    """The moves in the order of their execution. `empty_hosts` run at most global services after packing.

    `is_blocked` means that no moves were found that let the job start.
    """

    summary: str
    moves: tuple[Move, ...] = ()
    unmoved: tuple[Unmoved, ...] = ()
    empty_hosts: tuple[str, ...] = ()
    room: Room | None = None
    is_blocked: bool = False
    warnings: tuple[WarningText, ...] = ()


class MoveInstance(Event, frozen=True, gc=False):
    """Start a move at a service's controller, and return its `MoveStatus`. The same `key` only returns the status."""

    service: str
    instance: int
    target: str
    key: str
    reason: str = ""


class MoveStatus(msgspec.Struct, frozen=True):
    """The progress of a move. `replacement` is the job of the new instance, or 0."""

    is_finished: bool = False
    replacement: int = 0
    failure: str = ""


class HoldRoom(Event, frozen=True, gc=False):
    """Hold freed capacity for a job at the queue leader, and rank the job first in its tier for `first_for_s`."""

    room: Room
    first_for_s: float = 0.0
