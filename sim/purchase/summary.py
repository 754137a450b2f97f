"""Present a purchase plan to a budget holder, as sentences. `overview.py` has the tables."""

from datetime import UTC, datetime

from sim.planning.loads import BATCH, CPU, GPUS, HIGH_LOAD, MEMORY, RESOURCE_LABELS
from sim.planning.verdict import CANNOT_TELL, Doubt, Verdict
from sim.purchase.advice import LIKELY
from sim.purchase.calibration import PLAIN
from sim.purchase.causes import FRAGMENTATION, LIMITS, RESERVATIONS, UNEXPLAINED
from sim.purchase.evidence import RECORDED
from sim.purchase.history import HISTORY_WEEKS, MONTH_WEEKS
from sim.purchase.margin import MEASURED_CONFIDENCE
from sim.purchase.outlook import Forecast
from sim.purchase.request import GROWTH_MAX, worst_waits
from sim.purchase.result import (
    BURSTS,
    BUY,
    BUY_NOTHING,
    LOW_CONFIDENCE,
    OVERLOAD,
    TARGETS_MISSED,
    PurchasePlan,
)
from sim.purchase.wording import (
    describe_chance,
    describe_nodes,
    describe_period,
    describe_waits,
    money,
    plural,
)
from sim.results.measures import format_wait
from sim.results.validation import NEGLIGIBLE_S

DECLINE_MAX = -0.9
SHORT_HISTORY_S = 13 * 86_400.0
"""Two weeks of submissions span a little less than 14 days."""
NOTABLE_SHARE = 0.05
UNLIKELY_TARGET_S = 300
"""A smaller target without a unit is probably meant in minutes, hours or days."""
CAUSE_LABELS = {
    CPU: "too few free cores",
    MEMORY: "too little free memory",
    GPUS: "too few free GPUs",
    LIMITS: "limits on users, accounts and licences",
    RESERVATIONS: "nodes reserved for other jobs",
    FRAGMENTATION: "free resources scattered over nodes",
    UNEXPLAINED: "not explained by the nodes and settings",
}
MAIN_CAUSES = {
    OVERLOAD: "The load is high, so jobs queue for cores even if they arrive evenly.",
    BURSTS: "The cores suffice on average, but not at busy times.",
}


def summary(plan: PurchasePlan) -> list[tuple[str, str]]:
    """Return the plan's main statements as (heading, text), starting with the recommendation."""
    if plan.rules_out_change:  # The waits and loads omit the lost jobs, so they would mislead.
        lines = [plan.decision.text, "No purchase is recommended with this change."]
        if plan.recommendation.add:
            lines.append(f"These figures include the purchase of {describe_nodes(plan.recommendation)}.")
        return [("Recommendation", "\n".join(lines)), ("Basis", "\n".join(_basis(plan)))]
    sections = [
        ("Recommendation", _recommendation(plan)),
        ("Uncertainty", _uncertainty(plan) if plan.basis.jobs else []),
        ("Basis", _basis(plan)),
        ("Without a purchase", [] if plan.verdict == CANNOT_TELL else _without_purchase(plan)),
        ("Causes of waiting", _causes(plan)),
    ]
    return [(heading, "\n".join(lines)) for heading, lines in sections if lines]


def _waits(plan: PurchasePlan, forecast: Forecast) -> str:
    unrunnable = forecast.score.unrunnable
    if not plan.basis.jobs:
        if unrunnable:
            text = f"no node has room for {plural(unrunnable, 'service replica')}"
        else:
            text = "all services fit"
        if plan.basis.failures is not None:
            text += " while nodes are down"
        elif plan.request.down:
            text += f" with {plural(plan.request.down, 'node')} down"
        return text
    text = describe_waits(plan.metrics, forecast.waits_s)
    subject = "jobs and service replicas" if plan.basis.replicas else "jobs"
    stuck = f"{unrunnable:,} of the {subject} cannot run"
    if unrunnable and not any(forecast.waits_s):
        return stuck
    if forecast.unstable:
        text = f"the queue grows without bound. Over the length of the history, {text}"
    return f"{text}, and {stuck}" if unrunnable else text


