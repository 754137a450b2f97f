"""Find the limits that a job violates on its own, and the longest time limit that they allow.

`quotas.py` defines the quotas, and the meaning of the argument `total`.
"""

from collections.abc import Iterator, Mapping
from math import ceil
from typing import NamedTuple

from scheduler.model.errors import LimitExceeded
from scheduler.model.job import JobSpec
from scheduler.model.reasons import Limit
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.settings import (
    DEFAULT_QOS,
    NODES,
    Limited,
    Partition,
    Qos,
)
from scheduler.settings.associations import association_path, charged_account, user_setting
from scheduler.settings.quota_texts import describe_excess, format_quota_amount
from scheduler.settings.quotas import (
    JOB_TIME,
    MINUTES,
    Amount,
    JobShape,
    amount_in,
    has_budgets,
    job_shape,
    partition_qos,
    quota_demands,
    quota_limits,
    quotas_of,
    resource_amounts,
    scaled_amounts,
    shape_demands,
    total_on,
)
from scheduler.settings.store import ClusterSettings, derived

SHORTENED_LIMIT_S_MIN = 3600.0
SHORTENED_LIMIT_SHARE_MIN = 1 / 8
"""A default time limit is not halved below both of these, because jobs would start only to be stopped."""


class Violation(NamedTuple):
    """A limit that a job exceeds on its own, so that waiting for other jobs would not help."""

    quota: str
    dimension: str
    text: str

    @property
    def limit(self) -> Limit:
        return self.quota, self.dimension

    @property
    def is_shortfall(self) -> bool:
        return self.dimension.startswith("min-")


def job_limit_violations(
    settings: ClusterSettings, owner: str, spec: JobSpec, total: Resources | None = None
) -> tuple[Violation, ...]:
    """Return the per-job limits on time and size that a job exceeds."""
    if not _limits_jobs(settings):
        return ()
    return _job_limit_violations(settings, job_shape(owner, spec, total))


@derived
def _limits_jobs(settings: ClusterSettings) -> bool:
    values = (entry.value for entry in settings.entries())
    fields = ("job_time_max_s", "job_resources_max", "job_resources_min")
    return any(getattr(setting, field, None) for setting in values if isinstance(setting, Limited) for field in fields)


def _qos_scopes(settings: ClusterSettings, shape: JobShape) -> dict[str, Qos | None]:
    """Return the QOS of the partition and then that of the job. As in Slurm, the first one with a limit decides."""
    names = filter(None, (partition_qos(settings, shape.partition), shape.qos or DEFAULT_QOS))
    return {f"qos/{name}": settings.get(Qos, name) for name in names}


def _job_limits(settings: ClusterSettings, shape: JobShape) -> Iterator[tuple[str, str, float]]:
    """Yield (setting, dimension, maximum) for the user's own per-job limits, and for the nearest inherited ones."""
    path = association_path(settings, shape.owner, charged_account(settings, shape.owner, shape.account))
    inherited = {**_qos_scopes(settings, shape), **path}
    for scopes in ({f"user/{shape.owner}": user_setting(settings, shape.owner)}, inherited):
        nearest: dict[str, tuple[str, str, float]] = {}
        for name, value in scopes.items():
            if value is not None:
                time = {"time": value.job_time_max_s} if value.job_time_max_s else {}
                for dimension, maximum in (time | scaled_amounts(value.job_resources_max)).items():
                    nearest.setdefault(dimension, (name, f"job-{dimension}", maximum))
        yield from nearest.values()


@derived
def _job_limit_violations(settings: ClusterSettings, shape: JobShape) -> tuple[Violation, ...]:
    needs = _job_amounts(settings, shape)
    violations = []
    for name, dimension, maximum in _job_limits(settings, shape):
        need = needs.get(dimension.removeprefix("job-"), 0)
        if need > maximum:
            text = describe_excess(name, dimension, need, maximum) + " per job"
            violations.append(Violation(name, dimension, text))
    for name, qos in _qos_scopes(settings, shape).items():
        if qos is not None:
            violations.extend(_shortfalls(name, qos.job_resources_min, needs))
    return tuple(violations)


def _job_amounts(settings: ClusterSettings, shape: JobShape) -> dict[str, Amount | float]:
    amounts = resource_amounts(settings, shape, shape.gang_size or 1)
    return {**amounts, NODES: shape.nodes, "time": shape.time_limit_s or 0}


def _shortfalls(name: str, minima: Mapping[str, float], needs: Mapping[str, Amount | float]) -> Iterator[Violation]:
    for dimension, minimum in scaled_amounts(minima).items():
        if ceil(needs.get(dimension, 0)) < minimum:  # A part satisfies a minimum of one GPU.
            text = f"{name.replace('/', ' ')} requires at least {format_quota_amount(dimension, minimum)} per job"
            yield Violation(name, f"min-{dimension}", text)


