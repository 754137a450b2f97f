"""Choose the cheapest purchase that meets the targets, or the best one within the budget.

The order in which purchases are tried depends only on the cluster and the offers. With one node type, a request that
accepts fewer purchases therefore never gets a cheaper answer, even where an additional node lengthens a simulated wait.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from math import ceil
from typing import NamedTuple

from sim.planning.fleet_search import PROGRESS, Fleet, FleetSearch, Score, with_count
from sim.purchase.forecasts import Forecaster, Trial
from sim.purchase.options import slightly_smaller
from sim.purchase.outlook import Outlook
from sim.purchase.request import PurchaseRequest

FIRST_GUESS = 0.5
"""The size of the first purchase that is tried, as a share of today's cores."""

Criterion = Callable[[Outlook], Score]


class Choice(NamedTuple):
    """The result of a search."""

    fleet: Fleet | None
    """None if there is no budget and no purchase meets the targets on the history as a whole."""
    exhaustive: bool = False
    needed: Fleet | None = None
    """The sufficient purchase, if it exceeds the budget."""
    closest: Fleet | None = None
    """The purchase beyond which more nodes hardly help, if hidden rules prevent the targets."""


def on_whole_history(outlook: Outlook) -> Score:
    return outlook.forecast.score


def with_confidence(outlook: Outlook) -> Score:
    return outlook.score


class PurchaseSearch:
    """Searches the offers of one request.

    `cores` is the size of today's cluster. `strands_jobs` means that some jobs fit only the nodes that are retired.
    """

    def __init__(
        self,
        forecaster: Forecaster,
        request: PurchaseRequest,
        cores: int,
        replays_max: int,
        tolerance: float,
        *,
        strands_jobs: bool,
    ) -> None:
        self._strands_jobs = strands_jobs
        self._forecaster = forecaster
        self._request = request
        self._replays_max = replays_max
        self._tolerance = tolerance
        self._cores = cores
        cpu_milli = max(1, cores) * 1000 * FIRST_GUESS / len(request.offers)
        self.first_guess = tuple(ceil(cpu_milli / offer.node.cpu_milli) for offer in request.offers)

    def choose(self, trial: Trial, *, has_goal: bool) -> Choice:
        """Return the best purchase. If none suffices, the confidence is dropped."""
        budget = self._request.budget
        fleet = closest = None
        if has_goal:
            for criterion in (with_confidence, on_whole_history):
                search = self._search_for(trial, criterion)
                fleet = self._lowest(search)
                if fleet is None:
                    continue
                if not self._forecaster.get(trial, fleet).forecast.score.met:
                    closest = fleet
                    fleet = None
                    break
                if budget is None or search.cost(fleet) <= budget:
                    return Choice(fleet, search.exhaustive)
                search = self._search(trial, criterion)
                best = search.best_within(budget)
                if self._forecaster.get(trial, best).forecast.score.met:
                    return Choice(best, search.exhaustive, fleet)
                break
        if budget is None:
            return Choice(None, closest=closest)
        search = self._search(trial, on_whole_history)
        best = search.best_within(budget)
        if self._request.targets:
            best = self._without_useless_nodes(trial, best)
        return Choice(best, search.exhaustive, fleet)

    def cheapest(self, trial: Trial) -> Fleet | None:
        """Return the cheapest purchase that meets the targets on the history as a whole."""
        return self._cheapest(self._search_for(trial, on_whole_history))

    def trimmed(self, trial: Trial, fleet: Fleet, kinds: Sequence[int]) -> Fleet:
        """Remove nodes of some types from a fleet for as long as it reaches the confidence."""

        def fails(smaller: Fleet) -> bool:
            return (
                bool(self._forecaster.exclusion(trial, smaller))
                or not self._forecaster.get(trial, smaller).is_confident
            )

        trimmed = fleet
        for kind in sorted(kinds, key=lambda kind: -fleet[kind] * self._request.offers[kind].node.price):
            steps = [with_count(trimmed, kind, count) for count in range(fleet[kind], -1, -1)]
            trimmed = steps[bisect_left(steps, True, lo=1, key=fails) - 1]
        return trimmed

    def for_period(self, trial: Trial, period: int, candidates: Sequence[Fleet]) -> Fleet | None:
        """Return a small purchase that meets the targets in one period. The search begins with the candidates."""
        search = self._search(trial, lambda outlook: outlook.forecast.periods[period].score)
        for fleet in candidates:
            if search.score(fleet).met:
                return search.trim(fleet)
        return self._cheapest(search)

    def _cheapest(self, search: FleetSearch) -> Fleet | None:
        if self._strands_jobs:
            return None  # The search would add nodes for as long as any job cannot run.
        return search.cheapest(self.first_guess)

    def _lowest(self, search: FleetSearch) -> Fleet | None:
        """Bisect, and then look below the result, because one unlucky replay can hide cheaper sufficient fleets."""
        fleet = self._cheapest(search)
        while fleet is not None and not self._tolerance:
            smaller = slightly_smaller(fleet, self._request.offers, self._cores)
            sufficient = next((candidate for candidate in smaller if search.score(candidate).met), None)
            if sufficient is None:
                break
            fleet = sufficient
        return fleet

    def _without_useless_nodes(self, trial: Trial, fleet: Fleet) -> Fleet:
        """Remove the nodes that hardly improve any metric, or that only improve a metric beyond its target."""
        goal = self._forecaster.get(trial, fleet).forecast

        def is_as_good(outlook: Outlook) -> Score:
            forecast = outlook.forecast
            runs_as_much = (forecast.score.unrunnable, forecast.unstable) <= (goal.score.unrunnable, goal.unstable)
            waits_as_little = all(
                wait_s * PROGRESS <= best_s or (target.is_met(wait_s) and not forecast.unstable)
                for target, wait_s, best_s in zip(self._forecaster.metrics, forecast.waits_s, goal.waits_s, strict=True)
            )
            return forecast.score._replace(met=runs_as_much and waits_as_little)

        return self._search(trial, is_as_good).trim(fleet)

    def _search_for(self, trial: Trial, criterion: Criterion) -> FleetSearch:
        """Return a search that does not replay overloaded clusters."""
        forecaster = self._forecaster

        def evaluate(fleets: Sequence[Fleet]) -> list[Score]:
            # Fill the cache with parallel replays.
            forecaster.all((trial, fleet) for fleet in fleets if forecaster.exclusion(trial, fleet) is None)
            return [forecaster.exclusion(trial, fleet) or criterion(forecaster.get(trial, fleet)) for fleet in fleets]

        return self._fleet_search(evaluate)

    def _search(self, trial: Trial, criterion: Criterion) -> FleetSearch:
        def evaluate(fleets: Sequence[Fleet]) -> list[Score]:
            return [criterion(outlook) for outlook in self._forecaster.all((trial, fleet) for fleet in fleets)]

        return self._fleet_search(evaluate)

    def _fleet_search(self, evaluate: Callable[[Sequence[Fleet]], list[Score]]) -> FleetSearch:
        costs = [offer.cost(self._request.years) for offer in self._request.offers]
        spare_costs = [cost * self._request.spare for cost in costs]
        return FleetSearch(costs, evaluate, self._replays_max, surcharges=spare_costs, tolerance=self._tolerance)
