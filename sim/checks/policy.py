"""The manual's rules for limits, reservations, freezing and dependencies, written independently of the scheduler."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from scheduler.model.job import JobKind, JobSpec, OnLost
from scheduler.model.settings import (
    DEFAULT_QOS,
    Account,
    AnySetting,
    Group,
    Licence,
    Limited,
    Partition,
    Qos,
    Reservation,
)
from scheduler.model.spec.queueing import After

Settings = Mapping[str, AnySetting | None]
"""The cluster settings by KIND/NAME."""


class Draw(NamedTuple):
    """The amount that one running task counts towards a limit."""

    limit: str
    amount: int
    maximum: float


def account_names(settings: Settings, account: str) -> list[str]:
    """Return the names of the settings of an account and its ancestors, the closest first."""
    names: list[str] = []
    while f"account/{account}" not in names:
        value = settings.get(f"account/{account}")
        if not isinstance(value, Account):
            break
        names.append(f"account/{account}")
        account = value.parent
    return names


def scopes(settings: Settings, owner: str, spec: JobSpec) -> dict[str, Limited]:
    """Return the settings that certainly limit a job. A QOS can replace the limits of the accounts."""
    queueing = spec.queueing
    names = [f"qos/{queueing.qos or DEFAULT_QOS}"]
    partition = settings.get(f"partition/{queueing.partition}")
    if isinstance(partition, Partition) and partition.qos:
        names.append(f"qos/{partition.qos}")
    if all(settings.get(name) is None for name in names):
        names += [f"association/{queueing.account}:{owner}", *account_names(settings, queueing.account)]
    values = {name: settings.get(name) for name in names}
    values[f"user/{owner}"] = settings.get(f"user/{owner}") or settings.get("user/*")
    return {name: value for name, value in values.items() if isinstance(value, Limited)}


def _maxima(resources: Mapping[str, float], jobs: int | None) -> dict[str, float]:
    maxima = {dimension: amount * (1000 if dimension == "cpu" else 1) for dimension, amount in resources.items()}
    return maxima if jobs is None else maxima | {"jobs": jobs}


def _limits(settings: Settings, owner: str, spec: JobSpec) -> Iterator[tuple[str, dict[str, float]]]:
    """Yield the name of each group of jobs that is limited together, with its maxima by dimension."""
    account = spec.queueing.account
    inherited_jobs = None
    for name, value in scopes(settings, owner, spec).items():
        yield name, _maxima(value.resources_max, value.running_jobs_max)
        if isinstance(value, Qos):
            yield f"{owner} in {name}", _maxima(value.user_resources_max, value.user_running_jobs_max)
            if account:
                yield (
                    f"account {account} in {name}",
                    _maxima(value.account_resources_max, value.account_running_jobs_max),
                )
        elif isinstance(value, Group) and inherited_jobs is None:
            inherited_jobs = value.user_running_jobs_max
    yield f"{owner} in account/{account}", _maxima({}, inherited_jobs)


def draws(settings: Settings, owner: str, spec: JobSpec, index: int) -> Iterator[Draw]:
    """Yield the amounts that a job's task counts towards limits and licences."""
    is_first = spec.gang is None or spec.rank_of(index) == 0
    for licence, count in spec.queueing.licences.items():
        value = settings.get(f"licence/{licence}")
        if isinstance(value, Licence) and (is_first or not spec.has_leader):
            yield Draw(f"licence/{licence}", count, value.count)
    counts = {"tasks": 1, "jobs": int(is_first)}
    for name, maxima in _limits(settings, owner, spec):
        for dimension, maximum in maxima.items():
            if amount := counts.get(dimension, spec.request.get(dimension)):
                yield Draw(f"{dimension} of {name}", amount, maximum)


def total(all_draws: Iterable[Draw]) -> Counter[str]:
    used: Counter[str] = Counter()
    for draw in all_draws:
        used[draw.limit] += draw.amount
    return used


def limit_errors(own: Iterable[Draw], used: Mapping[str, int]) -> Iterator[str]:
    """Judge a task's start. `used` is the total of all running tasks, including that one."""
    for draw in own:
        if used.get(draw.limit, 0) > draw.maximum:
            yield f"{draw.limit} is at {used[draw.limit]}, but its limit is {draw.maximum}"


def conflicting_reservations(
    settings: Settings, spec: JobSpec, node: str, unix_s: float, estimate_s: float = 0.0
) -> Iterator[str]:
    """Yield the reservations of other jobs that a task would overlap if it started on a node at `unix_s`."""
    run_s = (spec.time_limit_s or estimate_s) if spec.kind is JobKind.BATCH else 0.0
    for name, value in settings.items():
        if not isinstance(value, Reservation) or name == f"reservation/{spec.queueing.reservation}":
            continue
        if node in value.nodes and value.start_unix_s <= unix_s + run_s and unix_s < value.end_unix_s:
            yield name


def is_freezable(spec: JobSpec, *, freeze_timed: bool) -> bool:
    """Return whether a preemption may freeze a job's tasks."""
    if spec.gang is not None or spec.queueing.exclusive or spec.on_lost is OnLost.SINGLE:
        return False
    return spec.kind is JobKind.BATCH and (freeze_timed or spec.time_limit_s is None)


def is_dependency_met(kind: After, *, started: bool, finished: bool, succeeded: bool) -> bool:
    """Judge a dependency by the facts about all tasks that it refers to."""
    match kind:
        case After.AFTER:
            return started
        case After.OK | After.CORRESPONDING:
            return finished and succeeded
        case After.NOT_OK:
            return finished and not succeeded
        case After.ANY:
            return finished