def describe_load(plan: PurchasePlan) -> str:
    request = plan.request
    parts = []
    for account, growth in request.growth.items():
        if growth:
            direction = "more" if growth > 0 else "fewer"
            origin = f" from {account}" if account else ""
            parts.append(f"{abs(growth):.0%} {direction} jobs{origin}")
    if request.service_growth:
        parts.append(f"{request.service_growth:.0%} more resources for services")
    if parts:
        text = f"{' and '.join(parts)} in {plural(request.months, 'month')}"
    else:
        text = "today's load"
    if request.changes:
        text += f", and {', '.join(request.changes)}"
    if plan.basis.jobs and plan.basis.failures is not None:
        text += ", and node failures"
    if not request.retire:
        return text
    return f"{text}, and without the {plural(plan.basis.nodes_retired, 'retired node')}"


def _shortage(plan: PurchasePlan) -> list[str]:
    if plan.shortage is None:
        return []
    partition, resource = plan.shortage
    where = f" in partition {partition}" if partition else ""
    if plan.needed:
        return [f"Within the budget, jobs{where} still wait for {RESOURCE_LABELS[resource]}."]
    return [
        f"Jobs{where} wait for {RESOURCE_LABELS[resource]}, and the offered nodes do not remove this shortage. "
        f"Offer a node type that adds {RESOURCE_LABELS[resource]} for these jobs."
    ]


def _recommendation(plan: PurchasePlan) -> list[str]:
    decision = plan.decision
    notes = [f"Caution: {caution}" for caution in cautions(plan)]
    if decision.doubts:
        return ["Cannot tell whether a purchase would help.", *decision.sentences, *plan.waste.sentences(), *notes]
    best = plan.recommendation
    request = plan.request
    lines = [decision.text]
    if best.add and decision.is_blocked:
        lines.append(f"The closest is to buy {describe_nodes(best)} for {money(best.price)}.")
    if best.add and request.spare:
        lines.append(f"This includes {plural(request.spare, 'spare node')} of each type.")
    if best.add and not plan.basis.jobs:
        total = plan.basis.nodes - plan.basis.nodes_retired + sum(best.add.values())
        lines.append(f"The cluster then has {plural(total, 'node')}.")
    if best.cost > best.price:
        lines.append(f"With {request.years:g} years of running costs, the total is {money(best.cost)}.")
    lines += [*_busy_periods(plan), *plan.waste.sentences()]
    opening = "With the purchase and" if best.add else "With"
    lines.append(f"{opening} {describe_load(plan)}, {_waits(plan, best.forecast)}.")
    lines += _verdicts(plan)
    lines += _chance(plan)
    if request.budget is not None and not (plan.has_goal and plan.meets_targets):
        lines.append(f"It is the best result that was found within the budget of {money(request.budget)}.")
        unspent = round(request.budget - best.cost, 2)
        if plan.has_goal and best.add and unspent:
            lines.append(f"The remaining {money(unspent)} buys no node that clearly helps to meet the targets.")
        lines += _other_budget(plan)
    elif plan.decision.is_blocked:
        closest = min(plan.tried, key=lambda purchase: (purchase.forecast.score, not purchase.add, purchase.cost))
        if closest.add:
            lines.append(f"Even after adding {describe_nodes(closest)}, {_waits(plan, closest.forecast)}.")
        if plan.limits_prevent_targets:
            lines.append(
                f"The remaining waits are caused by {CAUSE_LABELS[LIMITS]}. Without these limits, the targets "
                "could be met. Raise the limits, and plan again."
            )
    return [*lines, *_shortage(plan), *_alternatives(plan), *notes]


