"""Score the purchases of `fofoca sim plan` and of spreadsheets, and fit the planner's table of margins.

    python -m benchmarks.sim.purchase_advice [--fit sim/purchase/margins.json] [--verify 5] [--label NAME]

Each site is scored with margins that were fitted without its log. The method is described in
docs/reference/benchmarks.md, and the logs in sites/workloads.py. A first run takes about an hour, and can be resumed.
Use a new label after changing the planner, and delete the cache after changing the sites.
"""

import argparse
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from math import sqrt
from pathlib import Path
from random import Random
from statistics import fmean

from msgspec.structs import replace

from benchmarks.sim.sites import spreadsheet
from benchmarks.sim.sites.cases import Case
from benchmarks.sim.sites.generator import SECOND_OFFERS, Recipe
from benchmarks.sim.sites.margins import Error, fit, fit_without, format_table
from benchmarks.sim.sites.scores import Outcome, median_excess, relative_loss, success_rate
from benchmarks.sim.sites.site import HISTORY_WEEKS, PRICE, SIZE_FACTOR_MAX
from benchmarks.sim.sites.workloads import LOGS
from sim.purchase.advice import CHANCES, LIKELY, advise, chance_of
from sim.purchase.estimate import Estimate, PoolNeed
from sim.purchase.margin import MarginTable, load_table

ROOT = Path(__file__).resolve().parents[2]
SITES_PER_LOG = {26: 10, 6: 10, 2: 4}
"""The number of sites for each length of history in weeks."""
CHOICE_SITES_PER_LOG = 2
CHANCE_EDGES = (0.0, 0.05, 0.2, 0.5, 1.0)

CasesByWeeks = Mapping[int, Sequence[Case]]


class Adviser:
    """A way to estimate a site's need, and its errors. Without a `table`, its margins are fitted to these errors."""

    def __init__(
        self,
        name: str,
        estimate: Callable[[Case, int], Estimate],
        cases: CasesByWeeks,
        table: MarginTable | None = None,
    ) -> None:
        self.name = name
        self.estimate = estimate
        self.errors = [self._error(case, weeks) for weeks in cases for case in cases[weeks]]
        self._tables = {log: table or fit_without(self.errors, log) for log in LOGS}

    def table_for(self, case: Case) -> MarginTable:
        return self._tables[case.recipe.log]

    def outcomes(self, cases: Sequence[Case], weeks: int, levels: Sequence[float] = CHANCES) -> list[Outcome]:
        return [self._outcome(case, weeks, level) for case in cases for level in levels]

    def _outcome(self, case: Case, weeks: int, level: float) -> Outcome:
        estimate = self.estimate(case, weeks)
        table = self.table_for(case)
        purchase = advise(estimate, table).by_chance[level]
        today = case.site.nodes
        size = (today + purchase[0]) / max(today, case.nodes_needed) if case.nodes_needed else None
        return Outcome(case.recipe.log, level, chance_of(estimate, table, purchase), case.meets_target(purchase), size)

    def _error(self, case: Case, weeks: int) -> Error:
        """Return the error on a site. Its need lies between the largest insufficient cluster and the next size."""
        estimate = self.estimate(case, weeks)
        added = (case.nodes_needed or SIZE_FACTOR_MAX * case.site.nodes + 1) - case.site.nodes
        ratio = fmean(estimate.capacity_ratio((count,)) for count in (added - 1, added))
        return Error(case.recipe.log, weeks, ratio, estimate.capacity_ratio((0,)))


def blended(case: Case, weeks: int) -> Estimate:
    """Return the geometric mean of the planner's need and that of the spreadsheet with waits."""
    estimate = case.estimate(weeks)
    factor = sqrt(spreadsheet.with_waits(case.site, weeks).capacity_ratio((0,)) / estimate.capacity_ratio((0,)))
    pools = [PoolNeed(pool.existing * factor, [added * factor for added in pool.per_node]) for pool in estimate.pools]
    return replace(estimate, pools=pools)


def has_chances(case: Case, weeks: int) -> bool:
    estimate = case.estimate(weeks)
    return estimate is not None and estimate.is_reliable


def by_offer(case: Case, counts: Mapping[str, int]) -> tuple[int, ...]:
    return tuple(counts.get(offer.name, 0) for offer in case.site.offers)


