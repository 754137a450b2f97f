"""The kernel reports each kind of change that the network's repair depends on."""

import subprocess
import sys

import pytest

SCRIPT = """
import subprocess
from node.network.netlink import ChangeMonitor

subprocess.run("echo 0 >/proc/sys/net/ipv4/ip_forward", shell=True, check=True)
monitor = ChangeMonitor()
assert monitor.has_changed()
assert not monitor.has_changed()
for command in (
    "echo 1 >/proc/sys/net/ipv4/ip_forward",
    "ip link set lo up",
    "ip address add 192.0.2.1/32 dev lo",
    "ip route add 198.51.100.0/24 dev lo",
    "ip route del 198.51.100.0/24",
    "ip address del 192.0.2.1/32 dev lo",
    "ip link set lo down",
):
    subprocess.run(command, shell=True, check=True)
    assert monitor.has_changed(), command
"""


@pytest.mark.root
def test_changes_of_links_addresses_routes_and_forwarding_are_noticed():
    result = subprocess.run(["unshare", "--net", sys.executable, "-c", SCRIPT], capture_output=True, check=False)
    assert result.returncode == 0, result.stderr
