"""The job history stays complete, or reports its gaps, while a home node is removed."""

import pytest
import trio

from tests.simulation.cluster import simulated
from tests.simulation.support.archives import HOST, QUICK, run_jobs
from tests.simulation.support.batch_jobs import after, call
from tests.simulation.support.persistent_data import ACCEPT_ALL

PATHS = ("jobs?whole=1", "usage?by=job", "nodes/n1/history")


async def check_list(cluster, path, jobs):
    """Return whether a list is complete. Fail if it lacks jobs without reporting their home node."""
    response = await cluster.request("n2", "GET", f"/v1/{path}")
    if response.status_code == 503 or "n1" in response.headers.get("x-fofoca-missing", ""):
        return False
    assert response.status_code == 200, response.text
    rows = response.json()["tasks"] if path.endswith("history") else response.json()
    assert sorted(row.get("job") or row["id"] for row in rows) == jobs, path
    return True


@pytest.mark.parametrize("wait_s", [9, 13])
@simulated
async def test_lists_are_complete_or_warn_during_a_removal(cluster, wait_s):
    await cluster.start([HOST] * 3, ha=True)
    jobs = await run_jobs(cluster, "n1")

    async def keep_checking(path):
        with trio.move_on_after(35):
            while True:
                await check_list(cluster, path, jobs)
                await trio.sleep(0.5)

    cluster.hosts["n1"].destroy()
    async with trio.open_nursery() as nursery:
        for path in PATHS:
            nursery.start_soon(keep_checking, path)
        await trio.sleep(wait_s)
        await call(cluster, "n2", "DELETE", "nodes/n1", user=None, headers=ACCEPT_ALL)
    for path in PATHS:
        assert await check_list(cluster, path, jobs), path

    dependent = {**QUICK, "queueing": after(jobs[0])}
    assert not (await call(cluster, "n2", "POST", "jobs", dependent, user="bob")).get("warnings")
    assert (await call(cluster, "n2", "POST", "jobs", dependent, user="eve"))["warnings"]
