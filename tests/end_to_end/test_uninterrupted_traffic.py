"""No request fails while agents restart, crash or hang, or etcd has no quorum (guarantee 6).

The tests share an HA lab with the default timings, in which every node runs clients that never retry.
"""

import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from fofoca_cli.lab import control, status
from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.network_owners import NETWORK_MARKS

pytestmark = [*NETWORK_MARKS, pytest.mark.skipif(not shutil.which("cc"), reason="no C compiler")]
NODES = ("n1", "n2", "n3")
DATABASE_NODE = "n2"
SMALL = ("--image", "traffic", "--cpu", "200m", "--memory", "64M", "--stop-grace", "0s")
LAB_TIMINGS = r"(?m)^(probe_interval_s|probe_timeout_s|suspicion_\w+|lost_grace_s|member_away_s) = .*\n"
FROZEN_S = 90
OUTAGE_S = 40
AFTERMATH_S = 15
"""Covers the settling of a new agent's instance table, and the clients' timeout."""
BLOCK_ETCD = """table inet outage {
  chain input {
    type filter hook input priority -50
    iifname != lo tcp dport 7947-7948 drop
    iifname != lo tcp sport 7947-7948 drop
  }
}"""
"""Raft's messages travel in HTTP responses, so etcd can still commit for a moment if only requests are dropped."""


class Traffic:
    def __init__(self, lab: CommandLine) -> None:
        self.lab = lab
        self.database_address = ""
        self.lines_read: dict[int, int] = {}
        """The number of checked output lines of each client."""

    def agent_pid(self, name: str) -> int:
        with patch.dict(os.environ, FOFOCA_LAB=self.lab.lab):
            return status.agent_pid(control.node_of(control.running(), name))

    def stop_agents(self, *nodes: str, number: int = signal.SIGTERM) -> None:
        pids = [self.agent_pid(node) for node in nodes]
        assert all(pids)
        for pid in pids:
            os.kill(pid, number)
        eventually("the agents have exited", lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids))

    def start_agents(self, *nodes: str) -> None:
        for node in nodes:
            eventually(f"{node} responds", lambda node=node: self.lab("lab", "start", node).code == 0)

    def run_new_client(self, token: str = "") -> int:
        user = CommandLine(self.lab.lab, {"FOFOCA_TOKEN": token}) if token else self.lab
        target = self.database_address if token else "db"
        return user("run", *SMALL, "--constraint", "node=n1", "--", "traffic", "once", target).code

    def assert_no_failures(self) -> None:
        time.sleep(AFTERMATH_S)
        failures = []
        for job, count in self.lines_read.items():
            output = eventually("the output is readable", lambda job=job: self.lab("logs", job).out)
            lines = output.splitlines()[count:]
            self.lines_read[job] += len(lines)
            failures += [f"client {job} {line}" for line in lines if not line.startswith("ok")][:10]
            if not {"ok tcp", "ok udp"} <= set(lines):
                failures.append(f"client {job} has stopped")
        assert not failures, "\n".join(failures)


@pytest.fixture(scope="module")
def traffic(fofoca: CommandLine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Traffic]:
    root = tmp_path_factory.mktemp("traffic") / "root"
    (root / "bin").mkdir(parents=True)
    source = Path(__file__).with_name("traffic.c")
    subprocess.run(["cc", "-static", "-o", root / "bin/traffic", source], check=True, capture_output=True)
    traffic = Traffic(fofoca)
    try:
        fofoca.ok("lab", "up", "--ha", "--nodes", len(NODES))
        fofoca.ok("image", "import", "traffic", shutil.make_archive(str(root), "tar", root))
        for node in NODES:
            config = Path(f"/run/fofoca-lab-{fofoca.lab}/{node}.toml")
            config.write_text(re.sub(LAB_TIMINGS, "", config.read_text()))
            traffic.stop_agents(node)
            traffic.start_agents(node)
        server = (*SMALL, "--health-tcp", 7000, "--", "traffic", "serve")
        fofoca.ok("service", "deploy", "db", "--volume", "data:/data", "--constraint", f"node={DATABASE_NODE}", *server)
        traffic.database_address = re.findall(r"address: +(\S+)", fofoca.ok("service", "show", "db").out)[0]
        fofoca.ok("service", "deploy", "web", "--replicas", 2, *server)
        for node in NODES:
            for service in ("db", "web"):
                job = fofoca.submit(*SMALL, "--constraint", f"node={node}", "--", "traffic", "send", service)
                traffic.lines_read[job] = 0
        traffic.assert_no_failures()
        yield traffic
    finally:
        fofoca("lab", "down")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
def test_each_agent_restarts(traffic: Traffic, number: int) -> None:
    for node in NODES:
        traffic.stop_agents(node, number=number)
        traffic.start_agents(node)
    traffic.assert_no_failures()


def test_all_agents_stop_and_the_databases_agent_returns_last(traffic: Traffic) -> None:
    stranger = traffic.lab.ok("token", "create", "bob").out.strip()
    traffic.stop_agents(*NODES)
    try:
        time.sleep(AFTERMATH_S)
        traffic.start_agents("n1", "n3")
        time.sleep(AFTERMATH_S)
        assert traffic.run_new_client() == 0
        assert traffic.run_new_client(stranger) == 1
    finally:
        traffic.start_agents(*NODES)
    traffic.assert_no_failures()


@pytest.mark.parametrize("node", ["n2", "n3", "n1"])
def test_agent_is_frozen(traffic: Traffic, node: str) -> None:
    pid = traffic.agent_pid(node)
    assert pid
    os.kill(pid, signal.SIGSTOP)
    try:
        time.sleep(FROZEN_S)
        if node == DATABASE_NODE:
            assert traffic.run_new_client() == 0
    finally:
        os.kill(pid, signal.SIGCONT)
        time.sleep(5)
        traffic.start_agents(node)  # An agent may exit after losing its ledger, and a lab has no service manager.
    traffic.assert_no_failures()


def test_etcd_has_no_quorum_while_a_write_is_pending(traffic: Traffic) -> None:
    for node in NODES:
        traffic.lab.ok("lab", "exec", node, "--", "nft", BLOCK_ETCD)
    with traffic.lab.start("submit", *SMALL, "--", "traffic", "once", "db") as submission:
        time.sleep(OUTAGE_S)
        has_committed = submission.poll() == 0
        submission.kill()
    for node in NODES:
        traffic.lab.ok("lab", "exec", node, "--", "nft", "delete table inet outage")
    assert not has_committed
    traffic.assert_no_failures()
