"""Checks the kernel settings that matter on a host with many containers, and says what an unsound value means.

A table. Each row says what a user or operator would see go wrong with another value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from node.base.host.preflight.checks import Finding, Severity, finding
from node.base.host.preflight.host_view import HostView

FILE = "/etc/sysctl.d/90-fofoca.conf"


class Setting(msgspec.Struct, frozen=True):
    """`good` is asked with the value's first word; a setting the kernel lacks is passed over."""

    name: str
    good: Callable[[str], bool]
    wanted: str
    severity: Severity
    meaning: str


def at_least(amount: int) -> Callable[[str], bool]:
    return lambda value: value.lstrip("-").isdigit() and int(value) >= amount


def equal(wanted: str) -> Callable[[str], bool]:
    return lambda value: value == wanted


_ERROR, _WARNING, _NOTE = Severity.ERROR, Severity.WARNING, Severity.NOTE
_LEAKS = "local users, and containers if masking fails, can read information that helps to attack the kernel"
SETTINGS = (
    Setting("user.max_user_namespaces", at_least(1_024), "65536", _ERROR, "every container needs a user namespace"),
    Setting("vm.panic_on_oom", equal("0"), "0", _ERROR, "one task that runs out of memory can crash the whole host"),
    Setting(
        "kernel.keys.maxkeys", at_least(2_000), "2000", _NOTE,
        "each container uses one of its owner's keys, and programs that store keys (such as NFS) fail with EDQUOT at "
        "the limit",
    ),
    Setting("kernel.keys.maxbytes", at_least(2_000_000), "2000000", _NOTE,
        "programs that store keys fail with EDQUOT at the limit, as with kernel.keys.maxkeys"),
    Setting(
        "fs.inotify.max_user_instances", at_least(1_024), "1024", _WARNING,
        "all containers of an owner share this limit, and systemd, tail -f and web servers fail with EMFILE at the "
        "limit",
    ),
    Setting("fs.inotify.max_user_watches", at_least(131_072), "1048576", _NOTE,
        "all containers of an owner share this limit on watched files"),
    Setting("kernel.pid_max", at_least(131_072), "4194304", _WARNING,
        "the host can run out of pids before containers reach their limits"),
    Setting("fs.file-max", at_least(1_000_000), "9223372036854775807", _NOTE,
        "all containers share this limit on open files"),
    Setting("vm.max_map_count", at_least(65_530), "262144", _NOTE,
        "some databases do not start if this limit is too low"),
    Setting(
        "net.ipv4.neigh.default.gc_thresh3", at_least(4_096), "8192", _WARNING,
        "with more containers than this in total, the neighbour table overflows and connections stall",
    ),
    Setting("kernel.dmesg_restrict", equal("1"), "1", _WARNING, _LEAKS),
    Setting("kernel.kptr_restrict", at_least(1), "1", _WARNING, _LEAKS),
    Setting("kernel.perf_event_paranoid", at_least(2), "2", _WARNING, _LEAKS),
    Setting("kernel.unprivileged_bpf_disabled", at_least(1), "1", _WARNING,
        "local users can load BPF programs into the kernel"),
    Setting("kernel.yama.ptrace_scope", at_least(1), "1", _NOTE, "processes of the same user can trace each other"),
    Setting("fs.protected_symlinks", equal("1"), "1", _WARNING,
        "symlinks in shared directories can trick programs into accessing other files"),
    Setting("fs.protected_hardlinks", equal("1"), "1", _WARNING,
        "hard links in shared directories can trick programs into accessing other files"),
    Setting("fs.suid_dumpable", equal("0"), "0", _NOTE, "privileged programs that crash dump their memory to files"),
    Setting(
        "kernel.core_pattern", lambda value: not value.startswith("|"), "core", _NOTE,
        "the host runs this program as root whenever a program in a container crashes",
    ),
    Setting(
        "kernel.sysrq", at_least(1), "438", _NOTE,
        "on a hung host, you cannot list blocked tasks (SysRq-w) or trigger a crash dump (SysRq-c)",
    ),
    Setting(
        "kernel.hung_task_timeout_secs", at_least(1), "120", _NOTE,
        "the kernel does not log hung processes, such as those of containers that cannot be removed",
    ),
    Setting("kernel.panic_on_oops", equal("1"), "1", _NOTE,
        "after a kernel oops, the host keeps running in a broken state"),
    Setting("kernel.panic", lambda value: value != "0", "10", _NOTE, "the host does not reboot after a kernel panic"),
    Setting(
        "kernel.apparmor_restrict_unprivileged_userns", equal("1"), "1", _NOTE,
        "local users can create user namespaces, often the first step of an attack (the agent runs as root and does "
        "not need this)",
    ),
    Setting("kernel.unprivileged_userns_clone", equal("0"), "0", _NOTE,
        "local users can create user namespaces, often the first step of an attack (older Debian kernels)"),
)  # fmt: skip


def check_sysctls(host: HostView) -> Iterator[Finding]:
    for setting in SETTINGS:
        value = host.text(f"/proc/sys/{setting.name.replace('.', '/')}")
        if value is not None:
            line = f"{setting.name} = {setting.wanted}"
            fix = f"echo '{line}' >> {FILE} && sysctl -p {FILE}"
            good = setting.good(value.split()[0] if value else "")
            yield finding(setting.name, value, good, setting.severity, setting.meaning, fix)
