"""Volumes, scratch space, tmpfs mounts and secrets of real containers match the request and expose no other files."""

import os
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import FileMounts, VolumeMount
from node.host.devices.cdi import HostFile
from node.host.mounts.secret_files import SecretFiles
from node.host.mounts.staged_mounts import scratch_unavailable_reason
from node.host.mounts.volumes import VolumeRoot
from scheduler.model.spec.files import Scratch, Tmpfs
from tests.end_to_end.inside import BASE, ContainerShell, loop_files
from tests.waiting import eventually

pytestmark = [pytest.mark.lxc, pytest.mark.root]


@pytest.fixture
def inside(lxc_runtime: LxcRuntime, busybox_image: Path) -> ContainerShell:
    return ContainerShell(lxc_runtime, busybox_image)


@pytest.fixture
def homes() -> Iterator[Path]:
    """Yield a directory for volumes. Containers must not reach its sibling directory."""
    top = Path(tempfile.mkdtemp(prefix="fofoca-homes."))
    (top / "homes").mkdir()
    (top / "beside").mkdir()
    (top / "beside" / "secret").write_text("not yours")
    yield top / "homes"
    shutil.rmtree(top)


def volume(path: Path, directory: str = "", writable: bool = True, owner: str = "ana", **root: Any) -> FileMounts:
    volume_root = VolumeRoot("homes", path, writable=True, **root)
    return FileMounts(volumes=(VolumeMount(volume_root, owner, directory, "/home/ana", writable),))


async def test_home_volume_files_have_container_side_ids(inside: ContainerShell, homes: Path) -> None:
    files = volume(homes, "site", create=True, by_owner=True)
    exit_status, output = await inside.run(
        "cd /home/ana && echo hi > page && chmod 640 page && ls -ln page", files=files
    )
    assert exit_status.exit_code == 0, output
    page = homes / "ana" / "site" / "page"
    assert page.read_text() == "hi\n"
    assert (page.stat().st_uid, page.stat().st_gid) == (0, 0)
    assert output.split()[2:4] == ["0", "0"]
    again, output = await inside.run("cat /home/ana/page", files=files, user_base=BASE + 65_536)
    assert (again.exit_code, output) == (0, "hi\n"), "another range on the host, the same ids inside"


async def test_unmodified_layer_is_reused_by_next_container_of_any_owner(inside: ContainerShell, homes: Path) -> None:
    (homes / "page").write_text("there\n")
    for base in (BASE, BASE + 65_536, BASE):
        exit_status, output = await inside.run("touch /made && cat /home/ana/page", files=volume(homes), user_base=base)
        assert (exit_status.exit_code, output) == (0, "there\n")
        await inside.runtime.remove(f"1.{inside.count}.1")
        idle, output = await inside.run("true", user_base=base)
        assert (idle.exit_code, output) == (0, "")
        await inside.runtime.remove(f"1.{inside.count}.1")


async def test_volume_files_belong_to_ids_configured_for_its_root(inside: ContainerShell, homes: Path) -> None:
    os.chown(homes, 4242, 4242)
    exit_status, output = await inside.run("echo hi > /home/ana/page", files=volume(homes, first_id=4242, last_id=4242))
    assert exit_status.exit_code == 0, output
    assert (homes / "page").stat().st_uid == 4242


async def test_read_only_volume_cannot_be_written_or_remounted(inside: ContainerShell, homes: Path) -> None:
    (homes / "page").write_text("there\n")
    exit_status, output = await inside.run(
        "cat /home/ana/page; echo x > /home/ana/page && echo WRITTEN; mount -o remount,rw /home/ana && echo REMOUNTED",
        files=volume(homes, writable=False),
    )
    assert output.startswith("there\n")
    assert "WRITTEN" not in output
    assert "REMOUNTED" not in output
    assert exit_status.exit_code != 0


