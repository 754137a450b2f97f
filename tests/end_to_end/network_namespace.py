"""Run test code in its own network namespace."""

import subprocess
import sys

OPEN = """
import subprocess, sys, tempfile
from pathlib import Path
from node.agent.network import remove, settings_of
from node.config.agent import from_tables
from node.network.bridges import NetworkError
from node.network.container_network import open_network

def sh(line):
    return subprocess.run(line, shell=True, check=True, capture_output=True, text=True).stdout.strip()

def opened(*networks, **runtime):
    config = from_tables({"runtime": runtime, "network": {"networks": dict(networks)}})
    try:
        open_network(settings_of(config), Path(tempfile.mkdtemp()))
    except NetworkError as error:
        return str(error)
    return sh("ip -br address show up type bridge")

sh("mount -t sysfs sysfs /sys")  # it shows the interfaces of who mounts it
sh("ip link set lo up; ip link add eth7 type veth peer name far7; ip link set eth7 up; ip link set far7 up")
"""


def run_in_network_namespace(lines: str) -> str:
    """Run Python code in a new network namespace whose uplink is eth7, and return its output."""
    command = ["unshare", "--net", "--mount", sys.executable, "-c", OPEN + lines]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout
