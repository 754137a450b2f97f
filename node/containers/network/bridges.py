"""Sets up the host's side of the containers' network: bridges, hardware addresses, forwarding.

records.py knows who has which address, rules.py who may reach whom, and routes.py the way to the containers of other
nodes.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
from contextlib import suppress
from pathlib import Path

from node.base.host.durable_file import read_text_or_empty

INTERFACES = Path("/sys/class/net")
SYSCTL_NET = Path("/proc/sys/net")
IP_TIMEOUT_S = 10
MTU_DEFAULT = 1500
NEIGHBOUR_RETRY_MS = 50
"""The pause between questions for a hardware address on a bridge; the kernel's default is a second."""
IFF_UP = 0x1
ADDRESS_WAS_SET = "3"
"""NET_ADDR_SET of the kernel's include/uapi/linux/netdevice.h."""
BRIDGE_ALIAS = "containers of Fofoca"
"""The alias of bridges that an agent has made."""


class NetworkError(Exception):
    """The host's network cannot do what is asked: names the bridge or the pool, and the reason."""


class PoolExhausted(NetworkError):
    """What was asked for exists, but all of it is in use."""


class NetworkMissing(NetworkError):
    """Something has removed parts of the host's network that containers need. The agent puts them back."""


class RulesRefused(NetworkError):
    """The kernel refuses the agent's own rules, so no job is to blame."""


def mac_address(name: str) -> str:
    """A locally administered hardware address: the same for the same name, so that caches stay true."""
    digest = hashlib.sha256(name.encode()).digest()
    return ":".join(f"{byte:02x}" for byte in (0x02, *digest[:5]))


def ensure_bridge(bridge: str, *addresses: str, mtu: int | None = None) -> bool:
    """Makes the bridge where there is none, gives it the addresses it lacks, and has it up. True if it was made. Blocks
    for some milliseconds. Raises NetworkError where that isn't permitted, or the name belongs to something else."""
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
        run_ip("link", "add", bridge, "type", "bridge")
    try:
        if not exists:
            run_ip("link", "set", bridge, "alias", BRIDGE_ALIAS)
        if any(":" in address for address in addresses):
            _enable_ipv6(bridge)
        for address in addresses:
            run_ip("address", "replace", address, "dev", bridge, *(("nodad",) if ":" in address else ()))
        if not exists:  # set by hand it doesn't follow its ports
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
    """Put the host's end of a container's interface on its bridge, if it is there and on none. Raises NetworkError."""
    if has_interface(port) and not (INTERFACES / port / "brport").exists():
        run_ip("link", "set", port, "master", bridge)


def enable_hairpin(port: str) -> None:
    """Let a container reach itself by an address that leads to it: with br_netfilter such packets don't leave the
    bridge, which returns none otherwise."""
    with suppress(OSError):  # it is gone, or not there yet
        (INTERFACES / port / "brport/hairpin_mode").write_text("1")


def is_agent_bridge(bridge: str) -> bool:
    """Whether an agent made this bridge."""
    return read_text_or_empty(INTERFACES / bridge / "ifalias").strip() == BRIDGE_ALIAS


def _pin_mac_address(bridge: str) -> None:
    """Fix the bridge's hardware address at its present value.

    Until it is set, a bridge has the lowest address of its ports, so it may change with each container that comes or
    goes. Others would then send to the former address for up to a quarter of a minute.
    """
    if (INTERFACES / bridge / "addr_assign_type").read_text().strip() != ADDRESS_WAS_SET:
        run_ip("link", "set", bridge, "address", (INTERFACES / bridge / "address").read_text().strip())


def _enable_ipv6(bridge: str) -> None:
    """Have IPv6 on the bridge also where the host switches it off for new links, or a VPN did for all."""
    path = SYSCTL_NET / "ipv6/conf" / bridge / "disable_ipv6"
    with suppress(OSError):  # then the address is refused, which says why
        if path.read_text().strip() != "0":
            path.write_text("0")


def _shorten_neighbour_retry(bridge: str) -> None:
    """Have the kernel repeat questions for hardware addresses soon.

    Otherwise a container that is asked for before its link is up can't be reached for a second.
    """
    for family in ("ipv4", "ipv6"):
        path = SYSCTL_NET / family / "neigh" / bridge / "retrans_time_ms"
        with suppress(OSError):  # no IPv6, or /proc/sys can't be written: then that second is lost at times
            path.write_text(str(NEIGHBOUR_RETRY_MS))


def bridge_mtu(bridge: str) -> int:
    return int(read_text_or_empty(INTERFACES / bridge / "mtu") or MTU_DEFAULT)


def uplink_mtu(routes: Path = Path("/proc/net/route")) -> int:
    """Return the largest packet of the link that leads out of this host: a larger one may be lost without a word."""
    lines = [line.split() for line in routes.read_text().splitlines()[1:]] if routes.exists() else []
    defaults = [(int(words[6]), words[0]) for words in lines if words[1] == words[7] == "00000000"]
    return bridge_mtu(min(defaults)[1]) if defaults else MTU_DEFAULT


def has_ipv6() -> bool:
    """Whether the kernel has IPv6, and it is not switched off."""
    return read_text_or_empty(SYSCTL_NET / "ipv6/conf/all/disable_ipv6").strip() == "0"


def disabled_forwarding_sysctls(ipv6: bool) -> list[str]:
    """Return the settings, below net/, that keep the host from routing between its links."""
    names = ["ipv4/ip_forward", *(["ipv6/conf/all/forwarding"] if ipv6 else [])]
    return [name for name in names if (SYSCTL_NET / name).read_text().strip() != "1"]


def enable_forwarding(ipv6: bool) -> None:
    """Let the host route between bridges and its own links. Raises NetworkError."""
    try:
        for name in disabled_forwarding_sysctls(ipv6):
            if "ipv6" in name:
                _preserve_default_routes()
            (SYSCTL_NET / name).write_text("1")
    except OSError as error:
        raise NetworkError(f"Cannot enable IP forwarding, which containers need for network access: {error}.") from None


def _preserve_default_routes() -> None:
    """Keep the host's IPv6 default routes: a host that forwards drops those that routers advertise.

    Links have to accept them explicitly (accept_ra 2 in the kernel's ip-sysctl.rst). Of bridges only those that have
    such a route do: on others containers could advertise one. Raises OSError.
    """
    learned = set(run_ip("-6", "route", "show", "default", "proto", "ra").split())
    for path in (SYSCTL_NET / "ipv6/conf").glob("*/accept_ra"):
        name = path.parent.name
        inner = any((INTERFACES / name / each).exists() for each in ("bridge", "brport"))
        if name not in ("all", "default", "lo") and path.read_text().strip() == "1" and (not inner or name in learned):
            path.write_text("2")


def has_interface(name: str) -> bool:
    return os.path.exists(f"{INTERFACES}/{name}")


def is_up(name: str) -> bool:
    return bool(int(read_text_or_empty(INTERFACES / name / "flags") or "0", 16) & IFF_UP)


def remove_interface(name: str) -> None:
    """Remove a bridge that an agent made, or the host's end of a veth pair that LXC left. Idempotent."""
    if has_interface(name):
        with suppress(NetworkError):
            run_ip("link", "delete", name)


def run_ip(*arguments: str, text: str = "") -> str:
    return run("ip", *arguments, text=text)


def run(*command: str, text: str = "") -> str:
    """Return what a program prints; raises NetworkError with what it complains of."""
    try:
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=IP_TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NetworkError(f"{' '.join(command)}: {error}") from error
    if done.returncode != 0:
        raise NetworkError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")
    return done.stdout