@pytest.mark.parametrize("target", ["../beside", "/etc", "{absolute}"])
async def test_symlink_out_of_volume_is_refused(inside: ContainerShell, homes: Path, target: str) -> None:
    (homes / "way").symlink_to(target.format(absolute=homes.parent / "beside"))
    for create in (False, True):
        with pytest.raises(StartError, match="points outside the volume"):
            await inside.run("cat /home/ana/secret", files=volume(homes, "way", create=create))
        with pytest.raises(StartError, match="points outside the volume"):
            await inside.run("true", files=volume(homes, "way/deeper", create=create))
    assert not (homes.parent / "beside" / "deeper").exists()


async def test_symlink_to_other_owners_directory_is_refused(inside: ContainerShell, homes: Path) -> None:
    (homes / "ana").mkdir()
    (homes / "bob").mkdir()
    (homes / "ana" / "way").symlink_to("../bob")
    with pytest.raises(StartError, match="points outside the volume"):
        await inside.run("true", files=volume(homes, "way", by_owner=True))
    (homes / "eve").symlink_to("bob")
    with pytest.raises(StartError, match="a symlink where none is allowed"):
        await inside.run("true", files=volume(homes, by_owner=True, owner="eve"))


async def test_directory_swapped_for_symlink_is_never_followed_out(inside: ContainerShell, homes: Path) -> None:
    """Checking a path before mounting it would lose this race.

    Containers start while a thread keeps swapping the directory.
    """
    (homes / "real").mkdir()
    (homes / "real" / "secret").write_text("mine")
    racing = threading.Event()

    def exchange() -> None:
        while not racing.is_set():
            (homes / "new").symlink_to("../beside")
            os.rename(homes / "new", homes / "way")
            os.unlink(homes / "way")
            os.rename(homes / "real", homes / "way")
            os.rename(homes / "way", homes / "real")

    racer = threading.Thread(target=exchange)
    racer.start()
    seen = []
    refused = 0
    try:
        for _ in range(15):
            try:
                seen.append((await inside.run("cat /home/ana/secret", files=volume(homes, "way")))[1])
            except StartError:
                refused += 1
    finally:
        racing.set()
        racer.join()
    assert set(seen) <= {"mine"}, seen
    assert len(seen) + refused == 15


async def test_missing_volume_directory_is_reported(inside: ContainerShell, homes: Path) -> None:
    with pytest.raises(StartError, match="not/there of volume homes: it does not exist"):
        await inside.run("true", files=volume(homes, "not/there"))


async def test_mount_target_symlink_resolves_in_image_not_on_host(inside: ContainerShell, homes: Path) -> None:
    (inside.image / "home").symlink_to(homes.parent / "beside")
    (homes / "page").write_text("there")
    try:
        exit_status, output = await inside.run(f"cat /home/ana/page; ls {homes.parent}/beside", files=volume(homes))
    finally:
        (inside.image / "home").unlink()
    assert (exit_status.exit_code, output) == (0, "thereana\n")
    assert os.listdir(homes.parent / "beside") == ["secret"]


async def test_tmpfs_is_limited_to_its_size_and_counts_as_memory(inside: ContainerShell) -> None:
    files = FileMounts(tmpfs=(Tmpfs(target="/cache", size_bytes=4 << 20),))
    exit_status, output = await inside.run("dd if=/dev/zero of=/cache/x bs=1M count=20; wc -c < /cache/x", files=files)
    assert output.splitlines()[0] == str(4 << 20)
    assert exit_status.memory_peak_bytes > 4 << 20


async def test_shared_memory_is_half_of_memory_unless_specified(inside: ContainerShell) -> None:
    line = "dd if=/dev/zero of=/dev/shm/x bs=1M count=40; wc -c < /dev/shm/x"
    for files, size_bytes in ((FileMounts(), 32 << 20), (FileMounts(shm_bytes=4 << 20), 4 << 20)):
        exit_status, output = await inside.run(line, files=files)
        assert output.splitlines()[0] == str(size_bytes)
        assert exit_status.memory_peak_bytes > size_bytes


