"""What befalls the nodes of a lab, drawn at random, and how all of it is healed (no test module).

At most one thing at a time befalls a node, and one node at least is left alone. Each fault has an end of its own.
"""

from __future__ import annotations

import heapq
import json
import os
import random
import shutil
import signal
import subprocess
import time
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
"""A file without content: only what is written to the disk takes room."""


class Faults:
    """Of one lab. One node has a disk of its own, which can be filled. Nodes of the released version only lose their
    agents and links: it breaks promises where more happens, and can't be started by the present lab's commands."""

    def __init__(self, lab: MixedLab, load: Load, rng: random.Random, *, mixed: bool, protected: bool) -> None:
        """`mixed`: nodes change between the releases. `protected`: no job may be lost with its host."""
        self._lab = lab
        self._protected = protected
        self._mixed = mixed
        self._load = load
        self._rng = rng
        self._repairs: list[tuple[float, int, Callable[[], object]]] = []
        self._sequence = count()
        self._healed_s = -DISTURBED_S
        self.affected: set[str] = set()
        """Nodes that something befalls now."""
        self._next_s = time.monotonic() + EVERY_S
        self._image = Path(lab.node("n1").data).with_name("busybox.tar")
        self._directories = count(1)
        self._with_disk = max(lab.present)
        self.spared = min(lab.present)
        """Its agent lives on, so that what it grows by shows."""
        self.counts: Counter[str] = Counter()
        self.differences: list[str] = []
        """Agents that ended by themselves, and what they said last; what did not outlive other people's firewalls."""

    def prepare(self) -> None:
        """Change the lab so that all can happen; `close` takes it back, however far this came."""
        self._lab.fofoca.ok("image", "export", "busybox", "-o", self._image)
        for node in self._lab.present:
            self._shorten_orphan_grace(node)
        self._small_disk(self._with_disk)

    def __str__(self) -> str:
        return ", ".join(f"{count} {name}" for name, count in sorted(self.counts.items())) or "no fault yet"

    def step(self, now: float) -> None:
        """End what is due, start what fell, and begin something new now and then."""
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
            kinds += [self.lost_disk, self.lost_disk, self.host] if node != self.spared else []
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
        """End everything, and wait until all nodes see each other."""
        while self._repairs:
            heapq.heappop(self._repairs)[2]()
        self._lab.fofoca("lab", "heal")
        eventually("all nodes see each other", self._lab.has_converged, START_TIMEOUT_S)
        if self._mixed:
            self._lab.run_present_on(frozenset(NODES))

    def _schedule_repair(self, node: str, repair: Callable[[], object], longest_s: float = 20.0) -> None:
        """Undo it after a while; then the node may be hit again."""

        def finish() -> None:
            repair()
            self.affected.discard(node)
            self._healed_s = time.monotonic()

        heapq.heappush(
            self._repairs, (time.monotonic() + self._rng.uniform(0.0, longest_s), next(self._sequence), finish)
        )

    # --- the faults

    def agent(self, node: str) -> None:
        """kill -9; containers run on."""
        self._lab.fofoca("lab", "kill", node)
        self._schedule_repair(node, lambda: self._lab.start(node))

    def host(self, node: str) -> None:
        """The plug is pulled; the disk stays."""
        self._lab.fofoca("lab", "kill", node, "--host")
        self._schedule_repair(node, lambda: self._lab.start(node))

    def worker(self, node: str) -> None:
        """A worker of a range is killed in the middle of its work; sometimes its agent, too."""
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
        """Nobody else reaches it, or one other node does not."""
        others = [name for name in NODES if name != node]
        self._lab.fofoca("lab", "cut", node, *([] if self._rng.random() < 0.5 else others[:1]))
        self._schedule_repair(node, lambda: self._lab.fofoca("lab", "heal"))

    def lost_directory(self, node: str) -> None:
        """The host dies and comes back with an empty disk; later, maybe, with the one it had."""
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
        """The host is gone with all that it had; a while later another one has its name."""
        self._lab.fofoca("lab", "kill", node, "--host")
        _empty(Path(self._lab.node(node).data))

        def repair() -> None:
            self._lab.start(node)
            self._lab.fofoca("image", "import", "busybox", self._image)

        self._schedule_repair(node, repair, longest_s=60.0)

    def _can_lose_host(self) -> bool:
        """Whether the cluster says that it could lose another host without losing a job."""
        result = self._lab.fofoca("cluster", "--json")
        return result.code == 0 and json.loads(result.out)["hosts_that_may_be_lost"] > 0

    def old_ledger(self, node: str) -> None:
        """An operator restores a backup."""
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
        """To the last byte."""
        filler = Path(self._lab.node(node).data) / "filler"
        with filler.open("wb") as file, suppress(OSError):
            free = os.statvfs(filler)
            os.posix_fallocate(file.fileno(), 0, free.f_bavail * free.f_frsize)
        with filler.open("ab") as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 16))
        self._schedule_repair(node, lambda: filler.unlink())

    def firewall(self, node: str) -> None:
        """Somebody loads their own, and the agent's rules are gone."""
        before, others = Firewall(self._lab, self._load, node), self.counts.total()
        alone, recently_disturbed = self.affected == {node}, time.monotonic() < self._healed_s + DISTURBED_S

        def verify() -> None:
            self.differences += before.differences(
                alone=alone and self.counts.total() == others, recently_disturbed=recently_disturbed
            )

        self._schedule_repair(node, verify)

    def release(self, node: str) -> None:
        """A node is upgraded, or goes back to the released version, as docs/upgrading.md has it."""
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

    # --- what is made ready

    def _shorten_orphan_grace(self, node: str) -> None:
        """What a lost home had running elsewhere is to be over before the reckoning."""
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
        """Give the disk back."""
        self._lab.fofoca("lab", "kill", self._with_disk, "--host")
        subprocess.run(["umount", self._lab.node(self._with_disk).data], check=False, capture_output=True)


def _processes_with(words: bytes) -> Iterator[int]:
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if words in path.read_bytes():
                yield int(path.parent.name)


def _agent_appears(node: LabNode) -> bool:
    """Whether an agent that is not there is only just being started."""
    deadline = time.monotonic() + APPEARS_S
    while not status.agent_pid(node) and time.monotonic() < deadline:
        time.sleep(0.1)
    return bool(status.agent_pid(node))


def _move(source: Path, target: Path) -> None:
    """All that is in a directory. What is on a disk of its own, or goes there, is copied, as operators do."""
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
