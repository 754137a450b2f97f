"""Volumes, scratch, files in memory and secrets of real containers: they are what was asked and lead nowhere else."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from node.base.host.devices.cdi import HostFile
from node.base.host.mounts.secret_files import SecretFiles
from node.base.host.mounts.staged_mounts import scratch_obstacle
from node.base.host.mounts.volumes import VolumeRoot
from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.host_facts import lxcfs_files
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import FileMounts, VolumeMount
from scheduler.model.spec.files import Scratch, Tmpfs
from tests.end_to_end.inside import BASE, Inside, loop_files

pytestmark = [pytest.mark.lxc, pytest.mark.root]


@pytest.fixture
def inside(lxc_runtime: LxcRuntime, busybox_image: Path) -> Inside:
    return Inside(lxc_runtime, busybox_image)


@pytest.fixture
def homes() -> Iterator[Path]:
    """A directory of volumes; what is beside it must not be reached."""
    top = Path(tempfile.mkdtemp(prefix="fofoca-homes."))
    (top / "homes").mkdir()
    (top / "beside").mkdir()
    (top / "beside" / "secret").write_text("not yours")
    yield top / "homes"
    shutil.rmtree(top)


def volume(path: Path, folder: str = "", writable: bool = True, owner: str = "ana", **root: Any) -> FileMounts:
    where = VolumeRoot("homes", path, writable=True, **root)
    return FileMounts(volumes=(VolumeMount(where, owner, folder, "/home/ana", writable),))


async def test_a_home_directory_is_written_under_the_ids_it_has_inside(inside: Inside, homes: Path) -> None:
    files = volume(homes, "site", create=True, by_owner=True)
    ending, output = await inside.run("cd /home/ana && echo hi > page && chmod 640 page && ls -ln page", files=files)
    assert ending.exit_code == 0, output
    page = homes / "ana" / "site" / "page"
    assert page.read_text() == "hi\n"
    assert (page.stat().st_uid, page.stat().st_gid) == (0, 0)
    assert output.split()[2:4] == ["0", "0"]
    again, output = await inside.run("cat /home/ana/page", files=files, user_base=BASE + 65_536)
    assert (again.exit_code, output) == (0, "hi\n"), "another range on the host, the same ids inside"


async def test_the_layer_of_one_that_wrote_nothing_serves_the_next_whoever_owns_it(inside: Inside, homes: Path) -> None:
    (homes / "page").write_text("there\n")
    for base in (BASE, BASE + 65_536, BASE):
        ending, output = await inside.run("touch /made && cat /home/ana/page", files=volume(homes), user_base=base)
        assert (ending.exit_code, output) == (0, "there\n")
        await inside.runtime.remove(f"1.{inside.count}.1")
        idle, output = await inside.run("true", user_base=base)
        assert (idle.exit_code, output) == (0, "")
        await inside.runtime.remove(f"1.{inside.count}.1")


async def test_files_on_a_volume_belong_to_the_ids_given_for_its_root(inside: Inside, homes: Path) -> None:
    os.chown(homes, 4242, 4242)
    ending, output = await inside.run("echo hi > /home/ana/page", files=volume(homes, first_id=4242, last_id=4242))
    assert ending.exit_code == 0, output
    assert (homes / "page").stat().st_uid == 4242


async def test_a_read_only_volume_can_be_neither_written_nor_remounted(inside: Inside, homes: Path) -> None:
    (homes / "page").write_text("there\n")
    ending, output = await inside.run(
        "cat /home/ana/page; echo x > /home/ana/page && echo WRITTEN; mount -o remount,rw /home/ana && echo REMOUNTED",
        files=volume(homes, writable=False),
    )
    assert output.startswith("there\n")
    assert "WRITTEN" not in output
    assert "REMOUNTED" not in output
    assert ending.exit_code != 0


@pytest.mark.parametrize("target", ["../beside", "/etc", "{absolute}"])
async def test_a_link_out_of_a_volume_is_no_way_out(inside: Inside, homes: Path, target: str) -> None:
    (homes / "way").symlink_to(target.format(absolute=homes.parent / "beside"))
    for create in (False, True):
        with pytest.raises(StartError, match="leads out of the volume"):
            await inside.run("cat /home/ana/secret", files=volume(homes, "way", create=create))
        with pytest.raises(StartError, match="leads out of the volume"):
            await inside.run("true", files=volume(homes, "way/deeper", create=create))
    assert not (homes.parent / "beside" / "deeper").exists()


async def test_a_link_to_another_owners_folder_is_no_way_either(inside: Inside, homes: Path) -> None:
    (homes / "ana").mkdir()
    (homes / "bob").mkdir()
    (homes / "ana" / "way").symlink_to("../bob")
    with pytest.raises(StartError, match="leads out of the volume"):
        await inside.run("true", files=volume(homes, "way", by_owner=True))
    (homes / "eve").symlink_to("bob")
    with pytest.raises(StartError, match="a link where none may be"):
        await inside.run("true", files=volume(homes, by_owner=True, owner="eve"))


async def test_a_folder_that_turns_into_a_link_meanwhile_is_never_followed_out(inside: Inside, homes: Path) -> None:
    """The race that checking paths before mounting them loses: many starts while another exchanges the folder."""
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
    seen, refused = [], 0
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


async def test_a_folder_that_is_missing_is_named(inside: Inside, homes: Path) -> None:
    with pytest.raises(StartError, match="volume homes, folder not/there: there is no such folder"):
        await inside.run("true", files=volume(homes, "not/there"))


async def test_a_volume_goes_where_a_link_leads_in_the_image_not_on_the_host(inside: Inside, homes: Path) -> None:
    (inside.image / "home").symlink_to(homes.parent / "beside")
    (homes / "page").write_text("there")
    try:
        ending, output = await inside.run(f"cat /home/ana/page; ls {homes.parent}/beside", files=volume(homes))
    finally:
        (inside.image / "home").unlink()
    assert (ending.exit_code, output) == (0, "thereana\n")
    assert os.listdir(homes.parent / "beside") == ["secret"]


async def test_files_in_memory_end_at_their_size_and_count_as_memory(inside: Inside) -> None:
    files = FileMounts(tmpfs=(Tmpfs(target="/cache", size_bytes=4 << 20),))
    ending, output = await inside.run("dd if=/dev/zero of=/cache/x bs=1M count=20; wc -c < /cache/x", files=files)
    assert output.splitlines()[0] == str(4 << 20)
    assert ending.memory_peak_bytes > 4 << 20


async def test_shared_memory_is_half_of_the_memory_or_as_asked(inside: Inside) -> None:
    line = "dd if=/dev/zero of=/dev/shm/x bs=1M count=40; wc -c < /dev/shm/x"
    for files, size_bytes in ((FileMounts(), 32 << 20), (FileMounts(shm_bytes=4 << 20), 4 << 20)):
        ending, output = await inside.run(line, files=files)
        assert output.splitlines()[0] == str(size_bytes)
        assert ending.memory_peak_bytes > size_bytes


@pytest.mark.skipif(scratch_obstacle() is not None, reason=str(scratch_obstacle()))
async def test_scratch_in_place_of_tmp_is_for_every_user(inside: Inside) -> None:
    files = FileMounts(scratch=Scratch(size_bytes=16 << 20, target="/tmp"))
    _, output = await inside.run("stat -c %a /tmp; stat -f -c %T /tmp", files=files)
    assert output.split() == ["1777", "ext2/ext3"]


@pytest.mark.skipif(scratch_obstacle() is not None, reason=str(scratch_obstacle()))
async def test_scratch_is_on_disk_ends_at_its_size_and_goes_with_the_container(inside: Inside) -> None:
    files = FileMounts(scratch=Scratch(size_bytes=16 << 20))
    line = "dd if=/dev/zero of=/scratch/x bs=1M count=100; wc -c < /scratch/x; ls -lnd /scratch; ls -A /scratch"
    ending, output = await inside.run(line, files=files)
    written, owner, *names = output.splitlines()[:3]
    assert (12 << 20) < int(written) < (16 << 20), output
    assert owner.split()[2:4] == ["0", "0"]
    assert names == ["x"]
    assert ending.memory_peak_bytes <= 64 << 20
    await inside.runtime.remove("1.1.1")
    assert loop_files(inside.runtime.log_path("1.1.1", "stdout").parents[1]) == []


@pytest.mark.skipif(scratch_obstacle() is not None, reason=str(scratch_obstacle()))
async def test_what_is_written_over_the_image_ends_at_its_size(inside: Inside) -> None:
    line = "dd if=/dev/zero of=/big bs=1M count=100; wc -c < /big; echo x > /etc/x; stat -c %u / /etc/hosts"
    ending, output = await inside.run(line, files=FileMounts(root_bytes=16 << 20))
    written, *owners = [word for word in output.splitlines() if word.isdigit()]
    assert (12 << 20) < int(written) < (16 << 20), output
    assert owners == ["0", "0"]
    assert ending.memory_peak_bytes <= 64 << 20
    await inside.runtime.remove("1.1.1")
    assert loop_files(inside.runtime.log_path("1.1.1", "stdout").parents[1]) == []


@pytest.mark.skipif(scratch_obstacle() is not None, reason=str(scratch_obstacle()))
async def test_much_scratch_takes_little_room_until_it_is_used(inside: Inside) -> None:
    line = "dd if=/dev/zero of=/scratch/x bs=1M count=1 seek=90000 && sleep 1"
    ending, output = await inside.run(line, files=FileMounts(scratch=Scratch(size_bytes=100 << 30)))
    assert ending.exit_code == 0, output
    image = inside.runtime.log_path("1.1.1", "stdout").with_name("scratch")
    assert image.stat().st_size == 100 << 30
    assert image.stat().st_blocks * 512 < 16 << 20


@pytest.mark.skipif(scratch_obstacle() is not None, reason=str(scratch_obstacle()))
async def test_scratch_larger_than_any_file_system_is_refused_in_words(inside: Inside) -> None:
    with pytest.raises(StartError, match="a file system of its own"):
        await inside.run("true", files=FileMounts(scratch=Scratch(size_bytes=1 << 60)))


async def test_secrets_are_readable_by_their_user_alone_and_on_no_disk(inside: Inside, homes: Path) -> None:
    homes.parent.chmod(0o711)
    store = SecretFiles(homes.parent / "secrets")
    try:
        folder = store.write("1.1.1", {"key": b"hunter2", "other": b"x"}, {"key": BASE, "other": BASE + 1000}, BASE)
        line = "ls -ln /run/secrets; grep secrets /proc/mounts; echo x > /run/secrets/key; rm -f /run/secrets/key"
        _, output = await inside.run(f"{line}; cat /run/secrets/key", files=FileMounts(secrets=folder))
        listed = {line.split()[-1]: line.split() for line in output.splitlines() if line.startswith("-")}
        assert {name: (words[0], words[2]) for name, words in listed.items()} == {
            "key": ("-r--------", "0"),
            "other": ("-r--------", "1000"),
        }
        assert "ramfs" in output
        assert "hunter2" in output
        assert (folder / "key").read_bytes() == b"hunter2", "neither written nor removed from inside"
        files = [path for path in inside.runtime.log_path("1.1.1", "stdout").parent.rglob("*") if path.is_file()]
        assert [path.name for path in files if b"hunter2" in path.read_bytes()] == ["stdout"]
    finally:
        store.close()
    assert not (homes.parent / "secrets").exists()


async def test_single_files_are_where_they_were_asked_for_and_can_only_be_read(inside: Inside, homes: Path) -> None:
    homes.parent.chmod(0o711)
    store = SecretFiles(homes.parent / "secrets")
    try:
        contents, modes = {"0": b"said by 0\n", "1": b"#!/bin/sh\necho said by 1\n"}, {"0": 0o444, "1": 0o555}
        folder = store.write("1.1.1+configs", contents, dict.fromkeys(contents, BASE), BASE, modes)
        configs = (HostFile(folder / "0", "/etc/passwd"), HostFile(folder / "1", "/new/folder/run"))
        line = "cat /etc/passwd; /new/folder/run; (echo x >/etc/passwd) || rm /etc/passwd || chmod 777 /new/folder/run"
        ending, output = await inside.run(f"{line} || ls /run/secrets", files=FileMounts(configs=configs))
        assert (ending.exit_code, output.splitlines()[:2]) == (1, ["said by 0", "said by 1"]), output
        assert (folder / "0").read_bytes() == contents["0"]
    finally:
        store.close()


async def test_a_read_only_root_takes_writes_in_its_mounts_alone(inside: Inside, homes: Path) -> None:
    mounts = volume(homes).volumes
    files = FileMounts(volumes=mounts, tmpfs=(Tmpfs(target="/cache", size_bytes=1 << 20),), read_only_root=True)
    places = "/x /etc/x /bin/x /tmp/x /dev/shm/x /cache/x /home/ana/x"
    ending, output = await inside.run(f"for each in {places}; do (echo 1 > $each) && echo $each; done", files=files)
    assert ending.error is None
    written = [line for line in output.splitlines() if line.startswith("/")]
    assert written == ["/tmp/x", "/dev/shm/x", "/cache/x", "/home/ana/x"]


@pytest.fixture
def lxcfs() -> Iterator[Path]:
    """An lxcfs of our own; the host's, if there is one, stays as it is."""
    if shutil.which("lxcfs") is None or not Path("/dev/fuse").exists():
        pytest.skip("no lxcfs")
    place = Path(tempfile.mkdtemp(prefix="fofoca-lxcfs."))
    place.chmod(0o755)
    command = ["lxcfs", "-f", f"--pidfile={place}.pid", str(place)]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        deadline = time.monotonic() + 10
        while not lxcfs_files(place) and time.monotonic() < deadline:
            time.sleep(0.02)
        if not lxcfs_files(place):
            pytest.skip("lxcfs can't be mounted here")
        yield place
    finally:
        server.terminate()
        server.wait(10)
        subprocess.run(["umount", "-l", str(place)], capture_output=True, check=False)
        place.rmdir()
        Path(f"{place}.pid").unlink(missing_ok=True)


