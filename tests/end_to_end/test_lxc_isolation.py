"""Test which actions root inside a container is denied, and that ordinary work is still possible."""

import os
import time
from pathlib import Path

import pytest
import trio

from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.protocol import Exit
from tests.end_to_end.inside import BASE, ContainerShell
from tests.waiting import until

pytestmark = [pytest.mark.lxc, pytest.mark.root]


@pytest.fixture
def inside(lxc_runtime: LxcRuntime, busybox_image: Path) -> ContainerShell:
    return ContainerShell(lxc_runtime, busybox_image)


@pytest.mark.parametrize(
    "attempt",
    [
        "mknod /tmp/disk b 254 0",
        "mknod /tmp/kmem c 1 1",
        "mount -t tmpfs none /tmp",
        "mount -o remount,rw /sys",
        "umount /proc",
        "unshare -U true",
        "unshare -m true",
        "unshare -n true",
        "echo 1 > /proc/sys/kernel/panic",
        "echo c > /proc/sysrq-trigger",
        "echo 1 > /sys/kernel/mm/ksm/run",
        "cat /proc/kcore | head -c 1 | wc -c | while read n; do test $n = 1; done",
        "mkdir -p /sys/fs/cgroup/x",
        "echo hi > /bin/busybox",
        "chmod 4755 /bin/busybox && false",
        "kill -9 1 && sleep 1 && false",
        "ip link add dummy0 type dummy",
        "dd if=/dev/zero of=/proc/self/mem bs=1 count=1",
        "test $(ls /proc | head -c 300 | wc -w) -gt 200",
        "head -c 1 /dev/mem",
        "head -c 1 /dev/kmsg",
        "head -c 1 /dev/vda",
    ],
)
async def test_privileged_action_inside_container_fails(inside: ContainerShell, attempt: str) -> None:
    exit_status, output = await inside.run(attempt)
    assert exit_status.exit_code != 0, output
    assert exit_status.error is None


async def test_container_root_is_unprivileged_on_host(inside: ContainerShell) -> None:
    spec = inside.spec("echo mine > /root.txt; sleep 60")
    await inside.runtime.prepare(spec)
    await inside.runtime.start(spec)
    delta = inside.runtime.output.log_path(spec.name, "stdout").parent / "fs" / "delta"
    await until(lambda: (delta / "root.txt").exists())
    assert (delta / "root.txt").stat().st_uid == BASE
    inner = [pid for pid in inside.runtime._cgroups.processes(spec.name) if os.stat(f"/proc/{pid}").st_uid >= BASE]
    assert inner, "its processes belong to the mapped range"
    assert not (inside.image / "root.txt").exists(), "the shared image is untouched"


async def test_container_has_no_new_privs_few_capabilities_and_seccomp(inside: ContainerShell) -> None:
    _, output = await inside.run("cat /proc/self/status")
    fields = dict(line.split(":\t", 1) for line in output.splitlines() if ":\t" in line)
    assert fields["NoNewPrivs"] == "1"
    assert fields["Seccomp"] == "2"
    assert int(fields["CapBnd"], 16) == int(fields["CapEff"], 16) == 0x800405FB


async def test_container_has_own_pids_and_host_name(inside: ContainerShell) -> None:
    _, output = await inside.run("ps -o pid,args; cat /proc/sys/kernel/hostname; cat /etc/hosts", hostname="here")
    assert "systemd" not in output
    assert "pytest" not in output
    assert output.splitlines()[-4] == "here"
    assert "127.0.1.1 here" in output


async def test_container_without_network_has_only_loopback(inside: ContainerShell) -> None:
    exit_status, output = await inside.run("grep -c : /proc/net/dev; ip addr show lo")
    assert exit_status.exit_code == 0, output
    assert output.splitlines()[0] == "1"
    assert "127.0.0.1/8" in output


async def test_ordinary_file_operations_work(inside: ContainerShell) -> None:
    line = "echo a > /tmp/a && cat /tmp/a && mkdir -p /var/lib/x && echo b > /var/lib/x/b && chmod 600 /tmp/a"
    line += " && echo c > /dev/shm/c && echo d > /dev/stdout && echo e > /dev/stderr && head -c 4 /dev/urandom | wc -c"
    exit_status, output = await inside.run(line)
    assert exit_status.exit_code == 0, output
    assert output.split() == ["a", "d", "4", "e"]


async def test_memory_bomb_affects_only_itself(inside: ContainerShell) -> None:
    neighbour = inside.spec("sleep 60")
    await inside.runtime.prepare(neighbour)
    await inside.runtime.start(neighbour)
    exit_status, _ = await inside.run("exec dd if=/dev/zero of=/dev/null bs=200M count=1")
    assert exit_status.oom_killed
    assert exit_status.exit_code == 137
    assert (60 << 20) < exit_status.memory_peak_bytes <= (64 << 20)
    assert neighbour.name in inside.runtime.meter.usage()


