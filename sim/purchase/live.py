"""Convert a snapshot of a live cluster to the nodes and settings that are available to batch jobs."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from scheduler.model.job import JobKind, State
from scheduler.model.report import Report
from sim.errors import BadValue
from sim.planning.cluster import Cluster, to_cluster
from sim.planning.live_snapshot import Live
from sim.planning.scenario import Settings
from sim.planning.what_if import Changes, Moved, added_nodes
from sim.text_files import Findings


def batch_capacity(
    live: Live, findings: Findings, changes: Changes | None = None, moved: Sequence[Moved] = ()
) -> tuple[Cluster, Settings]:
    """Return the live nodes and the cluster's settings, after any `changes`.

    A node's size is the amount that it may commit, minus the requests of its running services. `moved` lists the tasks
    that the changes displace. Raises BadValue if no whole core remains.
    """
    changes = changes or Changes()
    added = list(added_nodes(live, changes))
    nodes = [each for each in (*live.nodes, *added) if each.node not in (*changes.drain, *changes.remove)]
    reports = {each.node: _overcommitted(each.report, changes) for each in nodes if each.report is not None}
    if any(each.cpu_ratio_permille > 1000 or each.memory_ratio_permille > 1000 for each in reports.values()):
        findings.assume("overcommit makes the nodes larger by its ratios, and does not slow jobs down")
    destinations = {each.task: each.now for each in moved}
    replicas = [
        (node, job.record.spec.request)
        for _, job in live.jobs()
        for index, task in job.tasks
        if job.record.spec.kind is JobKind.SERVICE and task.state is State.RUNNING
        if (node := destinations.get(f"{job.record.id}.{index}", task.node)) in reports
    ]
    for node, request in replicas:
        reports[node] = replace(reports[node], allocatable=reports[node].allocatable - request)
    if replicas:
        cores = sum(request.cpu_milli for _, request in replicas) / 1000
        findings.assume(
            f"{len(replicas)} service replicas keep their {cores:g} cores and their memory, and do not grow"
        )
    usable = tuple(
        replace(each, report=report)
        for each in nodes
        if (report := reports.get(each.node)) and min(report.allocatable.cpu_milli, report.allocatable.memory_bytes) > 0
    )
    if not any(reports[each.node].allocatable.cpu_milli >= 1000 for each in usable):
        raise BadValue("cluster", "a cluster in which no node has a whole core for batch jobs", "Keep or add a node.")
    settings = {name: value for each in live.nodes for name, value in each.settings}
    states = live.states | {each.node: "alive" for each in added}
    return to_cluster(replace(live, nodes=usable, states=states)), list(settings.items())


def _overcommitted(report: Report, changes: Changes) -> Report:
    cpu = report.cpu_ratio_permille if changes.cpu_ratio is None else round(changes.cpu_ratio * 1000)
    memory = report.memory_ratio_permille if changes.memory_ratio is None else round(changes.memory_ratio * 1000)
    size = report.allocatable
    size = replace(size, cpu_milli=size.cpu_milli * cpu // 1000, memory_bytes=size.memory_bytes * memory // 1000)
    return replace(report, allocatable=size, cpu_ratio_permille=cpu, memory_ratio_permille=memory)
