"""Draw the run times of tasks from their owners' recent jobs."""

import random
from bisect import bisect_right
from collections.abc import Iterable
from itertools import accumulate
from typing import NamedTuple

from scheduler.model.start_forecast import HISTORY_JOBS, PastRun

RECENCY = 0.9
"""The weight of a finished task relative to the same user's next one."""
OTHER_LIMIT = 0.05
"""The factor on the weight of a finished task whose time limit differs. The next two apply to its name and size."""
OTHER_NAME = 0.1
OTHER_SIZE = 0.3
UNSEEN_WEIGHT = 0.02
"""The weight of the possibility that a task resembles none of the finished ones."""
SHARED_DRAWS = 0.5
"""The fraction of similar tasks that use the same quantile in one replay, because they tend to deviate together."""
GOLDEN_RATIO = 0.6180339887
"""Successive replays advance a quantile by this step, which covers the distribution evenly for any number of them."""
GUESS_SPREAD = 10.0
RUNS_MAX = 4 * HISTORY_JOBS


class TaskKind(NamedTuple):
    """The properties by which a task is compared with finished ones."""

    owner: str
    name: str
    cpu_milli: int
    limit_s: float | None


class Draw(NamedTuple):
    """A remaining run time. It `is_guess` if neither a time limit nor a finished task supports it."""

    left_s: float
    is_guess: bool = False


class RunTimes:
    """The source of run times for the replays of one forecast. `default_s` is the agents' `scheduler.estimate_s`."""

    def __init__(self, past: Iterable[PastRun], default_s: float) -> None:
        self._default_s = default_s
        self._random = random.Random(0)  # The same state always gives the same forecast.
        self._history: dict[str, list[PastRun]] = {}
        self._names: set[tuple[str, str]] = set()
        for run in sorted(past, key=lambda run: -run.ended_unix_s):
            self._history.setdefault(run.owner, []).append(run)
            self._names.add((run.owner, run.name))
        self._distributions: dict[TaskKind, tuple[list[float], list[float]]] = {}
        self._quantiles: dict[TaskKind, float] = {}

    def next_replay(self) -> None:
        self._quantiles = {kind: (quantile + GOLDEN_RATIO) % 1 for kind, quantile in self._quantiles.items()}

    def draw(self, kind: TaskKind, elapsed_s: float) -> Draw:
        """Draw the remaining time of a task from the finished tasks that ran for longer than `elapsed_s`."""
        if (kind.owner, kind.name) not in self._names:
            kind = kind._replace(name="")
        quantile = self._random.random()
        if self._random.random() < SHARED_DRAWS:
            quantile = self._quantiles.setdefault(kind, quantile)
        runs_s, cumulative = self._distribution(kind)
        shorter = cumulative[bisect_right(runs_s, elapsed_s)]
        longer = cumulative[-1] - shorter
        if self._random.random() * (longer + UNSEEN_WEIGHT * cumulative[-1]) < longer:
            position = min(bisect_right(cumulative, shorter + quantile * longer), len(runs_s))
            return Draw(runs_s[position - 1] - elapsed_s)
        if kind.limit_s is not None:
            return Draw(max(0.0, kind.limit_s - elapsed_s) * quantile)
        typical_s = max(elapsed_s, runs_s[-1] if runs_s else self._default_s)
        return Draw(typical_s * GUESS_SPREAD ** (2 * quantile - 1), is_guess=not longer)

    def _distribution(self, kind: TaskKind) -> tuple[list[float], list[float]]:
        """Return the possible run times in ascending order, and the total weight before and after each."""
        if kind not in self._distributions:
            history = self._history.get(kind.owner, [])[:RUNS_MAX]
            weighted = sorted(_weighted(kind, run, age) for age, run in enumerate(history))
            cumulative = accumulate((weight for _, weight in weighted), initial=0.0)
            self._distributions[kind] = [run_s for run_s, _ in weighted], list(cumulative)
        return self._distributions[kind]


def _weighted(kind: TaskKind, run: PastRun, age: int) -> tuple[float, float]:
    """Return the run time that a finished task suggests, and its weight."""
    weight = RECENCY ** min(age, HISTORY_JOBS)
    run_s = run.run_s
    if run.limit_s != kind.limit_s:
        weight *= OTHER_LIMIT
        if run.limit_s and kind.limit_s:
            run_s *= kind.limit_s / run.limit_s
    if run.name != kind.name:
        weight *= OTHER_NAME
    if run.cpu_milli != kind.cpu_milli:
        weight *= OTHER_SIZE
    return min(run_s, kind.limit_s or run_s), weight
