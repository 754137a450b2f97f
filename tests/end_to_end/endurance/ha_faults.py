"""Inject the faults that a highly available cluster must survive without losing a job and without an operator.

Faults are injected one at a time, in rounds that contain each kind once. After every repair, the cluster must return
to full redundancy. Each round also rotates the cluster key. In the last part of the run, a power cut destroys a host
that is never replaced. By the end, every other host has been removed and replaced with a new one.
"""

import ipaddress
import random
import subprocess
import time
import tomllib
from collections.abc import Callable
from pathlib import Path

from scheduler.model.risk import RiskCode
from tests.end_to_end.command_line import FOFOCA, eventually
from tests.end_to_end.endurance.faults import Fault, Faults, empty, trace
from tests.end_to_end.endurance.load import OK, Load
from tests.upgrade.mixed_lab import MixedLab

HA_NODES = ("n1", "n2", "n3", "n4", "n5")
MEMBERS = 3
ACCEPTED = 202
RECOVERY_TIMEOUT_S = 240.0
FINAL_LOSS_AT = 0.7
"""The fraction of the run after which a host is lost permanently."""
CLOCK_OFFSETS_S = (-40 * 86_400.0, -7_200.0, -90.0, 90.0, 7_200.0, 40 * 86_400.0)
OF_MEMBERS = ("damaged_member", "lost_disk", "new_address", "off_during_change", "power_cut", "retirement", "removal")
"""The faults that are injected into etcd members, because these are the harder case."""
OF_ANY_NODE = ("agent", "clock_jump", "firewall", "full_disk", "host", "key_rotation", "link", "worker")


