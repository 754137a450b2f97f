"""Convert a snapshot of a live cluster to the nodes and settings that are available to batch jobs."""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.model.job import JobKind, State
from sim.planning.cluster import Cluster, to_cluster
from sim.planning.live_snapshot import Live
from sim.planning.scenario import Settings
from sim.text_files import Findings


def batch_capacity(live: Live, findings: Findings) -> tuple[Cluster, Settings]:
    """Return the live nodes, reduced by the requests of their running services, and the cluster's settings."""
    reports = {each.node: each.report for each in live.nodes if each.report is not None}
    replicas = [
        (task.node, job.record.spec.request)
        for _, job in live.jobs()
        for _, task in job.tasks
        if job.record.spec.kind is JobKind.SERVICE and task.state is State.RUNNING and task.node in reports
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
        for each in live.nodes
        if (report := reports.get(each.node)) and min(report.allocatable.cpu_milli, report.allocatable.memory_bytes) > 0
    )
    settings = {name: value for each in live.nodes for name, value in each.settings}
    return to_cluster(replace(live, nodes=usable)), list(settings.items())
