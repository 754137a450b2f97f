"""Test image configuration and stacked images with real containers."""

import os
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import USER_RANGE, ContainerSpec, FileMounts
from node.host.mounts import mount_calls
from node.host.mounts.idmap import is_mounted
from node.host.mounts.image_layers import ShiftedCopies, directory_changes_error, overlay_options, probe_overlay
from node.host.mounts.staged_mounts import scratch_unavailable_reason
from scheduler.model.spec.files import Scratch, Tmpfs
from tests.waiting import until

pytestmark = [pytest.mark.lxc, pytest.mark.root]
BASE = 400_000


async def run(runtime: LxcRuntime, spec: ContainerSpec) -> tuple[Exit, str]:
    await runtime.prepare(spec)
    await runtime.start(spec)
    with trio.fail_after(60):
        exit_status = await runtime.wait(spec.name)
    streams = [runtime.output.read_log(spec.name, stream, 0, 1 << 16).data for stream in ("stdout", "stderr")]
    await runtime.remove(spec.name)
    return exit_status, b"".join(streams).decode()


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
    """Yield an image that contains only an application, at a path that mapped users can traverse."""
    top = busybox_image.parent / f"{busybox_image.name}.app"
    for directory in ("opt/app", "dev", "proc", "sys", "tmp", "etc"):
        (top / directory).mkdir(parents=True, exist_ok=True)
    (top / "opt/app/name").write_text("app")
    yield top
    for directory in (top, top.with_suffix(".runtime")):
        shutil.rmtree(directory, ignore_errors=True)


async def test_command_runs_as_image_user_in_image_directory(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    line = "id -u; id -g; pwd; echo again > /dev/stdout; echo x > /etc/x || echo no"
    exit_status, output = await run(lxc_runtime, spec(line, busybox_image, user=(1234, 50), workdir="/etc"))
    assert exit_status.exit_code == 0, exit_status
    assert output.splitlines()[:4] == ["1234", "50", "/etc", "again"]
    assert "no" in output.splitlines()


async def test_environment_variables_with_unusual_names_are_passed(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    names = ("spring.profiles.active", "ES-HOSTS", "1st", "a b", '"quoted"', "#x", "größe", "two\nlines", "a/b:c")
    env = tuple((name, f"value of {name}=") for name in names)
    exit_status, output = await run(lxc_runtime, spec(("env",), busybox_image, env=env))
    assert exit_status.exit_code == 0, exit_status
    for name, value in env:
        assert f"{name}={value}\n" in output


async def test_image_stack_is_one_root_with_topmost_winning_and_images_unchanged(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path
) -> None:
    middle = layer.with_suffix(".runtime")
    (middle / "opt/app").mkdir(parents=True, exist_ok=True)
    (middle / "opt/app/name").write_text("hidden")
    (middle / "opt/jdk").write_text("runtime")
    line = "cat /opt/app/name /opt/jdk; echo mine > /opt/app/name; cat /opt/app/name; rm /opt/jdk; ls /opt"
    exit_status, output = await run(lxc_runtime, spec(line, layer, middle, busybox_image))
    assert (exit_status.exit_code, output) == (0, "appruntimemine\napp\n")
    assert (layer / "opt/app/name").read_text() == "app"
    assert (middle / "opt/jdk").read_text() == "runtime"
    mounts = [lxc_runtime._filesystems.images.path(root, BASE) for root in (layer, middle)]
    assert all(is_mounted(mount, root) for mount, root in zip(mounts, (layer, middle), strict=True))
    lxc_runtime.forget_rootfs(layer)
    assert [mount.exists() for mount in mounts] == [False, True]


async def test_owners_containers_share_image_copy_without_idmapped_mounts(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path
) -> None:
    """This applies to Linux 5.12 to 5.18, and to file systems that cannot be idmapped."""
    copies = lxc_runtime._root.parent / "copies"
    lxc_runtime._filesystems.images = ShiftedCopies(copies, USER_RANGE)
    os.chown(layer / "opt/app", 1000, 50)
    (layer / "opt/app/name").chmod(0o4711)
    os.link(layer / "opt/app/name", layer / "opt/app/again")
    (layer / "opt/app/link").symlink_to("/etc/passwd")
    before = sorted((str(path), path.lstat().st_uid, path.lstat().st_mtime_ns) for path in layer.rglob("*"))
    line = (
        "stat -c '%u %g' /opt/app /opt/app/name /opt/app/link; stat -c '%a %h' /opt/app/name; echo mine > /opt/app/name"
    )
    for _ in range(2):
        exit_status, output = await run(lxc_runtime, spec(line, layer, busybox_image))
        assert (exit_status.exit_code, output.splitlines()) == (0, ["1000 50", "0 0", "0 0", "4711 2"])
    assert len(list(copies.iterdir())) == 2, "one copy of each image for all containers of an owner"
    assert (layer / "opt/app/name").read_text() == "app"
    assert before == sorted((str(path), path.lstat().st_uid, path.lstat().st_mtime_ns) for path in layer.rglob("*"))
    lxc_runtime.forget_rootfs(layer)
    assert len(list(copies.iterdir())) == 1


def test_overlayfs_support_is_probed_without_leftovers(tmp_path: Path, busybox_image: Path) -> None:
    for idmapped in (False, True):
        assert probe_overlay(busybox_image.parent, idmapped=idmapped) is None
    mount_calls.mount("ramfs", tmp_path)
    try:
        assert probe_overlay(tmp_path, idmapped=False) is None
        assert "cannot idmap a directory" in (probe_overlay(tmp_path, idmapped=True) or "")
        assert list(tmp_path.iterdir()) == []
    finally:
        mount_calls.detach(tmp_path)
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()


@pytest.mark.parametrize(
    ("name", "content", "mode", "reason"),
    [
        ("plain", b"\x7fELF", 0o644, "no execute permission"),
        ("script", b"#!/bin/absent\n", 0o755, "it needs /bin/absent, which is not in the image"),
        ("program", Path("/bin/true").read_bytes(), 0o755, "which is not in the image"),
        ("folder", None, 0o755, "is a directory"),
        ("windows", b"#!/bin/sh\r\necho hello\r\n", 0o755, "has a Windows line ending"),
    ],
)
async def test_unexecutable_file_exits_with_126_and_reason(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path, name: str, content: bytes | None, mode: int, reason: str
) -> None:
    file = layer / "opt" / name
    if content is None:
        file.mkdir(exist_ok=True)
    else:
        file.write_bytes(content)
    file.chmod(mode)
    exit_status, _ = await run(lxc_runtime, spec((f"/opt/{name}",), layer, busybox_image))
    assert exit_status.exit_code == 126, exit_status
    assert exit_status.error is not None
    assert reason in exit_status.error


async def test_program_for_other_architecture_is_reported(lxc_runtime: LxcRuntime, layer: Path) -> None:
    (layer / "opt/foreign").write_bytes(b"\x7fELF\x02\x01\x01" + bytes(9) + b"\x02\0\x16\0\x01" + bytes(200))
    (layer / "opt/foreign").chmod(0o755)
    exit_status, _ = await run(lxc_runtime, spec(("/opt/foreign",), layer))
    assert exit_status.exit_code == 126, exit_status
    assert "was built for s390x" in str(exit_status.error)


async def test_exit_code_255_of_command_is_not_treated_as_error(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    exit_status, _ = await run(lxc_runtime, spec("exit 255", busybox_image))
    assert (exit_status.exit_code, exit_status.error) == (255, None)


@pytest.fixture
def sloppy(busybox_image: Path) -> Iterator[Path]:
    """Yield an image with files under paths where containers mount tmpfs, and a symlink that leads to one such path."""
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


async def test_image_files_stay_visible_under_tmpfs_mounts(
    lxc_runtime: LxcRuntime, busybox_image: Path, sloppy: Path
) -> None:
    line = """cat /tmp/build/out /dev/shm/table /run/app/pid /var/cache/list
        for each in /tmp /dev/shm /run; do echo new >> $each/new && cat $each/new; done
        echo more >> /run/app/pid && cat /run/app/pid; rm /run/app/pid && ls /run/app
        dd if=/dev/zero of=/tmp/big bs=1M count=20 2>/dev/null || echo full; pwd"""
    memory = FileMounts(tmpfs=(Tmpfs(target="/var/run", size_bytes=1 << 20),), read_only_root=True)
    wanted = spec(line, sloppy, busybox_image, files=memory, tmpfs_bytes=4 << 20, user=(7, 7), workdir="/var/run/x/y")
    exit_status, output = await run(lxc_runtime, replace(wanted, memory_bytes=64 << 20))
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
    assert output.splitlines() == [*lines, "full", "/run/x/y"], exit_status
    assert (sloppy / "run/app/pid").read_text() == "run/app/pid\n"
    assert not (sloppy / "run/new").exists()


@pytest.mark.parametrize("workdir", ["/srv/app/data", "/tmp/a/b", "/dev/shm/a", "/var/run/x", "/scratch/x"])
async def test_missing_working_directory_is_created(
    lxc_runtime: LxcRuntime, busybox_image: Path, sloppy: Path, workdir: str
) -> None:
    files = FileMounts(scratch=Scratch(size_bytes=16 << 20)) if "scratch" in workdir else FileMounts()
    wanted = spec("pwd", sloppy, busybox_image, workdir=workdir, tmpfs_bytes=1 << 20, files=files)
    exit_status, output = await run(lxc_runtime, wanted)
    assert output == f"{workdir.replace('/var/run', '/run')}\n", exit_status


async def test_cached_image_inspection_is_dropped_with_image(lxc_runtime: LxcRuntime, layer: Path) -> None:
    """Another image may later be stored at the same path."""
    for name in ("1.1.1", "1.2.1"):
        await lxc_runtime.prepare(spec("true", layer, name=name))
        await lxc_runtime.remove(name)
    lxc_runtime.forget_rootfs(layer)
    (layer / "tmp").rmdir()
    (layer / "tmp").touch()
    with pytest.raises(StartError, match="Cannot mount a directory at /tmp"):
        await lxc_runtime.prepare(spec("true", layer, name="1.3.1"))
    await lxc_runtime.remove("1.3.1")


async def test_only_slow_container_setup_and_cleanup_run_in_threads(
    lxc_runtime: LxcRuntime, busybox_image: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_thread = trio.to_thread.run_sync
    threaded = []

    async def record_call(work: Callable[..., object], *arguments: object) -> object:
        threaded.append(work.__name__)
        return await in_thread(work, *arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", record_call)
    first = spec("true", busybox_image)
    if not lxc_runtime._joiner.creates_groups(first):
        pytest.skip("the agent makes the control groups here, and that may take long")
    await run(lxc_runtime, first)
    assert threaded == ["_prepare", "_clean_and_discard"], "of the first one the image is looked at"
    for number in range(1, 10):  # the agent must remove a control group that the kernel holds briefly
        threaded.clear()
        await run(lxc_runtime, replace(first, name=f"1.{number}.1"))
        if not threaded:
            break
    assert not threaded
    await run(lxc_runtime, replace(first, name="1.10.1", argv=("sh", "-c", ">/written")))
    assert threaded == ["_clean_and_discard"]


@pytest.mark.skipif(scratch_unavailable_reason() is not None, reason=str(scratch_unavailable_reason()))
async def test_scratch_space_belongs_to_image_user(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    files = FileMounts(scratch=Scratch(size_bytes=16 << 20))
    wanted = spec("echo x > /scratch/x && cat /scratch/x", busybox_image, user=(1234, 50), files=files)
    assert (await run(lxc_runtime, wanted))[1] == "x\n"


async def test_supplementary_groups_grant_no_other_privileges(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path
) -> None:
    """The command can read files of the user's supplementary groups."""
    os.chown(layer / "opt/app/name", 0, 44)
    (layer / "opt/app/name").chmod(0o640)
    status = "grep -E '^(Groups|Cap|NoNewPrivs|Uid|Gid|SigBlk|SigIgn|Seccomp):' /proc/self/status"
    wanted = spec(f"{status}; cat /opt/app/name 2>/dev/null", layer, busybox_image, user=(1234, 50))
    plain, further = [(await run(lxc_runtime, replace(wanted, groups=groups)))[1] for groups in ((), (44, 109))]
    assert further == plain.replace("Groups:\t", "Groups:\t44 50 109") + "app"
    exit_status, output = await run(lxc_runtime, replace(wanted, groups=(44,), argv=("/absent",)))
    assert (exit_status.exit_code, output) == (127, ""), exit_status


async def test_image_program_is_pid_1_and_low_ports_are_unprivileged(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    line = "echo $$; cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/net/ipv4/ping_group_range"
    assert (await run(lxc_runtime, spec(line, busybox_image, first=True)))[1].split() == ["1", "0", "0", "65535"]
    process_id, *settings = (await run(lxc_runtime, spec(line, busybox_image)))[1].split()
    assert (int(process_id) > 1, settings) == (True, ["0", "0", "65535"])


@pytest.mark.parametrize(
    ("line", "exit_code", "said"),
    [
        ("echo begun; sleep 100", 143, "begun"),  # PID 1 gets no signal without a handler
        ("echo begun; while :; do sleep 0.1; done", 143, "begun"),
        ("trap 'echo asked; exit 3' TERM; echo begun; while :; do sleep 0.1; done", 3, "begun asked"),
        ("sh -c 'trap \"sleep 0.3; echo over; exit\" TERM; echo begun; while :; do sleep 0.1; done'; echo next",
         143, "begun over"),
        ("(trap '' TERM; sleep 100) & trap '' TERM; echo begun; while :; do sleep 0.1; done", 137, "begun"),
    ],
)  # fmt: skip
async def test_pid_1_stops_like_any_other_process(
    lxc_runtime: LxcRuntime, busybox_image: Path, line: str, exit_code: int, said: str
) -> None:
    grace_s = 2.0 if said == "begun" else 30.0  # A handler must have time to finish on a busy machine.
    wanted = spec(line, busybox_image, first=True, stop_grace_s=grace_s)
    await lxc_runtime.prepare(wanted)
    await lxc_runtime.start(wanted)
    with trio.fail_after(60):
        await until(lambda: b"begun" in lxc_runtime.output.read_log(wanted.name, "stdout", 0, 1 << 16).data)
        await lxc_runtime.stop(wanted.name, wanted.stop_grace_s)
        exit_status = await lxc_runtime.wait(wanted.name)
    output = lxc_runtime.output.read_log(wanted.name, "stdout", 0, 1 << 16).data.decode()
    assert (exit_status.exit_code, output.split()) == (exit_code, said.split())


async def test_signal_that_kills_pid_1_determines_exit_code(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    bomb = "x=0123456789abcdef; while :; do x=$x$x; done"
    exit_status, _ = await run(lxc_runtime, spec(bomb, busybox_image, first=True, memory_bytes=16 << 20))
    assert (exit_status.exit_code, exit_status.oom_killed) == (137, True)


@pytest.mark.parametrize("files", [FileMounts(), FileMounts(root_bytes=16 << 20)], ids=["unlimited", "root-size"])
async def test_directories_of_the_image_can_be_removed_and_replaced(
    lxc_runtime: LxcRuntime, busybox_image: Path, layer: Path, files: FileMounts
) -> None:
    if files.root_bytes and (obstacle := scratch_unavailable_reason()):
        pytest.skip(obstacle)
    line = "cat /opt/app/name && busybox rm -r /opt/app && busybox mkdir /opt/app && ls -A /opt/app"
    for _ in range(2):  # the second container sees the original image
        exit_status, output = await run(lxc_runtime, spec(line, layer, busybox_image, files=files))
        assert (exit_status.exit_code, output) == (0, "app")


def test_probe_reports_a_file_system_without_user_attributes(tmp_path: Path, busybox_image: Path) -> None:
    assert directory_changes_error(busybox_image.parent) is None
    mount_calls.mount("ramfs", tmp_path)
    try:
        assert "cannot store its user.* attributes" in (directory_changes_error(tmp_path) or "")
        assert list(tmp_path.iterdir()) == []
    finally:
        mount_calls.detach(tmp_path)


def test_probe_skips_overlay_options_that_the_kernel_rejects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.host.mounts.image_layers.OVERLAY_OPTIONS", ("userxattr,uuid=unknown", "userxattr"))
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
    assert [f"size={tmpfs_kib}k" in mount for mount in mounts] == ([True] if tmpfs_kib else [])


async def test_command_under_init_survives_if_a_hook_has_used_pid_2(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    """The supervisor took such a command for a leftover process, and killed it after a second."""
    wanted = spec("sleep 1.5; echo $$", busybox_image, sysctls=("net.core.somaxconn=500",))
    exit_status, output = await run(lxc_runtime, wanted)
    assert (exit_status.exit_code, int(output) > 2) == (0, True)
