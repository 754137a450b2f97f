"""The networks of this node: their settings and bridges, and the interfaces that containers get on them."""

import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from node.network.bridges import bridge_mtu, enable_forwarding, ensure_bridge, join_bridge, run_ip
from node.network.dns.names import DOMAIN
from node.network.dns.search_domains import search_domains
from node.network.hidden_addresses import hide_address
from node.network.host_networks import check_bridge, check_pool, host_routes
from node.network.interface import NetworkSpec
from node.network.pools import AddressRange
from node.network.records import Attachment, Interface
from node.network.services.service_addresses import POOL
from scheduler.model.spec.networking import MTU_MIN, SHARED, Networking
from scheduler.model.task import Allocation

DEFAULT_NETWORK = ""
"""The name of the network that every container joins."""


@dataclass(frozen=True, slots=True)
class NetworkSettings:
    """The operator's network settings.

    `networks` maps each network's name to its bridge and address range. The node's own network is under
    `DEFAULT_NETWORK`.
    """

    networks: Mapping[str, tuple[str, AddressRange]]
    cgroup_root: str
    published: range
    dynamic_ports: range
    classes: Mapping[str, str] = field(default_factory=dict)
    names: bool = True
    routed: bool = False
    blocked_ports: tuple[int, ...] = ()
    """The agents' ports, which containers may not reach on any node."""
    internal_port: int = 0
    """A port on the gateway addresses that all local containers may reach, or 0 for none."""
    services: str = POOL
    """The subnet of the services' virtual addresses."""
    proxy_uids: tuple[int, ...] = ()
    """The host accounts that may connect to all containers."""
    checks_accounts: bool = True
    """Whether the connections of the host's accounts are filtered from the start. It is false during an upgrade."""


class LocalNetworks:
    """The bridges and address ranges that the operator has configured."""

    def __init__(self, settings: NetworkSettings) -> None:
        self._settings = settings
        self._networks = settings.networks
        self._default_bridge, self._default_range = settings.networks[DEFAULT_NETWORK]

    def make_links(self) -> None:
        """Create missing bridges and addresses, and enable forwarding.

        Raises NetworkError on failure, or if the host uses a bridge or pool for something else.
        """
        _check_networks(self._networks)
        for bridge, range_ in self._networks.values():
            ensure_bridge(bridge, *range_.gateways)
            hide_address(bridge, range_.gateways[0])
        enable_forwarding(any(range_.network6 for _, range_ in self._networks.values()))
        # Programs on the host also connect to services, and not every host has a default route.
        run_ip("route", "replace", self._settings.services, "dev", self._default_bridge)

    def join_bridges(self, attachment: Attachment) -> None:
        """Connect a running container's interfaces to their bridges. Raises NetworkError on failure."""
        for interface in attachment.interfaces:
            bridge, _ = self._networks[interface.network]
            join_bridge(interface.host_end, bridge)

    def labels(self) -> dict[str, str]:
        """Return node labels for the network features that jobs can request."""
        features = ["hosts", "isolation", "local-ports", "mac", "mtu", "publish"]
        if self._default_range.network6:
            features.append("ipv6")
        if shutil.which("tc"):
            features.append("rates")
        if shutil.which("unshare") and shutil.which("nsenter"):
            features.append("shared")
        extra_networks = sorted(set(self._networks) - {DEFAULT_NETWORK})
        mtu = bridge_mtu(self._default_bridge)
        labels = {"network": ",".join(sorted(features)), "max.mtu": str(mtu)}
        if extra_networks:
            labels["networks"] = ",".join(extra_networks)
        if self._settings.classes:
            labels["classes"] = ",".join(sorted(self._settings.classes))
        return labels

    def spec(self, allocation: Allocation, attachment: Attachment, *, has_dns: bool) -> NetworkSpec:
        """Return the network that the runtime must give to an attached container."""
        requested = allocation.spec.networking
        first, *others = (self._interface_spec(interface, requested) for interface in attachment.interfaces)
        range_ = self._default_range
        nameserver = None
        search = None
        if has_dns:
            nameserver = range_.gateway
            search = search_domains((f"job-{allocation.id.job}.{DOMAIN}", DOMAIN))
        return replace(
            first,
            gateway=range_.gateway,
            gateway6=range_.gateway6 or None,
            rate_in=requested.rate_in,
            nameserver=nameserver,
            search=search,
            more=tuple(others),
            group=_group(attachment.name) if attachment.members else "",
        )

    def _interface_spec(self, interface: Interface, requested: Networking) -> NetworkSpec:
        bridge, range_ = self._networks[interface.network]
        if range_.network6 and interface.address6:
            address6 = f"{interface.address6}/{range_.network6.prefixlen}"
        else:
            address6 = None
        mtu = min(requested.mtu, bridge_mtu(bridge)) if requested.mtu else bridge_mtu(bridge)
        return NetworkSpec(
            bridge=bridge,
            address=f"{interface.address}/{range_.network.prefixlen}",
            mac=interface.mac,
            mtu=max(MTU_MIN, mtu),
            address6=address6,
        )


def _check_networks(networks: Mapping[str, tuple[str, AddressRange]]) -> None:
    """Reject bridges and pools that the host uses for something else."""
    routes = host_routes(every_table=True)
    for name, (bridge, range_) in networks.items():
        if name == DEFAULT_NETWORK:
            bridge_setting = "runtime.bridge"
            pool_settings = ("runtime.address_pool", "network.address_pool6")
        else:
            bridge_setting = f"network.networks.{name}"
            pool_settings = (bridge_setting, bridge_setting)
        check_bridge(bridge_setting, bridge, range_.gateways, may_have_ports=name != DEFAULT_NETWORK)
        for setting, address in zip(pool_settings, range_.gateways, strict=False):
            check_pool(setting, address, bridge, routes)


def _group(name: str) -> str:
    """Return the name for a shared network's records. It cannot collide with a container's name."""
    return f"{name}.net"


def link_owner_of(allocation: Allocation) -> str:
    """Return the name from which the names of a container's veth pairs are derived."""
    if allocation.spec.network == SHARED:
        return _group(str(allocation.id))
    return str(allocation.id)
