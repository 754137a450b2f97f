"""Compute the digest of a simulated run, to compare runs with the same seed."""

from tests.simulation.cluster import simulate
from tests.simulation.control_plane import ControlPlaneTest


def digest_of(seed):
    async def scenario(cluster):
        await ControlPlaneTest(cluster, 1).run()
        return cluster.trace_digest()

    return simulate(seed, scenario)
