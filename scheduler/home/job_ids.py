"""Gives out the ids of a home's jobs, each only once ever, and knows which ids its ledger gave out.

Others may keep something of an id that this ledger never gave out: another ledger of the same home did, which was lost
or replaced (`scheduler/model/timeline.py`). That is left as it is, because that ledger may return. Nodes end tasks that
no home claims (`scheduler/executor/orphans.py`). Without a timeline, as in the first release, every id counts as this
ledger's.
"""

from __future__ import annotations

from itertools import chain

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.records import (
    JOBS,
    MAY_LACK_COMMITS,
    META,
    TIMELINES,
    Rows,
    get_meta_number,
    put_meta_number,
)
from scheduler.model.actions import TimelinesChanged
from scheduler.model.events import BeginTimeline
from scheduler.model.job_id import home_number, make_job_id, split_job_id
from scheduler.model.timeline import TIMELINES_MAX, Timeline, Timelines, sequence_at, timeline_of, unix_s_of

_decoder = msgspec.json.Decoder(Timelines)


def last_sequence(rows: Rows, number: int = 0) -> int:
    """Return the highest sequence that a ledger knows to be given out under a number; 0: the one its home had last."""
    timelines, newest = stored_timelines(rows), last_number(rows)
    number = number or newest
    newest_id = max((job for job in map(int, rows.get(JOBS, ())) if home_number(job) == number), default=0)
    stored = get_meta_number(rows, "sequence") if number == newest else 0
    return max(split_job_id(newest_id)[0], stored, *(each.last for each in timelines if each.number == number))


def stored_timelines(rows: Rows) -> Timelines:
    """Return the timelines that a ledger knows, newest first."""
    stored = rows.get(META, {}).get(TIMELINES)
    return _decoder.decode(stored) if stored else ()


def last_number(rows: Rows) -> int:
    """Return the number under which a ledger's home gave out ids last; 0 if it never did."""
    newest = (each.number for each in stored_timelines(rows)[:1])
    return next(filter(None, chain(newest, map(home_number, map(int, rows.get(JOBS, ()))))), 0)


class JobIds:
    """The ids of one home. `timelines`: those that its ledger knows, newest first."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._last_number = number
        """The number whose ids are counted: the former one, until a timeline begins with this home's new number."""
        self._sequence = 0
        self.timelines: tuple[Timeline, ...] = ()

    def restore(self, rows: Rows) -> None:
        self._last_number = last_number(rows) or self._number
        self._sequence = last_sequence(rows)
        self.timelines = stored_timelines(rows)

    def allocate(self) -> int:
        """Return an id that nobody had before."""
        self._sequence += 1
        return make_job_id(self._sequence, self._number)

    def reserve_element_ids(self, count: int, unix_s: float) -> bool:
        """Take the ids that follow the last one, for an array's elements; False if they can't have ids.

        A timeline that begins later must not give them out again, and an array may have more than the time has: that
        is so for a minute after a home lost its ledger, and where the clock is not set.
        """
        if self._sequence + count > sequence_at(unix_s, self._number):
            return False
        self._sequence += count
        return True

    def save_sequence(self, fx: Effects) -> None:
        """Store how far ids are given out, if the jobs' rows don't show it: when a job is dropped, or an array has many
        ids.
        """
        put_meta_number(fx, "sequence", self._sequence)

    def timeline_of(self, job_id: int) -> str:
        """Return the timeline that gave out an id of this ledger, for nodes that keep something of the job."""
        return timeline_of(self.timelines, job_id) or ""

    def has_issued(self, job_id: int) -> bool:
        """Whether this ledger gave out this id, or can't tell."""
        if not self.timelines:
            return home_number(job_id) == self._number
        sequence, number = split_job_id(job_id)
        issued = number != self._number or sequence <= self._sequence
        return issued and timeline_of(self.timelines, job_id) is not None

    def lost_s(self, job_id: int, unix_s: float) -> float | None:
        """Return for how long the ledger of this id has been lost; None if it is not, or nobody gave it out."""
        if not self.timelines or self.has_issued(job_id) or self.timelines[0].first == 1:
            return None
        first = self.timelines[0].first
        return unix_s - unix_s_of(first, self._number) if split_job_id(job_id)[0] < first else None

    def begin_timeline(self, fx: Effects, event: BeginTimeline) -> None:
        """Go on above all ids that others of this home's ledgers may have given out."""
        last = self._sequence
        earlier = [
            each if each.last else msgspec.structs.replace(each, last=last)
            for each in self.timelines or (Timeline("", number=self._last_number),)
            if each.last or each.first <= last  # one that gave out nothing is as if it had never been
        ]
        if event.first > 1:
            self._sequence = max(event.first - 1, last if self._last_number == self._number else 0)
            self.timelines = (Timeline(event.id, self._sequence + 1, number=self._number), *earlier)[:TIMELINES_MAX]
        else:
            self.timelines = (Timeline(event.id, number=self._number),)
        self._last_number = self._number
        fx.put(META, TIMELINES, msgspec.json.encode(self.timelines))
        fx.delete(META, MAY_LACK_COMMITS)
        self.save_sequence(fx)
        fx.act(TimelinesChanged(self.timelines))