class HaFaults(Faults):
    """The fault injector for an HA lab. `only` restricts it to a comma-separated list of faults."""

    def __init__(self, lab: MixedLab, load: Load, rng: random.Random, duration_s: float, only: str = "") -> None:
        super().__init__(lab, load, rng)
        self._kinds = only.split(",") if only else [*OF_MEMBERS, *OF_ANY_NODE]
        self._round: list[str] = []
        self._final_loss_s = None if only else time.monotonic() + FINAL_LOSS_AT * duration_s
        self._waiting: list[tuple[str, Callable[[], bool], Callable[[], object], float]] = []
        """The conditions that the cluster must reach, each with the next step and a deadline."""
        self._is_redundant = True
        self._original = [] if only else list(lab.nodes)
        """The hosts that have not been replaced yet."""
        self.before_key_removal: Callable[[], None] = lambda: None
        self._slowest_s = 0.0

    def __str__(self) -> str:
        return f"{super().__str__()}; the slowest recovery took {self._slowest_s:.0f} s"

    def step(self, now: float) -> None:
        """Continue the current fault if the cluster has reached the awaited condition, or inject the next one."""
        self._check_conditions()
        super().step(now)

    def heal(self) -> None:
        """Let the current fault run to its end, replace the remaining original hosts, and wait for full redundancy."""
        self._finish_fault()
        for node in [name for name in self._original if name in self._lab.nodes]:
            self.spared = min(set(self._lab.nodes) - {node})
            self._is_redundant = False
            self.affected.add(node)
            trace(f"removal {node}")
            self.removal(node)
            self._finish_fault()
        super().heal()

    def _finish_fault(self) -> None:
        while self._repairs or self._waiting or not self._is_redundant:
            self._next_s = float("inf")
            self.step(time.monotonic())
            time.sleep(1.0)

    def _may_inject(self) -> bool:
        if not (self.affected or self._waiting or self._is_redundant):
            self._when("full redundancy", self._has_full_redundancy, lambda: setattr(self, "_is_redundant", True))
        return self._is_redundant

    def _choose(self) -> tuple[str, Fault]:
        self._is_redundant = False
        nodes = [name for name in self._lab.nodes if name != self.spared]
        members = [name for name in nodes if name in self._members()] or nodes
        if self._final_loss_s is not None and time.monotonic() > self._final_loss_s:
            self._final_loss_s = None
            return self._rng.choice([name for name in members if name != self._with_disk] or nodes[:1]), self.final_loss
        self._round = self._round or self._rng.sample(self._kinds, len(self._kinds))
        kind = self._round.pop()
        node = self._rng.choice(members if kind in OF_MEMBERS else nodes)
        return self._with_disk if kind == "full_disk" else node, getattr(self, kind)

    # --- Conditions

    def _when(self, description: str, condition: Callable[[], bool], then: Callable[[], object]) -> None:
        """Call `then` once the condition holds. The load continues meanwhile. A timeout is a difference."""
        self._waiting.append((description, condition, then, time.monotonic()))

    def _check_conditions(self) -> None:
        for entry in list(self._waiting):
            description, condition, then, since_s = entry
            waited_s = time.monotonic() - since_s
            if condition():
                trace(f"{description} after {waited_s:.0f} s")
                self._slowest_s = max(self._slowest_s, waited_s)
            elif waited_s > RECOVERY_TIMEOUT_S:
                status = self._load.request(self.spared, "GET", "/v1/cluster")
                self._report(f"stuck: no {description} within {RECOVERY_TIMEOUT_S:g} s: {status}")
            else:
                continue
            self._waiting.remove(entry)
            then()

    def _members(self) -> set[str]:
        return {
            member["node"] for member in self._load.request(self.spared, "GET", "/v1/cluster")[1].get("members", ())
        }

    def _has_full_redundancy(self, without: str = "") -> bool:
        """Return whether all nodes except `without` report three healthy members and no unprotected ledger."""
        for name in set(self._lab.nodes) - {without}:
            code, status = self._load.request(name, "GET", "/v1/cluster")
            if code != OK or not status["hosts_that_may_be_lost"]:
                return False
            if [member["well"] and member["node"] != without for member in status["members"]] != [True] * MEMBERS:
                return False
        return True

    # --- Faults

    def lost_disk(self, node: str) -> None:
        """Destroy the host and its disk, and later start a new host with the same name."""
        self._lab.fofoca("lab", "kill", node, "--host")
        empty(Path(self._lab.node(node).data))
        self._schedule_repair(node, lambda: self._reinstall(node), longest_s=60.0)

    def _reinstall(self, node: str) -> None:
        self._lab.start(node)
        self._lab.fofoca("image", "import", "busybox", self._image)

    def _reinstall_once_replaced(self, node: str, witness: int) -> None:
        empty(Path(self._lab.node(node).data))
        self._when_replaced(node, witness, lambda: self._schedule_repair(node, lambda: self._reinstall(node), 5.0))

    def _when_replaced(self, node: str, witness: int, then: Callable[[], object]) -> None:
        """Continue once the cluster is fully redundant without `node`, and a failover node cancels job `witness`."""

        def is_replaced() -> bool:
            path = f"/v1/jobs/{witness}"
            return (
                self._has_full_redundancy(without=node)
                and self._load.request(self.spared, "DELETE", path)[0] == ACCEPTED
            )

        self._when(f"replacement of {node}", is_replaced, then)

    def damaged_member(self, node: str) -> None:
        """Power off the host, and overwrite a part of its etcd member's log."""
        self.host(node)
        for path in Path(self._lab.node(node).data).glob("etcd/data/member/wal/*.wal"):
            with path.open("r+b") as file:
                file.seek(1_024)
                file.write(self._rng.randbytes(512))

    def new_address(self, node: str) -> None:
        """Restart the agent at another address. After the cluster has followed, the host reboots with its first one."""
        config = Path(self._lab.node(node).config)
        original = config.read_text()
        old = tomllib.loads(original)["gossip"]["host"]
        new = str(ipaddress.ip_address(old) + 100)
        self._lab.fofoca.ok("lab", "exec", node, "--", "ip", "address", "add", f"{new}/24", "dev", "up0")
        self._lab.stop_agent(node)
        config.write_text(original.replace(f'"{old}"', f'"{new}"'))
        self._lab.start_agent(node)

        def move_back() -> None:
            self._lab.fofoca("lab", "kill", node, "--host")
            config.write_text(original)
            self._lab.start(node)

        self._when(
            "redundancy at the new address", self._has_full_redundancy, lambda: self._schedule_repair(node, move_back)
        )

    def retirement(self, node: str) -> None:
        """Remove the host without draining it first, and later start a new host with the same name."""
        witness = self._load.submit_blocked(node)
        self._lab.stop_agent(node)
        host = self._lab.node(node)
        # `lab exec` does not enter the PID namespace, which the command needs to stop the containers.
        inside = ("nsenter", "--target", str(host.keeper_pid), "--net", "--mount", "--pid", "--uts")
        shutdown = (FOFOCA, "node", "shutdown", "--for-good", "--config", host.config)
        result = subprocess.run([*inside, *shutdown], capture_output=True, text=True, timeout=660, check=False)
        if result.returncode != 0:
            self._report(f"the retirement of {node} failed: {result.stderr}")
        self._lab.fofoca("lab", "kill", node, "--host")
        self._reinstall_once_replaced(node, witness)

    def removal(self, node: str) -> None:
        """Destroy the host and its disk, remove it from the cluster, and later start a new host with the same name."""
        self._original = [name for name in self._original if name != node]
        witness = self._load.submit_blocked(node)
        self._lab.fofoca("lab", "kill", node, "--host")

        def is_removed() -> bool:
            options = "--node-api", self._lab.url(self.spared), "--accept-risk", ",".join(RiskCode)
            return self._lab.fofoca("node", "rm", node, *options).code == 0

        self._when(f"removal of {node}", is_removed, lambda: self._reinstall_once_replaced(node, witness))

    def key_rotation(self, node: str) -> None:
        """Replace the cluster key as the manual describes."""
        self.before_key_removal()
        lab = self._lab
        at = ("--node-api", self._lab.url(node))
        (old,) = {
            key for node_keys in self._load.request(node, "GET", "/v1/keys")[1]["nodes"] for key in node_keys["ids"]
        }
        new = self._load.request(node, "POST", "/v1/keys", {"add": "new"}, as_admin=True)[1]["id"]
        eventually("the new key is in use", lambda: lab.fofoca("key", "use", new, *at).code == 0, RECOVERY_TIMEOUT_S)
        lab.renew_tokens()
        if (result := lab.fofoca("key", "remove", old, *at)).code:
            self._report(f"the removal of the old key failed: {result.err}")
        self._schedule_repair(node, lambda: None, longest_s=0.0)

    def power_cut(self, node: str) -> None:
        """Power off all hosts. `node` loses its disk, and is reinstalled only after the cluster has replaced it."""
        self._reinstall_once_replaced(node, self._cut_power(node))

    def final_loss(self, node: str) -> None:
        """Power off all hosts. `node` never returns."""
        witness = self._cut_power(node)
        self._lab.nodes = tuple(name for name in self._lab.nodes if name != node)
        self._lab.present -= {node}
        self._when_replaced(node, witness, lambda: self.affected.discard(node))

    def _cut_power(self, lost: str) -> int:
        """Power off all hosts, and power on all except `lost`. Return an unfinished job of that node."""
        witness = self._load.submit_blocked(lost)
        for name in self._rng.sample(self._lab.nodes, len(self._lab.nodes)):
            self._lab.fofoca("lab", "kill", name, "--host")
        self._lab.start_together(name for name in self._lab.nodes if name != lost)
        eventually("a node responds", lambda: self._load.request(self.spared, "GET", "/v1/nodes")[0] == OK, 180)
        return witness

    def off_during_change(self, node: str) -> None:
        """Power off a member until it has been replaced, and the other members have changed as far as possible."""
        former = self._members()
        witness = self._load.submit_blocked(node)
        self._lab.fofoca("lab", "kill", node, "--host")
        others = [name for name in self._lab.nodes if name != node]
        chosen = sorted(others, key=lambda name: (name in former, self._rng.random()))[:MEMBERS]

        def change_members() -> None:
            self._lab.fofoca.ok("cluster", "enable-ha", *chosen, timeout_s=RECOVERY_TIMEOUT_S)
            self._when("change of members", lambda: self._members() == set(chosen), power_on)

        def power_on() -> None:
            self._schedule_repair(node, lambda: self._lab.start(node), longest_s=0.0)

        self._when_replaced(node, witness, change_members)

    def clock_jump(self, node: str) -> None:
        """Set the agent's wall clock forward or back, sometimes restart the agent, and later correct the clock."""
        offset_s = self._rng.choice(CLOCK_OFFSETS_S)
        trace(f"the clock of {node} is off by {offset_s:g} s")
        self._lab.set_clock(node, offset_s)
        if self._rng.random() < 0.3:
            self._lab.fofoca("lab", "kill", node)
            self._lab.start(node)
        self._schedule_repair(node, lambda: self._lab.set_clock(node, 0.0), longest_s=60.0)
