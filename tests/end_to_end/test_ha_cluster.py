"""A highly available cluster loses no job when hosts are lost together with their disks."""

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.end_to_end.command_line import CommandLine, eventually, lab_leftovers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd (on Debian: apt-get install etcd-server)"),
]
JOBS = 500
SMALL = ("--cpu", "100m", "--memory", "16M")
BULK_TIMEOUT_S = 300.0
SUBMIT = f"""
from fofoca_cli.support.connect import agents
for _ in range({JOBS}):
    job = {{"argv": ["sleep", "0.2"], "cpu_milli": 100, "memory_bytes": 16 << 20}}
    print(agents().post("/v1/jobs", job).json()["id"])
"""


@pytest.fixture(autouse=True)
def nothing_before_and_after(fofoca: CommandLine) -> Iterator[None]:
    assert lab_leftovers(fofoca.lab) == []
    yield
    fofoca("lab", "down", timeout_s=120)
    assert lab_leftovers(fofoca.lab) == []


def cluster(fofoca: CommandLine) -> dict[str, Any]:
    status: dict[str, Any] = fofoca.ok("cluster", "--json").json
    return status


def destroy_hosts(fofoca: CommandLine, *names: str) -> None:
    """Power off the hosts and delete their data directories."""
    disks = {node["name"]: node["data"] for node in fofoca.ok("lab", "status", "--json").json["nodes"]}
    for name in names:
        fofoca.ok("lab", "kill", name, "--host")
        shutil.rmtree(disks[name])


def states(fofoca: CommandLine) -> dict[int, str]:
    return {job["id"]: job["state"] for job in fofoca.ok("jobs", "--json").json}


def test_all_jobs_succeed_when_their_home_is_lost_with_its_disk(fofoca: CommandLine) -> None:
    up = ("lab", "up", "--nodes", 3, "--protected", "--runtime", "process")
    fofoca.ok(*up, timeout_s=200)
    assert (cluster(fofoca)["protected"], cluster(fofoca)["hosts_that_may_be_lost"]) == (True, 1)
    submit = ("lab", "exec", "n3", "--", sys.executable, "-c", SUBMIT)
    ids = {int(line) for line in fofoca.ok(*submit, timeout_s=BULK_TIMEOUT_S).out.split()}
    assert len(ids) == JOBS
    destroy_hosts(fofoca, "n3")
    eventually("all have ended", lambda: set(states(fofoca).values()) == {"succeeded"}, BULK_TIMEOUT_S)
    assert states(fofoca).keys() == ids
    eventually("the loss is known", lambda: cluster(fofoca)["hosts_that_may_be_lost"] == 0)
    fofoca.ok("lab", "start", "n3")
    eventually("it keeps records again", lambda: cluster(fofoca)["hosts_that_may_be_lost"] == 1)
    assert states(fofoca).keys() == ids


def test_cluster_recover_restores_service_after_quorum_loss(fofoca: CommandLine) -> None:
    fofoca.ok("lab", "up", "--nodes", 4, "--protected", "--runtime", "process", timeout_s=200)
    etcd_hosts = [member["node"] for member in cluster(fofoca)["members"]]
    non_member = next(name for name in fofoca.nodes() if name not in etcd_hosts)
    held = fofoca.ok("lab", "exec", non_member, "--", "fofoca", "submit", "--hold", *SMALL, "--", "true").out.strip()
    refused = fofoca("cluster", "recover", "--yes")
    assert (refused.code, "nothing to recover" in refused.err) == (2, True)
    destroy_hosts(fofoca, *etcd_hosts[:2])
    via_non_member = ("lab", "exec", non_member, "--", "fofoca")
    eventually("it says so", lambda: "fofoca cluster recover" in fofoca.ok(*via_non_member, "cluster").out)
    assert fofoca(*via_non_member, "submit", *SMALL, "--", "true").code != 0
    fofoca.ok(*via_non_member, "cluster", "recover", "--yes", timeout_s=120)
    eventually("jobs are taken", lambda: fofoca(*via_non_member, "submit", *SMALL, "--", "true").code == 0)
    fofoca.ok(*via_non_member, "release", held)
    assert fofoca(*via_non_member, "wait", held, timeout_s=60).code == 0
    eventually("another host has all records, too", lambda: len(cluster(fofoca)["members"]) == 2)


def test_high_availability_is_enabled_and_disabled_while_jobs_run(fofoca: CommandLine, tmp_path: Path) -> None:
    fofoca.ok("lab", "up", "--nodes", 3, "--runtime", "process", timeout_s=200)
    assert "it is not highly available" in fofoca.ok("cluster").out
    runs = fofoca.submit(*SMALL, "--", "sh", "-c", f"while [ ! -e {tmp_path}/end ]; do sleep 0.2; done")
    eventually("it runs", lambda: states(fofoca)[runs] == "running")
    submitting = fofoca.start("lab", "exec", "n2", "--", sys.executable, "-c", SUBMIT)
    assert "survive the loss of any 1 host" in fofoca.ok("cluster", "enable-ha", timeout_s=200).out
    fofoca.ok("cluster", "enable-ha", "--off", timeout_s=200)
    assert not cluster(fofoca)["protected"]
    assert states(fofoca)[runs] == "running"
    taken, refused = submitting.communicate(timeout=BULK_TIMEOUT_S)
    assert len(taken.split()) == JOBS, refused
    assert set(map(int, taken.split())) < states(fofoca).keys()
    (tmp_path / "end").touch()
    assert fofoca("wait", runs, timeout_s=60).code == 0


def test_lab_without_containers_refuses_images(fofoca: CommandLine) -> None:
    fofoca.ok("lab", "up", "--nodes", 1, "--runtime", "process")
    for command in (("submit",), ("submit", "--every", "1h", "--name", "tick"), ("service", "deploy", "web")):
        refused = fofoca(*command, "--image", "busybox", *SMALL, "--", "true")
        assert refused.code == 2
        assert "Omit the image" in refused.err
    fofoca.ok("service", "deploy", "web", *SMALL, "--", "sleep", "600")
    shown = fofoca.ok("service", "show", "web")
    assert fofoca.ok("nodes", "n1", "--json").json["address"].rpartition(":")[0] in shown.out
