"""Make Python on Linux resemble that of macOS, by removing Linux's own functions and changing `sys.platform`."""

import asyncio  # noqa: F401 (These modules would load parts of macOS if they were imported later.)
import ctypes.util  # noqa: F401
import os
import re
import resource
import select
import signal
import socket
import sys
import sysconfig
import time
import urllib.request  # noqa: F401
import uuid  # noqa: F401

LINUX_ONLY = {
    os: r"sched_[gs]et.*|[gs]etxattr|(list|remove)xattr|pipe2|memfd.*|eventfd.*|pidfd.*|splice|copy_file_range|unshare"
    r"|setns|fdatasync|posix_fa.*|[gs]etres[ug]id|getrandom|waitid|O_(PATH|TMPFILE|DIRECT|NOATIME)",
    resource: r"prlimit|RLIMIT_(MSGQUEUE|NICE|RT.*|SIGPENDING)|RUSAGE_THREAD",
    select: r"epoll|EPOLL.*|poll",
    signal: r"pidfd.*|sigwaitinfo|sigtimedwait|SIG(RT.*|PWR|STKFLT|POLL|CLD)",
    socket: r"AF_(NETLINK|PACKET)|SO_(PEERCRED|PASSCRED|MARK)|TCP_(KEEPIDLE|CORK|QUICKACK|USER_TIMEOUT)",
    time: r"CLOCK_(BOOTTIME|TAI)",
}

sysconfig.get_config_vars()
for module, pattern in LINUX_ONLY.items():
    for name in filter(re.compile(pattern).fullmatch, dir(module)):
        delattr(module, name)
sys.platform = "darwin"
