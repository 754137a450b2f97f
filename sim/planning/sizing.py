"""Size a new cluster, with the search of a purchase plan that starts from no nodes.

A size is sufficient if the targets are met in at least the fraction `confidence` of the inputs, which are the trace and
its resamples (`resample.py`). The search assumes that more nodes are never worse, but EASY backfilling does not
guarantee this (Graham's anomalies, 1969), so a few larger sizes are checked too. A target such as `utilisation>60%`
becomes harder to meet as nodes are added. The search ignores such targets, and they are checked on its result.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from typing import NamedTuple

from sim.errors import BadValue, TargetsNotMet
from sim.planning.cluster import NodeType
from sim.planning.fleet_search import Fleet, FleetSearch, Score, with_count
from sim.planning.targets import Target

TRIALS_MAX = 50
LARGER = (0.0, 0.05, 0.1)
"""The relative increases (at least one node) at which a sufficient size is checked again."""

Figures = Mapping[str, float]
Judge = Callable[[Fleet], Sequence[Figures] | None]
"""Returns the metrics of every input for the given node counts, or None if the largest task does not fit."""


class Trial(NamedTuple):
    """One evaluated size, the fraction of the inputs that met the targets, and the metrics of the original trace."""

    counts: Fleet
    share: float
    figures: Figures


class Sizing(NamedTuple):
    """The best size with its price, all trials in order, and the larger sizes that missed the targets."""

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
    """Find the fewest or cheapest nodes that meet the targets, starting the search at `start` nodes of each type.

    `tell` is called with each completed trial. `unfit` has the indexes of the types that are tried only in mixes.
    Raises BadValue if no size meets the targets.
    """
    if not 0 < confidence <= 1:
        raise BadValue("confidence", confidence, "The value must be greater than 0 and at most 1.")
    needs = [target for target in targets if not target.limits_size]
    goal = " and meets ".join(filter(None, ["runs the workload", " and ".join(target.text for target in needs)]))
    trials: dict[Fleet, Trial] = {}

    @cache
    def runs_of(fleet: Fleet) -> Sequence[Figures]:
        runs = () if any(fleet[kind] == sum(fleet) for kind in unfit) else judge(fleet) or ()
        trials[fleet] = Trial(fleet, _share_met(runs, targets), runs[0] if runs else {})
        tell(trials[fleet])
        return runs

    def score(fleet: Fleet) -> Score:
        is_met = any(fleet) and _share_met(runs_of(fleet), needs) >= confidence
        half = tuple(count // 2 for count in fleet)
        if not is_met and half in trials and not any(other.met for other in search.scores.values()):
            waits_s, former_s = ([run.get("mean_wait_s") for run in runs_of(counts)] for counts in (fleet, half))
            if waits_s == former_s and set(waits_s) - {None}:
                raise TargetsNotMet(
                    f"No cluster of these nodes {goal}, because adding nodes no longer shortens any wait. Relax the "
                    "targets, or check whether limits in --settings make jobs wait."
                )
        # Metrics differ between kinds of trace, so an insufficient fleet is always worth enlarging.
        return Score(unrunnable=int(not is_met), excess=0.0, mean_wait_s=0.0, met=is_met)

    costs = [kind.price or 1.0 for kind in types]
    search = FleetSearch(costs, lambda fleets: list(map(score, fleets)), TRIALS_MAX, batch=1)
    smallest = search.cheapest((max(1, start),) * len(types))
    if smallest is None:
        raise TargetsNotMet(f"No cluster of up to {max(map(sum, trials)):,} nodes {goal}. Relax the targets.")

    def meets_targets(fleet: Fleet) -> bool:
        return _share_met(runs_of(fleet), targets) >= confidence

    best = next(filter(meets_targets, [smallest, *sorted(trials, key=search.cost), *_larger(smallest)]), None)
    if best is None:
        limits = [target for target in targets if target.limits_size]
        values = ", ".join(f"{target.figure} {trials[smallest].figures[target.figure]:.3g}" for target in limits)
        raise TargetsNotMet(
            f"No size was found that meets all targets. The smallest cluster that {goal} is too large for "
            f"{' and '.join(target.text for target in limits)}. It has {sum(smallest)} nodes, and {values} on the "
            "trace. Relax a target or use smaller nodes."
        )
    missed = [trials[fleet] for fleet in _larger(best) if not meets_targets(fleet)]
    price = sum(kind.price * count for kind, count in zip(types, best, strict=True))
    return Sizing(trials[best], price, list(trials.values()), missed)


def _larger(best: Fleet) -> list[Fleet]:
    """Return slightly larger fleets, with more nodes of the most numerous type."""
    most = max(best)
    counts = dict.fromkeys(most + max(1, round(most * share)) for share in LARGER)
    return [with_count(best, best.index(most), count) for count in counts]


def _share_met(runs: Sequence[Figures], targets: Sequence[Target]) -> float:
    return sum(all(target.met(figures) for target in targets) for figures in runs) / max(1, len(runs))
