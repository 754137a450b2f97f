"""Present a purchase plan to a budget holder, as sentences and as an HTML page."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from sim.purchase.calibration import CALIBRATED, CAPACITY, PLAIN
from sim.purchase.causes import CPU, FRAGMENTATION, GPUS, LIMITS, MEMORY, RESERVATIONS
from sim.purchase.result import Forecast, Purchase, PurchasePlan
from sim.results.measures import format_wait
from sim.results.report import Part, page
from sim.results.validation import GOOD_FACTOR, UNRELIABLE

MONTH_S = 365.25 * 86_400 / 12
SHORT_HISTORY_S = 14 * 86_400.0
SAFE_SHARE = 0.8
NOTABLE_SHARE = 0.05
CAUSE_LABELS = {
    CPU: "too few free cores",
    MEMORY: "too little free memory",
    GPUS: "too few free GPUs",
    LIMITS: "limits on users, accounts and licences",
    RESERVATIONS: "nodes reserved for other jobs",
    FRAGMENTATION: "free resources scattered over nodes",
}
MODEL_LABELS = {PLAIN: "plain replay", CAPACITY: "fitted capacity", CALIBRATED: "fitted capacity and delays"}


def summary(plan: PurchasePlan) -> list[tuple[str, str]]:
    """Return the plan's main statements as (heading, text), starting with the recommendation."""
    sections = [
        ("Recommendation", _recommendation(plan)),
        ("Uncertainty", _uncertainty(plan)),
        ("Basis", _basis(plan)),
        ("Without a purchase", _without_purchase(plan)),
        ("Causes of waiting", _causes(plan)),
        ("Alternatives to buying", _alternatives(plan)),
    ]
    return [(heading, "\n".join(lines)) for heading, lines in sections if lines]


def _money(amount: float) -> str:
    return f"{amount:,.2f}".removesuffix(".00")


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s'[: number != 1]}"


def _nodes(purchase: Purchase) -> str:
    *others, last = [_count(count, f"{name} node") for name, count in purchase.add.items()] or ["nothing"]
    return f"{', '.join(others)} and {last}" if others else last


def _waits(plan: PurchasePlan, forecast: Forecast) -> str:
    pairs = zip(plan.metrics, forecast.waits_s, strict=True)
    text = " and ".join(f"the {each.label} is {format_wait(value)}" for each, value in pairs)
    return f"{text}, and {forecast.score.unrunnable} jobs cannot run" if forecast.score.unrunnable else text


def _load(plan: PurchasePlan) -> str:
    request = plan.request
    parts = [
        f"{abs(growth):.0%} {'more' if growth > 0 else 'fewer'} jobs{f' from {account}' if account else ''}"
        for account, growth in request.growth.items()
        if growth
    ]
    return f"{' and '.join(parts)} in {request.months} months" if parts else "today's load"


def _recommendation(plan: PurchasePlan) -> list[str]:
    best, request = plan.recommendation, plan.request
    if best.add:
        lines = [f"Buy {_nodes(best)} for {_money(best.price)}."]
        if request.spare:
            lines.append(f"This includes {_count(request.spare, 'spare node')} of each type.")
    elif plan.meets_targets:
        lines = ["Buy nothing."]
    elif request.budget is not None:
        lines = ["No purchase within the budget meets the targets."]
    else:
        lines = ["No number of the offered nodes meets the targets."]
    if best.cost > best.price:
        lines.append(f"With {request.years:g} years of running costs, the total is {_money(best.cost)}.")
    lines.append(f"With {_load(plan)}, {_waits(plan, best.forecast)}.")
    lines += _verdicts(plan)
    low, high = plan.cost_range
    if low < high and plan.meets_targets:
        lines.append(f"Depending on the model of waiting, meeting the targets costs {_money(low)} to {_money(high)}.")
    if plan.meets_targets and (unsolved := plan.models_without_solution):
        lines.append(f"In {len(unsolved)} of the {len(plan.models)} models of waiting, no purchase meets the targets.")
    if request.budget is not None and not (request.targets and plan.meets_targets):
        lines.append(f"It is the best result that was found within the budget of {_money(request.budget)}.")
        lines += _other_budget(plan)
    elif not plan.meets_targets:
        closest = min(plan.tried, key=lambda each: (each.forecast.score, each.cost))
        lines.append(f"Even after adding {_nodes(closest)}, {_waits(plan, closest.forecast)}.")
        if plan.limits_prevent_targets:
            lines.append(
                f"The remaining waits are caused by {CAUSE_LABELS[LIMITS]}. Without these limits, a purchase would "
                "meet the targets. Raise the limits, and plan again."
            )
    return [*lines, *_cautions(plan)]


