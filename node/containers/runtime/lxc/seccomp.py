"""The seccomp filter for containers: a deny list of system calls in LXC's format (version 2).

It is a deny list because LXC applies the filter before its own last setup steps. An allow list that lacked one of their
calls would make the start hang.

Each denied call either affects the whole host or exposes rarely used kernel code that has been exploited for escapes.
Calls that a user namespace already forbids are denied again for defence in depth. Most calls fail with EPERM, so that
programs with a fallback continue. ENOSYS makes C libraries use the older equivalent of a call.
"""

import os
import stat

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
"""Calls that affect the host's clock, modules, swap, power, I/O ports and accounting."""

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
"""Calls that fail with ENOSYS. With EPERM, C libraries would not fall back from `clone3`, and systemd would log a
warning for every unit.
"""

NAMESPACES = 0x7E020080
"""The clone flags that create nested namespaces: CLONE_NEWUSER, NEWNS, NEWPID, NEWNET, NEWIPC, NEWUTS, NEWCGROUP and
NEWTIME.
"""


NETWORK_AND_CGROUP_NAMESPACES = 0x42000000
"""CLONE_NEWNET and CLONE_NEWCGROUP, which even nesting denies. The owner of a network can reach netfilter's code."""
NESTING = frozenset({*MOUNTS, "setns", "unshare"} - {"open_by_handle_at"})

SOCKETS = {"AF_ALG": 38, "AF_VSOCK": 40}
"""The denied socket families.

AF_ALG (the kernel's ciphers) has been exploited for escapes. AF_VSOCK connects a virtual machine to its hypervisor and
ignores network namespaces.
"""
NO_SUCH_FAMILY = 97


TRACING = frozenset({"process_vm_readv", "process_vm_writev", "ptrace"})
"""Calls that debuggers, sanitizers and MPI need. They cannot reach processes outside the container."""

MEMORY_POLICY = frozenset({"get_mempolicy", "mbind", "set_mempolicy"})
"""Calls with which CUDA, NCCL and ROCm place a process's own memory near its GPU."""

HOST_USER_CALLS = frozenset({*MEMORY_POLICY, "migrate_pages", "move_pages", *TRACING})
"""Calls that are allowed for host users, for debugging and for MPI's memory placement and copies between processes.

They reach only processes of the same user, never the container's root.
"""


def profile(allowed: frozenset[str] = frozenset()) -> str:
    """Return the text of a filter file. The calls in `allowed` are removed from the deny list."""
    lines = ["2", "denylist", "reject_force_umount", "[all]"]
    lines += [f"{call} errno 1" for call in sorted({*HOST, *MOUNTS, *ATTACK_SURFACE} - allowed)]
    if "unshare" in allowed:
        namespace_calls = ["clone", "unshare"]
        denied_flags = NETWORK_AND_CGROUP_NAMESPACES
    else:
        namespace_calls = ["clone"]
        denied_flags = NAMESPACES
    for call in namespace_calls:
        # Each rule returns EPERM (1) if one flag is set in the call's first argument.
        lines += [f"{call} errno 1 [0,{bit},SCMP_CMP_MASKED_EQ,{bit}]" for bit in _bits(denied_flags)]
    lines += [f"socket errno {NO_SUCH_FAMILY} [0,{family},SCMP_CMP_EQ]" for family in SOCKETS.values()]
    lines += [f"{call} errno 38" for call in ENOSYS_CALLS]
    return "\n".join(lines) + "\n"


def without_set_id() -> str:
    """Return further lines for a filter file, which prevent set-user-ID and set-group-ID files."""
    mode_arguments = {"chmod": 1, "fchmod": 1, "fchmodat": 2, "fchmodat2": 2, "creat": 1, "mknod": 1, "mknodat": 2}
    lines = ["openat2 errno 38"]  # A filter cannot read its mode.
    for bit in (stat.S_ISUID, stat.S_ISGID):
        has_bit = f"{bit},SCMP_CMP_MASKED_EQ,{bit}"
        lines += [f"{call} errno 1 [{position},{has_bit}]" for call, position in mode_arguments.items()]
        for call, position in (("open", 1), ("openat", 2)):
            for flag in (os.O_CREAT, os.O_TMPFILE):
                creates = f"[{position},{flag},SCMP_CMP_MASKED_EQ,{flag}]"
                lines.append(f"{call} errno 1 {creates} [{position + 1},{has_bit}]")
    return "\n".join(lines) + "\n"


def _bits(mask: int) -> list[int]:
    return [1 << bit for bit in range(32) if mask >> bit & 1]
