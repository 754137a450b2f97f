"""A change of a service takes effect at most once, even if its controller's response is lost."""

from __future__ import annotations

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


async def lose_response(cluster, controller, node, method, path):
    async def reset_connections():
        await trio.sleep(0.2)
        cluster.network.reset_rate = 1.0
        await trio.sleep(4)
        cluster.heal()

    cluster.hosts[controller].disk.delay_s = 0.5
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reset_connections)
        response = await cluster.request(node, method, path, user="ana")
    await trio.sleep(30)
    return response


@simulated
async def test_rollback_goes_back_one_version(cluster):
    controller, node = await deploy_versions(cluster, 3)
    response = await lose_response(cluster, controller, node, "POST", f"{WEB}/rollback")
    assert (await cluster.request(node, "GET", WEB, user="ana")).json()["version"] == 2
    assert response.json()["code"] == "outcome-unknown"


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
