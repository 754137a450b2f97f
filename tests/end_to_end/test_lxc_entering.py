"""A command that enters a container is confined like the container and inherits nothing from the caller."""

import io
import os
import subprocess
import tarfile
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
import trio

from node.containers.allocations.monitoring.probes import probe
from node.containers.allocations.sessions.exec_process import ExecRequest, ExecSession, SessionHolders
from node.containers.runtime.errors import EnterError
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.session_holder import END, READ, RUNNING
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.spec import Session as HostSession
from scheduler.model.spec.health import Health
from tests.waiting import fail_on_hang, until

pytestmark = [pytest.mark.lxc, pytest.mark.root]

CONFINEMENT = ("Seccomp", "NoNewPrivs", "CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb", "Uid", "Gid", "Groups")
OWN_STATUS = "cat /proc/self/status; echo; cat /proc/self/cgroup; for n in /proc/self/ns/*; do readlink $n; done"


def spec(image: Path, line: str, **changes: Any) -> ContainerSpec:
    return ContainerSpec(
        name="1.1.1",
        argv=("sh", "-c", line),
        env=(("WORD", "given"),),
        rootfs=image,
        user_base=300_000,
        memory_bytes=64 << 20,
        pids_max=20,
        **changes,
    )


async def start_container(runtime: LxcRuntime, wanted: ContainerSpec) -> None:
    await runtime.prepare(wanted)
    await runtime.start(wanted)


def output_of(runtime: LxcRuntime) -> str:
    return runtime.output.read_log("1.1.1", "stdout", 0, 65536).data.decode()


async def run_inside(runtime: LxcRuntime, line: str) -> str:
    words = [*runtime.access.attach_command("1.1.1").command, "sh", "-c", line]
    done = await trio.run_process(words, capture_stdout=True, capture_stderr=True, check=False, stdin=b"")
    return (done.stdout + done.stderr).decode()


def confinement_fields(status: str) -> dict[str, list[str]]:
    lines = (line.partition(":") for line in status.splitlines())
    return {key: value.split() for key, _, value in lines if key in CONFINEMENT}


@pytest.mark.parametrize("user", [{}, {"user": (1234, 50)}, {"user": (1234, 50), "groups": (44, 109)}])
async def test_exec_command_is_confined_like_container(
    lxc_runtime: LxcRuntime, busybox_image: Path, user: dict[str, Any]
) -> None:
    await start_container(lxc_runtime, spec(busybox_image, f"{OWN_STATUS}; exec sleep 60", **user))
    await until(lambda: "uts:" in output_of(lxc_runtime))
    container_status = output_of(lxc_runtime)
    status = await run_inside(lxc_runtime, OWN_STATUS)
    assert confinement_fields(status) == confinement_fields(container_status)
    assert confinement_fields(status)["Seccomp"] == ["2"]
    groups = status.replace("/.lxc\n", "/\n")  # LXC's v2 leaf for entering commands, under the same limits
    assert groups.partition("\n\n")[2] == container_status.partition("\n\n")[2], "control groups and namespaces"


