"""Check that a node leaks no host resources after many containers are killed in different ways.

    tools/census [--containers 500] [--together 40] [--seed N]

The check starts a separate lab with one node that runs LXC containers. It submits waves of jobs of all kinds: short,
long-running, with scratch space, published ports, a shared network, secrets or much output. Meanwhile it cancels jobs
at random and sends SIGKILL to containers' init processes, supervisors, lxc-execute and the agent.

At the end it cancels all jobs. It then compares the control groups, mounts, interfaces, firewall elements, addresses,
files, loop devices, locks, processes and the agent's file descriptors with a baseline taken after one container of each
kind. If they differ, it prints one line per difference and exits with code 1. The lab is always removed.
"""

import argparse
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from node.containers.runtime.directory_pool import PREFIX
from node.containers.runtime.lxc.launch import PID_FILE
from node.host import cgroups
from node.host.mounts.staged_mounts import scratch_unavailable_reason
from tests.end_to_end.command_line import CommandLine, eventually, files_below, lab_leftovers
from tests.waiting import remaining

SMALL = ("--image", "busybox", "--cpu", "10m", "--memory", "16M", "--attempts", "1")
KINDS: dict[str, tuple[tuple[str, ...], str]] = {
    "short": ((), "exit $((FOFOCA_TASK_INDEX % 3))"),
    "lasting": ((), "sleep 1000"),
    "scratch": (("--scratch", "8M", "--tmpfs", "/cache:1M"), "echo x >/scratch/x; sleep 1000"),
    "published": (("--publish", "80"), "sleep 1000"),
    "sharing": (("--network", "shared", "--publish", "80"), "sleep 1000"),
    "secret": (("--secret", "key=-"), "cat /run/secrets/key >/dev/null; sleep 1000"),
    "talking": ((), "yes | head -c 3000000; sleep 1000"),
    "forking": ((), "for i in 1 2 3 4 5; do sleep 1000 & done; wait"),
}
KINDS_OF_A_WAVE = 4
VICTIMS = ("init", "supervisor", "lxc-execute", "any")
QUIET_TIMEOUT_S = 120.0
FINAL = ("succeeded", "failed", "cancelled", "lost")


