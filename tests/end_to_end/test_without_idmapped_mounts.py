"""A node whose file system cannot be idmapped runs jobs with uploads, and leaves volumes to other nodes."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.agent.data_directory import DataDirectory
from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]
SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "32M")


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    """Put the directories that containers mount on ramfs, which no kernel can idmap."""
    fofoca.ok("lab", "up", "--nodes", 1)
    (record,) = json.loads(Path(f"/run/fofoca-lab-{fofoca.lab}/lab.json").read_text())["nodes"]
    data = DataDirectory(Path(record["data"]))
    fofoca.ok("lab", "kill", "n1")
    for directory in (data.work, data.layers, data.user_volumes):
        mount = ["mount", "--mkdir", "-t", "ramfs", "-o", "mode=700", "none", directory]
        subprocess.run(["nsenter", "--mount", f"--target={record['keeper_pid']}", *mount], check=True)
    fofoca.ok("lab", "start", "n1")
    eventually("the agent to restart", lambda: fofoca("nodes").code == 0)
    yield fofoca
    fofoca("lab", "down")


@pytest.mark.parametrize("user", ["0", "1000"])
def test_task_owns_its_upload_and_returns_an_artifact(lab: CommandLine, tmp_path: Path, user: str) -> None:
    (tmp_path / "data").write_text("input\n")
    options = ("--user", user, "--upload", tmp_path / "data", "--artifact", "out")
    job = lab.submit(*SMALL, *options, "--", "sh", "-c", "stat -c %u data >>data && mv data out")
    lab.ok("wait", job)
    lab.ok("download", job, tmp_path / "results")
    assert (tmp_path / "results/out").read_text() == f"input\n{user}\n"


def test_mounted_upload_belongs_to_root(lab: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "page").touch()
    lab.ok("service", "deploy", "web", *SMALL, "--content", f"/www={tmp_path}", "--", "sleep", "600")
    assert lab.ok("exec", "web", "--", "stat", "-c", "%u", "/www/page").out == "0\n"


def test_user_volumes_are_not_offered(lab: CommandLine) -> None:
    (node,) = lab.ok("nodes", "--json").json
    assert node["labels"]["volumes-writable"] == "homes"
