"""Timelines, which guarantee that a home never issues the same job ID twice.

A timeline is a span of job IDs issued by one ledger. A home's first timeline starts at sequence number 1. A new
timeline starts whenever the ledger may be missing IDs that were already issued: it was lost, restored or copied, or
other nodes have seen a newer state. The new timeline starts at a sequence number derived from the current time. No
earlier timeline can have reached that number, so no coordination is needed.

Everything that other nodes store for a home (allocations, results, output) belongs to the timeline that issued the job
ID. A home is responsible only for the timelines that its ledger records.

The design follows PostgreSQL's timelines, which distinguish the histories of a restored database.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, NamedTuple

import msgspec

from scheduler.model.errors import SchedulerError
from scheduler.model.job_id import SHORT_NUMBER_MAX, split_job_id

ZERO_UNIX_S = 1_767_225_600
"""2026-01-01, the epoch of time-based sequence numbers. A clock that shows an earlier time is wrong."""
TIMELINES_MAX = 16


class SequenceRate(NamedTuple):
    """The growth rate and upper bound of time-based sequence numbers.

    The rate must exceed the average rate at which a home issues IDs between the starts of two timelines.
    """

    per_s: int
    highest: int


SHORT_IDS = SequenceRate(per_s=16_384, highest=(1 << 53) // 1000)
"""For homes up to 999. These IDs last until 2043 and stay within the integers that any JSON parser reads exactly."""
LONG_IDS = SequenceRate(per_s=128, highest=10**11)
"""For homes above 999, whose IDs have fewer digits for the sequence number (see `job_id.py`).

Such clusters have more homes to share the load. These IDs last until 2050.
"""


class ClockUnset(SchedulerError):
    """A new timeline cannot start, because the host's clock is wrong by years."""


