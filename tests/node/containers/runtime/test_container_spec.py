"""Tests for validating and storing a `ContainerSpec`, and for reducing it to the features that a runtime supports."""

import errno
import resource
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.errors import SpecError
from node.containers.runtime.limits import AdditionalLimits
from node.containers.runtime.spec import (
    ContainerSpec,
    FileMounts,
    HostFolders,
    Privileges,
    Session,
    VolumeMount,
    missing_features,
    without_unsupported,
)
from node.host.cgroups import DiskRate, ExtraLimits
from node.host.devices.cdi import Device
from node.host.mounts.volumes import VolumeRoot
from node.network.interface import NetworkSpec
from scheduler.model.spec.files import Scratch, Tmpfs
from scheduler.model.spec.limits import Rlimit
from tests.node.containers.runtime.fake_runtime import ALL_FEATURES

FULL = ContainerSpec(
    name="12001.3.1",
    argv=("sh", "-c", "true"),
    env=(("A", "b"),),
    rootfs=Path("/images/x"),
    hostname="here",
    user_base=300_000,
    memory_bytes=1 << 20,
    cpu_milli=100,
    cpu_limit_milli=200,
    pids_max=5,
    tmpfs_bytes=1 << 20,
    reuse="12001",
    systemd=True,
    sysctls=("net.core.somaxconn=1024",),
    network=NetworkSpec("br0", "10.0.0.2/24", "10.0.0.1", "02:00:00:00:00:01", 1400),
    files=FileMounts(
        volumes=(VolumeMount(VolumeRoot("homes", Path("/srv"), owners=frozenset({"ana"})), "ana", "a", "/home", True),),
        tmpfs=(Tmpfs(target="/cache", size_bytes=4096),),
        scratch=Scratch(size_bytes=8 << 20),
        secrets=Path("/run/secrets/x"),
        read_only_root=True,
        root_bytes=8 << 20,
        shm_bytes=1 << 20,
    ),
    privileges=Privileges(("kill",), Path("/etc/strict.seccomp"), ("/proc/stat",), "a:b:c:s0"),
    user=(7, 8),
    groups=(9,),
    limits=AdditionalLimits(
        ExtraLimits(cores=(0, 2), disks=(DiskRate("8:0", 1), DiskRate("8:16", write_ops=2))),
        (Device(Path("/dev/fuse"), "c 10:229 rw"),),
        (Rlimit(name="nofile", soft=64, hard=-1),),
    ),
    host_folders=HostFolders(writable=("/home",)),
    session=Session(uid=1000, gid=1000),
    script="#!/bin/sh",
    labels=(("owner", "ana"),),
)
GRANTED = {
    "sysctls",
    "systemd",
    "user",
    "limits",
    "devices",
    "rlimits",
    "tmpfs",
    "volumes",
    "scratch",
    "secrets",
    "read_only_root",
    "root_bytes",
    "shm",
    "capabilities",
    "seccomp",
    "masked_paths",
    "selinux",
    "session",
    "host_folders",
    "script",
}


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("name", "../etc"),
        ("name", ""),
        ("name", "A"),
        ("name", "a" * 64),
        ("name", ".a"),
        ("name", "a\n"),
        ("argv", ()),
        ("argv", ("",)),
        ("argv", ("a\0b",)),
        ("argv", ("x" * 100_000,) * 21),
        ("env", (("A=B", "c"),)),
        ("env", (("A", "c\0"),)),
        ("hostname", "a.b"),
        ("hostname", "a\nlxc.cap.keep = sys_admin"),
        ("workdir", "relative"),
        ("workdir", "/a\nlxc.hook.start-host = /bin/sh"),
        ("rootfs", Path("relative")),
    ],
)
def test_invalid_field_is_named_in_error(field: str, value: object) -> None:
    fields: dict[str, Any] = {"name": "a", "argv": ("x",)} | {field: value}
    with pytest.raises(SpecError, match=field):
        ContainerSpec(**fields)


def test_reducing_spec_for_a_runtime_removes_only_unsupported_features() -> None:
    bare = without_unsupported(FULL, frozenset())
    done_later = {"freeze", "enter"}  # used at run time, never in a spec
    assert set(missing_features(FULL, frozenset())) == ALL_FEATURES - done_later - {"root_volume", "result_file"}
    assert set(missing_features(bare, frozenset())) == GRANTED | {"rootfs"}, (
        "what a job asked for by name is refused, never left out"
    )
    assert (bare.name, bare.argv, bare.env, bare.labels) == (FULL.name, FULL.argv, FULL.env, FULL.labels)
    assert without_unsupported(FULL, ALL_FEATURES) == FULL


def test_spec_round_trips_through_disk(tmp_path: Path) -> None:
    directory = ContainerDirectory(tmp_path / FULL.name)
    directory.create(FULL)
    assert directory.spec() == FULL


def test_short_write_raises_instead_of_truncating(tmp_path: Path) -> None:
    """On a full disk, the kernel writes the first part of the data and reports success."""
    directory = ContainerDirectory(tmp_path / "a")
    directory.create(ContainerSpec(name="a", argv=("x",)))
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (8192, hard))
    try:
        for write in (directory.write, directory.write_in_place):
            with pytest.raises(OSError):
                write("config", b"x" * 10_000)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_full_disk_allows_renewing_lease_but_not_creating_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    old, new = (ContainerDirectory(tmp_path / name) for name in "ab")
    for directory in (old, new):
        directory.create(ContainerSpec(name=directory.name, argv=("x",)))
    old.write_lease(99_999)
    monkeypatch.setattr(ContainerDirectory, "write", full)
    old.write_lease(100_000)
    assert old.lease_deadline_ms() == 100_000
    with pytest.raises(OSError, match="No space left"):
        new.write_lease(100_000)
    assert new.lease_deadline_ms() is None


@pytest.mark.parametrize("content", [b"", b"{", b'{"name": "../x", "argv": ["a"]}', b"\xff"])
def test_corrupt_spec_file_reads_as_none(tmp_path: Path, content: bytes) -> None:
    directory = ContainerDirectory(tmp_path / "a")
    directory.create(ContainerSpec(name="a", argv=("x",)))
    (directory.path / "spec").write_bytes(content)
    assert directory.spec() is None


@pytest.mark.parametrize("content", ["", "exit_code 0", "exit_code x\nended_unix_ms 5\n", "\0\0\0"])
def test_corrupt_exit_record_is_read_as_far_as_possible(tmp_path: Path, content: str) -> None:
    directory = ContainerDirectory(tmp_path / "a")
    directory.create(ContainerSpec(name="a", argv=("x",)))
    (directory.path / "exit").write_text(content)
    ending = directory.exit()
    assert ending is None or ending.exit_code is None
