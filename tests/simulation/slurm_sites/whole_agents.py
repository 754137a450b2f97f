"""Run a recorded workload on whole simulated agents, through their HTTP API."""

from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from fofoca_cli.slurm.job_listing import lines
from scheduler.model.resources import Resources
from tests.simulation.cluster import IMAGE, Cluster, HostSpec, simulate
from tests.simulation.slurm_sites.inputs import IDLE_S, capacities, home_of, imported_settings, request_body
from tests.simulation.slurm_sites.workloads import Attempt, Job

RARE_PROBES = {"probe_interval_s": 5, "suspicion_min_s": 15}
"""No host fails, and probes would take much of the CPU time. Reports spread on a timer of their own."""


def _host(size: Resources) -> HostSpec:
    resources = {"extra": {name: str(count) for name, count in size.extra}}
    return HostSpec(size.cpu_milli // 1000, size.memory_bytes, {"resources": resources, "gossip": RARE_PROBES})


def run_on_agents(site: str, seed: int, recorded: list[Job]) -> list[Job]:
    """Return the recorded jobs with the outcomes that they have in Fofoca."""
    return simulate(seed, partial(_run, site, recorded))


async def _run(site: str, jobs: list[Job], cluster: Cluster) -> list[Job]:
    await cluster.start([_host(size) for size in capacities(site)])
    for (kind, name), fields in imported_settings(site).items():
        await _request(cluster, "n1", "PUT", f"/v1/settings/{kind}/{name}", json=fields)
    await trio.sleep(10)
    origin_s = cluster.clock.unix_s()
    ids = []
    for job in jobs:
        await trio.sleep(max(0, origin_s + job.submit_s - cluster.clock.unix_s()))
        body = request_body(job) | {"image": IMAGE}
        submitted = await _request(cluster, home_of(job), "POST", "/v1/jobs", user=job.user, json=body)
        ids.append(submitted["id"])
    while any(run.exit is None or run.ended_unix_s > cluster.clock.unix_s() - IDLE_S for run in cluster.runs()):
        await trio.sleep(IDLE_S)
    assert not cluster.crashes + cluster.errors()
    listed = await _request(cluster, "n1", "GET", "/v1/jobs?tasks=all")
    states = {document["id"]: row.state for document in listed for row in lines(document)}
    outcomes = []
    for job, job_id in zip(jobs, ids, strict=True):
        outcomes.append(replace(job, state=states[job_id], attempts=_attempts(cluster, job_id, origin_s)))
    return outcomes


async def _request(cluster: Cluster, node: str, method: str, path: str, **options: Any) -> Any:
    response = await cluster.request(node, method, path, **options)
    assert response.is_success, response.text
    return response.json()


def _attempts(cluster: Cluster, job_id: int, origin_s: float) -> list[Attempt]:
    runs = [run for run in cluster.runs() if run.job == job_id]
    attempts = []
    for number in sorted({run.attempt for run in runs}):
        members = [run for run in runs if run.attempt == number]
        start_s = min(run.started_unix_s for run in members) - origin_s
        end_s = max(run.ended_unix_s for run in members) - origin_s
        attempts.append(Attempt(start_s, end_s, ",".join(run.host for run in members)))
    return attempts
