"""Tests that container directories are reused without exposing anything from the previous container."""

import os
from pathlib import Path

import pytest

from node.containers.runtime.directory import EXIT_BYTES_MAX, ContainerDirectory, all_directories
from node.containers.runtime.directory_pool import SPARES_MAX, DirectoryPool
from node.containers.runtime.errors import SpecError
from node.containers.runtime.process import ProcessRuntime
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec

LEFTOVER_FILES = ("running", "changed", "stdout", "stdout.8192", "stderr", "lease", "stop", ".lease.new", "config")


def spec(name: str, word: str = "true") -> ContainerSpec:
    return ContainerSpec(name=name, argv=(word,))


def exited_container(root: Path, name: str, word: str = "true") -> ContainerDirectory:
    """Create the directory of an exited container that left behind every possible file."""
    directory = ContainerDirectory(root / name)
    directory.create(spec(name, word))
    directory.write_directives([("workdir", "/" * 500)])
    for left in LEFTOVER_FILES:
        directory.write_in_place(left, b"started_unix_ms 5000\nchild 7\n")
    directory.write_in_place("supervisor", b"pid 1\nboot another\n")
    directory.write_exit(Exit(exit_code=3, started_unix_s=5.0, ended_unix_s=6.0))
    (directory.path / "fs" / "delta").mkdir(parents=True)
    return directory


def test_reused_directory_exposes_nothing_from_previous_container(tmp_path: Path) -> None:
    spares = DirectoryPool(tmp_path)
    assert spares.recycle(exited_container(tmp_path, "1.0.1", "long" * 1000).path)
    assert all_directories(tmp_path) == []
    again = ContainerDirectory(tmp_path / "2.0.1")
    again.create(spec("2.0.1"), spares.take())
    again.write_directives([("workdir", "/")])
    assert again.spec() == spec("2.0.1")
    assert (again.path / "orders").read_text() == "workdir /\n"
    assert (again.path / ".exit").read_bytes() == b" " * EXIT_BYTES_MAX
    assert (again.exit(), again.started_unix_s(), again.supervisor_pid()) == (None, None, None)
    assert (again.had_supervisor(), again.is_from_this_boot(), again.is_locked()) == (False, True, False)
    visible = {entry.name for entry in again.path.iterdir() if not entry.name.startswith(".")}
    assert visible == {"spec", "orders", "config"}, "the last is written anew for each container of LXC's"
    assert again.path.stat().st_mode & 0o777 == 0o711


def test_directory_reuse_neither_frees_nor_allocates_inodes(tmp_path: Path) -> None:
    spares = DirectoryPool(tmp_path)
    former = exited_container(tmp_path, "1.0.1")
    inodes = {name: (former.path / name).stat().st_ino for name in ("spec", "orders", "exit", "supervisor", "running")}
    spares.recycle(former.path)
    again = ContainerDirectory(tmp_path / "2.0.1")
    again.create(spec("2.0.1"), spares.take())
    reused = {
        name: (again.path / name).stat().st_ino for name in ("spec", "orders", ".exit", ".supervisor", ".running")
    }
    assert list(reused.values()) == list(inodes.values())


def test_container_name_conflict_leaves_existing_and_pooled_directories_intact(tmp_path: Path) -> None:
    runtime = ProcessRuntime(tmp_path, ("/bin/false",))
    root = tmp_path / "containers"
    exited_container(root, "1.0.1")
    runtime._prepare(spec("2.0.1"))
    runtime._clean_and_discard(ContainerDirectory(root / "2.0.1"))
    with pytest.raises(SpecError, match="already exists on this node"):
        runtime._prepare(spec("1.0.1"))
    assert getattr(ContainerDirectory(root / "1.0.1").exit(), "exit_code", None) == 3
    runtime._prepare(spec("3.0.1"))
    assert sorted(os.listdir(root)) == ["1.0.1", "3.0.1"]


def test_pooled_directories_are_bounded_and_removed_after_agent_restart(tmp_path: Path) -> None:
    former = ProcessRuntime(tmp_path, ("/bin/false",))
    root = tmp_path / "containers"
    for number in range(SPARES_MAX + 3):
        former._prepare(spec(f"{number}.0.1"))
    for number in range(SPARES_MAX + 3):
        former._clean_and_discard(ContainerDirectory(root / f"{number}.0.1"))
    assert len(os.listdir(root)) == SPARES_MAX
    assert ProcessRuntime(tmp_path, ("/bin/false",))._recover() == []
    assert os.listdir(root) == []


def test_missing_container_directory_is_not_pooled_for_reuse(tmp_path: Path) -> None:
    spares = DirectoryPool(tmp_path)
    assert spares.recycle(tmp_path / "1.0.1")
    assert spares.take() is None


def test_modified_layer_is_deleted_without_following_symlinks(tmp_path: Path) -> None:
    spares = DirectoryPool(tmp_path / "pool")
    outside = tmp_path / "etc"
    (tmp_path / "pool").mkdir()
    outside.mkdir()
    (outside / "hosts").write_text("the host's")
    for number, wrote in enumerate(("etc/hosts", "etc/more", "link")):
        former = exited_container(tmp_path / "pool", f"{number}.0.1")
        delta = former.path / "fs" / "delta"
        work = former.path / "fs" / "work" / "work"
        work.mkdir(parents=True)
        os.utime(former.path / "config", ns=(0, 0))  # Setup happened earlier.
        if wrote == "link":
            (delta / "etc").symlink_to(outside)
        else:
            (delta / "etc").mkdir()
            (delta / "etc" / "hosts").touch()
            (delta / wrote).touch()
        assert spares.recycle(former.path)
        spare = spares.take()
        assert spare is not None
        assert not (spare / "fs").exists()
    assert (outside / "hosts").read_text() == "the host's"


def test_unmodified_layer_is_reused_and_xattr_counts_as_modification(tmp_path: Path) -> None:
    spares = DirectoryPool(tmp_path)
    for number, touched in enumerate((False, True)):
        former = exited_container(tmp_path, f"{number}.0.1")
        etc = former.path / "fs" / "delta" / "etc"
        etc.mkdir()
        (etc / "hosts").write_text("its own")
        former.write_in_place("config", b"written when all else is there")
        inode = etc.stat().st_ino
        if touched:
            os.utime(former.path / "config", ns=(0, 0))
            os.setxattr(etc, "user.left", b"for whoever comes next")
        assert spares.recycle(former.path)
        spare = spares.take()
        assert spare is not None
        reused = spare / "fs" / "delta" / "etc"
        assert (reused.exists() and reused.stat().st_ino == inode) == (not touched)


def test_layer_with_unreliable_timestamps_is_treated_as_modified(tmp_path: Path) -> None:
    spares = DirectoryPool(tmp_path)
    second_ns = 1_000_000_000
    for number, clock in enumerate(("set back meanwhile", "of whole seconds")):
        former = exited_container(tmp_path, f"{number}.0.1")
        (former.path / "fs" / "delta" / "etc").mkdir()
        (former.path / "fs" / "delta" / "etc" / "hosts").symlink_to("/proc/mounts")
        now_ns = former.path.stat().st_ctime_ns
        later_ns = now_ns + 3600 * second_ns if clock == "set back meanwhile" else (now_ns // second_ns + 1) * second_ns
        os.utime(former.path / "config", ns=(later_ns, later_ns))
        assert spares.recycle(former.path)
        spare = spares.take()
        assert spare is not None
        assert not (spare / "fs").exists(), clock
