"""Determine the quotas that a job counts against, their limits, and whether the job alone exceeds them."""

from __future__ import annotations

from collections.abc import Iterator

from scheduler.model.job import JobSpec
from scheduler.model.messages import Draws
from scheduler.model.resources import Resources, format_amount
from scheduler.model.settings import EVERYONE, TASKS, Account, Licence, User, limits_as_resources
from scheduler.settings.store import ClusterSettings


def charged_account(settings: ClusterSettings, owner: str, account: str) -> str:
    """Return the account whose fair share and limits a job uses.

    A name that no operator has defined is only a label and does not create a new share.
    """
    if account and settings.get(Account, account) is not None:
        return account
    user = settings.get(User, owner)
    return user.account if user is not None else ""


def quota_demands(settings: ClusterSettings, owner: str, spec: JobSpec, tasks: int | None = None) -> Draws:
    """Return (name, amount) for each quota that `tasks` tasks of a job use together.

    The default for `tasks` is the number that start together: one task, or a whole gang.
    """
    if settings.empty and not spec.queueing.licences:
        return ()
    if tasks is None:
        tasks = spec.gang.size if spec.gang is not None else 1
    return tuple(_draws(settings, owner, spec, tasks))


def _draws(settings: ClusterSettings, owner: str, spec: JobSpec, tasks: int) -> Iterator[tuple[str, Resources]]:
    user = settings.get(User, owner) or settings.get(User, EVERYONE)
    if user is not None and _has_limits(user):
        yield f"user/{owner}", _one_task(spec) * tasks
    name = charged_account(settings, owner, spec.queueing.account)
    account = settings.get(Account, name) if name else None
    if account is not None and _has_limits(account):
        yield f"account/{name}", _one_task(spec) * tasks
    # A multi-node batch script runs once, so it needs its licences once, as in Slurm.
    holders = 1 if spec.gang is not None and spec.has_leader else tasks
    for name, count in sorted(spec.queueing.licences.items()):
        yield f"licence/{name}", Resources(0, 0, ((TASKS, count * holders),))


def _one_task(spec: JobSpec) -> Resources:
    return Resources(spec.request.cpu_milli, spec.request.memory_bytes, ((TASKS, 1),))


def _has_limits(value: User | Account) -> bool:
    return any(amount for _, amount in limits_as_resources(value).items())


def quota_limit(settings: ClusterSettings, name: str) -> Resources | None:
    """Return a quota's limit, in which 0 means that a dimension is unlimited.

    Return None if the quota is not defined.
    """
    kind, _, short_name = name.partition("/")
    value: User | Account | Licence | None
    match kind:
        case "user":
            value = settings.get(User, short_name) or settings.get(User, EVERYONE)
        case "account":
            value = settings.get(Account, short_name)
        case _:
            return limits_as_resources(settings.get(Licence, short_name) or Licence(count=0))
    return limits_as_resources(value) if value is not None else None


def describe_exceeded_quotas(settings: ClusterSettings, owner: str, spec: JobSpec) -> Iterator[str]:
    """Yield a message for each quota that the job alone exceeds, so that it could never start."""
    for name, amount in quota_demands(settings, owner, spec):
        limit, licence = quota_limit(settings, name) or Resources(), name.startswith("licence/")
        for dimension, need in amount.items():
            maximum = limit.get(dimension)
            if need > maximum and licence:
                requested = f"{need} {name.partition('/')[2]} licence{'s' * (need != 1)}"
                yield f"the job requests {requested}, but the cluster has {f'only {maximum}' if maximum else 'none'}"
            elif need > maximum > 0:
                requested, allowed = _format_quota_amount(dimension, need), format_amount(dimension, maximum)
                yield f"the job requests {requested}, but the limit of {name.replace('/', ' ')} is {allowed}"


def describe_limit(settings: ClusterSettings, name: str) -> str:
    """Describe a quota's limit, such as "4 cores, 10 tasks". Return "" if the quota has no limit."""
    limit = quota_limit(settings, name) or Resources()
    if name.startswith("licence/"):
        return str(limit.get(TASKS))
    return ", ".join(_format_quota_amount(dimension, amount) for dimension, amount in limit.items() if amount)


def _format_quota_amount(dimension: str, amount: int) -> str:
    if dimension == TASKS:
        return f"{amount} task{'s' * (amount != 1)}"
    return format_amount(dimension, amount) + ("" if dimension == "cpu" else f" of {dimension}")
