"""The seccomp filter for containers: a list of forbidden system calls in LXC's format (version 2).

Why a deny list: LXC applies the filter before its own last steps, and an allow list that lacks one of them hangs the
start. Why these: each either acts on the whole host, or is a door to rarely trodden kernel code from which escapes
came. What a user namespace already forbids is denied once more, for defence in depth. EPERM lets programs that try
and fall back carry on; ENOSYS makes C libraries use the older call.
"""

from __future__ import annotations

import re

HOST = (
    "acct",
    "adjtimex",
    "clock_adjtime",
    "clock_settime",
    "delete_module",
    "finit_module",
    "init_module",
    "ioperm",
    "iopl",
    "kexec_file_load",
    "kexec_load",
    "lookup_dcookie",
    "nfsservctl",
    "quotactl",
    "quotactl_fd",
    "reboot",
    "settimeofday",
    "stime",
    "swapoff",
    "swapon",
    "syslog",
    "vhangup",
)
"""Calls on the host's clock, modules, swap, power, ports and accounts."""

MOUNTS = (
    "fsconfig",
    "fsmount",
    "fsopen",
    "fspick",
    "mount",
    "mount_setattr",
    "move_mount",
    "open_by_handle_at",
    "open_tree",
    "pivot_root",
    "umount",
    "umount2",
)

ATTACK_SURFACE = (
    "add_key",
    "bpf",
    "fanotify_init",
    "get_mempolicy",
    "io_uring_enter",
    "io_uring_register",
    "io_uring_setup",
    "kcmp",
    "keyctl",
    "mbind",
    "memfd_secret",
    "migrate_pages",
    "move_pages",
    "perf_event_open",
    "pidfd_getfd",
    "process_vm_readv",
    "process_vm_writev",
    "ptrace",
    "request_key",
    "set_mempolicy",
    "setns",
    "unshare",
    "userfaultfd",
    "vmsplice",
)

ENOSYS_CALLS = ("clone3", "name_to_handle_at")
"""Denied as if the kernel lacked them: at EPERM C libraries give up on the first, and systemd warns for every unit."""

NAMESPACES = 0x7E020080
"""CLONE_NEWUSER, NEWNS, NEWPID, NEWNET, NEWIPC, NEWUTS, NEWCGROUP, NEWTIME: no namespaces inside namespaces."""


SOCKETS = {"AF_ALG": 38, "AF_VSOCK": 40}
"""The kernel's ciphers, whose sockets have allowed escapes; and the channel from a virtual machine to its hypervisor,
which ignores network namespaces."""
NO_SUCH_FAMILY = 97


TRACING = frozenset({"process_vm_readv", "process_vm_writev", "ptrace"})
"""Debuggers, sanitizers and MPI need them, and they reach nobody outside of the container. Before Linux 4.8 a traced
process could pass by its filter (seccomp(2), under Notes)."""
TRACING_SINCE = (4, 8)


HOST_USER_CALLS = frozenset({
    "get_mempolicy", "mbind", "migrate_pages", "move_pages", "set_mempolicy", *TRACING,
})  # fmt: skip
"""Calls that users of the host may make: MPI places memory near its cores and copies between processes, and people
debug. They reach only processes of the same user, never the container's root."""


def allowed_tracing_calls(release: str) -> frozenset[str]:
    version = tuple(int(part) for part in re.findall(r"\d+", release)[:2])
    return TRACING if version >= TRACING_SINCE else frozenset()


def profile(allowed: frozenset[str] = frozenset()) -> str:
    """Return the text of a profile file; `left`: calls that it does not forbid."""
    lines = ["2", "denylist", "reject_force_umount", "[all]"]
    lines += [f"{call} errno 1" for call in sorted({*HOST, *MOUNTS, *ATTACK_SURFACE} - allowed)]
    lines += [f"clone errno 1 [0,{bit},SCMP_CMP_MASKED_EQ,{bit}]" for bit in _bits(NAMESPACES)]
    lines += [f"socket errno {NO_SUCH_FAMILY} [0,{family},SCMP_CMP_EQ]" for family in SOCKETS.values()]
    lines += [f"{call} errno 38" for call in ENOSYS_CALLS]
    return "\n".join(lines) + "\n"


def _bits(mask: int) -> list[int]:
    return [1 << bit for bit in range(32) if mask >> bit & 1]
