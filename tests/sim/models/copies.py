"""Run the planner of content copies on hosts that fail, fill their disks, evict copies and are drained.

    violations = CopiesWorld(seed=7).run()

Every holder maintains its items, with a delayed view of the hosts. After each fault and the time for a repair, the
simulation checks these guarantees:

- Every item has enough copies, and at least one of them is on a host that is not drained.
- A planner reports only hosts that have stored the item.
"""

from dataclasses import dataclass, field

from cluster.copies import COPIES, CopyPlanner, Goal
from sim.kernel import Kernel

HOSTS = 10
ITEMS = tuple(f"item{number}" for number in range(8))
FAULTS = 20
TICK_S = 5.0
RECHECK_S = 600.0
REPAIR_S = 200.0
"""The time allowed for a repair. It is below `RECHECK_S`, so a planner must react to the fault itself."""


@dataclass
class _Host:
    planner: CopyPlanner = field(default_factory=lambda: CopyPlanner(TICK_S, RECHECK_S))
    items: set[str] = field(default_factory=set)
    copying: set[str] = field(default_factory=set)


class CopiesWorld:
    """One simulation."""

    def __init__(self, seed: int, copies: int = COPIES) -> None:
        self._kernel = Kernel(seed)
        self._rng = self._kernel.random("copies")
        self._copies = copies
        self._hosts: dict[str, _Host] = {}
        self._full: set[str] = set()
        self._leaving: frozenset[str] = frozenset()
        self._ever_stored: dict[str, set[str]] = {item: set() for item in ITEMS}
        self._violations: list[str] = []

    def run(self) -> list[str]:
        """Run the faults, and return the violations."""
        for number in range(HOSTS):
            self._start(f"n{number}", _Host())
        for item in ITEMS:
            self._store(item, self._rng.choice(sorted(self._hosts)))
        self._settle(REPAIR_S)
        for number in range(FAULTS):
            if not self._violations:
                self._inject_fault(number)
        return self._violations

    def _inject_fault(self, number: int) -> None:
        item = self._rng.choice(ITEMS)
        holders = self._holders(item)
        fault = self._rng.choice(("loss", "loss", "eviction", "drain"))
        self._leaving = frozenset(holders[: self._copies] if fault == "drain" else ())
        if fault == "loss":
            for name in self._rng.sample(holders, self._copies - 1):
                del self._hosts[name]
                self._start(f"{name}.{number}", _Host())
        elif fault == "eviction":
            for name in self._rng.sample(holders, len(holders) - 1):
                self._hosts[name].items.remove(item)
        staying = sorted(self._hosts.keys() - self._leaving)
        self._full = set(self._rng.sample(staying, self._rng.randint(0, len(staying) - self._copies)))
        self._kernel.after(self._rng.uniform(0, 3 * TICK_S), self._restart, self._rng.choice(sorted(self._hosts)))
        self._settle(REPAIR_S + RECHECK_S if fault == "eviction" else REPAIR_S)

    def _settle(self, duration_s: float) -> None:
        self._kernel.run_until(self._kernel.now + duration_s)
        for item in ITEMS:
            holders = self._holders(item)
            if len(holders) < self._copies or self._leaving.issuperset(holders):
                self._violations.append(f"at {self._kernel.now:.0f} s, {item} is only on {holders}")

    def _holders(self, item: str) -> list[str]:
        return [name for name, host in self._hosts.items() if item in host.items]

    def _store(self, item: str, name: str) -> None:
        self._hosts[name].items.add(item)
        self._ever_stored[item].add(name)

    # --- Agents

    def _start(self, name: str, host: _Host) -> None:
        self._hosts[name] = host
        self._kernel.after(self._rng.uniform(0, TICK_S), self._tick, name, host)

    def _restart(self, name: str) -> None:
        self._start(name, _Host(items=self._hosts[name].items))

    def _tick(self, name: str, host: _Host) -> None:
        if self._hosts.get(name) is not host:
            return
        now_s = self._kernel.now
        if self._rng.random() < 0.5:
            host.planner.set_goal(Goal(frozenset(self._hosts), self._leaving, self._copies))
        host.planner.set_needed(sorted(host.items), now_s)
        for item in host.planner.due(now_s):
            if item not in host.copying:
                responding = [holder for holder in self._holders(item) if holder == name or self._rng.random() > 0.02]
                host.planner.on_counted(item, responding, now_s)
                self._continue_round(name, host, item)
        self._kernel.after(TICK_S, self._tick, name, host)

    def _continue_round(self, name: str, host: _Host, item: str) -> None:
        if not host.planner.holders(item) <= self._ever_stored[item]:
            self._violations.append(f"{name} reports a copy of {item} that was never stored")
        target = host.planner.next_target(item)
        if target is None:
            host.copying.discard(item)
        else:
            host.copying.add(item)
            self._kernel.after(self._rng.uniform(0.1, 6.0), self._finish_copy, name, host, item, target)

    def _finish_copy(self, name: str, host: _Host, item: str, target: str) -> None:
        if self._hosts.get(name) is not host:
            return
        is_stored = target in self._hosts and target not in self._full and item in host.items
        if is_stored:
            self._store(item, target)
        is_response_lost = self._rng.random() < 0.05
        host.planner.on_copied(item, target, self._kernel.now, succeeded=is_stored and not is_response_lost)
        self._continue_round(name, host, item)
