"""Test the lab's lifecycle. Partly created, crashed and repeatedly created labs leave nothing behind."""

import json
import os
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.lxc.paths import LXC_LOCKS
from node.host import cgroups
from tests.end_to_end.command_line import FOFOCA, CommandLine, eventually, lab_leftovers, stop

pytestmark = [pytest.mark.slow]


@pytest.fixture(autouse=True)
def nothing_before_and_after(fofoca: CommandLine) -> Iterator[None]:
    assert lab_leftovers(fofoca.lab) == []
    yield
    fofoca("lab", "down")
    assert lab_leftovers(fofoca.lab) == []


def record_of(fofoca: CommandLine) -> Path:
    script = "from fofoca_cli.lab import state; print(state.path())"
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, env=fofoca.full_environment(), check=True
    )
    return Path(done.stdout.strip())


def submit_small(fofoca: CommandLine, *command: str) -> int:
    """Submit a small job. Containers use the lab's busybox image if there is one, and plain processes need no image."""
    names = [image["name"] for image in fofoca.ok("image", "ls", "--json").json]
    image = ["--image", "busybox"] if "busybox" in names else []
    return fofoca.submit("--cpu", "100m", "--memory", "32M", *image, "--", *command)


def test_lab_commands_report_missing_lab(fofoca: CommandLine) -> None:
    for words in (["status"], ["exec", "n1", "--", "true"], ["kill", "n1"], ["start", "n1"], ["cut", "n1"], ["heal"]):
        ran = fofoca("lab", *words)
        assert ran.code == 2
        assert "fofoca lab up" in ran.err
    assert fofoca.ok("lab", "down").out == "There is no lab to remove.\n"


def test_lab_up_refuses_second_lab_and_down_is_idempotent(fofoca: CommandLine) -> None:
    assert "1 node is up" in fofoca.ok("lab", "up", "--nodes", 1, "--cpu", "500m", "--memory", "256M").out
    assert fofoca.nodes()["n1"]["allocatable"] == {"cpu_milli": 500, "memory_bytes": 256 << 20}
    refused = fofoca("lab", "up")
    assert (refused.code, refused.err) == (
        2,
        "fofoca: A lab is already running (n1). "
        "To change its nodes or options, remove it with `fofoca lab down` first.\n",
    )
    fofoca.ok("lab", "down")
    assert lab_leftovers(fofoca.lab) == []
    assert fofoca.ok("lab", "down").out == "There is no lab to remove.\n"


@pytest.mark.root
def test_lab_cgroups_are_independent_of_calling_session(fofoca: CommandLine) -> None:
    """A login session's control group contains processes, so on cgroup v2 it cannot have subgroups.

    Later commands would also not find them there.
    """
    session = f"{fofoca.lab}-session"
    groups = [hierarchy.mount / session for hierarchy in cgroups.detect().hierarchies]
    for group in groups:
        group.mkdir()
    try:
        moves = "".join(f"echo $$ >{group}/cgroup.procs; " for group in groups)
        script = f'{moves} exec "$0" "$@"'
        environment = fofoca.full_environment()
        subprocess.run(["/bin/sh", "-c", script, FOFOCA, "lab", "up", "--nodes", "1"], env=environment, check=True)
        assert [group for group in groups if (group / "cgroup.procs").read_text()] == []
        fofoca.ok("lab", "down")
    finally:
        for group in groups:
            group.rmdir()


