"""Request and update limits on a lab of two nodes, and check the kernel's values and the refusals."""

import tempfile
from pathlib import Path
from typing import Any

import pytest

from node.images.busybox import build_busybox_rootfs
from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.slow, pytest.mark.lxc, pytest.mark.root]

GROUPS = Path("/sys/fs/cgroup")
SMALL = ("--cpu", "100m", "--memory", "32M", "--image", "busybox")


@pytest.fixture(scope="module", autouse=True)
def lab(fofoca: CommandLine, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    fofoca.ok("lab", "up", "--nodes", 2)
    status: dict[str, Any] = fofoca.ok("lab", "status", "--json").json
    if status["runtime"] != "lxc":
        pytest.skip("plain processes have no limits")
    with tempfile.TemporaryDirectory() as directory:
        build_busybox_rootfs(Path(directory) / "rootfs")
        fofoca.ok("image", "import", "busybox", Path(directory) / "rootfs")
    return status


def running(fofoca: CommandLine, *options: str) -> int:
    job = fofoca.submit(*SMALL, *options, "--", "sleep", "300")
    eventually("it runs", lambda: fofoca.task(job)["state"] == "running")
    return job


def read_limit(fofoca: CommandLine, job: int, *names: str, index: int = 0) -> str:
    """Return a limit as the task sees it, from whichever of the named files this cgroup version has."""
    task = f"fofoca-lab-{fofoca.lab}/{fofoca.task(job, index)['node']}/{job}.{index}.1/payload/lxc"
    hierarchies = (GROUPS / name.partition(".")[0] for name in names)
    files = [
        hierarchy / task / name
        for hierarchy, name in zip(hierarchies, names, strict=True)
        if (hierarchy / task / name).exists()
    ]
    files += [GROUPS / task / name for name in names if (GROUPS / task / name).exists()]
    return files[0].read_text().strip() if files else ""


def memory(fofoca: CommandLine, job: int, index: int = 0) -> str:
    return read_limit(fofoca, job, "memory.limit_in_bytes", "memory.max", index=index)


def test_running_job_is_updated_through_any_node(fofoca: CommandLine, lab: dict[str, Any]) -> None:
    job = running(fofoca)
    assert memory(fofoca, job) == str(32 << 20)
    for pids, node in enumerate(lab["nodes"], 40):
        changed = fofoca.ok("update", "--node-api", node["api"], job, "--memory", f"{pids}M", "--pids", pids)
        assert changed.out == f"{job}: updated, 1 running task\n"
        assert memory(fofoca, job) == str(pids << 20)
        assert read_limit(fofoca, job, "pids.max") == str(pids)
    fofoca.ok("cancel", job)


def test_update_beyond_node_capacity_is_refused_and_changes_nothing(fofoca: CommandLine) -> None:
    job = running(fofoca)
    refused = fofoca("update", job, "--memory", "9000G", "--pids", "7")
    assert refused.code != 0
    assert "memory" in refused.err
    assert "Cannot update job" in refused.err
    assert memory(fofoca, job) == str(32 << 20)
    assert read_limit(fofoca, job, "pids.max") != "7"
    fofoca.ok("cancel", job)


def test_single_array_task_can_be_updated(fofoca: CommandLine) -> None:
    job = running(fofoca, "--array", "0-1")
    eventually("it runs", lambda: fofoca.task(job, 1)["state"] == "running")
    fofoca.ok("update", f"{job}.0", "--limit-memory", "64M")
    assert memory(fofoca, job) == str(64 << 20)
    assert memory(fofoca, job, index=1) == str(32 << 20)
    fofoca.ok("cancel", job)


def test_rlimits_match_request(fofoca: CommandLine) -> None:
    line = "ulimit -n; ulimit -Hn; ulimit -c"
    job = fofoca.submit(*SMALL, "--rlimit", "nofile=100:200", "--", "sh", "-c", line)
    fofoca.ok("wait", job)
    assert fofoca.ok("logs", job).out.split() == ["100", "200", "0"]


def test_job_with_unsupported_limits_stays_pending_with_reason(fofoca: CommandLine) -> None:
    job = fofoca.submit(*SMALL, "--device", "nosuch", "--rlimit", "nofile=100000000", "--", "true")
    explanation = fofoca.ok("explain", job).out
    assert "no device named nosuch" in explanation
    fofoca.ok("cancel", job)
    other = fofoca.submit(*SMALL, "--swap", "1G", "--", "true")
    assert "maximum swap is below" in fofoca.ok("explain", other).out
    fofoca.ok("cancel", other)


def test_user_errors_print_one_line(fofoca: CommandLine) -> None:
    for words in (
        ("update", "x", "--memory", "1M"),
        ("update", "12001"),
        ("update", "999999999001", "--memory", "64M"),
        ("submit", *SMALL, "--rlimit", "nofile=x", "--", "true"),
        ("submit", *SMALL, "--cores", "3-1", "--", "true"),
        ("submit", *SMALL, "--disk-limit", "speed=9", "--", "true"),
    ):
        ran = fofoca(*words)
        assert ran.code != 0, words
        assert ran.err.startswith("fofoca: "), ran.err
        assert len(ran.err.splitlines()) == 1, ran.err
