"""A node whose disk is filled by a container refuses new work, keeps its running tasks, and recovers."""

import os
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.factory import lxc_problems
from node.host.mounts.staged_mounts import scratch_unavailable_reason
from tests.end_to_end.command_line import CommandLine, CommandResult, eventually
from tests.end_to_end.small_disk import RESERVE_BYTES, SmallDisk

SKIP_REASONS = [*lxc_problems(), *([reason] if (reason := scratch_unavailable_reason()) else [])]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.lxc,
    pytest.mark.root,
    pytest.mark.skipif(bool(SKIP_REASONS), reason="; ".join(SKIP_REASONS)),
]
SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "24M")


class SmallNode:
    """The only node of a lab, with its data directory on a 64 MiB disk."""

    def __init__(self, lab: CommandLine, *, can_fill: bool) -> None:
        self.lab = lab
        lab.ok("lab", "up", "--nodes", 1, timeout_s=120)
        self.log = Path("/run") / f"fofoca-lab-{lab.lab}" / "n1.log"
        self.data = SmallDisk(lab, can_fill=can_fill).data

    def restart(self) -> None:
        self.lab.ok("lab", "start", "n1")
        eventually("the agent is back", lambda: self.lab("nodes").code == 0)

    def free_bytes(self) -> int:
        disk = os.statvfs(self.data)
        return disk.f_bavail * disk.f_frsize

    def running(self, job: int) -> dict[str, Any]:
        def task() -> dict[str, Any] | None:
            current = self.lab.task(job)
            assert current["state"] in ("pending", "running"), current
            return current if current["state"] == "running" else None

        running: dict[str, Any] = eventually(f"job {job} runs", task)
        return running

    def files(self) -> set[str]:
        return {str(path.relative_to(self.data)) for path in (self.data / "images").glob("*/*")}


@pytest.fixture
def node(fofoca: CommandLine, request: pytest.FixtureRequest) -> Iterator[SmallNode]:
    try:
        yield (small := SmallNode(fofoca, can_fill=request.param))
        print(small.log.read_text()[-4000:])
    finally:
        fofoca("lab", "down")


@pytest.mark.parametrize("node", [False], indirect=True)
@pytest.mark.parametrize("reuse", [(), ("--reuse", "--array", "0")])
def test_task_that_fills_disk_is_stopped_before_others_are_affected(node: SmallNode, reuse: tuple[str, ...]) -> None:
    lab = node.lab
    min_free = node.free_bytes()
    writes = "while sleep 0.2; do date >>/log || exit 1; done"
    quiet = lab.submit(*SMALL, "--", "sh", "-c", writes)
    node.running(quiet)
    head = f"head -c {min_free - RESERVE_BYTES - (2 << 20)} /dev/zero >/fill"
    fills = f"{head}; while head -c 262144 /dev/zero >>/fill; do sleep 0.15; done; sleep 600"
    # These shrinking writes add up to 7 MiB. However late the guard acts, it must do so with half of the reserve free.
    step = f"head -c $(({20 * (7 << 20)} / i / (i + 1))) /dev/zero >>/fill"
    approaches = f"{head}; i=20; while {step}; do i=$((i + 1)); sleep 0.15; done; sleep 600"
    hog = lab.submit(*SMALL, *reuse, "--", "sh", "-c", approaches)

    def is_stopped() -> bool:
        nonlocal min_free
        min_free = min(min_free, node.free_bytes())
        return lab.task(hog)["state"] not in ("pending", "running")

    eventually("the writer is stopped", is_stopped)
    ended = lab.task(hog)
    assert ended["state"] == "failed", ended
    assert "more than it requested to the disk of n1" in ended["reason"]
    assert min_free > RESERVE_BYTES // 2
    eventually("its space is free", lambda: node.free_bytes() > 2 * RESERVE_BYTES)
    lab.ok("wait", lab.submit(*SMALL, "--", "true"), "--timeout", "60s")
    if not reuse:
        lab.ok("settings", "set", "volumes/all", "size_max=8M")
        hog = lab.submit(*SMALL, "--volume", "big:/d", "--", "sh", "-c", fills.replace("/fill", "/d/fill"))
        eventually("the writer is stopped", lambda: "in the volume big" in str(lab.task(hog)), 60)
    assert node.running(quiet)["attempt"] == 1


@pytest.mark.parametrize("node", [True], indirect=True)
def test_full_disk_blocks_only_new_work(node: SmallNode, tmp_path: Path) -> None:
    lab = node.lab
    archive = archive_of(tmp_path, 8 << 20)
    quiet = lab.submit(*SMALL, "--", "sh", "-c", "echo begun; while ! [ -e /go ]; do sleep 0.1; done; echo over")
    node.running(quiet)
    images = node.files()
    hog = lab.submit(
        *SMALL, "--", "sh", "-c", "cat /dev/zero >/fill; while cat /dev/zero >>/fill; do :; done; sleep 999"
    )
    node.running(hog)
    eventually("the disk is full", lambda: node.free_bytes() < 1 << 20)

    assert_refused(lab("submit", *SMALL, "--", "true"))
    assert_refused(lab("image", "import", "large", archive))
    assert node.files() == images
    lab.ok("exec", quiet, "--", "true")
    lab.ok("lab", "kill", "n1")
    node.restart()
    assert node.running(quiet)["attempt"] == 1
    assert_refused(lab("submit", *SMALL, "--", "true"))

    lab.ok("cancel", hog)
    eventually("its space is free", lambda: node.free_bytes() > RESERVE_BYTES)
    again = eventually("new work is taken", lambda: accepted_job_id(lab("submit", *SMALL, "--", "true")))
    lab.ok("wait", again, "--timeout", "60s")
    lab.ok("image", "import", "large", archive)
    lab.ok("exec", quiet, "--", "touch", "/go")
    lab.ok("wait", quiet, "--timeout", "60s")
    assert lab.task(quiet)["attempt"] == 1
    assert lab.ok("logs", quiet).out == "begun\nover\n"


def archive_of(directory: Path, size_bytes: int) -> Path:
    (directory / "large").write_bytes(os.urandom(size_bytes))
    with tarfile.open(directory / "large.tar", "w") as tar:
        tar.add(directory / "large", "large")
    return directory / "large.tar"


def assert_refused(ran: CommandResult) -> None:
    assert ran.code != 0
    assert "disk of this node" in ran.err or "this node's disk" in ran.err.lower(), ran.err


def accepted_job_id(ran: CommandResult) -> int | None:
    with suppress(ValueError):
        return int(ran.out)
    return None
