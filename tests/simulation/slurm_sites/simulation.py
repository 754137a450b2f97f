"""Run a recorded workload on simulated agents that have imported the site's configuration."""

from __future__ import annotations

from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from node.cli.slurm_import import site_settings
from node.slurm import settings_writer
from node.slurm.associations import AccountTree
from node.slurm.jobs import lines
from node.slurm.options.request import Submission, job_body
from node.slurm.options.sbatch_options import SBATCH
from node.slurm.site_import.slurm_conf import read_slurm_conf
from tests.simulation.cluster import IMAGE, Cluster, HostSpec, simulate
from tests.simulation.slurm_sites.workloads import DIRECTORY, USERS, Attempt, Job

RARE_PROBES = {"probe_interval_s": 5, "suspicion_min_s": 15}
"""No host fails, and probes would take much of the CPU time. Reports spread on a timer of their own."""
IDLE_S = 30
"""A workload is over when nothing has run for this long."""


def hosts_of(site: str) -> list[HostSpec]:
    hosts = {}
    for group in read_slurm_conf((DIRECTORY / f"{site}.conf").read_text()).nodes:
        resources = {"extra": {"gpu": str(group.gpus)} if group.gpus else {}}
        host = HostSpec(group.processors, group.memory_mib << 20, {"resources": resources, "gossip": RARE_PROBES})
        hosts |= dict.fromkeys(group.names, host)
    return [hosts[name] for name in sorted(hosts)]


def run_on_agents(site: str, seed: int, recorded: list[Job]) -> list[Job]:
    """Return the recorded jobs with the outcomes that they have in Fofoca."""
    return simulate(seed, partial(_run, site, recorded))


async def _run(site: str, jobs: list[Job], cluster: Cluster) -> list[Job]:
    await cluster.start(hosts_of(site))
    await _import_site(cluster, site)
    await trio.sleep(10)
    origin_s = cluster.clock.unix_s()
    ids = []
    for job in jobs:
        await trio.sleep(max(0, origin_s + job.submit_s - cluster.clock.unix_s()))
        home = f"n{USERS.index(job.user) + 1}"
        submitted = await _request(cluster, home, "POST", "/v1/jobs", user=job.user, json=_body(job))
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


async def _import_site(cluster: Cluster, site: str) -> None:
    conf = DIRECTORY / f"{site}.conf"
    qos = conf.with_suffix(".qos")
    dump = DIRECTORY / "accounts.dump"
    nodes = await _request(cluster, "n1", "GET", "/v1/nodes")
    settings, _ = site_settings(str(conf), str(dump), str(qos) if qos.exists() else None, AccountTree([]), nodes)
    for (kind, name), fields in settings_writer.changes(settings, {}):
        await _request(cluster, "n1", "PUT", f"/v1/settings/{kind}/{name}", json=fields)


def _body(job: Job) -> dict[str, Any]:
    """Return the request of sbatch, with a simulated command in place of the script."""
    run_s = job.run_s
    if job.state in ("COMPLETED", "FAILED"):
        # The measured time includes the latency of the host on which Slurm ran, so both schedulers bear it.
        run_s = job.attempts[-1].end_s - job.attempts[-1].start_s
    body = job_body(SBATCH.parse(job.options.split()).values, Submission("#!/bin/sh", job.job_class, "/"))
    del body["script"]
    return body | {"image": IMAGE, "argv": ["sleep", str(run_s), str(job.exit_code)]}


def _attempts(cluster: Cluster, job_id: int, origin_s: float) -> list[Attempt]:
    runs = [run for run in cluster.runs() if run.job == job_id]
    attempts = []
    for number in sorted({run.attempt for run in runs}):
        members = [run for run in runs if run.attempt == number]
        start_s = min(run.started_unix_s for run in members) - origin_s
        end_s = max(run.ended_unix_s for run in members) - origin_s
        attempts.append(Attempt(start_s, end_s, ",".join(run.host for run in members)))
    return attempts
