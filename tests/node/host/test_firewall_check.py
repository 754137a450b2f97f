"""Tests for the firewall findings of `fofoca node check`.

The check reports the iptables-legacy rules that containers need, its suggested fix works, and it reads nftables tables
that a program owns. Other firewalls are tested in tests/end_to_end/test_host_environments.py.
"""

import shutil
import subprocess
import sys

import pytest

CLOSE = "iptables-legacy -P INPUT DROP && iptables-legacy -P FORWARD DROP"
LINES = """
import subprocess
import sys
from node.host.preflight.firewall import check_firewall
from node.host.preflight.host_view import HostView

def looked(names):
    findings = list(check_firewall(HostView()))
    print(*names, *(f"{finding.name}={finding.severity}" for finding in findings))
    return {finding.name: finding.fix for finding in findings}

def load(line):
    subprocess.run(line, shell=True, check=True)

looked(["before"])
load(sys.argv[1])
fixes = looked(["dropping"])
load(fixes["firewall, forward"])
looked(["forwarding"])
load(fixes["firewall, input"])
looked(["answering"])
"""


@pytest.mark.root
def test_firewall_dropping_container_traffic_is_reported_until_fixed() -> None:
    program = "iptables-legacy"
    if not (shutil.which("unshare") and shutil.which(program)):
        pytest.skip(f"needs util-linux and {program}")
    if subprocess.run(["unshare", "--net", program, "-S"], capture_output=True, check=False).returncode:
        pytest.skip(f"this kernel has no {program}")
    command = ["unshare", "--net", sys.executable, "-c", LINES, CLOSE]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [
        "before firewall, input=ok firewall, forward=ok",
        "dropping firewall, input=warning firewall, forward=warning",
        "forwarding firewall, input=warning firewall, forward=ok",
        "answering firewall, input=ok firewall, forward=ok",
    ]


OWNED = """
(echo 'table inet own { flags owner; chain in { type filter hook input priority 0; policy drop; }; }'; exec sleep 60) |
    nft --interactive >/dev/null &
until nft list ruleset | grep -q policy; do sleep 0.05; done
"$1" -c "
from node.host.preflight.firewall import check_firewall
from node.host.preflight.host_view import HostView
print(*(f'{finding.name}={finding.severity}' for finding in check_firewall(HostView())))"
"""


@pytest.mark.root
def test_table_owned_by_a_program_is_checked_like_any_other() -> None:
    """firewalld owns its tables since version 2.1."""
    if not (shutil.which("unshare") and shutil.which("nft")):
        pytest.skip("needs util-linux and nft")
    command = ["unshare", "--net", "--pid", "--fork", "--kill-child", "bash", "-c", OWNED, "bash", sys.executable]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.stdout.split() == ["firewall,", "input=warning", "firewall,", "forward=ok"], done.stderr


@pytest.mark.root
@pytest.mark.skipif(not (shutil.which("unshare") and shutil.which("nft")), reason="needs util-linux and nft")
def test_forward_chain_that_accepts_only_the_bridge_is_reported() -> None:
    script = """
import subprocess
from node.host.preflight.firewall import check_firewall
from node.host.preflight.host_view import HostView
host = HostView()
chain = f"type filter hook forward priority 0; policy drop; iifname {host.bridge} accept; oifname {host.bridge} accept;"
subprocess.run(["nft", "table inet own { chain on { " + chain + " }; }"], check=True)
(fix,) = [finding.fix for finding in check_firewall(host) if finding.severity != "ok"]
subprocess.run(fix, shell=True, check=True)
assert all(finding.severity == "ok" for finding in check_firewall(HostView()))
"""
    subprocess.run(["unshare", "--net", sys.executable, "-c", script], check=True, timeout=60)


@pytest.mark.root
@pytest.mark.skipif(not (shutil.which("unshare") and shutil.which("nft")), reason="needs util-linux and nft")
def test_closed_failover_ports_are_reported() -> None:
    script = """
import subprocess
from node.host.preflight.firewall import check_firewall
from node.host.preflight.host_view import HostView
ports = range(61000, 61200)
host = HostView(nodes_network="192.0.2.0/24", nodes_link="eth0", other_ports=(("tcp", ports), ("udp", ports)))
for rule in (
    "table inet own { chain in { type filter hook input priority 0; udp dport 7946 accept; reject; }; }",
    "insert rule inet own in tcp dport { 7946, 61000-61199 } accept",
    "insert rule inet own in udp dport 61000-61199 ct state new accept",
):
    subprocess.run(["nft", rule], check=True)
    print(list(check_firewall(host))[-1].found.split("the ports ")[-1])
"""
    printed = subprocess.check_output(["unshare", "--net", sys.executable, "-c", script], text=True, timeout=60)
    assert printed.splitlines() == [
        "7946/tcp, 61000-61199/tcp, 61000-61199/udp",
        "61000-61199/udp",
        "open to 192.0.2.0/24",
    ]
