"""The endpoint that compares the cluster's physical, requested and used resources, and shows what waits for them."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from operator import add

import msgspec
from msgspec.structs import astuple

from cluster.host_status import REACHABLE_STATES, SLEEP_STATES
from node.api.framework import node_documents
from node.api.framework.forward import get_from
from node.api.framework.parameters import CACHE
from node.api.framework.request import RequestContext
from node.api.framework.rolling_cache import RollingCalls
from node.api.framework.routes import MISSING, route
from node.api.jobs.cluster_search import ClusterSearch
from node.api.schema.node_documents import Amounts, NodeDocument
from node.peers.fan_out import fan_out
from scheduler.model.allocated import count_gpus
from scheduler.model.resources import Resources
from scheduler.model.spec.queueing import ALL_NODES
from scheduler.queries.job_search import NO_JOBS, WAITING, JobSearch, SearchResult
from scheduler.queries.views import HeldTask

USERS_MAX = 20
MOSTLY_UNUSED = 0.5

_decode_nodes = msgspec.json.Decoder(list[NodeDocument]).decode
_decode_tasks = msgspec.json.Decoder(list[HeldTask]).decode


class ResourceBalanceDocument(msgspec.Struct, frozen=True, kw_only=True):
    """One resource of some nodes, in millicores, bytes or GPUs. A part of a GPU is a fraction.

    - `physical`: the allocatable amount of the running hosts. `asleep` and `unreachable` are that of the others.
    - `permitted`, `requested`, `used`: what the running hosts may commit, have committed, and use. `used` is null if
      it is unknown. For GPUs, it is the sum of their utilizations.
    - `ratio`: `requested` / `physical`, or null if no running host has the resource.
    """

    physical: float
    asleep: float
    unreachable: float
    permitted: float
    requested: float
    used: float | None
    ratio: float | None


class NodesBalanceDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The resources of a partition or of the cluster. `nodes` counts the running, asleep and unreachable hosts."""

    name: str
    nodes: dict[str, int]
    waiting_jobs: int
    cpu: ResourceBalanceDocument
    memory: ResourceBalanceDocument
    gpus: ResourceBalanceDocument


class WaitReasonDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The jobs with one `waits_for`, and their waiting tasks. `jobs` includes the `unschedulable` ones.

    `lacks` divides the jobs that wait for resources. It is `available nodes`, `matching nodes`, the resources that most
    suitable nodes lack, such as `cpu and memory`, or empty if that is not known.
    """

    reason: str
    lacks: str
    jobs: int
    tasks: int
    unschedulable: int


class RequestUseDocument(msgspec.Struct, frozen=True):
    """The requests of the tasks for which a resource was measured, and their usage."""

    requested: float = 0
    used: float = 0

    def __add__(self, other: RequestUseDocument) -> RequestUseDocument:
        return RequestUseDocument(*map(add, astuple(self), astuple(other)))


class UserUseDocument(msgspec.Struct, frozen=True):
    """A user's running tasks. CPU and memory are the latest sample, and GPUs the mean since each task's start."""

    name: str
    tasks: int
    cpu: RequestUseDocument
    memory: RequestUseDocument
    gpus: RequestUseDocument


class ClusterCapacityDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The use of the cluster. Partitions can overlap, and `total` counts each node once.

    `underusing` has up to 20 users who use less than half of their requests for some resource. The first leaves the
    largest share of the cluster unused.
    """

    total: NodesBalanceDocument
    partitions: list[NodesBalanceDocument]
    waiting: list[WaitReasonDocument]
    underusing: list[UserUseDocument]


@route("GET /v1/capacity", CACHE, headers=MISSING)
async def show_capacity(context: RequestContext) -> ClusterCapacityDocument:
    """Compare the physical, requested and used resources of each partition. Users see only their own jobs."""
    groups = ("partition", "waits_for", *(["lacks"] if context.services.jobs.machine.version.allows(11) else []))
    found = await ClusterSearch(context, JobSearch(states=frozenset({WAITING}), group_by=groups)).run()
    nodes = _decode_nodes(await node_documents.encode_all(context.services))
    nodes = [node for node in nodes if not context.services.hosts.status(node.name).is_removed]
    members: defaultdict[str, list[NodeDocument]] = defaultdict(list)
    for node in nodes:
        for name in node.partitions or ():
            members[name].append(node)
    partitions = context.services.jobs.machine.partitions()
    if any(partition.name == ALL_NODES and partition.nodes for partition in partitions):
        members.setdefault(ALL_NODES, nodes)  # Nodes list only the partitions that an operator has defined.
    by_partition = found.groups.get("partition", {})
    total = _balance("", nodes, found.total.waiting)
    return ClusterCapacityDocument(
        total=total,
        partitions=[
            _balance(partition.name, members[partition.name], by_partition.get(partition.name, NO_JOBS).waiting)
            for partition in partitions
        ],
        waiting=sorted(_wait_reasons(found), key=lambda row: (-row.jobs, row.reason, row.lacks)),
        underusing=_underusing(await _users(context), total),
    )


def _wait_reasons(found: SearchResult) -> list[WaitReasonDocument]:
    counts = {(reason, ""): jobs for reason, jobs in found.groups.get("waits_for", {}).items()}
    for lacks, jobs in found.groups.get("lacks", {}).items():
        if lacks:
            counts["resources", lacks] = jobs
            counts["resources", ""] += jobs * -1
    return [
        WaitReasonDocument(
            reason=reason, lacks=lacks, jobs=jobs.waiting, tasks=jobs.waiting_tasks, unschedulable=jobs.unschedulable
        )
        for (reason, lacks), jobs in counts.items()
        if jobs.waiting
    ]


