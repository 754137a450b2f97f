"""Inject random faults into the nodes of a lab, and repair them.

A node has at most one fault at a time, and at least one node has none. Each fault is repaired after its own delay.
"""

from __future__ import annotations

import heapq
import ipaddress
import json
import os
import random
import shutil
import signal
import subprocess
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from node.lab import status
from node.lab.state import LabNode
from tests.end_to_end.command_line import eventually
from tests.end_to_end.endurance.firewall import Firewall
from tests.end_to_end.endurance.load import Load
from tests.upgrade.mixed_lab import NODES, MixedLab

EVERY_S = 12.0
START_TIMEOUT_S = 90.0
APPEARS_S = 2.0
DISTURBED_S = 15.0
ORPHAN_GRACE_S = 60.0
DISK = "8G"
"""The size of the separate disk. Its backing file is sparse, so only written data takes space."""


class Faults:
    """The fault injector for one lab.

    One node has a separate disk that can be filled. Nodes that run the released version only have their agents killed
    and their links cut. That version violates guarantees under other faults, and the current lab commands cannot start
    it.
    """

    def __init__(self, lab: MixedLab, load: Load, rng: random.Random, *, mixed: bool, protected: bool) -> None:
        """If `mixed` is true, nodes switch between releases.

        If `protected` is true, no job may be lost with its host.
        """
        self._lab = lab
        self._protected = protected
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
        if now < self._next_s or len(self.affected) >= (1 if self._protected else len(NODES) - 1):
            return
        if self._protected and not self._can_lose_host():
            return
        self._next_s = now + self._rng.expovariate(1 / EVERY_S)
        node = self._rng.choice([name for name in NODES if name not in self.affected])
        kinds = [self.link] if node == self.spared else [self.agent, self.agent, self.link]
        if self._protected:
            of_etcd = [self.damaged_member, self.new_address, self.retirement, self.power_cut]
            kinds += [self.lost_disk, self.lost_disk, self.host, *of_etcd] if node != self.spared else []
        elif node in self._lab.present and node != self.spared:
            kinds += [self.host, self.lost_directory, self.old_ledger]
        if node == self._with_disk != self.spared and not self._protected:
            kinds += [self.full_disk]
        if self._mixed and node != self.spared:
            kinds += [self.release, self.release]
        if node in self._lab.present:
            kinds += [self.firewall]
        if self._lab.present == frozenset(NODES):
            kinds += [self.worker]
        kind = self._rng.choice(kinds)
        self.affected.add(node)
        self.counts[kind.__name__.replace("_", " ")] += 1
        kind(node)

    def _restart_crashed_agents(self) -> None:
        for name in NODES:
            node = self._lab.node(name)
            if name not in self.affected and not status.agent_pid(node) and not _agent_appears(node):
                last_lines = " | ".join(status.last_log_lines(node))
                self.differences.append(f"fell: the agent of {name}: {last_lines}")
                self._lab.start(name)

    def heal(self) -> None:
        """Repair all faults and wait until all nodes see each other."""
        while self._repairs:
            heapq.heappop(self._repairs)[2]()
        self._lab.fofoca("lab", "heal")
        eventually("all nodes see each other", self._lab.has_converged, START_TIMEOUT_S)
        if self._mixed:
            self._lab.run_present_on(frozenset(NODES))

    def _schedule_repair(self, node: str, repair: Callable[[], object], longest_s: float = 20.0) -> None:
        """Schedule the fault's repair after a random delay. After the repair, the node may get another fault."""

        def finish() -> None:
            repair()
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
        until_s, of_lab = time.monotonic() + APPEARS_S, f"--range\0{Path(self._lab.node(node).data).parent}/".encode()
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
        others = [name for name in NODES if name != node]
        self._lab.fofoca("lab", "cut", node, *([] if self._rng.random() < 0.5 else others[:1]))
        self._schedule_repair(node, lambda: self._lab.fofoca("lab", "heal"))

    def lost_directory(self, node: str) -> None:
        """Restart the host with an empty data directory, and later possibly with its old one again."""
        self._lab.fofoca("lab", "kill", node, "--host")
        data, number, former = Path(self._lab.node(node).data), next(self._directories), self._load.directories[node]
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
                _empty(data)
                _move(aside, data)
                self._load.record_directory_change(node, former)
                self._lab.start(node)
            else:
                self._lab.fofoca("image", "import", "busybox", self._image)

        self._schedule_repair(node, repair, longest_s=40.0)

    def lost_disk(self, node: str) -> None:
        """Destroy the host and its disk, and later start a new host with the same name."""
        self._lab.fofoca("lab", "kill", node, "--host")
        self._reinstall_later(node)

    def _reinstall_later(self, node: str) -> None:
        _empty(Path(self._lab.node(node).data))

        def repair() -> None:
            self._lab.start(node)
            self._lab.fofoca("image", "import", "busybox", self._image)

        self._schedule_repair(node, repair, longest_s=60.0)

    def damaged_member(self, node: str) -> None:
        """Power off the host, and overwrite a part of its etcd member's log."""
        self.host(node)
        for path in Path(self._lab.node(node).data).glob("etcd/data/member/wal/*.wal"):
            with path.open("r+b") as file:
                file.seek(1_024)
                file.write(self._rng.randbytes(512))

    def new_address(self, node: str) -> None:
        """Restart the agent at another address. The host later reboots with its first address."""
        lab_node = self._lab.node(node)
        config = Path(lab_node.config)
        original = config.read_text()
        old = tomllib.loads(original)["gossip"]["host"]
        new = str(ipaddress.ip_address(old) + 100)
        add = f"ip address add {new}/24 dev $(ip -o -4 address show to {old} | cut -d' ' -f2)"
        self._lab.fofoca.ok("lab", "exec", node, "--", "sh", "-c", add)
        self._lab.stop_agent(node)
        config.write_text(original.replace(f'"{old}"', f'"{new}"'))
        self._lab.start_agent(node)

        def repair() -> None:
            self._lab.fofoca("lab", "kill", node, "--host")
            config.write_text(original)
            self._lab.start(node)

        self._schedule_repair(node, repair, longest_s=60.0)

    def retirement(self, node: str) -> None:
        """Remove the host as the manual describes, and later start a new host with the same name."""
        self._lab.stop_agent(node)
        shutdown = ("fofoca", "node", "shutdown", "--for-good", "--config", self._lab.node(node).config)
        result = self._lab.fofoca("lab", "exec", node, "--", *shutdown, timeout_s=2 * START_TIMEOUT_S)
        if result.code != 0:
            self.differences.append(f"the retirement of {node} failed: {result.err}")
        self.lost_disk(node)

    def power_cut(self, node: str) -> None:
        """Power off all hosts. `node` loses its disk, and the others return at once."""
        for name in NODES:
            self._lab.fofoca("lab", "kill", name, "--host")
        first, second = (name for name in NODES if name != node)
        starting = self._lab.fofoca.start("lab", "start", first)  # It waits for a quorum, which needs the second host.
        eventually("the first host is on", lambda: self._lab.fofoca("lab", "exec", first, "--", "true").code == 0, 60)
        self._lab.start(second)
        starting.communicate(timeout=START_TIMEOUT_S)
        eventually(
            "the first agent responds",
            lambda: self._lab.fofoca("nodes", "--node-api", self._lab.url(first)).code == 0,
            60,
        )
        self._reinstall_later(node)

    def _can_lose_host(self) -> bool:
        """Return whether the cluster reports that it can lose another host without losing a job."""
        result = self._lab.fofoca("cluster", "--json")
        return result.code == 0 and json.loads(result.out)["hosts_that_may_be_lost"] > 0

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
        before, others = Firewall(self._lab, self._load, node), self.counts.total()
        alone, recently_disturbed = self.affected == {node}, time.monotonic() < self._healed_s + DISTURBED_S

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
                "what only the present version can run has ended", lambda: not self._load.has_account_tasks_on(node), 60
            )
            self._lab.change_release(node)
            eventually("it takes tasks again", lambda: self._lab.fofoca("uncordon", node, *at).code == 0, 60)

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
        disk, large = data.with_name("disk"), data.with_name(f"{node}.large")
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
        _empty(source)
        return
    if target.exists():
        target.rmdir()
    source.rename(target)
    source.mkdir(mode=0o711)


def _empty(directory: Path) -> None:
    for entry in directory.iterdir():
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()
