"""Count the kernel events of a lab's agents. Unlike times, these counts depend little on the machine's other load.

Requires `perf` (from linux-perf) and Linux 6.3.
"""

import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

from lab import agents

ATTACH_S = 1.0
SEND = "sock:sock_send_length"
EVENTS = {
    "system calls": ("raw_syscalls:sys_enter", "id >= 0"),
    "local commits": ("syscalls:sys_enter_fdatasync", "fd >= 0"),
    # This includes the requests to etcd.
    "messages": (SEND, f"family == {socket.AF_INET:d}"),
    "netlink messages": (SEND, f"family == {socket.AF_NETLINK:d}"),
    # A thread wakes trio's event loop with one byte.
    "thread hand-offs": (SEND, f"family == {socket.AF_UNIX:d} && ret == 1"),
}
"""The tracepoint and the filter of each count."""


@contextmanager
def counted(tasks: int) -> Iterator[dict[str, float]]:
    """Yield a dictionary that receives the counts per task when the block exits.

    Processes and threads that the agents start during the block are not counted.
    """
    command = ["perf", "stat", "--no-inherit", "-x", ",", "-p", ",".join(str(agent.pid) for agent in agents())]
    for tracepoint, condition in EVENTS.values():
        command += ["-e", tracepoint, "--filter", condition]
    counts: dict[str, float] = {}
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as perf:
        try:
            time.sleep(ATTACH_S)
            yield counts
        finally:
            perf.send_signal(signal.SIGINT)
        _, output = perf.communicate()
    totals = [int(line.partition(",")[0]) for line in output.splitlines() if line[:1].isdigit()]
    if len(totals) != len(EVENTS):
        raise SystemExit(f"Cannot count the agents' events. perf printed: {output}")
    for name, total in zip(EVENTS, totals, strict=True):
        counts[name] = total / tasks
