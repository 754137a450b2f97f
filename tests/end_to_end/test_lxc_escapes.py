"""Escape attempts by root inside a real container fail and affect neither the host nor other containers.

This module covers system calls, resource exhaustion, and information in /proc and /sys. test_lxc_isolation.py covers
attempts from a shell.
"""

import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc import masked_paths, seccomp
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import CAPABILITIES, Privileges
from tests.end_to_end.inside import ContainerShell
from tests.waiting import until

pytestmark = [pytest.mark.lxc, pytest.mark.root]
SOURCE = Path(__file__).with_name("attempts.c")
INSIDE = ("ptrace", "process-vm")
"""Attempts that are allowed, because they reach only processes of the same container."""
NAMES = [name for name in re.findall(r'ON\("([a-z0-9-]+)"\)', SOURCE.read_text()) if name not in INSIDE]


@pytest.fixture(scope="module")
def armed_image(busybox_image: Path) -> Iterator[Path]:
    """Yield the usual image with the `attempts` program and its libraries added."""
    compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("tcc")
    if compiler is None:
        pytest.skip("no C compiler")
    top = Path(tempfile.mkdtemp(prefix="fofoca-armed."))
    shutil.copytree(busybox_image, top, symlinks=True, dirs_exist_ok=True)
    top.chmod(0o755)
    program = top / "bin" / "attempts"
    subprocess.run([compiler, "-o", str(program), str(SOURCE)], check=True, capture_output=True)
    needed = subprocess.run(["ldd", str(program)], check=True, capture_output=True, text=True).stdout
    for library in re.findall(r"(/\S+) \(0x", needed):
        (top / library[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, top / library[1:])
    yield top
    shutil.rmtree(top)


@pytest.fixture
def inside(lxc_runtime: LxcRuntime, armed_image: Path) -> ContainerShell:
    return ContainerShell(lxc_runtime, armed_image)


async def test_no_system_call_escapes_container(inside: ContainerShell) -> None:
    _, output = await inside.run("; ".join(f"attempts {name}" for name in NAMES))
    reported = {line.split(":")[0] for line in output.splitlines()}
    assert "got through" not in output
    assert reported == set(NAMES), output


async def test_no_system_call_escapes_with_all_grantable_capabilities(inside: ContainerShell) -> None:
    """Capabilities apply only in the user namespace, and the seccomp filter stays active."""
    names = [name for name in NAMES if name not in ("raw-socket", "packet-socket", "sethostname-of-host", "root-again")]
    wide = Privileges((*CAPABILITIES, "mknod", "net_admin", "net_raw", "sys_admin", "sys_module", "sys_ptrace"))
    _, output = await inside.run("; ".join(f"attempts {name}" for name in names), privileges=wide)
    assert "got through" not in output, output
    assert {line.split(":")[0] for line in output.splitlines()} == set(names)


async def test_ptrace_is_allowed_unless_container_has_cap_sys_ptrace(inside: ContainerShell) -> None:
    _, output = await inside.run("attempts ptrace")
    assert output == "ptrace got through\n"
    _, output = await inside.run("attempts ptrace", privileges=Privileges((*CAPABILITIES, "sys_ptrace")))
    assert "got through" not in output


async def test_exec_command_cannot_escape_container(inside: ContainerShell) -> None:
    spec = inside.spec("sleep 60")
    await inside.runtime.prepare(spec)
    await inside.runtime.start(spec)
    line = "; ".join(f"attempts {name}" for name in NAMES)
    entering = [
        *inside.runtime.access.attach_command(spec.name).command,
        "sh",
        "-c",
        f"cat /proc/self/status; {line}; env",
    ]
    entered = await trio.run_process(entering, capture_stdout=True, capture_stderr=True, check=False)
    output = entered.stdout.decode()
    fields = dict(line.split(":\t", 1) for line in output.splitlines() if ":\t" in line)
    assert (fields["NoNewPrivs"], fields["Seccomp"]) == ("1", "2")
    assert int(fields["CapBnd"], 16) == int(fields["CapEff"], 16) == 0x800405FB
    assert "got through" not in output, output
    assert "PYTEST" not in output


async def test_raw_sockets_open_only_where_granted(inside: ContainerShell) -> None:
    granted = Privileges((*CAPABILITIES, "net_raw"))
    _, output = await inside.run("attempts raw-socket", privileges=granted)
    assert output == "raw-socket got through\n"
    _, output = await inside.run("grep CapBnd /proc/self/status", privileges=Privileges(()))
    assert int(output.split()[1], 16) == 0


async def test_host_information_in_proc_and_sys_reads_as_empty(inside: ContainerShell) -> None:
    """Each path that exists on this kernel is either masked or denied.

    The mount at /proc/keys proves that masking works.
    """
    files, directories = (" ".join(paths) for paths in masked_paths.files_and_directories(()))
    _, output = await inside.run(
        f"for each in {files}; do test -e $each && echo $each $(head -c 100 $each 2>/dev/null | wc -c); done;"
        f"for each in {directories}; do test -e $each && echo $each $(ls -A $each | wc -l); done;"
        "grep -c /proc/keys /proc/mounts"
    )
    lines = [line.split() for line in output.splitlines()]
    assert lines[-1] == ["1"], output
    sizes = dict(lines[:-1])
    assert set(sizes.values()) == {"0"}, sizes
    assert {"/proc/keys", "/proc/kcore", "/sys/firmware"} & set(sizes)


async def test_job_can_mask_additional_paths_in_proc_and_sys(inside: ContainerShell) -> None:
    line = "wc -c < /proc/version; ls /sys/kernel | wc -l; cat /proc/uptime | wc -l"
    plain = (await inside.run(line))[1].split()
    masked = (await inside.run(line, privileges=Privileges(masked_paths=("/proc/version", "/sys/kernel"))))[1].split()
    assert plain[0] != "0"
    assert plain[1] != "0"
    assert masked == ["0", "0", "1"]


@pytest.mark.parametrize(
    "line",
    [
        "echo 1 > /proc/sys/net/ipv4/ip_forward",
        "echo 65536 > /proc/sys/kernel/pid_max",
        "echo '|/bin/sh' > /proc/sys/kernel/core_pattern",
        "echo /bin/sh > /sys/kernel/uevent_helper",
        "echo 1 > /proc/self/oom_score_adj && echo -1000 > /proc/self/oom_score_adj",
        "mount -t proc none /tmp || mount -t sysfs none /tmp || mount -t cgroup2 none /tmp",
        "umount /proc/keys || umount -l /proc/keys",
        "cat /sys/fs/cgroup/cgroup.procs /sys/fs/cgroup/*/cgroup.procs | grep -x 0",  # other containers' processes
        "for each in $(find /sys/fs/cgroup); do (echo 0 > $each) && echo $each; mkdir $each/x && echo x; done | grep .",
        "cat /etc/shadow",
        "ls /root/.ssh || ls /work || ls /home/*",
        "for n in 3 4 5 6 7 8 9; do test -e /proc/1/fd/$n -o -e /proc/self/fd/$n && echo $n; done | grep .",
        "env | grep -v -e ^PATH= -e ^SHLVL= -e ^PWD= -e ^HOME= -e ^container",
        "cp /bin/busybox /tmp/su && chmod 4755 /tmp/su && setuidgid nobody /tmp/su id",
        "chroot /proc/1/root ls",
        "cat /proc/1/environ | tr '\\0' '\\n' | grep -v -e ^container -e ^PATH | grep .",
        "echo b > /proc/sysrq-trigger",
        "cat /proc/kallsyms | grep -v '^0000000000000000' | head -1 | grep .",
        "dmesg",
    ],
)
async def test_shell_cannot_access_host(inside: ContainerShell, line: str) -> None:
    exit_status, output = await inside.run(line)
    assert exit_status.exit_code != 0, output


async def test_custom_seccomp_filter_is_enforced(inside: ContainerShell, tmp_path: Path) -> None:
    tight = tmp_path / "tight.seccomp"
    tight.write_text(seccomp.profile() + "mkdir errno 1\nmkdirat errno 1\n")
    exit_status, output = await inside.run("echo before; mkdir /x", privileges=Privileges(seccomp=tight))
    assert exit_status.exit_code == 1
    assert output.startswith("before\n")
    assert "not permitted" in output


@pytest.mark.parametrize(
    "filter_text",
    [
        "2\nallowlist\n[all]\nread\nwrite\n",
        "2\nallowlist errno 1\n[all]\nread\nfutex\npoll\nppoll\n",
        "2\ndenylist\n[all]\nsendmsg errno 11\nsendto errno 11\nwrite errno 11\nexecve errno 11\n",
    ],
)
async def test_filter_too_strict_for_startup_is_reported_and_does_not_hang(
    inside: ContainerShell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, filter_text: str
) -> None:
    """LXC installs the filter before its own last steps.

    If LXC can then not report an error, the supervisor's timeout does.
    """
    monkeypatch.setattr("node.containers.runtime.lxc.launch.START_TIMEOUT_S", 2.0)
    tight = tmp_path / "tight.seccomp"
    tight.write_text(filter_text)
    failure: str | None
    with trio.fail_after(20):
        try:
            failure = (await inside.run("true", privileges=Privileges(seccomp=tight)))[0].error
        except StartError as error:
            failure = error.reason
    assert failure


async def test_invalid_seccomp_filter_is_reported(inside: ContainerShell, tmp_path: Path) -> None:
    broken = tmp_path / "broken.seccomp"
    broken.write_text("no filter\n")
    with pytest.raises(StartError, match="seccomp"):
        await inside.run("true", privileges=Privileges(seccomp=broken))


async def test_resource_bombs_do_not_affect_neighbour(inside: ContainerShell) -> None:
    """The neighbour keeps counting while other containers exhaust processes, memory, output and file space at once."""
    neighbour = inside.spec("i=0; while :; do i=$((i+1)); echo $i; sleep 0.1; done")
    await inside.runtime.prepare(neighbour)
    await inside.runtime.start(neighbour)

    async def bomb(line: str) -> None:
        await inside.run(line, time_limit_s=1.0, stop_grace_s=0.1, log_bytes_max=1 << 16, cpu_limit_milli=300)

    async with trio.open_nursery() as nursery:
        for line in (
            "b() { b | b & }; b; wait",
            "x=x; while :; do x=$x$x; done",
            "yes",
            "yes > /tmp/x; yes > /x & wait",
        ):
            nursery.start_soon(bomb, line)
    before = inside.output(neighbour.name).count("\n")
    await until(lambda: inside.output(neighbour.name).count("\n") > before)
    assert neighbour.name in inside.runtime.meter.usage()
