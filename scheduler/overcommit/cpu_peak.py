"""Predicts how much CPU a node's tasks will want together at worst, from how they and similar tasks behaved.

Tasks use a tenth of what they ask for, but not always and not all alike. So a task's use is taken as its level, in
cores, times how busy everybody is; and a few things are learnt:

- the level of each task, and of its relatives (`relatives.py`), here and on other nodes: a newcomer's is like theirs;
- how busy everybody is by the hour of the day: what all do at noon they do again tomorrow;
- how soon tasks leave: whoever is still here at noon will want what noon wants;
- by how much the node needed more than that in the worst moments of the last days, and how far such moments spread:
  bursts of all at once are rare, and the next may be worse than any before;
- a margin for chance, widened whenever more was wanted than there is, and narrowed slowly else: so it ends where the
  share of time with too little is the accepted risk.

Pure arithmetic over samples of equal length; knows no node, ledger or clock. Everything it remembers has a bound.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from math import exp, log, sqrt
from statistics import fmean, pstdev
from typing import NamedTuple

import msgspec

from scheduler.overcommit.relatives import Levels, Relatives

STEPS_PER_HOUR = 12
HOURS = 24
STEPS_PER_DAY = STEPS_PER_HOUR * HOURS
DEPARTURE_DISCOUNT = 0.6
"""The part of the usual departures that is counted on, because the tasks that stay may be the ones that want most."""
PEAKS_MAX = 2 * STEPS_PER_DAY
TAIL_FRACTION = 0.02
"""How many of the remembered moments count as the worst, from which rarer ones are estimated."""
MARGIN_MIN, MARGIN_MAX = -3.0, 5.0
MARGIN_STEP = 2.0
"""How much a step with too little CPU widens the margin."""
LEVEL_ANCHORING = 0.1
"""How strongly levels are tied to a day's mean. Otherwise tasks that all grow would seem ever smaller and busier."""
EXCESS_PERSISTENCE = 0.4
"""The part of the present demand beyond the expected that will last."""
FIRST_RATIO, LATER_RATIO = 2.0, 10.0
"""The most that is promised at first, and after nearly a whole day. Later only experience counts."""
UNSEEN_HOUR = 1.6
"""How much busier than the busiest known hour an unknown one may be."""
SHARE_MIN = 0.001
BORROWED_DAYS = 0.5
"""The weight of a day known from other nodes, compared with a day of this node's own."""


class Sample(NamedTuple):
    """What a task asked for and what it used of that since the last sample, in cores."""

    task: Hashable
    relatives: Relatives
    request: float
    used: float


class DailyProfile(msgspec.Struct, frozen=True, array_like=True):
    """What a node knows of all its tasks together: their use by request, and by the hour how busy they are beside the
    mean of a day; how their use varies; by how much they pass the expected at worst."""

    share: float
    hours: tuple[float, ...]
    variance: float
    worst: float


class HourlyLoad:
    """How busy everybody was in this hour of the last days."""

    __slots__ = ("busy", "steps")

    def __init__(self, busy: float = 0.0, steps: int = 0) -> None:
        self.busy, self.steps = busy, steps

    def add(self, busy: float) -> None:
        self.steps += 1
        self.busy += (busy - self.busy) / min(self.steps, 5 * STEPS_PER_HOUR)


class Load(NamedTuple):
    """What one task, or several together, add to the peak."""

    level: float = 0.0
    squares: float = 0.0
    requested: float = 0.0


