"""A job whose placement rule depends on other tasks does not block the queue, and starts once the rule is met."""

import pytest
import trio

from tests.simulation.cluster import IMAGE, HostSpec, simulated


async def submit(cluster, **fields):
    body = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 100, **fields}
    response = await cluster.request("n2", "POST", "/v1/jobs", user="ana", json=body)
    assert response.is_success, response.text
    await trio.sleep(10)
    return response.json()["id"]


async def state_of(cluster, job):
    return (await cluster.request("n2", "GET", f"/v1/jobs/{job}")).json()["state"]


@pytest.mark.parametrize("policy", ["fcfs", "easy"])
@simulated
async def test_job_starts_near_tasks_that_are_submitted_later(cluster, policy):
    await cluster.start([HostSpec(config={"scheduler": {"queue_policy": policy}})] * 2)
    job = await submit(cluster, placement={"near": ["name:web"]})
    assert await state_of(cluster, job) == "pending"

    await submit(cluster, name="web")

    assert await state_of(cluster, job) == "running"
