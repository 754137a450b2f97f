"""Let the containers of a gang share one network namespace.

A network namespace exists as long as it contains a process, so it needs no mount and no record beyond those of its
containers. While an agent has containers of a group, it runs a *holder* process in the namespace (`cat` reading from
one of the agent's pipes). The holder keeps the namespace alive before the first container starts, and gives LXC a pid
to join.

If the agent dies, the holder exits and the containers keep their network. The next agent starts a new holder in the
same namespace. The namespace and its interfaces disappear with the last process.

LXC mounts sysfs in each container, which the kernel allows only for the owner of the network namespace. The containers
therefore also share a user namespace, which has the id range that each of them would have had.
"""

import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

from node.containers.runtime.spec import ContainerSpec
from node.host.mounts.idmap import write_maps
from node.network import rates
from node.network.bridges import NetworkError, mac_address, remove_interface, run, run_ip
from node.network.interface import NetworkSpec, host_end, host_ends

TIMEOUT_S = 10.0
RETRY_S = 0.05
READY = b"here\n"
HOLDER_COMMAND = ("sh", "-c", "echo here; exec cat >/dev/null")


class SharedNetworks:
    """The shared networks of one agent's containers.

    All calls block, for tens of milliseconds if a namespace is created or removed. `cgroup_root` makes interface names
    unique to this agent. `first_process` returns the init pid of a running container.
    """

    def __init__(self, cgroup_root: str, first_process: Callable[[str], int | None]) -> None:
        self._cgroup_root = cgroup_root
        self._first_process = first_process
        self._members: dict[str, set[str]] = {}
        self._holders: dict[str, subprocess.Popen[bytes]] = {}
        self._lock = threading.Lock()

    def register(self, spec: ContainerSpec) -> None:
        """Register a container that a previous agent started."""
        if spec.network is not None and spec.network.group:
            with self._lock:
                self._members.setdefault(spec.network.group, set()).add(spec.name)

    def enter(self, spec: ContainerSpec) -> int | None:
        """Return the pid whose network and user namespaces the container must join, or None if it gets its own.

        Raises NetworkError on failure.
        """
        if spec.network is None or not spec.network.group:
            return None
        group = spec.network.group
        with self._lock:
            members = self._members.setdefault(group, set())
            members.add(spec.name)
            holder = self._holders.get(group)
            if holder is None or holder.poll() is not None:
                init_pids = (self._first_process(member) for member in members)
                running_pid = next(filter(None, init_pids), None)
                if running_pid is not None:
                    holder = _start_holder(running_pid)
                else:
                    holder = self._create_namespaces(spec, spec.network)
                self._holders[group] = holder
            return holder.pid

    def leave(self, name: str) -> None:
        """Unregister a container, and remove the network if it was the last of its group. This call is idempotent."""
        with self._lock:
            for group in [group for group, members in self._members.items() if name in members]:
                self._members[group].discard(name)
                if not self._members[group]:
                    self._remove_network(group)

    def _remove_network(self, group: str) -> None:
        del self._members[group]
        if group in self._holders:
            _close(self._holders.pop(group))
        for name in host_ends(f"{self._cgroup_root}/{group}"):
            remove_interface(name)

    def _create_namespaces(self, spec: ContainerSpec, network: NetworkSpec) -> subprocess.Popen[bytes]:
        """Create the namespaces and return their holder process, which runs as root inside them."""
        creator = _spawn_in_namespaces("unshare", "--user", "--net")
        try:
            write_maps(creator.pid, spec.ids)
            holder = _start_holder(creator.pid)
        except OSError as error:
            raise NetworkError(f"cannot create a user namespace for a shared network: {error}") from error
        finally:
            _close(creator)
        try:
            for index, interface in enumerate((network, *network.more)):
                name = host_end(f"{self._cgroup_root}/{network.group}", index)
                _connect(holder.pid, name, f"eth{index}", interface)
        except BaseException:
            _close(holder)
            raise
        return holder


def _connect(pid: int, name: str, inner_name: str, interface: NetworkSpec) -> None:
    """Create one veth pair as LXC would, and bring up loopback.

    The host end gets a MAC address above all others, because otherwise the bridge would adopt it as its own.
    """
    remove_interface(name)
    mtu = ("mtu", str(interface.mtu)) if interface.mtu else ()
    address = "fe" + mac_address(name)[2:]
    add_link = ("link", "add", name, "address", address, *mtu, "type", "veth", "peer", "name", inner_name, *mtu)
    _run_ip_with_retry(*add_link, "netns", str(pid))
    run_ip("link", "set", name, "master", interface.bridge, "up")
    if interface.rate_in:
        script = rates.script(shutil.which("tc") or "tc", name, interface.rate_in)
        run("sh", "-c", script)
    lines = "".join(f"{line}\n" for line in _ip_commands(inner_name, interface))
    run("nsenter", "--target", str(pid), "--net", "--", "ip", "-batch", "-", text=lines)


def _ip_commands(inner_name: str, interface: NetworkSpec) -> Iterable[str]:
    yield "link set lo up"
    if interface.mac:
        yield f"link set {inner_name} address {interface.mac}"
    yield f"link set {inner_name} up"
    yield f"address add {interface.address} broadcast + dev {inner_name}"
    if interface.address6:
        yield f"address add {interface.address6} dev {inner_name} nodad"
    if interface.gateway:
        yield f"route add default via {interface.gateway} dev {inner_name}"
    if interface.gateway6:
        yield f"route add ::/0 via {interface.gateway6} dev {inner_name}"


def _run_ip_with_retry(*arguments: str) -> None:
    """Run `ip`, retrying while the name is taken. The kernel removes a dead namespace's interfaces with a delay."""
    deadline = time.monotonic() + TIMEOUT_S / 4
    while True:
        try:
            run_ip(*arguments)
            break
        except NetworkError as error:
            if "File exists" not in str(error) or time.monotonic() > deadline:
                raise
            time.sleep(RETRY_S)


def _start_holder(pid: int) -> subprocess.Popen[bytes]:
    return _spawn_in_namespaces("nsenter", "--target", str(pid), "--user", "--net")


def _spawn_in_namespaces(*prefix: str) -> subprocess.Popen[bytes]:
    """Start a process in other namespaces. It runs until its stdin is closed or the agent exits."""
    command = [*prefix, "--", *HOLDER_COMMAND]
    pipe = subprocess.PIPE
    try:
        process = subprocess.Popen(
            command,
            stdin=pipe,
            stdout=pipe,
            stderr=subprocess.STDOUT,
            cwd="/",  # the shell fails if the agent's directory was deleted
            start_new_session=True,
        )
    except OSError as error:
        raise NetworkError(f"{prefix[0]}: {error}") from error
    assert process.stdout is not None
    with process.stdout:
        output = process.stdout.readline()
    if output != READY:
        _close(process)
        raise NetworkError(f"{' '.join(prefix)}: {output.decode(errors='replace').strip() or 'exited'}")
    return process


def _close(process: subprocess.Popen[bytes]) -> None:
    if process.stdin is not None:
        process.stdin.close()
    process.kill()
    with suppress(subprocess.TimeoutExpired):
        process.wait(TIMEOUT_S)
