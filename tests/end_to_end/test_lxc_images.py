"""What an image may say of its containers, and several images under one container, on real parts."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from node.base.host.mounts import mount_calls
from node.base.host.mounts.idmap import is_mounted
from node.base.host.mounts.image_layers import ShiftedCopies, directory_changes_error, layers_obstacle, overlay_options
from node.base.host.mounts.staged_mounts import scratch_obstacle
from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import USER_RANGE, ContainerSpec, FileMounts
from scheduler.model.spec.files import Scratch, Tmpfs

pytestmark = [pytest.mark.lxc, pytest.mark.root]
BASE = 400_000


async def run(runtime: LxcRuntime, spec: ContainerSpec) -> tuple[Exit, str]:
    await runtime.prepare(spec)
    await runtime.start(spec)
    with trio.fail_after(60):
        ending = await runtime.wait(spec.name)
    streams = [runtime.read_log(spec.name, stream, 0, 1 << 16).data for stream in ("stdout", "stderr")]
    await runtime.remove(spec.name)
    return ending, b"".join(streams).decode()


def spec(line: str | tuple[str, ...], rootfs: Path, *bases: Path, **changes: object) -> ContainerSpec:
    fields: dict[str, object] = {
        "name": "1.1.1",
        "argv": ("sh", "-c", line) if isinstance(line, str) else line,
        "rootfs": rootfs,
        "bases": bases,
        "user_base": BASE,
    }
    return ContainerSpec(**{**fields, **changes})  # type: ignore[arg-type]


@pytest.fixture
def layer(busybox_image: Path) -> Iterator[Path]:
    """An image with nothing but an application and a changed file; on a path that mapped users may pass."""
    top = busybox_image.parent / f"{busybox_image.name}.app"
    for folder in ("opt/app", "dev", "proc", "sys", "tmp", "etc"):
        (top / folder).mkdir(parents=True, exist_ok=True)
    (top / "opt/app/name").write_text("app")
    yield top
    for folder in (top, top.with_suffix(".runtime")):
        shutil.rmtree(folder, ignore_errors=True)


async def test_the_command_runs_as_the_images_user_in_its_directory(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = "id -u; id -g; pwd; echo again > /dev/stdout; echo x > /etc/x || echo no"
    ending, output = await run(lxc_runtime, spec(line, busybox_image, user=(1234, 50), workdir="/etc"))
    assert ending.exit_code == 0, ending
    assert output.splitlines()[:4] == ["1234", "50", "/etc", "again"]
    assert "no" in output.splitlines()


async def test_variables_arrive_whatever_they_are_called(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    names = ("spring.profiles.active", "ES-HOSTS", "1st", "a b", '"quoted"', "#x", "größe", "two\nlines", "a/b:c")
    env = tuple((name, f"value of {name}=") for name in names)
    ending, output = await run(lxc_runtime, spec(("env",), busybox_image, env=env))
    assert ending.exit_code == 0, ending
    for name, value in env:
        assert f"{name}={value}\n" in output


async def test_a_stack_is_one_root_whose_topmost_image_wins_and_none_can_be_written(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path
) -> None:
    middle = layer.with_suffix(".runtime")
    (middle / "opt/app").mkdir(parents=True, exist_ok=True)
    (middle / "opt/app/name").write_text("hidden")
    (middle / "opt/jdk").write_text("runtime")
    line = "cat /opt/app/name /opt/jdk; echo mine > /opt/app/name; cat /opt/app/name; rm /opt/jdk; ls /opt"
    ending, output = await run(lxc_runtime, spec(line, layer, middle, busybox_image))
    assert (ending.exit_code, output) == (0, "appruntimemine\napp\n")
    assert (layer / "opt/app/name").read_text() == "app"
    assert (middle / "opt/jdk").read_text() == "runtime"
    mounts = [lxc_runtime._around.images.path(root, BASE) for root in (layer, middle)]
    assert all(is_mounted(mount, root) for mount, root in zip(mounts, (layer, middle), strict=True))
    lxc_runtime.forget_rootfs(layer)
    assert [mount.exists() for mount in mounts] == [False, True]


async def test_where_layers_cannot_be_idmapped_an_owners_containers_run_on_a_copy(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path
) -> None:
    """As on Linux 5.12 to 5.18, and on file systems that can't be idmapped."""
    copies = lxc_runtime._root.parent / "copies"
    lxc_runtime._around.images = ShiftedCopies(copies, USER_RANGE)
    os.chown(layer / "opt/app", 1000, 50)
    (layer / "opt/app/name").chmod(0o4711)
    os.link(layer / "opt/app/name", layer / "opt/app/again")
    (layer / "opt/app/link").symlink_to("/etc/passwd")
    before = sorted((str(path), path.lstat().st_uid, path.lstat().st_mtime_ns) for path in layer.rglob("*"))
    line = (
        "stat -c '%u %g' /opt/app /opt/app/name /opt/app/link; stat -c '%a %h' /opt/app/name; echo mine > /opt/app/name"
    )
    for _ in range(2):
        ending, output = await run(lxc_runtime, spec(line, layer, busybox_image))
        assert (ending.exit_code, output.splitlines()) == (0, ["1000 50", "0 0", "0 0", "4711 2"])
    assert len(list(copies.iterdir())) == 2, "one copy of each image for all containers of an owner"
    assert (layer / "opt/app/name").read_text() == "app"
    assert before == sorted((str(path), path.lstat().st_uid, path.lstat().st_mtime_ns) for path in layer.rglob("*"))
    lxc_runtime.forget_rootfs(layer)
    assert len(list(copies.iterdir())) == 1


