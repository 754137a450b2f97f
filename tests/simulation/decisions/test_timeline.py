"""The timeline has the past, running and planned tasks of all home nodes, as far as the caller may see them."""

from collections import Counter
from typing import Any

import pytest
import trio

from scheduler.queries import node_lanes
from tests.simulation.cluster import IMAGE, Cluster, HostSpec, simulated


async def submit(cluster: Cluster, home: str, user: str, name: str, command: str, **fields: Any) -> None:
    body = {"name": name, "image": IMAGE, "argv": command.split(), "cpu_milli": 1000, **fields}
    response = await cluster.request(home, "POST", "/v1/jobs", user=user, json=body)
    assert response.is_success, response.text
    await trio.sleep(15)


async def task_counts(cluster: Cluster, query: str = "", **caller: Any) -> Counter[tuple[str, str]]:
    response = await cluster.request("n2", "GET", f"/v1/timeline?{query}", **caller)
    counts: Counter[tuple[str, str]] = Counter()
    for bar in response.json()["bars"]:
        counts[bar["name"], bar["state"]] += bar["tasks"]
    return counts


@simulated
async def test_timeline_has_the_visible_tasks_of_all_homes(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    await cluster.start([HostSpec(cpus=2)] * 2)
    await submit(cluster, "n1", "ana", "sweep", "exit 0", array="1-40")
    await submit(cluster, "n2", "ben", "broken", "exit 3", retries=1)
    await submit(cluster, "n1", "ana", "long", "sleep 900", array="1-4", time_limit_s=600)
    await submit(cluster, "n2", "ben", "next", "sleep 900", time_limit_s=300)
    of_ana = {("sweep", "succeeded"): 40, ("long", "running"): 4}
    of_ben = {("broken", "failed"): 2, ("next", "planned"): 1}
    assert await task_counts(cluster) == of_ana | of_ben
    assert await task_counts(cluster, user="ana", role="user") == of_ana
    assert await task_counts(cluster, "owner=ben", user="ana", role="user") == {}
    assert await task_counts(cluster, "text=BEN") == of_ben
    assert await task_counts(cluster, "text=long&node=n1") == {("long", "running"): 2}
    assert await task_counts(cluster, "partition=all") == of_ana | of_ben
    assert (await cluster.request("n1", "GET", "/v1/timeline?partition=absent")).json()["field"] == "partition"

    timeline = (await cluster.request("n1", "GET", "/v1/timeline")).json()
    bars = {bar["name"]: bar for bar in timeline["bars"]}
    assert bars["next"]["start_unix_s"] == pytest.approx(bars["long"]["end_unix_s"], abs=40)
    assert bars["next"]["share"] == 0.5
    assert timeline["complete"]

    monkeypatch.setattr(node_lanes, "RECORDS_MAX", 10)
    assert not (await cluster.request("n2", "GET", "/v1/timeline")).json()["complete"]


@simulated
async def test_timeline_has_archived_jobs(cluster: Cluster) -> None:
    await cluster.start([HostSpec(config={"scheduler": {"history_jobs_max": 10}})] * 2)
    for _ in range(14):
        await submit(cluster, "n1", "ana", "old", "sleep 1")
    assert await task_counts(cluster) == {("old", "succeeded"): 14}
    assert await task_counts(cluster, user="ben", role="user") == {}


@simulated
async def test_timeline_has_the_attempts_that_were_lost_with_a_host(cluster: Cluster) -> None:
    await cluster.start([HostSpec()] * 3)
    await submit(cluster, "n1", "ana", "victim", "sleep 900", constraints=["node=n3"])
    cluster.hosts["n3"].power_cut()
    await trio.sleep(120)
    assert await task_counts(cluster, "node=n3") == {("victim", "stopped"): 1}
