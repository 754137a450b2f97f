"""Set up the host side of the container network: bridges, MAC addresses and forwarding.

See `records.py` for address assignments, `rules.py` for the firewall, and `routes.py` for routes to containers on other
nodes.
"""

import hashlib
import os
import subprocess
from contextlib import suppress
from pathlib import Path

from node.host.durable_file import read_text_or_empty

INTERFACES = Path("/sys/class/net")
SYSCTL_NET = Path("/proc/sys/net")
IP_TIMEOUT_S = 10
MTU_DEFAULT = 1500
NEIGHBOUR_RETRY_MS = 50
"""The interval between ARP and neighbour discovery retries on a bridge. The kernel's default is one second."""
IFF_UP = 0x1
ADDRESS_WAS_SET = "3"
"""NET_ADDR_SET from the kernel's include/uapi/linux/netdevice.h."""
BRIDGE_ALIAS = "containers of Fofoca"
"""The interface alias that marks bridges created by an agent."""


class NetworkError(Exception):
    """A host network operation failed. The message names the bridge or pool and the reason."""


class PoolExhausted(NetworkError):
    """All addresses or ports of the requested kind are in use."""


class NetworkMissing(NetworkError):
    """Parts of the host network that containers need were removed externally. The agent restores them."""


class RulesRefused(NetworkError):
    """The kernel rejected the agent's own rules. This is not the fault of any job."""


def mac_address(name: str) -> str:
    """Derive a locally administered MAC address from a name. It is stable, so neighbour caches stay valid."""
    digest = hashlib.sha256(name.encode()).digest()
    return ":".join(f"{byte:02x}" for byte in (0x02, *digest[:5]))


def ensure_bridge(bridge: str, *addresses: str, mtu: int | None = None) -> bool:
    """Create the bridge if necessary, add missing addresses and bring it up. Return True if it was created.

    This call blocks for a few milliseconds. Raises NetworkError if it lacks permission or the name belongs to another
    kind of interface.
    """
    exists = (INTERFACES / bridge / "bridge").exists()
    if not exists and (INTERFACES / bridge).exists():
        raise NetworkError(
            f"Network interface {bridge} is not a bridge. Configure a different name for the container bridge."
        )
    if os.geteuid() != 0:
        if exists:
            return False
        raise NetworkError(f"Bridge {bridge} does not exist, and only root can create it.")
    if not exists:
        # If the bridge was deleted, running containers still have its former MAC address in their neighbour caches.
        run_ip("link", "add", bridge, "address", mac_address(" ".join((bridge, *addresses))), "type", "bridge")
    try:
        if not exists:
            run_ip("link", "set", bridge, "alias", BRIDGE_ALIAS)
        if any(":" in address for address in addresses):
            _enable_ipv6(bridge)
        for address in addresses:
            flags = ("nodad",) if ":" in address else ()
            run_ip("address", "replace", address, "dev", bridge, *flags)
        if not exists:  # an explicit MTU does not change with the ports
            run_ip("link", "set", bridge, "mtu", str(mtu or uplink_mtu()))
        run_ip("link", "set", bridge, "up")
        _pin_mac_address(bridge)
        _shorten_neighbour_retry(bridge)
    except NetworkError:
        if not exists:
            remove_interface(bridge)
        raise
    return not exists


def join_bridge(port: str, bridge: str) -> None:
    """Attach the host end of a container's interface to a bridge, if it exists and is unattached.

    Raises NetworkError.
    """
    if has_interface(port) and not (INTERFACES / port / "brport").exists():
        run_ip("link", "set", port, "master", bridge)


def enable_hairpin(port: str) -> None:
    """Enable hairpin mode, so that a container can reach itself through a translated address.

    With br_netfilter such packets stay on the bridge, which by default never sends a packet back out of its incoming
    port.
    """
    with suppress(OSError):  # the port was removed or does not exist yet
        (INTERFACES / port / "brport/hairpin_mode").write_text("1")


def is_agent_bridge(bridge: str) -> bool:
    """Return whether an agent created this bridge."""
    return read_text_or_empty(INTERFACES / bridge / "ifalias").strip() == BRIDGE_ALIAS


def _pin_mac_address(bridge: str) -> None:
    """Pin the bridge's MAC address to its current value.

    By default a bridge uses the lowest address of its ports, which can change whenever a container starts or stops.
    Neighbours would then send to the old address for up to 15 seconds.
    """
    if (INTERFACES / bridge / "addr_assign_type").read_text().strip() != ADDRESS_WAS_SET:
        run_ip("link", "set", bridge, "address", (INTERFACES / bridge / "address").read_text().strip())


