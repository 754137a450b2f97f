"""A released HA cluster is upgraded node by node and keeps its etcd data, task ranges, schedules and volumes."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import eventually, lab_leftovers
from tests.upgrade.mixed_lab import NODES, MixedLab
from tests.upgrade.released import COMMITS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd (on Debian: apt-get install etcd-server)"),
    pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())),
    pytest.mark.parametrize("released_code", COMMITS[2:], indirect=True, scope="module", ids=lambda each: each[:7]),
]
SMALL = ("--image", "busybox", "--cpu", "100m", "--memory", "32M")
WITH_VOLUME = (*SMALL, "--volume", "data:/data")
TASKS = 200
SCHEDULE = "/v1/schedules/yearly"


@dataclass(frozen=True)
class Upgraded:
    """An upgraded lab, and the jobs that its released nodes created."""

    lab: MixedLab
    array: int
    held: dict[str, int]
    scheduled: int


def has_ranges(lab: MixedLab, node: str) -> bool:
    return any(Path(lab.node(node).data).glob("ranges/*"))


def start_array(lab: MixedLab) -> int:
    """Submit an array of short tasks, and return while n1, which is upgraded first, works on a range of it."""
    options = (*SMALL, "--reuse", "--constraint", "node=n1", "--array", f"0-{TASKS - 1}%2")
    job = lab.old_fofoca.submit(*options, "--", "sh", "-c", "echo $FOFOCA_TASK_INDEX; sleep 0.1")
    eventually("it runs in ranges", lambda: lab.job("n1", job)["counts"].get("succeeded") and has_ranges(lab, "n1"), 60)
    return job


def cluster_is_healthy(lab: MixedLab) -> bool:
    return all(lab.client(name).get("/v1/cluster").json()["hosts_that_may_be_lost"] == 1 for name in NODES)


@pytest.fixture(scope="module")
def upgraded(released_code: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Upgraded]:
    name = "h" + os.environ.get("PYTEST_XDIST_WORKER", "main") + str(os.getpid() % 10_000)
    lab = MixedLab(name, released_code, tmp_path_factory.mktemp("links"))
    try:
        lab.up("--protected")
        lab.old_fofoca.ok("run", *WITH_VOLUME, "--", "sh", "-c", "echo stored >/data/file")
        held = {home: lab.submit(home, argv=["true"], queueing={"hold": True}) for home in NODES}
        lab.old_fofoca.ok("submit", *SMALL, "--name", "yearly", "--every", "0 0 1 1 *", "--", "true")
        scheduled = int(lab.old_fofoca.ok("schedule", "run", "yearly").out)
        lab.old_fofoca.ok("wait", scheduled)
        array = start_array(lab)
        for count in range(1, len(NODES) + 1):
            lab.run_present_on(frozenset(NODES[:count]))
            eventually("all etcd members are healthy", lambda: cluster_is_healthy(lab), 60)
        yield Upgraded(lab, array, held, scheduled)
    finally:
        lab.fofoca("lab", "down", timeout_s=120)
    assert lab_leftovers(name) == []


def test_jobs_in_the_managed_etcd_survive(upgraded: Upgraded) -> None:
    fofoca = upgraded.lab.fofoca
    fofoca.ok("release", *upgraded.held.values())
    fofoca.ok("wait", *upgraded.held.values())


def test_an_array_that_ran_in_ranges_finishes_and_keeps_its_output(upgraded: Upgraded) -> None:
    lab, job = upgraded.lab, upgraded.array
    lab.fofoca.ok("wait", job, timeout_s=120)
    assert [task["state"] for task in lab.fofoca.job(job)["tasks"]] == ["succeeded"] * TASKS
    for index in (0, TASKS - 1):
        assert lab.fofoca.ok("logs", f"{job}.{index}").out == f"{index}\n"
    eventually("the ranges are deleted", lambda: not has_ranges(lab, "n1"))


def test_a_schedule_keeps_its_history_and_runs(upgraded: Upgraded) -> None:
    lab = upgraded.lab

    def schedule() -> Any:
        return lab.client("n2").get(SCHEDULE).json()

    eventually("it lists the old run", lambda: [run["job"] for run in schedule()["runs"]] == [upgraded.scheduled], 60)
    assert schedule()["every"] == "0 0 1 1 *"
    lab.fofoca.ok("wait", int(lab.fofoca.ok("schedule", "run", "yearly").out))


def test_a_volume_keeps_its_files(upgraded: Upgraded) -> None:
    assert upgraded.lab.fofoca.ok("run", *WITH_VOLUME, "--", "cat", "/data/file").out == "stored\n"