class Node:
    """A lab node, inspected from the host as root."""

    def __init__(self, lab: CommandLine, name: str = "n1") -> None:
        self.lab = lab
        records = json.loads(Path(f"/run/fofoca-lab-{lab.lab}/lab.json").read_text())["nodes"]
        record = next(record for record in records if record["name"] == name)
        self.init_pid: int = record["keeper_pid"]
        self.data = Path(record["data"])
        self.netns: str = record["netns"]
        self.groups = [hierarchy.mount / f"fofoca-lab-{lab.lab}" / name for hierarchy in cgroups.detect().hierarchies]

    def resources_in_use(self) -> Counter[str]:
        """Return a description of each host resource that the node uses, with a count for identical descriptions."""
        return Counter(
            [
                *self.control_groups(),
                *self.mounts(),
                *self.interfaces(),
                *(
                    f"firewall: {line}"
                    for line in self.output("nft", "list", "ruleset").splitlines()
                    if has_dynamic_state(line)
                ),
                *self.files(),
                *self.loop_devices(),
                *self.processes(),
                *self.descriptors(),
            ]
        )

    def stable_resources(self) -> Counter[str] | None:
        """Return the resources in use, or None if they change while the agent serves a request."""
        resources = self.resources_in_use()
        self.lab.ok("nodes")
        return resources if resources == self.resources_in_use() else None

    def control_groups(self) -> Iterator[str]:
        """Yield the node's control groups, except those for LXC's own processes, which persist after their first
        use.
        """
        paths = (path for top in self.groups for path, _, _ in os.walk(top))
        yield from (f"group {path}" for path in paths if f"/{cgroups.PIVOT}" not in path)

    def output(self, *words: str) -> str:
        inside = ["ip", "netns", "exec", self.netns, *words]
        return subprocess.run(inside, capture_output=True, text=True, timeout=30, check=True).stdout

    def mounts(self) -> Iterator[str]:
        """Yield the node's mounts, except network namespaces, which may belong to labs that started earlier."""
        for line in Path(f"/proc/{self.init_pid}/mountinfo").read_text().splitlines():
            mount_point = line.split()[4]
            if not mount_point.startswith("/run/netns/"):
                yield f"mount {mount_point}"

    def interfaces(self) -> Iterator[str]:
        for load in json.loads(self.output("ip", "-j", "link")):
            yield f"interface {load['ifname']}"

    def files(self) -> Iterator[str]:
        """Yield the node's files, except those with a size limit of their own: output, spare directories, user programs
        and the ledger.
        """
        for path in files_below(self.data):
            name = str(path.relative_to(self.data))
            if name == PID_FILE:  # The first container creates it.
                continue
            if name.startswith("dns/names"):  # It is deleted shortly after the last container.
                continue
            if not name.startswith(("output/", "programs/", "ledger.", "network/rest-", f"containers/{PREFIX}")):
                yield f"file {name}"
        for top in ("containers", "staging", "mounts", "secrets"):
            root = Path(f"/proc/{self.init_pid}/root{self.data}") / top
            entries = [entry.name for entry in root.iterdir()] if root.is_dir() else []
            yield from (f"folder {top}/{name}" for name in entries if not name.startswith(PREFIX))
        yield from (f"lock {path}" for path in files_below(Path(f"/run/lxc/lock/{self.data}".replace("//", "/"))))

    def loop_devices(self) -> Iterator[str]:
        for path in Path("/sys/block").glob("loop*/loop/backing_file"):
            with suppress(OSError):
                if path.read_text().startswith(str(self.data)):
                    yield f"loop device of {path.read_text().strip()}"

    def processes(self) -> Iterator[str]:
        """Yield all descendants of the node's init process, which adopts orphans. Zombies are included."""
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if self.init_pid in ancestors(int(entry.name)):
                    yield f"process {(entry / 'comm').read_text().strip()}"

    def agent(self) -> int:
        """Return the agent's PID, or 0 if no agent is running."""
        for word in Path(f"/proc/{self.init_pid}/task/{self.init_pid}/children").read_text().split():
            with suppress(OSError):
                if b"\0agent\0" in Path(f"/proc/{word}/cmdline").read_bytes():
                    return int(word)
        return 0

    def descriptors(self) -> Iterator[str]:
        """Yield the agent's file descriptors, except sockets, whose number varies."""
        directory = Path(f"/proc/{self.agent()}/fd")
        for entry in directory.iterdir():
            with suppress(OSError):
                target = re.sub(r"\d+", "N", os.readlink(entry))
                if not target.startswith("socket:") and "/programs" not in target:
                    yield f"descriptor {target}"

    def containers(self) -> list[Path]:
        """Return the directories of the node's containers."""
        with suppress(OSError):
            return [path for path in (self.data / "containers").iterdir() if not path.name.startswith(".")]
        return []

    def started(self) -> int:
        """Return the number of containers whose command has started."""
        return sum((path / "running").exists() for path in self.containers())

    def pids(self, container: str) -> list[int]:
        pids: set[int] = set()
        for group in self.groups:
            for path in files_below(group / container):
                with suppress(OSError):
                    if path.name == "cgroup.procs":
                        pids |= {int(word) for word in path.read_text().split()}
        return sorted(pids)


def has_dynamic_state(line: str) -> bool:
    """Return whether a line of the nftables ruleset holds dynamic state. The rules themselves never change."""
    return "elements" in line or "limit" in line


def ancestors(pid: int) -> set[int]:
    ancestors: set[int] = set()
    while pid > 1 and pid not in ancestors:
        ancestors.add(pid)
        pid = parent_of(pid)
    return ancestors


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


