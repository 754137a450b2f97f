"""Probe what this machine permits. Labs, the choice of a runtime, `fofoca node check` and the tests use the result.

The user ID does not decide this. In a container, root may lack capabilities, and a seccomp filter or a security module
may deny system calls. The probe therefore tries the operations, in namespaces that it then discards.
"""

import ctypes
import fcntl
import functools
import os
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

CLONE_NEWNS = 0x00020000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
MS_REC = 0x4000
MS_PRIVATE = 0x40000
SIOCSIFFLAGS = 0x8914
IFF_UP = 1


class Privileges(NamedTuple):
    is_root: bool
    restriction: str = ""
    """The reason why this process cannot isolate nodes and tasks in namespaces, or "" if it can."""
    affects_only_networks: bool = False
    """Whether the restriction concerns only labs and bridges."""

    @property
    def can_run_containers(self) -> bool:
        return self.can_isolate or self.affects_only_networks

    @property
    def can_isolate(self) -> bool:
        return not self.restriction

    @property
    def fix(self) -> str:
        """The instruction that removes the restriction."""
        if self.is_root:
            return "use a host, a virtual machine or a privileged container"
        return "run Fofoca as root"

    @property
    def problem(self) -> str:
        """The restriction with its fix, or "" if there is none."""
        return f"{self.restriction} ({self.fix})" if self.restriction else ""


REGULAR_USER = Privileges(is_root=False, restriction="the current user is not root")


def probe() -> Privileges:
    """Return the privileges of this process. Root's first call blocks for a few milliseconds."""
    if os.geteuid() != 0:
        return REGULAR_USER
    return _probe_root()


@functools.cache
def _probe_root() -> Privileges:
    # Only this thread enters the new namespaces, and they disappear when it exits.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(_try_isolation).result()


def _try_isolation() -> Privileges:
    """Move the calling thread into new namespaces and configure them. The first failure is the restriction."""
    libc = ctypes.CDLL(None, use_errno=True)
    action = "create namespaces"
    can_mount = False
    try:
        _check(libc.unshare(CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWNET))
        action = "mount file systems"
        _check(libc.mount(b"none", b"/", None, ctypes.c_ulong(MS_REC | MS_PRIVATE), None))
        _check(libc.mount(b"sysfs", b"/sys", b"sysfs", ctypes.c_ulong(0), None))
        can_mount = True
        action = "configure networks"
        with socket.socket() as control:
            fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
        os.close(os.open("/proc/sys/net/ipv4/ip_forward", os.O_WRONLY))
    except OSError as error:
        restriction = f"root cannot {action} on this machine: {error.strerror}"
        return Privileges(is_root=True, restriction=restriction, affects_only_networks=can_mount)
    return Privileges(is_root=True)


def _check(result: int) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
