"""Define every limit of users, accounts, associations, QOS and licences, and what a job counts against each.

A quota has a name, such as `account/physics`, and a maximum in one or more dimensions:

- `cpu`, `memory`, `billing`, `tasks` or a custom resource: the total of the running tasks.
- `jobs` and `submitted`: the number of running jobs and of unfinished jobs. Each array element counts as a job. A
  service counts as unfinished with its replicas instead of its instances, so that an instance can always be replaced.
- `user-jobs` and `user-submitted`: the same, for a limit that applies to each user separately.
- `RESOURCE-minutes`: a budget. It counts past usage, plus the remaining time limit of each running task.
- `RESOURCE-run-minutes`: only the remaining time limits.

A QOS has the quotas `qos/NAME` for all its jobs, `qos/NAME:USER` for each user and `qos/NAME@ACCOUNT` for each account.

The home nodes, the queue leader, forecasts and the simulator all derive their amounts from this module. As in Slurm, a
limit of the job's QOS replaces the same limit of its association and accounts. The job still counts toward those.

The argument `total` is the amount of an exclusive job, which `exclusive_jobs.py` computes from the size of its nodes.
"""

import re
from collections.abc import Mapping, Sequence
from fractions import Fraction
from math import ceil
from typing import NamedTuple

from scheduler.model.allocated import component_requests
from scheduler.model.gpus import GPU, MILLION, counted_parts, without_internal
from scheduler.model.job import JobSpec
from scheduler.model.messages import Draws
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.settings import (
    BILLING,
    DEFAULT_QOS,
    NODES,
    TASKS,
    Group,
    Licence,
    Limited,
    Partition,
    Qos,
)
from scheduler.settings.associations import association_path, charged_account, qos_setting, user_setting
from scheduler.settings.billing import billing_milli
from scheduler.settings.store import ClusterSettings, derived

JOBS = "jobs"
USER_JOBS = "user-jobs"
SUBMITTED = "submitted"
USER_SUBMITTED = "user-submitted"
MINUTES = "-minutes"
"""The suffix of a budget's dimension. Its amounts are seconds times millicores, MiB, billing thousandths or a count."""
RUN = "-run"
JOB_TIME = "job-time"
UNKNOWN_USAGE = "?"
"""Stands for the dimension that blocks a job while the queue leader lacks the report of a home."""
HELD = "held"
"""Stands for the dimension that blocks a job if a licence has free units, but they are held for another job."""
AMOUNT_MAX = UNBOUNDED = 1 << 60
UNTIMED_S = 60
"""The run time that a task without a time limit reserves from a budget."""
THOUSANDTHS = ("cpu", BILLING)

LAYOUT_NODES = "layout nodes"
"""The entry of a flexible gang's `total` that has its number of nodes. It is not a valid resource name."""
ONE_NODE = Resources(extra=((LAYOUT_NODES, 1),))

MILLIONTHS = " millionths"
"""The suffix of the entry in which parts of GPUs count towards a dimension. Release 0.10 reads the whole GPUs."""

type Amount = int | Fraction
Limits = Mapping[str, int]
"""The maximum of each limited dimension."""


class JobShape(NamedTuple):
    """The properties of a job that limits depend on. Jobs with the same shape share their cached amounts."""

    owner: str
    account: str
    qos: str
    partition: str
    request: Resources
    time_limit_s: float | None
    nodes: int
    gang_size: int
    """The number of tasks of a gang, or 0 for any other job."""
    is_script: bool
    licences: tuple[tuple[str, int], ...]
    total: Resources | None
    """The sum over the counted tasks of an exclusive or heterogeneous job. It replaces the multiple of `request`."""
    has_layouts: bool = False

    @property
    def quota_scope(self) -> tuple[str, str, str, str]:
        """The names that determine which quotas apply to the job."""
        return self.owner, self.account, self.qos, self.partition


def job_shape(owner: str, spec: JobSpec, total: Resources | None = None) -> JobShape:
    queueing = spec.queueing
    gang = spec.gang
    licences = tuple(sorted(queueing.licences.items())) if queueing.licences else ()
    nodes, size, is_script = (gang.nodes, gang.size, spec.has_leader) if gang is not None else (1, 0, False)
    names = owner, queueing.account, queueing.qos, queueing.partition
    if total is None and gang is not None and gang.components:
        total = sum((request * count for count, request in component_requests(spec)), NOTHING)
    if gang is not None and gang.is_flexible:
        total = total or total_on(spec, gang.nodes)
        nodes = total.get(LAYOUT_NODES) or nodes
        size = gang.size_on(nodes)
    return JobShape(*names, spec.request, spec.time_limit_s, nodes, size, is_script, licences, total, spec.has_layouts)


