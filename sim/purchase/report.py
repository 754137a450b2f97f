"""Present a purchase plan to a budget holder as an HTML page."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sim.purchase.calibration import CALIBRATED, CAPACITY, PLAIN
from sim.purchase.evidence import RECORDED
from sim.purchase.outlook import Forecast
from sim.purchase.overview import overview
from sim.purchase.result import CANNOT_TELL, PurchasePlan
from sim.purchase.summary import (
    describe_causes,
    describe_load,
    load_rows,
    ranked_causes,
    summary,
)
from sim.purchase.wording import describe_nodes, money
from sim.results.measures import format_wait
from sim.results.report import Part, page

MODEL_LABELS = {
    RECORDED: "recorded waits",
    PLAIN: "plain replay",
    CAPACITY: "fitted capacity",
    CALIBRATED: "fitted capacity and delays",
}


def purchase_report(plan: PurchasePlan, title: str, notes: Sequence[str] = ()) -> str:
    """Return a self-contained HTML report. `notes` are added to the plan's assumptions."""
    texts = dict(summary(plan))
    headline, _, rest = texts["Recommendation"].partition("\n")
    omits_jobs = bool(plan.basis.bad_lines or plan.basis.jobs_left_out)
    is_warning = omits_jobs or not plan.meets_targets
    parts: list[Part] = [{"kind": "headline", "title": headline, "text": rest, "warning": is_warning}]
    parts += [_table(*table) for table in overview(plan)]
    if plan.verdict != CANNOT_TELL:
        parts += _order(plan)
    parts.append({"kind": "divider", "title": "Appendix"})
    if rows := load_rows(plan):
        columns = ["today", f"in {plan.request.months} months", "with the purchase"][: len(rows[0]) - 1]
        parts.append(_table("Demand and capacity", texts["Demand and capacity"].partition("\n")[0], columns, rows))
    parts.append(
        {"kind": "answers", "pairs": [[name, texts[name]] for name in ("Uncertainty", "Basis") if name in texts]}
    )
    if plan.verdict != CANNOT_TELL:
        parts += _cost_chart(plan)
        parts.append({"kind": "answers", "pairs": [["Without a purchase", texts["Without a purchase"]]]})
        if len(plan.by_month) > 1 and plan.basis.jobs:
            points = [(month, each.waits_s[0]) for month, each in plan.by_month.items()]
            parts.append(_chart(plan, "", "months after the end of the history", "today's cluster", points))
    if any(plan.causes.values()):
        about = describe_causes(plan)
        parts.append({"kind": "bars", "title": "Causes of waiting", "text": about, "bars": ranked_causes(plan)})
    if "Alternatives to buying" in texts:
        rows = [[change, *_cells(plan, each)] for change, each in plan.alternatives.items()]
        about = texts["Alternatives to buying"] + "\nThe waits are those of the history as a whole."
        about += " A change meets the targets only if it reaches the confidence." * bool(plan.request.targets)
        parts.append(_table("Alternatives to buying", about, _columns(plan), rows))
    parts += _evidence(plan)
    about = f"For {describe_load(plan)}. Costs are in the currency of the quoted prices."
    return page(
        f"Capacity plan for {title}",
        about,
        parts,
        [*plan.assumptions, *(each.removeprefix("assumed: ") for each in notes)],
    )