def _verdicts(plan: PurchasePlan) -> list[str]:
    """Return one sentence for the targets that the recommendation meets, and one for those that it misses."""
    forecast = plan.recommendation.forecast
    goals: dict[str, list[str]] = {"meets": [], "misses": []}
    for each, value in zip(plan.request.targets, forecast.waits_s, strict=False):
        met = each.is_met(value) and not forecast.score.unrunnable
        goals["meets" if met else "misses"].append(each.describe())
    return [f"This {verb} the target of a {' and a '.join(texts)}." for verb, texts in goals.items() if texts]


def _other_budget(plan: PurchasePlan) -> list[str]:
    """Describe the budget that meets the targets or, without targets, a cheaper purchase with the same metric."""
    best = plan.recommendation
    if plan.request.targets:
        needed = min((each for each in plan.tried if each.forecast.score.met), key=lambda each: each.cost, default=None)
        return [f"A budget of {_money(needed.cost)} would meet all targets, with {_nodes(needed)}."] if needed else []
    equal = (each for each in plan.frontier if each.forecast.waits_s <= best.forecast.waits_s)
    cheaper = next(equal, best)
    if cheaper.cost >= best.cost:
        return []
    before, after = (format_wait(each.forecast.score.mean_wait_s) for each in (cheaper, best))
    return [
        f"Buying {_nodes(cheaper)} gives the same {plan.metrics[0].label} at a cost of {_money(cheaper.cost)}. "
        f"The additional nodes lower the mean wait from {before} to {after}."
    ]


def _cautions(plan: PurchasePlan) -> list[str]:
    """Return the reasons not to act on the recommendation, for readers who stop after the first section."""
    lines, basis = [], plan.basis
    if basis.jobs_left_out:
        lines.append(
            f"Caution: this result omits {basis.jobs_left_out:,} of {_count(basis.jobs, 'job')}, which the described "
            "nodes and settings cannot run."
        )
    fitted = plan.calibration if plan.model != PLAIN else None
    if (plan.validation if fitted is None else fitted.held_out[plan.model]).verdict == UNRELIABLE:
        lines.append("Caution: the simulation does not reproduce past waits. Do not base a purchase on it alone.")
    met, tried = plan.variations
    if plan.meets_targets and 2 * met < tried:
        lines.append(f"Caution: the targets are met in only {met} of {tried} random variations of the future workload.")
    return lines


def _basis(plan: PurchasePlan) -> list[str]:
    basis = plan.basis
    gpus = f" and {_count(basis.gpus, 'GPU')}" if basis.gpus else ""
    lines = [
        f"Today's cluster has {_count(basis.nodes, 'node')} with {_count(basis.cores, 'core')}{gpus} in total.",
        f"The history has {_count(basis.jobs, 'job')} and covers {format_wait(basis.span_s)}.",
    ]
    if basis.span_s < SHORT_HISTORY_S:
        lines.append("A history of less than two weeks may not be typical. Use several weeks if you can.")
    if plan.basis.failures is not None:
        every, repair = map(format_wait, plan.basis.failures)
        lines.append(f"In the forecasts, each node fails every {every} on average, and a repair takes {repair}.")
    if any(each.running for each in plan.request.offers):
        lines.append(f"Each cost is the purchase price plus {plan.request.years:g} years of running costs.")
    return lines