async def test_node_wide_oom_is_not_reported_as_tasks_own_oom(inside: ContainerShell) -> None:
    assert inside.runtime.throttler is not None
    inside.runtime.throttler.set_total_limit(96 << 20)
    fills_cache = "dd if=/dev/zero of=/x bs=1M count=99 && echo written"
    neighbour = inside.spec(f"trap 'exit 0' TERM; {fills_cache}; while :; do sleep 0.1; done")
    await inside.runtime.prepare(neighbour)
    await inside.runtime.start(neighbour)
    await until(lambda: inside.runtime.output.read_log(neighbour.name, "stdout", 0, 1).data)
    bomb, _ = await inside.run("exec tail /dev/zero", memory_bytes=512 << 20)
    assert (bomb.signal, bomb.killed_for_others, bomb.oom_killed) == (9, True, False)
    await inside.runtime.stop(neighbour.name, 10.0)
    exit_status = await inside.runtime.wait(neighbour.name)
    assert (exit_status.exit_code, exit_status.killed_for_others, exit_status.oom_killed) == (0, False, False)


async def test_tmpfs_files_count_against_memory_limit(inside: ContainerShell) -> None:
    exit_status, output = await inside.run("dd if=/dev/zero of=/dev/shm/x bs=1M count=500")
    assert exit_status.exit_code != 0, output
    assert exit_status.memory_peak_bytes <= 64 << 20


@pytest.mark.parametrize("memory_bytes", [256 << 10, 1 << 20])
async def test_too_little_memory_to_start_is_reported_and_does_not_hang(
    inside: ContainerShell, memory_bytes: int
) -> None:
    with trio.fail_after(20):
        try:
            exit_status, _ = await inside.run("head -c 4000000 /dev/zero | dd bs=4M | wc -c", memory_bytes=memory_bytes)
        except StartError as error:
            is_reported = "memory limit" in error.reason or "before its command ran" in error.reason
            exit_status = Exit(oom_killed=is_reported, error=error.reason)
    assert exit_status.oom_killed


async def test_fork_bomb_is_capped_by_pid_limit(inside: ContainerShell) -> None:
    spec = inside.spec("b() { b | b & }; b; sleep 60", time_limit_s=1.0, stop_grace_s=0.2)
    await inside.runtime.prepare(spec)
    await inside.runtime.start(spec)

    def has_exited() -> bool:
        usage = inside.runtime.meter.usage().get(spec.name)
        assert usage is None or usage.pids <= 40
        return usage is None

    await until(has_exited)
    exit_status = await inside.runtime.wait(spec.name)
    assert exit_status.timed_out or exit_status.exit_code != 0


async def test_log_flood_stays_within_disk_limit(inside: ContainerShell) -> None:
    exit_status, _ = await inside.run("yes", time_limit_s=0.5, stop_grace_s=0.1, log_bytes_max=1 << 16)
    assert exit_status.timed_out
    directory = inside.runtime.output.log_path("1.1.1", "stdout").parent
    assert sum(path.stat().st_size for path in directory.glob("stdout*")) <= 1 << 16


async def test_cpu_quota_is_enforced(inside: ContainerShell) -> None:
    started_s = time.monotonic()
    exit_status, _ = await inside.run("while :; do :; done", cpu_limit_milli=200, time_limit_s=1.5, stop_grace_s=0)
    share = exit_status.cpu_ns / 1e9 / (time.monotonic() - started_s)
    assert share < 0.35, f"of one core, where 0.2 was allowed: {share:.2f}"


async def test_open_file_and_core_limits_are_set(inside: ContainerShell) -> None:
    _, output = await inside.run("ulimit -n; ulimit -c")
    assert output.split() == ["1024", "0"]


@pytest.mark.parametrize(
    "value", [" blanks ", "'quoted'", '"double"', "a=b", "#no comment", "$HOME", "tab\there", "ümläut", "", "\\n"]
)
async def test_environment_values_are_passed_unchanged(inside: ContainerShell, value: str) -> None:
    _, output = await inside.run('echo "[$GIVEN]"', env=(("GIVEN", value),))
    assert output == f"[{value}]\n"


async def test_multiline_environment_value_is_passed(inside: ContainerShell) -> None:
    _, output = await inside.run('echo "[$GIVEN]"; echo $PATH', env=(("GIVEN", "one\ntwo"), ("PATH", "/bin")))
    assert output == "[one\ntwo]\n/bin\n"


@pytest.mark.parametrize("value", ["line\n", " a\nb ", "\n", '"a\nb"', "a\r\n\t"])
async def test_variable_with_a_newline_keeps_its_white_space(inside, value):
    _, output = await inside.run('echo "[$GIVEN]"', env=(("GIVEN", value),))
    assert output == f"[{value}]\n"
