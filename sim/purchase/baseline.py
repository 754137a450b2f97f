"""Take today's waits from the record, and only their change from the simulation.

No replay reproduces a real site, but its error is similar before and after a change. A forecast is therefore the
recorded wait, moved by the difference between two replays of the same period. Without a change, it equals the record.
"""

from math import sqrt
from typing import NamedTuple

from sim.purchase.draws import Measured
from sim.results.validation import NEGLIGIBLE_S, ROUGH_FACTOR

OFFSET_SHARE = 0.05
"""Simulated queueing below this share of the recorded wait is too little to show how that wait would change."""


class Baseline(NamedTuple):
    """The waits of the history's own jobs on today's cluster."""

    recorded: Measured
    replayed: Measured
    floor: Measured
    """The part of the replayed waits that hidden rules cause."""
    complete: Measured
    """The waits with all periods replayed. If `replayed` is a sample, it lacks the backlog of earlier weeks."""

    def adjust(self, future: Measured, floor: Measured) -> Measured:
        """Return the forecast for a replay. `floor` has the waits of its jobs on a cluster of unlimited size."""
        tables = (future, floor, *self)
        shares = list(map(_remaining_share, *(table.means_s for table in tables)))
        rows = zip(*(table.rows_s for table in tables), strict=True)
        rows_s = [list(map(_adjust_s, shares, *row)) for row in rows]
        means_s = [table.mean_wait_s for table in tables]
        mean_wait_s = _adjust_s(_remaining_share(*means_s), *means_s)
        is_artefact = self.replayed.falls_behind and not self.recorded.falls_behind
        return Measured(rows_s, mean_wait_s, future.falls_behind and not is_artefact, future.unrunnable)


def _remaining_share(
    future_s: float, future_floor_s: float, recorded_s: float, replayed_s: float, floor_s: float, complete_s: float
) -> float:
    """Return the share of today's mean queueing that remains, or 1 if queueing does not explain the record.

    A percentile of one period can be 0 in a replay that is accurate overall. It then cannot show the effect of new
    nodes, but the mean can.
    """
    if replayed_s <= floor_s or recorded_s - floor_s > ROUGH_FACTOR * (max(replayed_s, complete_s) - floor_s):
        return 1.0
    return min(1.0, max(0.0, future_s - future_floor_s) / (replayed_s - floor_s))


def _adjust_s(
    remaining_share: float,
    future_s: float,
    future_floor_s: float,
    recorded_s: float,
    replayed_s: float,
    floor_s: float,
    complete_s: float,
) -> float:
    """Return one forecast wait. It rises with `future_s`, and does not depend on any target."""
    # A backlog of weeks needs a load near 100%, so new nodes remove it sooner than the other queueing.
    backlog_s = max(0.0, min(complete_s, recorded_s) - replayed_s)
    queueing = (max(0.0, future_s - future_floor_s) + 1) / (max(0.0, replayed_s - floor_s) + 1)
    future_s += backlog_s * min(1.0, queueing) ** 2
    replayed_s += backlog_s
    offset_s = max(NEGLIGIBLE_S, OFFSET_SHARE * recorded_s)
    if recorded_s < replayed_s:
        if future_s <= replayed_s:
            return recorded_s * (future_s / replayed_s)
        return recorded_s + (future_s - replayed_s) * sqrt((recorded_s + offset_s) / (replayed_s + offset_s))
    # The waiting that the replay lacks shrinks in proportion to the queueing. It grows more slowly, because a small
    # simulated wait can multiply many times.
    future_queueing_s = max(0.0, future_s - future_floor_s) + remaining_share * offset_s
    change = future_queueing_s / (max(0.0, replayed_s - floor_s) + offset_s)
    return recorded_s + (future_s - replayed_s) + (recorded_s - replayed_s) * (min(change, sqrt(change)) - 1)
