"""Memory bombs of every kind on a real node never affect tasks that stay within their memory request."""

import math
import re
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.end_to_end.census import Node
from tests.end_to_end.command_line import TIMEOUT_FACTOR, CommandLine, eventually, files_below

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

BOMBS = {
    "at once": "exec tail /dev/zero",
    "by many processes": "for i in 1 2 3 4 5 6 7 8 9; do tail /dev/zero & done; wait",
    "bit by bit": "x=0123456789012345678901234567890123456789; while :; do x=$x$x; usleep 50000; done",
    "in files in memory": "i=0; while :; do i=$((i+1)); dd if=/dev/zero of=/dev/shm/$i bs=1M count=20; done",
}
GREEDY = ("--memory", "32M", "--limit-memory", "4G", "--shm-size", "4G", "--cpu", "0.2", "--attempts", "1")
FILES = "dd if=/dev/zero of=/x bs=1M count=30 2>/dev/null"
"""Writes files, which the kernel caches up to the task's memory limit."""
SHORT_ONES = f"0-4%{math.ceil(5 / TIMEOUT_FACTOR)}"
"""A slow machine starts fewer tasks at once, because the node's setup timeout does not scale with the tests' timeout
factor.
"""
QUIET = "dd if=/dev/zero of=/dev/shm/x bs=1M count=24; while :; do echo well; usleep 200000; done"


def holding(size: str) -> str:
    """Return a shell command that holds `size` of private memory forever."""
    return f"echo well; dd if=/dev/zero bs={size} count=1 2>/dev/null | sleep infinity"


@pytest.fixture(scope="module", autouse=True)
def lab(fofoca: CommandLine) -> Iterator[None]:
    fofoca.ok("lab", "up", "--nodes", 1, "--memory", "512M")
    yield
    fofoca("lab", "down")


@pytest.fixture(autouse=True)
def empty_node(fofoca: CommandLine) -> Iterator[None]:
    """Cancel all jobs after each test.

    Each test fills the node, so leftovers would keep the next test from starting.
    """
    yield
    if left := [job["id"] for job in fofoca.ok("jobs", "--json").json if job["state"] in ("pending", "running")]:
        fofoca.ok("cancel", *left)


def test_tasks_within_request_survive_concurrent_memory_bombs(fofoca: CommandLine) -> None:
    quiet = [
        fofoca.submit("--image", "busybox", "--memory", "64M", "--cpu", "0.1", "--", "sh", "-c", QUIET)
        for _ in range(3)
    ]
    for id_ in quiet:
        eventually(f"{id_} is well", lambda id_=id_: "well" in fofoca("logs", id_).out)  # type: ignore[misc]
    bombs = {
        shape: fofoca.submit("--image", "busybox", *GREEDY, "--", "sh", "-c", bomb) for shape, bomb in BOMBS.items()
    }
    short = [
        fofoca.submit(
            "--image", "busybox", "--memory", "16M", "--cpu", "10m", "--attempts", "1", "--array", SHORT_ONES, "--",
            "sh", "-c", FILES,
        )
        for _ in range(5)
    ]  # fmt: skip
    waited = fofoca("wait", *short, "--timeout", f"{60 * TIMEOUT_FACTOR:g}s")
    assert waited.code == 0, f"what ends well beside them has ended well: {waited.err}"
    for shape, id_ in bombs.items():
        eventually(
            f"the bomb {shape} is over",
            lambda id_=id_: fofoca.ok("job", id_, "--json").json["state"] == "failed",  # type: ignore[misc]
            60,
        )
        (task,) = fofoca.ok("job", id_, "--json").json["tasks"]
        assert task["reason"].startswith("out of memory"), (shape, task["reason"])
    for id_ in quiet:
        (task,) = fofoca.ok("job", id_, "--json").json["tasks"]
        assert (task["state"], task["attempt"]) == ("running", 1)