def _chance(plan: PurchasePlan) -> list[str]:
    """State the chance of success, and the limits of that figure."""
    chances = plan.chances
    if chances is None or plan.chance is None:
        if plan.no_chance_reason and plan.request.targets and plan.meets_targets:
            return [f"The plan adds no margin and states no chance of success, because {plan.no_chance_reason}."]
        return []
    share = min(plan.request.confidence, MEASURED_CONFIDENCE)
    percentage = describe_chance(chances, plan.chance)
    lines = [
        f"The chance of success is {percentage}. Success means that {share:.0%} of future fortnights meet the targets."
    ]
    if share < MEASURED_CONFIDENCE:
        lines.append(
            f"This chance is approximate, because it was measured with --confidence {MEASURED_CONFIDENCE:.0%}."
        )
    _, highest_chance = chances.curve[-1]
    if highest_chance < LIKELY:
        lines.append("For a higher chance, offer a node type for each partition and for the largest jobs.")
    if plan.request.months * MONTH_WEEKS > chances.table.horizon_weeks + 1:
        lines.append(
            f"Chances were measured {chances.table.horizon_weeks} weeks ahead on public logs. They are less certain "
            f"for {plural(plan.request.months, 'month')}."
        )
    if not plan.recommendation.add and round(chances.weeks) < HISTORY_WEEKS:
        lines.append(
            "A short history can be a quiet spell. On public logs, the chance without a purchase was too high with "
            f"six weeks or less. Export {HISTORY_WEEKS} weeks if you can."
        )
    if chances.saving and plan.needed is None and round(chances.weeks) < HISTORY_WEEKS:
        lines.append(
            f"A history of {chances.weeks:.0f} weeks needs a wide margin. If {HISTORY_WEEKS} weeks show the same need, "
            f"their smaller margin saves {money(chances.saving)}."
        )
    return lines


def _trend_cautions(plan: PurchasePlan) -> list[str]:
    for demand in plan.demands:
        trend = demand.contradicting_trend(plan.request.months)
        if trend is not None:
            growth = min(GROWTH_MAX, max(DECLINE_MAX, trend * demand.months_from_middle(plan.request.months)))
            label = RESOURCE_LABELS[demand.resource]
            return [
                f"the demand for {label} changed by {trend:+.1%} of its average per month, but the plan "
                f"assumes {demand.growth:+.0%} in total. If the trend continues, use --growth={growth:.0%}."
            ]
    return []


def _busy_periods(plan: PurchasePlan) -> list[str]:
    """Explain a purchase for a load that does not change, and that today's cluster serves well enough overall."""
    missed = sum(not period.score.met for period in plan.today.periods)
    if not (
        missed and plan.request.targets and plan.recommendation.add and plan.today.score.met
    ) or plan.by_month.keys() - {0}:
        return []
    return [
        f"Today's cluster meets the targets over the history as a whole, but misses them in {missed} of "
        f"{len(plan.today.periods)} periods. If that is acceptable, buy nothing, or plan with a lower --confidence."
    ]


def conclude(plan: PurchasePlan) -> Verdict:
    """Complete the verdict on a plan's inputs and changes with the result of its search."""
    verdict = plan.decision._replace(caveats=[*plan.decision.caveats, *_pinned_caveats(plan)])
    best = plan.recommendation
    within = "" if plan.request.budget is None else " within the budget"
    purchase = describe_nodes(best) + (f" for {money(best.price)}" if best.add else "")
    if verdict.is_blocked:
        return verdict._replace(outcome=TARGETS_MISSED)
    if plan.has_goal and not best.forecast.score.met:
        subject = f"No purchase{within}" if within else "No number of the offered nodes"
        objection = Doubt(f"{subject} meets the targets.", ["budget" if within else "other_offers"])
        return verdict._replace(objections=[objection], outcome=TARGETS_MISSED)
    if not plan.has_goal or plan.confidence.reached:
        return verdict._replace(answer=[f"Buy {purchase}."], outcome=BUY if best.add else BUY_NOTHING)
    answer = [
        f"No purchase{within} meets the targets with {plan.request.confidence:.0%} confidence.",
        f"Buying {purchase} meets them on the history as a whole, but not in enough periods.",
    ]
    if plan.chances:
        answer = [
            f"No purchase{within} has an {LIKELY:.0%} chance of meeting the targets.",
            f"The closest is to buy {purchase}.",
        ]
    elif plan.needed:
        answer.append("Raise the budget, relax a target, or lower --confidence.")
    elif plan.shortage is None:
        answer.append("In some periods, jobs wait for reasons that nodes do not remove, such as limits or downtime.")
    return verdict._replace(answer=answer, outcome=LOW_CONFIDENCE)