def total_on(spec: JobSpec, nodes: int) -> Resources:
    """Return the `total` of a flexible gang on this many nodes."""
    assert spec.gang is not None
    return spec.gang.shape(spec.request).total(nodes) + ONE_NODE * nodes


# --- Limits


def quota_setting(settings: ClusterSettings, name: str) -> Limited | None:
    """Return the setting that defines a quota's limits on the total of all its jobs."""
    kind, _, short_name = name.partition("/")
    entry = settings.entry(name)
    if kind == "user":
        value: object = user_setting(settings, short_name)
    else:
        value = entry.value if entry is not None else None
    return value if isinstance(value, Limited) else None


@derived
def quota_limits(settings: ClusterSettings, name: str) -> Limits:
    """Return a quota's limits, with job counts first because Slurm reports those first."""
    kind, _, short_name = name.partition("/")
    if kind == "licence":
        return {TASKS: (settings.get(Licence, short_name) or Licence(count=0)).count}
    group, _, owner = short_name.partition(":")
    if kind == "qos" and "@" in group:
        account_qos = settings.get(Qos, group.partition("@")[0]) or Qos()
        counts = {JOBS: account_qos.account_running_jobs_max, SUBMITTED: account_qos.account_submitted_jobs_max}
        job_limits = {dimension: count for dimension, count in counts.items() if count is not None}
        return job_limits | scaled_amounts(account_qos.account_resources_max)
    limits: dict[str, int | None] = {}
    if kind == "association" or (kind == "qos" and owner):
        qos = settings.get(Qos, group) if kind == "qos" else None
        if kind == "association":
            path: list[Group] = [*association_path(settings, owner, group).values()]
        else:
            path = [qos] if qos else []
        limits = {**_per_user_limits(path), **scaled_amounts(qos.user_resources_max if qos is not None else {})}
    value = quota_setting(settings, name)
    if value is not None:
        limits = {JOBS: value.running_jobs_max, SUBMITTED: value.submitted_jobs_max, **limits}
        for dimension, minutes in value.minutes_max.items():
            limits[dimension + MINUTES] = _budget_amount(dimension, minutes)
        for dimension, minutes in value.run_minutes_max.items():
            limits[dimension + RUN + MINUTES] = _budget_amount(dimension, minutes)
        limits |= scaled_amounts(value.resources_max)
    return {dimension: maximum for dimension, maximum in limits.items() if maximum is not None}


def _per_user_limits(path: Sequence[Group]) -> dict[str, int | None]:
    running = (group.user_running_jobs_max for group in path if group.user_running_jobs_max is not None)
    submitted = (group.user_submitted_jobs_max for group in path if group.user_submitted_jobs_max is not None)
    return {USER_JOBS: next(running, None), USER_SUBMITTED: next(submitted, None)}


def scaled_amounts(amounts: Mapping[str, float]) -> dict[str, int]:
    return {name: round(amount * 1000 if name in THOUSANDTHS else amount) for name, amount in amounts.items()}


def _budget_amount(resource: str, minutes: float) -> int:
    return round(minutes * 60 * budget_scale(resource))


def budget_scale(resource: str) -> float:
    """Return the amount of a budget's dimension that one core, byte or unit uses per second."""
    resource = resource.removesuffix(RUN)
    if resource in THOUSANDTHS:
        return 1000
    return 1 / (1 << 20) if resource == "memory" else 1


@derived
def quotas_of(settings: ClusterSettings, owner: str, account: str, qos: str, partition: str = "") -> dict[str, Limits]:
    """Return the limits of each quota that a user's jobs in an account and a QOS count against, except licences."""
    account = charged_account(settings, owner, account)
    qos = qos or DEFAULT_QOS
    names = [f"user/{owner}", *_qos_quotas(qos, owner, account)]
    if account:
        names += [f"association/{account}:{owner}", *association_path(settings, owner, account)]
    quotas = {name: quota_limits(settings, name) for name in names}
    partition_qos_name = partition_qos(settings, partition)
    if partition_qos_name:
        for name in _qos_quotas(partition_qos_name, owner, account):
            # Usage is not recorded by partition, so a budget cannot apply.
            limits = quota_limits(settings, name)
            without_budgets = {dimension: limits[dimension] for dimension in limits if not _is_budget(dimension)}
            quotas.setdefault(name, without_budgets)
    return {name: limits for name, limits in quotas.items() if limits}