def planned_purchase(case: Case, weeks: int, table: MarginTable, level: float = LIKELY) -> tuple[int, ...]:
    """Return the planner's purchase for a chance. If the plan states no chances, its purchase has no margin."""
    estimate = case.estimate(weeks)
    if estimate is None:
        return by_offer(case, {})
    fleet = advise(estimate, table).by_chance[level] if estimate.is_reliable else estimate.fleet
    return by_offer(case, dict(zip(estimate.names, fleet, strict=True)))


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |")


def print_header(title: str, *columns: str) -> None:
    print(f"\n{title}\n")
    print_row(*columns)
    print("|---" * len(columns) + "|")


def percentages(shares: Iterable[float]) -> str:
    return " / ".join(f"{100 * share:.0f}" for share in shares) + "%"


def print_scores(advisers: Sequence[Adviser], reference: Adviser, cases: Sequence[Case], weeks: int) -> None:
    futile = sum(case.nodes_needed is None for case in cases)
    title = f"{weeks} weeks: {len(cases)} sites with stated chances, including {futile} where no purchase helps"
    print_header(title, "Advice", "Stated chance", "Success", "Median excess", "Relative loss")
    for adviser in advisers:
        by_level = [adviser.outcomes(cases, weeks, [level]) for level in CHANCES]
        loss, low, high = relative_loss(adviser.outcomes(cases, weeks), reference.outcomes(cases, weeks))
        print_row(
            adviser.name,
            percentages(fmean(outcome.stated for outcome in outcomes) for outcomes in by_level),
            percentages(map(success_rate, by_level)),
            percentages(map(median_excess, by_level)),
            f"{loss:.2f} ({low:.2f} to {high:.2f})",
        )


def print_logs(planner: Adviser, reference: Adviser, cases: Sequence[Case], weeks: int) -> None:
    title = f"Each log at {LIKELY:.0%}, as planner / spreadsheet"
    print_header(title, "Log", "Sites", "Success", "Median excess", "Relative loss at all chances")
    for log in sorted({case.recipe.log for case in cases if case.nodes_needed}):
        own = [case for case in cases if case.recipe.log == log]
        both = [adviser.outcomes(own, weeks, [LIKELY]) for adviser in (planner, reference)]
        loss, _, _ = relative_loss(planner.outcomes(own, weeks), reference.outcomes(own, weeks))
        successes = percentages(map(success_rate, both))
        print_row(log, len(own), successes, percentages(map(median_excess, both)), f"{loss:.2f}")


def print_buying_nothing(planner: Adviser, cases: Sequence[Case], weeks: int) -> None:
    print_header("The planner's chance without a purchase", "Group", "Sites", "Stated chance", "Successes")
    chances = {case: chance_of(planner.estimate(case, weeks), planner.table_for(case), (0,)) for case in cases}
    groups = {
        f"{low:.0%} to {high:.0%}": [case for case in cases if low <= chances[case] < high]
        for low, high in pairwise(CHANCE_EDGES)
    }
    groups["Advised to buy nothing"] = [
        case for case in cases if not any(advise(planner.estimate(case, weeks), planner.table_for(case)).recommended)
    ]
    for name, group in groups.items():
        if group:
            stated = fmean(chances[case] for case in group)
            print_row(name, len(group), f"{stated:.0%}", sum(case.meets_target((0,)) for case in group))


def print_exceptions(planner: Adviser, cases: Sequence[Case], weeks: int) -> None:
    title = "Sites without stated chances, or where no purchase helps"
    print_header(title, "Site", "Has chances", "Nodes today", "Needed", "Planned", "Success")
    for case in cases:
        is_stated = has_chances(case, weeks)
        if not (is_stated and case.nodes_needed):
            purchase = planned_purchase(case, weeks, planner.table_for(case))
            sizes = case.site.nodes, case.nodes_needed, case.site.nodes + purchase[0]
            print_row(case.recipe.name, is_stated, *sizes, case.meets_target(purchase))


