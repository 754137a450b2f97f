"""Repair a node's network after other programs have modified it.

Reloading the host's firewall removes the agent's rules, and a service manager that reconfigures links removes addresses
and routes that it does not manage. A cheap check runs every two seconds. If anything is missing, the whole network is
rebuilt, including that of running containers.
"""

import time
from contextlib import closing
from ipaddress import ip_interface
from math import inf

import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.network import docker
from node.network.bridges import NetworkError, NetworkMissing, disabled_forwarding_sysctls, has_interface, is_up
from node.network.container_network import ContainerNetwork
from node.network.host_networks import AGENTS_PROTOCOL
from node.network.netlink import ChangeMonitor, count_routes, has_address, table_handle
from node.network.peer_networks import PeerNetworks
from node.network.set_elements import FAMILY_NUMBERS

CHECK_INTERVAL_S = 2.0
RETRY_S = 10.0
"""The delay after a failed repair."""
DOCKER_CHECK_INTERVAL_S = 5.0
"""The interval between checks of Docker's rules, which take a few milliseconds."""
ROUTE_RETRY_S = 60.0
"""The interval between attempts to install routes that the kernel rejected."""
KERNEL_PROTOCOL = 2
"""The protocol number of routes to directly connected networks."""

log = logs.get("network")


def _missing(network: ContainerNetwork) -> str:
    """Describe a missing bridge, address or forwarding setting, or return "". Raises OSError on failure."""
    for bridge, addresses in network.links.items():
        if not is_up(bridge):
            return f"bridge {bridge}"
        for address in addresses:
            if not has_address(bridge, ip_interface(address).ip):
                return f"{address} on {bridge}"
    has_ipv6 = any(":" in address for addresses in network.links.values() for address in addresses)
    return ", ".join(disabled_forwarding_sysctls(has_ipv6))


def check(network: ContainerNetwork, since_s: float) -> None:
    """Raise NetworkMissing if part of the network is missing now or has been since the monotonic time `since_s`.

    Raises OSError if the check fails.
    """
    missing = "its firewall rules" if 0 in _tables(network) else _missing(network)
    if missing:
        raise NetworkMissing(f"This host's network is missing {missing}. The agent is restoring it.")
    if network.last_missing_s >= since_s:
        raise NetworkMissing("This host's container network was rebuilt while the container was starting.")


def _tables(network: ContainerNetwork) -> tuple[int, int]:
    """Return the handles of the agent's two nftables tables. A missing table has the handle 0."""
    table = network.firewall.table
    return table_handle(FAMILY_NUMBERS["bridge"], table), table_handle(FAMILY_NUMBERS["inet"], table)


class NetworkRepairer:
    def __init__(self, network: ContainerNetwork, peer_networks: PeerNetworks) -> None:
        self._network = network
        self._peer_networks = peer_networks
        self._loaded = (network.firewall.load_count, _tables(network))
        self._was_missing = False
        self._routes = (0, 0)
        self._routes_synced_s = self._docker_s = -inf

    async def run(self) -> None:
        with closing(ChangeMonitor()) as monitor:
            while True:
                await aligned_sleep(CHECK_INTERVAL_S)
                try:
                    await self._repair(has_changed=monitor.has_changed())
                except (NetworkError, OSError) as error:
                    log.error("cannot restore the container network", why=str(error))
                    monitor.close()  # The next check must be a full one.
                    await trio.sleep(RETRY_S)

    async def _repair(self, *, has_changed: bool) -> None:
        """Check the firewall, and the other parts only if the kernel has reported a change or they were incomplete."""
        missing = self._find_missing(checks_links=has_changed or self._was_missing)
        self._was_missing = bool(missing)
        if missing:
            await self._restore(missing)
        installed_routes, _ = self._routes
        if has_changed or installed_routes < self._peer_networks.routes:
            self._check_routes()
        await self._check_docker()

    def _find_missing(self, *, checks_links: bool) -> str:
        """Describe the missing part of the network, or return "". Old rules restored by another program count as
        missing.
        """
        previous_load_count, previous_handles = self._loaded
        load_count = self._network.firewall.load_count
        handles = _tables(self._network)
        self._loaded = (load_count, handles)
        replaced_externally = load_count == previous_load_count and handles != previous_handles
        if 0 in handles or replaced_externally:
            return "its firewall rules"
        return _missing(self._network) if checks_links else ""

    async def _restore(self, missing: str) -> None:
        """Restore the rules first, because they isolate owners.

        The rules are loaded on the event loop, where containers are attached and detached, and not in a thread.
        """
        log.warning("part of the container network is missing, restoring it", lacks=missing)
        self._network.last_missing_s = time.monotonic()
        self._network.firewall.load_rules()
        await trio.to_thread.run_sync(self._network.restore_links)
        self._peer_networks.request_sync()

    async def _check_docker(self) -> None:
        if time.monotonic() > self._docker_s + DOCKER_CHECK_INTERVAL_S:
            self._docker_s = time.monotonic()
            if not has_interface(docker.LINK):
                return
            if await trio.to_thread.run_sync(docker.allow_bridges, [*self._network.links]):
                log.info("allowed container traffic in Docker's firewall", chain=docker.CHAIN)

    def _check_routes(self) -> None:
        """Retry missing routes. A link that comes back up may make previously rejected routes possible."""
        wanted = self._peer_networks.routes
        installed = count_routes(AGENTS_PROTOCOL) if wanted else 0
        connected = count_routes(KERNEL_PROTOCOL) if installed < wanted else 0
        previous = self._routes
        self._routes = (installed, connected)
        is_retry_due = time.monotonic() > self._routes_synced_s + ROUTE_RETRY_S
        if installed < wanted and (self._routes != previous or is_retry_due):
            self._routes_synced_s = time.monotonic()
            self._peer_networks.request_sync()
