"""A wrong wall clock does not change the usage that a home node records."""

import pytest
import trio

from scheduler.home.meters import INTERVAL_S
from tests.simulation.cluster import HostSpec, simulate
from tests.simulation.support.batch_jobs import call, submit


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("error_s", [40 * 86_400, -7200])
def test_running_tasks_are_charged_for_the_time_that_has_passed(error_s, restarts):
    async def scenario(cluster):
        await cluster.start([HostSpec()] * 3)
        for node in ("n2", "n3"):
            await submit(cluster, "n3", "serve", constraints=[f"node={node}"])
        await trio.sleep(100)
        home = cluster.hosts["n3"]
        if restarts:
            home.crash()
            await trio.sleep(1)
            home.start()
        home.clock_error_s = error_s
        await trio.sleep(100)
        home.clock_error_s = 0.0
        await trio.sleep(150)
        rows = await call(cluster, "n1", "GET", "usage?by=job")
        remote_s, local_s = (row["run_ms"] / 1000 for row in rows)
        assert INTERVAL_S <= local_s <= 355
        assert 200 <= remote_s <= 355  # A restarted home cannot confirm the remote attempt, and replaces it.

    simulate(1, scenario)