def print_choices(planner: Adviser, reference: Adviser, cases: Sequence[Case]) -> None:
    """Score the sites with two node types, which have no part in any fit."""
    purchases: dict[str, dict[Case, tuple[int, ...]]] = defaultdict(dict)
    for case in cases:
        site = case.site
        factor = (1 + site.growth_percent / 100) * reference.table_for(case).ratio(HISTORY_WEEKS, LIKELY)
        same_type = spreadsheet.cheapest_mix(site._replace(offers=site.offers[:1]), factor)
        purchases[planner.name][case] = planned_purchase(case, HISTORY_WEEKS, planner.table_for(case))
        purchases["Spreadsheet, cheapest mix"][case] = spreadsheet.cheapest_mix(site, factor)
        purchases["Spreadsheet, today's type"][case] = (*same_type, 0)

    def cell(bought: Mapping[Case, tuple[int, ...]], group: Sequence[Case]) -> str:
        successes = sum(case.meets_target(bought[case]) for case in group)
        cost = fmean(case.site.cost(bought[case]) / (PRICE * case.site.nodes) for case in group)
        return f"{successes} at {cost:.0%}"

    groups = {kind: [case for case in cases if case.recipe.kind == kind] for kind in SECOND_OFFERS}
    groups["All"] = list(cases)
    groups["Without stated chances"] = [case for case in cases if not has_chances(case, HISTORY_WEEKS)]
    title = f"Two node types at {LIKELY:.0%}: successes, and the mean cost relative to today's cluster"
    print_header(title, "Kind", "Sites", *purchases)
    for name, group in groups.items():
        if group:
            print_row(name, len(group), *(cell(bought, group) for bought in purchases.values()))


def verify(case: Case, weeks: int) -> None:
    """Exit unless the real command offers the purchases that follow from the cached estimate and the shipped table."""
    plan = case.run_command(weeks)
    options = plan["chances"]["purchases"] if plan["chances"] else []
    offered = [by_offer(case, option["add"]) for option in options]
    levels = CHANCES if has_chances(case, weeks) else ()
    scored = [planned_purchase(case, weeks, load_table(), level) for level in levels]
    recommended = by_offer(case, plan["recommendation"]["add"])
    print(f"{case.recipe.name}, {weeks} weeks: the command offers {offered} and recommends {recommended}.")
    if offered != scored:
        sys.exit(f"The benchmark scored {scored} instead. If the planner has changed, use a new --label.")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--logs", nargs="+", choices=LOGS, default=list(LOGS), help="Use only these logs.")
    parser.add_argument("--cache", type=Path, default=ROOT / ".scratch/sites", help="The directory for the sites.")
    parser.add_argument("--label", default="default", help="The name under which the planner's estimates are cached.")
    parser.add_argument("--fit", type=Path, metavar="FILE", help="Write the table of margins, fitted on all logs.")
    parser.add_argument("--shipped", action="store_true", help="Give the planner and the blend the shipped margins.")
    parser.add_argument("--verify", type=int, default=0, metavar="N", help="Check N random plans with the command.")
    options = parser.parse_args()
    if len(set(options.logs)) < 2:
        parser.error("--logs needs at least two logs, because each is scored with the margins of the others.")
    return options


def main() -> None:
    options = parse_options()

    def load(per_log: int, weeks: int, *, has_choice: bool = False) -> list[Case]:
        logs = [log for log in options.logs if LOGS[log].history_weeks in (weeks, HISTORY_WEEKS)]
        recipes = [Recipe(log, number, has_choice) for number in range(per_log) for log in logs]
        return [Case(recipe, options.cache, options.label) for recipe in recipes]

    cases = {weeks: sites for weeks, count in SITES_PER_LOG.items() if (sites := load(count, weeks))}
    stated = {weeks: [case for case in cases[weeks] if has_chances(case, weeks)] for weeks in cases}
    table = load_table() if options.shipped else None
    planner = Adviser("Planner", Case.estimate, stated, table)
    blend = Adviser("Blend", blended, stated, table)
    plain = Adviser("Spreadsheet", lambda case, weeks: spreadsheet.proportional(case.site, weeks), stated)
    informed = Adviser("Spreadsheet with waits", lambda case, weeks: spreadsheet.with_waits(case.site, weeks), stated)
    if options.fit:
        options.fit.write_text(format_table(fit(planner.errors)))
    for weeks in cases:
        print_scores([planner, blend, plain, informed], plain, stated[weeks], weeks)
        print_logs(planner, plain, stated[weeks], weeks)
        print_buying_nothing(planner, stated[weeks], weeks)
        print_exceptions(planner, cases[weeks], weeks)
    choices = load(CHOICE_SITES_PER_LOG, HISTORY_WEEKS, has_choice=True)
    if choices:
        print_choices(planner, plain, choices)
    plans = [(case, weeks) for weeks in cases for case in cases[weeks]]
    plans += [(case, HISTORY_WEEKS) for case in choices]
    Random(0).shuffle(plans)
    for case, weeks in plans[: options.verify]:
        verify(case, weeks)


if __name__ == "__main__":
    main()
