"""Timelines: the ranges of job ids that one ledger of a home gave out, so that no id is given out twice.

A home's first timeline begins with the sequence 1. Another one begins whenever its ledger may not know every id that
was given out before: it was lost, restored, copied, or is older than what others know. It begins at a number made of
the time, which no earlier one has reached, so nobody has to be asked. Whatever others keep for a home (allocations,
results, output) belongs to the timeline that gave out the job's id; a home answers for the timelines that its ledger
knows. After PostgreSQL's timelines, which tell the histories of a restored database apart.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, NamedTuple

import msgspec

from scheduler.model.errors import SchedulerError
from scheduler.model.job_id import SHORT_NUMBER_MAX, split_job_id

ZERO_UNIX_S = 1_767_225_600
"""2026-01-01: sequences are counted from here. No clock that is right shows less."""
TIMELINES_MAX = 16


class SequenceRate(NamedTuple):
    """How fast sequences made of the time grow, and how far: more than a home gives out between two that it begins."""

    per_s: int
    highest: int


SHORT_IDS = SequenceRate(16_384, (1 << 53) // 1000)
"""Until 2043; JSON's readers take any number up to there."""
LONG_IDS = SequenceRate(128, 10**11)
"""Of homes above 999, until 2050: their ids have less room (`job_id.py`), and such clusters more homes."""


class ClockUnset(SchedulerError):
    """The operator's fault: a new timeline needs the time, and the host's clock is wrong by years."""


class Timeline(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One of a home's. `last` is the last sequence that the home's ledger knows of it, 0 while it goes on.

    `number`: what its ids end in; 0 is the home's present number.
    """

    id: str
    first: int = 1
    last: int = 0
    number: int = 0

    def covers(self, job_id: int) -> bool:
        """Whether this can be the id of a job of its."""
        sequence, number = split_job_id(job_id)
        return self.number in (0, number) and self.first <= sequence and (not self.last or sequence <= self.last)


Timelines = Annotated[tuple[Timeline, ...], msgspec.Meta(max_length=TIMELINES_MAX)]
"""Those that a home's ledger knows, newest first; () is a home that says nothing of them, of the first release."""


def timeline_of(timelines: Sequence[Timeline], job_id: int) -> str | None:
    """Return which of them gave out a job's id; None: none of them. Empty where nothing is known."""
    if not timelines:
        return ""
    return next((each.id for each in timelines if each.covers(job_id)), None)


def is_responsible_for(timelines: Sequence[Timeline], timeline: str, job_id: int) -> bool:
    """Whether a home with these timelines is the one that gave out this id in that timeline ("": not known)."""
    issuing = timeline_of(timelines, job_id)
    return issuing is not None and (not issuing or not timeline or issuing == timeline)


class HomeIndex:
    """Which home a job's id belongs to, as far as the homes say.

    Two may have had the same number, while each thought the other gone for good. Their ids differ all the same: of the
    timelines with that number, the one that began last before the id is the one that gave it out. Two may even say that
    they have the same timeline: a host has another name now, or its directory was copied. Then the id belongs to the
    home that knows it, and if both do, to the one that started last.
    """

    def __init__(self) -> None:
        self._timelines: dict[int, dict[str, tuple[Timeline, ...]]] = {}
        self._numbers: dict[str, set[int]] = {}
        self._boot_epochs: dict[str, int] = {}

    def set(self, name: str, number: int, timelines: Sequence[Timeline], boot_epoch: int = 0) -> None:
        """Learn or change a home. One without timelines is of the first release, and began with sequence 1."""
        self.remove(name)
        by_number: dict[int, tuple[Timeline, ...]] = {}
        for each in timelines or (Timeline(""),):
            by_number[each.number or number] = (*by_number.get(each.number or number, ()), each)
        for timeline_number, number_timelines in by_number.items():
            self._timelines.setdefault(timeline_number, {})[name] = number_timelines
        self._numbers[name] = set(by_number)
        self._boot_epochs[name] = boot_epoch

    def remove(self, name: str) -> None:
        for number in self._numbers.pop(name, ()):
            del self._timelines[number][name]
        self._boot_epochs.pop(name, None)

    def home_of(self, job_id: int) -> str | None:
        """Return the home that gave out an id, or would know that nobody did; None if no home has its number."""
        sequence, number = split_job_id(job_id)
        homes = self._timelines.get(number)
        if not homes:
            return None
        if len(homes) == 1:
            return next(iter(homes))

        def claim(name: str) -> tuple[int, bool, int]:
            starts = [(each.first, not each.last or sequence <= each.last) for each in homes[name]]
            return *max((each for each in starts if each[0] <= sequence), default=(0, False)), self._boot_epochs[name]

        return max(homes, key=claim)


def _rate_for(number: int) -> SequenceRate:
    return SHORT_IDS if number <= SHORT_NUMBER_MAX else LONG_IDS


def unix_s_of(sequence: int, number: int) -> float:
    """Return when a sequence was made of the time, for a home of this number."""
    return ZERO_UNIX_S + sequence / _rate_for(number).per_s


def sequence_at(unix_s: float, number: int) -> int:
    """Return the sequence that is made of a moment, for a home of this number: no later timeline begins below it."""
    return int((unix_s - ZERO_UNIX_S) * _rate_for(number).per_s)


def first_sequence(unix_s: float, number: int, last: int = 0, jitter: float = 0.0) -> int:
    """Return where a timeline that isn't a home's first begins, for one of this number; ClockUnset.

    `last`: the highest sequence of that number that the ledger knows of. If the clock shows less, one of the two was
    wrong, and what was given out above `last` is not known: then it begins some way above, as far as `chance` (0 to 1)
    says.
    """
    rate, first = _rate_for(number), sequence_at(unix_s, number)
    if not 0 < first < rate.highest:
        raise ClockUnset(
            f"This host's clock is years {'behind' if first <= 0 else 'ahead'}. The ledger may be missing job IDs that "
            "were already issued, so new IDs must be derived from the time. Set the clock first."
        )
    return first if first > last else last + 1 + int(jitter * rate.per_s * 86_400)


@dataclass(frozen=True, slots=True, kw_only=True)
class StartEvidence:
    """What is found when a home's agent starts. Texts say what was seen, for the operator; empty is nothing."""

    empty: bool
    """Its ledger has nothing, not even this node's number."""
    never_started: bool = False
    """It is known from the node's creation that this is its very first start."""
    lacks_commits: str = ""
    """The ledger says itself that it may lack some: it was restored or repaired."""
    renumbered: bool = False
    """This node has another number than before, which may have been another node's."""
    behind: bool = False
    """A file beside the ledger knows of a newer job than the ledger does."""
    copied: str = ""
    """The files are not those that the last agent wrote."""
    left_behind: str = ""
    """What an earlier ledger's agent left on this host."""
    seen_by_peers: str = ""
    """What other nodes know of an earlier start that this ledger does not know."""
    peers_unavailable: bool = False
    """There are other nodes, and none of them could tell."""

    def new_timeline_reason(self) -> str:
        """Return why ids may have been given out that this ledger doesn't know; empty when it knows all."""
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
        return (
            "the ledger is empty, and no other node could be queried about an earlier ledger"
            if self.peers_unavailable
            else ""
        )
