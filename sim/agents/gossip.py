"""Who is there and what they published, by the real gossip machines, for a trace that is played through agents.

A gossip machine lives beside every agent of `sim.agents.many_homes`, with the agents' own timing, codec and seals, on
the simulator's network: reports travel as far and as slowly as they do, and a host's loss is noticed when it is. It
costs some hundred events a node and virtual minute, which is what keeps this for hours of a cluster, not for years.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from scheduler.model.events import MemberUp
from sim.gossip.world import GossipWorld, SimNode, event_of
from sim.network import Link, Network

if TYPE_CHECKING:
    from sim.agents.machines import Host, Machines


class AgentGossip:
    """The gossip of some machines, which lose as many packets as messages."""

    def __init__(self, machines: Machines) -> None:
        links = machines.links
        self._machines = machines
        self._network = Network(machines.kernel, Link(links.latency_s / 5, links.latency_s, loss=links.loss))
        self._gossip = GossipWorld(machines.kernel, self._network, observer=self._observe)
        for name in machines.hosts:
            self._gossip.add(name)

    def introduce_all(self) -> None:
        """Let all know each other from the first moment on, as in a cluster that has run for a while."""
        nodes = list(self._gossip.nodes.values())
        alive_messages = [node.machine.alive_message for node in nodes]
        for node in nodes:
            node.perform(node.machine.adopt(self._machines.kernel.now, alive_messages))
        machines = self._machines
        for host in machines.hosts.values():
            for other in machines.hosts.values():
                if other is not host:
                    machines.post(host, MemberUp(other.name, other.number, other.boot_epoch))

    def started(self, host: Host) -> None:
        """An agent started; what it has published by then is published here."""
        node = self._gossip.nodes[host.name]
        self._network.set_host(node.address, up=True)
        node.boot((), known_peers=[other.address for other in self._gossip.nodes.values() if other is not node])
        for key, value in host.published.items():
            node.set_state(key, value)

    def stopped(self, host: Host) -> None:
        self._gossip.nodes[host.name].kill()

    def lost(self, host: Host) -> None:
        """A host is gone: it does not even refuse."""
        self._network.set_host(self._gossip.nodes[host.name].address, up=False)

    def published(self, host: Host, key: str, value: bytes, load: bool) -> None:
        node = self._gossip.nodes[host.name]
        if node.running:
            node.set_state(key, value, load)

    def _observe(self, node: SimNode, effect: object) -> None:
        machines = self._machines
        event = event_of(node, effect, lambda name: machines.hosts[name].number)
        if event is not None:
            machines.kernel.after(0.0, machines.post, machines.hosts[node.name], event)
