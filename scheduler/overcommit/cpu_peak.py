"""Predict the peak CPU demand of a node's tasks from their history and that of similar tasks.

Tasks typically use a tenth of their request, but usage varies over time and between tasks. The model treats a task's
usage as its *level* in cores, multiplied by a node-wide *busy factor*. It learns:

- The level of each task and of its relatives (see `relatives.py`), locally and from other nodes. A new task starts with
  its relatives' level.
- The busy factor for each hour of the day, because daily patterns repeat.
- The departure rate of tasks, because only tasks that still run at a busy hour add to that hour's demand.
- How far the worst steps of recent days exceeded the prediction, and their spread. Simultaneous bursts are rare, and
  the next may exceed any seen so far.
- A safety margin, which widens whenever demand exceeds capacity and otherwise narrows slowly. It converges to the point
  where the fraction of overloaded time equals the accepted risk.

This module is pure arithmetic on steps of equal length, with no access to the node, the ledger or a clock. All of its
state is bounded.
"""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from math import exp, log, sqrt
from statistics import fmean, pstdev
from typing import NamedTuple

import msgspec

from scheduler.overcommit.relatives import Levels, Relatives

STEPS_PER_HOUR = 12
HOURS = 24
STEPS_PER_DAY = STEPS_PER_HOUR * HOURS
DEPARTURE_DISCOUNT = 0.6
"""Fraction of the usual departures that the model relies on, because the remaining tasks may be the heaviest."""
PEAKS_MAX = 2 * STEPS_PER_DAY
TAIL_FRACTION = 0.02
"""Fraction of the recorded steps that form the tail from which rarer peaks are extrapolated."""
MARGIN_MIN = -3.0
MARGIN_MAX = 5.0
MARGIN_STEP = 2.0
"""Amount by which an overloaded step widens the margin."""
LEVEL_ANCHORING = 0.1
"""How strongly levels are anchored to the daily mean.

Without it, growth of all tasks would appear as ever lower levels and an ever higher busy factor.
"""
EXCESS_PERSISTENCE = 0.4
"""Fraction of the current excess over the predicted demand that is assumed to persist."""
FIRST_RATIO = 2.0
LATER_RATIO = 10.0
"""Maximum overcommit ratio at the start and near the end of the first day. After that only observations count."""
UNSEEN_HOUR = 1.6
"""Assumed busy factor of an unobserved hour, relative to the busiest observed hour."""
SHARE_MIN = 0.001
BORROWED_DAYS = 0.5
"""Weight of a daily profile from other nodes, relative to one day of local observations."""


class Sample(NamedTuple):
    """A task's CPU request and its usage within that request since the last sample, in cores."""

    task: Hashable
    relatives: Relatives
    request: float
    used: float


class DailyProfile(msgspec.Struct, frozen=True, array_like=True):
    """The daily CPU profile of all tasks on a node."""

    share: float
    """Mean usage as a fraction of the requests."""
    hours: tuple[float, ...]
    """The busy factor of each hour, relative to the daily mean."""
    variance: float
    """The variance of a task's usage relative to its request."""
    worst: float
    """The worst-case ratio of actual to predicted demand."""


@dataclass(slots=True, eq=False)
class HourlyLoad:
    """The mean busy factor for one hour of the day over the last few days."""

    busy: float = 0.0
    steps: int = 0

    def add(self, busy: float) -> None:
        self.steps += 1
        self.busy += (busy - self.busy) / min(self.steps, 5 * STEPS_PER_HOUR)


class PeakContribution(NamedTuple):
    """The contribution of one task, or of a group of tasks, to the peak."""

    level: float = 0.0
    squares: float = 0.0
    requested: float = 0.0