def _verdicts(plan: PurchasePlan) -> list[str]:
    """Return one sentence for the targets that the recommendation meets, and one for those that it misses."""
    forecast = plan.recommendation.forecast
    if plan.verdict == LOW_CONFIDENCE or not plan.request.targets:
        return []
    if forecast.score.unrunnable:
        return ["No target counts as met while jobs of any partition cannot run."]
    goals: dict[str, list[str]] = {"meets": [], "misses": []}
    for target, (_, wait_s) in zip(plan.request.targets, worst_waits(plan.metrics, forecast.waits_s), strict=True):
        goals["meets" if target.is_met(wait_s) and not forecast.unstable else "misses"].append(target.describe())
    return [f"This {verb} the target of a {' and a '.join(texts)}." for verb, texts in goals.items() if texts]


def _other_budget(plan: PurchasePlan) -> list[str]:
    """Describe the budget that meets the targets or, without targets, a cheaper purchase with the same metric."""
    best = plan.recommendation
    if plan.has_goal:
        needed = plan.needed
        if needed is None:
            return []
        outcome = f"give an {LIKELY:.0%} chance" if plan.chances else "meet all targets"
        return [f"A budget of {money(needed.cost)} would {outcome}, with {describe_nodes(needed)}."]
    equal = (purchase for purchase in plan.frontier if max(purchase.forecast.waits_s) <= max(best.forecast.waits_s))
    cheaper = next(equal, best)
    if cheaper.cost >= best.cost:
        return []
    before, after = (format_wait(purchase.forecast.score.mean_wait_s) for purchase in (cheaper, best))
    return [
        f"Buying {describe_nodes(cheaper)} gives the same {plan.metrics[0].label} at a cost of {money(cheaper.cost)}. "
        f"The additional nodes lower the mean wait from {before} to {after}."
    ]


def _pinned_caveats(plan: PurchasePlan) -> list[str]:
    pinned = plan.basis.pinned_services
    if not (pinned and (plan.request.down or plan.basis.failures is not None)):
        return []
    return [
        f"However, volumes or constraints tie {plural(len(pinned), 'service')}, such as {pinned[0]}, to one node. "
        "No purchase keeps such a service running while its node is down."
    ]


def cautions(plan: PurchasePlan) -> list[str]:
    """Return the reasons not to act on the recommendation, for readers who stop after the first section."""
    basis = plan.basis
    request = plan.request
    lines = [doubt.reason for doubt in plan.waived] + _trend_cautions(plan)
    bare = [
        goal.text for goal in request.targets if goal.text[-1].isdigit() and 0 < goal.target.bound < UNLIKELY_TARGET_S
    ]
    lines += [f"the target {text} has no unit, so it is in seconds. Add m, h or d for another unit." for text in bare]
    if request.spare and not (request.down or basis.failures or plan.recommendation.add):
        option = "--down 1" if basis.replicas else "--failures"
        lines.append(f"--spare only adds to a purchase. To test whether a node can fail, use {option}.")
    loads_today = plan.loads[0]
    final_loads = plan.loads[-1]
    if basis.bad_lines:
        lines.append(
            f"this result omits {plural(basis.bad_lines, 'unreadable line')} of the history, so the demand "
            "may be higher. Correct the file, and plan again."
        )
    if basis.jobs_left_out:
        lines.append(
            f"this result omits {basis.jobs_left_out:,} of {plural(basis.jobs + basis.jobs_unserved, 'job')}, "
            f"which the described nodes and settings cannot run. {basis.left_out_example}".rstrip()
        )
    if basis.jobs_unknown > NOTABLE_SHARE * (basis.jobs + basis.jobs_unknown) and plan.verdict != CANNOT_TELL:
        lines.append(f"this result omits {plural(basis.jobs_unknown, 'job')} that never started.")
    if basis.jobs_unserved and not any(load.kind == BATCH for load in loads_today):
        lines.append("jobs were left waiting, and a history of less than a day cannot show the load.")
    if basis.jobs and not basis.knows_memory and (any(plan.request.growth.values()) or plan.request.retire):
        lines.append(
            "this result ignores memory, because the jobs have no memory requests. If the cluster allocates "
            "memory, it can be too optimistic. Export the jobs' memory, which is in AllocTRES in Slurm."
        )
    risen = [load.share for load in loads_today if load.has_risen and load.share >= HIGH_LOAD]
    if risen:
        lines.append(
            f"the load rose to {max(risen):.0%} at the end of the history. The forecast waits also reflect "
            "the quieter time before. If the rise is permanent, include it in --growth."
        )
    peak_load = max((load.share for load in final_loads if load.kind == BATCH), default=1.0)
    if basis.jobs_unserved and plan.recommendation.add and peak_load < NOTABLE_SHARE and plan.verdict != CANNOT_TELL:
        lines.append(
            f"the load with the purchase is only {peak_load:.0%}. It may be sized for one large submission "
            "among the jobs that never started. Compare a plan without that submission."
        )
    overloaded = [load.partition for load in final_loads if load.kind == BATCH and load.share >= 1]
    if plan.meets_targets and (overloaded or plan.recommendation.forecast.unstable):
        where = ", ".join(dict.fromkeys(filter(None, overloaded)))
        queue = f"the queue of partition {where}" if where else "the queue"
        lines.append(f"if this load lasts, {queue} still grows without bound.")
    met, tried = plan.variations
    if plan.meets_targets and 2 * met < tried:
        lines.append(f"the targets are met in only {met} of {tried} random variations of the future workload.")
    return lines


