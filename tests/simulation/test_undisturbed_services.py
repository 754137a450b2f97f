"""Agent restarts and temporary faults of nodes neither stop nor duplicate the instances of a service."""

from unittest.mock import patch

import pytest
import trio

from node.network.services import udp_flows
from tests.simulation.cluster import IMAGE, HostSpec, simulated

WEB = "/v1/services/web"
HOST = HostSpec(config={"scheduler": {"lost_grace_s": 20.0}})
MODES = {"global": {"deploy": {"is_global": True}}, "replicated": {"replicas": 3}}


async def deploy(cluster, mode):
    await cluster.start([HOST] * 3, ha=True)
    body = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 50, **MODES[mode]}
    response = await cluster.request("n1", "PUT", WEB, user="ana", json=body)
    assert response.is_success, response.text
    await trio.sleep(20)


async def controller_and_other(cluster):
    service = (await cluster.request("n1", "GET", WEB, user="ana")).json()
    controller = cluster.hosts[service["keeper"]]
    other = next(host for host in cluster.hosts.values() if host is not controller)
    return controller, other


async def change_controller(cluster):
    """The next controller is not the instances' home, so it knows them only from their nodes' announcements."""
    first, _ = await controller_and_other(cluster)
    first.stop()
    await trio.sleep(25)
    first.start()
    await trio.sleep(10)
    second, _ = await controller_and_other(cluster)
    assert second is not first


async def assert_only_the_first_instances_run(cluster):
    jobs = (await cluster.request("n1", "GET", "/v1/jobs", user="ana")).json()
    assert [job["state"] for job in jobs] == ["running"] * 3
    assert sorted(run.host for run in cluster.runs()) == ["n1", "n2", "n3"]
    assert [run.ended_unix_s for run in cluster.runs()] == [None] * 3


@pytest.mark.parametrize(("is_home", "delay_s"), [(True, 3), (False, 12)])
@pytest.mark.parametrize("mode", MODES)
@simulated
async def test_agent_returns_later_than_the_controller(cluster, mode, is_home, delay_s):
    await deploy(cluster, mode)
    if not is_home:
        await change_controller(cluster)
    _, late = await controller_and_other(cluster)

    for host in cluster.hosts.values():
        host.stop()
    await trio.sleep(5)
    for host in cluster.hosts.values():
        if host is not late:
            host.start()
    await trio.sleep(delay_s)
    late.start()
    joined = len(cluster.logs)
    while not any("unknown -> alive" in str(line) for line in cluster.logs[joined:]):
        await trio.sleep(0.0001)
    cluster.network.delay_s = 0.7  # The agent is then alive well before its report and its instances are known.
    await trio.sleep(3)
    cluster.heal()
    await trio.sleep(30)

    await assert_only_the_first_instances_run(cluster)


@pytest.mark.parametrize("mode", MODES)
@simulated
async def test_disk_is_full_for_a_while(cluster, mode):
    await deploy(cluster, mode)
    controller, full = await controller_and_other(cluster)

    full.disk.is_full = True
    await trio.sleep(30)
    node = await cluster.request(controller.name, "GET", f"/v1/nodes/{full.name}")
    assert not node.json()["accepting"]
    full.heal()
    await trio.sleep(30)

    await assert_only_the_first_instances_run(cluster)


@pytest.mark.parametrize("fault", ["freeze", "isolate"])
@simulated
async def test_replacement_outlives_a_cancelled_instance_that_returns(cluster, fault):
    await deploy(cluster, "replicated")
    home, _ = await controller_and_other(cluster)
    await change_controller(cluster)
    controller, _ = await controller_and_other(cluster)
    (victim,) = (host for host in cluster.hosts.values() if host not in (home, controller))

    if fault == "freeze":
        victim.freeze()
    else:
        cluster.network.partition([victim.name], [home.name, controller.name])
    await trio.sleep(60)
    cluster.heal()
    # The controller receives the announcement before the instance's home can stop the instance.
    cluster.network.partition([victim.name], [home.name])
    await trio.sleep(8)
    cluster.heal()
    await trio.sleep(40)

    assert [run.host for run in cluster.runs() if run.ended_unix_s is not None] == [victim.name]
    assert len(cluster.runs()) == 4


@simulated
async def test_udp_flows_outlive_an_agent_but_not_its_host(cluster):
    await deploy(cluster, "replicated")
    moved = set()
    with (
        patch.object(udp_flows, "has_udp_flows", return_value=True),
        patch.object(udp_flows, "delete_udp_flows", moved.update),
        patch.object(udp_flows, "_responds", return_value=True) as responds,
    ):
        cluster.hosts["n3"].stop()
        await trio.sleep(20)
        assert not moved

        responds.return_value = False
        await trio.sleep(2)
        assert len(moved) == 1