def _uncertainty(plan: PurchasePlan) -> list[str]:
    lines = []
    if len(plan.models) > 1:
        values = sorted(each.forecast.waits_s[0] for each in plan.models.values())
        lines.append(
            f"Depending on the model of waiting, the resulting {plan.metrics[0].label} is between "
            f"{format_wait(values[0])} and {format_wait(values[-1])}."
        )
    if plan.model != PLAIN and plan.calibration is not None:
        check = plan.calibration.held_out[plan.model]
        lines.append(
            f"A plain replay of the past gives a mean wait of {format_wait(plan.validation.replayed_mean_wait_s)}, "
            f"against a recorded {format_wait(plan.validation.recorded_mean_wait_s)}. "
            "The recommendation therefore uses "
            "a model that was fitted to the first half of the history."
        )
        lines.append(
            f"For the second half, this model predicts a mean wait of {format_wait(check.replayed_mean_wait_s)}, "
            f"against a recorded {format_wait(check.recorded_mean_wait_s)}. The two differ by a factor of "
            f"{check.error:.2f}. Its accuracy is {check.verdict} (good means at most {GOOD_FACTOR})."
        )
    else:
        lines.append(f"The accuracy on past jobs is {plan.validation.verdict}. {plan.validation.describe()}")
    met, tried = plan.variations
    if tried and plan.meets_targets:
        lines.append(f"The targets are met in {met} of {tried} random mixes of the history's busy and quiet days.")
        if met < SAFE_SHARE * tried:
            lines[-1] += " The margin is small, so a busier period than the history can miss them."
    if plan.recommendation.add and not plan.exhaustive:
        lines.append("The search stopped at its limit of replays, so a slightly better purchase may exist.")
    return [*lines, *plan.warnings]


def _month(plan: PurchasePlan, month: int) -> str:
    if not plan.end_unix_s:
        return f"month {month}"
    return f"{datetime.fromtimestamp(plan.end_unix_s + month * MONTH_S, UTC):%B %Y}"


def _without_purchase(plan: PurchasePlan) -> list[str]:
    lines, first, last = [], plan.first_miss_month, max(plan.by_month)
    if first is not None:
        when = f"first misses the targets in {_month(plan, first)}" if first else "already misses the targets"
        lines.append(f"Today's cluster {when}.")
    elif plan.request.targets and last:
        lines.append(f"Today's cluster meets the targets until at least {_month(plan, last)}.")
    lines.append(f"With today's load, {_waits(plan, plan.today)}.")
    return [*lines, f"With {_load(plan)}, {_waits(plan, plan.unchanged)}."] if last else lines


def _ranked_causes(plan: PurchasePlan) -> list[tuple[str, float]]:
    return [(CAUSE_LABELS[name], share) for name, share in sorted(plan.causes.items(), key=lambda pair: -pair[1])]


def _causes(plan: PurchasePlan) -> list[str]:
    return [f"{share:.0%}: {label}" for label, share in _ranked_causes(plan) if share >= NOTABLE_SHARE]


def _mean_wait(plan: PurchasePlan, forecast: Forecast) -> str:
    """Return a clause with the mean wait, if the plan has no targets and therefore also minimises that."""
    return "" if plan.request.targets else f" and the mean wait is {format_wait(forecast.score.mean_wait_s)}"


def _alternatives(plan: PurchasePlan) -> list[str]:
    goal = plan.recommendation.forecast.score
    lines = [
        f"{change}. Then {_waits(plan, each)}{_mean_wait(plan, each)}, without new hardware."
        for change, each in plan.alternatives.items()
        if (each.score.met if plan.request.targets else each.score <= goal)
    ]
    none = f"None of the {len(plan.alternatives)} changes of settings that were tried is sufficient by itself."
    return lines or [none] * bool(plan.alternatives)