@pytest.mark.skipif(scratch_unavailable_reason() is not None, reason=str(scratch_unavailable_reason()))
async def test_scratch_at_tmp_is_writable_by_every_user(inside: ContainerShell) -> None:
    files = FileMounts(scratch=Scratch(size_bytes=16 << 20, target="/tmp"))
    _, output = await inside.run("stat -c %a /tmp; stat -f -c %T /tmp", files=files)
    assert output.split() == ["1777", "ext2/ext3"]


@pytest.mark.skipif(scratch_unavailable_reason() is not None, reason=str(scratch_unavailable_reason()))
async def test_scratch_is_on_disk_size_limited_and_removed_with_container(inside: ContainerShell) -> None:
    files = FileMounts(scratch=Scratch(size_bytes=16 << 20))
    line = "dd if=/dev/zero of=/scratch/x bs=1M count=100; wc -c < /scratch/x; ls -lnd /scratch; ls -A /scratch"
    exit_status, output = await inside.run(line, files=files)
    written, owner, *names = output.splitlines()[:3]
    assert (12 << 20) < int(written) < (16 << 20), output
    assert owner.split()[2:4] == ["0", "0"]
    assert names == ["x"]
    assert exit_status.memory_peak_bytes <= 64 << 20
    await inside.runtime.remove("1.1.1")
    assert loop_files(inside.runtime.output.log_path("1.1.1", "stdout").parents[1]) == []


@pytest.mark.skipif(scratch_unavailable_reason() is not None, reason=str(scratch_unavailable_reason()))
async def test_writable_layer_is_limited_to_its_size(inside: ContainerShell) -> None:
    line = "dd if=/dev/zero of=/big bs=1M count=100; wc -c < /big; echo x > /etc/x; stat -c %u / /etc/hosts"
    exit_status, output = await inside.run(line, files=FileMounts(root_bytes=16 << 20))
    written, *owners = [word for word in output.splitlines() if word.isdigit()]
    assert (12 << 20) < int(written) < (16 << 20), output
    assert owners == ["0", "0"]
    assert exit_status.memory_peak_bytes <= 64 << 20
    await inside.runtime.remove("1.1.1")
    assert loop_files(inside.runtime.output.log_path("1.1.1", "stdout").parents[1]) == []


@pytest.mark.skipif(scratch_unavailable_reason() is not None, reason=str(scratch_unavailable_reason()))
async def test_large_scratch_is_sparse_until_used(inside: ContainerShell) -> None:
    line = "dd if=/dev/zero of=/scratch/x bs=1M count=1 seek=90000 && sleep 1"
    exit_status, output = await inside.run(line, files=FileMounts(scratch=Scratch(size_bytes=100 << 30)))
    assert exit_status.exit_code == 0, output
    image = inside.runtime.output.log_path("1.1.1", "stdout").with_name("scratch")
    assert image.stat().st_size == 100 << 30
    assert image.stat().st_blocks * 512 < 16 << 20


@pytest.mark.skipif(scratch_unavailable_reason() is not None, reason=str(scratch_unavailable_reason()))
async def test_oversized_scratch_is_refused_with_reason(inside: ContainerShell) -> None:
    with pytest.raises(StartError, match="cannot create a file system"):
        await inside.run("true", files=FileMounts(scratch=Scratch(size_bytes=1 << 60)))


