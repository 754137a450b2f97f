"""Find the smallest cluster that meets a set of targets, by bisection over the number of nodes.

A size is sufficient if the targets are met in at least the fraction `confidence` of the inputs, which are the trace and
its resamples (`resample.py`). Bisection assumes that more nodes are never worse, but EASY backfilling does not
guarantee this (Graham's anomalies, 1969). The search therefore stops at a sufficient size whose predecessor is
insufficient, reports all trials, and also checks a few larger sizes.

With several priced node types, the search looks for the cheapest mix. It finds the cheapest fleet of a single type,
replaces parts of it with each other type, and adds as few nodes of that type as suffice. This heuristic finds
combinations of two types, but the result is not guaranteed to be optimal.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from sim.errors import BadValue
from sim.planning.cluster import NodeType
from sim.planning.targets import Target

NODES_MAX = 1_000_000
SHARES_TRIED = (0.25, 0.5, 0.75)
LARGER = (0.0, 0.05, 0.1)
"""The relative increases (at least one node) at which a sufficient size is checked again."""

Figures = Mapping[str, float]
Fleet = tuple[int, ...]
Judge = Callable[[Fleet], Sequence[Figures] | None]
"""Returns the metrics of every input for the given node counts, or None if the largest task does not fit."""


class Trial(NamedTuple):
    """One evaluated cluster size.

    `share` is the fraction of inputs that met the targets. `figures` holds the metrics of the original trace.
    """

    counts: Fleet
    share: float
    figures: Figures


class Sizing(NamedTuple):
    """The result of a sizing search.

    `price` is the hourly price of `best`. `trials` lists all trials in order, and `missed` lists larger sizes that
    failed the targets.
    """

    best: Trial
    price: float
    trials: list[Trial]
    missed: list[Trial]


def size(
    judge: Judge, types: Sequence[NodeType], targets: Sequence[Target], confidence: float, start: int,
    on_trial: Callable[[Trial], object] = lambda trial: None,
) -> Sizing:  # fmt: skip
    """Find the fewest or cheapest nodes that meet the targets, starting the search at `start` nodes.

    `on_trial` is called with each completed trial. Raises BadValue if no size meets the targets.
    """
    if not 0 < confidence <= 1:
        raise BadValue("confidence", confidence, "The value must be greater than 0 and at most 1.")
    search = _Search(judge, types, targets, confidence, on_trial)
    singles = [search.find_smallest(type_index, start) for type_index in range(len(types))]
    sufficient = [fleet for fleet in singles if fleet is not None]
    if not sufficient:
        raise BadValue(
            "target", ",".join(each.text for each in targets), "No cluster of up to a million nodes meets this target."
        )
    best = min(sufficient, key=search.cost)
    if len(types) > 1 and any(each.price for each in types):
        best = search.mix(best)
    missed = [search.trial(fleet) for fleet in _larger(best) if not search.meets_targets(fleet)]
    return Sizing(search.trial(best), search.price(best), search.trials, missed)


def _larger(best: Fleet) -> list[Fleet]:
    """Return slightly larger fleets, with more nodes of the most numerous type."""
    main = max(range(len(best)), key=best.__getitem__)
    counts = dict.fromkeys(best[main] + max(1, round(best[main] * share)) for share in LARGER)
    return [(*best[:main], count, *best[main + 1 :]) for count in counts]


class _Search:
    def __init__(
        self, judge: Judge, types: Sequence[NodeType], targets: Sequence[Target], confidence: float,
        on_trial: Callable[[Trial], object],
    ) -> None:  # fmt: skip
        self._judge = judge
        self._on_trial = on_trial
        self._types = types
        self._targets = targets
        self._confidence = confidence
        self._trials: dict[Fleet, Trial] = {}

    @property
    def trials(self) -> list[Trial]:
        return list(self._trials.values())

    def price(self, fleet: Fleet) -> float:
        return sum(each.price * count for each, count in zip(self._types, fleet, strict=True))

    def cost(self, fleet: Fleet) -> tuple[float, int]:
        return self.price(fleet), sum(fleet)

    def trial(self, fleet: Fleet) -> Trial:
        known = self._trials.get(fleet)
        if known is None:
            runs = self._judge(fleet) if any(fleet) else None
            met = [all(target.met(figures) for target in self._targets) for figures in runs or ()]
            share = sum(met) / len(met) if met else 0.0
            known = self._trials[fleet] = Trial(fleet, share, runs[0] if runs else {})
            self._on_trial(known)
        return known

    def meets_targets(self, fleet: Fleet) -> bool:
        return self.trial(fleet).share >= self._confidence

    def find_smallest(self, type_index: int, start: int, base_fleet: Fleet | None = None) -> Fleet | None:
        """Return `base_fleet` plus the fewest nodes of one type that meet the targets, or None if no count does."""
        base = base_fleet or (0,) * len(self._types)

        def fleet(count: int) -> Fleet:
            return (*base[:type_index], count, *base[type_index + 1 :])

        low, high = -1, max(1, start)
        while not self.meets_targets(fleet(high)):
            low, high = high, high * 2
            if high > NODES_MAX:
                return None
        floor = low
        while high - low > 1:
            middle = (low + high) // 2
            if floor < 0 and middle == 0 and not any(fleet(0)):
                break
            low, high = (low, middle) if self.meets_targets(fleet(middle)) else (middle, high)
        return fleet(high)

    def mix(self, best: Fleet) -> Fleet:
        """Replace parts of the best single-type fleet with each other type, and return the cheapest result."""
        main = max(range(len(best)), key=best.__getitem__)
        for other in range(len(best)):
            for share in SHARES_TRIED if other != main else ():
                partial_fleet = list((0,) * len(best))
                partial_fleet[main] = round(max(best) * share)
                mixed = self.find_smallest(other, 1, tuple(partial_fleet))
                if mixed is not None and self.cost(mixed) < self.cost(best):
                    best = mixed
        return best