def _balance(name: str, nodes: Sequence[NodeDocument], waiting_jobs: int) -> NodesBalanceDocument:
    by_state: dict[str, list[NodeDocument]] = {"running": [], "asleep": [], "unreachable": []}
    for node in nodes:
        state = (
            "running" if node.state in REACHABLE_STATES else "asleep" if node.state in SLEEP_STATES else "unreachable"
        )
        by_state[state].append(node)
    running = by_state["running"]
    physical, asleep, unreachable = (_sums(map(_size, group)) for group in by_state.values())
    requested = _sums(node.committed for node in running)
    requested["gpus"] = sum(node.committed_gpus.get("gpu") or _gpus(node.committed) for node in running)
    used = {**_sums(node.used for node in running), "gpus": _busy_gpus(running)}
    permitted = {
        "cpu": round(sum(node.allocatable.cpu_milli * node.permitted.cpu for node in running)),
        "memory": round(sum(node.allocatable.memory_bytes * node.permitted.memory for node in running)),
        "gpus": physical["gpus"],
    }
    resources = {
        resource: ResourceBalanceDocument(
            physical=size,
            asleep=asleep[resource],
            unreachable=unreachable[resource],
            permitted=permitted[resource],
            requested=round(requested[resource], 3),
            used=used[resource] if size else None,
            ratio=round(requested[resource] / size, 3) if size else None,
        )
        for resource, size in physical.items()
    }
    counts = {state: len(group) for state, group in by_state.items()}
    return NodesBalanceDocument(name=name, nodes=counts, waiting_jobs=waiting_jobs, **resources)


def _size(node: NodeDocument) -> Amounts:
    """Return a host's resources. After a failover, only its capacity is known."""
    return node.allocatable if node.allocatable.cpu_milli else node.capacity


def _sums(amounts: Iterable[Amounts]) -> dict[str, float]:
    sums = {"cpu": 0.0, "memory": 0.0, "gpus": 0.0}
    for amount in amounts:
        sums["cpu"] += amount.cpu_milli
        sums["memory"] += amount.memory_bytes
        sums["gpus"] += _gpus(amount)
    return sums


def _gpus(amount: Amounts) -> int:
    return count_gpus(Resources(extra=tuple(amount.extra.items()))) if amount.extra else 0


def _busy_gpus(nodes: Iterable[NodeDocument]) -> float | None:
    """Return the sum of the GPUs' utilizations, or None if none was measured or one with a task was not."""
    busy = []
    for node in nodes:
        if node.gpu_load is not None and node.gpu_load.utilization is not None:
            busy.append(node.gpu_load.utilization * _gpus(node.allocatable))
        elif node.committed_gpus:
            return None
    return round(sum(busy), 3) if busy else None


async def _users(context: RequestContext) -> list[UserUseDocument]:
    """Add up the running tasks of all hosts. Each host lists only the tasks that the caller may see."""

    async def users_on(node: str) -> list[UserUseDocument] | None:
        body = await get_from(context, node, f"/v1/nodes/{node}/tasks")
        if body is None:
            return None
        return _by_user(_use_of(task) for task in _decode_tasks(body) if task.running and not task.ended)

    others = context.services.hosts.others()
    hosts = others._replace(reachable=[context.services.node, *others.reachable])
    responses = await fan_out(hosts, users_on, RollingCalls(context, list[UserUseDocument], bool, part="tasks"))
    context.missing += responses.silent  # A sleeping host has no tasks.
    return _by_user(user for users in responses.values.values() for user in users)


def _use_of(task: HeldTask) -> UserUseDocument:
    def measured(requested: float, used: float | None) -> RequestUseDocument:
        return RequestUseDocument() if used is None else RequestUseDocument(requested, used)

    gpus = RequestUseDocument()
    if (gpu := task.gpu) is not None and gpu.utilization is not None:
        share = task.gpu_part_bytes / gpu.size_bytes if task.gpu_part_bytes and gpu.size_bytes else gpu.gpus
        gpus = RequestUseDocument(share, gpu.utilization * gpu.gpus)
    cpu = measured(task.cpu_milli, task.used_cpu_milli)
    return UserUseDocument(task.owner, 1, cpu, measured(task.memory_bytes, task.used_memory_bytes), gpus)


def _by_user(parts: Iterable[UserUseDocument]) -> list[UserUseDocument]:
    users: dict[str, UserUseDocument] = {}
    for part in parts:
        sums = users.get(part.name)
        users[part.name] = UserUseDocument(part.name, *map(add, astuple(sums)[1:], astuple(part)[1:])) if sums else part
    return list(users.values())


def _underusing(users: Iterable[UserUseDocument], total: NodesBalanceDocument) -> list[UserUseDocument]:
    def unused_share(user: UserUseDocument) -> float:
        resources = ((user.cpu, total.cpu), (user.memory, total.memory), (user.gpus, total.gpus))
        shares = (
            (own.requested - own.used) / (cluster.physical or own.requested)
            for own, cluster in resources
            if own.used < MOSTLY_UNUSED * own.requested
        )
        return max(shares, default=0.0)

    return sorted(filter(unused_share, users), key=lambda user: (-unused_share(user), user.name))[:USERS_MAX]
