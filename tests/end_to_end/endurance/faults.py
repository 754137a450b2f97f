"""Inject random faults into the nodes of a lab, and repair them.

A node has at most one fault at a time, and at least one node has none. Each fault is repaired after its own delay.
"""

import heapq
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from fofoca_cli.lab import status
from fofoca_cli.lab.state import LabNode
from tests.end_to_end.command_line import eventually
from tests.end_to_end.endurance.firewall import Firewall
from tests.end_to_end.endurance.load import Load
from tests.upgrade.mixed_lab import MixedLab

EVERY_S = 12.0
START_TIMEOUT_S = 90.0
APPEARS_S = 2.0
DISTURBED_S = 15.0
ORPHAN_GRACE_S = 60.0
DISK = "8G"
"""The size of the separate disk. Its backing file is sparse, so only written data takes space."""

Fault = Callable[[str], None]


def trace(text: str) -> None:
    """Print a line with the time of day, so that it can be matched with the agents' logs."""
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


class Faults:
    """The fault injector for one lab.

    One node has a separate disk that can be filled. Nodes that run the released version only have their agents killed
    and their links cut. That version violates guarantees under other faults, and the current lab commands cannot start
    it.
    """

    def __init__(self, lab: MixedLab, load: Load, rng: random.Random, *, mixed: bool = False) -> None:
        """If `mixed` is true, nodes switch between releases."""
        self._lab = lab
        self._mixed = mixed
        self._load = load
        self._rng = rng
        self._repairs: list[tuple[float, int, Callable[[], object]]] = []
        self._sequence = count()
        self._healed_s = -DISTURBED_S
        self.affected: set[str] = set()
        """The nodes that currently have a fault."""
        self._next_s = time.monotonic() + EVERY_S
        self._image = Path(lab.node("n1").data).with_name("busybox.tar")
        self._directories = count(1)
        self._with_disk = max(lab.present)
        self.spared = min(lab.present)
        """The node whose agent is killed only by a power cut of all hosts, so that its growth can be measured."""
        self.counts: Counter[str] = Counter()
        self.differences: list[str] = []
        """Problems seen so far: agents that exited on their own, with their last log lines, and damage from firewall
        flushes.
        """

    def prepare(self) -> None:
        """Prepare the lab for all kinds of faults. `close` undoes the changes, even after a partial failure."""
        self._lab.fofoca.ok("image", "export", "busybox", "-o", self._image)
        for node in self._lab.present:
            self._shorten_orphan_grace(node)
        self._small_disk(self._with_disk)

    def __str__(self) -> str:
        return ", ".join(f"{count} {name}" for name, count in sorted(self.counts.items())) or "no fault yet"

    def step(self, now: float) -> None:
        """Repair the faults that are due, restart crashed agents, and occasionally inject a new fault."""
        self._restart_crashed_agents()
        while self._repairs and self._repairs[0][0] <= now:
            heapq.heappop(self._repairs)[2]()
        if not self._may_inject() or now < self._next_s:
            return
        self._next_s = now + self._rng.expovariate(1 / EVERY_S)
        node, kind = self._choose()
        self.affected.add(node)
        self.counts[kind.__name__.replace("_", " ")] += 1
        trace(f"{kind.__name__} {node}")
        kind(node)

    def _may_inject(self) -> bool:
        return len(self.affected) < len(self._lab.nodes) - 1

    def _choose(self) -> tuple[str, Fault]:
        """Return the next fault and its node."""
        node = self._rng.choice([name for name in self._lab.nodes if name not in self.affected])
        kinds = [self.link] if node == self.spared else [self.agent, self.agent, self.link]
        if node in self._lab.present and node != self.spared:
            kinds += [self.host, self.lost_directory, self.old_ledger]
        if node == self._with_disk != self.spared:
            kinds += [self.full_disk]
        if self._mixed and node != self.spared:
            kinds += [self.release, self.release]
        if node in self._lab.present:
            kinds += [self.firewall]
        if self._lab.present == frozenset(self._lab.nodes):
            kinds += [self.worker]
        return node, self._rng.choice(kinds)

    def _restart_crashed_agents(self) -> None:
        for name in self._lab.nodes:
            node = self._lab.node(name)
            if name not in self.affected and not status.agent_pid(node) and not _agent_appears(node):
                last_lines = " | ".join(status.last_log_lines(node))
                self._report(f"fell: the agent of {name}: {last_lines}")
                self._lab.start(name)

    def _report(self, difference: str) -> None:
        trace(difference)
        self.differences.append(difference)

    def heal(self) -> None:
        """Repair all faults and wait until all nodes see each other."""
        while self._repairs:
            heapq.heappop(self._repairs)[2]()
        self._lab.fofoca("lab", "heal")
        eventually("all nodes see each other", self._lab.has_converged, START_TIMEOUT_S)
        if self._mixed:
            self._lab.run_present_on(frozenset(self._lab.nodes))

    def _schedule_repair(self, node: str, repair: Callable[[], object], longest_s: float = 20.0) -> None:
        """Schedule the fault's repair after a random delay. After the repair, the node may get another fault."""

        def finish() -> None:
            repair()
            trace(f"repaired {node}")
            self.affected.discard(node)
            self._healed_s = time.monotonic()

        heapq.heappush(
            self._repairs, (time.monotonic() + self._rng.uniform(0.0, longest_s), next(self._sequence), finish)
        )

    # --- Faults

    def agent(self, node: str) -> None:
        """Kill the agent with SIGKILL. Its containers keep running."""
        self._lab.fofoca("lab", "kill", node)
        self._schedule_repair(node, lambda: self._lab.start(node))

    def host(self, node: str) -> None:
        """Power off the host. Its disk survives."""
        self._lab.fofoca("lab", "kill", node, "--host")
        self._schedule_repair(node, lambda: self._lab.start(node))

    def worker(self, node: str) -> None:
        """Kill a range's worker while it runs tasks, and sometimes the agent as well."""
        self._load.submit("short", node)
        until_s = time.monotonic() + APPEARS_S
        of_lab = f"--range\0{Path(self._lab.node(node).data).parent}/".encode()
        while not (workers := list(_processes_with(of_lab))) and time.monotonic() < until_s:
            time.sleep(0.02)
        for pid in workers[:1]:
            self.counts["workers killed"] += 1
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if node != self.spared and self._rng.random() < 0.5:
            self.agent(node)
        else:
            self._schedule_repair(node, lambda: None, longest_s=0.0)

    def link(self, node: str) -> None:
        """Cut the node off from all other nodes, or from one of them."""
        others = [name for name in self._lab.nodes if name != node]
        self._lab.fofoca("lab", "cut", node, *([] if self._rng.random() < 0.5 else others[:1]))
        self._schedule_repair(node, lambda: self._lab.fofoca("lab", "heal"))

    def lost_directory(self, node: str) -> None:
        """Restart the host with an empty data directory, and later possibly with its old one again."""
        self._lab.fofoca("lab", "kill", node, "--host")
        data = Path(self._lab.node(node).data)
        number = next(self._directories)
        former = self._load.directories[node]
        aside = data.with_name(f"{node}.{number}")
        _move(data, aside)
        self._load.record_directory_change(node, number)
        self._lab.start(node)
        returns = self._rng.random() < 0.5
        if not returns:
            shutil.rmtree(aside)

        def repair() -> None:
            if returns:
                self._lab.fofoca("lab", "kill", node, "--host")
                empty(data)
                _move(aside, data)
                self._load.record_directory_change(node, former)
                self._lab.start(node)
            else:
                self._lab.fofoca("image", "import", "busybox", self._image)

        self._schedule_repair(node, repair, longest_s=40.0)

    def old_ledger(self, node: str) -> None:
        """Take a backup now and restore it later, as an operator would."""
        lab_node = self._lab.node(node)
        backup = Path(lab_node.data).with_name(f"{node}.backup")
        backup.unlink(missing_ok=True)
        known = len(self._load.submissions)
        made = self._lab.fofoca("node", "backup", backup, "--node-api", f"unix://{lab_node.api_socket}")

        def restore() -> None:
            if made.code == 0:
                self._lab.fofoca("lab", "kill", node)
                eventually("the agent is gone", lambda: not status.agent_pid(self._lab.node(node)))
                self._lab.fofoca.ok("node", "restore", backup, "--config", lab_node.config)
                self._load.record_restore(node, known)
                self._lab.start(node)

        self._schedule_repair(node, restore)

    def full_disk(self, node: str) -> None:
        """Fill the node's disk completely."""
        filler = Path(self._lab.node(node).data) / "filler"
        with filler.open("wb") as file, suppress(OSError):
            free = os.statvfs(filler)
            os.posix_fallocate(file.fileno(), 0, free.f_bavail * free.f_frsize)
        with filler.open("ab") as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 16))
        self._schedule_repair(node, lambda: filler.unlink())

    def firewall(self, node: str) -> None:
        """Flush the node's firewall, as loading another ruleset would, which removes the agent's rules."""
        before = Firewall(self._lab, self._load, node)
        others = self.counts.total()
        alone = self.affected == {node}
        recently_disturbed = time.monotonic() < self._healed_s + DISTURBED_S

        def verify() -> None:
            self.differences += before.differences(
                alone=alone and self.counts.total() == others, recently_disturbed=recently_disturbed
            )

        self._schedule_repair(node, verify)

    def release(self, node: str) -> None:
        """Upgrade the node or roll it back to the released version, following docs/operations/upgrade.md."""
        if node not in self._lab.present:
            self._lab.change_release(node)
            self._schedule_repair(node, lambda: None)
            return
        at = ("--node-api", self._lab.url(node))
        self._lab.fofoca.ok("cordon", node, *at)

        def go_back() -> None:
            eventually(
                "what only the present version can run has ended", lambda: not self._load.has_account_tasks_on(node)
            )
            self._lab.change_release(node)
            eventually("it takes tasks again", lambda: self._lab.fofoca("uncordon", node, *at).code == 0)

        self._schedule_repair(node, go_back)

    # --- Preparation

    def _shorten_orphan_grace(self, node: str) -> None:
        """Shorten the grace period for orphans, so that a lost home node's tasks stop before the final audit."""
        config = Path(self._lab.node(node).config)
        config.write_text(
            config.read_text().replace("[scheduler]\n", f"[scheduler]\norphan_grace_s = {ORPHAN_GRACE_S}\n")
        )
        self._lab.fofoca.ok("lab", "kill", node)
        eventually("the agent is gone", lambda: not status.agent_pid(self._lab.node(node)))
        self._lab.start(node)

    def _small_disk(self, node: str) -> None:
        data = Path(self._lab.node(node).data)
        disk = data.with_name("disk")
        large = data.with_name(f"{node}.large")
        self._lab.fofoca.ok("lab", "kill", node, "--host")
        data.rename(large)
        data.mkdir(mode=0o711)
        for words in (
            ("truncate", "-s", DISK, disk),
            ("mkfs.ext4", "-q", "-F", "-m", "0", disk),
            ("mount", disk, data),
        ):
            subprocess.run(words, check=True, capture_output=True)
        data.chmod(0o711)
        _move(large, data)
        self._lab.start(node)
        eventually("all nodes see each other", self._lab.has_converged, START_TIMEOUT_S)

    def close(self) -> None:
        """Unmount the separate disk."""
        self._lab.fofoca("lab", "kill", self._with_disk, "--host")
        subprocess.run(["umount", self._lab.node(self._with_disk).data], check=False, capture_output=True)


def _processes_with(words: bytes) -> Iterator[int]:
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if words in path.read_bytes():
                yield int(path.parent.name)


def _agent_appears(node: LabNode) -> bool:
    """Wait briefly for an agent that may still be starting, and return whether it is running."""
    deadline = time.monotonic() + APPEARS_S
    while not status.agent_pid(node) and time.monotonic() < deadline:
        time.sleep(0.1)
    return bool(status.agent_pid(node))


def _move(source: Path, target: Path) -> None:
    """Move a directory's contents. Moves to or from a separate disk are copies, as an operator would make them."""
    if source.is_mount() or target.is_mount():
        target.mkdir(mode=0o711, exist_ok=True)
        subprocess.run(["cp", "-a", f"{source}/.", target], check=True)
        empty(source)
        return
    if target.exists():
        target.rmdir()
    source.rename(target)
    source.mkdir(mode=0o711)


def empty(directory: Path) -> None:
    for entry in directory.iterdir():
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()