class Timeline(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One timeline of a home."""

    id: str
    first: int = 1
    last: int = 0
    """The last sequence number that the ledger records for the timeline, or 0 for the current timeline."""
    number: int = 0
    """The node number in the timeline's job IDs. 0 means the home's current number."""

    def covers(self, job_id: int) -> bool:
        """Return whether a job ID lies in this timeline's span of IDs and has its node number."""
        sequence, number = split_job_id(job_id)
        if self.number not in (0, number) or sequence < self.first:
            return False
        return not self.last or sequence <= self.last


Timelines = Annotated[tuple[Timeline, ...], msgspec.Meta(max_length=TIMELINES_MAX)]
"""The timelines that a home's ledger records, newest first."""


def timeline_of(timelines: Sequence[Timeline], job_id: int) -> str | None:
    """Return the ID of the timeline (span of job IDs) that contains a job ID.

    Return None if no timeline contains it, and "" if `timelines` is empty.
    """
    if not timelines:
        return ""
    for timeline in timelines:
        if timeline.covers(job_id):
            return timeline.id
    return None


def is_responsible_for(timelines: Sequence[Timeline], timeline: str, job_id: int) -> bool:
    """Return whether a job belongs to the ledger of a home that publishes `timelines`, its spans of job IDs.

    `timeline` is the ID of the timeline that was stored with the job, or "" if that is unknown.
    """
    issuing = timeline_of(timelines, job_id)
    if issuing is None:
        return False
    return not issuing or not timeline or issuing == timeline


class HomeIndex:
    """Maps job IDs to homes, based on the timelines that the homes announce.

    Two homes can have had the same node number if each considered the other permanently lost. Their job IDs still
    differ. Among the timelines with that number, an ID belongs to the one that started last before the ID.

    Two homes can even announce the same timeline, if a host was renamed or its data directory was copied. The ID then
    belongs to the home whose ledger covers it. If both do, it belongs to the home that booted last.
    """

    def __init__(self) -> None:
        self._timelines: dict[int, dict[str, tuple[Timeline, ...]]] = {}
        self._numbers: dict[str, set[int]] = {}
        self._boot_epochs: dict[str, int] = {}

    def set(self, name: str, number: int, timelines: Sequence[Timeline], boot_epoch: int = 0) -> None:
        """Record which spans of job IDs (timelines) a home is responsible for, replacing its earlier entry.

        A home without timelines counts as having started at sequence number 1.
        """
        self.remove(name)
        by_number: dict[int, tuple[Timeline, ...]] = {}
        for timeline in timelines or (Timeline(id=""),):
            timeline_number = timeline.number or number
            by_number[timeline_number] = (*by_number.get(timeline_number, ()), timeline)
        for timeline_number, number_timelines in by_number.items():
            self._timelines.setdefault(timeline_number, {})[name] = number_timelines
        self._numbers[name] = set(by_number)
        self._boot_epochs[name] = boot_epoch

    def remove(self, name: str) -> None:
        for number in self._numbers.pop(name, ()):
            del self._timelines[number][name]
        self._boot_epochs.pop(name, None)

    def home_of(self, job_id: int) -> str | None:
        """Return the home that is authoritative for a job ID, or None if no home has the ID's node number."""
        sequence, number = split_job_id(job_id)
        homes = self._timelines.get(number)
        if not homes:
            return None
        if len(homes) == 1:
            return next(iter(homes))

        def claim(name: str) -> tuple[int, bool, int]:
            starts = []
            for timeline in homes[name]:
                if timeline.first <= sequence:
                    covers_id = not timeline.last or sequence <= timeline.last
                    starts.append((timeline.first, covers_id))
            latest_start, covers_id = max(starts, default=(0, False))
            return latest_start, covers_id, self._boot_epochs[name]

        return max(homes, key=claim)


def _rate_for(number: int) -> SequenceRate:
    return SHORT_IDS if number <= SHORT_NUMBER_MAX else LONG_IDS


def unix_s_of(sequence: int, number: int) -> float:
    """Return the Unix time that corresponds to a time-based sequence number of the home with this node number."""
    return ZERO_UNIX_S + sequence / _rate_for(number).per_s


def sequence_at(unix_s: float, number: int) -> int:
    """Convert a Unix time to the sequence part of a job ID, for the home node with the node number `number`.

    A home that loses its ledger later resumes issuing IDs at or above this value.
    """
    return int((unix_s - ZERO_UNIX_S) * _rate_for(number).per_s)


def first_sequence(unix_s: float, number: int, last: int = 0, jitter: float = 0.0) -> int:
    """Return the sequence number at which a home node resumes issuing job IDs when its ledger may have lost some.

    The number is derived from the time `unix_s`. `last` is the highest sequence number that the ledger records for the
    node number `number`. If the derived number is not above `last`, the clock is or was wrong. The result is then above
    `last` by an offset that `jitter` (0 to 1) selects.

    Raises ClockUnset if the clock is wrong by years.
    """
    rate = _rate_for(number)
    first = sequence_at(unix_s, number)
    if not 0 < first < rate.highest:
        raise ClockUnset(
            f"This host's clock is years {'behind' if first <= 0 else 'ahead'}. The ledger may be missing job IDs that "
            "were already issued, so new IDs must be derived from the time. Set the clock first."
        )
    if first > last:
        return first
    return last + 1 + int(jitter * rate.per_s * 86_400)


@dataclass(frozen=True, slots=True, kw_only=True)
class StartEvidence:
    """The evidence, gathered at agent startup, on whether the ledger contains all issued job IDs.

    A text field describes an observation for the operator, and is empty if nothing was observed.
    """

    empty: bool
    """The ledger has no rows, not even this node's number."""
    never_started: bool = False
    """The record of the node's creation shows that this is its first start."""
    lacks_commits: str = ""
    """The ledger is marked as possibly missing commits, because it was restored or repaired."""
    renumbered: bool = False
    """The node's number has changed, and the new number may have belonged to another node."""
    behind: bool = False
    """A file next to the ledger records a newer job than the ledger does."""
    copied: str = ""
    """The ledger's files are not the ones that the previous agent wrote."""
    left_behind: str = ""
    """The agent of an earlier ledger left traces on this host."""
    seen_by_peers: str = ""
    """Other nodes have seen an earlier start that this ledger does not record."""
    peers_unavailable: bool = False
    """The cluster has other nodes, but none of them could be queried."""

    def new_timeline_reason(self) -> str:
        """Return the reason why the ledger may be missing issued job IDs, or "" if it is complete."""
        if self.lacks_commits:
            return self.lacks_commits
        if self.seen_by_peers:
            return self.seen_by_peers
        if self.renumbered:
            return "this node's number has changed"
        if self.behind:
            return "the ledger is older than the file next to it"
        if not self.empty:
            return self.copied
        if self.never_started:
            return ""
        if self.left_behind:
            return f"the ledger is empty, but {self.left_behind}"
        if not self.peers_unavailable:
            return ""
        return "the ledger is empty, and no other node could be queried about an earlier ledger"
