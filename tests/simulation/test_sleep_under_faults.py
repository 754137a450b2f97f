"""Whole agents sleep and wake while programs fail, leaders crash and hosts are switched on by hand.

`FOFOCA_SLEEP_SEEDS=50` runs more seeds. `tests/sim/power_world.py` is a faster simulation of the decisions alone.
"""

import os
import random
from contextlib import suppress

import pytest
import trio

from tests.simulation.cluster import IMAGE, Cluster, HostSpec, Unreachable, simulated
from tests.simulation.edges.power import CONFIG

pytestmark = pytest.mark.slow

SETTING = {"enabled": True, "idle_s": 10, "stop_timeout_s": 8, "boot_timeout_s": 40, "retry_s": 10}
FAULTS_S = 400
RECOVERY_S = 400
WORKERS = ("n4", "n5", "n6")


async def get(cluster: Cluster, path: str):
    for name, host in cluster.hosts.items():
        if host.is_ready:
            with suppress(Unreachable):
                response = await cluster.request(name, "GET", path, timeout_s=5)
                if response.is_success:
                    return response.json()
    return None


async def power_states(cluster: Cluster) -> dict[str, str]:
    return {host["name"]: host["state"] for host in await get(cluster, "/v1/power") or ()}


async def submit_jobs(cluster: Cluster, rng: random.Random, jobs: list[int]) -> None:
    while True:
        await trio.sleep(rng.uniform(5, 60))
        body = {"image": IMAGE, "argv": ["sleep", str(rng.randint(1, 15))], "cpu_milli": 3000}
        body["gang"] = {"nodes": rng.randint(2, 6)}
        with suppress(Unreachable):
            response = await cluster.request(rng.choice(list(cluster.hosts)), "POST", "/v1/jobs", json=body)
            assert response.status_code not in (400, 422), response.text
            if response.is_success:
                jobs.append(response.json()["id"])


async def disturb_hosts(cluster: Cluster, rng: random.Random) -> None:
    while True:
        await trio.sleep(rng.uniform(5, 30))
        name = rng.choice(WORKERS)
        cluster.power.faults = {(rng.choice(("off", "on")), name): rng.choice(("fail", "hang", "ignore"))}
        host = cluster.hosts[rng.choice(WORKERS)]
        if not host.is_powered and rng.random() < 0.5:
            host.start()


async def crash_leaders(cluster: Cluster, rng: random.Random) -> None:
    """Kill the agent of n1, which leads whenever it runs, soon after a host has changed its state."""
    states = await power_states(cluster)
    while True:
        await trio.sleep(0.7)
        earlier, states = states, await power_states(cluster)
        if states != earlier and rng.random() < 0.3:
            cluster.hosts["n1"].crash()
            await trio.sleep(rng.uniform(2, 25))
            cluster.hosts["n1"].start()


@pytest.mark.parametrize("seed", range(int(os.environ.get("FOFOCA_SLEEP_SEEDS", "1"))))
@simulated
async def test_no_job_is_lost_and_no_host_with_a_task_is_switched_off(cluster: Cluster, seed: int) -> None:
    rng = random.Random(seed)
    cluster.power.boot_s = 10
    cluster.power.shutdown_s = rng.choice((0, 3))
    await cluster.start([HostSpec(config=CONFIG)] * 6, ha=True)
    assert (await cluster.request("n1", "PUT", "/v1/settings/power/default", json=SETTING)).is_success
    jobs: list[int] = []

    with trio.move_on_after(FAULTS_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(submit_jobs, cluster, rng, jobs)
            nursery.start_soon(disturb_hosts, cluster, rng)
            nursery.start_soon(crash_leaders, cluster, rng)
    cluster.power.faults = {}
    cluster.hosts["n1"].start()

    for _ in range(RECOVERY_S // 20):
        await trio.sleep(20)
        results = {job: (await get(cluster, f"/v1/jobs/{job}") or {}).get("state") for job in jobs}
        states = await power_states(cluster)
        if set(results.values()) == {"succeeded"} and list(states.values()).count("asleep") == 3:
            break
    assert not cluster.power.killed
    assert set(results.values()) == {"succeeded"}, results
    assert sorted(states.values()) == ["asleep"] * 3 + ["awake"] * 3, states
    assert cluster.power.calls
