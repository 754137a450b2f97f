"""The tables and the weekly demand of a plan, which the text output and the HTML report share."""

from datetime import UTC, datetime
from math import inf
from statistics import fmean
from typing import NamedTuple

from sim.planning.loads import RESOURCE_LABELS, Load
from sim.planning.verdict import CANNOT_TELL
from sim.purchase.demand import SERVICES
from sim.purchase.history import WeeklyDemand
from sim.purchase.options import RECOMMENDED, SPREADSHEET
from sim.purchase.outlook import Forecast
from sim.purchase.periods import ROUNDING
from sim.purchase.request import worst_waits
from sim.purchase.result import Option, PurchasePlan
from sim.purchase.wording import RESOURCE_UNITS, describe_chance, describe_nodes, money, plural
from sim.replay.workload import DAY_S
from sim.results.measures import format_wait

MINIMUM = "minimum"
PERIODS_SHOWN = 6
BLOCKS = " ▁▂▃▄▅▆▇█"


class Table(NamedTuple):
    """A table whose first column names the rows and has no heading."""

    title: str
    text: str
    columns: list[str]
    rows: list[list[str]]

    def lines(self) -> list[str]:
        """Return the table as aligned text."""
        rows = [["", *self.columns], *self.rows]
        name_width, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
        return ["  ".join([name.ljust(name_width), *map(str.rjust, cells, widths)]) for name, *cells in rows]


def overview(plan: PurchasePlan) -> list[Table]:
    """Return the tables that follow the recommendation."""
    if plan.rules_out_change:
        return []
    waste = (Table(title, "", columns[1:], rows) for title, columns, rows in plan.waste.tables())
    tables = *waste, _options(plan), _alternatives(plan), _groups(plan), _loads(plan), _recorded_waits(plan)
    return list(filter(None, tables))


def _loads(plan: PurchasePlan) -> Table | None:
    columns = ["today", f"in {plural(plan.request.months, 'month')}"]
    if plan.recommendation.add and plan.verdict != CANNOT_TELL:
        columns.append("with the purchase")
    rows = []
    for (kind, partition, resource, model), shares in plan.load_table.items():
        if kind == SERVICES:
            name = "services"
        else:
            name = f"partition {partition}" if partition else "all jobs"
        cells = ["no capacity" if share is None else f"{share:.0%}" for share in shares[: len(columns)]]
        rows.append([f"{name}, {model and f'{model} '}{RESOURCE_LABELS[resource]}", *cells])
    text = "The load is the demand divided by the capacity."
    if plan.basis.jobs:
        text += " From 100%, the cluster cannot keep up."
    return Table("Demand and capacity", text, columns, rows) if rows else None


def _alternatives(plan: PurchasePlan) -> Table | None:
    columns = _worst_labels(plan)
    rows = [[alternative.change, *_worst(plan, alternative.forecast)] for alternative in plan.alternatives]
    text = "The waits are those of the history as a whole, without a purchase."
    if plan.request.targets:
        text += " With the nodes that are still to buy, a change has the same margin as the recommendation."
        columns += ["still to buy", "cost"]
        for row, (_, _, purchase, *_) in zip(rows, plan.alternatives, strict=True):
            row += [describe_nodes(purchase), money(purchase.cost)] if purchase else ["no saving found", ""]
    return Table("Alternatives to buying", text, columns, rows) if rows else None


def describe_demand(demand: WeeklyDemand, months: int) -> str:
    """Return the caption of a chart of weekly demand."""
    unit = RESOURCE_UNITS[demand.resource]
    return (
        f"Jobs requested {fmean(demand.amounts):,.1f} {unit} on average, and {max(demand.amounts):,.1f} in the "
        f"busiest week. The plan assumes {demand.growth:+.0%} in {plural(months, 'month')}."
    )


def demand_lines(demand: WeeklyDemand) -> list[str]:
    """Return the weekly demand as a text chart, before and after the growth."""
    rows = {"recorded": demand.amounts}
    if demand.growth:
        rows["with growth"] = [amount * (1 + demand.growth) for amount in demand.amounts]
    step = max(max(row) for row in rows.values()) / (len(BLOCKS) - 1)
    return [f"{name:13}" + "".join(BLOCKS[round(amount / step)] * 2 for amount in row) for name, row in rows.items()]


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
    date = datetime.fromtimestamp(plan.begin_unix_s + time_s, UTC)
    return f"{date.day} {date:%b}"


