"""Whole agents start small jobs beside the capacity that is reserved for the head of the queue."""

import trio

from tests.simulation.cluster import IMAGE, HostSpec, simulated


async def submit(cluster, home, **options):
    response = await cluster.request(
        home, "POST", "/v1/jobs", json={"argv": ["sleep", "900"], "image": IMAGE, **options}
    )
    assert response.is_success, response.text
    await trio.sleep(5)
    return (await cluster.request(home, "GET", f"/v1/jobs/{response.json()['id']}")).json()["state"]


@simulated
async def test_small_job_without_a_time_limit_starts_on_a_reserved_node(cluster):
    await cluster.start([HostSpec(cpus=4)] * 2)
    await trio.sleep(5)
    assert [await submit(cluster, "n1", cpu_milli=2100) for _ in range(3)] == ["running", "running", "pending"]
    for node in ("n1", "n2"):
        assert await submit(cluster, "n2", cpu_milli=50, constraints=[f"node={node}"]) == "running"