def _basis(plan: PurchasePlan) -> list[str]:
    basis = plan.basis
    gpus = f" and {plural(basis.gpus, 'GPU')}" if basis.gpus else ""
    if basis.replicas:
        where = f"that its {plural(basis.replicas, 'service replica')} do not use"
    else:
        where = "in total"
    cores = plural(basis.cores, "whole core" if basis.replicas else "core")
    lines = [f"Today's cluster has {plural(basis.nodes, 'node')} with {cores}{gpus} {where}."]
    if basis.jobs:
        lines.append(f"The history has {plural(basis.jobs, 'job')} and covers {format_wait(basis.span_s)}.")
    if basis.jobs_unserved:
        lines.append(f"The forecasts add {plural(basis.jobs_unserved, 'job')} that waited but never started.")
    if basis.jobs and basis.span_s < SHORT_HISTORY_S:
        lines.append("A history of less than two weeks may not be typical. Use 26 weeks if you can.")
    if plan.basis.failures is not None:
        every, repair = map(format_wait, plan.basis.failures)
        lines.append(f"In the forecasts, each node fails every {every} on average, and a repair takes {repair}.")
    if any(offer.running for offer in plan.request.offers):
        lines.append(f"Each cost is the purchase price plus {plan.request.years:g} years of running costs.")
    return lines


def _uncertainty(plan: PurchasePlan) -> list[str]:
    lines = [] if plan.verdict == CANNOT_TELL else _spread(plan)
    longer_wait_s = max(plan.validation.recorded_mean_wait_s, plan.validation.replayed_mean_wait_s)
    if plan.validation.jobs and longer_wait_s < NEGLIGIBLE_S:
        lines.append("The jobs that ran hardly waited, so the history cannot show how accurately waiting is simulated.")
    elif plan.model == PLAIN:
        lines.append(f"The accuracy on past jobs is {plan.validation.verdict}. {plan.validation.describe()}")
    else:
        method = "use a model that was fitted to the first half of the history"
        if plan.model == RECORDED:
            method = "start from the recorded waits, and take only the effect of growth and new nodes from replays"
        lines.append(
            f"The forecasts {method}. A plain replay gives a mean wait of "
            f"{format_wait(plan.validation.replayed_mean_wait_s)}, against a recorded "
            f"{format_wait(plan.validation.recorded_mean_wait_s)}."
        )
    if plan.recommendation.add and not plan.exhaustive and plan.verdict != CANNOT_TELL:
        lines.append("The search stopped at its limit of replays, so a slightly better purchase may exist.")
    return [*lines, *plan.warnings]


