"""Test common host setups with firewalls, DNS servers and network links. The table in docs/operations/install.md has
a row for
each.

Each setup is created on the first node of one lab, with the real program or with the exact rules that it loads. Tasks
must then have full connectivity, either at once or after the commands that `fofoca node check` suggests.
"""

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from fofoca_cli.support.connect import IN_LAB
from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import FOFOCA, CommandLine, eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.lxc,
    pytest.mark.root,
    pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())),
]
SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "24M", "--constraint", "node=n1")
SERVE = "mkdir /tmp/www; echo page >/tmp/www/index.html; exec httpd -f -p 80 -h /tmp/www"
OUTSIDE, OTHER = "10.78.0.200", "10.78.0.201"
"""Addresses that belong to no node."""
PRIVATE_ETC = """
mkdir -p /run/own && mount -t tmpfs own /run/own && mkdir /run/own/etc /run/own/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/own/etc,workdir=/run/own/work own /etc
"""
"""Gives the node a private /etc, so that changes by firewalls and network managers affect only this node."""
CONNECTIVITY_PROBE = f"""
(timeout 1 nslookup job-$1.fofoca >/dev/null 2>&1 && echo names) &
(timeout 1 nc {OUTSIDE} 9 2>&1 </dev/null | grep -q refused && echo elsewhere) &
(timeout 1 wget -qO- http://$2 >/dev/null && echo neighbours) &
wait
"""
EVERYTHING = {"names", "elsewhere", "neighbours", "visitors", "nodes", "forwarded"}