class PeakEstimator:
    """Estimates one node's peak of CPU. `risk`: the accepted share of time in which more is wanted than there is."""

    def __init__(self, risk: float) -> None:
        self.risk = risk
        self.levels = Levels()
        self.steps = 0
        self.borrowed_days = 0.0
        self.share = 0.0
        """The share of their requests that tasks use on average over a day."""
        self.usual_busy = 1.0
        """How busy everybody is on that mean, as levels count it: they know how tasks compare, and not how much a day
        has of them."""
        self.variance = 0.0
        self.departure_rate = 0.0
        """Which share of the tasks leaves in a step."""
        self.margin = 0.0
        self.hours = [HourlyLoad() for _ in range(HOURS)]
        self.peaks: list[float] = []
        """By how much more was wanted than the hour lets expect, step by step."""
        self.busiest = 1.0
        """How busy all that are here now may be at worst, as long as they stay, beside the mean of a day."""
        self.excess_cores = 0.0
        """What is wanted now beyond the expected, as far as it will last."""

    @property
    def days_known(self) -> float:
        """For how long it has seen tasks, or others have for it."""
        return self.steps / STEPS_PER_DAY + self.borrowed_days

    def initialize_from(self, profile: DailyProfile) -> None:
        self.share, self.variance, self.peaks = profile.share, profile.variance, [profile.worst]
        self.hours = [HourlyLoad(busy, 1) for busy in profile.hours]
        self.borrowed_days = BORROWED_DAYS
        self.busiest = max(profile.hours) * profile.worst

    def daily_profile(self) -> DailyProfile:
        """Return what others may begin with."""
        busy = tuple(self._busy(hour) / self.usual_busy for hour in range(HOURS))
        return DailyProfile(self.share, busy, self.variance, self._tail_ratio())

    def learn(
        self, step_number: int, samples: Sequence[Sample], available: float, overload_fraction: float | None = None
    ) -> None:
        """Take one step's samples. `moment`: the step's number, counted from a midnight.

        `over`: in which share of the step more was wanted than there is, where that is known better.
        """
        total, requested = sum(each.used for each in samples), sum(each.request for each in samples)
        if not self.share and requested:
            self.share = max(SHARE_MIN, total / requested)
        levels = [self.level(each.task, each.relatives, each.request) for each in samples]
        expected = sum(levels)
        hour = step_number // STEPS_PER_HOUR % HOURS
        self.margin += MARGIN_STEP * (
            (total > available if overload_fraction is None else overload_fraction) - self.risk
        )
        self.margin = min(MARGIN_MAX, max(MARGIN_MIN, self.margin))
        if expected > 0:
            self._learn_departure_rate(samples)
            self._learn_busy(hour, total / expected)
            self._learn_tasks(samples, levels, total / expected)
        stay = exp(-DEPARTURE_DISCOUNT * STEPS_PER_HOUR * self.departure_rate)
        self.busiest = max(self._busy(hour + ahead) * stay**ahead for ahead in range(HOURS)) * self._tail_ratio()
        present = sum(self.level(each.task, each.relatives, each.request) for each in samples)
        self.excess_cores = EXCESS_PERSISTENCE * (total - self._busy(hour) * present)

    def load(self, task: Hashable, relatives: Relatives, request: float) -> Load:
        return Load(self.level(task, relatives, request), request * request, request)

    def peak_of(self, load: Load) -> float:
        """Return how many cores tasks with this load in sum will want together at worst."""
        if not self.days_known:
            return load.requested
        estimate = load.level * self.busiest + self.margin * sqrt(load.squares * self.variance / 2) + self.excess_cores
        days = self.days_known
        if days < 1:
            estimate = max(estimate, load.requested / (FIRST_RATIO + (LATER_RATIO - FIRST_RATIO) * days * days))
        return min(load.requested, max(0.0, estimate))

    def level(self, task: Hashable, relatives: Relatives, request: float) -> float:
        """Return how much a task uses on average over a day. An unknown task is taken for an average one."""
        return min(request, self.levels.level(task, relatives, request * self.share, self.usual_busy))

    # --- inside

    def _learn_departure_rate(self, samples: Sequence[Sample]) -> None:
        before = self.levels.tasks
        if before:
            left = 1 - sum(each.task in before for each in samples) / len(before)
            self.departure_rate += (left - self.departure_rate) / min(self.steps + 1, STEPS_PER_DAY)

    def _learn_busy(self, hour: int, busy: float) -> None:
        self.steps += 1
        self.hours[hour].add(busy)
        self.peaks.append(busy / self._busy(hour) if busy else 0.0)
        del self.peaks[:-PEAKS_MAX]

    def _learn_tasks(self, samples: Sequence[Sample], levels: Sequence[float], busy: float) -> None:
        requesting = [(each, level) for each, level in zip(samples, levels, strict=True) if each.request > 0]
        if not requesting:
            return
        share = max(SHARE_MIN, sum(each.used for each, _ in requesting) / sum(each.request for each, _ in requesting))
        known = min(self.steps + self.borrowed_days * STEPS_PER_DAY, STEPS_PER_DAY)
        self.share += (share - self.share) / known
        self.usual_busy += (max(SHARE_MIN, busy) - self.usual_busy) / known
        spread = sum(((each.used - level * busy) / each.request) ** 2 for each, level in requesting)
        self.variance += (spread / len(requesting) - self.variance) / min(self.steps, 100)
        anchored_busy = busy / self._mean_busy() ** LEVEL_ANCHORING
        self.levels.learn([(each.task, each.relatives, each.used) for each, _ in requesting], anchored_busy)

    def _mean_busy(self) -> float:
        """The mean over the hours seen so far: 1, apart from what the levels have not learnt yet."""
        seen = [(each.busy, min(each.steps, STEPS_PER_HOUR)) for each in self.hours]
        return sum(busy * steps for busy, steps in seen) / sum(steps for _, steps in seen) or 1.0

    def _busy(self, hour: int) -> float:
        """How busy all tasks are around this hour; for an hour never seen, more than in any known one."""
        known = [self.hours[(hour + near) % HOURS] for near in (-2, -1, 0, 1, 2)]
        steps = sum(min(each.steps, STEPS_PER_HOUR) for each in known)
        if self.hours[hour % HOURS].steps and steps:
            return sum(each.busy * min(each.steps, STEPS_PER_HOUR) for each in known) / steps
        unseen = 1 + (UNSEEN_HOUR - 1) * max(0.0, 1 - self.days_known)
        return max(each.busy for each in self.hours) * unseen

    def _tail_ratio(self) -> float:
        """What will be wanted beyond the expected in moments as rare as the accepted risk.

        Whether they are chance or bursts: the mean of the worst that were seen, and how far these spread, tell how high
        rarer ones come.
        """
        if not self.peaks:
            return 1.0
        share = max(TAIL_FRACTION, self.risk)
        worst = sorted(self.peaks)[-max(2, int(share * len(self.peaks))) :]
        return fmean(worst) + (log(share / self.risk) - 1) * pstdev(worst)
