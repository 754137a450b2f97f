"""Delay a scheduling pass until all nodes of a finishing gang have reported their freed capacity.

If capacity were handed out after the first member's report, small jobs would take the capacity that a wide job is
waiting for. This state exists only in the leader's memory. A gang that does not finish in time is waited for only once.
"""

from math import inf
from typing import NamedTuple

from scheduler.model.messages import GangMemberEnded

TIMED_OUT_MAX = 1000
MAJORITY_WAIT_FACTOR = 4
"""The factor by which the wait is extended if a majority of a gang's members has reported in time."""


class _Gang(NamedTuple):
    members: int
    ended: set[int]


class EndingGangs:
    """Tracks the gangs of which only some members have been reported as exited.

    The wait lasts `gather_s`. It is extended if a majority of the members has reported by then, because the gang is
    then finishing together and a message was probably lost.
    """

    def __init__(self, gather_s: float) -> None:
        self._gather_s = gather_s
        self._gangs: dict[int, _Gang] = {}
        self._timed_out: dict[int, None] = {}
        self._since_s = -inf
        self.until_s = -inf

    def member_ended(self, now: float, ended: GangMemberEnded) -> None:
        if ended.job in self._timed_out:
            return
        if not self._gangs:
            self._since_s = now
            self.until_s = now + self._gather_s
        gang = self._gangs.setdefault(ended.job, _Gang(ended.members, set()))
        gang.ended.add(ended.index)
        if len(gang.ended) == gang.members:
            del self._gangs[ended.job]

    def should_wait(self, now: float) -> bool:
        """Return whether to delay the scheduling pass until the remaining members of a finishing gang have exited.

        A gang that did not finish in time is never waited for again.
        """
        if self._gangs and now >= self.until_s:
            self._expire(now)
        return bool(self._gangs)

    def clear(self) -> None:
        self._gangs.clear()
        self._timed_out.clear()

    def _expire(self, now: float) -> None:
        self.until_s = self._since_s + MAJORITY_WAIT_FACTOR * self._gather_s
        for job, gang in list(self._gangs.items()):
            has_majority = 2 * len(gang.ended) > gang.members
            if now >= self.until_s or not has_majority:
                del self._gangs[job]
                self._timed_out[job] = None
        while len(self._timed_out) > TIMED_OUT_MAX:
            oldest_job = next(iter(self._timed_out))
            del self._timed_out[oldest_job]