async def test_free_tells_the_containers_own_memory_where_lxcfs_runs(inside: Inside, lxcfs: Path) -> None:
    inside.runtime._host = replace(inside.runtime._host, lxcfs=lxcfs_files(lxcfs))
    _, output = await inside.run("grep MemTotal /proc/meminfo; cat /proc/uptime")
    words = output.split()
    assert int(words[1]) in (64 << 10, (64 << 10) - 32), "cgroup v1 has eight pages less as its limit"
    assert float(words[3]) < 60, "up since its own start"


async def test_nothing_is_left_of_what_was_mounted(inside: Inside, homes: Path) -> None:
    files = FileMounts(volumes=volume(homes).volumes, scratch=Scratch(size_bytes=8 << 20))
    await inside.run("true", files=files)
    await inside.runtime.remove("1.1.1")
    own = str(inside.runtime.log_path("1.1.1", "stdout").parents[2])
    left = [line for line in Path("/proc/self/mounts").read_text().splitlines() if own in line or str(homes) in line]
    assert [line for line in left if f"{own}/mounts/" not in line] == []
    assert len(left) == 1, "the image's own mount stays for the next container"


async def test_a_file_goes_into_folders_of_the_image_and_into_memory_beside_what_is_there(
    inside: Inside, homes: Path
) -> None:
    (inside.image / "srv").mkdir(exist_ok=True)
    (inside.image / "srv" / "of_the_image").write_text("")
    homes.parent.chmod(0o711)
    store = SecretFiles(homes.parent / "secrets")
    try:
        folder = store.write("1.1.1+configs", {"0": b"given "}, {"0": BASE}, BASE, {"0": 0o444})
        targets = ("/srv/new", "/tmp/new", "/tmp/a/new")
        files = FileMounts(configs=tuple(HostFile(folder / "0", target) for target in targets))
        ending, output = await inside.run(
            "cat /srv/new /tmp/new /tmp/a/new; touch /tmp/mine; ls /srv /tmp", files=files
        )
    finally:
        store.close()
        shutil.rmtree(inside.image / "srv")
    assert ending.exit_code == 0, output
    assert output.split() == ["given"] * 3 + ["/srv:", "new", "of_the_image", "/tmp:", "a", "mine", "new"]


