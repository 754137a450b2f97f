"""Run one test on the real part and on its substitute."""

import pytest
import trio

from node.agent.edges import INSTALLED
from tests.simulation.cluster import HostSpec, simulate
from tests.simulation.host import EDGES


@pytest.fixture(params=["real", "simulated"])
def check(request, tmp_path):
    """Return a function that runs `contract(edges, directory, address)` on this machine or on a simulated host."""

    def run_simulated(contract):
        async def scenario(cluster):
            host = cluster.add_host(HostSpec())
            host.crash()
            await host.kernel.call(contract, EDGES, host.disk.root, host.address)

        simulate(0, scenario)

    if request.param == "simulated":
        return run_simulated
    return lambda contract: trio.run(contract, INSTALLED, tmp_path, "127.0.0.1")
