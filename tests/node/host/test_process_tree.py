"""Tests for finding and killing real processes."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.host.process_tree import find_by_command_prefix, find_by_path_argument, is_child_of, kill_tree

PARENT = """
import subprocess, sys, threading
def run():
    child = subprocess.Popen([sys.executable, "-c", "input()", sys.argv[1] + "/child"])
    print(child.pid, flush=True)
    child.wait()
threading.Thread(target=run).start()
"""


@pytest.fixture
def family(tmp_path: Path) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Yield a process and the pid of the child that its second thread started."""
    command = [sys.executable, "-c", PARENT, str(tmp_path), "/old/node/runtime/session_holder.py"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as parent:
        assert parent.stdout is not None
        yield parent, int(parent.stdout.readline())


def test_exec_session_process_of_earlier_release_is_recognized(family: tuple[subprocess.Popen[bytes], int]) -> None:
    parent, child = family
    assert is_child_of(child, "session_holder.py")
    assert not is_child_of(child, "holder.py")
    assert not is_child_of(parent.pid, "session_holder.py")


def test_processes_are_found_by_arguments(family: tuple[subprocess.Popen[bytes], int], tmp_path: Path) -> None:
    parent, child = family
    assert list(find_by_command_prefix([sys.executable, "-c", PARENT, str(tmp_path)])) == [parent.pid]
    assert list(find_by_path_argument(tmp_path)) == [child]


def test_kill_tree_includes_children_of_all_threads(family: tuple[subprocess.Popen[bytes], int]) -> None:
    parent, child = family
    kill_tree(parent.pid)
    assert parent.stdout is not None
    assert parent.stdout.read() == b""  # the pipe closes once both processes have exited
    assert parent.wait() == -9
    assert not is_child_of(child, "session_holder.py")