def _enable_ipv6(bridge: str) -> None:
    """Enable IPv6 on the bridge, even if the host disables it for new links or a VPN has disabled it for all links."""
    path = SYSCTL_NET / "ipv6/conf" / bridge / "disable_ipv6"
    with suppress(OSError):  # adding the address then fails with the reason
        if path.read_text().strip() != "0":
            path.write_text("0")


def _shorten_neighbour_retry(bridge: str) -> None:
    """Shorten the retry interval for ARP and neighbour discovery.

    Otherwise a container that is contacted before its link is up stays unreachable for a second.
    """
    for family in ("ipv4", "ipv6"):
        path = SYSCTL_NET / family / "neigh" / bridge / "retrans_time_ms"
        with suppress(OSError):  # no IPv6, or /proc/sys is read-only: accept the delay
            path.write_text(str(NEIGHBOUR_RETRY_MS))


def bridge_mtu(bridge: str) -> int:
    return int(read_text_or_empty(INTERFACES / bridge / "mtu") or MTU_DEFAULT)


def uplink_mtu(routes: Path = Path("/proc/net/route")) -> int:
    """Return the MTU of the default route's interface. Larger packets may be dropped silently."""
    if not routes.exists():
        return MTU_DEFAULT
    default_routes = []
    for line in routes.read_text().splitlines()[1:]:
        interface, destination, _gateway, _flags, _references, _uses, metric, mask, *_ = line.split()
        if destination == mask == "00000000":
            default_routes.append((int(metric), interface))
    if not default_routes:
        return MTU_DEFAULT
    _, interface = min(default_routes)
    return bridge_mtu(interface)


def has_ipv6() -> bool:
    """Return whether the kernel supports IPv6 and has it enabled."""
    return read_text_or_empty(SYSCTL_NET / "ipv6/conf/all/disable_ipv6").strip() == "0"


def disabled_forwarding_sysctls(ipv6: bool) -> list[str]:
    """Return the forwarding sysctls that are disabled, as paths under net/."""
    names = ["ipv4/ip_forward"]
    if ipv6:
        names.append("ipv6/conf/all/forwarding")
    return [name for name in names if (SYSCTL_NET / name).read_text().strip() != "1"]


def enable_forwarding(ipv6: bool) -> None:
    """Enable forwarding between the bridges and the host's other interfaces. Raises NetworkError on failure."""
    try:
        for name in disabled_forwarding_sysctls(ipv6):
            if "ipv6" in name:
                _preserve_default_routes()
            (SYSCTL_NET / name).write_text("1")
    except OSError as error:
        raise NetworkError(f"Cannot enable IP forwarding, which containers need for network access: {error}.") from None


def _preserve_default_routes() -> None:
    """Preserve the host's IPv6 default routes, because enabling forwarding drops routes from router advertisements.

    Interfaces must then accept advertisements explicitly (accept_ra=2 in the kernel's ip-sysctl.rst). A bridge does so
    only if it already has such a route, because containers could advertise one on other bridges. Raises OSError on
    failure.
    """
    route_words = set(run_ip("-6", "route", "show", "default", "proto", "ra").split())
    for path in (SYSCTL_NET / "ipv6/conf").glob("*/accept_ra"):
        name = path.parent.name
        is_bridged = any((INTERFACES / name / entry).exists() for entry in ("bridge", "brport"))
        if name in ("all", "default", "lo") or path.read_text().strip() != "1":
            continue
        if not is_bridged or name in route_words:
            path.write_text("2")


def has_interface(name: str) -> bool:
    return os.path.exists(f"{INTERFACES}/{name}")


def is_up(name: str) -> bool:
    return bool(int(read_text_or_empty(INTERFACES / name / "flags") or "0", 16) & IFF_UP)


def remove_interface(name: str) -> None:
    """Remove a bridge that an agent created, or the host end of a veth pair that LXC left behind. Idempotent."""
    if has_interface(name):
        with suppress(NetworkError):
            run_ip("link", "delete", name)


def run_ip(*arguments: str, text: str = "") -> str:
    return run("ip", *arguments, text=text)


def run(*command: str, text: str = "") -> str:
    """Run a program and return its output. Raises NetworkError with its stderr if it fails."""
    try:
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=IP_TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NetworkError(f"{' '.join(command)}: {error}") from error
    if done.returncode != 0:
        raise NetworkError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")
    return done.stdout
