"""The interface of an operator's submission rule, which is a function that changes or refuses a job's request.

Admission and the simulator both describe a job as a `Submission`, and call the function through `apply_rule`.
"""

from collections.abc import Callable
from copy import deepcopy
from math import ceil, inf
from typing import Any, NamedTuple, NoReturn

import msgspec
from msgspec.structs import asdict, replace

from scheduler.model.allocated import GPU, whole_node
from scheduler.model.job import JobSpec
from scheduler.model.placeholders import is_interactive
from scheduler.model.resize import resized, without_exclusive
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.spec.queueing import ALL_NODES
from scheduler.placement.custom_score import PolicyError

CHANGEABLE = ("partition", "account", "qos", "time_limit_s", "cpus", "memory_bytes")
MESSAGE_LENGTH_MAX = 1000
NOTICES_MAX = 10


class Refusal(BaseException):
    """The rule refuses the job. It is no `Exception`, so that the rule's own error handling lets it pass."""


class JobSizes(NamedTuple):
    """The most that one array element can get on the fewest nodes of its range, and on any number of them."""

    on_fewest_nodes: Resources
    largest: Resources
    nodes_max: int


class Submission(msgspec.Struct, kw_only=True):
    """A job's request, as the rule receives it. docs/operations/submission-rule.md describes the fields."""

    user: str
    partition: str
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
    cpus_max: float = 0.0
    memory_bytes_max: int = 0
    gpus_max: int = 0
    nodes_max: int = 0
    is_interactive: bool = False
    has_partition: bool = False
    groups: tuple[str, ...] = ()
    partitions: tuple[str, ...] | None = None
    request: dict[str, Any] = {}
    previous: Submission | None = None
    notices: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not self.nodes_max:  # A replayed job has only one size.
            self.cpus_max, self.memory_bytes_max = self.cpus, self.memory_bytes
            self.gpus_max, self.nodes_max = self.gpus, self.nodes

    def notice(self, message: str) -> None:
        """Show a message to the job's user, and accept the job."""
        self.notices = (*self.notices, str(message)[:MESSAGE_LENGTH_MAX])[:NOTICES_MAX]

    def refuse(self, message: str) -> NoReturn:
        """Refuse the job, and show the message to its user."""
        raise Refusal(str(message)[:MESSAGE_LENGTH_MAX] or "It gave no reason.")


SubmitRule = Callable[[Submission], object]


def apply_rule(rule: SubmitRule, submission: Submission) -> Submission | str:
    """Return the request as the rule has changed it, or the rule's refusal. Raises PolicyError if the rule fails."""
    changed = deepcopy(submission)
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
    if changed.partition != original.partition and original.partitions is not None:
        for name in set(changed.partition.split(",")) - {"", *(original.partitions or (ALL_NODES,))}:
            raise ValueError(f"the rule set job.partition to {name!r}, but the cluster has no such partition")
    if isinstance(changed.memory_bytes, float):
        changed.memory_bytes = ceil(changed.memory_bytes)
    return msgspec.convert(asdict(changed), Submission)


def changed_fields(original: Submission, changed: Submission) -> list[str]:
    fields = asdict(original).items()
    return [field for field, value in fields if field != "notices" and getattr(changed, field) != value]


def requested_total(spec: JobSpec, nodes: int = 0) -> Resources:
    """Return the request of one array element. A flexible gang has this many `nodes`, by default its fewest."""
    gang = spec.gang
    if gang is None:
        return spec.request
    if gang.is_flexible:
        return gang.shape(spec.request).total(nodes or gang.nodes)
    if gang.components:
        return sum((component.request * component.nodes for component in gang.components), NOTHING)
    return spec.request * gang.size


def submission_of(owner: str, spec: JobSpec, default_partition: str, sizes: JobSizes | None = None) -> Submission:
    """Describe a job for the rule. Without `sizes`, it counts with its smallest request."""
    nodes = spec.gang.nodes if spec.gang is not None else 1
    total, largest, nodes_max = sizes or (requested_total(spec), requested_total(spec), nodes)
    queueing = spec.queueing
    # A part counts as a GPU, so that a rule about GPUs also applies to it.
    parts_per_node = spec.gang.tasks_per_node if spec.gang is not None and spec.gang.per_task is None else 1
    parts_per_node *= spec.has_gpu_part
    return Submission(
        user=owner,
        partition=",".join(queueing.listed_partitions) or default_partition,
        account=queueing.account,
        qos=queueing.qos,
        time_limit_s=spec.time_limit_s,
        cpus=total.cpu_milli / 1000,
        memory_bytes=total.memory_bytes,
        gpus=total.get(GPU) + parts_per_node * nodes,
        nodes=nodes,
        name=spec.name,
        image=spec.image,
        cpus_max=largest.cpu_milli / 1000,
        memory_bytes_max=max(largest.memory_bytes, spec.retry_memory_bytes),
        gpus_max=largest.get(GPU) + parts_per_node * nodes_max,
        nodes_max=nodes_max,
        is_interactive=is_interactive(spec),
    )


def with_rule_changes(spec: JobSpec, original: Submission, changed: Submission) -> JobSpec:
    """Return the spec as if its user had requested the changed values. Raises InvalidSpec."""
    fields = changed_fields(original, changed)
    queueing = replace(spec.queueing, account=changed.account, qos=changed.qos)
    if "partition" in fields:
        queueing = replace(queueing, partition=changed.partition, partitions=())
    spec = replace(spec, queueing=queueing, time_limit_s=changed.time_limit_s)
    has_all_memory = queueing.exclusive and whole_node(spec) == "memory"
    if changed.cpus < original.cpus and queueing.exclusive and not has_all_memory:
        spec = without_exclusive(spec)
    if "cpus" in fields:
        spec = _with_total(spec, "cpu_milli", 1000 * changed.cpus, original.is_running)
    if "memory_bytes" in fields or ("cpus" in fields and not has_all_memory):  # It would follow the cores.
        spec = _with_total(
            spec, "memory_bytes", changed.memory_bytes, original.is_running, is_forced=queueing.exclusive
        )
    return spec


def _with_total(spec: JobSpec, field: str, new_total: float, has_started: bool, *, is_forced: bool = False) -> JobSpec:
    """Scale one resource of all containers by the same factor, so that the job keeps its shape.

    With `is_forced`, even an unchanged amount replaces a request that follows the size of the nodes.
    """
    total = getattr(requested_total(spec), field)
    if new_total == total and not is_forced:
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
