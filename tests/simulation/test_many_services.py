"""The cost of one more service hardly depends on the number of services."""

import cProfile

import pytest
import trio

from tests.simulation.cluster import IMAGE, HostSpec, simulated


@pytest.mark.parametrize(("has_volume", "calls_max"), [(False, 15), (True, 90)])
@simulated
async def test_deployment_does_little_work_for_each_other_service(cluster, has_volume, calls_max):
    """A volume is compared with those of the other services."""
    await cluster.start([HostSpec()])

    async def deploy(numbers):
        for number in numbers:
            volumes = [{"name": f"data{number}", "target": "/data"}] if has_volume else []
            body = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 500_000, "files": {"volumes": volumes}}
            response = await cluster.request("n1", "PUT", f"/v1/services/web{number}", user="ana", json=body)
            assert response.is_success, response.text
            await trio.sleep(0.1)
        await trio.sleep(6)  # The deployments fail, because no node fits.

    async def calls(numbers):
        with cProfile.Profile() as profile:
            await deploy(numbers)
        names = ("difflib", "service", "separation", "workload_queries")
        own = (entry for entry in profile.getstats() if any(name in str(entry.code) for name in names))
        return sum(entry.callcount for entry in own) / len(numbers)

    await deploy(range(1))
    few = await calls(range(1, 4))
    await deploy(range(4, 31))
    assert await calls(range(31, 34)) - few < 30 * calls_max