async def test_secrets_are_readable_only_by_their_user_and_not_on_disk(inside: ContainerShell, homes: Path) -> None:
    homes.parent.chmod(0o711)
    store = SecretFiles(homes.parent / "secrets")
    try:
        directory = store.write(
            "1.1.1", {"key": b"hunter2", "other": b"x"}, {"key": BASE, "other": BASE + 1000}, (BASE, BASE)
        )
        line = "ls -ln /run/secrets; grep secrets /proc/mounts; echo x > /run/secrets/key; rm -f /run/secrets/key"
        _, output = await inside.run(f"{line}; cat /run/secrets/key", files=FileMounts(secrets=directory))
        listed = {line.split()[-1]: line.split() for line in output.splitlines() if line.startswith("-")}
        assert {name: (words[0], words[2]) for name, words in listed.items()} == {
            "key": ("-r--------", "0"),
            "other": ("-r--------", "1000"),
        }
        assert "ramfs" in output
        assert "hunter2" in output
        assert (directory / "key").read_bytes() == b"hunter2", "neither written nor removed from inside"
        files = [path for path in inside.runtime.output.log_path("1.1.1", "stdout").parent.rglob("*") if path.is_file()]
        assert [path.name for path in files if b"hunter2" in path.read_bytes()] == ["stdout"]
    finally:
        store.close()
    assert not (homes.parent / "secrets").exists()


async def test_config_files_are_mounted_read_only_at_their_targets(inside: ContainerShell, homes: Path) -> None:
    homes.parent.chmod(0o711)
    store = SecretFiles(homes.parent / "secrets")
    try:
        contents = {"0": b"said by 0\n", "1": b"#!/bin/sh\necho said by 1\n"}
        modes = {"0": 0o444, "1": 0o555}
        directory = store.write("1.1.1+configs", contents, dict.fromkeys(contents, BASE), (BASE, BASE), modes)
        configs = (HostFile(directory / "0", "/etc/passwd"), HostFile(directory / "1", "/new/folder/run"))
        line = "cat /etc/passwd; /new/folder/run; (echo x >/etc/passwd) || rm /etc/passwd || chmod 777 /new/folder/run"
        exit_status, output = await inside.run(f"{line} || ls /run/secrets", files=FileMounts(configs=configs))
        assert (exit_status.exit_code, output.splitlines()[:2]) == (1, ["said by 0", "said by 1"]), output
        assert (directory / "0").read_bytes() == contents["0"]
    finally:
        store.close()


async def test_read_only_root_allows_writes_only_in_mounts(inside: ContainerShell, homes: Path) -> None:
    mounts = volume(homes).volumes
    files = FileMounts(volumes=mounts, tmpfs=(Tmpfs(target="/cache", size_bytes=1 << 20),), read_only_root=True)
    paths = "/x /etc/x /bin/x /tmp/x /dev/shm/x /cache/x /home/ana/x"
    exit_status, output = await inside.run(f"for each in {paths}; do (echo 1 > $each) && echo $each; done", files=files)
    assert exit_status.error is None
    written = [line for line in output.splitlines() if line.startswith("/")]
    assert written == ["/tmp/x", "/dev/shm/x", "/cache/x", "/home/ana/x"]


@pytest.fixture
def lxcfs() -> Iterator[Path]:
    """Start a private lxcfs. The host's own lxcfs, if any, is not touched."""
    if shutil.which("lxcfs") is None or not Path("/dev/fuse").exists():
        pytest.skip("no lxcfs")
    mount_point = Path(tempfile.mkdtemp(prefix="fofoca-lxcfs."))
    mount_point.chmod(0o755)
    command = ["lxcfs", "-f", f"--pidfile={mount_point}.pid", str(mount_point)]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        eventually("lxcfs is mounted or has exited", lambda: mount_point.is_mount() or server.poll() is not None)
        if not mount_point.is_mount():
            pytest.skip("lxcfs can't be mounted here")
        yield mount_point
    finally:
        server.terminate()
        server.wait(10)
        subprocess.run(["umount", "-l", str(mount_point)], capture_output=True, check=False)
        mount_point.rmdir()
        Path(f"{mount_point}.pid").unlink(missing_ok=True)


