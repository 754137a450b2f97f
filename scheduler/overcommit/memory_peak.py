"""Predict the peak memory use of a node's tasks from their own peaks and those of similar tasks.

The model is more conservative than the one for CPU, because tasks are killed when memory runs out. Each task counts
with its peak instead of its mean, and all peaks are assumed to coincide. A task with little history is assumed to
resemble earlier tasks on this node, with a wide safety margin. Until enough tasks have been observed, it counts with
its full request.

Memory that the kernel can reclaim at any time (the page cache) is not counted. This module is pure arithmetic, in
bytes.
"""

from collections import OrderedDict, deque
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from scheduler.overcommit.relatives import PEER_RELATIVES_MAX, RELATIVES_MAX, Relatives, lru_put

STEPS_PER_HOUR = 12
KNOWN_STEPS = 24 * STEPS_PER_HOUR
"""Number of steps after which a peak is trusted. The steps of several relatives add up."""
HEADROOM = 1.1
HOURS_AHEAD = 4
"""Number of hours for which a growing task is assumed to continue growing."""
PEAK_DECAY = 1 - 1 / (7 * KNOWN_STEPS)
"""Decay per step of a group's peak. A peak that never recurs fades within weeks."""
ENDED_MAX = 512
SAMPLES_MIN = 30
"""Number of observed tasks that are needed before their statistics are applied to unknown tasks."""
SAFETY_SIGMAS = 3.0
"""The safety margin, in standard deviations of the prediction error."""
MARGIN_STEP = 0.2
MARGIN_MAX = 2.0
MARGIN_DECAY = 1 - 1 / KNOWN_STEPS


class PeakPrediction(NamedTuple):
    """The predicted peak of one task, and the variance of that prediction."""

    peak: float
    variance: float = 0.0


class Peak(NamedTuple):
    """A task's peak memory use and its request."""

    peak: float
    request: float


@dataclass(slots=True, eq=False)
class Growth:
    """The peak memory use of one task, now and about an hour ago."""

    peak: float = 0.0
    before: float = 0.0
    steps: int = 0
    request: float = 0.0

    def add(self, used: float, request: float) -> None:
        self.steps += 1
        self.peak = max(self.peak, used)
        self.request = request
        if self.steps % STEPS_PER_HOUR == 1:
            self.before = self.peak if self.steps == 1 else (self.before + self.peak) / 2

    @property
    def projected_peak(self) -> float:
        """The peak that the task will reach in a few hours at its current growth rate."""
        return self.peak * HEADROOM + HOURS_AHEAD * max(0.0, self.peak - self.before)


@dataclass(slots=True, eq=False)
class GroupPeak:
    """The highest peak within a group of relatives, and the number of task steps observed."""

    peak: float = 0.0
    steps: int = 0

    def add(self, peak: float, tasks: int) -> None:
        """Record one sampling interval for `tasks` tasks, whose highest memory peak was `peak`."""
        self.peak = max(self.peak * PEAK_DECAY, peak)
        self.steps = min(self.steps + tasks, 4 * KNOWN_STEPS)


class MemoryEstimator:
    """Predicts the peak memory use of the tasks on one node."""

    def __init__(self) -> None:
        self.tasks: dict[Hashable, Growth] = {}
        self.relatives: OrderedDict[int, GroupPeak] = OrderedDict()
        self.peer_peaks: OrderedDict[int, float] = OrderedDict()
        """The peaks of groups of relatives, as reported by other nodes."""
        self.ended: deque[Peak] = deque(maxlen=ENDED_MAX)
        self.share = 1.0
        self.variance = 0.0
        """The mean peak of all tasks as a fraction of their requests, and its variance."""
        self.margin = 1.0

    def learn(self, used: Iterable[tuple[Hashable, Relatives, float, float]], *, overloaded: bool) -> None:
        """Update the memory usage model with one sampling interval.

        `used` lists (task, groups of similar tasks, peak bytes, requested bytes) for each live task. `overloaded` means
        that the total usage exceeded the node's memory, which widens the safety margin.
        """
        if overloaded:
            self.margin = min(MARGIN_MAX, self.margin + MARGIN_STEP)
        else:
            self.margin = 1 + (self.margin - 1) * MARGIN_DECAY
        live = dict[Hashable, Growth]()
        peaks = dict[int, list[float]]()
        for task, relatives, amount, request in used:
            live[task] = self.tasks.pop(task) if task in self.tasks else Growth()
            live[task].add(amount, request)
            if relatives:
                closest_group = relatives[0]
                peaks.setdefault(closest_group, []).append(live[task].peak)
        # The loop has removed the live tasks, so only those that exited remain.
        self.ended.extend(_representative_peaks(self.tasks.values()))
        self.tasks = live
        self._update_statistics([*self.ended, *_representative_peaks(live.values())])
        for name, group_peaks in peaks.items():
            group = self.relatives.get(name) or GroupPeak()
            group.add(max(group_peaks), len(group_peaks))
            lru_put(self.relatives, name, group, RELATIVES_MAX)

    def merge_peer_peaks(self, peaks: Mapping[int, float]) -> None:
        for name, peak in peaks.items():
            lru_put(self.peer_peaks, name, max(peak, self.peer_peaks.get(name, 0.0) * PEAK_DECAY), PEER_RELATIVES_MAX)

    def predict(self, task: Hashable, relatives: Relatives, request: float, limit: float) -> PeakPrediction:
        """Return a task's predicted peak, which is at most its memory limit `limit`."""
        peak = request * self.share
        uncertainty = 1.0
        if relatives:
            closest_group = relatives[0]
            if closest_group in self.peer_peaks:
                peak = self.peer_peaks[closest_group] * HEADROOM
                uncertainty = 0.5
            if closest_group in self.relatives:
                group = self.relatives[closest_group]
                uncertainty *= max(0.0, 1 - group.steps / KNOWN_STEPS)
                peak = max(group.peak * HEADROOM, peak * uncertainty)
        growth = self.tasks.get(task)
        if growth is not None:
            uncertainty *= max(0.0, 1 - growth.steps / KNOWN_STEPS)
            peak = max(growth.projected_peak, peak if relatives else peak * uncertainty)
        return PeakPrediction(min(limit, peak * self.margin), uncertainty * request * request * self.variance)

    def _update_statistics(self, peaks: list[Peak]) -> None:
        """Estimate the ratio of peak to request and its variance. Large tasks weigh more, as they do in the total."""
        if len(peaks) < SAMPLES_MIN:
            return
        self.share = min(1.0, sum(peak.peak for peak in peaks) / sum(peak.request for peak in peaks))
        squares = sum((peak.peak - peak.request * self.share) ** 2 for peak in peaks)
        self.variance = squares / sum(peak.request * peak.request for peak in peaks)


def _representative_peaks(tasks: Iterable[Growth]) -> list[Peak]:
    """Return the peaks of the tasks that have run long enough to be representative."""
    return [Peak(task.peak, task.request) for task in tasks if task.steps >= STEPS_PER_HOUR and task.request]
