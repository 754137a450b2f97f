"""Real gossip for trace replays that run complete agents.

Each agent of `sim.agents.many_homes` gets a gossip state machine with the real timing, codec and encryption, on a
simulated network. Reports therefore propagate, and failures are detected, with realistic delays. This costs several
hundred events per node and virtual minute, so it is suitable for hours of cluster time but not for years.
"""

from scheduler.model.events import MemberUp
from sim.gossip.world import GossipWorld, SimNode, event_of
from sim.network import Link, Network
lazy from sim.agents.machines import Host, Machines


class AgentGossip:
    """Gossip for a set of simulated agents, with the same packet loss rate as their other messages."""

    def __init__(self, machines: Machines) -> None:
        links = machines.links
        self._machines = machines
        self._network = Network(machines.kernel, Link(links.latency_s / 5, links.latency_s, loss=links.loss))
        self._gossip = GossipWorld(machines.kernel, self._network, observer=self._observe)
        for name in machines.hosts:
            self._gossip.add(name)

    def introduce_all(self) -> None:
        """Introduce all nodes to each other, as in a cluster that has been running for some time."""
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
        """Boot a host's gossip, and publish the values that its agent has published so far."""
        node = self._gossip.nodes[host.name]
        self._network.set_host(node.address, up=True)
        node.boot((), known_peers=[other.address for other in self._gossip.nodes.values() if other is not node])
        for key, value in host.published.items():
            node.set_state(key, value)

    def stopped(self, host: Host) -> None:
        self._gossip.nodes[host.name].kill()

    def lost(self, host: Host) -> None:
        """Take a host off the network, so that it does not even refuse packets."""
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