async def test_lxcfs_shows_containers_own_memory_and_uptime(inside: ContainerShell, lxcfs: Path) -> None:
    inside.runtime._host = replace(inside.runtime._host, lxcfs=lxcfs)
    _, output = await inside.run("grep MemTotal /proc/meminfo; cat /proc/uptime")
    words = output.split()
    assert int(words[1]) in (64 << 10, (64 << 10) - 32), "cgroup v1 has eight pages less as its limit"
    assert float(words[3]) < 60, "up since its own start"


async def test_no_mounts_remain_after_removal(inside: ContainerShell, homes: Path) -> None:
    files = FileMounts(volumes=volume(homes).volumes, scratch=Scratch(size_bytes=8 << 20))
    await inside.run("true", files=files)
    await inside.runtime.remove("1.1.1")
    runtime_root = str(inside.runtime.output.log_path("1.1.1", "stdout").parents[2])
    left = [
        line
        for line in Path("/proc/self/mounts").read_text().splitlines()
        if runtime_root in line or str(homes) in line
    ]
    assert [line for line in left if f"{runtime_root}/mounts/" not in line] == []
    assert len(left) == 1, "the image's own mount stays for the next container"


async def test_config_file_is_added_to_image_and_tmpfs_directories(inside: ContainerShell, homes: Path) -> None:
    (inside.image / "srv").mkdir(exist_ok=True)
    (inside.image / "srv" / "of_the_image").write_text("")
    homes.parent.chmod(0o711)
    store = SecretFiles(homes.parent / "secrets")
    try:
        directory = store.write("1.1.1+configs", {"0": b"given "}, {"0": BASE}, (BASE, BASE), {"0": 0o444})
        targets = ("/srv/new", "/tmp/new", "/tmp/a/new")
        files = FileMounts(configs=tuple(HostFile(directory / "0", target) for target in targets))
        exit_status, output = await inside.run(
            "cat /srv/new /tmp/new /tmp/a/new; touch /tmp/mine; ls /srv /tmp", files=files
        )
    finally:
        store.close()
        shutil.rmtree(inside.image / "srv")
    assert exit_status.exit_code == 0, output
    assert output.split() == ["given"] * 3 + ["/srv:", "new", "of_the_image", "/tmp:", "a", "mine", "new"]


def user_volume(homes: Path, directory: str, target: str, *, is_file: bool = False) -> VolumeMount:
    root = VolumeRoot("own", homes, writable=True, create=True, by_owner=True)
    return VolumeMount(root, "ana", directory, target, True, is_file)


async def test_mounts_nest_in_user_volume_and_may_be_single_files(inside: ContainerShell, homes: Path) -> None:
    (homes / "ana/single").mkdir(parents=True)
    (homes / "ana/single/list").write_text("one\n")
    files = FileMounts(
        volumes=(
            user_volume(homes, "inner", "/app/deep/modules"),
            user_volume(homes, "single/list", "/app/list", is_file=True),
            user_volume(homes, "outer", "/app"),
        )
    )
    exit_status, output = await inside.run("touch /app/a /app/deep/modules/b; echo two >>/app/list", files=files)
    assert exit_status.exit_code == 0, output
    assert [(homes / "ana" / path).exists() for path in ("outer/a", "inner/b")] == [True, True]
    assert (homes / "ana/single/list").read_text() == "one\ntwo\n"


@pytest.mark.parametrize("is_file", [False, True])
async def test_symlink_in_volume_is_refused_as_mount_point_or_source(
    inside: ContainerShell, homes: Path, is_file: bool
) -> None:
    beside = homes.with_name("beside")
    (homes / "ana/outer").mkdir(parents=True)
    (homes / "ana/outer/link").symlink_to(beside / "secret" if is_file else beside)
    other = (
        user_volume(homes, "outer/link", "/file", is_file=True)
        if is_file
        else user_volume(homes, "inner", "/app/link/in")
    )
    with pytest.raises(StartError, match=r"is not a (regular file|directory)"):
        await inside.run("true", files=FileMounts(volumes=(user_volume(homes, "outer", "/app"), other)))
    assert os.listdir(beside) == ["secret"]