class PeakEstimator:
    """Estimates the peak CPU demand of one node.

    `risk` is the accepted fraction of time in which demand exceeds capacity.
    """

    def __init__(self, risk: float) -> None:
        self.risk = risk
        self.levels = Levels()
        self.steps = 0
        self.borrowed_days = 0.0
        self.share = 0.0
        """The fraction of their requests that tasks use, averaged over a day."""
        self.usual_busy = 1.0
        """The daily mean of the busy factor.

        It sets the scale of the levels, which only compare tasks with each other.
        """
        self.variance = 0.0
        self.departure_rate = 0.0
        """The fraction of tasks that exit per step."""
        self.margin = 0.0
        self.hours = [HourlyLoad() for _ in range(HOURS)]
        self.peaks: list[float] = []
        """For each recent step, the ratio of actual demand to the demand predicted for its hour."""
        self.busiest = 1.0
        """The worst-case busy factor of the current tasks over their remaining life, relative to the daily mean."""
        self.excess_cores = 0.0
        """The part of the current excess demand that is expected to persist, in cores."""

    @property
    def days_known(self) -> float:
        """The number of days of CPU usage that the model has observed, plus a credit for data from other nodes."""
        return self.steps / STEPS_PER_DAY + self.borrowed_days

    def initialize_from(self, profile: DailyProfile) -> None:
        self.share = profile.share
        self.variance = profile.variance
        self.peaks = [profile.worst]
        self.hours = [HourlyLoad(busy, steps=1) for busy in profile.hours]
        self.borrowed_days = BORROWED_DAYS
        self.busiest = max(profile.hours) * profile.worst

    def daily_profile(self) -> DailyProfile:
        """Return this node's CPU usage pattern by hour of the day, from which other nodes can start their estimates."""
        busy = tuple(self._busy(hour) / self.usual_busy for hour in range(HOURS))
        return DailyProfile(self.share, busy, self.variance, self._tail_ratio())

    def learn(
        self, step_number: int, samples: Sequence[Sample], available: float, overload_fraction: float | None = None
    ) -> None:
        """Update the CPU usage model with each task's usage in one sampling interval (five minutes by default).

        `step_number` counts the intervals since a midnight. `available` is the capacity in cores. `overload_fraction`
        is the fraction of the interval in which demand exceeded capacity, if the caller measured it.
        """
        total = sum(sample.used for sample in samples)
        requested = sum(sample.request for sample in samples)
        if not self.share and requested:
            self.share = max(SHARE_MIN, total / requested)
        levels = [self.level(sample.task, sample.relatives, sample.request) for sample in samples]
        expected = sum(levels)
        hour = step_number // STEPS_PER_HOUR % HOURS
        if overload_fraction is None:
            overload_fraction = 1.0 if total > available else 0.0
        self.margin += MARGIN_STEP * (overload_fraction - self.risk)
        self.margin = min(MARGIN_MAX, max(MARGIN_MIN, self.margin))
        if expected > 0:
            self._learn_departure_rate(samples)
            self._learn_busy(hour, total / expected)
            self._learn_tasks(samples, levels, total / expected)
        hourly_survival = exp(-DEPARTURE_DISCOUNT * STEPS_PER_HOUR * self.departure_rate)
        highest_busy = max(self._busy(hour + ahead) * hourly_survival**ahead for ahead in range(HOURS))
        self.busiest = highest_busy * self._tail_ratio()
        updated_level = sum(self.level(sample.task, sample.relatives, sample.request) for sample in samples)
        self.excess_cores = EXCESS_PERSISTENCE * (total - self._busy(hour) * updated_level)

    def load(self, task: Hashable, relatives: Relatives, request: float) -> PeakContribution:
        return PeakContribution(self.level(task, relatives, request), request * request, request)

    def peak_of(self, load: PeakContribution) -> float:
        """Return the worst-case demand, in cores, of tasks whose combined load is `load`."""
        if not self.days_known:
            return load.requested
        estimate = load.level * self.busiest + self.margin * sqrt(load.squares * self.variance / 2) + self.excess_cores
        days = self.days_known
        if days < 1:
            ratio_max = FIRST_RATIO + (LATER_RATIO - FIRST_RATIO) * days * days
            estimate = max(estimate, load.requested / ratio_max)
        return min(load.requested, max(0.0, estimate))

    def level(self, task: Hashable, relatives: Relatives, request: float) -> float:
        """Return a task's mean daily usage in cores. An unknown task is assumed to be average."""
        return min(request, self.levels.level(task, relatives, request * self.share, self.usual_busy))

    # --- Internals

    def _learn_departure_rate(self, samples: Sequence[Sample]) -> None:
        previous_tasks = self.levels.tasks
        if previous_tasks:
            exited_fraction = 1 - sum(sample.task in previous_tasks for sample in samples) / len(previous_tasks)
            self.departure_rate += (exited_fraction - self.departure_rate) / min(self.steps + 1, STEPS_PER_DAY)

    def _learn_busy(self, hour: int, busy: float) -> None:
        self.steps += 1
        self.hours[hour].add(busy)
        self.peaks.append(busy / self._busy(hour) if busy else 0.0)
        del self.peaks[:-PEAKS_MAX]

    def _learn_tasks(self, samples: Sequence[Sample], levels: Sequence[float], busy: float) -> None:
        requesting = [(sample, level) for sample, level in zip(samples, levels, strict=True) if sample.request > 0]
        if not requesting:
            return
        used_cores = sum(sample.used for sample, _ in requesting)
        requested_cores = sum(sample.request for sample, _ in requesting)
        share = max(SHARE_MIN, used_cores / requested_cores)
        window_steps = min(self.steps + self.borrowed_days * STEPS_PER_DAY, STEPS_PER_DAY)
        self.share += (share - self.share) / window_steps
        self.usual_busy += (max(SHARE_MIN, busy) - self.usual_busy) / window_steps
        spread = sum(((sample.used - level * busy) / sample.request) ** 2 for sample, level in requesting)
        self.variance += (spread / len(requesting) - self.variance) / min(self.steps, 100)
        anchored_busy = busy / self._mean_busy() ** LEVEL_ANCHORING
        self.levels.learn([(sample.task, sample.relatives, sample.used) for sample, _ in requesting], anchored_busy)

    def _mean_busy(self) -> float:
        """Return the mean of the hourly busy factors, which are the ratios of actual to typical CPU usage.

        The mean covers the observed hours. It approaches 1 as the estimates of typical usage converge.
        """
        seen = [(hour.busy, min(hour.steps, STEPS_PER_HOUR)) for hour in self.hours]
        return sum(busy * steps for busy, steps in seen) / sum(steps for _, steps in seen) or 1.0

    def _busy(self, hour: int) -> float:
        """Return the ratio of actual to typical CPU usage at an hour of the day, smoothed over the nearby hours.

        An unobserved hour is assumed to be busier than any observed one.
        """
        nearby_hours = [self.hours[(hour + near) % HOURS] for near in (-2, -1, 0, 1, 2)]
        steps = sum(min(load.steps, STEPS_PER_HOUR) for load in nearby_hours)
        if self.hours[hour % HOURS].steps and steps:
            return sum(load.busy * min(load.steps, STEPS_PER_HOUR) for load in nearby_hours) / steps
        unobserved_factor = 1 + (UNSEEN_HOUR - 1) * max(0.0, 1 - self.days_known)
        return max(load.busy for load in self.hours) * unobserved_factor

    def _tail_ratio(self) -> float:
        """Return the ratio of actual to predicted CPU demand that is exceeded with a probability of only `risk`.

        The ratio is extrapolated from the mean and standard deviation of the worst observed sampling intervals.
        """
        if not self.peaks:
            return 1.0
        share = max(TAIL_FRACTION, self.risk)
        tail_length = max(2, int(share * len(self.peaks)))
        worst = sorted(self.peaks)[-tail_length:]
        return fmean(worst) + (log(share / self.risk) - 1) * pstdev(worst)
