"""Present a purchase plan to a budget holder as an HTML page."""

from collections.abc import Sequence
from typing import Any

from sim.planning.loads import RESOURCE_LABELS
from sim.planning.verdict import CANNOT_TELL
from sim.purchase.history import WeeklyDemand
from sim.purchase.overview import describe_demand, overview
from sim.purchase.result import PurchasePlan
from sim.purchase.summary import describe_load, summary
from sim.purchase.wording import RESOURCE_UNITS, describe_chance, money
from sim.results.report import Part, page, text_table

CAUTION = "Caution: "


def purchase_report(plan: PurchasePlan, title: str, notes: Sequence[str] = ()) -> str:
    """Return a self-contained HTML report. `notes` are added to the plan's assumptions."""
    (_, recommendation), *appendix = summary(plan)
    headline, *details = recommendation.splitlines()
    omits_jobs = bool(plan.basis.bad_lines or plan.basis.jobs_left_out)
    is_warning = omits_jobs or bool(plan.decision.caveats) or not plan.meets_targets
    if plan.meets_targets and plan.verdict != CANNOT_TELL:
        answer = []
        if plan.chances is not None and plan.chance is not None:
            answer.append(f"The chance of meeting the targets is {describe_chance(plan.chances, plan.chance)}.")
        answer += [line for line in details if line.startswith(("Without new hardware: ", "With fewer nodes: "))][:1]
    else:  # Without a sufficient purchase, the reasons are the answer.
        answer = [line for line in details if not line.startswith(CAUTION)]
    cautions = [line.removeprefix(CAUTION) for line in details if line.startswith(CAUTION)]
    details = [line for line in details if line not in answer and not line.startswith(CAUTION)]
    parts: list[Part] = [{"kind": "headline", "title": headline, "text": "\n".join(answer), "warning": is_warning}]
    parts += _section("Cautions", [line[0].upper() + line[1:] for line in cautions])
    charts = [] if plan.rules_out_change else _cost_chart(plan)
    if plan.demand:
        charts.append(_demand_chart(plan, plan.demand))
    if charts:
        parts.append({"kind": "row", "parts": charts})
    parts += [_table(*table) for table in overview(plan)]
    parts += _section("Details", details)
    if plan.verdict != CANNOT_TELL and not plan.rules_out_change:
        parts += _order(plan)
    parts.append({"kind": "divider", "title": "Appendix"})
    parts.append({"kind": "answers", "pairs": appendix})
    targets = " and a ".join(target.describe() for target in plan.request.targets)
    goal = f" for a {targets}" if targets else ""
    subtitle = f"Capacity plan for {title}, with {describe_load(plan)}. Costs are in the currency of the quoted prices."
    return page(
        f"What should we buy{goal}?",
        subtitle,
        parts,
        [*plan.assumptions, *(note.removeprefix("assumed: ") for note in notes)],
    )


def _section(title: str, lines: Sequence[str]) -> list[Part]:
    if not lines:
        return []
    return [{"kind": "answers", "pairs": [(title, "\n".join(lines))]}]


def _table(title: str, text: str, columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> Part:
    return text_table(title, ["", *columns], rows, text)


def _order(plan: PurchasePlan) -> list[Part]:
    best = plan.recommendation
    rows: list[list[Any]] = []
    for offer in plan.request.offers:
        node = offer.node
        count = best.add.get(node.name)
        if count:
            cores = node.cpu_milli // 1000
            memory = f"{node.memory_bytes / 2**30:,.0f} GiB"
            rows.append([node.name, count, cores, memory, node.gpus, money(node.price), money(node.price * count)])
    columns = ["nodes", "cores each", "memory each", "GPUs each", "price each", "price"]
    total = ["total", sum(best.add.values()), "", "", "", "", money(best.price)]
    if best.cost > best.price:
        years = plan.request.years
        columns += ["running cost per year", f"cost over {years:g} years"]
        bought = [(offer, best.add[offer.node.name]) for offer in plan.request.offers if offer.node.name in best.add]
        for row, (offer, number) in zip(rows, bought, strict=True):
            row += [money(offer.running * number), money(offer.cost(years) * number)]
        total += [money(sum(offer.running * number for offer, number in bought)), money(best.cost)]
    if not rows:
        return []
    return [_table("Nodes to order", "", columns, [*rows, total])]


def _chart(title: str, text: str, label: str, unit: str, series: Sequence[dict[str, Any]]) -> Part:
    axes = {"x": {"label": label, "unit": "amount", "log": False}, "y": {"unit": unit, "top": int(unit == "share")}}
    return {"kind": "plot", "title": title, "text": text, "steps": False, **axes, "series": series}


def _demand_chart(plan: PurchasePlan, demand: WeeklyDemand) -> Part:
    weeks = list(enumerate(demand.amounts, 1))
    series: list[dict[str, Any]] = [{"name": f"recorded {RESOURCE_UNITS[demand.resource]}", "points": weeks, "dots": 2}]
    if demand.growth:
        series.append({"name": "with growth", "points": [(week, size * (1 + demand.growth)) for week, size in weeks]})
    today, purchased = demand.capacities
    lines = {"capacity today": today}
    if purchased != today and plan.verdict != CANNOT_TELL and not plan.rules_out_change:
        lines["planned capacity"] = purchased
    series += [
        {"name": name, "points": [(1, size), (len(weeks), size)], "dashed": True} for name, size in lines.items()
    ]
    title = f"Weekly demand for {RESOURCE_LABELS[demand.resource]}"
    caption = describe_demand(demand, plan.request.months)
    return _chart(title, caption, "week of the history", "amount", series) | {"whole": True}


def _cost_chart(plan: PurchasePlan) -> list[Part]:
    """Plot the chance against the cost or, for a plan without chances, the wait."""
    best = plan.recommendation
    if plan.chances and len(plan.chances.curve) > 1:
        series: list[dict[str, Any]] = [
            {"name": "chance of meeting the targets", "points": plan.chances.curve},
            {"name": "recommendation", "points": [(best.cost, plan.chance)], "dots": 6},
        ]
        table = plan.chances.table
        caption = f"From the errors of forecasts on {table.logs} public logs, measured up to {table.chances[-1]:.0%}."
        # A budget between two purchases buys the cheaper one.
        return [_chart("Chance of success", caption, "cost", "share", series) | {"steps": True}]
    points = [
        (purchase.cost, purchase.forecast.waits_s[0]) for purchase in plan.frontier if purchase.cost <= 2 * best.cost
    ]
    if len(points) < 2 or not plan.basis.jobs or plan.verdict == CANNOT_TELL:
        return []
    series = [
        {"name": plan.metrics[0].label, "points": points, "dots": 3},
        {"name": "recommendation", "points": [(best.cost, best.forecast.waits_s[0])], "dots": 6},
    ]
    caption = "Only the marked purchases were replayed. Use --budget to find the best purchase for another cost."
    return [_chart("Cost and waiting time", caption, "cost", "seconds", series)]
