"""Check the kernel settings that matter on a host with many containers.

Each row of `SETTINGS` describes what a user or operator would see go wrong with an unsuitable value. Settings that
only express a site's policy are not checked. Nor is hardening that breaks users' programs: Apptainer needs unprivileged
user namespaces, and debuggers and MPI's shared memory need ptrace.
"""

from collections.abc import Callable, Iterator

import msgspec

from node.host.preflight.checks import Finding, Severity, finding
from node.host.preflight.host_view import HostView

FILE = "/etc/sysctl.d/90-fofoca.conf"


class SysctlCheck(msgspec.Struct, frozen=True):
    """The check for one sysctl. `is_ok` receives the value's first word. Sysctls that the kernel lacks are skipped."""

    name: str
    is_ok: Callable[[str], bool]
    recommended: str
    severity: Severity
    meaning: str


def at_least(amount: int) -> Callable[[str], bool]:
    return lambda value: value.lstrip("-").isdigit() and int(value) >= amount


def equal(expected: str) -> Callable[[str], bool]:
    return lambda value: value == expected


_ERROR = Severity.ERROR
_WARNING = Severity.WARNING
_NOTE = Severity.NOTE
_LEAKS = "local users, and containers if masking fails, can read information that helps to attack the kernel"
SETTINGS = (
    SysctlCheck("user.max_user_namespaces", at_least(1_024), "65536", _ERROR, "every container needs a user namespace"),
    SysctlCheck("vm.panic_on_oom", equal("0"), "0", _ERROR,
        "one task that runs out of memory can crash the whole host"),
    SysctlCheck(
        "kernel.keys.maxkeys", at_least(2_000), "2000", _NOTE,
        "each container uses one of its owner's keys, and programs that store keys (such as NFS) fail with EDQUOT at "
        "the limit",
    ),
    SysctlCheck("kernel.keys.maxbytes", at_least(2_000_000), "2000000", _NOTE,
        "programs that store keys fail with EDQUOT at the limit, as with kernel.keys.maxkeys"),
    SysctlCheck(
        "fs.inotify.max_user_instances", at_least(1_024), "1024", _WARNING,
        "all containers of an owner share this limit, and systemd, tail -f and web servers fail with EMFILE at the "
        "limit",
    ),
    SysctlCheck("fs.inotify.max_user_watches", at_least(131_072), "1048576", _NOTE,
        "all containers of an owner share this limit on watched files"),
    SysctlCheck("kernel.pid_max", at_least(131_072), "4194304", _WARNING,
        "the host can run out of pids before containers reach their limits"),
    SysctlCheck("fs.file-max", at_least(1_000_000), "9223372036854775807", _NOTE,
        "all containers share this limit on open files"),
    SysctlCheck("vm.max_map_count", at_least(65_530), "262144", _NOTE,
        "some databases do not start if this limit is too low"),
    SysctlCheck(
        "net.ipv4.neigh.default.gc_thresh3", at_least(4_096), "8192", _WARNING,
        "with more containers than this in total, the neighbour table overflows and connections stall",
    ),
    SysctlCheck("net.core.netdev_max_backlog", at_least(2_048), "4096", _NOTE,
        "with nearly this many containers, ARP requests do not reach all of them"),
    SysctlCheck("kernel.dmesg_restrict", equal("1"), "1", _WARNING, _LEAKS),
    SysctlCheck("kernel.kptr_restrict", at_least(1), "1", _WARNING, _LEAKS),
    SysctlCheck("kernel.perf_event_paranoid", at_least(2), "2", _WARNING, _LEAKS),
    SysctlCheck("kernel.unprivileged_bpf_disabled", at_least(1), "1", _WARNING,
        "local users can load BPF programs into the kernel"),
    SysctlCheck("fs.protected_symlinks", equal("1"), "1", _WARNING,
        "symlinks in shared directories can trick programs into accessing other files"),
    SysctlCheck("fs.protected_hardlinks", equal("1"), "1", _WARNING,
        "hard links in shared directories can trick programs into accessing other files"),
    SysctlCheck("fs.suid_dumpable", equal("0"), "0", _NOTE,
        "privileged programs that crash dump their memory to files"),
    SysctlCheck(
        "kernel.core_pattern", lambda value: not value.startswith("|"), "core", _NOTE,
        "the host runs this program as root whenever a program in a container crashes",
    ),
    SysctlCheck(
        "kernel.sysrq", at_least(1), "438", _NOTE,
        "on a hung host, you cannot list blocked tasks (SysRq-w) or trigger a crash dump (SysRq-c)",
    ),
    SysctlCheck(
        "kernel.hung_task_timeout_secs", at_least(1), "120", _NOTE,
        "the kernel does not log hung processes, such as those of containers that cannot be removed",
    ),
)  # fmt: skip


def check_sysctls(host: HostView) -> Iterator[Finding]:
    for setting in SETTINGS:
        value = host.text(f"/proc/sys/{setting.name.replace('.', '/')}")
        if value is not None:
            line = f"{setting.name} = {setting.recommended}"
            fix = f"echo '{line}' >> {FILE} && sysctl -p {FILE}"
            passed = setting.is_ok(value.split()[0] if value else "")
            yield finding(setting.name, value, passed, setting.severity, setting.meaning, fix)
