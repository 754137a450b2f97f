"""Helpers that run simulated gossip and read the members' states."""

from cluster import (
    Status,
)
from sim.gossip.world import GossipWorld


def states(world: GossipWorld, name: str) -> set[Status | None]:
    """Return the statuses that the other running nodes have for node `name`."""
    beliefs = [node.machine.member(name) for node in world.nodes.values() if node.running and node.name != name]
    return {None if member is None else member.state for member in beliefs}


def run(world: GossipWorld, seconds: float) -> None:
    world.kernel.run_until(world.kernel.now + seconds)