def purchase_report(plan: PurchasePlan, title: str, notes: Sequence[str] = ()) -> str:
    """Return a self-contained HTML report. `notes` are added to the plan's assumptions."""
    texts = dict(summary(plan))
    headline, _, rest = texts["Recommendation"].partition("\n")
    parts: list[Part] = [
        {"kind": "headline", "title": headline, "text": rest},
        {"kind": "answers", "pairs": [[name, texts[name]] for name in ("Uncertainty", "Basis")]},
        *_order(plan),
        *_cost_chart(plan),
        {"kind": "answers", "pairs": [["Without a purchase", texts["Without a purchase"]]]},
    ]
    if len(plan.by_month) > 1:
        points = [(month, each.waits_s[0]) for month, each in plan.by_month.items()]
        parts.append(_chart(plan, "", "months after the end of the history", "today's cluster", points))
    if any(plan.causes.values()):
        about = f"Shares of the simulated waiting time of all jobs on today's cluster, with {_load(plan)}."
        parts.append({"kind": "bars", "title": "Causes of waiting", "text": about, "bars": _ranked_causes(plan)})
    if plan.alternatives:
        rows = [[change, *_cells(plan, each)] for change, each in plan.alternatives.items()]
        parts.append(_table("Alternatives to buying", texts["Alternatives to buying"], _columns(plan), rows))
    parts += _evidence(plan)
    about = f"For {_load(plan)}. Costs are in the currency of the quoted prices."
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
         _money(node.price), _money(node.price * count)]
        for node in (each.node for each in plan.request.offers)
        if (count := plan.recommendation.add.get(node.name))
    ]  # fmt: skip
    columns = ["nodes", "cores each", "memory each", "GPUs each", "price each", "price"]
    total = ["total", sum(best.add.values()), "", "", "", "", _money(best.price)]
    if best.cost > best.price:
        years = plan.request.years
        columns += ["running cost per year", f"cost over {years:g} years"]
        bought = [(each, best.add[each.node.name]) for each in plan.request.offers if each.node.name in best.add]
        for row, (offer, number) in zip(rows, bought, strict=True):
            row += [_money(offer.running * number), _money(offer.cost(years) * number)]
        total += [_money(sum(offer.running * number for offer, number in bought)), _money(best.cost)]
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
    if len(shown) < 2:
        return []
    points = [(each.cost, each.forecast.waits_s[0]) for each in shown]
    chart = _chart(plan, "Cost and waiting time", "cost", "best purchase found at each cost", points)
    chart["series"].append({"name": "recommendation", "points": [(best.cost, best.forecast.waits_s[0])], "dots": 7})
    cheaper, dearer = (
        [each for each in shown if each.cost < best.cost],
        [each for each in shown if each.cost > best.cost],
    )
    rows = [
        [_nodes(each) + " (recommended)" * (each is best), _money(each.cost), *_cells(plan, each.forecast)]
        for each in (*cheaper[-3:], best, *dearer[:2])
    ]
    return [chart, _table("Nearby options", "", ["cost", *_columns(plan)], rows)]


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
    if plan.calibration is not None:
        rows = [
            [MODEL_LABELS[name] + " (used)" * (name == plan.model), f"{plan.calibration.held_out[name].ratio:.2f}",
             *_cells(plan, each.forecast),
             _money(each.cheapest.cost) if each.cheapest else "none found" if each.searched else "not searched"]
            for name, each in plan.models.items()
        ]  # fmt: skip
        about = "The ratio compares predicted with recorded mean waits in the second half of the history. 1 is exact."
        columns = ["ratio", *_columns(plan), "best purchase in this model"]
        parts.append(_table("The recommendation in each model", about, columns, rows))
    return parts
