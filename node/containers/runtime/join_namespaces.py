"""Move a helper script into a container's namespaces. This module uses only the standard library."""

import ctypes
import os
import sys

CLONE_FLAGS = {"mnt": 0x00020000, "user": 0x10000000, "net": 0x40000000}
PR_SET_DUMPABLE = 4
PR_SET_PDEATHSIG = 1
SIGKILL = 9


def join(pid: int, group: str, ids: str, names: tuple[str, ...]) -> None:
    """Join the namespaces `names` of a container's process in order, and switch to one of its users. Raises OSError.

    `group` is a part of the process's cgroup path, which detects a reused pid. `ids` is UID:GID[:GROUP...] inside the
    container. Nothing can be imported afterwards.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0)
    sys.path.clear()
    descriptors = {name: os.open(f"/proc/{pid}/ns/{name}", os.O_RDONLY) for name in names}
    with open(f"/proc/{pid}/cgroup") as file:
        if group not in file.read():
            raise ProcessLookupError("the container has exited")
    for name, descriptor in descriptors.items():
        current = os.stat(f"/proc/self/ns/{name}")
        if os.fstat(descriptor).st_ino != current.st_ino and libc.setns(descriptor, CLONE_FLAGS[name]) < 0:
            raise OSError(ctypes.get_errno(), "cannot join the container")
        os.close(descriptor)
    uid, gid, *groups = map(int, ids.split(":"))
    os.setgroups(groups)
    os.setresgid(gid, gid, gid)
    os.setresuid(uid, uid, uid)
    libc.prctl(PR_SET_DUMPABLE, 0, 0, 0, 0)
