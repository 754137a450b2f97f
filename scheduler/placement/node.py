"""One node in the cluster view: its membership state, its latest report and the local claims on it."""

import enum
from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, field
from math import inf

from scheduler.model.allocated import GPU
from scheduler.model.gossip import OverflowLabels
from scheduler.model.power import PowerState
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.timeline import Timeline
from scheduler.placement.affinity import RUNNING_TAGS, merge_tags

_RANK_RADIX = 100_000


class Membership(enum.StrEnum):
    """A node's membership state according to gossip. It is UNHEARD until gossip first reports the node."""

    UNHEARD = "unheard"
    ALIVE = "alive"
    DOWN = "down"
    FAILED = "failed"
    LEFT = "left"


@dataclass(slots=True)
class Node:
    """One node in the cluster view."""

    name: str
    number: int = 0
    membership: Membership = Membership.UNHEARD
    report: Report | None = None
    overflow_labels: OverflowLabels | None = None
    largest: Resources = field(default_factory=Resources)
    """The largest request that the node could admit if it were empty."""
    claimed: Resources = field(default_factory=Resources)
    free: Resources = field(default_factory=Resources)
    """The reported free capacity minus the local claims."""
    labels: dict[str, str] = field(default_factory=dict)
    images: frozenset[bytes] = frozenset()
    in_flight: dict[Hashable, tuple[float, Resources]] = field(default_factory=dict)
    """The (expected release time, amount) of each claim. The time is on the local clock, or infinity if unknown."""
    claimed_tags: Counter[str] = field(default_factory=Counter)
    """The affinity tags of the claims.

    Together with the reported tags they form the label `RUNNING_TAGS`, which is updated in place.
    """
    timelines: tuple[Timeline, ...] = ()
    """The timelines that the node is responsible for as a home."""
    unbacked_milli: int = 0
    """The free CPU minus the CPU headroom. Claims reduce both, so they do not change this difference."""
    unbacked_bytes: int = 0
    """The free memory minus the memory headroom."""
    surplus_bytes: int = 0
    """The memory that the claims are expected to need beyond their requests. It is part of `unbacked_bytes`."""
    is_limited: bool = False
    """Whether the headroom is less than the free capacity."""
    is_cordoned: bool = False
    """Whether an operator cordoned the host while it was asleep or unreachable, and it has not confirmed that yet."""
    power: PowerState = PowerState.AWAKE
    drained_report: Report | None = None
    """The last report of a host that may be off."""
    ready_s: float = inf
    """The time at which a standby host could accept tasks (see `scheduler/power/standby.py`)."""
    idle_containers: int | None = None
    """The number of containers with which the host counts as idle, or None if it never sleeps automatically."""

    @property
    def headroom(self) -> Resources:
        """The reported headroom minus the local claims."""
        return Resources(self.free.cpu_milli - self.unbacked_milli, self.free.memory_bytes - self.unbacked_bytes)

    @property
    def alive(self) -> bool:
        """Whether the node's agent is responding."""
        return self.membership is Membership.ALIVE

    @property
    def usable(self) -> bool:
        """Whether the node accepts new tasks."""
        is_open = self.power is PowerState.AWAKE and not self.is_cordoned
        return is_open and self.alive and self.report is not None and self.report.accepting

    @property
    def is_standby(self) -> bool:
        """Whether the node accepts no tasks now, but is woken if a job needs it."""
        return self.ready_s < inf and self.report is not None and not self.usable

    @property
    def is_plannable(self) -> bool:
        return self.usable or self.is_standby

    @property
    def usable_from_s(self) -> float:
        """The earliest start of a task on a plannable node, which is -inf unless it is on standby."""
        return self.ready_s if self.is_standby else -inf

    @property
    def is_asleep(self) -> bool:
        """Whether the host must boot before it can accept tasks, and has not been switched on."""
        return self.power in (PowerState.STOPPING, PowerState.ASLEEP)

    @property
    def is_empty(self) -> bool:
        """Whether the node runs nothing but global services."""
        return not self.in_flight and self.report is not None and self.report.containers <= (self.idle_containers or 0)

    @property
    def is_idle(self) -> bool:
        """Whether the host is empty and may sleep."""
        return self.idle_containers is not None and self.is_empty

    @property
    def keep_rank(self) -> int:
        """The host's position in the order in which empty hosts are used and woken. They are emptied in reverse.

        Hosts with fewer GPUs come first, then larger hosts, and then lower numbers.
        """
        cores = min(self.largest.cpu_milli // 1000, _RANK_RADIX - 1)
        return ((self.largest.get(GPU) + 1) * _RANK_RADIX - cores) * _RANK_RADIX + self.number

    def set_report(self, report: Report) -> None:
        """Store a newer report and update the derived fields."""
        old, self.report = self.report, report
        self.number = report.number
        self.largest = report.largest
        if old is None or old.labels != report.labels:
            self.labels = {"node": report.node, **dict(report.labels)}
        self.update_tags()
        free = report.free
        headroom = report.headroom
        self.free = free - self.claimed
        self.unbacked_milli = free.cpu_milli - headroom.cpu_milli
        self._set_unbacked_bytes(free.memory_bytes - headroom.memory_bytes + self.surplus_bytes)

    def add_surplus(self, size_bytes: int) -> None:
        """Reduce the memory headroom without reducing the free capacity. A negative size reverses that."""
        self.surplus_bytes += size_bytes
        self._set_unbacked_bytes(self.unbacked_bytes + size_bytes)

    def _set_unbacked_bytes(self, size_bytes: int) -> None:
        self.unbacked_bytes = size_bytes
        self.is_limited = size_bytes > 0 or self.unbacked_milli > 0

    def update_tags(self) -> None:
        reported = ""
        if self.report is not None:
            reported = self.report.all_runs or self.report.runs
        runs = merge_tags(reported, self.claimed_tags)
        if runs or RUNNING_TAGS in self.labels:
            self.labels[RUNNING_TAGS] = runs

    def update_free(self) -> None:
        if self.report is not None:
            self.free = self.report.free - self.claimed


UNKNOWN = Node("")
"""The placeholder for unknown nodes."""
