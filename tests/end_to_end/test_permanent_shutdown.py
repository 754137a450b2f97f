"""A node that is shut down permanently removes its own state from the host and leaves everything else unchanged."""

import shutil
import subprocess
import sys

import pytest

from tools.packages.formats import render

LINES = """
import subprocess, sys
from pathlib import Path
from node.agent import network
from node.config import agent
subprocess.run(["mount", "-t", "sysfs", "sysfs", "/sys"], check=True)  # it shows the interfaces of who mounts it
config = agent.load(Path(sys.argv[1]))
network.open_network(network.settings_of(config), Path(config.data_dir) / "network")
run = lambda line: subprocess.run(line, shell=True, check=True, capture_output=True, text=True).stdout
assert "fofoca_" in run("nft list tables") and "own0" in run("ip -br link")
run("ip route add 10.99.3.0/24 via 10.99.1.9 proto 247")
mounted = Path(config.data_dir) / "staging" / "1.0.1"
mounted.mkdir(parents=True)
run(f"mount --bind /usr {mounted}")
run("ip link add port0 type veth peer name port1 && ip link set port0 master shared0")
from fofoca_cli.program import run as fofoca
def shutdown(*options):
    try:
        return fofoca(["node", "shutdown", "--for-good", "--config", sys.argv[1], *options]) or 0
    except SystemExit as ended:
        return ended.code
volume = Path(config.data_dir) / "volumes" / "ana" / "rows"
volume.mkdir(parents=True)
assert shutdown() == 2 and volume.is_dir()
assert shutdown("--leave-volumes") == 0 and volume.is_dir()
assert not mounted.is_mount()
print(run("nft list tables"), run("ip route"), *[line.split()[0] for line in run("ip -br link").splitlines()])
"""


@pytest.mark.root
@pytest.mark.skipif(not (shutil.which("unshare") and shutil.which("nft")), reason="needs util-linux and nftables")
def test_permanent_shutdown_removes_nodes_firewall_rules_and_bridge(tmp_path):
    config = tmp_path / "agent.toml"
    config.write_text(f"""
        [node]
        data_dir = "{tmp_path}/data"
        [runtime]
        bridge = "own0"
        cgroup_root = "fofoca-taken-down"
        address_pool = "10.99.1.0/24"
        [network]
        networks = {{ storage = "shared0 10.99.2.0/24" }}
    """)
    command = ["unshare", "--net", "--mount", sys.executable, "-c", LINES, str(config)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "host holds the only copy of these volumes: ana/rows" in done.stderr
    assert "fofoca_" not in done.stdout
    assert "own0" not in done.stdout
    assert "10.99.3.0" not in done.stdout
    assert "shared0" in done.stdout


@pytest.mark.root
@pytest.mark.skipif(not shutil.which("unshare"), reason="needs util-linux")
def test_package_purge_never_deletes_through_mounted_user_volume(tmp_path):
    precious = tmp_path / "precious"
    precious.write_text("file")
    lines = f"""
        set -e
        for each in /var/lib /run /etc; do mount -t tmpfs tmpfs $each; done
        mkdir -p /var/lib/fofoca/staging/1.0.1/0 /etc/fofoca
        mount --bind {tmp_path} /var/lib/fofoca/staging/1.0.1/0
        sh -c "$0" postrm remove && ls /var/lib/fofoca/staging/1.0.1/0
        sh -c "$0" postrm purge && ls /var/lib /etc
    """
    command = ["unshare", "--mount", "sh", "-c", lines, render("deb/postrm")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert precious.exists()
    assert done.stdout.split() == ["precious", "/etc:", "/var/lib:"]


@pytest.mark.root
@pytest.mark.skipif(not shutil.which("unshare"), reason="needs util-linux")
def test_package_purge_keeps_backups_and_names_them():
    lines = """
        set -e
        for each in /var/lib /run /etc; do mount -t tmpfs tmpfs $each; done
        mkdir /var/lib/fofoca && cd /var/lib/fofoca
        mkdir -p backups/1 snapshots volumes/ana images
        touch backups/1/config snapshots/key ledger.db
        sh -c "$0" postrm purge && find * | sort
    """
    command = ["unshare", "--mount", "sh", "-c", lines, render("deb/postrm")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["backups", "backups/1", "backups/1/config", "snapshots", "snapshots/key"]
    assert "/var/lib/fofoca/backups" in done.stderr
    assert "/var/lib/fofoca/snapshots" in done.stderr