def _qos_quotas(qos: str, owner: str, account: str) -> tuple[str, ...]:
    return f"qos/{qos}", f"qos/{qos}:{owner}", f"qos/{qos}@{account}"


def is_of_account(quota: str) -> bool:
    """Return whether a quota from `quotas_of` depends on the job's account."""
    # The pattern matches qos/NAME@ACCOUNT, but not qos/NAME:USER for a user name that contains "@".
    return quota.startswith(("account/", "association/")) or re.match("qos/[^:]*@", quota) is not None


def _is_budget(dimension: str) -> bool:
    return dimension.endswith(MINUTES) and not dimension.endswith(RUN + MINUTES)


def partition_qos(settings: ClusterSettings, name: str) -> str:
    partition = settings.get(Partition, name) if name else None
    return partition.qos if partition is not None else ""


def usage_factor(settings: ClusterSettings, qos: str) -> float:
    value = qos_setting(settings, qos)
    return value.usage_factor if value is not None else 1.0


@derived
def _enforced_quotas(
    settings: ClusterSettings, owner: str, account: str, qos: str, partition: str
) -> dict[str, Limits]:
    """Return `quotas_of` without the limits that the QOS replaces."""
    quotas = quotas_of(settings, owner, account, qos, partition)
    name = f"qos/{qos or DEFAULT_QOS}"
    per_user_dimensions = set(quotas.get(f"{name}:{owner}", ()))
    replaced = set(quotas.get(name, ()))
    replaced |= per_user_dimensions & {USER_JOBS, USER_SUBMITTED}
    enforced: dict[str, Limits] = {}
    for quota, limits in quotas.items():
        if quota.startswith(("user/", "qos/")):
            enforced[quota] = dict(limits)
        else:
            enforced[quota] = {dimension: limits[dimension] for dimension in limits if dimension not in replaced}
    return enforced


@derived
def limits_submissions(settings: ClusterSettings) -> bool:
    """Return whether any setting limits the number of unfinished jobs."""
    values = [entry.value for entry in settings.entries() if isinstance(entry.value, Limited)]
    per_user = (group.user_submitted_jobs_max for group in values if isinstance(group, Group))
    per_account = (setting.account_submitted_jobs_max for setting in values if isinstance(setting, Qos))
    in_total = (setting.submitted_jobs_max for setting in values)
    return any(limit is not None for limit in (*per_user, *per_account, *in_total))


@derived
def has_budgets(settings: ClusterSettings) -> bool:
    values = (entry.value for entry in settings.entries())
    return any(isinstance(setting, Limited) and (setting.minutes_max or setting.run_minutes_max) for setting in values)


# --- Amounts


def quota_demands(settings: ClusterSettings, owner: str, spec: JobSpec, total: Resources | None = None) -> Draws:
    """Return (quota, amount) for each quota that must have capacity before one task, or a whole gang, may start."""
    if settings.empty and not spec.queueing.licences:
        return ()
    return shape_demands(settings, job_shape(owner, spec, total))


@derived
def shape_demands(settings: ClusterSettings, shape: JobShape) -> Draws:
    quotas = _enforced_quotas(settings, *shape.quota_scope) | _licence_quotas(settings, shape)
    return _draws(quotas, shape, _running_amounts(settings, shape, shape.gang_size or 1), shape.gang_size or 1)


def quota_usage(
    settings: ClusterSettings, owner: str, spec: JobSpec, running: int, unfinished: int, total: Resources | None = None
) -> Draws:
    """Return (quota, amount) for what a job uses with `running` live tasks among its `unfinished` tasks."""
    if not limits_submissions(settings) or spec.service is not None:
        unfinished = 0
    if not (running or unfinished) or (settings.empty and not spec.queueing.licences):
        return ()
    return _usage(settings, job_shape(owner, spec, total), running, unfinished)


@derived
def _usage(settings: ClusterSettings, shape: JobShape, running: int, unfinished: int) -> Draws:
    amounts = _running_amounts(settings, shape, running) | _submitted_amounts(shape, unfinished)
    return _draws(quotas_of(settings, *shape.quota_scope) | _licence_quotas(settings, shape), shape, amounts, running)


def submission_demands(settings: ClusterSettings, owner: str, spec: JobSpec, copies: int = 1) -> Draws:
    """Return (quota, amount) for each limit on unfinished jobs that `copies` of a new job must fit in."""
    if not limits_submissions(settings) or spec.service is not None:
        return ()
    shape = job_shape(owner, spec)
    tasks = copies * len(spec.indices())
    return _draws(_enforced_quotas(settings, *shape.quota_scope), shape, _submitted_amounts(shape, tasks), 0)


def _licence_quotas(settings: ClusterSettings, shape: JobShape) -> dict[str, Limits]:
    return {f"licence/{name}": quota_limits(settings, f"licence/{name}") for name, _ in shape.licences}


def _submitted_amounts(shape: JobShape, tasks: int) -> dict[str, int]:
    job_count = min(1, tasks) if shape.gang_size and not shape.has_layouts else tasks
    return {SUBMITTED: job_count, USER_SUBMITTED: job_count}


def resource_amounts(settings: ClusterSettings, shape: JobShape, tasks: int) -> dict[str, Amount]:
    request, times = (shape.request, tasks) if shape.total is None else (shape.total, min(1, tasks))
    billing = billing_milli(settings, shape.partition, request)
    amounts: dict[str, Amount] = {**dict(without_internal(request).items()), **counted_parts(request), BILLING: billing}
    return {name: amount * times for name, amount in amounts.items()}


def _running_amounts(settings: ClusterSettings, shape: JobShape, tasks: int) -> dict[str, Amount]:
    resources = resource_amounts(settings, shape, tasks)
    run_s = shape.time_limit_s or UNTIMED_S
    run_s *= usage_factor(settings, shape.qos)
    budgets = {}
    for name, amount in resources.items():
        amount_per_s = amount // (1 << 20) if name == "memory" else amount  # Budgets count memory in MiB.
        for suffix in (MINUTES, RUN + MINUTES):
            budgets[name + suffix] = ceil(run_s * amount_per_s)
    jobs = min(1, tasks) if shape.gang_size else tasks
    return {**resources, **budgets, TASKS: tasks, JOBS: jobs, USER_JOBS: jobs, NODES: jobs * shape.nodes}


def _draws(quotas: Mapping[str, Limits], shape: JobShape, amounts: Mapping[str, Amount], tasks: int) -> Draws:
    # A multi-node batch script runs once, so it needs its licences once, as in Slurm.
    holders = min(1, tasks) if shape.is_script else tasks
    licences = {f"licence/{name}": {TASKS: count * holders} for name, count in shape.licences}
    draws = []
    for name, limits in quotas.items():
        needs = licences.get(name, amounts)
        limited = {dimension: needs.get(dimension, 0) for dimension in limits}
        if any(limited.values()):
            draws.append((name, as_resources(limited)))
    return tuple(draws)


def as_resources(amounts: Mapping[str, Amount]) -> Resources:
    """Convert amounts by dimension to their wire form."""
    extra = {}
    for name, amount in amounts.items():
        if isinstance(amount, int):
            if amount:
                extra[name] = min(amount, AMOUNT_MAX)
        elif amount:
            extra[name + MILLIONTHS] = min(int(amount * MILLION), AMOUNT_MAX)
    cpu_milli = extra.pop("cpu", 0)
    memory_bytes = extra.pop("memory", 0)
    return Resources(cpu_milli, memory_bytes, tuple(sorted(extra.items())))


def amount_in(amounts: Resources, dimension: str) -> Amount:
    """Return one dimension of the result of `as_resources`, or of a sum of such results."""
    whole = amounts.get(dimension)
    if dimension.startswith(GPU) and (millionths := amounts.get(dimension + MILLIONTHS)):
        return whole + Fraction(millionths, MILLION)
    return whole


def units_within(settings: ClusterSettings, used: Mapping[str, Resources], draws: Draws) -> tuple[int, str, str]:
    """Return how many more times `draws` fits beside the usage `used`, with the limiting quota and dimension."""
    fewest_units = UNBOUNDED
    limiting_quota = limiting_dimension = ""
    for name, amount in draws:
        taken = used.get(name, NOTHING)
        for dimension, maximum in quota_limits(settings, name).items():
            need = amount_in(amount, dimension)
            if not need:
                continue
            units = (maximum - amount_in(taken, dimension)) // need
            if units <= 0:
                return 0, name, dimension
            if units < fewest_units:
                fewest_units = units
                limiting_quota = name
                limiting_dimension = dimension
    return fewest_units, limiting_quota, limiting_dimension
