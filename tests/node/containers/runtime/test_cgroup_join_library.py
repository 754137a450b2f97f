"""Tests for the preloaded library that makes LXC's programs join existing cgroups.

The library does not affect other programs, and LXC never runs outside its cgroups.
"""

import shutil
import subprocess
from pathlib import Path

import pytest

from node.containers.runtime.lxc import cgroup_joiner

LXC = shutil.which("lxc-execute")


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    library = cgroup_joiner.build(tmp_path_factory.mktemp("join"), LXC) if LXC else None
    if library is None:
        pytest.skip("no LXC or no compiler")
    return library


def test_cgroup_join_library_does_not_affect_other_programs(library: Path) -> None:
    env = {"LD_PRELOAD": str(library), "FOFOCA_GROUPS": "/nowhere/tasks"}
    done = subprocess.run(["/bin/sh", "-c", "echo $FOFOCA_GROUPS"], env=env, capture_output=True, check=True)
    assert (done.stdout, done.stderr) == (b"/nowhere/tasks\n", b"")


def test_lxc_does_not_start_if_it_cannot_join_its_cgroups(library: Path) -> None:
    env = {"LD_PRELOAD": str(library), "FOFOCA_GROUPS": "/dev/null:/nowhere/tasks"}
    done = subprocess.run([str(LXC), "--version"], env=env, capture_output=True, check=False)
    assert (done.returncode, done.stdout) == (126, b"")
