"""An attempt continues if its host returns before a successor has started."""

import pytest
import trio

from tests.simulation.cluster import simulated
from tests.simulation.support.persistent_data import SERVER, WITH_QUOTA, send

OUTAGE_S = 90


async def deploy_database(cluster, *, is_on_controller):
    """Return the database's host and the service's controller, which is also the instance's home."""
    await cluster.start([WITH_QUOTA] * 3, ha=True)
    await send(cluster, "PUT", "services/db", SERVER | {"replicas": 0})
    controller = (await send(cluster, "GET", "services/db"))["keeper"]
    node = controller if is_on_controller else min(cluster.hosts.keys() - {controller})
    files = {"volumes": [{"name": "data", "target": "/data"}]}
    await send(cluster, "PUT", "services/db", SERVER | {"replicas": 1, "constraints": [f"node={node}"], "files": files})
    await trio.sleep(10)
    return cluster.hosts[node], cluster.hosts[controller]


def isolate(cluster, host):
    cluster.network.partition([host.name], sorted(cluster.hosts.keys() - {host.name}))


async def suffer(cluster, fault, host):
    if fault == "isolate":
        isolate(cluster, host)
    else:
        getattr(host, fault)()
    await trio.sleep(OUTAGE_S)
    cluster.heal()
    await trio.sleep(40)


async def assert_undisturbed(cluster):
    assert [run.ended_unix_s for run in cluster.runs()] == [None]
    jobs = await send(cluster, "GET", "jobs")
    assert [job["state"] for job in jobs if job["state"] != "cancelled"] == ["running"]


@pytest.mark.parametrize(("is_on_controller", "fault"), [(True, "freeze"), (False, "freeze"), (True, "isolate")])
@simulated
async def test_database_keeps_its_container(cluster, is_on_controller, fault):
    host, controller = await deploy_database(cluster, is_on_controller=is_on_controller)

    # After the controller's outage, the instance's home no longer controls the service.
    victims = [host] if is_on_controller else [host, controller, host]
    for victim in victims:
        await suffer(cluster, fault, victim)
        await assert_undisturbed(cluster)


@pytest.mark.parametrize("fault", ["stop", "crash", "freeze"])
@simulated
async def test_database_outlives_all_agents(cluster, fault):
    host, _ = await deploy_database(cluster, is_on_controller=True)
    for victim in cluster.hosts.values():
        getattr(victim, fault)()
    await trio.sleep(OUTAGE_S)

    for other in cluster.hosts.values():
        if other is not host:
            other.heal()
    await trio.sleep(50)
    host.heal()
    await trio.sleep(25)

    await assert_undisturbed(cluster)


@simulated
async def test_database_restarts_once_after_a_power_failure(cluster):
    host, _ = await deploy_database(cluster, is_on_controller=True)

    await suffer(cluster, "power_cut", host)

    assert [run.ended_unix_s is None for run in cluster.runs()] == [False, True]
    jobs = await send(cluster, "GET", "jobs")
    assert sorted(job["state"] for job in jobs) == ["cancelled", "running"]


@pytest.mark.parametrize(("home", "run_s"), [("n1", 80), ("n1", 130), ("n2", 130)])
@simulated
async def test_batch_task_runs_and_is_charged_once(cluster, home, run_s):
    await cluster.start([WITH_QUOTA] * 3, ha=True)
    body = SERVER | {"argv": ["sleep", str(run_s)], "cpu_milli": 1000, "constraints": ["node=n2"]}
    job = await send(cluster, "POST", "jobs", body, node=home)
    await trio.sleep(5)

    isolate(cluster, cluster.hosts["n2"])
    await trio.sleep(60)
    assert (await send(cluster, "GET", f"jobs/{job['id']}"))["state"] == "pending"
    cluster.hosts["n1"].crash()
    cluster.hosts["n1"].start()
    await trio.sleep(30)
    cluster.heal()
    await trio.sleep(60)

    assert len(cluster.runs()) == 1
    assert (await send(cluster, "GET", f"jobs/{job['id']}"))["state"] == "succeeded"
    (usage,) = await send(cluster, "GET", "usage")
    assert (usage["attempts"], round(usage["core_ms"] / 1000)) == (1, run_s)


@pytest.mark.parametrize(("home", "run_s"), [("n1", 70), ("n2", 110)])
@simulated
async def test_flexible_gang_on_one_node_continues(cluster, home, run_s):
    await cluster.start([WITH_QUOTA] * 3, ha=True)
    gang = {"nodes": 1, "nodes_max": 4, "tasks": 4, "per_task": {"cpu_milli": 100}}
    body = SERVER | {"argv": ["sleep", str(run_s)], "constraints": ["node=n2"], "gang": gang}
    job = await send(cluster, "POST", "jobs", body, node=home)
    await trio.sleep(5)

    await suffer(cluster, "isolate", cluster.hosts["n2"])

    assert len(cluster.runs()) == 1
    assert (await send(cluster, "GET", f"jobs/{job['id']}"))["state"] == "succeeded"


@simulated
async def test_returning_task_does_not_exceed_the_throttle_of_its_array(cluster):
    await cluster.start([WITH_QUOTA] * 3, ha=True)
    array = {"argv": ["sleep", "600"], "array": "0-1%1", "cpu_milli": 100, "constraints": ["node=n2"]}
    await send(cluster, "POST", "jobs", SERVER | array, node="n1")
    await trio.sleep(5)
    isolate(cluster, cluster.hosts["n2"])
    await trio.sleep(60)

    cluster.heal()
    await trio.sleep(60)

    assert len([run for run in cluster.runs() if run.ended_unix_s is None]) == 1