class Storm:
    """Submits waves of jobs and injects faults into them."""

    def __init__(self, node: Node, rng: random.Random) -> None:
        self.node = node
        self.rng = rng
        self.jobs: list[int] = []
        self.kills: Counter[str] = Counter()
        self.kinds = [kind for kind in KINDS if kind != "scratch" or not scratch_unavailable_reason()]

    def submit(self, kind: str, count: int) -> int:
        options, line = KINDS[kind]
        many = ("--nodes", "1", "--tasks-per-node", count) if kind == "sharing" else ("--array", f"0-{count - 1}")
        words = (*SMALL, *options, "--name", kind, *many, "--", "sh", "-c", line)
        job = int(self.node.lab.ok("submit", *words, stdin="secret").out)
        self.jobs.append(job)
        return job

    def states(self, job: int) -> list[str]:
        with suppress(AssertionError):
            return [task["state"] for task in self.node.lab.job(job)["tasks"]]
        return []

    def warm_up(self) -> None:
        """Run and stop one container of each kind, so that all resources that are created only once exist."""
        for kind in self.kinds:
            self.submit(kind, 1)
        long_running = len(self.kinds) - 1
        eventually("all kinds run", lambda: self.node.started() >= long_running, QUIET_TIMEOUT_S)
        self.cancel_all()

    def wave(self, count: int) -> None:
        kinds = self.rng.sample(self.kinds, min(KINDS_OF_A_WAVE, count))
        amounts = dict.fromkeys(kinds, count // len(kinds))
        amounts[kinds[0]] += count % len(kinds)
        jobs = [self.submit(kind, amount) for kind, amount in amounts.items()]
        until = time.monotonic() + self.rng.uniform(1.5, 3.0)
        while time.monotonic() < until:
            self.kill_random_process(self.rng.choice(VICTIMS))
            time.sleep(self.rng.uniform(0.0, 0.15))
            if self.rng.random() < 0.05:
                self.kill_agent()
            if self.rng.random() < 0.03:
                self.node.lab("cancel", self.rng.choice(jobs))
        self.cancel_all()

    def kill_random_process(self, victim: str) -> None:
        containers = self.node.containers()
        if not containers:
            return
        directory = self.rng.choice(containers)
        with suppress(OSError, ValueError, IndexError):
            os.kill(self.target(directory, victim), signal.SIGKILL)
            self.kills[victim] += 1

    def target(self, directory: Path, victim: str) -> int:
        """Return the PID to kill.

        PID files refer to the node's PID namespace, so this method finds processes by control group and parent.
        """
        pids = self.node.pids(directory.name)
        names = {pid: Path(f"/proc/{pid}/comm").read_text().strip() for pid in pids}
        monitors = [pid for pid, name in names.items() if name == "lxc-execute"]
        if victim == "lxc-execute":
            return monitors[0]
        if victim == "supervisor":
            parent = parent_of(monitors[0])
            if parent == self.node.init_pid:
                raise ValueError("an orphan: its supervisor is dead already")
            return parent
        inside = [pid for pid in pids if pid not in monitors]
        return inside[0] if victim == "init" else self.rng.choice(inside)

    def kill_agent(self) -> None:
        self.node.lab.ok("lab", "kill", "n1")
        eventually("the agent is gone", lambda: self.node.agent() == 0)
        time.sleep(self.rng.uniform(0.0, 0.5))
        self.node.lab.ok("lab", "start", "n1")
        eventually("the agent is back", lambda: self.node.lab("nodes").code == 0)
        self.kills["agent"] += 1

    def cancel_all(self) -> None:
        self.node.lab("cancel", *self.jobs)  # some may have finished
        self.node.lab("wait", *self.jobs, "--timeout", f"{QUIET_TIMEOUT_S:g}s", timeout_s=2 * QUIET_TIMEOUT_S)
        for job in self.jobs:
            assert all(state in FINAL for state in self.states(job) or ["unknown"]), self.states(job)
        self.jobs.clear()


def census(lab: CommandLine, containers: int, together: int, seed: int) -> list[str]:
    """Run the check and return one line for each resource that appeared or disappeared."""
    rng = random.Random(seed)
    lab.ok("lab", "up", "--nodes", 1, "--cpu", "8", "--memory", "4G", timeout_s=120)
    node = Node(lab)
    storm = Storm(node, rng)
    storm.warm_up()
    storm.kill_agent()
    eventually("the first containers are gone", lambda: not node.containers(), QUIET_TIMEOUT_S)
    before = eventually("the resources are stable", node.stable_resources, QUIET_TIMEOUT_S)
    run = 0
    while run < containers:
        count = min(together, containers - run)
        started_s = time.monotonic()
        storm.wave(count)
        run += count
        print(f"{run} containers, the last {count} in {time.monotonic() - started_s:.1f} s", file=sys.stderr)
    storm.kill_agent()
    differences = remaining(lambda: diff_resources(before, node.resources_in_use()), QUIET_TIMEOUT_S)
    print(f"seed {seed}: {run} containers, killed: {dict(sorted(storm.kills.items()))}", file=sys.stderr)
    return differences


def diff_resources(before: Counter[str], after: Counter[str]) -> list[str]:
    more = [f"left: {line} ({count} times)" for line, count in sorted((after - before).items())]
    return more + [f"gone: {line} ({count} times)" for line, count in sorted((before - after).items())]


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--containers", type=int, default=500)
    parser.add_argument("--together", type=int, default=40)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    options = parser.parse_args(arguments)
    lab = CommandLine(f"census{os.getpid()}")
    try:
        differences = census(lab, options.containers, options.together, options.seed)
    finally:
        lab("lab", "down")
    differences += lab_leftovers(lab.lab)
    print("\n".join(differences) or "nothing is left")
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