def agent_of(fofoca: CommandLine) -> psutil.Process:
    """Return the process of the only node's agent, which is the newest process that has its configuration file as an
    argument.
    """
    config = f"/run/fofoca-lab-{fofoca.lab}/n1.toml"
    processes = [process for process in psutil.process_iter(["cmdline"]) if config in (process.info["cmdline"] or ())]
    return max(processes, key=lambda process: process.create_time())


def is_contained(node: Node, container: str) -> bool:
    """Return whether a container has exited, or the kernel has killed or throttled one of its processes."""
    for path in (path for group in node.groups for path in files_below(group / container)):
        if path.name in ("memory.oom_control", "memory.events"):
            with suppress(OSError):  # The supervisor removes the group when the container exits.
                if re.search(r"(?m)^(oom_kill|high) [1-9]", path.read_text()):
                    return True
    return not node.pids(container)


@pytest.mark.parametrize("away", ["stopped", "killed"])
def test_kernel_kills_only_memory_bombs_while_agent_is_down(fofoca: CommandLine, away: str) -> None:
    """By far the largest process stays within its request. Another task has a higher limit but does not use it."""
    homes = Path(f"/var/lib/fofoca-lab-{fofoca.lab}/homes/{away}")
    homes.mkdir(parents=True, exist_ok=True)
    (homes / "go").unlink(missing_ok=True)
    homes.chmod(0o777)
    go = ("--volume", f"homes/{away}:/w")
    few = ("--image", "busybox", "--cpu", "20m")
    quiet = {
        "largest": fofoca.submit(*few, "--memory", "200M", "--", "sh", "-c", holding("185M")),
        "able": fofoca.submit(*few, "--memory", "64M", "--limit-memory", "2G", "--", "sh", "-c", holding("56M")),
        "guaranteed": fofoca.submit(
            *few, "--memory", "64M", "--guaranteed", "--kind", "service", "--", "sh", "-c", holding("56M")
        ),
    }
    wait = "echo ready; while ! [ -e /w/go ]; do usleep 100000; done; "
    small = (*few, "--memory", "16M", "--limit-memory", "2G", "--attempts", "1", "--shm-size", "2G", *go)
    bombs = [fofoca.submit(*small, "--", "sh", "-c", wait + bomb) for bomb in BOMBS.values()]
    for id_ in (*quiet.values(), *bombs):
        eventually(f"{id_} runs", lambda id_=id_: fofoca("logs", id_).out)  # type: ignore[misc]
    held_bytes = (185 + 56 + 56) << 20
    eventually(
        "the agent has measured the tasks",
        lambda: fofoca.ok("nodes", "--json").json[0]["used"]["memory_bytes"] >= held_bytes,
    )
    node = Node(fofoca)
    containers = [f"{id_}.0.{fofoca.task(id_)['attempt']}" for id_ in bombs]
    assert all(map(node.pids, containers))
    agent = agent_of(fofoca)
    if away == "killed":
        fofoca.ok("lab", "kill", "n1")
    else:
        agent.send_signal(signal.SIGSTOP)
    try:
        (homes / "go").touch()
        eventually("the kernel has stopped all bombs", lambda: all(is_contained(node, name) for name in containers))
    finally:
        if away == "killed":
            fofoca.ok("lab", "start", "n1")
        else:
            agent.send_signal(signal.SIGCONT)
    eventually("the node is back", lambda: fofoca("nodes").code == 0)
    for id_ in bombs:
        eventually(f"the bomb {id_} is over", lambda id_=id_: fofoca.job(id_)["state"] == "failed", 60)  # type: ignore[misc]
        assert fofoca.task(id_)["reason"].startswith("out of memory"), fofoca.task(id_)["reason"]
    for label, id_ in quiet.items():
        assert (fofoca.task(id_)["state"], fofoca.task(id_)["attempt"]) == ("running", 1), (label, fofoca.task(id_))
