"""Find the smallest cluster that meets a set of targets, by bisection over the number of nodes.

A size is sufficient if the targets are met in at least the fraction `confidence` of the inputs, which are the trace and
its resamples (`resample.py`). Bisection assumes that more nodes are never worse, but EASY backfilling does not
guarantee this (Graham's anomalies, 1969). The search therefore stops at a sufficient size whose predecessor is
insufficient, reports all trials, and also checks a few larger sizes.

A target such as `utilisation>60%` becomes harder to meet as nodes are added. The bisection ignores such targets, and
they are checked on its result.

With several priced node types, the search looks for the cheapest mix. It finds the cheapest fleet of a single type,
replaces parts of it with each other type, and adds as few nodes of that type as suffice. This heuristic finds
combinations of two types, but the result is not guaranteed to be optimal. If some type cannot run the
workload alone, the mix comes from `fleet_search.py` instead.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from typing import NamedTuple

from sim.errors import BadValue, TargetsNotMet
from sim.planning.cluster import NodeType
from sim.planning.fleet_search import Fleet, FleetSearch, Score
from sim.planning.targets import Target

NODES_MAX = 1_000_000
MIX_TRIALS_MAX = 40
SHARES_TRIED = (0.25, 0.5, 0.75)
LARGER = (0.0, 0.05, 0.1)
"""The relative increases (at least one node) at which a sufficient size is checked again."""

Figures = Mapping[str, float]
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

    `price` is the total price of `best`. `trials` lists all trials in order, and `missed` lists larger sizes that
    failed the targets.
    """

    best: Trial
    price: float
    trials: list[Trial]
    missed: list[Trial]


def size(
    judge: Judge,
    types: Sequence[NodeType],
    targets: Sequence[Target],
    confidence: float,
    start: int,
    tell: Callable[[Trial], object] = lambda trial: None,
    unfit: Collection[int] = (),
) -> Sizing:
    """Find the fewest or cheapest nodes that meet the targets, starting the search at `start` nodes.

    `tell` is called with each completed trial. `unfit` has the indexes of the types that cannot run the workload
    alone, which are tried only in mixes. Raises BadValue if no size meets the targets.
    """
    if not 0 < confidence <= 1:
        raise BadValue("confidence", confidence, "The value must be greater than 0 and at most 1.")
    search = _Search(judge, types, targets, confidence, tell)
    candidates = [search.find_smallest(index, start) for index in range(len(types)) if index not in unfit]
    if len(types) > 1 and (unfit or not any(candidates)):
        candidates.append(search.cheapest_mix(start))
    large_enough = [fleet for fleet in candidates if fleet is not None]
    needs = " and ".join(target.text for target in targets if not target.limits_size)
    needs = f"runs the workload and meets {needs}" if needs else "runs the workload"
    if not large_enough and search.saturated:
        raise TargetsNotMet(
            f"No cluster of these nodes {needs}, because adding nodes no longer shortens any wait. Relax the targets, "
            "or check whether limits in --settings make jobs wait."
        )
    if not large_enough:
        raise TargetsNotMet(f"No cluster of up to a million nodes {needs}. Relax the targets or use larger nodes.")
    if len(types) > 1 and not unfit and any(node_type.price for node_type in types):
        large_enough += search.mixes(min(large_enough, key=search.cost))
    sufficient = list(filter(search.meets_targets, large_enough))
    if not sufficient:
        sufficient = [larger for fleet in large_enough for larger in _larger(fleet) if search.meets_targets(larger)]
    if not sufficient:
        limits = " and ".join(target.text for target in targets if target.limits_size)
        smallest = search.trial(min(large_enough, key=search.cost))
        values = ", ".join(
            f"{target.figure} {smallest.figures[target.figure]:.3g}" for target in targets if target.limits_size
        )
        raise TargetsNotMet(
            f"No size was found that meets all targets. The smallest cluster that {needs} is too large for {limits}. "
            f"It has {sum(smallest.counts)} nodes, and {values} on the trace. "
            "Relax a target or use smaller nodes."
        )
    best = min(sufficient, key=search.cost)
    missed = [search.trial(fleet) for fleet in _larger(best) if not search.meets_targets(fleet)]
    return Sizing(search.trial(best), search.price(best), search.trials, missed)


def _larger(best: Fleet) -> list[Fleet]:
    """Return slightly larger fleets, with more nodes of the most numerous type."""
    main = max(range(len(best)), key=best.__getitem__)
    counts = dict.fromkeys(best[main] + max(1, round(best[main] * share)) for share in LARGER)
    return [(*best[:main], count, *best[main + 1 :]) for count in counts]


def _share_met(runs: Sequence[Figures], targets: Sequence[Target]) -> float:
    if not runs:
        return 0.0
    return sum(all(target.met(figures) for target in targets) for figures in runs) / len(runs)