def test_what_overlayfs_takes_here_is_tried_and_leaves_nothing(tmp_path: Path, busybox_image: Path) -> None:
    for idmapped in (False, True):
        assert layers_obstacle(busybox_image.parent, idmapped=idmapped) is None
    mount_calls.mount("ramfs", tmp_path)
    try:
        assert layers_obstacle(tmp_path, idmapped=False) is None
        assert "cannot idmap a directory" in (layers_obstacle(tmp_path, idmapped=True) or "")
        assert list(tmp_path.iterdir()) == []
    finally:
        mount_calls.detach(tmp_path)
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()


@pytest.mark.parametrize(
    ("name", "content", "mode", "reason"),
    [
        ("plain", b"\x7fELF", 0o644, "no permission"),
        ("script", b"#!/bin/absent\n", 0o755, "it needs /bin/absent, which the image does not have"),
        ("program", Path("/bin/true").read_bytes(), 0o755, "which the image does not have"),
        ("folder", None, 0o755, "is a directory"),
        ("windows", b"#!/bin/sh\r\necho hello\r\n", 0o755, "ends as Windows ends lines"),
    ],
)
async def test_a_file_that_cannot_be_executed_ends_with_126_and_says_why(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path, name: str, content: bytes | None, mode: int, reason: str
) -> None:
    file = layer / "opt" / name
    if content is None:
        file.mkdir(exist_ok=True)
    else:
        file.write_bytes(content)
    file.chmod(mode)
    ending, _ = await run(lxc_runtime, spec((f"/opt/{name}",), layer, busybox_image))
    assert ending.exit_code == 126, ending
    assert ending.error is not None
    assert reason in ending.error


async def test_a_program_for_another_machine_is_called_so(lxc_runtime: LxcRuntime, layer: Path) -> None:
    (layer / "opt/foreign").write_bytes(b"\x7fELF\x02\x01\x01" + bytes(9) + b"\x02\0\x16\0\x01" + bytes(200))
    (layer / "opt/foreign").chmod(0o755)
    ending, _ = await run(lxc_runtime, spec(("/opt/foreign",), layer))
    assert ending.exit_code == 126, ending
    assert "is a program for s390x" in str(ending.error)


