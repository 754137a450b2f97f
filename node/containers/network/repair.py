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
from node.containers.network.bridges import NetworkError, NetworkMissing, disabled_forwarding_sysctls, is_up
from node.containers.network.container_network import ContainerNetwork
from node.containers.network.host_networks import AGENTS_PROTOCOL
from node.containers.network.netlink import count_routes, has_address, table_handle
from node.containers.network.peer_networks import PeerNetworks

CHECK_INTERVAL_S = 2.0
RETRY_S = 10.0
"""The pause after a failed repair."""
DOCKER_CHECK_INTERVAL_S = 5.0
"""How often Docker's rules are looked at, which takes some milliseconds."""
ROUTE_RETRY_S = 60.0
"""The pause between tries to set routes that the kernel refuses."""
KERNEL_PROTOCOL = 2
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
    return ", ".join(
        disabled_forwarding_sysctls(any(":" in each for addresses in network.links.values() for each in addresses))
    )


def check(network: ContainerNetwork, since_s: float) -> None:
    """Raise NetworkGone if something is missing now, or was since a time on the monotonic clock. Raises OSError."""
    if missing := "its firewall rules" if 0 in _tables(network) else _missing(network):
        raise NetworkMissing(f"This host's network is missing {missing}. The agent is restoring it.")
    if network.last_missing_s >= since_s:
        raise NetworkMissing("This host's network was rebuilt in the meantime.")


def _tables(network: ContainerNetwork) -> tuple[int, int]:
    return table_handle(_BRIDGE, network.table), table_handle(_INET, network.table)


class NetworkRepairer:
    def __init__(self, network: ContainerNetwork, peer_networks: PeerNetworks) -> None:
        self._network = network
        self._peer_networks = peer_networks
        self._loaded = (network.load_count, _tables(network))
        self._routes = (0, 0)
        self._routes_synced_s = self._docker_s = -inf

    async def run(self) -> None:
        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            try:
                if missing := self._find_missing():
                    await self._restore(missing)
                self._check_routes()
                await self._check_docker()
            except (NetworkError, OSError) as error:
                log.error("cannot restore the container network", why=str(error))
                await trio.sleep(RETRY_S)

    def _find_missing(self) -> str:
        """Return what is missing, "" if nothing is. Old rules that somebody saved and restored count as missing."""
        previous, self._loaded = self._loaded, (self._network.load_count, _tables(self._network))
        if 0 in self._loaded[1] or (previous[0] == self._loaded[0] and previous != self._loaded):
            return "its firewall rules"
        return _missing(self._network)

    async def _restore(self, missing: str) -> None:
        """Restore the rules first: they keep owners apart. Not in a thread, because containers come and go here."""
        log.warning("part of the container network is missing, restoring it", lacks=missing)
        self._network.last_missing_s = time.monotonic()
        self._network.load_rules()
        await trio.to_thread.run_sync(self._network.restore_links)
        self._peer_networks.request_sync()

    async def _check_docker(self) -> None:
        if time.monotonic() > self._docker_s + DOCKER_CHECK_INTERVAL_S:
            self._docker_s = time.monotonic()
            if await trio.to_thread.run_sync(docker.allow_bridges, [*self._network.links]):
                log.info("allowed container traffic in Docker's firewall", chain=docker.CHAIN)

    def _check_routes(self) -> None:
        """Set routes again: a link that comes back may make some possible that were not before."""
        wanted = self._peer_networks.routes
        installed = count_routes(AGENTS_PROTOCOL) if wanted else 0
        previous, self._routes = self._routes, (installed, count_routes(KERNEL_PROTOCOL) if installed < wanted else 0)
        late = time.monotonic() > self._routes_synced_s + ROUTE_RETRY_S
        if installed < wanted and (self._routes != previous or late):
            self._routes_synced_s = time.monotonic()
            self._peer_networks.request_sync()