class _Search:
    def __init__(
        self,
        judge: Judge,
        types: Sequence[NodeType],
        targets: Sequence[Target],
        confidence: float,
        on_trial: Callable[[Trial], object],
    ) -> None:
        self._judge = judge
        self._on_trial = on_trial
        self._types = types
        self._targets = targets
        self._confidence = confidence
        self._trials: dict[Fleet, Trial] = {}
        self._large_enough: set[Fleet] = set()
        self._mean_waits_s: dict[Fleet, list[float]] = {}
        self.saturated: set[Fleet] = set()
        """The fleets on which every input has the same mean wait as on half the nodes, so more nodes cannot help."""

    @property
    def trials(self) -> list[Trial]:
        return list(self._trials.values())

    def price(self, fleet: Fleet) -> float:
        return sum(node_type.price * count for node_type, count in zip(self._types, fleet, strict=True))

    def cost(self, fleet: Fleet) -> tuple[float, int]:
        return self.price(fleet), sum(fleet)

    def trial(self, fleet: Fleet) -> Trial:
        trial = self._trials.get(fleet)
        if trial is None:
            runs = self._judge(fleet) if any(fleet) else None
            share = _share_met(runs or (), self._targets)
            capacity_targets = [target for target in self._targets if not target.limits_size]
            if _share_met(runs or (), capacity_targets) >= self._confidence:
                self._large_enough.add(fleet)
            if runs and "mean_wait_s" in runs[0]:
                waits_s = self._mean_waits_s[fleet] = [run["mean_wait_s"] for run in runs]
                half = tuple(count // 2 for count in fleet)
                if not any(count % 2 for count in fleet) and self._mean_waits_s.get(half) == waits_s:
                    self.saturated.add(fleet)
            trial = self._trials[fleet] = Trial(fleet, share, runs[0] if runs else {})
            self._on_trial(trial)
        return trial

    def meets_targets(self, fleet: Fleet) -> bool:
        return self.trial(fleet).share >= self._confidence

    def is_large_enough(self, fleet: Fleet) -> bool:
        """Return whether the fleet meets the targets that more nodes help to meet."""
        return self.trial(fleet).counts in self._large_enough

    def find_smallest(
        self, type_index: int, start: int, base_fleet: Fleet | None = None, price_max: float = inf
    ) -> Fleet | None:
        """Return `base_fleet` plus the fewest nodes of one type that are large enough, or None if no count is.

        The search also gives up once a fleet that is too small costs `price_max`.
        """
        base = base_fleet or (0,) * len(self._types)

        def fleet(count: int) -> Fleet:
            return (*base[:type_index], count, *base[type_index + 1 :])

        low = -1
        high = max(1, start)
        while not self.is_large_enough(fleet(high)):
            low, high = high, high * 2
            if high > NODES_MAX or fleet(low) in self.saturated or self.price(fleet(low)) >= price_max:
                return None
        count_min = 0 if any(fleet(0)) else 1  # An empty fleet needs no trial.
        while high - low > 1 and high > count_min:
            middle = max(count_min, (low + high) // 2)
            if self.is_large_enough(fleet(middle)):
                high = middle
            else:
                low = middle
        return fleet(high)

    def cheapest_mix(self, start: int) -> Fleet | None:
        """Return the cheapest fleet of any types that is large enough, or None if there is none."""

        def score(fleet: Fleet) -> Score:
            # Metrics differ between kinds of trace, so an insufficient fleet is always worth enlarging.
            hopeless = not self._large_enough and any(all(counts) for counts in self.saturated)
            met = not hopeless and self.is_large_enough(fleet)
            return Score(unrunnable=0 if met else 1, excess=0.0, mean_wait_s=0.0, met=met)

        costs = [node_type.price or 1.0 for node_type in self._types]
        search = FleetSearch(costs, lambda fleets: [score(fleet) for fleet in fleets], MIX_TRIALS_MAX)
        return search.cheapest((max(1, start),) * len(costs))

    def mixes(self, best: Fleet) -> list[Fleet]:
        """Replace parts of the best single-type fleet with each other type, and return the resulting fleets."""
        fleets = []
        main_type = max(range(len(best)), key=best.__getitem__)
        price_max = self.price(best)
        for other_type in range(len(best)):
            if other_type != main_type:
                for share in SHARES_TRIED:
                    partial_fleet = [0] * len(best)
                    partial_fleet[main_type] = round(best[main_type] * share)
                    mixed = self.find_smallest(other_type, 1, tuple(partial_fleet), price_max)
                    if mixed is not None:
                        fleets.append(mixed)
                        price_max = min(price_max, self.price(mixed))
        return fleets