async def test_command_health_check_runs_in_the_container(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    """In the emulated guest this covers AppArmor 4, under which lxc-attach has its own label."""
    await start_container(lxc_runtime, spec(busybox_image, "exec sleep 600"))
    check = Health(command=("sh", "-c", "test -e /tmp/ready"), timeout_s=60.0)
    assert await probe(lxc_runtime, "1.1.1", "", check) == "exit code 1"
    assert await run_inside(lxc_runtime, ": >/tmp/ready") == ""
    assert await probe(lxc_runtime, "1.1.1", "", check) == ""


async def test_exec_command_has_containers_oom_score(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    """A change of the score also applies to processes that are already running."""
    line = "cat /proc/self/oom_score_adj"
    wanted = spec(busybox_image, f"while :; do {line}; sleep 0.1; done", oom_score=700)

    async def wait_for_score(score: str) -> list[str]:
        await until(lambda: score in output_of(lxc_runtime).split())
        return output_of(lxc_runtime).split()

    await start_container(lxc_runtime, wanted)
    await wait_for_score("700")
    assert await run_inside(lxc_runtime, line) == "700\n"
    await lxc_runtime.limits.update(replace(wanted, oom_score=20))
    assert await run_inside(lxc_runtime, line) == "20\n"
    output = await wait_for_score("20")
    assert (output[0], output[-1]) == ("700", "20")


async def test_exec_command_inherits_no_descriptors_or_variables(
    lxc_runtime: LxcRuntime, busybox_image: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OURS", "secret")
    await start_container(lxc_runtime, spec(busybox_image, "sleep 60"))
    with tempfile.TemporaryFile() as ours:
        os.set_inheritable(ours.fileno(), True)
        output = await run_inside(lxc_runtime, "ls /proc/self/fd; env")
    assert [word for word in output.split() if word.isdigit()] == ["0", "1", "2", "3"], "3 is the listed folder itself"
    assert "WORD=given" in output
    assert "OURS" not in output


async def test_children_of_exec_command_count_against_pid_limit(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    await start_container(lxc_runtime, spec(busybox_image, "sleep 60"))
    await run_inside(lxc_runtime, "for i in $(seq 40); do sleep 5 >/dev/null 2>&1 & done")
    assert lxc_runtime.meter.usage()["1.1.1"].pids <= 20


async def test_frozen_container_keeps_its_memory_and_refuses_exec(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    counting = spec(busybox_image, "i=0; while :; do i=$((i+1)); echo $i; sleep 0.01; done")
    await lxc_runtime.prepare(counting)
    supervisor_pid = await lxc_runtime.start(counting)
    await until(lambda: lxc_runtime.output.read_log("1.1.1", "stdout", 0, 10).data)
    await lxc_runtime.freezer.freeze("1.1.1")
    supervisor = psutil.Process(supervisor_pid)
    await until(lambda: supervisor.status() == psutil.STATUS_SLEEPING)  # It has copied all output to the log.
    frozen_size = lxc_runtime.output.read_log("1.1.1", "stdout", 0, 65536).size
    memory_bytes = lxc_runtime.meter.usage()["1.1.1"].memory_bytes
    await trio.sleep(0.1)
    assert lxc_runtime.output.read_log("1.1.1", "stdout", 0, 65536).size == frozen_size
    assert lxc_runtime.meter.usage()["1.1.1"].memory_bytes > memory_bytes // 2
    with pytest.raises(EnterError, match="frozen"):
        lxc_runtime.access.attach_command("1.1.1")
    with fail_on_hang():
        await lxc_runtime.freezer.thaw("1.1.1")
    await until(lambda: lxc_runtime.output.read_log("1.1.1", "stdout", 0, 65536).size != frozen_size)
    counted = lxc_runtime.output.read_log("1.1.1", "stdout", 0, 65536).data.split()
    assert counted == [b"%d" % number for number in range(1, len(counted) + 1)]


@pytest.mark.parametrize("trick", ["ln -s /etc /out", "mkdir /out && ln -s ../../../../etc/shadow /out/shadow"])
async def test_copy_follows_symlinks_only_inside_container(
    lxc_runtime: LxcRuntime, busybox_image: Path, trick: str
) -> None:
    await start_container(lxc_runtime, spec(busybox_image, f"{trick}; echo done; exec sleep 60"))
    await until(lambda: lxc_runtime.output.read_log("1.1.1", "stdout", 0, 10).data)
    files = lxc_runtime.access.attach_command("1.1.1").files
    for path in ("/out", "/out/shadow"):
        done = await trio.run_process([*files, "get", path], capture_stdout=True, capture_stderr=True, check=False)
        assert Path("/etc/shadow").read_bytes() not in done.stdout


async def test_copy_that_outlives_its_container_reaches_no_other_container(
    lxc_runtime: LxcRuntime, busybox_image: Path
) -> None:
    first = spec(busybox_image, "exec sleep 60")
    await start_container(lxc_runtime, first)
    pipe = subprocess.PIPE
    sent = io.BytesIO()
    with tarfile.open(fileobj=sent, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("planted"))
    with subprocess.Popen(
        [*lxc_runtime.access.attach_command("1.1.1").files, "put", "/"], stdin=pipe, stderr=pipe
    ) as copying:
        await until(lambda: os.readlink(f"/proc/{copying.pid}/ns/mnt") != os.readlink("/proc/self/ns/mnt"))
        await lxc_runtime.remove("1.1.1")
        await start_container(lxc_runtime, replace(first, name="2.1.1"))
        copying.communicate(sent.getvalue(), timeout=10)
    words = [*lxc_runtime.access.attach_command("2.1.1").command, "ls", "/"]
    listing = await trio.run_process(words, capture_stdout=True, stdin=b"")
    assert b"etc" in listing.stdout
    assert b"planted" not in listing.stdout


@pytest.mark.parametrize(
    "user",
    [{}, {"user": (1234, 50)}, {"user": (1234, 50), "groups": (44, 109)}, {"session": HostSession(1234, 1234, ())}],
    ids=["root", "user", "user-with-groups", "host-user"],
)
async def test_command_can_open_its_standard_streams_by_path(
    lxc_runtime: LxcRuntime, busybox_image: Path, tmp_path: Path, user: dict[str, Any]
) -> None:
    await start_container(lxc_runtime, spec(busybox_image, "exec sleep 60", **user))
    line = ": </dev/stdin && : >/dev/stderr && echo opened $TERM >/dev/stdout"
    holders = SessionHolders(tmp_path)
    with_terminal = b"opened" if "session" in user else b"opened xterm"  # a host user has the job's own environment
    for tty, expected in ((False, b"opened"), (True, with_terminal)):
        words = [*lxc_runtime.access.attach_command("1.1.1", tty=tty).command, "sh", "-c", line]
        await holders.start(f"{tty}", words, ExecSession("ana", "1.1.1", 60, 0.0), ExecRequest(tty=tty))
        code = RUNNING
        output = b""
        errors = b""
        while code == RUNNING:
            code, more, more_errors = await holders.request(f"{tty}", READ, len(output), len(errors), 10.0)
            output = output + more
            errors = errors + more_errors
        await holders.request(f"{tty}", END)
        assert (code, output.strip(), errors) == (0, expected, b"")
    holders.close()
