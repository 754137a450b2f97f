"""Replicas and array tasks spread in the same way with and without a pending job."""

from collections import Counter

import pytest
import trio

from tests.simulation.cluster import IMAGE, HostSpec, simulate

RACKS = {"n1": "a", "n2": "a", "n3": "b"}
SMALL = {"argv": ["serve"], "image": IMAGE, "cpu_milli": 50, "memory_bytes": 16 << 20}


async def started_by(cluster, method, path, body):
    """Send a request, and count the containers that it starts on each node."""
    earlier = {run.name for run in cluster.runs()}
    response = await cluster.request("n2", method, path, user="ana", json=body)
    assert response.is_success, response.text
    await trio.sleep(4)
    return Counter(run.host for run in cluster.runs() if run.name not in earlier)


@pytest.mark.parametrize("has_backlog", [False, True])
def test_rules_count_the_tasks_that_are_being_placed(has_backlog):
    async def scenario(cluster):
        async def submit(**options):
            return await started_by(cluster, "POST", "/v1/jobs", SMALL | options)

        async def deploy(name, **options):
            return await started_by(cluster, "PUT", f"/v1/services/{name}", SMALL | options)

        await cluster.start([HostSpec(config={"node": {"labels": {"rack": rack}}}) for rack in RACKS.values()])
        await trio.sleep(5)
        assert len(await deploy("first", replicas=3)) == 3
        if has_backlog:
            assert not await submit(cpu_milli=4000)
        even = dict.fromkeys(RACKS, 2)
        assert await deploy("default", replicas=4) == {"n1": 1, "n2": 1, "n3": 2}
        assert await deploy("mandatory", replicas=6, placement={"spread": "node"}) == even
        assert await submit(array="1-6", placement={"prefer_spread": "node"}) == even
        assert await submit(array="1-6", placement={"spread": "node"}) == even
        assert len(await submit(array="1-3", name="x", placement={"prefer_apart": ["name:x"]})) == 3
        await deploy("pinned", replicas=2, constraints=["rack=b"])
        status = (await cluster.request("n1", "GET", "/v1/services/pinned", user="ana")).json()
        assert "all 2 instances run on n3" in status["warnings"][0]

    simulate(1, scenario)
