"""The interface of an operator's submission rule, which is a function that changes or refuses a job's request.

Admission and the simulator both describe a job as a `Submission`, and call the function through `apply_rule`.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from math import ceil, inf
from typing import NoReturn

import msgspec
from msgspec.structs import asdict, replace

from scheduler.model.allocated import GPU
from scheduler.model.job import JobSpec
from scheduler.model.resize import resized
from scheduler.model.resources import NOTHING
from scheduler.placement.custom_score import PolicyError

CHANGEABLE = ("partition", "account", "qos", "time_limit_s", "cpus", "memory_bytes")
MESSAGE_LENGTH_MAX = 1000


class Refusal(BaseException):
    """The rule refuses the job. It is no `Exception`, so that the rule's own error handling lets it pass."""


class Submission(msgspec.Struct, kw_only=True):
    """A job's request, as the rule receives it. Amounts are the totals of one array element."""

    user: str
    partition: str
    """The requested partition, or else the default one."""
    account: str
    qos: str
    time_limit_s: float | None
    cpus: float
    memory_bytes: int
    gpus: int
    nodes: int
    name: str = ""
    image: str = ""
    is_update: bool = False
    is_running: bool = False

    def refuse(self, message: str) -> NoReturn:
        """Refuse the job, and show the message to its user."""
        raise Refusal(str(message)[:MESSAGE_LENGTH_MAX] or "It gave no reason.")


SubmitRule = Callable[[Submission], object]


def apply_rule(rule: SubmitRule, submission: Submission) -> Submission | str:
    """Return the request as the rule has changed it, or the rule's refusal. Raises PolicyError if the rule fails."""
    changed = copy(submission)
    try:
        result = rule(changed)
        return _checked(submission, changed, result)
    except Refusal as refusal:
        return str(refusal)
    except (Exception, SystemExit) as error:
        raise PolicyError(f"The submission rule failed for a job of {submission.user}: {error!r}") from error


def _checked(original: Submission, changed: Submission, result: object) -> Submission:
    if result is not None and result is not changed:
        raise TypeError(f"the rule returned {result!r}. Change the job's fields, or call job.refuse(message)")
    for field in changed_fields(original, changed):
        if field not in CHANGEABLE:
            raise AttributeError(f"the rule changed job.{field}, but can change only {', '.join(CHANGEABLE)}")
        value = getattr(changed, field)
        if isinstance(value, int | float) and not 0 < value < inf:
            raise ValueError(f"the rule set job.{field} to {value}, which is not a positive number")
    if isinstance(changed.memory_bytes, float):
        changed.memory_bytes = ceil(changed.memory_bytes)
    return msgspec.convert(asdict(changed), Submission)


def changed_fields(original: Submission, changed: Submission) -> list[str]:
    return [field for field, value in asdict(original).items() if getattr(changed, field) != value]


def submission_of(owner: str, spec: JobSpec, default_partition: str) -> Submission:
    """Describe a job for the rule. A range of nodes counts with its minimum."""
    gang = spec.gang
    if gang is None:
        total = spec.request
    elif gang.is_flexible:
        total = gang.shape(spec.request).total(gang.nodes)
    elif gang.components:
        total = sum((component.request * component.nodes for component in gang.components), NOTHING)
    else:
        total = spec.request * gang.size
    queueing = spec.queueing
    return Submission(
        user=owner,
        partition=",".join(queueing.listed_partitions) or default_partition,
        account=queueing.account,
        qos=queueing.qos,
        time_limit_s=spec.time_limit_s,
        cpus=total.cpu_milli / 1000,
        memory_bytes=total.memory_bytes,
        gpus=total.get(GPU),
        nodes=gang.nodes if gang is not None else 1,
        name=spec.name,
        image=spec.image,
    )


def with_rule_changes(spec: JobSpec, original: Submission, changed: Submission) -> JobSpec:
    """Return the spec as if its user had requested the changed values. Raises InvalidSpec."""
    fields = changed_fields(original, changed)
    queueing = replace(spec.queueing, account=changed.account, qos=changed.qos)
    if "partition" in fields:
        queueing = replace(queueing, partition=changed.partition, partitions=())
    spec = replace(spec, queueing=queueing, time_limit_s=changed.time_limit_s)
    if "cpus" in fields:
        spec = _with_total(spec, "cpu_milli", original.cpus, changed.cpus, original.is_running)
    if "cpus" in fields or "memory_bytes" in fields:  # Memory per core would otherwise follow the cores.
        memory_bytes = submission_of(original.user, spec, "").memory_bytes
        spec = _with_total(spec, "memory_bytes", memory_bytes, changed.memory_bytes, original.is_running)
    return spec


def _with_total(spec: JobSpec, field: str, total: float, new_total: float, has_started: bool) -> JobSpec:
    """Scale one resource of all containers by the same factor, so that the job keeps its shape."""
    if new_total == total:
        return spec

    def scaled(amounts: object) -> dict[str, int]:
        return {field: ceil(getattr(amounts, field) * new_total / total)}

    amount = scaled(spec.request)[field]
    new = resized(
        spec,
        cpu_milli=amount if field == "cpu_milli" else None,
        memory_bytes=amount if field == "memory_bytes" else None,
        has_started=has_started,
    )
    if spec.gang is None or new.gang is None:
        return new
    gang = replace(
        new.gang,
        components=tuple(replace(component, **scaled(component)) for component in spec.gang.components),
        per_task=spec.gang.per_task and replace(spec.gang.per_task, **scaled(spec.gang.per_task)),
        per_gpu=replace(spec.gang.per_gpu, **scaled(spec.gang.per_gpu)),
    )
    return replace(new, gang=gang)
