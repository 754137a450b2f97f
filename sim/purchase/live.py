"""Derive the inputs of a plan from a live cluster: its capacity for batch jobs, its services and its waiting jobs."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from math import ceil, inf, sqrt
from statistics import NormalDist, fmean, stdev

from msgspec.structs import replace

from scheduler.home.history import EndedTask
from scheduler.model.job import JobKind, State
from scheduler.model.report import Report
from scheduler.model.resources import MIB, Resources
from scheduler.model.task import TaskRecord
from scheduler.placement.fit import fits
from scheduler.settings.inherited import without_inherited
from sim.errors import BadValue
from sim.planning.cluster import Cluster, to_cluster
from sim.planning.live_snapshot import Live, pending_tasks
from sim.planning.scenario import Replica, Scenario, Settings
from sim.planning.what_if import Changes, Moved, added_nodes
from sim.replay.job_shapes import GPU
from sim.replay.workload import DAY_S, Details
from sim.text_files import Findings
from sim.traces.batch_trace import GAVE_UP_S, Unserved

TREND_DAYS_MIN = 14
TREND_DAYS_MAX = 365
MONTH_DAYS = 365.25 / 12


def batch_capacity(
    live: Live,
    findings: Findings,
    changes: Changes | None = None,
    moved: Sequence[Moved] = (),
    *,
    has_jobs: bool = True,
) -> tuple[Cluster, Settings]:
    """Return the live nodes and the cluster's settings, after any `changes`.

    A node's size is the amount that it may commit, minus the requests of its running services. `moved` lists the tasks
    that the changes displace. Raises BadValue if there are batch jobs and no whole core remains.
    """
    changes = changes or Changes()
    added = list(added_nodes(live, changes))
    nodes = [snapshot for snapshot in (*live.nodes, *added) if snapshot.node not in (*changes.drain, *changes.remove)]
    reports = {node.node: _overcommitted(node.report, changes) for node in nodes if node.report is not None}
    replicas = [replica for replica in service_replicas(live, moved) if replica.node in reports]
    for replica in replicas:
        report = reports[replica.node]
        reports[replica.node] = replace(report, allocatable=report.allocatable - replica.request)
    if replicas:
        cores = sum(replica.request.cpu_milli for replica in replicas) / 1000
        findings.assume(f"{len(replicas)} service replicas keep their {cores:g} cores and their memory")
    for name, report in reports.items():  # A node that was overcommitted earlier can hold more than its size.
        size = report.allocatable
        size = replace(size, cpu_milli=max(0, size.cpu_milli), memory_bytes=max(0, size.memory_bytes))
        reports[name] = replace(report, allocatable=size)
    usable = tuple(replace(node, report=reports[node.node]) for node in nodes if node.node in reports)
    sizes = [report.allocatable for report in reports.values()]
    if has_jobs and not any(capacity.cpu_milli >= 1000 and capacity.memory_bytes for capacity in sizes):
        raise BadValue("cluster", "a cluster in which no node has a whole core for batch jobs", "Keep or add a node.")
    settings = {name: value for node in live.nodes for name, value in node.settings}
    states = live.states | {snapshot.node: "alive" for snapshot in added}
    return to_cluster(replace(live, nodes=usable, states=states)), list(settings.items())


def service_replicas(live: Live, moved: Sequence[Moved] = ()) -> list[Replica]:
    """Return the instances of services that are starting, running or waiting for a node."""
    settings = {name for node in live.nodes for name, _ in node.settings}
    destinations = {move.task: move.now for move in moved}
    replicas = []
    for _, job in live.jobs():
        record = job.record
        spec = job.record.spec
        if spec.kind is JobKind.SERVICE:
            placed = [(f"{record.id}.{index}", task.node) for index, task in job.tasks if _is_placed(task)]
            nodes = [destinations.get(name, node) for name, node in placed]
            if not (record.cancelled or record.held):
                nodes += [""] * pending_tasks(job)
            service = f"{record.owner}/{spec.service.name if spec.service else record.id}"
            if spec.queueing.inherited is not None and f"partition/{spec.queueing.partition}" in settings:
                spec = without_inherited(spec, spec.queueing.inherited)  # A purchase can extend the partition.
            replicas += [Replica(node, spec.request, service, spec, record.id) for node in nodes]
    return replicas


def _is_placed(task: TaskRecord) -> bool:
    """Return whether a task holds resources. A task is still pending while its node pulls the image."""
    return bool(task.node) and task.state in (State.PENDING, State.RUNNING)


def with_excess_waiting(scenario: Scenario, live: Live, changes: Changes) -> Scenario:
    """Return the scenario in which the replicas that exceed their nodes at a lower overcommit ratio need new ones."""
    free = {node.node: _overcommitted(node.report, changes).allocatable for node in live.nodes if node.report}
    excess = []
    for _, job in live.jobs():
        record = job.record
        request = replace(record.spec.request, extra=())
        for index, task in job.tasks:
            if record.spec.kind is not JobKind.SERVICE or not _is_placed(task) or task.node not in free:
                continue
            if fits(request, free[task.node]):
                free[task.node] -= request
            else:
                name = f"{record.id}.{index}"
                excess.append(Moved(name, record.spec.name, record.owner, task.node, now="", in_s=None, lost=False))
    nodes, _ = batch_capacity(live, Findings(""), changes, excess, has_jobs=False)
    return scenario._replace(cluster=nodes, services=service_replicas(live, excess))


def unserved_jobs(live: Live, finished: Iterable[EndedTask], begin_unix_s: float) -> Iterator[Unserved]:
    """Yield the batch tasks that were cancelled after a long wait, and those that are waiting for resources."""
    for task in finished:
        ready_unix_s = max(task.submitted_unix_s, task.eligible_unix_s)
        waited_s = task.ended_unix_s - ready_unix_s
        if task.kind == "batch" and not task.started_unix_s and task.is_first_rank and waited_s >= GAVE_UP_S:
            request = Resources(task.cpu_milli, task.memory_bytes, ((GPU, task.gpus),))
            details = Details(task.owner, task.account, task.partition, nodes=task.nodes, qos=task.qos)
            gave_up = _unserved(
                submit_s=ready_unix_s - begin_unix_s,
                limit_s=task.time_limit_s,
                request=request,
                ranks=task.gang,
                details=details,
                count=1,
            )
            yield gave_up._replace(waited_s=waited_s)
    for _, job in live.jobs():
        record = job.record
        spec = job.record.spec
        queueing = job.record.spec.queueing
        is_held = record.held or record.owner_holds or record.operator_holds or queueing.hold or queueing.after
        is_later = queueing.begin_unix_s > live.taken_unix_s
        if spec.kind is not JobKind.BATCH or is_held or is_later:
            continue
        count = pending_tasks(job)
        if count > 0:
            details = Details(record.owner, queueing.account, queueing.partition, qos=queueing.qos)
            details = details._replace(nodes=spec.gang.nodes if spec.gang else 1)
            submit_s = record.submitted_unix_s - begin_unix_s
            if spec.gang is not None and spec.has_layouts:
                total = spec.gang.shape(spec.request).total(spec.gang.nodes)
                details = details._replace(nodes=0 if spec.gang.nodes_max else spec.gang.nodes)
                yield _unserved(submit_s, spec.time_limit_s, total, 1, details, count)
                continue
            ranks = count if spec.gang else 1
            yield _unserved(submit_s, spec.time_limit_s, spec.request, ranks, details, count // ranks)


def _unserved(
    submit_s: float, limit_s: float | None, request: Resources, ranks: int, details: Details, count: int
) -> Unserved:
    ranks = max(1, ranks)
    details = details._replace(memory_mib=ceil(request.memory_bytes * ranks / MIB), gpus=request.get(GPU) * ranks)
    if ranks == 1 and request.cpu_milli % 1000:
        details = details._replace(cpu_milli=request.cpu_milli)
    return Unserved(max(0.0, submit_s), limit_s or 0.0, max(1, ceil(request.cpu_milli * ranks / 1000)), details, count)


def service_trend(live: Live, finished: Iterable[EndedTask], months: int, confidence: float) -> float | None:
    """Return the growth of the services' requests if their recorded trend continues, or None without enough history.

    The total requests are treated as a random walk with drift, whose upper bound is taken at the given confidence.
    The result is that of CPU or of memory, whichever grows more.
    """
    runs = [
        (task.submitted_unix_s, task.ended_unix_s, task.cpu_milli, task.memory_bytes)
        for task in finished
        if task.kind == "service" and task.started_unix_s
    ]
    for _, job in live.jobs():
        request = job.record.spec.request
        if job.record.spec.kind is JobKind.SERVICE:
            running = sum(task.state is State.RUNNING for _, task in job.tasks)
            runs += [(job.record.submitted_unix_s, inf, request.cpu_milli, request.memory_bytes)] * running
    if not runs:
        return None
    first_unix_s = min(submitted_unix_s for submitted_unix_s, *_ in runs)
    days = min(TREND_DAYS_MAX, int((live.taken_unix_s - first_unix_s) / DAY_S))
    if days < TREND_DAYS_MIN:
        return None
    times_s = [live.taken_unix_s - day * DAY_S for day in range(days, -1, -1)]
    growth = 0.0
    cpu_runs = [(begin_s, end_s, cpu_milli) for begin_s, end_s, cpu_milli, _ in runs]
    memory_runs = [(begin_s, end_s, memory_bytes) for begin_s, end_s, _, memory_bytes in runs]
    for resource_runs in (cpu_runs, memory_runs):
        totals = []
        for time_s in times_s:
            totals.append(sum(amount for begin_s, end_s, amount in resource_runs if begin_s <= time_s < end_s))
        # Services grow in steps that persist, so the daily changes vary independently, and the totals do not.
        changes = [later - earlier for earlier, later in pairwise(totals)]
        days_ahead = months * MONTH_DAYS
        spread = stdev(changes) * sqrt(days_ahead + days_ahead**2 / days)
        added = fmean(changes) * days_ahead + NormalDist().inv_cdf(max(0.5, confidence)) * spread
        growth = max(growth, added / totals[-1] if totals[-1] else 0.0)
    return growth


def _overcommitted(report: Report, changes: Changes) -> Report:
    if changes.cpu_ratio is None:
        cpu = report.cpu_ratio_permille
    else:
        cpu = round(changes.cpu_ratio * 1000)
    if changes.memory_ratio is None:
        memory = report.memory_ratio_permille
    else:
        memory = round(changes.memory_ratio * 1000)
    size = report.allocatable
    size = replace(size, cpu_milli=size.cpu_milli * cpu // 1000, memory_bytes=size.memory_bytes * memory // 1000)
    return replace(report, allocatable=size, cpu_ratio_permille=cpu, memory_ratio_permille=memory)