def get_version(url: str, token: str = "") -> dict[str, Any]:
    """Request /v1/version as an ordinary program on this machine would, without the command line's lab support."""
    request = urllib.request.Request(f"{url}/v1/version", headers={"authorization": f"Bearer {token}"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=20) as response:
        version: dict[str, Any] = json.load(response)
        return version


def test_two_labs_are_reachable_at_separate_loopback_addresses(fofoca: CommandLine) -> None:
    other = CommandLine(fofoca.lab + "b")
    try:
        links = []
        for lab in (fofoca, other):
            lab.ok("lab", "up", "--nodes", 1)
            submit_small(lab, "true")
            named = lab.ok("lab", "exec", "n1", "--", "sh", "-c", "hostname; getent hosts n1").out
            assert named.split() == ["n1", "10.78.0.1", "n1"]
            url, token = lab.ok("lab", "console", "n1").out.strip().split("/console/#login=")
            assert url == lab.ok("lab", "status", "--json").json["nodes"][0]["api"]
            assert url.startswith("http://127.")
            assert (get_version(url, token)["node"], get_version(url, token)["role"]) == ("n1", "admin")
            links.append((url, token))
        assert len({url for url, _ in links}) == 2
        with pytest.raises(urllib.error.HTTPError, match="401"):
            get_version(links[0][0], links[1][1])
        fofoca.ok("lab", "down")
        assert not (LXC_LOCKS / "var/lib" / f"fofoca-lab-{fofoca.lab}").exists()
        assert other.nodes()["n1"]["state"] == "alive"
        assert get_version(*links[1])["node"] == "n1"
        with pytest.raises(urllib.error.URLError, match="refused"):
            get_version(*links[0])
    finally:
        other("lab", "down")
    assert lab_leftovers(other.lab) == []


def test_node_can_be_powered_off_and_on(fofoca: CommandLine) -> None:
    fofoca.ok("lab", "up", "--nodes", 1)
    job_id = submit_small(fofoca, "true")
    fofoca.ok("wait", job_id, "--timeout", "60s")
    fofoca.ok("lab", "kill", "n1", "--host")
    assert fofoca.ok("lab", "status", "--json").json["nodes"][0]["host"] == "off"
    for words in (["exec", "n1", "--", "true"], ["kill", "n1"]):
        assert "powered off" in fofoca("lab", *words).err
    fofoca.ok("lab", "start", "n1")
    eventually(
        "its ledger is as it was",
        lambda: fofoca("job", job_id).code == 0 and fofoca.job(job_id)["state"] == "succeeded",
    )
    with_agent = fofoca.ok("lab", "status", "--json").json["nodes"][0]["agent"]
    fofoca.ok("lab", "kill", "n1")
    eventually("the agent is gone", lambda: fofoca.ok("lab", "status", "--json").json["nodes"][0]["agent"] == "-")
    fofoca.ok("lab", "start", "n1")
    again = eventually(
        "another agent", lambda: fofoca.ok("lab", "status", "--json").json["nodes"][0]["agent"].strip("-")
    )
    assert again != with_agent


@pytest.mark.parametrize("after_s", [0.4, 1.0, 2.0])
def test_lab_killed_during_creation_is_removed(fofoca: CommandLine, after_s: float) -> None:
    lab_up = fofoca.start("lab", "up", "--nodes", 2)
    time.sleep(after_s)
    os.killpg(lab_up.pid, signal.SIGKILL)
    stop(lab_up)
    fofoca.ok("lab", "down")
    assert lab_leftovers(fofoca.lab) == []


def test_lab_is_removed_without_record_and_starts_over_stale_record(fofoca: CommandLine) -> None:
    fofoca.ok("lab", "up", "--nodes", 1)
    submit_small(fofoca, "sleep", "1000")
    record = record_of(fofoca)
    init_pid = json.loads(record.read_text())["nodes"][0]["keeper_pid"]
    record.unlink()
    fofoca.ok("lab", "down")
    assert lab_leftovers(fofoca.lab) == []

    fofoca.ok("lab", "up", "--nodes", 1)
    init_pid = json.loads(record.read_text())["nodes"][0]["keeper_pid"]
    os.kill(init_pid, signal.SIGKILL)
    eventually("the keeper is gone", lambda: not Path(f"/proc/{init_pid}").exists())
    fofoca.ok("lab", "up", "--nodes", 1)


def test_two_lab_commands_do_not_run_concurrently(fofoca: CommandLine) -> None:
    lab_up = fofoca.start("lab", "up", "--nodes", 2)
    try:
        eventually("it is at work", lambda: record_of(fofoca).exists())
        ran = fofoca("lab", "down")
        assert ran.code in (0, 1)
        if ran.code == 1:
            assert "Another lab command is running" in ran.err
        lab_up.communicate(timeout=60)
    finally:
        stop(lab_up)


def test_agent_startup_failure_shows_tail_of_its_log(fofoca: CommandLine) -> None:
    """`lab up` must not hang when an agent cannot start."""
    broken = CommandLine(fofoca.lab, {"PYTHONPATH": str(Path(__file__).parent / "broken")})
    ran = broken("lab", "up", "--nodes", 1)
    assert ran.code == 1
    assert "this agent is broken on purpose" in ran.err
    assert lab_leftovers(fofoca.lab) == []
