"""After a host restarts, no old task counts as running, no task reruns unless its job allows it, and nothing is left
over.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.directory_pool import PREFIX
from node.containers.runtime.factory import lxc_problems
from node.host import cgroups
from node.host.boot import boot_id
from node.host.mounts.staged_mounts import scratch_unavailable_reason
from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.lxc,
    pytest.mark.root,
    pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())),
]
SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "24M")
SLEEP = ("--", "sleep", "1000")


@pytest.fixture
def data(fofoca: CommandLine) -> Iterator[Path]:
    """Yield the data directory of a lab's only node."""
    fofoca.ok("lab", "up", "--nodes", 1, timeout_s=60)
    yield Path("/var/lib") / f"fofoca-lab-{fofoca.lab}" / "n1"
    fofoca("lab", "down")


def wait_for_task(fofoca: CommandLine, job: int, state: str, attempt: int = 1) -> dict[str, Any]:
    def matching_task() -> dict[str, Any] | None:
        with suppress(AssertionError):  # a booting node does not respond yet
            task = fofoca.task(job)
            return task if (task["state"], task["attempt"]) == (state, attempt) else None
        return None

    task: dict[str, Any] = eventually(f"attempt {attempt} of job {job} is {state}", matching_task)
    return task


def test_host_restart_stops_tasks_restarts_services_and_cleans_up(fofoca: CommandLine, data: Path) -> None:
    scratch = () if scratch_unavailable_reason() else ("--scratch", "8M")
    service = fofoca.submit(*SMALL, *scratch, "--kind", "service", *SLEEP)
    once = fofoca.submit(*SMALL, "--attempts", 1, *SLEEP)
    never_twice = fofoca.submit(*SMALL, "--on-lost", "fail", *SLEEP)
    twice = fofoca.submit(*SMALL, "--attempts", 2, *SLEEP)
    done = fofoca.submit(*SMALL, "--", "sh", "-c", "exit 3")
    jobs = (service, once, never_twice, twice)
    for job in jobs:
        wait_for_task(fofoca, job, "running")
    wait_for_task(fofoca, done, "failed")
    eventually("this boot is known", (data / "boot").exists)

    fofoca.ok("lab", "kill", "n1", "--host")
    shutil.rmtree(data / "containers" / f"{never_twice}.0.1")  # a power loss discards unsynced files
    for name in ("running", "supervisor"):
        (data / "containers" / f"{once}.0.1" / name).unlink()
    orphaned_lock = Path(f"/run/lxc/lock{data}/containers/.9001.0.1")  # its container's directory is lost
    orphaned_lock.touch()
    simulate_reboot(data)
    fofoca.ok("lab", "start", "n1")

    for job in (service, twice):
        wait_for_task(fofoca, job, "running", attempt=2)
    for job in (once, never_twice):
        assert "the host was restarted" in wait_for_task(fofoca, job, "failed")["reason"]
    assert fofoca.task(done)["exit_code"] == 3
    eventually("this boot is known", lambda: (data / "boot").read_text() == boot_id() + "\n")
    running = {f"{service}.0.2", f"{twice}.0.2"}
    eventually("the former boot's containers are gone", lambda: remaining_containers(fofoca, data) == running)
    assert not orphaned_lock.exists()

    for job in (service, twice):
        fofoca.ok("cancel", job)
    eventually("nothing is left", lambda: remaining_containers(fofoca, data) == set())


def simulate_reboot(data: Path) -> None:
    """Rewrite the stored boot IDs to imitate a reboot, because a lab's hosts share this machine's kernel."""
    for path in (data / "boot", *data.glob("containers/*/supervisor")):
        path.write_text(path.read_text().replace(boot_id(), "0a6c1f6e-8c5e-4d2b-9b1f-3c9a7d0e5f11"))


def remaining_containers(fofoca: CommandLine, data: Path) -> set[str]:
    """Return the names of containers that still have a file, a control group, a mount point or an address record."""
    names = {entry.name for entry in (data / "containers").iterdir() if not entry.name.startswith(PREFIX)}
    names |= {entry.name for entry in (data / "staging").glob("*")}
    names |= {entry.stem for entry in (data / "network").glob("*.json")}
    names |= {entry.name for entry in (data / "secrets").glob("*")}
    for hierarchy in cgroups.detect().hierarchies:
        with suppress(FileNotFoundError):
            directory = hierarchy.mount / f"fofoca-lab-{fofoca.lab}" / "n1"
            names |= {
                name for name in os.listdir(directory) if (directory / name).is_dir() and not name.startswith("_")
            }
    return names
