"""The first screen of a plan: the recorded waits, the options, and the comparison with a spreadsheet."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import NamedTuple

from sim.purchase.options import CHEAPER, EXTRA_DEMAND, SPREADSHEET
from sim.purchase.outlook import Forecast
from sim.purchase.periods import ROUNDING
from sim.purchase.result import BUY, CANNOT_TELL, Option, PurchasePlan
from sim.purchase.wording import describe_nodes, describe_period, money
from sim.replay.workload import DAY_S
from sim.results.measures import format_wait

PERIODS_SHOWN = 8


class Table(NamedTuple):
    """A table whose first column names the rows and has no heading."""

    title: str
    text: str
    columns: list[str]
    rows: list[list[str]]

    def lines(self) -> list[str]:
        """Return the table as aligned text."""
        rows = [["", *self.columns], *self.rows]
        first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
        return ["  ".join([name.ljust(first), *map(str.rjust, cells, widths)]) for name, *cells in rows]


def overview(plan: PurchasePlan) -> list[Table]:
    """Return the tables that follow the recommendation."""
    return [table for table in (_recorded_waits(plan), _options(plan)) if table is not None]


def _recorded_waits(plan: PurchasePlan) -> Table | None:
    recorded = plan.recorded
    if recorded is None:
        return None
    count = len(recorded.periods_s)
    columns = {"overall": recorded.waits_s}
    if count > 1:
        periods = list(zip(recorded.begins_s, recorded.periods_s, strict=True))[-PERIODS_SHOWN:]
        columns |= {_day(plan, begin_s, recorded.begins_s[0]): waits_s for begin_s, waits_s in periods}
    rows = []
    for index, metric in enumerate(plan.metrics):
        row = [metric.label, format_wait(metric.target.bound) if plan.has_goal else "none"]
        for waits_s in columns.values():
            mark = " *" if plan.has_goal and not metric.is_met(waits_s[index]) else ""
            row.append(format_wait(waits_s[index]) + mark)
        rows.append(row)
    sentences = []
    met = sum(map(plan.meets, recorded.periods_s))
    if plan.has_goal and count > 1:
        sentences.append(f"The jobs that ran met the targets in {met} of {count} periods.")
    if plan.has_goal and met < count:
        sentences.append("A * marks a miss.")
    if count > PERIODS_SHOWN:
        sentences.append(f"The last {PERIODS_SHOWN} periods are shown.")
    if not recorded.is_used and plan.verdict != CANNOT_TELL:
        sentences.append(f"The forecasts use the {plan.model} model instead of these waits.")
    return Table("Recorded waits", " ".join(sentences), ["target", *columns], rows)


def _day(plan: PurchasePlan, time_s: float, first_s: float) -> str:
    if not plan.end_unix_s:
        return f"day {round((time_s - first_s) / DAY_S) + 1}"
    date = datetime.fromtimestamp(plan.end_unix_s - plan.basis.span_s + time_s, UTC)
    return f"{date.day} {date:%b}"


def _wait(forecast: Forecast, metric: int) -> str:
    if forecast.score.unrunnable:
        return f"{forecast.score.unrunnable:,} cannot run"
    return "unbounded" if forecast.unstable else format_wait(forecast.waits_s[metric])


def _objection(plan: PurchasePlan, cheaper: Option) -> str:
    """Return the first requirement that the cheaper option fails, as a clause."""
    forecast = cheaper.purchase.forecast
    if forecast.score.unrunnable:
        return "some jobs or replicas could not run"
    if forecast.unstable:
        return "its queue grows without bound"
    if not forecast.score.met:
        return "it misses a target"
    allowed = 1 - plan.request.confidence
    excess = f"exceeds the {allowed:.0%} that --confidence {plan.request.confidence:.0%} allows"
    if cheaper.risk is not None and cheaper.risk > allowed + ROUNDING:
        return f"its risk of {cheaper.risk:.0%} {excess}"
    margin = f"a margin of {plan.margin:.0%} more demand"
    higher_risk = cheaper.risk_with_more_demand
    if higher_risk is None:
        skips = "the search of a long history skips small savings"
        return f"the plan also requires {margin}, and {skips}" if plan.margin else skips
    if not plan.margin:
        return "it fails in a replay with less growth"
    if higher_risk > allowed + ROUNDING:
        return f"the plan keeps {margin} for busier periods. With that margin, its risk of {higher_risk:.0%} {excess}"
    return f"it misses a target on the history as a whole with {margin}"


def _label(plan: PurchasePlan, name: str) -> str:
    budget = plan.request.budget
    if budget is not None and plan.options[name].purchase.cost > budget + ROUNDING:
        return f"{name} (over budget)"
    return name


def _options(plan: PurchasePlan) -> Table | None:
    is_hopeless = not plan.is_feasible and plan.request.budget is None
    if plan.verdict == CANNOT_TELL or is_hopeless or not plan.options:
        return None
    options = plan.options.values()
    purchases = [option.purchase for option in options]
    columns = {
        "buy": [describe_nodes(purchase) for purchase in purchases],
        "cost": [money(purchase.cost) for purchase in purchases],
    }
    if plan.basis.jobs:
        for index, metric in enumerate(plan.metrics):
            columns[metric.label] = [_wait(purchase.forecast, index) for purchase in purchases]
    longer = plan.margin or EXTRA_DEMAND
    for heading, shares in (
        ("load", [option.load for option in options]),
        ("risk", [option.risk for option in options]),
        (f"risk with {longer:.0%} longer jobs", [option.risk_with_more_demand for option in options]),
    ):
        if any(share is not None for share in shares):
            columns[heading] = ["none" if share is None else f"{share:.0%}" for share in shares]
    lines = []
    if plan.request.targets:
        lines.append(f"The risk is how often a simulated {describe_period(plan)} misses a target.")
    if plan.verdict == BUY and plan.has_goal and CHEAPER in plan.options:
        lines.append(f"The cheaper option is not recommended, because {_objection(plan, plan.options[CHEAPER])}.")
    if SPREADSHEET in plan.options:
        lines.append(f"A spreadsheet grows the capacity in proportion to the demand. {plan.spreadsheet_difference}")
    rows = [[_label(plan, name), *cells] for name, *cells in zip(plan.options, *columns.values(), strict=True)]
    return Table("Options", "\n".join(lines), list(columns), rows)
