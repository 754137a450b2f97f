"""Search for the cheapest number of nodes of each type that meets a target, or for the best use of a budget.

The search assumes that an additional node never makes the result worse. It proceeds from coarse to fine, so it has a
useful answer whenever its limit of replays is reached:

1. Double all counts until the targets are met, and then bisect each count.
2. Exchange nodes of one type for cheaper numbers of another type, in decreasing steps.
3. Try each cheaper fleet that an insufficient fleet does not rule out. If this step finishes, the result is optimal.

This module has no knowledge of jobs. It passes fleets to the caller in batches that can be replayed in parallel.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress, islice, permutations
from math import ceil, floor
from operator import le, mul
from typing import NamedTuple

BATCH = 2
"""The default number of fleets per batch. It is fixed so that the result does not depend on the machine."""
DOUBLINGS_MAX = 14
STALLED_DOUBLINGS_MAX = 3
CANDIDATES_MAX = 20_000
PROGRESS = 0.99
"""A result counts as better only if it is below this fraction of the previous result."""
BUDGET_STEPS = 5
ROUNDING = 1e-9

Fleet = tuple[int, ...]


class Score(NamedTuple):
    """The result of a fleet. Scores are ordered from best to worst."""

    unrunnable: int
    """The number of jobs that fit on no node."""
    excess: float
    """The highest ratio of a metric to its target."""
    mean_wait_s: float
    met: bool

    def improves_on(self, other: Score) -> bool:
        if self.unrunnable != other.unrunnable:
            return self.unrunnable < other.unrunnable
        if self.excess < other.excess * PROGRESS:
            return True
        return self.excess <= other.excess and self.mean_wait_s < other.mean_wait_s * PROGRESS


class FleetSearch:
    """One search over node counts. `costs` has the positive cost of one node of each type.

    `surcharges` has a fixed cost for each type, which applies if the fleet contains that type.
    A bisection ends early if it can save at most the share `tolerance` of the cost. With a tolerance, the doubling
    also ends as soon as more nodes have stopped helping.
    `scores` holds every fleet that was tried. `exhaustive` is true if no untried fleet can be better than the result.
    """

    def __init__(
        self,
        costs: Sequence[float],
        evaluate: Callable[[Sequence[Fleet]], Sequence[Score]],
        replays_max: int,
        surcharges: Sequence[float] = (),
        tolerance: float = 0.0,
        batch: int = BATCH,
    ) -> None:
        self._batch = batch
        self.scores: dict[Fleet, Score] = {}
        self.exhaustive = False
        self._costs = costs
        self._surcharges = surcharges or [0.0] * len(costs)
        self._evaluate = evaluate
        self._tolerance = tolerance
        self._replays_max = replays_max
        self._nothing = (0,) * len(costs)

    def cost(self, fleet: Fleet) -> float:
        return float(sum(map(mul, self._costs, fleet)) + sum(compress(self._surcharges, fleet)))

    def score(self, fleet: Fleet) -> Score:
        self._try([fleet])
        return self.scores[fleet]

    def cheapest(self, first_guess: Fleet) -> Fleet | None:
        """Return the cheapest fleet that was found to meet the targets, or None if more nodes stop helping."""
        if self.score(self._nothing).met:
            self.exhaustive = True
            return self._nothing
        ample = self._grow(first_guess)
        if ample is None:
            return None
        self._shrink(ample)
        self._exchange()
        self._finish()
        return self._best()

    def best_within(self, budget: float) -> Fleet:
        """Return the best fleet that was found within the budget, without the nodes that make no difference."""
        fleet = self._nothing
        self._try([fleet])
        while steps := list(self._purchases(fleet, budget)):
            self._try(steps)
            fleet = max(steps, key=lambda step, now=fleet: self._gain(now, step))  # type: ignore[misc]
        candidates = list(islice(self._maximal(self._nothing, budget + ROUNDING), CANDIDATES_MAX))
        while True:
            untried = [candidate for candidate in candidates if candidate not in self.scores]
            if not untried or not self._may_continue():
                break
            best = self._affordable(budget)
            self._try(sorted(untried, key=lambda candidate: self._distance(candidate, best))[: self._batch])
        self.exhaustive = not untried and len(candidates) < CANDIDATES_MAX
        best = self._affordable(budget)
        goal = self.scores[best]
        return self._shrink(best, lambda score: not goal.improves_on(score))

    def trim(self, fleet: Fleet) -> Fleet:
        """Return the fleet without the nodes that it does not need to meet the targets. It must meet them."""
        self._try([fleet])
        return self._shrink(fleet)

    # --- Steps

    def _grow(self, fleet: Fleet) -> Fleet | None:
        best = self.scores[self._nothing]
        stalled = 0
        for _ in range(DOUBLINGS_MAX):
            score = self.score(fleet)
            if score.met:
                return fleet
            helped = score.unrunnable or score.improves_on(best) or score.mean_wait_s < best.mean_wait_s * PROGRESS
            if helped:
                best = score
                stalled = 0
            else:
                stalled += 1
            has_levelled_off = stalled and best != self.scores[self._nothing]
            if stalled == STALLED_DOUBLINGS_MAX or (self._tolerance and has_levelled_off):
                break
            fleet = tuple(count * 2 for count in fleet)
        return None

    def _shrink(self, fleet: Fleet, accept: Callable[[Score], bool] = lambda score: score.met) -> Fleet:
        """Reduce the count of each type as far as possible, starting with the type that costs the most in total."""
        for kind in sorted(range(len(fleet)), key=lambda kind: -self._costs[kind] * fleet[kind]):
            fleet = with_count(fleet, kind, self._fewest(fleet, kind, accept))
        return fleet

    def _fewest(self, fleet: Fleet, kind: int, accept: Callable[[Score], bool]) -> int:
        """Return the lowest acceptable count of one type. `fleet` itself must be acceptable."""
        high = fleet[kind]
        failed = (other for other, score in self.scores.items() if not accept(score))
        low = max(
            (other[kind] for other in failed if other[kind] < high and covers(other, with_count(fleet, kind, 0))),
            default=-1,
        )
        while high - low > 1:
            saving = (high - low - 1) * self._costs[kind]
            if low >= 0 and saving <= self._tolerance * self.cost(with_count(fleet, kind, high)):
                break
            counts = {low + max(1, (high - low) * step // (self._batch + 1)) for step in range(1, self._batch + 1)}
            probes = sorted({0, high // 2} if low < 0 else counts)
            self._try(with_count(fleet, kind, count) for count in probes)
            high = next((count for count in probes if accept(self.scores[with_count(fleet, kind, count)])), high)
            low = max([low, *(count for count in probes if count < high)])
        return high

    def _exchange(self) -> None:
        divisor = 1
        while self._may_continue():
            best = self._best()
            if divisor > 2 * max(best):
                break
            swaps = [fleet for fleet in self._swaps(best, divisor) if self._is_open(fleet)]
            self._try(swaps[: self._batch])
            if self._best() != best:
                self._shrink(self._best())
            elif len(swaps) <= self._batch:
                divisor *= 2

    def _swaps(self, best: Fleet, divisor: int) -> Iterator[Fleet]:
        """Yield fleets in which a share of one type is replaced by as many nodes of another type as cost less."""
        for fewer, more in permutations(range(len(best)), 2):
            removed = ceil(best[fewer] / divisor)
            added = ceil(removed * self._costs[fewer] / self._costs[more] - ROUNDING) - 1
            if added > 0:
                yield with_count(with_count(best, fewer, best[fewer] - removed), more, best[more] + added)

    def _finish(self) -> None:
        """Find a lower bound for each count, and then try all cheaper fleets that are not ruled out."""
        best = self._best()
        ample = tuple(max(count, floor(self.cost(best) / cost)) for count, cost in zip(best, self._costs, strict=True))
        lowest = self._nothing
        self._tolerance = 0.0  # The bounds must be exact.
        for kind, count in enumerate(best):
            if count and self._may_continue():
                lower_bound = self._fewest(with_count(ample, kind, count), kind, lambda score: score.met)
                lowest = with_count(lowest, kind, lower_bound)
        while self._may_continue():
            best = self._best()
            cheaper = list(islice(self._maximal(lowest, self.cost(best) * (1 - ROUNDING)), CANDIDATES_MAX))
            candidates = sorted(filter(self._is_open, cheaper), key=lambda fleet: self._distance(fleet, best))
            if not candidates:
                self.exhaustive = len(cheaper) < CANDIDATES_MAX
                return
            self._try(candidates[: self._batch])
            if self._best() != best:
                self._shrink(self._best())

    def _purchases(self, fleet: Fleet, budget: float) -> Iterator[Fleet]:
        """Yield the fleets that spend the next part of the budget on one type."""
        for kind, cost in enumerate(self._costs):
            count = min(self._affordable_count(fleet, kind, budget + ROUNDING), ceil(budget / BUDGET_STEPS / cost))
            if count:
                yield with_count(fleet, kind, fleet[kind] + count)

    def _affordable_count(self, fleet: Fleet, kind: int, limit: float) -> int:
        """Return how many more nodes of a type keep the fleet's cost within the limit."""
        surcharge = 0.0 if fleet[kind] else self._surcharges[kind]
        return max(0, floor((limit - self.cost(fleet) - surcharge) / self._costs[kind]))

    def _gain(self, before: Fleet, after: Fleet) -> list[float]:
        """Return the decrease of `unrunnable`, `excess` and `mean_wait_s` per unit of additional cost."""
        spent = self.cost(after) - self.cost(before)
        return [(old - new) / spent for old, new in zip(self.scores[before][:3], self.scores[after][:3], strict=True)]

    # --- Bookkeeping

    def _try(self, fleets: Iterable[Fleet]) -> None:
        untried = [fleet for fleet in dict.fromkeys(fleets) if fleet not in self.scores]
        if untried:
            self.scores.update(zip(untried, self._evaluate(untried), strict=True))

    def _may_continue(self) -> bool:
        return len(self.scores) < self._replays_max

    def _best(self) -> Fleet:
        sufficient = (fleet for fleet, score in self.scores.items() if score.met)
        return min(sufficient, key=lambda fleet: (self.cost(fleet), self.scores[fleet]))

    def _affordable(self, budget: float) -> Fleet:
        affordable = (fleet for fleet in self.scores if self.cost(fleet) <= budget + ROUNDING)
        return min(affordable, key=lambda fleet: (self.scores[fleet], self.cost(fleet)))

    def _is_open(self, fleet: Fleet) -> bool:
        """Return whether the fleet is untried, and is not contained in a fleet that missed the targets."""
        failed = (other for other, score in self.scores.items() if not score.met)
        return fleet not in self.scores and not any(covers(other, fleet) for other in failed)

    def _distance(self, one: Fleet, other: Fleet) -> float:
        return sum(abs(a - b) * cost for a, b, cost in zip(one, other, self._costs, strict=True))

    def _maximal(self, lowest: Fleet, limit: float, kind: int = 0) -> Iterator[Fleet]:
        """Yield the fleets from `lowest` upward that cost at most `limit` and cannot afford another node."""
        count = self._affordable_count(lowest, kind, limit)
        if kind < len(lowest) - 1:
            for added in range(count + 1):
                yield from self._maximal(with_count(lowest, kind, lowest[kind] + added), limit, kind + 1)
            return
        fleet = with_count(lowest, kind, lowest[kind] + count)
        if self.cost(fleet) <= limit and not any(
            self._affordable_count(fleet, other_kind, limit) for other_kind in range(kind)
        ):
            yield fleet


def with_count(fleet: Fleet, kind: int, count: int) -> Fleet:
    return (*fleet[:kind], count, *fleet[kind + 1 :])


def covers(larger: Fleet, smaller: Fleet) -> bool:
    return all(map(le, smaller, larger))