def _spread(plan: PurchasePlan) -> list[str]:
    """Describe how the result varies between periods."""
    lines = [
        f"In a simulated {describe_period(plan)}, the {metric.label} is between {format_wait(low_s)} and "
        f"{format_wait(high_s)} (90% interval)."
        for metric, (low_s, high_s) in zip(plan.metrics, plan.confidence.intervals_s, strict=False)
    ]
    if plan.decision.is_blocked or not plan.request.targets:
        return [] if plan.decision.is_blocked else lines
    met, tried = plan.confidence.history
    if tried > 1:
        lines.append(f"The targets are met in {met} of the {tried} periods of the history, with the same growth.")
    if unsolved := plan.models_without_solution:
        lines.append(f"In {len(unsolved)} of the {len(plan.models)} models of waiting, no purchase meets the targets.")
    return lines


def _month(plan: PurchasePlan, month: int) -> str:
    """Return a time relative to the history, which may have ended long ago."""
    if plan.end_unix_s:
        end = f", whose last job is from {datetime.fromtimestamp(plan.end_unix_s, UTC):%B %Y}"
    else:
        end = ""
    return f"{plural(month, 'month')} after the end of the history{end}"


def _without_purchase(plan: PurchasePlan) -> list[str]:
    lines = []
    first_miss_month = plan.first_miss_month
    last_month = max(plan.by_month)
    if first_miss_month is not None:
        if first_miss_month:
            when = f"first misses the targets {_month(plan, first_miss_month)}"
        else:
            when = "already misses the targets"
        lines.append(f"Over all periods together, today's cluster {when}.")
    elif plan.has_goal:
        until = f" until at least {_month(plan, last_month)}" if last_month else ""
        lines.append(f"Over all periods together, today's cluster meets the targets{until}.")
    missed = sum(not period.score.met for period in plan.today.periods)
    if missed and first_miss_month != 0 and plan.has_goal:
        lines.append(f"Today's cluster already misses the targets in {missed} of {len(plan.today.periods)} periods.")
    lines.append(f"With today's load, {_waits(plan, plan.today)}.")
    if not last_month:
        return lines
    return [*lines, f"With {describe_load(plan)}, {_waits(plan, plan.unchanged)}."]


def _causes(plan: PurchasePlan) -> list[str]:
    ranked = sorted(plan.causes.items(), key=lambda pair: -pair[1])
    shares = [f"{share:.0%}: {CAUSE_LABELS[name]}" for name, share in ranked if share >= NOTABLE_SHARE]
    is_for_cores = bool(plan.loads[0]) and plan.causes[CPU] >= plan.causes[FRAGMENTATION]
    if is_for_cores and plan.main_cause in MAIN_CAUSES:
        main = [MAIN_CAUSES[plan.main_cause]]
    else:
        main = []
    if plan.verdict == CANNOT_TELL:
        main = ["These shares are unreliable too. For example, the backlog after an outage counts as a shortage."]
    if plan.recorded and plan.recorded.rules.limits and plan.causes[UNEXPLAINED] >= NOTABLE_SHARE:
        main.append("The unexplained share includes the waiting at the limits that the history suggests.")
    waiting = f"the simulated waiting without a purchase, with {describe_load(plan)}"
    if plan.causes_are_recorded:
        waiting = f"all recorded waiting, which averages {format_wait(plan.mean_wait_s)} per job"
    if not shares:
        return []
    return [f"These are shares of {waiting}.", *shares, *main]


def _alternatives(plan: PurchasePlan) -> list[str]:
    """Describe the changes that make the purchase cheaper or, without targets, are as good as the purchase."""
    lines = []
    best = plan.needed or plan.recommendation
    for change, forecast, purchase, worst, harm, assumed in plan.alternatives:
        if forecast.score.met if plan.request.targets else forecast.score <= best.forecast.score:
            mean_wait = "" if plan.has_goal else f" and the mean wait is {format_wait(forecast.score.mean_wait_s)}"
            line = f"Without new hardware: {change}. Then {_waits(plan, forecast)}{mean_wait}."
        elif purchase and purchase.cost < best.cost:
            line = (
                f"With fewer nodes: {change}, and buy {describe_nodes(purchase)} for {money(purchase.price)}. "
                f"Then {_waits(plan, purchase.forecast)}."
            )
        else:
            continue
        if worst is not None:
            line += f" In a pessimistic replay, {_waits(plan, worst)}{harm and f', and {harm}'}."
        line += "".join(f" This assumes that {clause}." for clause in assumed)
        lines.append(line.replace(" in the pessimistic replay", ""))
    return lines
