"""Backups succeed while real containers start and exit on their volume."""

import shutil
from pathlib import Path

import pytest

from tests.end_to_end.command_line import eventually

pytestmark = [
    pytest.mark.root,
    pytest.mark.lxc,
    pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed"),
]
TASK = ("--image", "busybox", "--cpu", "50m", "--memory", "32M", "--volume", "data:/d")


def test_backup_outlasts_the_tasks_of_its_volume(fofoca):
    fofoca.ok("lab", "up", "--nodes", 2)
    fofoca.ok("run", *TASK, "--", "mkfifo", "/d/first", "/d/second")
    (volume,) = Path(f"/var/lib/fofoca-lab-{fofoca.lab}").glob("*/volumes/*/data")
    for gate in ("first", "second"):
        fofoca.ok("submit", *TASK, "--", "sh", "-c", f"touch /tmp/{gate} /d/{gate}.runs; cat /d/{gate}")
        eventually("the task runs", (volume / f"{gate}.runs").exists)
    ends_first_task = "if [ -e /tmp/first ]; then echo >/d/first; sleep 600; fi; touch /d/dump"
    fofoca.ok("volume", "backup", "set", "data", "--every", "never", "--before", ends_first_task)
    fofoca.ok("volume", "backup", "create", "data")
    assert (volume / "dump").exists()

    fofoca.ok("submit", *TASK, "--array", "1-5000%8", "--", "sh", "-c", "echo line >>/d/log")
    eventually("the array runs", (volume / "log").exists)
    fofoca.ok("volume", "backup", "create", "data")
    assert fofoca.ok("volume", "backup", "ls", "--json").json[0]["state"] == "ok"
    size = (volume / "log").stat().st_size
    eventually("the array continues", lambda: (volume / "log").stat().st_size > size, 120)
