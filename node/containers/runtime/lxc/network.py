"""Generate the LXC keys for a container's network interfaces, and the /etc files that depend on them."""

import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Interface
from pathlib import Path

from node.containers.runtime.lxc.paths import Line
from node.containers.runtime.spec import OWN_ADDRESS, ContainerSpec
from node.host.durable_file import closing_fd
from node.network.interface import NetworkSpec, host_end

DIRECTORY_MODE = 0o755
FILE_MODE = 0o644
MTAB = "mtab"
"""The link to /proc/mounts that Docker and Podman add to /etc if the image lacks it."""
STUB_OPTIONS = "options timeout:3 attempts:4"
"""Sets how long a DNS lookup of a peer waits: four times three seconds with glibc, and three seconds in total with
musl.
"""


def lines(
    network: NetworkSpec | None,
    cgroup: str,
    up: Path | None = None,
    shared_pid: int | None = None,
    *,
    host: bool = False,
) -> Iterator[Line]:
    """Yield the network keys.

    `up` is a script to run when the host end of eth0 exists, before the container starts. `shared_pid` is a process
    whose network and user namespaces the container shares. `host` selects the host's network.
    """
    if shared_pid is not None:
        yield "lxc.namespace.share.user", shared_pid
        yield "lxc.namespace.share.net", shared_pid
        return
    if host:
        yield "lxc.net.0.type", "none"  # use the host's network
        return
    if network is None:
        yield "lxc.net.0.type", "empty"
        yield "lxc.net.0.flags", "up"  # bring up loopback
        return
    for index, interface in enumerate((network, *network.more)):
        key = f"lxc.net.{index}"
        yield f"{key}.type", "veth"
        yield f"{key}.link", interface.bridge
        yield f"{key}.veth.pair", host_end(cgroup, index)
        yield f"{key}.flags", "up"
        yield f"{key}.name", f"eth{index}"
        yield f"{key}.ipv4.address", _with_broadcast(interface.address)
        optional = {
            "ipv4.gateway": interface.gateway,
            "ipv6.address": interface.address6,
            "ipv6.gateway": interface.gateway6,
            "hwaddr": interface.mac,
            "mtu": interface.mtu,
        }
        yield from ((f"{key}.{name}", value) for name, value in optional.items() if value is not None)
    if up is not None:
        yield "lxc.net.0.script.up", up


def _with_broadcast(address: str) -> str:
    """Append the broadcast address, which LXC 5.0 computes incorrectly if it is omitted."""
    return f"{address} {IPv4Interface(address).network.broadcast_address}"


def etc_files(spec: ContainerSpec) -> dict[str, str]:
    """Return the contents of the files that override the image's, by their name in /etc."""
    hostname = spec.hostname or spec.name.replace(".", "-")
    network = spec.network
    if network:
        addresses = [network.address]
        if network.address6 and not network.hides_address6:
            addresses.append(network.address6)
    else:
        addresses = ["127.0.1.1"]
    hosts = "".join(f"{address.partition('/')[0]} {hostname}\n" for address in addresses)
    gateway = network.gateway if network and network.gateway else "127.0.0.1"
    own_address, _, _ = addresses[0].partition("/")
    placeholders = {"": gateway, OWN_ADDRESS: own_address}
    hosts += "".join(f"{placeholders.get(address, address)} {name}\n" for name, address in spec.hosts)
    hosts_file = f"127.0.0.1 localhost\n::1 localhost ip6-localhost\n{hosts}"
    files = {"hosts": hosts_file, "hostname": f"{hostname}\n"}
    if network is not None and network.nameserver:
        search = f"search {network.search}\n" if network.search else ""
        files["resolv.conf"] = f"{search}nameserver {network.nameserver}\n{STUB_OPTIONS}\n"
    return files


def write_etc(delta: Path, spec: ContainerSpec, images: Sequence[Path] = ()) -> None:
    """Create the container's layer with its /etc files, which override the image's without needing a mount.

    Modes are set explicitly, because these directories are the container's / and /etc. Any existing files come from a
    reused layer that has no other changes (see directory_pool.py).
    """
    owner = spec.root_host_ids
    root_uid, _ = owner
    files = etc_files(spec)
    with suppress(FileNotFoundError):
        if delta.parent.stat().st_uid != root_uid:
            # The kernel empties the work directory as the container's owner. If that fails, it mounts the overlay
            # read-only.
            shutil.rmtree(delta.with_name("work"))
    for directory in (f"{delta.parent}", f"{delta}", f"{delta}/etc"):
        with suppress(FileExistsError):
            os.mkdir(directory)
        os.chmod(directory, DIRECTORY_MODE)
        os.chown(directory, *owner)
    if spec.volume_owner is not None:  # Local users must not reach a set-user-ID program of that host account.
        delta.parent.chmod(0o700)
    if any(os.path.lexists(f"{image}/etc/{MTAB}") for image in images):
        links = set()
    else:
        links = {MTAB}
    for name in set(os.listdir(f"{delta}/etc")) - files.keys() - links:
        os.unlink(f"{delta}/etc/{name}")
    for name in links:
        with suppress(FileExistsError):  # a reused layer already has the link
            os.symlink("/proc/mounts", f"{delta}/etc/{name}")
        os.lchown(f"{delta}/etc/{name}", *owner)
    for name, text in files.items():
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        with closing_fd(os.open(f"{delta}/etc/{name}", flags)) as file:
            content = text.encode()
            os.write(file, content)
            os.ftruncate(file, len(content))
            os.fchmod(file, FILE_MODE)
            os.fchown(file, *owner)
