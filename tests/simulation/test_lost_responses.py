"""A change of a service takes effect at most once, even if its controller's response is lost."""

import pytest
import trio

from tests.simulation.cluster import IMAGE, HostSpec, simulated

WEB = "/v1/services/web"


async def deploy_versions(cluster, count):
    """Return the service's controller and another node."""
    await cluster.start([HostSpec()] * 3)
    for number in range(count):
        body = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 50, "env": {"RELEASE": str(number)}}
        service = (await cluster.request("n1", "PUT", WEB, user="ana", json=body)).json()
        await trio.sleep(60)
    return service["keeper"], next(name for name in cluster.hosts if name != service["keeper"])


async def lose_response(cluster, controller, node, method, path, *, loses_controller=False):
    async def reset_connections():
        await trio.sleep(0.2)
        cluster.network.reset_rate = 1.0
        await trio.sleep(4)
        cluster.heal()
        if loses_controller:
            await trio.sleep(0.01)
            cluster.hosts[controller].crash()
            cluster.hosts[controller].start()

    cluster.hosts[controller].disk.delay_s = 0.5
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reset_connections)
        response = await cluster.request(node, method, path, user="ana")
    await trio.sleep(30)
    return response


@pytest.mark.parametrize("loses_controller", [False, True])
@pytest.mark.parametrize(("action", "version"), [("rollback", 2), ("restart", 4)])
@simulated
async def test_change_takes_effect_once_and_is_confirmed(cluster, action, version, loses_controller):
    controller, node = await deploy_versions(cluster, 3)
    path = f"{WEB}/{action}"
    response = await lose_response(cluster, controller, node, "POST", path, loses_controller=loses_controller)
    assert (await cluster.request(node, "GET", WEB, user="ana")).json()["version"] == version
    assert (response.status_code, response.json()["version"]) == (202, version)


@simulated
async def test_removal_that_took_effect_is_not_reported_as_refused(cluster):
    controller, node = await deploy_versions(cluster, 1)
    response = await lose_response(cluster, controller, node, "DELETE", WEB)
    assert (await cluster.request(node, "GET", WEB, user="ana")).status_code == 404
    assert response.json()["code"] == "outcome-unknown"


@simulated
async def test_rollback_waits_for_a_controller_that_accepts_no_connection(cluster):
    controller, node = await deploy_versions(cluster, 3)
    cluster.hosts[controller].crash()
    await trio.sleep(0.1)
    response = await cluster.request(node, "POST", f"{WEB}/rollback", user="ana")
    assert (response.status_code, response.json()["version"]) == (202, 2)
