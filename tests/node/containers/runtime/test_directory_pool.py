"""Directories are used again, and nothing of the container before shows through."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from node.containers.runtime.directory import EXIT_BYTES_MAX, ContainerDirectory, all_directories
from node.containers.runtime.directory_pool import SPARES_MAX, DirectoryPool
from node.containers.runtime.errors import SpecError
from node.containers.runtime.process import ProcessRuntime
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec

LEFT = ("running", "changed", "stdout", "stdout.8192", "stderr", "lease", "stop", ".lease.new", "config")


def spec(name: str, word: str = "true") -> ContainerSpec:
    return ContainerSpec(name=name, argv=(word,))


def ended(root: Path, name: str, word: str = "true") -> ContainerDirectory:
    """A container that left behind all that one can."""
    directory = ContainerDirectory(root / name)
    directory.create(spec(name, word))
    directory.write_orders([("workdir", "/" * 500)])
    for left in LEFT:
        directory.write_once(left, b"started_unix_ms 5000\nchild 7\n")
    directory.write_once("supervisor", b"pid 1\nboot another\n")
    directory.write_exit(Exit(exit_code=3, started_unix_s=5.0, ended_unix_s=6.0))
    (directory.path / "fs" / "delta").mkdir(parents=True)
    return directory


def test_a_directory_that_is_used_again_shows_nothing_of_the_container_before(tmp_path: Path) -> None:
    spares = DirectoryPool(tmp_path)
    assert spares.give(ended(tmp_path, "1.0.1", "long" * 1000).path)
    assert all_directories(tmp_path) == []
    again = ContainerDirectory(tmp_path / "2.0.1")
    again.create(spec("2.0.1"), spares.take())
    again.write_orders([("workdir", "/")])
    assert again.spec() == spec("2.0.1")
    assert (again.path / "orders").read_text() == "workdir /\n"
    assert (again.path / ".exit").read_bytes() == b" " * EXIT_BYTES_MAX
    assert (again.exit(), again.started_unix_s(), again.supervisor_pid()) == (None, None, None)
    assert (again.had_supervisor(), again.of_this_boot(), again.is_locked()) == (False, True, False)
    shown = {entry.name for entry in again.path.iterdir() if not entry.name.startswith(".")}
    assert shown == {"spec", "orders", "config"}, "the last is written anew for each container of LXC's"
    assert again.path.stat().st_mode & 0o777 == 0o711


def test_no_inode_is_freed_or_made_where_a_container_follows_another(tmp_path: Path) -> None:
    spares = DirectoryPool(tmp_path)
    former = ended(tmp_path, "1.0.1")
    inodes = {name: (former.path / name).stat().st_ino for name in ("spec", "orders", "exit", "supervisor", "running")}
    spares.give(former.path)
    again = ContainerDirectory(tmp_path / "2.0.1")
    again.create(spec("2.0.1"), spares.take())
    kept = {name: (again.path / name).stat().st_ino for name in ("spec", "orders", ".exit", ".supervisor", ".running")}
    assert list(kept.values()) == list(inodes.values())


def test_a_name_that_is_taken_stays_as_it_is_and_the_spare_serves_the_next(tmp_path: Path) -> None:
    runtime = ProcessRuntime(tmp_path, ("/bin/false",))
    root = tmp_path / "containers"
    ended(root, "1.0.1")
    runtime._prepare(spec("2.0.1"))
    runtime._clean_and_discard(ContainerDirectory(root / "2.0.1"))
    with pytest.raises(SpecError, match="no container here has"):
        runtime._prepare(spec("1.0.1"))
    assert getattr(ContainerDirectory(root / "1.0.1").exit(), "exit_code", None) == 3
    runtime._prepare(spec("3.0.1"))
    assert sorted(os.listdir(root)) == ["1.0.1", "3.0.1"]


def test_spares_are_bounded_and_those_of_a_former_agent_removed(tmp_path: Path) -> None:
    former = ProcessRuntime(tmp_path, ("/bin/false",))
    root = tmp_path / "containers"
    for number in range(SPARES_MAX + 3):
        former._prepare(spec(f"{number}.0.1"))
    for number in range(SPARES_MAX + 3):
        former._clean_and_discard(ContainerDirectory(root / f"{number}.0.1"))
    assert len(os.listdir(root)) == SPARES_MAX
    assert ProcessRuntime(tmp_path, ("/bin/false",))._recover() == []
    assert os.listdir(root) == []


def test_what_is_gone_already_makes_no_spare(tmp_path: Path) -> None:
    spares = DirectoryPool(tmp_path)
    assert spares.give(tmp_path / "1.0.1")
    assert spares.take() is None


def test_of_a_container_that_wrote_into_its_layer_all_goes_and_no_link_is_followed(tmp_path: Path) -> None:
    spares, outside = DirectoryPool(tmp_path / "pool"), tmp_path / "etc"
    (tmp_path / "pool").mkdir()
    outside.mkdir()
    (outside / "hosts").write_text("the host's")
    for number, wrote in enumerate(("etc/hosts", "etc/more", "link")):
        former = ended(tmp_path / "pool", f"{number}.0.1")
        delta, work = former.path / "fs" / "delta", former.path / "fs" / "work" / "work"
        work.mkdir(parents=True)
        os.utime(former.path / "config", ns=(0, 0))  # it was set up a while before
        if wrote == "link":
            (delta / "etc").symlink_to(outside)
        else:
            (delta / "etc").mkdir()
            (delta / "etc" / "hosts").touch()
            (delta / wrote).touch()
        assert spares.give(former.path)
        spare = spares.take()
        assert spare is not None
        assert not (spare / "fs").exists()
    assert (outside / "hosts").read_text() == "the host's"


def test_a_layer_that_nobody_touched_serves_the_next_and_an_attribute_is_a_touch(tmp_path: Path) -> None:
    spares = DirectoryPool(tmp_path)
    for number, touched in enumerate((False, True)):
        former = ended(tmp_path, f"{number}.0.1")
        etc = former.path / "fs" / "delta" / "etc"
        etc.mkdir()
        (etc / "hosts").write_text("its own")
        former.write_once("config", b"written when all else is there")
        inode = etc.stat().st_ino
        if touched:
            os.utime(former.path / "config", ns=(0, 0))
            os.setxattr(etc, "user.left", b"for whoever comes next")
        assert spares.give(former.path)
        spare = spares.take()
        assert spare is not None
        kept = spare / "fs" / "delta" / "etc"
        assert (kept.exists() and kept.stat().st_ino == inode) == (not touched)


def test_times_that_tell_nothing_make_no_layer_an_untouched_one(tmp_path: Path) -> None:
    spares, second_ns = DirectoryPool(tmp_path), 1_000_000_000
    for number, clock in enumerate(("set back meanwhile", "of whole seconds")):
        former = ended(tmp_path, f"{number}.0.1")
        (former.path / "fs" / "delta" / "etc").mkdir()
        (former.path / "fs" / "delta" / "etc" / "hosts").symlink_to("/proc/mounts")
        now_ns = former.path.stat().st_ctime_ns
        later_ns = now_ns + 3600 * second_ns if clock == "set back meanwhile" else (now_ns // second_ns + 1) * second_ns
        os.utime(former.path / "config", ns=(later_ns, later_ns))
        assert spares.give(former.path)
        spare = spares.take()
        assert spare is not None
        assert not (spare / "fs").exists(), clock
