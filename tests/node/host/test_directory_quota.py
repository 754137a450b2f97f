"""Tests that file system quotas, where available, limit the size of a user's volumes."""

import shutil
import subprocess
from pathlib import Path

import pytest

from node.host.mounts.directory_quota import create_with_quota, rename_in_place

MIB = 1 << 20
DISKS = {
    "btrfs": (("mkfs.btrfs", "-q"), "loop"),
    "ext4": (("mkfs.ext4", "-qF", "-O", "quota,project", "-E", "quotatype=prjquota"), "loop,prjquota"),
    "xfs": (("mkfs.xfs", "-q"), "loop,prjquota"),
}


def run(*words: object) -> None:
    subprocess.run([str(word) for word in words], check=True, capture_output=True, timeout=30)


def fits(path: Path, size: int) -> bool:
    """Return whether a file of this size can be written without the capability to exceed quotas, as in a container."""
    write = ["dd", "if=/dev/zero", f"of={path}", "bs=1M", f"count={size // MIB}", "conv=fsync"]
    command = ["setpriv", "--bounding-set", "-sys_resource", *write]
    return subprocess.run(command, capture_output=True, check=False, timeout=30).returncode == 0


@pytest.mark.root
@pytest.mark.parametrize("kind", DISKS)
def test_directory_cannot_grow_beyond_its_quota(tmp_path: Path, kind: str) -> None:
    make, options = DISKS[kind]
    if shutil.which(make[0]) is None:
        pytest.skip(f"no {make[0]}")
    disk = tmp_path / "disk"
    mounted = tmp_path / "mounted"
    mounted.mkdir()
    with disk.open("wb") as file:
        file.truncate(320 * MIB)
    run(*make, disk)
    try:
        run("mount", "-o", options, disk, mounted)
    except subprocess.CalledProcessError as error:
        pytest.skip(f"this kernel has no quotas for it: {error.stderr.decode().strip()}")
    try:
        if kind == "btrfs":
            assert not create_with_quota(mounted / "too-early", 10 * MIB), "nobody has switched quotas on"
            run("btrfs", "quota", "enable", mounted)
        assert create_with_quota(mounted / "ana", 10 * MIB)
        assert create_with_quota(mounted / "bo", 10 * MIB)
        (mounted / "cleo/older/inner").mkdir(parents=True)
        create_with_quota(mounted / "cleo", 10 * MIB)
        rename_in_place(mounted / "cleo/older", "renamed")  # It predates the quota.
        (mounted / "cleo/renamed/inner").rename(mounted / "cleo/renamed/still-movable")
        (mounted / "ana/data").mkdir()
        assert fits(mounted / "ana/data/some", 5 * MIB)
        assert not fits(mounted / "ana/data/more", 20 * MIB)
        assert fits(mounted / "bo/some", 5 * MIB)
        assert create_with_quota(mounted / "ana", 60 * MIB), "as after a change of the configuration"
        assert fits(mounted / "ana/data/more", 20 * MIB)
    finally:
        run("umount", mounted)
