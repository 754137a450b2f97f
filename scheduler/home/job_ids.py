"""Issue a home's job IDs, each at most once, and track which IDs the current ledger has issued.

Other nodes may hold state for an ID that an earlier, lost ledger of the same home issued (see
`scheduler/model/timeline.py`). The home leaves that state alone, because the earlier ledger may be recovered. Nodes
eventually stop tasks that no home claims (see `scheduler/executor/orphans.py`).

A ledger from the first release has no timeline, and treats every ID with its node number as its own.
"""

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
    """Return the highest sequence number among the job IDs that a ledger has issued under the node number `number`.

    A job ID consists of a sequence number and a node number. If `number` is 0, the ledger's latest node number is used.
    """
    timelines = stored_timelines(rows)
    latest_number = last_number(rows)
    number = number or latest_number
    newest_id = max((job for job in map(int, rows.get(JOBS, ())) if home_number(job) == number), default=0)
    stored = get_meta_number(rows, "sequence") if number == latest_number else 0
    newest_sequence, _ = split_job_id(newest_id)
    timeline_ends = [timeline.last for timeline in timelines if timeline.number == number]
    return max(newest_sequence, stored, *timeline_ends)


def stored_timelines(rows: Rows) -> Timelines:
    """Return the timelines (spans of issued job IDs) that a ledger records, newest first."""
    stored = rows.get(META, {}).get(TIMELINES)
    return _decoder.decode(stored) if stored else ()


def last_number(rows: Rows) -> int:
    """Return the node number with which a ledger last issued IDs, or 0 if it never issued any."""
    timelines = stored_timelines(rows)
    if timelines and timelines[0].number:
        return timelines[0].number
    for job_id in rows.get(JOBS, ()):
        number = home_number(int(job_id))
        if number:
            return number
    return 0


class JobIds:
    """The job ID allocator of one home. `timelines` lists the ledger's timelines, newest first."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._last_number = number
        """The node number that the sequence belongs to.

        After renumbering, this is the old number until a new timeline starts.
        """
        self._sequence = 0
        self.timelines: tuple[Timeline, ...] = ()

    def restore(self, rows: Rows) -> None:
        self._last_number = last_number(rows) or self._number
        self._sequence = last_sequence(rows)
        self.timelines = stored_timelines(rows)

    def allocate(self) -> int:
        """Return a new, unique job ID."""
        self._sequence += 1
        return make_job_id(self._sequence, self._number)

    def reserve_element_ids(self, count: int, unix_s: float) -> bool:
        """Reserve the next `count` job IDs for the elements of an array. Return False if that is not safe.

        After a loss of the ledger, IDs restart from a value that is derived from the clock. IDs above the current such
        value could be issued twice, so they are not reserved. This can happen for about a minute after such a loss, or
        if the clock is not set.
        """
        if self._sequence + count > sequence_at(unix_s, self._number):
            return False
        self._sequence += count
        return True

    def save_sequence(self, fx: Effects) -> None:
        """Write the counter from which job IDs are allocated to the ledger.

        This is needed when the stored jobs no longer imply it, after a job is deleted or IDs are reserved for an array.
        """
        put_meta_number(fx, "sequence", self._sequence)

    def timeline_of(self, job_id: int) -> str:
        """Return the ID of the timeline (span of job IDs) that contains a job ID, or "" if there is none.

        Other nodes store this ID with the job's state, to tell apart equal job IDs from different ledgers.
        """
        return timeline_of(self.timelines, job_id) or ""

    def has_issued(self, job_id: int) -> bool:
        """Return whether this ledger issued a job ID, or may have done so."""
        if not self.timelines:
            return home_number(job_id) == self._number
        sequence, number = split_job_id(job_id)
        issued = number != self._number or sequence <= self._sequence
        return issued and timeline_of(self.timelines, job_id) is not None

    def lost_s(self, job_id: int, unix_s: float) -> float | None:
        """Return how long ago the ledger that issued this ID was lost, or None if the ID is not from a lost ledger."""
        if not self.timelines or self.has_issued(job_id) or self.timelines[0].first == 1:
            return None
        first = self.timelines[0].first
        sequence, _ = split_job_id(job_id)
        if sequence < first:
            return unix_s - unix_s_of(first, self._number)
        return None

    def begin_timeline(self, fx: Effects, event: BeginTimeline) -> None:
        """Start and store a new timeline (span of job IDs), above all IDs that this home may have issued before."""
        last = self._sequence
        earlier = []
        for timeline in self.timelines or (Timeline("", number=self._last_number),):
            if timeline.last:
                earlier.append(timeline)
            elif timeline.first <= last:  # A timeline that issued no ID is dropped.
                earlier.append(msgspec.structs.replace(timeline, last=last))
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