def _table(title: str, text: str, columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> Part:
    body = [{"name": name, "values": values, "unit": "", "better": ""} for name, *values in rows]
    return {"kind": "table", "title": title, "text": text, "columns": ["", *columns], "rows": body}


def _columns(plan: PurchasePlan) -> list[str]:
    return [*(each.label for each in plan.metrics), *["meets the targets"] * bool(plan.request.targets)]


def _cells(plan: PurchasePlan, forecast: Forecast) -> list[str]:
    return [*map(format_wait, forecast.waits_s), *["yes" if forecast.score.met else "no"] * bool(plan.request.targets)]


def _order(plan: PurchasePlan) -> list[Part]:
    best = plan.recommendation
    rows: list[list[Any]] = [
        [node.name, count, node.cpu_milli // 1000, f"{node.memory_bytes / 2**30:,.0f} GiB", node.gpus,
         money(node.price), money(node.price * count)]
        for node in (each.node for each in plan.request.offers)
        if (count := plan.recommendation.add.get(node.name))
    ]  # fmt: skip
    columns = ["nodes", "cores each", "memory each", "GPUs each", "price each", "price"]
    total = ["total", sum(best.add.values()), "", "", "", "", money(best.price)]
    if best.cost > best.price:
        years = plan.request.years
        columns += ["running cost per year", f"cost over {years:g} years"]
        bought = [(each, best.add[each.node.name]) for each in plan.request.offers if each.node.name in best.add]
        for row, (offer, number) in zip(rows, bought, strict=True):
            row += [money(offer.running * number), money(offer.cost(years) * number)]
        total += [money(sum(offer.running * number for offer, number in bought)), money(best.cost)]
    return [_table("Nodes to order", "", columns, [*rows, total])] if rows else []


def _chart(plan: PurchasePlan, title: str, label: str, name: str, points: Sequence[tuple[float, float]]) -> Part:
    series: list[dict[str, Any]] = [{"name": f"{plan.metrics[0].label}, {name}", "points": points, "dots": 3}]
    if plan.request.targets:
        bound_s = plan.metrics[0].target.bound
        series.append({"name": "target", "points": [(points[0][0], bound_s), (points[-1][0], bound_s)], "dashed": True})
    axes = {"x": {"label": label, "unit": "amount", "log": False}, "y": {"unit": "seconds", "top": 0}}
    return {"kind": "plot", "title": title, "steps": False, **axes, "series": series}


def _cost_chart(plan: PurchasePlan) -> list[Part]:
    best = plan.recommendation
    shown = [each for each in plan.frontier if each.cost <= 2 * best.cost or not best.cost]
    if len(shown) < 2 or not plan.basis.jobs:
        return []
    points = [(each.cost, each.forecast.waits_s[0]) for each in shown]
    chart = _chart(plan, "Cost and waiting time", "cost", "best purchase found at each cost", points)
    chart["steps"] = True  # A budget between two purchases buys the cheaper one.
    chart["series"].append({"name": "recommendation", "points": [(best.cost, best.forecast.waits_s[0])], "dots": 7})
    distance = {
        id(each): sum(abs(each.add.get(name, 0) - best.add.get(name, 0)) for name in {*each.add, *best.add})
        for each in plan.tried
    }
    # The frontier omits a neighbour that is no better than a cheaper purchase, but readers look for it.
    nearby = sorted(
        (each for each in plan.tried if each in shown or distance[id(each)] == 1), key=lambda each: each.cost
    )
    cheaper, dearer = (
        [each for each in nearby if each.cost < best.cost],
        [each for each in nearby if each.cost > best.cost],
    )
    rows = [
        [describe_nodes(each) + " (recommended)" * (each is best), money(each.cost), *_cells(plan, each.forecast)]
        for each in (*cheaper[-3:], best, *dearer[:2])
    ]
    return [
        chart,
        _table("Nearby options", "These are the results on the history as a whole.", ["cost", *_columns(plan)], rows),
    ]


def _evidence(plan: PurchasePlan) -> list[Part]:
    """Return the tables that compare the simulation with the recorded waits."""
    parts = []
    if plan.validation.jobs:
        rows = [
            [
                name,
                each.jobs,
                format_wait(each.recorded_mean_wait_s),
                format_wait(each.replayed_mean_wait_s),
                each.verdict,
            ]
            for name, each in (
                ("all jobs", plan.validation),
                *((f"partition {n}", v) for n, v in plan.validation.partitions),
            )
        ]
        columns = ["jobs", "recorded mean wait", "replayed mean wait", "accuracy"]
        parts.append(_table("Accuracy on past jobs", "A plain replay on today's cluster.", columns, rows))
    if plan.calibration is not None and plan.verdict != CANNOT_TELL:
        ratios = {name: f"{validation.ratio:.2f}" for name, validation in plan.calibration.held_out.items()}
        rows = [
            [MODEL_LABELS[name] + " (used)" * (name == plan.model), ratios.get(name, ""),
             *_cells(plan, each.forecast),
             money(each.cheapest.cost) if each.cheapest else "none found" if each.searched else "not searched"]
            for name, each in plan.models.items()
        ]  # fmt: skip
        about = (
            "The ratio compares predicted with recorded mean waits in the second half of the history. 1 is exact. "
            "The purchases of the unused models meet the targets only on the history as a whole."
        )
        columns = ["ratio", *_columns(plan), "best purchase in this model"]
        parts.append(_table("The recommendation in each model", about, columns, rows))
    return parts
