"""Tests for the detection of data directories that a reboot erases."""

from pathlib import Path

import pytest

from node.host.mounts.memory_storage import is_in_memory

DISK = "ext4 /dev/sda1 rw"
TMPFS = "tmpfs tmpfs rw"
OVERLAY = "overlay overlay rw,lowerdir=/image,upperdir=/run/upper,workdir=/run/work"


@pytest.mark.parametrize(
    ("mounts", "expected"),
    [
        ([("/", "rootfs rootfs rw")], True),
        ([("/", "rootfs rootfs rw"), ("/", DISK)], False),
        ([("/", TMPFS), ("/data", DISK)], False),
        ([("/", DISK), ("/data/fofo", TMPFS)], False),
        ([("/", DISK), ("/data", "ext4 /dev/zram0 rw")], True),
        ([("/", OVERLAY), ("/run", TMPFS)], True),
        ([("/", OVERLAY)], False),
        ([], False),
    ],
)
def test_storage_is_judged_by_the_mount_that_receives_writes(mounts, expected):
    table = "".join(f"2 1 0:1 / {point} rw - {description}\n" for point, description in mounts)
    assert is_in_memory(Path("/data/fofoca"), table.encode()) is expected


def test_symlink_to_a_real_tmpfs_is_followed(tmp_path):
    (tmp_path / "data").symlink_to("/dev/shm")
    assert is_in_memory(tmp_path / "data" / "missing")