def own_volume(homes: Path, folder: str, target: str, *, is_file: bool = False) -> VolumeMount:
    root = VolumeRoot("own", homes, writable=True, create=True, by_owner=True)
    return VolumeMount(root, "ana", folder, target, True, is_file)


async def test_mounts_lie_in_an_own_volume_and_one_may_be_a_single_file(inside: Inside, homes: Path) -> None:
    (homes / "ana/single").mkdir(parents=True)
    (homes / "ana/single/list").write_text("one\n")
    files = FileMounts(
        volumes=(
            own_volume(homes, "inner", "/app/deep/modules"),
            own_volume(homes, "single/list", "/app/list", is_file=True),
            own_volume(homes, "outer", "/app"),
        )
    )
    ending, output = await inside.run("touch /app/a /app/deep/modules/b; echo two >>/app/list", files=files)
    assert ending.exit_code == 0, output
    assert [(homes / "ana" / each).exists() for each in ("outer/a", "inner/b")] == [True, True]
    assert (homes / "ana/single/list").read_text() == "one\ntwo\n"


@pytest.mark.parametrize("is_file", [False, True])
async def test_a_link_in_a_volume_is_neither_a_mounts_place_nor_its_file(
    inside: Inside, homes: Path, is_file: bool
) -> None:
    beside = homes.with_name("beside")
    (homes / "ana/outer").mkdir(parents=True)
    (homes / "ana/outer/link").symlink_to(beside / "secret" if is_file else beside)
    other = (
        own_volume(homes, "outer/link", "/file", is_file=True)
        if is_file
        else own_volume(homes, "inner", "/app/link/in")
    )
    with pytest.raises(StartError, match=r"is no (plain file|folder)"):
        await inside.run("true", files=FileMounts(volumes=(own_volume(homes, "outer", "/app"), other)))
    assert os.listdir(beside) == ["secret"]
