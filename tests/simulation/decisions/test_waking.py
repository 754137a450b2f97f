"""Work that needs sleeping hosts, as users submit it."""

import pytest

from sim.planning.cluster import read_cluster
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.simulation.edges.power import CONFIG
from tests.waiting import eventually

pytestmark = pytest.mark.slow

COMPOSE = f"""\
services:
  db:
    image: {IMAGE}
    command: [serve]
    volumes: ["data:/data"]
  backup:
    image: {IMAGE}
    command: [serve]
    volumes: ["data:/data:ro"]
volumes:
  data:
"""


def start(shell):
    """Start n1 to n3, which etcd needs, and n4 and n5, which fall asleep."""
    shell.start_cluster([HostSpec(config=CONFIG | {"files": {"own_volumes_bytes": 1 << 30}})] * 5, ha=True)
    shell.ok("volume", "create", "old", "--node", "n5")
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=20s", "stop_timeout=5s")
    shell.advance(60)
    assert powered(shell) == "n1 n2 n3"


def powered(shell):
    return " ".join(name for name, host in shell.cluster.hosts.items() if host.is_powered)


@with_shell
def test_gang_is_accepted_and_explained_while_its_hosts_start(shell):
    start(shell)
    submitted = shell.at("n2")("submit", "--image", IMAGE, "--nodes", "4", "--", "exit", "0")
    assert "waits until" not in submitted.err
    job = submitted.out.split()[0]
    shell.advance(5)
    assert "1 node starting up: n4" in shell.ok("job", "explain", job).out
    assert shell.output(f"squeue -h -j {job} -o %r") == "Resources"
    shell.ok("wait", job)
    assert powered(shell) == "n1 n2 n3 n4"
    assert shell.output(f"sbatch --parsable -N5 --mem=50M --image={IMAGE} --wrap true").isdigit()


@with_shell
def test_job_wakes_the_host_of_its_volume(shell):
    start(shell)
    shell.ok("wait", shell.submit("--image", IMAGE, "--volume", "old:/data", "--", "exit", "0"))
    assert powered(shell) == "n1 n2 n3 n5"


@with_shell
def test_new_volumes_prefer_awake_hosts(shell, tmp_path):
    start(shell)
    for name in ("n1", "n2", "n3"):
        shell.submit("--image", IMAGE, "--constraint", f"node={name}", "--", "serve")
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    shell.ok("compose", "-f", tmp_path / "compose.yaml", "-p", "shop", "up", "-d")
    assert powered(shell) == "n1 n2 n3"


@with_shell
def test_job_with_a_new_volume_wakes_the_only_host_that_suits_it(shell):
    start(shell)
    options = ("--image", IMAGE, "--constraint", "node=n4", "--volume", "new:/data")
    shell.ok("wait", shell.submit(*options, "--", "exit", "0"))
    assert powered(shell) == "n1 n2 n3 n4"


@with_shell
def test_service_wakes_hosts_for_its_replicas(shell):
    start(shell)
    shell.cluster.power.boot_s = 180
    shell.ok("service", "deploy", "web", "--image", IMAGE, "--replicas", "4", "--cpu", "3", "--", "serve")
    eventually("only one host was woken", lambda: powered(shell) == "n1 n2 n3 n4")


@with_shell
def test_snapshot_for_planning_includes_the_sleeping_hosts(shell, tmp_path):
    start(shell)
    taken = shell.ok("sim", "snapshot", "--output", tmp_path / "live.json")
    assert "no response" not in taken.err
    assert read_cluster(tmp_path / "live.json").node_count == 5