async def test_a_command_that_itself_ends_with_255_is_believed(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    ending, _ = await run(lxc_runtime, spec("exit 255", busybox_image))
    assert (ending.exit_code, ending.error) == (255, None)


@pytest.fixture
def sloppy(busybox_image: Path) -> Iterator[Path]:
    """An image with files of its own where containers get file systems in memory, and a link above such a place."""
    top = busybox_image.parent / f"{busybox_image.name}.sloppy"
    for name in ("tmp/build/out", "dev/shm/table", "run/app/pid", "var/cache/list"):
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(f"{name}\n")
    for name in ("proc", "sys", "etc"):
        (top / name).mkdir()
    (top / "var/run").symlink_to("../run")
    (top / "tmp").chmod(0o755)
    for name in ("run/app", "run/app/pid"):
        os.chown(top / name, 7, 7)
    (top / "run/app").chmod(0o700)
    yield top
    shutil.rmtree(top)


async def test_an_images_own_files_are_there_below_what_is_in_memory(
    lxc_runtime: LxcRuntime, busybox_image: Path, sloppy: Path
) -> None:
    line = """cat /tmp/build/out /dev/shm/table /run/app/pid /var/cache/list
        for each in /tmp /dev/shm /run; do echo new >> $each/new && cat $each/new; done
        echo more >> /run/app/pid && cat /run/app/pid; rm /run/app/pid && ls /run/app
        dd if=/dev/zero of=/tmp/big bs=1M count=20 2>/dev/null || echo full; pwd"""
    memory = FileMounts(tmpfs=(Tmpfs(target="/var/run", size_bytes=1 << 20),), read_only_root=True)
    wanted = spec(line, sloppy, busybox_image, files=memory, tmpfs_bytes=4 << 20, user=(7, 7), workdir="/var/run/x/y")
    ending, output = await run(lxc_runtime, replace(wanted, memory_bytes=64 << 20))
    lines = [
        "tmp/build/out",
        "dev/shm/table",
        "run/app/pid",
        "var/cache/list",
        "new",
        "new",
        "new",
        "run/app/pid",
        "more",
    ]
    assert output.splitlines() == [*lines, "full", "/run/x/y"], ending
    assert (sloppy / "run/app/pid").read_text() == "run/app/pid\n"
    assert not (sloppy / "run/new").exists()


@pytest.mark.parametrize("workdir", ["/srv/app/data", "/tmp/a/b", "/dev/shm/a", "/var/run/x", "/scratch/x"])
async def test_a_working_directory_that_is_missing_is_made(
    lxc_runtime: LxcRuntime, busybox_image: Path, sloppy: Path, workdir: str
) -> None:
    files = FileMounts(scratch=Scratch(size_bytes=16 << 20)) if "scratch" in workdir else FileMounts()
    wanted = spec("pwd", sloppy, busybox_image, workdir=workdir, tmpfs_bytes=1 << 20, files=files)
    ending, output = await run(lxc_runtime, wanted)
    assert output == f"{workdir.replace('/var/run', '/run')}\n", ending


@pytest.mark.skipif(scratch_obstacle() is not None, reason=str(scratch_obstacle()))
async def test_what_was_seen_of_an_image_is_forgotten_with_it(lxc_runtime: LxcRuntime, layer: Path) -> None:
    """Another may come to lie at the same place."""
    for name in ("1.1.1", "1.2.1"):
        await lxc_runtime.prepare(spec("true", layer, name=name))
        await lxc_runtime.remove(name)
    lxc_runtime.forget_rootfs(layer)
    (layer / "tmp").rmdir()
    (layer / "tmp").touch()
    with pytest.raises(StartError, match="/tmp can't be a directory"):
        await lxc_runtime.prepare(spec("true", layer, name="1.3.1"))
    await lxc_runtime.remove("1.3.1")


async def test_only_steps_that_may_take_long_run_in_threads(
    lxc_runtime: LxcRuntime, busybox_image: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_thread, threaded = trio.to_thread.run_sync, []

    async def told(work: Callable[..., object], *arguments: object) -> object:
        threaded.append(work.__name__)
        return await in_thread(work, *arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", told)
    first = spec("true", busybox_image)
    if not lxc_runtime._join.makes_groups(first):
        pytest.skip("the agent makes the control groups here, and that may take long")
    await run(lxc_runtime, first)
    assert threaded == ["_prepare", "_clean_and_discard"], "of the first one the image is looked at"
    for number in range(1, 10):  # the kernel may hold on to a control group for a moment, and the agent removes it
        threaded.clear()
        await run(lxc_runtime, replace(first, name=f"1.{number}.1"))
        if not threaded:
            break
    assert not threaded
    await run(lxc_runtime, replace(first, name="1.10.1", argv=("sh", "-c", ">/written")))
    assert threaded == ["_clean_and_discard"]


async def test_scratch_space_belongs_to_the_images_user(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    files = FileMounts(scratch=Scratch(size_bytes=16 << 20))
    wanted = spec("echo x > /scratch/x && cat /scratch/x", busybox_image, user=(1234, 50), files=files)
    assert (await run(lxc_runtime, wanted))[1] == "x\n"


async def test_a_user_is_in_further_groups_and_has_no_more_rights_for_it(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path
) -> None:
    """The files of a group that the user is in besides can be read, by the command and by what enters later."""
    os.chown(layer / "opt/app/name", 0, 44)
    (layer / "opt/app/name").chmod(0o640)
    status = "grep -E '^(Groups|Cap|NoNewPrivs|Uid|Gid|SigBlk|SigIgn|Seccomp):' /proc/self/status"
    wanted = spec(f"{status}; cat /opt/app/name 2>/dev/null", layer, busybox_image, user=(1234, 50))
    plain, further = [(await run(lxc_runtime, replace(wanted, groups=groups)))[1] for groups in ((), (44, 109))]
    assert further == plain.replace("Groups:\t", "Groups:\t44 50 109") + "app"
    ending, output = await run(lxc_runtime, replace(wanted, groups=(44,), argv=("/absent",)))
    assert (ending.exit_code, output) == (127, ""), ending


async def test_an_images_program_is_pid_1_and_all_may_use_low_ports(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = "echo $$; cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/net/ipv4/ping_group_range"
    assert (await run(lxc_runtime, spec(line, busybox_image, first=True)))[1].split() == ["1", "0", "0", "65535"]
    assert (await run(lxc_runtime, spec(line, busybox_image)))[1].split() == ["2", "0", "0", "65535"]


@pytest.mark.parametrize(
    ("line", "exit_code", "said"),
    [
        ("echo begun; sleep 100", 143, "begun"),  # the kernel gives a process 1 without a handler no signal
        ("echo begun; while :; do sleep 0.1; done", 143, "begun"),
        ("trap 'echo asked; exit 3' TERM; echo begun; while :; do sleep 0.1; done", 3, "begun asked"),
        ("sh -c 'trap \"sleep 0.3; echo over; exit\" TERM; echo begun; while :; do sleep 0.1; done'; echo next",
         143, "begun over"),
        ("(trap '' TERM; sleep 100) & trap '' TERM; echo begun; while :; do sleep 0.1; done", 137, "begun"),
    ],
)  # fmt: skip
async def test_pid_1_ends_as_it_would_elsewhere(
    lxc_runtime: LxcRuntime, busybox_image: Path, line: str, exit_code: int, said: str
) -> None:
    asked = spec(line, busybox_image, first=True, stop_grace_s=2.0)
    await lxc_runtime.prepare(asked)
    await lxc_runtime.start(asked)
    with trio.fail_after(60):
        while b"begun" not in lxc_runtime.read_log(asked.name, "stdout", 0, 1 << 16).data:
            await trio.sleep(0.05)
        await lxc_runtime.stop(asked.name, asked.stop_grace_s)
        ending = await lxc_runtime.wait(asked.name)
    output = lxc_runtime.read_log(asked.name, "stdout", 0, 1 << 16).data.decode()
    assert (ending.exit_code, output.split()) == (exit_code, said.split())


async def test_a_signal_that_ends_pid_1_is_its_exit_code(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    bomb = "x=0123456789abcdef; while :; do x=$x$x; done"
    ending, _ = await run(lxc_runtime, spec(bomb, busybox_image, first=True, memory_bytes=16 << 20))
    assert (ending.exit_code, ending.oom_killed) == (137, True)


@pytest.mark.parametrize("files", [FileMounts(), FileMounts(root_bytes=16 << 20)], ids=["unlimited", "root-size"])
async def test_directories_of_the_image_can_be_removed_and_replaced(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path, files: FileMounts
) -> None:
    if files.root_bytes and (obstacle := scratch_obstacle()):
        pytest.skip(obstacle)
    line = "cat /opt/app/name && busybox rm -r /opt/app && busybox mkdir /opt/app && ls -A /opt/app"
    for _ in range(2):  # the second container sees the original image
        ending, output = await run(lxc_runtime, spec(line, layer, busybox_image, files=files))
        assert (ending.exit_code, output) == (0, "app")


def test_probe_reports_a_file_system_without_user_attributes(tmp_path: Path, busybox_image: Path) -> None:
    assert directory_changes_error(busybox_image.parent) is None
    mount_calls.mount("ramfs", tmp_path)
    try:
        assert "cannot store its user.* attributes" in (directory_changes_error(tmp_path) or "")
        assert list(tmp_path.iterdir()) == []
    finally:
        mount_calls.detach(tmp_path)


def test_probe_skips_overlay_options_that_the_kernel_rejects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.base.host.mounts.image_layers.OVERLAY_OPTIONS", ("userxattr,uuid=unknown", "userxattr"))
    mount_calls.mount("tmpfs", tmp_path)
    try:
        assert overlay_options(tmp_path) == "userxattr"
    finally:
        mount_calls.detach(tmp_path)


@pytest.mark.parametrize(
    ("changes", "tmpfs_kib"),
    [
        ({}, None),
        ({"tmpfs_bytes": 4 << 20}, 4 << 10),
        ({"files": FileMounts(read_only_root=True)}, 256 << 10),
        ({"reuse": "1"}, 256 << 10),
    ],
    ids=["default", "configured", "read-only-root", "reuse"],
)
async def test_tmp_is_writable_by_every_user_and_a_tmpfs_only_where_needed(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path, changes: dict[str, object], tmpfs_kib: int | None
) -> None:
    (layer / "tmp").chmod(0o755)
    line = "echo x >/tmp/x && stat -c %a /tmp; grep ' /tmp ' /proc/mounts"
    wanted = spec(line, layer, busybox_image, user=(7, 7), memory_bytes=512 << 20, **changes)
    mode, *mounts = (await run(lxc_runtime, wanted))[1].splitlines()
    assert mode == "1777"
    assert [f"size={tmpfs_kib}k" in each for each in mounts] == ([True] if tmpfs_kib else [])
