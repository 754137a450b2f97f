"""The phrases that all presentations of a purchase plan share."""

from collections.abc import Sequence

from sim.planning.loads import MEMORY, RESOURCE_LABELS
from sim.purchase.request import WaitTarget, worst_waits
from sim.purchase.result import Chances, Purchase, PurchasePlan
from sim.results.measures import format_wait

RESOURCE_UNITS = RESOURCE_LABELS | {MEMORY: "GiB"}


def money(amount: float) -> str:
    return f"{amount:,.2f}".removesuffix(".00")


def plural(number: int, noun: str) -> str:
    suffix = "" if number == 1 else "s"
    return f"{number:,} {noun}{suffix}"


def describe_nodes(purchase: Purchase) -> str:
    *others, last = [plural(count, f"{name} node") for name, count in purchase.add.items()] or ["nothing"]
    return f"{', '.join(others)} and {last}" if others else last


def describe_waits(metrics: Sequence[WaitTarget], waits_s: Sequence[float]) -> str:
    pairs = worst_waits(metrics, waits_s)
    return " and ".join(f"the {metric.label} is {format_wait(wait_s)}" for metric, wait_s in pairs)


def describe_period(plan: PurchasePlan) -> str:
    days = plan.confidence.period_days
    if days == 7:
        return "week"
    return f"period of {days} days" if days else "period like the history"


def describe_chance(chances: Chances, chance: float) -> str:
    """Return a percentage, or a bound if the chance is outside the measured range."""
    lowest, *_, highest = chances.table.chances
    if chance < lowest:
        return f"under {lowest:.0%}"
    if chance >= highest:
        return f"{highest:.0%} or more"
    return f"{int(round(100 * chance, 6))}%"
