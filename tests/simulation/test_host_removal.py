"""Operations that need a removed host, and hosts that start under its name."""

import pytest
import trio

from tests.simulation.cluster import IMAGE, HostSpec, simulate, simulated
from tests.simulation.support.persistent_data import ACCEPT_ALL, SERVER, WITH_QUOTA, operate, send


async def remove_n3(cluster):
    await trio.sleep(5)
    cluster.hosts["n3"].power_cut()
    await trio.sleep(30)
    assert (await cluster.request("n1", "DELETE", "/v1/nodes/n3", headers=ACCEPT_ALL)).is_success
    await trio.sleep(10)


async def show_n3(cluster):
    return (await cluster.request("n1", "GET", "/v1/nodes/n3")).json()


@simulated
async def test_new_host_does_not_inherit_the_cordon_of_a_removed_host(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    assert (await cluster.request("n1", "POST", "/v1/nodes/n3/cordon")).is_success
    await remove_n3(cluster)
    cluster.hosts["n3"].destroy()
    await cluster.add_host(HostSpec(), "n3").wait_ready()
    await trio.sleep(20)
    assert (await show_n3(cluster))["accepting"]


@pytest.mark.parametrize("ha", [False, True])
def test_host_returns_after_a_final_removal_only_with_a_new_id(ha):
    async def scenario(cluster):
        await cluster.start([HostSpec()] * 3, ha=ha)
        await cluster.request("n1", "PUT", "/v1/settings/safety/default", json={"final_removal": True})
        await remove_n3(cluster)
        host = cluster.hosts["n3"]
        host.start()
        with trio.fail_after(60):
            while not cluster.exits:
                await trio.sleep(0.5)
        host.crash()
        assert "was removed from the cluster" in str(cluster.exits[0].error)
        await trio.sleep(30)
        assert (await show_n3(cluster))["state"] == "left"
        (host.data_dir / "host-id").unlink()
        host.start()
        await trio.sleep(30)
        assert (await show_n3(cluster))["state"] == "alive"

    simulate(1, scenario)


@simulated
async def test_refused_host_does_not_interrupt_its_failover_agent(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    await cluster.request("n1", "PUT", "/v1/settings/safety/default", json={"final_removal": True})
    job = await cluster.request("n3", "POST", "/v1/jobs", json={"argv": ["sleep", "900"], "image": IMAGE})
    assert job.is_success, job.text
    await remove_n3(cluster)
    await trio.sleep(20)
    events = (await cluster.request("n1", "GET", "/v1/events")).json()
    assert events
    cluster.hosts["n3"].start()
    with trio.fail_after(60):
        while not cluster.exits:
            await trio.sleep(0.5)
    cluster.hosts["n3"].crash()
    assert "was removed from the cluster" in str(cluster.exits[0].error)
    await trio.sleep(20)
    later = (await cluster.request("n1", "GET", "/v1/events")).json()
    assert [event["text"] for event in later if event not in events] == []


@pytest.mark.parametrize(("path", "body"), [("containers/box/move", {"node": "n2"}), ("drains", {"nodes": ["n3"]})])
def test_operation_fails_once_its_host_is_removed(path, body):
    async def scenario(cluster):
        await cluster.start([WITH_QUOTA] * 3)
        await operate(cluster, "PUT", "containers/box", SERVER | {"constraints": ["node=n3"]})
        operation = await send(cluster, "POST", path, body, role="operator")
        cluster.hosts["n3"].power_cut()
        await remove_n3(cluster)
        await trio.sleep(30)
        operation = await send(cluster, "GET", f"operations/{operation['id']}")
        assert operation["state"] == "failed"
        assert "needs the host n3, which was removed" in str(operation)

    simulate(1, scenario)


@simulated
async def test_failover_agent_of_a_removed_host_waits_for_a_cancelled_task_to_exit(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    body = SERVER | {"argv": ["stubborn"], "stop_grace_s": 15, "constraints": ["node=n1"]}
    job = await send(cluster, "POST", "jobs", body, node="n3")
    await remove_n3(cluster)
    await send(cluster, "DELETE", f"jobs/{job['id']}")
    await trio.sleep(30)
    assert not cluster.hosts["n1"].containers
    assert any("failover finished" in line.message for line in cluster.logs)
    (task,) = (await send(cluster, "GET", f"jobs/{job['id']}"))["tasks"]
    assert task["result"]["exit_code"] == 137


@pytest.mark.parametrize("ha", [False, True])
def test_owner_can_stop_a_task_that_outlives_its_removed_home(ha):
    """The home fails before it has sent the stop request, and is removed before a failover agent starts."""

    async def scenario(cluster):
        await cluster.start([HostSpec()] * 3, ha=ha)
        job = await send(cluster, "POST", "jobs", SERVER | {"constraints": ["node=n1"]}, node="n3")
        await trio.sleep(10)
        await send(cluster, "DELETE", f"jobs/{job['id']}", node="n3")
        cluster.hosts["n3"].power_cut()
        with trio.fail_after(60):
            while not (await cluster.request("n1", "DELETE", "/v1/nodes/n3", headers=ACCEPT_ALL)).is_success:
                await trio.sleep(0.5)
        await trio.sleep(30)
        assert (await send(cluster, "GET", "nodes/n1", node="n2"))["orphans"] == {"n3": 1}
        assert (await cluster.request("n2", "DELETE", f"/v1/jobs/{job['id']}")).status_code == 409
        await send(cluster, "DELETE", f"nodes/n1/tasks/{job['id']}", node="n2")
        await trio.sleep(70)
        assert not cluster.hosts["n1"].containers
        assert not (await send(cluster, "GET", "nodes/n1", node="n2"))["orphans"]

    simulate(1, scenario)
