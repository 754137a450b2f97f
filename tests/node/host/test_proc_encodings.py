"""Tests for parsing /proc files that contain user-chosen names, which can have any encoding or be invalid text."""

import os
import subprocess
import sys
from pathlib import Path

from fofoca_cli.lab.state import start_ticks
from node.containers.runtime.process import _stat
from node.host.agent_limits import read_agent_limits
from node.host.cgroups.layouts import detect
from node.host.mounts.mount_calls import list_mount_points
from node.host.process_tree import find_init_process

PR_SET_NAME = 15
TRUNCATED_NAME = "a数据处理程序".encode()[:15]
"""The kernel truncates a process name to 15 bytes."""


def test_process_name_may_contain_any_bytes() -> None:
    program = (
        f"import ctypes, sys; ctypes.CDLL(None).prctl({PR_SET_NAME}, {TRUNCATED_NAME!r}, 0, 0, 0); print(flush=True); "
        "input()"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        assert Path(f"/proc/{child.pid}/comm").read_bytes() == TRUNCATED_NAME + b"\n"
        assert _stat(child.pid)[0] > 0
        assert start_ticks(child.pid) > 0
        assert find_init_process([child.pid]) is None
        child.kill()


def test_mount_point_may_contain_any_bytes(tmp_path: Path) -> None:
    mount_points = [b"/media/M\xfcller", "/media/\u2028\xa0データ".encode(), b"/media/with\\040space"]
    table = b"".join(b"36 35 8:1 / %s rw - ext4 /dev/x rw\n" % mount_point for mount_point in mount_points)
    assert [os.fsencode(mount_point) for mount_point in list_mount_points(table)] == [
        *mount_points[:2],
        b"/media/with space",
    ]
    mounts = "".join(f"/dev/x {os.fsdecode(mount_point)} ext4 rw 0 0\n" for mount_point in mount_points)
    assert len(detect(mounts + "c /sys/fs/cgroup cgroup2 rw 0 0\n", "0::/\n").hierarchies) == 1
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_bytes(table)
    assert read_agent_limits(tmp_path / "proc", tmp_path).layout == "none"
