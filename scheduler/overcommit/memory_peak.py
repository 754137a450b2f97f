"""Predicts how much memory a node's tasks will take at worst, from their own peaks and those of similar tasks.

More careful than for CPU, because tasks are killed when memory runs out: each task counts with its peak, not its mean,
and all peaks are assumed to come together. A task of which little is known is taken for one like those that were here,
with a wide margin for chance; until enough were seen it counts with all that it asks for. What the kernel can take back
at any time (pages of files) is not part of a task's memory here. Pure arithmetic in bytes.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Hashable, Iterable, Mapping
from typing import NamedTuple

from scheduler.overcommit.relatives import PEER_RELATIVES_MAX, RELATIVES_MAX, Relatives, lru_put

STEPS_PER_HOUR = 12
KNOWN_STEPS = 24 * STEPS_PER_HOUR
"""After this many steps of a task, or of several relatives together, its peak counts as known."""
HEADROOM = 1.1
HOURS_AHEAD = 4
"""How many hours a growing task is expected to go on growing."""
PEAK_DECAY = 1 - 1 / (7 * KNOWN_STEPS)
"""A peak that never comes again is forgotten in weeks."""
ENDED_MAX = 512
SAMPLES_MIN = 30
"""So many tasks have to be known before others are taken to be like them."""
SAFETY_SIGMAS = 3.0
"""How many standard deviations of the uncertainty are kept free."""
MARGIN_STEP, MARGIN_MAX, MARGIN_DECAY = 0.2, 2.0, 1 - 1 / KNOWN_STEPS


class PeakPrediction(NamedTuple):
    """The expected peak of one task, and the square of its possible error."""

    peak: float
    variance: float = 0.0


class Peak(NamedTuple):
    """How high a task came, and what it asked for."""

    peak: float
    request: float


class Growth:
    """The peak of one task: now, and an hour ago."""

    __slots__ = ("before", "peak", "request", "steps")

    def __init__(self, peak: float = 0.0, before: float = 0.0, steps: int = 0) -> None:
        self.peak, self.before, self.steps = peak, before, steps
        self.request = 0.0

    def add(self, used: float, request: float) -> None:
        self.steps += 1
        self.peak, self.request = max(self.peak, used), request
        if self.steps % STEPS_PER_HOUR == 1:
            self.before = self.peak if self.steps == 1 else (self.before + self.peak) / 2

    @property
    def projected_peak(self) -> float:
        """What it will have reached in some hours, if it goes on like that."""
        return self.peak * HEADROOM + HOURS_AHEAD * max(0.0, self.peak - self.before)


class GroupPeak:
    """The highest peak of a task among relatives, and how many steps of their lives were seen."""

    __slots__ = ("peak", "steps")

    def __init__(self, peak: float = 0.0, steps: int = 0) -> None:
        self.peak, self.steps = peak, steps

    def add(self, peak: float, tasks: int) -> None:
        """Take in a step of several tasks, the highest of which is at `peak`."""
        self.peak = max(self.peak * PEAK_DECAY, peak)
        self.steps = min(self.steps + tasks, 4 * KNOWN_STEPS)


class MemoryEstimator:
    def __init__(self) -> None:
        self.tasks: dict[Hashable, Growth] = {}
        self.relatives: OrderedDict[int, GroupPeak] = OrderedDict()
        self.peer_peaks: OrderedDict[int, float] = OrderedDict()
        """Relatives' peaks as other nodes know them."""
        self.ended: deque[Peak] = deque(maxlen=ENDED_MAX)
        self.share, self.variance = 1.0, 0.0
        """What all tasks reach of what they ask for, and how that varies."""
        self.margin = 1.0

    def learn(self, used: Iterable[tuple[Hashable, Relatives, float, float]], *, overloaded: bool) -> None:
        """Take what each live task had at most in one step, and asked for. `over`: more was wanted than there is."""
        self.margin = min(MARGIN_MAX, self.margin + MARGIN_STEP) if overloaded else 1 + (self.margin - 1) * MARGIN_DECAY
        live, peaks = dict[Hashable, Growth](), dict[int, list[float]]()
        for task, relatives, amount, request in used:
            live[task] = self.tasks.pop(task) if task in self.tasks else Growth()
            live[task].add(amount, request)
            for name in relatives[:1]:
                peaks.setdefault(name, []).append(live[task].peak)
        self.ended.extend(_representative_peaks(self.tasks.values()))
        self.tasks = live
        self._update_statistics([*self.ended, *_representative_peaks(live.values())])
        for name, group_peaks in peaks.items():
            known = self.relatives.get(name) or GroupPeak()
            known.add(max(group_peaks), len(group_peaks))
            lru_put(self.relatives, name, known, RELATIVES_MAX)

    def merge_peer_peaks(self, peaks: Mapping[int, float]) -> None:
        for name, peak in peaks.items():
            lru_put(self.peer_peaks, name, max(peak, self.peer_peaks.get(name, 0.0) * PEAK_DECAY), PEER_RELATIVES_MAX)

    def predict(self, task: Hashable, relatives: Relatives, request: float, limit: float) -> PeakPrediction:
        """Return how much a task will take at worst; `most` is what its limit lets it have."""
        peak, uncertainty = request * self.share, 1.0
        for name in relatives[:1]:
            if name in self.peer_peaks:
                peak, uncertainty = self.peer_peaks[name] * HEADROOM, 0.5
            if name in self.relatives:
                known = self.relatives[name]
                uncertainty *= max(0.0, 1 - known.steps / KNOWN_STEPS)
                peak = max(known.peak * HEADROOM, peak * uncertainty)
        growth = self.tasks.get(task)
        if growth is not None:
            uncertainty *= max(0.0, 1 - growth.steps / KNOWN_STEPS)
            peak = max(growth.projected_peak, peak if relatives else peak * uncertainty)
        return PeakPrediction(min(limit, peak * self.margin), uncertainty * request * request * self.variance)

    def _update_statistics(self, peaks: list[Peak]) -> None:
        """How high do tasks come? Large ones count for more, as they do in the sum."""
        if len(peaks) < SAMPLES_MIN:
            return
        self.share = min(1.0, sum(each.peak for each in peaks) / sum(each.request for each in peaks))
        squares = sum((each.peak - each.request * self.share) ** 2 for each in peaks)
        self.variance = squares / sum(each.request * each.request for each in peaks)


def _representative_peaks(tasks: Iterable[Growth]) -> list[Peak]:
    """Those that lived long enough to tell something."""
    return [Peak(each.peak, each.request) for each in tasks if each.steps >= STEPS_PER_HOUR and each.request]