def _wait(forecast: Forecast, wait_s: float) -> str:
    if forecast.score.unrunnable:
        return f"{forecast.score.unrunnable:,} cannot run"
    return "unbounded" if forecast.unstable else format_wait(wait_s)


def _worst(plan: PurchasePlan, forecast: Forecast) -> list[str]:
    return [_wait(forecast, wait_s) for _, wait_s in worst_waits(plan.metrics, forecast.waits_s)]


def _worst_labels(plan: PurchasePlan) -> list[str]:
    prefix = "worst " if any(metric.is_implied for metric in plan.metrics) else ""
    return [prefix + metric.label for metric in plan.metrics if not metric.is_implied]


def _load(load: Load) -> str:
    return f"{load.share:.0%} of {load.label}" + (f" in {load.partition}" if load.partition else "")


def _groups(plan: PurchasePlan) -> Table | None:
    if plan.verdict == CANNOT_TELL or not any(metric.is_implied for metric in plan.metrics):
        return None
    forecasts = {"today": plan.today, f"in {plural(plan.request.months, 'month')}": plan.unchanged}
    if plan.recommendation.add:
        forecasts["with the purchase"] = plan.recommendation.forecast
    waits_s = zip(plan.metrics, *(forecast.waits_s for forecast in forecasts.values()), strict=True)
    rows = [[metric.label, *map(format_wait, values_s)] for metric, *values_s in waits_s]
    return Table("Waits by partition", "A target must hold in every row.", list(forecasts), rows)


def _rows(plan: PurchasePlan) -> dict[str, Option]:
    """Return the options by label. A plan with chances lists each purchase once, in order of cost."""
    options = dict(plan.options)
    if plan.chances:
        shown = {RECOMMENDED: options[RECOMMENDED]}
        for level, option in reversed(list(plan.chances.purchases.items())):
            is_new = all(option.purchase.add != other.purchase.add for other in shown.values())
            if is_new and (option.chance or 0.0) >= level - ROUNDING:
                shown[f"at least {level:.0%}"] = option
        options = dict(sorted(shown.items(), key=lambda pair: pair[1].purchase.cost))
        if SPREADSHEET in plan.options:
            options[SPREADSHEET] = plan.options[SPREADSHEET]
    if plan.minimum and all(plan.minimum.purchase.add != option.purchase.add for option in options.values()):
        options = {MINIMUM: plan.minimum, **options}
    budget = inf if plan.request.budget is None else plan.request.budget + ROUNDING
    rows = {}
    for name, option in options.items():
        label = f"{name} (over budget)" if option.purchase.cost > budget else name
        rows[label] = option
    return rows


def _options(plan: PurchasePlan) -> Table | None:
    is_hopeless = plan.decision.is_blocked and plan.request.budget is None
    if plan.verdict == CANNOT_TELL or is_hopeless or not plan.options:
        return None
    labelled = _rows(plan)
    options = labelled.values()
    purchases = [option.purchase for option in options]
    columns = {
        "buy": [describe_nodes(purchase) for purchase in purchases],
        "cost": [money(purchase.cost) for purchase in purchases],
    }
    lines = []
    if plan.chances:
        columns["chance"] = [describe_chance(plan.chances, option.chance or 0.0) for option in options]
        lines.append("The waits assume that demand grows as planned. The chance also allows for busier periods.")
        if plan.recommendation.add:
            _, chance_without_purchase = plan.chances.curve[0]
            lines.append(f"Without a purchase, the chance is {describe_chance(plan.chances, chance_without_purchase)}.")
    elif plan.request.targets:
        columns["simulated periods missed"] = [f"{option.risk:.0%}" for option in options]
    if plan.basis.jobs:
        waits = zip(*(_worst(plan, purchase.forecast) for purchase in purchases), strict=True)
        columns |= dict(zip(_worst_labels(plan), map(list, waits), strict=True))
    if any(option.load is not None for option in options):
        columns["highest load"] = ["none" if option.load is None else _load(option.load) for option in options]
    if MINIMUM in labelled:
        lines.append("The minimum meets the targets only on the history as a whole, without any margin.")
    if SPREADSHEET in plan.options:
        lines.append(f"A spreadsheet grows the capacity in proportion to the demand. {plan.spreadsheet_difference}")
    rows = [list(cells) for cells in zip(labelled, *columns.values(), strict=True)]
    return Table("Options", "\n".join(lines), list(columns), rows)
