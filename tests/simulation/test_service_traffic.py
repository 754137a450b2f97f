"""No routine operation makes a published port fail on any node, and a version is trusted only after it has run."""

from unittest.mock import patch

import pytest
import trio

from node.agent import dead_connections
from node.network.services import tcp_resets
from tests.simulation.cluster import IMAGE, HostSpec, simulated

WEB = "/v1/services/web"
PORT = 8088
MODES = pytest.mark.parametrize("mode", ["routed", "nat"])
REPORT_ONLY = {"command": ["false"], "interval_s": 1, "start_period_s": 1, "unhealthy": "report"}


async def start(cluster, mode):
    await cluster.start([HostSpec(config={"network": {"mode": mode}})] * 3)


async def call(cluster, method, path, body=None):
    response = await cluster.request("n1", method, path, user="ana", json=body)
    assert response.is_success, response.text
    return response.json()


async def deploy(cluster, command, wait_s=20, **fields):
    body = {"image": IMAGE, "argv": command.split(), "cpu_milli": 50, "constraints": ["node!=n3"]}
    await call(cluster, "PUT", WEB, body | {"networking": {"publish": [{"host_port": PORT, "port": 80}]}} | fields)
    await trio.sleep(wait_s)
    return await call(cluster, "GET", WEB)


def releases_behind(cluster, host):
    return {run and run.spec.argv[-1] for run in cluster.reachability.ports.destinations(cluster.hosts[host], PORT)}


def running_releases(cluster):
    return sorted(run.spec.argv[-1] for run in cluster.runs() if run.ended_unix_s is None)


@MODES
@simulated
async def test_paused_instance_receives_connections_only_if_no_other_is_ready(cluster, mode):
    await start(cluster, mode)
    first, second = (await deploy(cluster, "serve v1", replicas=2))["instances"]

    await call(cluster, "POST", f"/v1/jobs/{first['job']}/freeze")
    await trio.sleep(3)
    assert [run.job for run in cluster.reachability.ports.destinations(cluster.hosts["n3"], PORT)] == [second["job"]]
    await call(cluster, "POST", f"/v1/jobs/{second['job']}/freeze")
    await trio.sleep(3)

    assert not cluster.reachability.ports.failures


@MODES
@simulated
async def test_instances_that_fail_their_check_serve_until_a_replacement_is_ready(cluster, mode):
    await start(cluster, mode)
    await deploy(cluster, "serve v1", replicas=2, life={"health": REPORT_ONLY})

    await deploy(cluster, "unhealthy v2", life={"health": REPORT_ONLY | {"start_period_s": 600}})
    assert running_releases(cluster) == ["v1", "v1", "v2"]
    await deploy(cluster, "serve v3")

    assert running_releases(cluster) == ["v3", "v3"]
    assert not cluster.reachability.ports.failures


@pytest.mark.parametrize(("mode", "fault"), [("routed", "stop"), ("nat", "crash")])
@simulated
async def test_old_instances_serve_a_silent_node_until_it_returns(cluster, mode, fault):
    await start(cluster, mode)
    await deploy(cluster, "serve v1", replicas=2)
    getattr(cluster.hosts["n3"], fault)()
    await trio.sleep(25)

    await deploy(cluster, "serve v2")
    status = await deploy(cluster, "serve v3", wait_s=60)

    assert (status["state"], status["leaving"]) == ("healthy", 2)
    assert "n3" in status["doing"]
    assert running_releases(cluster) == ["v1", "v1", "v3", "v3"]
    assert [releases_behind(cluster, host) for host in cluster.hosts] == [{"v3"}, {"v3"}, {"v1"}]
    cluster.heal()
    await trio.sleep(25)
    assert running_releases(cluster) == ["v3", "v3"]
    assert not cluster.reachability.ports.failures


@simulated
async def test_update_that_must_stop_first_waits_for_a_silent_node(cluster):
    await start(cluster, "routed")
    await deploy(cluster, "serve v1", deploy={"stop_first": True})
    cluster.hosts["n3"].crash()
    await trio.sleep(25)

    status = await deploy(cluster, "serve v2", deploy={"stop_first": True})

    assert status["state"] == "updating"
    assert "agent of n3" in status["doing"]
    assert not cluster.reachability.ports.failures
    cluster.hosts["n3"].power_cut()
    await trio.sleep(40)
    assert running_releases(cluster) == ["v2"]


@MODES
@simulated
async def test_connections_are_reset_only_after_their_instance_is_gone(cluster, mode):
    await start(cluster, mode)
    await deploy(cluster, "serve v1", replicas=2)
    reset = set()
    with (
        patch.object(dead_connections, "translated_connections", return_value=["a connection"]),
        patch.object(tcp_resets, "reset_connections", reset.update),
        patch.object(tcp_resets, "responds", return_value=True) as responds,
    ):
        cluster.hosts["n2"].stop()
        await trio.sleep(40)
        assert not reset

        responds.return_value = False
        await trio.sleep(10)
        ((address, _),) = reset
        assert address == cluster.hosts["n2"].address or address.startswith(cluster.hosts["n2"].container_prefix)


@MODES
@simulated
async def test_connections_to_an_instance_without_a_replacement_survive_only_a_short_outage(cluster, mode):
    await start(cluster, mode)
    await deploy(cluster, "serve v1", constraints=["node=n2"])
    reset = []
    with (
        patch.object(dead_connections, "translated_connections", return_value=[]) as connections,
        patch.object(tcp_resets, "reset_connections", reset.extend),
        patch.object(tcp_resets, "responds", return_value=False) as responds,
    ):
        cluster.hosts["n2"].power_cut()
        await trio.sleep(dead_connections.LAST_RESORT_GRACE_S)
        assert not connections.called
        await trio.sleep(60)
        assert not responds.called

        connections.return_value = ["a connection"]
        await trio.sleep(60)

        assert len(reset) == 2, "n1 and n3 each reset their connections once"


@simulated
async def test_replaced_instance_without_connections_is_checked_only_once(cluster):
    await start(cluster, "routed")
    await deploy(cluster, "serve v1", replicas=2)
    with patch.object(dead_connections, "translated_connections", return_value=[]) as connections:
        cluster.hosts["n2"].power_cut()
        await trio.sleep(60)

    assert connections.call_count == 2, "n1 and n3 each list their connections once"
