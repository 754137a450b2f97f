"""Delays a scheduling pass until all nodes of an ending gang have reported, to use its whole capacity.

If capacity were given out after the first member's report, small jobs would take what a wide job waits for. Only the
leader has this, in memory. A gang that does not end in time is waited for only once.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from scheduler.model.messages import GangMemberEnded

TIMED_OUT_MAX = 1000
MAJORITY_WAIT_FACTOR = 4
"""How many times longer a gang is waited for if most of its members were reported in time."""


class _Gang(NamedTuple):
    members: int
    ended: set[int]


class EndingGangs:
    """The gangs of which some members were reported ended, and others not yet.

    None is waited for longer than `gather_s`, unless most of its members were reported by then: such a gang does end
    together, and only a message was lost.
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
            self._since_s, self.until_s = now, now + self._gather_s
        gang = self._gangs.setdefault(ended.job, _Gang(ended.members, set()))
        gang.ended.add(ended.index)
        if len(gang.ended) == gang.members:
            del self._gangs[ended.job]

    def should_wait(self, now: float) -> bool:
        """Whether to wait for a gang's members. A gang that did not end in time is never waited for again."""
        if self._gangs and now >= self.until_s:
            self._expire(now)
        return bool(self._gangs)

    def clear(self) -> None:
        self._gangs.clear()
        self._timed_out.clear()

    def _expire(self, now: float) -> None:
        self.until_s = self._since_s + MAJORITY_WAIT_FACTOR * self._gather_s
        for job, gang in list(self._gangs.items()):
            if now >= self.until_s or 2 * len(gang.ended) <= gang.members:
                del self._gangs[job]
                self._timed_out[job] = None
        while len(self._timed_out) > TIMED_OUT_MAX:
            del self._timed_out[next(iter(self._timed_out))]
