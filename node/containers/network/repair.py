"""Repairs a node's network when other programs damage it: reloading the host's firewall removes the agent's rules, and
a service manager that sets up links again removes addresses and routes that it does not know.

It checks every other second, which is cheap. If anything is missing, all of it is made anew, also for running
containers.
"""

from __future__ import annotations

import time
from ipaddress import ip_interface
from math import inf

import trio

from node.base import logs
from node.containers.network import docker
from node.containers.network.bridges import NetworkError, NetworkGone, is_up, not_forwarding
from node.containers.network.container_network import ContainerNetwork
from node.containers.network.host_networks import AGENTS_PROTOCOL
from node.containers.network.netlink import count_routes, has_address, table_number
from node.containers.network.peer_networks import PeerNetworks

LOOK_S = 2.0
AGAIN_S = 10.0
"""The pause after a failed repair."""
DOCKER_S = 5.0
"""How often Docker's rules are looked at, which takes some milliseconds."""
FOLLOW_AGAIN_S = 60.0
"""The pause between tries to set routes that the kernel refuses."""
KERNELS_PROTOCOL = 2
"""The protocol number of routes to neighbours."""
_INET, _BRIDGE = 1, 7
"""Families of tables, as linux/netfilter.h has them."""

log = logs.get("network")


def _missing(network: ContainerNetwork) -> str:
    """Return what is missing beside rules, "" if nothing is. Raises OSError."""
    for bridge, addresses in network.links.items():
        if not is_up(bridge):
            return f"bridge {bridge}"
        for address in addresses:
            if not has_address(bridge, ip_interface(address).ip):
                return f"{address} on {bridge}"
    return ", ".join(not_forwarding(any(":" in each for addresses in network.links.values() for each in addresses)))


def check(network: ContainerNetwork, since_s: float) -> None:
    """Raise NetworkGone if something is missing now, or was since a time on the monotonic clock. Raises OSError."""
    if lost := "its firewall rules" if 0 in _tables(network) else _missing(network):
        raise NetworkGone(f"This host's network is missing {lost}. The agent is restoring it.")
    if network.lacked_s >= since_s:
        raise NetworkGone("This host's network was rebuilt in the meantime.")


def _tables(network: ContainerNetwork) -> tuple[int, int]:
    return table_number(_BRIDGE, network.table), table_number(_INET, network.table)


class Upkeep:
    def __init__(self, network: ContainerNetwork, peer_networks: PeerNetworks) -> None:
        self._network = network
        self._peer_networks = peer_networks
        self._loaded = (network.loads, _tables(network))
        self._routes = (0, 0)
        self._followed_s = self._docker_s = -inf

    async def run(self) -> None:
        while True:
            await trio.sleep(LOOK_S)
            try:
                if lost := self._lost():
                    await self._restore(lost)
                self._follow_routes()
                await self._follow_docker()
            except (NetworkError, OSError) as error:
                log.error("cannot restore the container network", why=str(error))
                await trio.sleep(AGAIN_S)

    def _lost(self) -> str:
        """Return what is missing, "" if nothing is. Old rules that somebody saved and restored count as missing."""
        former, self._loaded = self._loaded, (self._network.loads, _tables(self._network))
        if 0 in self._loaded[1] or (former[0] == self._loaded[0] and former != self._loaded):
            return "its firewall rules"
        return _missing(self._network)

    async def _restore(self, lost: str) -> None:
        """Restore the rules first: they keep owners apart. Not in a thread, because containers come and go here."""
        log.warning("part of the container network is missing, restoring it", lacks=lost)
        self._network.lacked_s = time.monotonic()
        self._network.load_rules()
        await trio.to_thread.run_sync(self._network.join_links)
        self._peer_networks.follow_again()

    async def _follow_docker(self) -> None:
        if time.monotonic() > self._docker_s + DOCKER_S:
            self._docker_s = time.monotonic()
            if await trio.to_thread.run_sync(docker.let_through, [*self._network.links]):
                log.info("allowed container traffic in Docker's firewall", chain=docker.CHAIN)

    def _follow_routes(self) -> None:
        """Set routes again: a link that comes back may make some possible that were not before."""
        wanted = self._peer_networks.routes
        there = count_routes(AGENTS_PROTOCOL) if wanted else 0
        former, self._routes = self._routes, (there, count_routes(KERNELS_PROTOCOL) if there < wanted else 0)
        late = time.monotonic() > self._followed_s + FOLLOW_AGAIN_S
        if there < wanted and (self._routes != former or late):
            self._followed_s = time.monotonic()
            self._peer_networks.follow_again()
