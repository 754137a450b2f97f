"""In an HA cluster with one host on a released commit, the other hosts' jobs survive a host failure and the old host
still serves them.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.base.errors import ApiProblem
from tests.end_to_end.command_line import eventually, lab_leftovers
from tests.upgrade.mixed_lab import MixedLab
from tests.upgrade.released import COMMITS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd (on Debian: apt-get install etcd-server)"),
    # Later releases can join the managed etcd: see test_protected_upgrade.py.
    pytest.mark.parametrize("released_code", COMMITS[:2], indirect=True, ids=lambda commit: commit[:7]),
]
UPGRADED = ("n1", "n2", "n3")
RELEASED = "n4"
JOBS_EACH = 10


@pytest.fixture
def lab(released_code: Path, tmp_path: Path) -> Iterator[MixedLab]:
    name = "p" + os.environ.get("PYTEST_XDIST_WORKER", "main") + str(os.getpid() % 10_000)
    lab = MixedLab(name, released_code, tmp_path, (*UPGRADED, RELEASED))
    try:
        lab.up("--runtime", "process", present=frozenset(UPGRADED))
        yield lab
    finally:
        lab.fofoca("lab", "down", timeout_s=120)
    assert lab_leftovers(name) == []


def test_no_job_is_lost_when_host_is_lost_with_its_disk(lab: MixedLab) -> None:
    eventually("all nodes see each other", lab.has_converged, 60)
    output = lab.fofoca.ok("cluster", "protect", "--node-api", lab.url("n1"), timeout_s=200).out
    assert "n1, n2, n3" in output
    assert "Jobs submitted through n4 are not replicated" in output
    jobs = {
        home: [lab.submit(home, argv=["sleep", "1"], cpu_milli=300) for _ in range(JOBS_EACH)] for home in lab.nodes
    }
    disk = lab.node("n3").data
    lab.fofoca.ok("lab", "kill", "n3", "--host")
    shutil.rmtree(disk)

    def states(via_node: str) -> set[str]:
        try:
            return {lab.job(via_node, job)["state"] for ids in jobs.values() for job in ids}
        except ApiProblem as problem:
            if problem.status < 500:
                raise
            return {"its loss is not known yet"}

    for via_node in ("n1", RELEASED):
        eventually(
            f"{via_node} knows of all that they ended well", lambda node=via_node: states(node) == {"succeeded"}, 120
        )
