"""Describe quotas and their amounts in the units that users type."""

from scheduler.model.formatting import format_duration, pluralize
from scheduler.model.resources import format_amount
from scheduler.model.settings import (
    NODES,
    TASKS,
)
from scheduler.settings.quotas import JOBS, MINUTES, SUBMITTED, THOUSANDTHS, Amount, budget_scale, quota_limits
from scheduler.settings.store import ClusterSettings


def describe_excess(name: str, dimension: str, need: Amount | float, maximum: float) -> str:
    if name.startswith("licence/"):
        requested = f"{need} {name.partition('/')[2]} {pluralize('licence', int(need))}"
        available = f"only {maximum}" if maximum else "none"
        return f"the job requests {requested}, but the cluster has {available}"
    requested = format_quota_amount(dimension, need)
    allowed = _format_number(dimension, maximum)
    return f"the job requests {requested}, but the limit of {name.replace('/', ' ')} is {allowed}"


def describe_limit(settings: ClusterSettings, name: str, dimension: str = "") -> str:
    """Describe a quota's limit in one dimension or in all, such as "4 cores, 10 tasks"."""
    limits = quota_limits(settings, name)
    if name.startswith("licence/"):
        return str(limits[TASKS])
    return ", ".join(
        format_quota_amount(limit_name, limits[limit_name]) for limit_name in limits if dimension in ("", limit_name)
    )


def natural_amount(dimension: str, amount: Amount | float) -> float:
    """Convert a dimension's amount to the unit of the settings: cores, bytes, counts, or those times minutes."""
    amount = amount if isinstance(amount, int) else float(amount)
    if dimension.endswith(MINUTES):
        return amount / 60 / budget_scale(dimension.removesuffix(MINUTES))
    return amount / 1000 if dimension in THOUSANDTHS else amount


def _format_number(dimension: str, amount: Amount | float) -> str:
    dimension = dimension.removeprefix("job-")
    if dimension == "time":
        return format_duration(float(amount))
    if dimension in ("cpu", "memory"):
        return format_amount(dimension, int(amount))
    value = natural_amount(dimension, amount)
    if dimension == "memory" + MINUTES:
        return format_amount("memory", int(value))
    return f"{round(value, 3):.15g}"


def format_quota_amount(dimension: str, amount: Amount | float) -> str:
    number = _format_number(dimension, amount)
    dimension = dimension.removeprefix("job-").removeprefix("user-")
    nouns = {TASKS: "task", NODES: "node", JOBS: "running job", SUBMITTED: "unfinished job"}
    if dimension in nouns:
        return f"{number} {pluralize(nouns[dimension], int(amount))}"
    if dimension.endswith(MINUTES):
        return f"{number} {dimension}"
    if dimension in ("cpu", "time"):
        return number
    return f"{number} of {dimension}"
