"""Derive the phase of each gang of a job from its members, for jobs whose attempts have layouts.

Such a job counts whole gangs, and only rank 0 of each waits in the queue. The record of another rank is dormant while
it has no node, and stays so if later attempts have fewer members.
"""

from collections import Counter
from dataclasses import dataclass

from scheduler.home.lifecycle import FINAL, LIVE, Phase

_PRECEDENCE = (Phase.FAILED, Phase.LOST, Phase.CANCELLED, Phase.SUCCEEDED)


@dataclass(slots=True)
class GangBarrier:
    """The state of a gang's latest start (see `gang_barrier.py`)."""

    is_open: bool | None = None
    """While this is False, no command has run. None means that the gang has no barrier, or that its home restarted."""
    ready_members: int = 0
    """The number of leading ranks that have been seen at the barrier."""


class GangPhases:
    """The attempted gangs of one job, by the index of their rank 0."""

    def __init__(self) -> None:
        self.phases: dict[int, Phase] = {}
        self.live: dict[int, dict[int, None]] = {}
        """The live members of each gang that has any."""
        self.outcomes: dict[int, Phase] = {}
        """The worst final phase among the members of each gang that has a finished member."""

    def put(self, first: int, index: int, phase: Phase, counts: Counter[Phase]) -> None:
        """Record the phase of the member `index`, and update the job's `counts` of gangs."""
        live = self.live.setdefault(first, {})
        if phase in LIVE:
            live[index] = None
        else:
            live.pop(index, None)
        if phase in FINAL:
            self.outcomes[first] = min(phase, self.outcomes.get(first, phase), key=_PRECEDENCE.index)
        old = self.phases.get(first)
        if not live:
            del self.live[first]
            new = self.outcomes.get(first, Phase.WAITING)
        elif Phase.RUNNING in (old, phase) or first in self.outcomes:
            new = Phase.RUNNING
        else:
            new = Phase.REQUESTED
        self.phases[first] = new
        counts[new] += 1
        if old is not None:
            counts[old] -= 1

    def in_phase(self, wanted: Phase) -> list[int]:
        return [first for first, phase in self.phases.items() if phase is wanted]
