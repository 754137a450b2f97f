"""Test a task's network options on a real node, and that no network state remains however tasks stop.

Containers have no raw sockets and BusyBox has no UDP client, so some checks run as the host's root in the container's
network namespace.
"""

import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine, eventually, files_below

pytestmark = [
    pytest.mark.slow,
    pytest.mark.lxc,
    pytest.mark.root,
    pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())),
]
SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "24M", "--constraint", "node=n1")
SLEEP = ("--", "sleep", "1000")
KILLED = 20
CANCELLED = 10
UDP_ECHO = """
import socket
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.bind(("0.0.0.0", 9))
while True:
    data, source = s.recvfrom(64); s.sendto(b"heard " + data, source)
"""
UDP_CLIENT = """
import socket, sys
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(1)
for _ in range(8):
    s.sendto(b"you", (sys.argv[1], int(sys.argv[2])))
    try: print(s.recv(64).decode()); break
    except OSError: pass
"""


class Host:
    """The only node of a lab, with helpers that run commands there as root."""

    def __init__(self, lab: CommandLine) -> None:
        self.lab = lab
        lab.ok("lab", "up", "--nodes", 1, timeout_s=60)
        file = Path("/run") / f"fofoca-lab-{lab.lab}" / "n1.toml"
        more = '[network]\nnetworks = { storage = "ffstore0 10.90.1.0/24" }\nclasses = { bulk = "1:20" }\n'
        file.write_text(file.read_text().replace("[network]\n", more, 1))
        self.restart()

    def restart(self) -> None:
        self.lab.ok("lab", "kill", "n1")
        self.lab.ok("lab", "start", "n1")
        eventually("the node is back", lambda: self.lab("nodes").code == 0)

    def start(self, *options: object, argv: tuple[str, ...] = SLEEP) -> tuple[int, dict[str, Any]]:
        """Submit a job, wait until it runs, and return its ID and task."""
        job = self.lab.submit(*SMALL, *options, *argv)

        def running() -> dict[str, Any] | None:
            task = self.lab.task(job)
            assert task["state"] in ("pending", "starting", "running"), task
            return task if task["state"] == "running" and task["addresses"] else None

        task: dict[str, Any] = eventually(f"job {job} runs", running)
        return job, task

    def pids(self, container: str) -> list[int]:
        """Return the PIDs of a container, starting with its init process."""
        for top in ("pids", ""):
            path = Path("/sys/fs/cgroup") / top / f"fofoca-lab-{self.lab.lab}" / "n1" / container
            groups = sorted(file for file in files_below(path) if file.name == "cgroup.procs")
            pids = [int(pid) for group in groups for pid in group.read_text().split()]
            if pids:
                return pids
        return []

    def within(self, job: int, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command as the host's root in the network namespace of a job's container."""
        return subprocess.run([*self.entering(job), *words], capture_output=True, text=True, timeout=20, check=False)

    def entering(self, job: int) -> list[str]:
        test_namespace = os.readlink("/proc/self/ns/net")
        host = os.stat(f"/run/netns/fofoca-{self.lab.lab}-n1").st_ino
        for pid in self.pids(f"{job}.0.1"):
            with suppress(OSError):
                namespace = os.readlink(f"/proc/{pid}/ns/net")
                if namespace not in (test_namespace, f"net:[{host}]"):
                    return ["nsenter", "-t", str(pid), "-n", "--"]
        raise AssertionError(f"no process of job {job} has a network of its own")

    def here(self, *words: str) -> str:
        """Run a command in the node's network namespace."""
        inside = ["ip", "netns", "exec", f"fofoca-{self.lab.lab}-n1", *words]
        return subprocess.run(inside, capture_output=True, text=True, timeout=20, check=True).stdout

    def records(self) -> list[Path]:
        return list((Path("/var/lib") / f"fofoca-lab-{self.lab.lab}" / "n1" / "network").glob("*.json"))


@pytest.fixture(scope="module")
def host(fofoca: CommandLine) -> Iterator[Host]:
    yield Host(fofoca)
    fofoca("lab", "down")


def interface(host: Host, job: int, name: str) -> dict[str, Any]:
    (interface,) = json.loads(host.within(job, "ip", "-j", "addr", "show", "dev", name).stdout)
    return dict(interface)


def test_mac_address_and_mtu_match_request(host: Host) -> None:
    job, task = host.start("--mac", "02:00:00:00:ab:01", "--mtu", "1300")
    eth0 = interface(host, job, "eth0")
    assert (eth0["address"], eth0["mtu"]) == ("02:00:00:00:ab:01", 1300)
    assert eth0["addr_info"][0]["local"] == task["addresses"][0]
    second = host.lab.submit(*SMALL, "--mac", "02:00:00:00:ab:01", "--attempts", "1", *SLEEP)
    eventually("the taken address is named", lambda: "02:00:00:00:ab:01" in host.lab.ok("job", second).out)
    host.lab.ok("cancel", job)


def test_named_network_adds_second_interface(host: Host) -> None:
    one, _ = host.start("--join-network", "storage")
    two, _ = host.start("--join-network", "storage")
    addresses = [interface(host, job, "eth1")["addr_info"][0]["local"] for job in (one, two)]
    assert all(address.startswith("10.90.1.") for address in addresses)
    assert len(set(addresses)) == 2
    assert host.within(one, "busybox", "ping", "-c1", "-W3", "-I", "eth1", addresses[1]).returncode == 0
    host.lab.ok("cancel", one, two)


def test_unknown_network_is_explained(host: Host) -> None:
    job = host.lab.submit(*SMALL, "--join-network", "nowhere", *SLEEP)
    eventually("the network is named", lambda: "nowhere" in host.lab.ok("job", job).out)
    host.lab.ok("cancel", job)


def test_task_traffic_has_its_class_at_uplink(host: Host) -> None:
    """The operator owns the uplink's queueing discipline.

    An nftables counter replaces it here, because not every kernel has one.
    """
    count = (
        "table inet ffcount { chain c { type filter hook postrouting priority 10;\n"
        "meta priority 1:20 counter\n meta priority != 1:20 ip saddr 10.77.0.0/16 counter\n }\n }"
    )
    host.here("nft", count)
    job, _ = host.start("--traffic-class", "bulk")
    host.within(job, "busybox", "ping", "-c3", "-i0.2", "-W1", "10.78.0.99")
    marked, others = re.findall(r"counter packets (\d+)", host.here("nft", "list", "table", "inet", "ffcount"))
    assert (int(marked), int(others)) == (3, 0)
    host.here("nft", "delete", "table", "inet", "ffcount")
    host.lab.ok("cancel", job)


def test_unknown_traffic_class_is_explained(host: Host) -> None:
    job = host.lab.submit(*SMALL, "--traffic-class", "gold", *SLEEP)
    eventually("the class is named", lambda: "gold" in host.lab.ok("job", job).out)
    host.lab.ok("cancel", job)


def test_published_udp_port_responds(host: Host) -> None:
    job, task = host.start("--publish", "9/udp")
    (port,) = task["ports"]
    assert port["protocol"] == "udp"
    server = subprocess.Popen([*host.entering(job), sys.executable, "-c", UDP_ECHO])
    try:
        reply = host.here(sys.executable, "-c", UDP_CLIENT, "10.78.0.1", str(port["host_port"]))
        assert reply == "heard you\n"
    finally:
        server.kill()
        server.wait()
    host.lab.ok("cancel", job)


def test_container_cannot_spoof_addresses(host: Host) -> None:
    """Packets leave a container only with its own addresses, even if it is able to forge others."""
    one, task = host.start()
    two, other = host.start()
    target = other["addresses"][0]
    eth0 = interface(host, one, "eth0")

    def reaches(*options: str) -> bool:
        ping = ("busybox", "ping", "-c2", "-i0.2", "-W1", *options, target)
        return host.within(one, *ping).returncode == 0

    assert reaches()
    free = task["addresses"][0].rpartition(".")[0] + ".250"
    host.within(one, "ip", "addr", "add", f"{free}/24", "dev", "eth0")
    assert not reaches("-I", free), "an address of nobody's"
    assert reaches("-I", task["addresses"][0])
    host.within(one, "ip", "link", "set", "eth0", "address", "02:00:00:00:00:66")
    host.within(one, "ip", "neigh", "flush", "dev", "eth0")
    assert not reaches(), "a hardware address of nobody's"
    host.within(one, "ip", "link", "set", "eth0", "address", eth0["address"])
    assert eventually("it is heard again under its own", reaches)
    host.within(one, "ip", "addr", "flush", "dev", "eth0")
    host.within(one, "ip", "addr", "add", f"{target}/24", "dev", "eth0")
    claim = ("busybox", "arping", "-A", "-c3", "-I", "eth0", target)
    host.within(one, *claim)
    neighbours = host.here("ip", "neigh", "show", target)
    assert eth0["address"] not in neighbours, "its neighbour's address was taken over"
    host.lab.ok("cancel", one, two)


def test_thirty_killed_or_cancelled_containers_leave_no_network_state(host: Host) -> None:
    """Some containers are cancelled, others lose their command or all their processes, and the agent is killed in
    between.
    """
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    eventually("others' are gone", lambda: not host.records())
    links = host.here("ip", "-o", "link").count(": ff")
    killed, cancelled = (_many(host, count) for count in (KILLED, CANCELLED))
    eventually("all run", lambda: len(host.records()) == KILLED + CANCELLED)
    eventually("and are known to", lambda: _states(host, killed) | _states(host, cancelled) == {"running"})
    addresses = [str(task["addresses"][0]) for job in (killed, cancelled) for task in host.lab.job(job)["tasks"]]
    assert len(set(addresses)) == KILLED + CANCELLED
    cancel_at, kill_agent_at = sorted(rng.sample(range(KILLED), 2))
    for number, index in enumerate(rng.sample(range(KILLED), KILLED)):
        if number == cancel_at:
            host.lab.ok("cancel", cancelled)
        if number == kill_agent_at:
            host.lab.ok("lab", "kill", "n1")
        _kill(host, f"{killed}.{index}.1", everything=rng.random() < 0.5)
        time.sleep(rng.random() * 0.02)
    host.lab.ok("lab", "start", "n1")

    def leftovers() -> list[str]:
        rules = host.here("nft", "list", "ruleset")
        traces = [address for address in addresses if f"{address} " in rules or f"{address}," in rules]
        traces += [path.name for path in host.records()]
        return traces + host.here("ip", "-o", "link").split(": ff")[links + 1 :]

    eventually("nothing is left", lambda: not leftovers())


def _many(host: Host, count: int) -> int:
    return host.lab.submit(*SMALL, "--attempts", "1", "--array", f"0-{count - 1}", "--publish", "80", *SLEEP)


def _states(host: Host, job: int) -> set[str]:
    return {task["state"] for task in host.lab.job(job)["tasks"]}


def _kill(host: Host, container: str, *, everything: bool) -> None:
    """Kill only the container's command, or also LXC's own processes if `everything` is true."""
    pids = host.pids(container)
    for pid in pids if everything else pids[-1:]:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