class Host:
    """The first node of a lab, with two tasks. The first task has a published port."""

    def __init__(self, lab: CommandLine) -> None:
        self.lab = lab
        lab.ok("lab", "up", "--nodes", 2, timeout_s=60)
        record = json.loads((Path("/run") / f"fofoca-lab-{lab.lab}" / "lab.json").read_text())["nodes"][0]
        self._enter = ["nsenter", "-t", str(record["keeper_pid"]), "-m", "-n", "-p", "-u", "--"]
        self.run_as_root(PRIVATE_ETC)
        for address in (OUTSIDE, OTHER):
            self.run_in_namespace("fab", "ip", "address", "add", f"{address}/24", "dev", "fab0")
        self.job = lab.submit(*SMALL, "--publish", "8088:80", "--", "sh", "-c", SERVE)
        neighbour = lab.submit(*SMALL, "--", "sh", "-c", SERVE)
        remote = (*SMALL[:-1], "node=n2", "--publish", "8089:80")
        lab.ok("service", "deploy", "remote", *remote, "--", "sh", "-c", SERVE)
        eventually("both run", lambda: all(lab.task(job)["addresses"] for job in (self.job, neighbour)))
        self.address, self.neighbour = (lab.task(job)["addresses"][0] for job in (self.job, neighbour))

    def run_as_root(self, line: str) -> str:
        """Run a shell command as root on this node and return its output."""
        environment = {**self.lab.full_environment(), IN_LAB: "n1"}
        done = subprocess.run(
            [*self._enter, "sh", "-ec", line], env=environment, capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, (line, done.stdout, done.stderr)
        return done.stdout

    def run_in_namespace(self, name: str, *words: str) -> str:
        """Run a command in another network namespace of the lab and return its output."""
        inside = ["ip", "netns", "exec", f"fofoca-{self.lab.lab}-{name}", *words]
        return subprocess.run(inside, capture_output=True, text=True, timeout=20, check=False).stdout

    def inside(self, line: str, *words: object) -> str:
        return self.lab("exec", self.job, "--", "sh", "-c", line, "sh", *words).out

    def connectivity(self) -> set[str]:
        """Return the kinds of connectivity that currently work for the first task."""
        working = self.inside(CONNECTIVITY_PROBE, self.job, self.neighbour).split()
        for name, address in (("visitors", "10.78.0.1:8088"), ("nodes", self.address)):
            if self.run_in_namespace("n2", "curl", "-sm", "1", f"http://{address}") == "page\n":
                working.append(name)
        if self.run_in_namespace("fab", "curl", "-sm", "1", "http://10.78.0.1:8089") == "page\n":
            working.append("forwarded")
        return set(working)

    def wait_for_full_connectivity(self) -> None:
        eventually("all is reached", lambda: self.connectivity() == EVERYTHING)

    def firewall_fixes(self) -> dict[str, str]:
        """Return the firewall problems that `fofoca node check` reports, each with its suggested command."""
        findings = json.loads(self.run_as_root(f"{FOFOCA} node check --json || true"))
        return {
            finding["name"]: finding["fix"]
            for finding in findings
            if "firewall" in finding["name"] and finding["severity"] != "ok"
        }


@pytest.fixture(scope="module")
def host(fofoca: CommandLine) -> Iterator[Host]:
    yield Host(fofoca)
    fofoca("lab", "down")


class Firewall(NamedTuple):
    """A firewall setup. `blocks` lists the kinds of connectivity that fail until the suggested commands are run."""

    program: str
    enable: str
    disable: str
    blocks: frozenset[str]


FIREWALLS = {
    "ufw": Firewall("ufw", "ufw --force enable", "ufw --force disable", frozenset(EVERYTHING)),
    "firewalld": Firewall(
        "firewalld",
        """
        mkdir -p /run/own/dbus /run/dbus && mount --bind /run/own/dbus /run/dbus
        dbus-daemon --system --fork --nopidfile --print-pid >/run/own/dbus.pid
        setsid firewalld --nofork --nopid >/dev/null 2>&1 & echo $! >/run/own/firewalld.pid
        until firewall-cmd --state >/dev/null 2>&1; do sleep 0.05; done
        """,
        "kill $(cat /run/own/firewalld.pid) $(cat /run/own/dbus.pid); nft flush ruleset",
        frozenset(EVERYTHING - {"visitors", "forwarded"}),
    ),
    "nftables.conf": Firewall(
        "nft",
        "nft 'table inet own { chain in { type filter hook input priority 0; ct state established accept; drop; }; "
        "chain on { type filter hook forward priority 0; policy drop; ct state established accept; }; }'",
        "nft delete table inet own",
        frozenset(EVERYTHING),
    ),
}


@pytest.mark.parametrize("name", FIREWALLS)
def test_firewall_allows_tasks_after_fixes_suggested_by_node_check(host: Host, name: str) -> None:
    firewall = FIREWALLS[name]
    if shutil.which(firewall.program, path="/usr/sbin:/usr/bin") is None:
        pytest.skip(f"{firewall.program} is not installed; tools/prepare-host gets it")
    host.run_as_root(firewall.enable)
    try:
        assert not host.connectivity() & firewall.blocks
        lines = host.firewall_fixes()
        assert [*lines] == ["firewall, input", "firewall, forward", "firewall, nodes"]
        for line in dict.fromkeys(lines.values()):
            host.run_as_root(line)
        host.wait_for_full_connectivity()
        assert host.firewall_fixes() == {}
    finally:
        host.run_as_root(firewall.disable)


DOCKER_RULES = """*filter
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:DOCKER-ISOLATION-STAGE-1 - [0:0]
:DOCKER-ISOLATION-STAGE-2 - [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-ISOLATION-STAGE-1
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
-A FORWARD -i docker0 -o docker0 -j ACCEPT
-A DOCKER-ISOLATION-STAGE-1 -i docker0 ! -o docker0 -j DOCKER-ISOLATION-STAGE-2
-A DOCKER-ISOLATION-STAGE-1 -j RETURN
-A DOCKER-ISOLATION-STAGE-2 -o docker0 -j DROP
-A DOCKER-ISOLATION-STAGE-2 -j RETURN
-A DOCKER-USER -j RETURN
COMMIT
"""
"""The output of iptables-save next to a freshly started Docker 20.10."""
LIBVIRT_RULES = """*filter
:LIBVIRT_FWI - [0:0]
:LIBVIRT_FWO - [0:0]
:LIBVIRT_FWX - [0:0]
:LIBVIRT_INP - [0:0]
-A INPUT -j LIBVIRT_INP
-A FORWARD -j LIBVIRT_FWX
-A FORWARD -j LIBVIRT_FWI
-A FORWARD -j LIBVIRT_FWO
-A LIBVIRT_FWI -d 192.168.122.0/24 -o virbr0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A LIBVIRT_FWI -o virbr0 -j REJECT --reject-with icmp-port-unreachable
-A LIBVIRT_FWO -s 192.168.122.0/24 -i virbr0 -j ACCEPT
-A LIBVIRT_FWO -i virbr0 -j REJECT --reject-with icmp-port-unreachable
-A LIBVIRT_FWX -i virbr0 -o virbr0 -j ACCEPT
-A LIBVIRT_INP -i virbr0 -p udp -m udp --dport 53 -j ACCEPT
-A LIBVIRT_INP -i virbr0 -p tcp -m tcp --dport 53 -j ACCEPT
-A LIBVIRT_INP -i virbr0 -p udp -m udp --dport 67 -j ACCEPT
-A LIBVIRT_INP -i virbr0 -p tcp -m tcp --dport 67 -j ACCEPT
COMMIT
"""
"""The output of iptables-save next to libvirt 9.0 with its default network."""
FAKE_DOCKER_CONTAINER = """
ip link add docker0 type bridge; ip address add 172.17.0.1/16 dev docker0; ip link set docker0 up
ip netns add inner; ip link add dk0 type veth peer name eth0 netns inner; ip link set dk0 master docker0 up
ip -n inner address add 172.17.0.2/16 dev eth0; ip -n inner link set eth0 up
ip -n inner route add default via 172.17.0.1
"""


def test_docker_and_libvirt_rules_allow_tasks_but_shield_docker_containers(
    host: Host,
) -> None:
    if shutil.which("iptables-restore", path="/usr/sbin") is None:
        pytest.skip("no iptables; tools/prepare-host gets it")
    probe = "timeout 1 nc 172.17.0.2 9 2>&1 </dev/null | grep refused"
    host.run_as_root(FAKE_DOCKER_CONTAINER)
    try:
        eventually("its container is there", lambda: "refused" in host.inside(probe))
        for rules in (LIBVIRT_RULES, DOCKER_RULES):
            host.run_as_root(f"iptables-restore --noflush <<'END'\n{rules}END\n")
        host.wait_for_full_connectivity()
        assert host.inside(probe) == ""
        assert host.firewall_fixes() == {}
    finally:
        host.run_as_root("nft flush ruleset; ip link delete docker0; ip netns delete inner")


def test_dns_works_next_to_server_bound_to_port_53_on_all_addresses(host: Host) -> None:
    host.lab.ok("lab", "kill", "n1")
    host.run_as_root(f"rm /var/lib/fofoca-lab-{host.lab.lab}/n1/dns/names")
    eventually("the standby has released the port", lambda: not host.run_as_root("ss -Hlntu sport = :53").strip())
    host.run_as_root("dnsmasq -C /dev/null --no-hosts --pid-file=/run/own/dnsmasq.pid")
    host.lab.ok("lab", "start", "n1")
    host.wait_for_full_connectivity()
    assert "udp dport 53 " not in host.run_as_root("nft list ruleset"), "they are answered at another port"
    host.run_as_root("kill $(cat /run/own/dnsmasq.pid)")


def test_dns_queries_go_to_hosts_current_servers(host: Host, tmp_path: Path) -> None:
    """DHCP clients and VPNs change resolv.conf in place, by renaming or with a symlink, and may list a server that does
    not respond.
    """
    pids = [tmp_path / "0", tmp_path / "1"]
    for number, address in enumerate((OUTSIDE, OTHER)):
        options = ["-C", "/dev/null", "--no-hosts", "--no-resolv", "--bind-interfaces", f"--pid-file={pids[number]}"]
        host.run_in_namespace(
            "fab", "dnsmasq", *options, f"--listen-address={address}", f"--address=/host.example/192.0.2.{number}"
        )
    try:
        for line, answer in (
            (f"echo nameserver {OUTSIDE} >/etc/resolv.conf", "192.0.2.0"),
            (f"echo nameserver {OTHER} >/etc/new; mv /etc/new /etc/resolv.conf", "192.0.2.1"),
            (f"echo nameserver {OUTSIDE} >/run/own/vpn; ln -sf /run/own/vpn /etc/resolv.conf", "192.0.2.0"),
            (f"printf 'nameserver 10.78.0.99\\nnameserver {OTHER}\\n' >/run/own/vpn", "192.0.2.1"),
        ):
            host.run_as_root(line)
            assert answer in host.inside("nslookup -type=a host.example"), line
    finally:
        for pid in pids:
            subprocess.run(["kill", pid.read_text().strip()], check=False)


SEGMENTS = f"""
import socket
server = socket.create_server(("{OUTSIDE}", 7777))
print(flush=True)
print(server.accept()[0].getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))
"""


def test_peers_send_tasks_no_packets_larger_than_host_mtu(host: Host) -> None:
    """This matters where senders get no ICMP error for oversized packets, as behind many VPNs and in many clouds."""
    host.run_as_root("ip link set up0 mtu 1300")
    inside = ["ip", "netns", "exec", f"fofoca-{host.lab.lab}-fab", "python3", "-c", SEGMENTS]
    with subprocess.Popen(inside, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        server.stdout.readline()
        host.inside(f"nc {OUTSIDE} 7777 </dev/null")
        assert int(server.stdout.read()) <= 1260
    host.run_as_root("ip link set up0 mtu 1500")


def test_tasks_keep_working_when_ipv6_is_disabled_or_unrouted(host: Host) -> None:
    """VPN clients disable IPv6 on all links in this way."""
    host.run_as_root("sysctl -qw net.ipv6.conf.all.disable_ipv6=1")
    host.wait_for_full_connectivity()
    eventually("tasks have it among them", lambda: "inet6 fd77:" in host.run_as_root("ip address show dev br0"))
    host.lab.ok("run", *SMALL, "--", "true")
    assert "unreachable" in host.inside("timeout 3 nc 2001:db8::9 80 2>&1 </dev/null"), "at once, not after a time-out"
    host.run_as_root("sysctl -qw net.ipv6.conf.all.disable_ipv6=0")
