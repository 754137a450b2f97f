"""A highly available cluster is backed up, destroyed, and restored onto three new hosts as the manual describes."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from node.config import agent as agent_config
from node.ledger.managed_etcd.local_member import LocalMember
from node.security.tokens import id_of
from tests.end_to_end.command_line import CommandLine, eventually, stop

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd (on Debian: apt-get install etcd-server)"),
]
SMALL = ("--cpu", "50m", "--memory", "16M")
CONFIG = """
[node]
data_dir = "{directory}/data"
[api]
unix_socket = "{directory}/api.sock"
[resources]
cpu_milli = 2000
memory_bytes = "2G"
[runtime]
kind = "process"
[scheduler]
lost_grace_s = 3
"""


class NewHost:
    """An empty host outside the lab, with a loopback address and a directory of its own."""

    def __init__(self, fofoca: CommandLine, top: Path, number: int, cleanup: ExitStack) -> None:
        self._fofoca = fofoca
        self._cleanup = cleanup
        self.directory = top / f"new{number}"
        self.directory.mkdir()
        self.config = self.directory / "agent.toml"
        self.config.write_text(CONFIG.format(directory=self.directory))
        self.address = f"127.79.{os.getpid() % 250}.{number}"
        self.options = ("--config", self.config, "--name", f"new{number}", "--address", self.address, "--force")

    def start(self) -> None:
        self._cleanup.callback(self._fofoca, "node", "shutdown", "--config", self.config)
        config = agent_config.load(self.config)
        self._cleanup.callback(lambda: LocalMember(config, config.data_dir).process.stop())
        agent: subprocess.Popen[str] = self._fofoca.start(
            "agent", "--config", self.config, output=self.directory / "log"
        )
        self._cleanup.callback(stop, agent)
        eventually("the agent responds", lambda: self.client()("nodes").code == 0)

    def client(self) -> CommandLine:
        return replace(self._fofoca, environment={"FOFOCA_API": str(self.directory / "api.sock")})


@pytest.fixture
def cleanup(fofoca: CommandLine) -> Iterator[ExitStack]:
    with ExitStack() as stack:
        stack.callback(fofoca, "lab", "down", timeout_s=120)
        yield stack


def submit(fofoca: CommandLine, node: str, *words: object) -> int:
    return int(fofoca.ok("lab", "exec", node, "--", "fofoca", "submit", *SMALL, *words).out)


def test_backup_is_restored_onto_three_new_hosts(fofoca: CommandLine, tmp_path: Path, cleanup: ExitStack) -> None:
    without_setting = replace(fofoca, environment={"FOFOCA_LAB_HA": ""})
    up = without_setting.ok("lab", "up", "--nodes", 3, "--runtime", "process", timeout_s=200)
    assert "The lab is highly available" in up.out
    marker = tmp_path / "restored"
    file = tmp_path / "backup"
    passphrase = tmp_path / "passphrase"
    passphrase.write_text("correct horse\n")
    held = submit(fofoca, "n3", "--hold", "--array", "0-2", "--", "true")
    dependent = submit(fofoca, "n2", "--dependency", f"afterok:{held}", "--", "true")
    running = submit(fofoca, "n1", "--", "sh", "-c", f"test -e {marker} || sleep 600")
    fofoca.ok("service", "deploy", "web", "--replicas", 2, *SMALL, "--", "sleep", "600", timeout_s=120)
    fofoca.ok("submit", "--every", "day@03:00", "--name", "nightly", *SMALL, "--", "true")
    tokens = {name: fofoca.ok("token", "create", name).out.strip() for name in ("ana", "bob", "eve")}
    fofoca.ok("token", "revoke", id_of(tokens["eve"]))
    fofoca.ok("user", "suspend", "bob")
    eventually("the unused image has two copies", lambda: "image busybox:latest" not in fofoca.ok("cluster").out)
    fofoca.ok("cluster", "backup", file, "--passphrase-file", passphrase, timeout_s=120)
    later = submit(fofoca, "n2", "--", "true")
    fofoca.ok("lab", "down", timeout_s=120)
    marker.touch()

    first, *others = (NewHost(fofoca, tmp_path, number, cleanup) for number in (1, 2, 3))
    fofoca.ok("cluster", "restore", file, "--passphrase-file", passphrase, *first.options)
    first.start()
    admin = first.client()
    invitation = admin.ok("cluster", "invite", "--hosts", 2, "--json").json
    for host in others:
        fofoca.ok("cluster", "join", invitation["address"], "--token", invitation["token"], *host.options)
        host.start()
    eventually("all hosts have joined", lambda: len(admin.nodes()) == 3)
    admin.ok("cluster", "enable-ha", timeout_s=200)

    last = others[-1].client()
    last.ok("release", held)
    last.ok("wait", held, dependent, running, timeout_s=120)
    assert all(host.client().submit(*SMALL, "--", "true") > 1000 * later for host in (first, *others))
    eventually("the service is ready", lambda: "2/2" in last.ok("service", "ls").out)
    eventually(
        "only its instances run", lambda: [j["state"] for j in last.ok("jobs", "--json").json].count("running") == 2
    )
    assert "nightly" in last.ok("schedule", "ls").out
    for name, error in (("ana", ""), ("bob", "suspended"), ("eve", "revoked")):
        environment = {"FOFOCA_API": invitation["address"].replace(first.address, others[0].address)}
        result = replace(fofoca, environment={**environment, "FOFOCA_TOKEN": tokens[name]})("jobs")
        assert (error in result.err, result.code != 0) == (True, bool(error)), result

    # A backup without HA has the same jobs, and a restore never overwrites them.
    admin.ok("cluster", "enable-ha", "--off", timeout_s=200)
    summary = last.ok("cluster", "backup", file, "--passphrase-file", passphrase, "--json", timeout_s=120).json
    assert (summary["nodes"], summary["jobs"]) == (["new1", "new2", "new3"], len(last.ok("jobs", "--json").json))
    refused = fofoca("cluster", "restore", file, "--passphrase-file", passphrase, *first.options)
    assert "already has jobs" in refused.err


def archive_jobs(fofoca: CommandLine) -> list[int]:
    """Run jobs on the lab's only node, and return their IDs once some have moved to the archive."""
    (node,) = fofoca.ok("lab", "status", "--json").json["nodes"]
    config = Path(node["log"]).with_suffix(".toml")
    config.write_text(config.read_text().replace("[scheduler]", "[scheduler]\nhistory_jobs_max = 10"))
    jobs = [fofoca.submit(*SMALL, "--", "true") for _ in range(11)]
    fofoca.ok("wait", *jobs)
    fofoca.ok("lab", "kill", "n1")
    fofoca.ok("lab", "start", "n1")
    eventually("jobs are archived", lambda: "archived jobs of n1" in fofoca.ok("cluster").out)
    return jobs


def test_restore_has_uploads_and_archived_jobs(
    fofoca: CommandLine, tmp_path: Path, cleanup: ExitStack, monkeypatch
) -> None:
    fofoca.ok("lab", "up", "--nodes", 1, "--runtime", "process")
    finished = archive_jobs(fofoca)
    monkeypatch.chdir(tmp_path)
    Path("text").write_text("correct horse\n")
    job = fofoca.submit(*SMALL, "--hold", "--upload", "text", "--", "grep", "horse", "text")
    options = ("backup", "--passphrase-file", "text")
    assert "lack" not in fofoca.ok("cluster", "backup", *options).out
    fofoca.ok("lab", "down")

    host = NewHost(fofoca, tmp_path, 1, cleanup)
    fofoca.ok("cluster", "restore", *options, *host.options)
    host.start()
    assert "busybox" in host.client().ok("image", "ls").out
    host.client().ok("release", job)
    host.client().ok("wait", job)
    assert [listed["id"] for listed in host.client().ok("jobs", "--json").json] == [*finished, job]
    assert len(host.client().ok("job", "history").out.splitlines()[1:]) == len(finished) + 1
    host.client().ok("wait", host.client().ok("job", "rerun", finished[0]).out.strip())