def partition_violations(
    settings: ClusterSettings, owner: str, spec: JobSpec, total: Resources | None = None
) -> Iterator[Violation]:
    """Yield each bound of its partition that a job's size violates."""
    partition = settings.get(Partition, spec.queueing.partition)
    name = f"partition/{spec.queueing.partition}"
    if partition is None or not (partition.job_resources_min or partition.job_resources_max):
        return
    needs = _job_amounts(settings, job_shape(owner, spec, total))
    yield from _shortfalls(name, partition.job_resources_min, needs)
    for dimension, maximum in scaled_amounts(partition.job_resources_max).items():
        if needs.get(dimension, 0) > maximum:
            yield Violation(name, dimension, describe_excess(name, dimension, needs[dimension], maximum) + " per job")


def check_partition_size(settings: ClusterSettings, owner: str, spec: JobSpec) -> None:
    """Raise LimitExceeded if a job is smaller or larger than its partition allows, on any number of its nodes."""
    violation = next(partition_violations(settings, owner, spec), None)
    if violation is None:
        return
    if spec.gang is not None and spec.gang.nodes_max and violation.is_shortfall:
        for nodes in range(spec.gang.nodes, spec.gang.shape(spec.request).counts.most_nodes + 1):
            if not any(partition_violations(settings, owner, spec, total_on(spec, nodes))):
                return
    raise LimitExceeded(f"Cannot accept the job: {violation.text}.")


def default_time_limit_s(
    settings: ClusterSettings, owner: str, spec: JobSpec, total: Resources | None = None
) -> float | None:
    """Return the longest time limit that a job's per-job limits and budgets allow, or None if none applies."""
    if not (_limits_jobs(settings) or has_budgets(settings)):
        return None
    shape = job_shape(owner, spec, total)._replace(time_limit_s=1.0)
    maxima = [maximum for _, dimension, maximum in _job_limits(settings, shape) if dimension == JOB_TIME]
    maxima += [max(1, run_s) for run_s, _ in _affordable_s(settings, shape, {})]
    return min(*maxima, 1e9) if maxima else None


def _affordable_s(
    settings: ClusterSettings, shape: JobShape, spent: Mapping[str, Resources]
) -> list[tuple[int, Limit]]:
    """Return the run time that each of a job's budgets covers beside the `spent` part, with that budget."""
    run_times = []
    for name, amount in shape_demands(settings, shape._replace(time_limit_s=1.0)):
        for dimension, need_per_s in amount.extra:
            if dimension.endswith(MINUTES):
                remaining = quota_limits(settings, name)[dimension] - spent.get(name, NOTHING).get(dimension)
                run_times.append((remaining // need_per_s, (name, dimension)))
    return run_times


def whole_budget(settings: ClusterSettings, shape: JobShape) -> Limit | None:
    """Return the budget that a job's time limit needs entirely, or None."""
    if not has_budgets(settings):
        return None
    for run_s, budget in _affordable_s(settings, shape, spent={}):
        if run_s == shape.time_limit_s:
            return budget
    return None


def shortened_limit_s(settings: ClusterSettings, shape: JobShape, spent: Mapping[str, Resources]) -> float:
    """Halve a job's time limit until the unspent part of its budgets covers it, unless too little is left.

    The exact remainder would change with every charge, and would be outdated before the job could start.
    """
    assert shape.time_limit_s is not None
    left_s, _ = min(_affordable_s(settings, shape, spent))
    shortest_s = min(SHORTENED_LIMIT_S_MIN, SHORTENED_LIMIT_SHARE_MIN * shape.time_limit_s)
    limit_s = shape.time_limit_s
    while limit_s >= shortest_s:
        if ceil(limit_s) <= left_s:
            return float(ceil(limit_s))
        limit_s /= 2
    return shape.time_limit_s


def exceeded_quotas(
    settings: ClusterSettings, owner: str, spec: JobSpec, total: Resources | None = None
) -> Iterator[Violation]:
    """Yield each limit that the job alone exceeds, so that it could never start."""
    yield from job_limit_violations(settings, owner, spec, total)
    for name, amount in quota_demands(settings, owner, spec, total):
        for dimension, maximum in quota_limits(settings, name).items():
            need = amount_in(amount, dimension)
            if need > maximum:
                yield Violation(name, dimension, describe_excess(name, dimension, need, maximum))


def describe_exceeded_quotas(
    settings: ClusterSettings, owner: str, spec: JobSpec, total: Resources | None = None
) -> Iterator[str]:
    """Yield a message for each limit that the job alone exceeds."""
    return (violation.text for violation in exceeded_quotas(settings, owner, spec, total))


def limits_memory(settings: ClusterSettings, owner: str, spec: JobSpec) -> bool:
    """Return whether a quota, a budget or a per-job limit applies to the job's memory."""
    shape = job_shape(owner, spec)
    quotas = quotas_of(settings, *shape.quota_scope).values()
    if any(dimension.startswith("memory") for limits in quotas for dimension in limits):
        return True
    return any(dimension == "job-memory" for _, dimension, _ in _job_limits(settings, shape))
