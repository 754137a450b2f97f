"""Cluster membership for fault simulations, using the agents' real gossip state machine, codec and encryption.

This module connects gossip to the scheduler on every simulated host, as node/driver/members.py does in a real agent.
Packet loss, delays, partitions and dead hosts affect gossip like all other traffic. It is slower to simulate than the
simplified model in this package.
"""

import msgspec

from cluster import GossipConfig, MemberChanged
from scheduler.model.events import MemberUp
from sim.faults.host import Host
from sim.faults.interfaces import WorldView
from sim.faults.members import FORGET_S
from sim.gossip.world import GossipWorld, SimNode, event_of


class GossipMembers:
    """Runs one gossip state machine per agent, which starts and stops with the agent."""

    def __init__(self, world: WorldView[Host]) -> None:
        self._world = world
        self._gossip = GossipWorld(
            world.kernel, world.network, GossipConfig(forget_after_s=FORGET_S), observer=self._observe
        )
        for name in world.hosts:
            self._gossip.add(name)

    def joined(self, host: Host) -> None:
        """Do nothing. With real gossip, a name always belongs to a single host."""

    def endpoint(self, name: str) -> tuple[str, int]:
        return self._gossip.nodes[name].address

    def started(self, host: Host) -> None:
        others = [node.address for name, node in self._gossip.nodes.items() if name != host.name]
        self._gossip.nodes[host.name].boot(others[:2], known_peers=others)

    def stopped(self, host: Host) -> None:
        """Stop an agent's gossip. The node leaves gracefully if `host.left` is set."""
        node = self._gossip.nodes[host.name]
        if node.running and host.left:
            node.call(node.machine.leave)
        if node.running:
            node.kill()

    def published(self, host: Host, key: str, value: bytes, load: bool) -> None:
        self._gossip.nodes[host.name].set_state(key, value, load)

    def accuse(self, accuser: str, accused: str) -> None:
        """Do nothing. False failure reports cannot be injected into real gossip."""

    def _observe(self, node: SimNode, effect: object) -> None:
        host = self._world.hosts[node.name]
        hosts = self._world.hosts
        event = event_of(node, effect, lambda name: hosts[name].number)
        if isinstance(event, MemberUp):
            event = msgspec.structs.replace(event, timelines=hosts[event.node].timelines())
        if event is not None:
            host.post(event)
        if isinstance(effect, MemberChanged) and event is not None:
            self._world.note(host.name, f"sees {effect.member.name} become {effect.new}: {effect.why}")
