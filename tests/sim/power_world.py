"""A fault simulation in which hosts sleep: `python -m tests.sim.power_world FIRST_SEED SEEDS [--trace]`.

It adds a store of power records and the operator's programs to the world of `sim/faults/`. The store is harsher than
etcd, because both sides of a partition can write. Programs fail, have no effect, or hang and act at their deadline.
Leaders crash during transitions, and operators send requests and switch hosts on by hand.
"""

import sys
from collections import Counter
from dataclasses import replace
from functools import partial

from scheduler.model.events import SetSetting
from scheduler.model.power import (
    HostPower,
    PlanPower,
    PowerChange,
    PowerRecordsChanged,
    PowerRequest,
    PowerState,
    Program,
    after_program,
    requested,
)
from scheduler.model.settings import Power
from sim.faults.drawn_plan import draw_plan
from sim.faults.host import Host
from sim.faults.plan import FaultKinds, Plan
from sim.faults.world import World

SETTING = Power(enabled=True, idle_s=3.0, boot_timeout_s=12.0, stop_timeout_s=4.0, retry_s=5.0)
STRETCH = 4
"""The factor by which a plan is slowed down, so that hosts fall asleep between its jobs."""
FEATURES = """loss duplicates delays partitions one_way_cuts agent_crashes host_crashes leaves slow_nodes false_alarms
failing_exits cancels cordons arrays throttles priorities services constraints extras dependencies holds drains licences
singletons gangs time_limits in_order conservative ranges limits layouts"""


def power_plan(seed: int) -> Plan:
    drawn = draw_plan(seed, nodes=6).features
    features = FaultKinds(**{name: getattr(drawn, name) for name in FEATURES.split()})
    plan = draw_plan(seed, nodes=6, homes=2, jobs=25, features=features)
    return replace(
        plan,
        fault_phase_s=plan.fault_phase_s * STRETCH,
        faults=tuple(replace(fault, at_s=fault.at_s * STRETCH) for fault in plan.faults),
        requests=tuple(replace(request, at_s=request.at_s * STRETCH) for request in plan.requests),
    )


class PowerWorld(World):
    def __init__(self, plan: Plan, setting: Power = SETTING, *, traced: bool = False) -> None:
        super().__init__(plan, traced=traced)
        self.setting = setting
        self.boot_s = 0.0
        """The boot time of all hosts, or 0 for a few seconds at random."""
        self.broken: set[str] = set()
        """The hosts on which the programs have no effect."""
        self.records: dict[str, HostPower] = {}
        self.seen = Counter[str]()
        """The number of times that each situation occurred."""
        self._rng = self.kernel.random("power")
        self._replicas: dict[str, dict[str, HostPower]] = {name: {} for name in self.hosts}
        self._delivered: dict[str, object] = {}

    @property
    def _has_faults(self) -> bool:
        return self.kernel.now < self.plan.fault_phase_s

    def begin(self) -> None:
        super().begin()
        self.kernel.after(0.5, self._set, "power/default", self.setting)
        if self._has_faults:
            self.kernel.after(5.0, self._operate_at_random)
        for host in self.hosts.values():
            self.kernel.after(self._rng.random(), self._tick, host)

    # --- The agents' loop

    def _tick(self, host: Host) -> None:
        self.kernel.after(self._rng.uniform(0.5, 1.0), self._tick, host)
        if host.agent is None:
            return
        if not self._has_faults or self._rng.random() < 0.7:
            self._replicas[host.name] = dict(self.records)
        replica = self._replicas[host.name]
        if self._delivered.get(host.name) != (host.boot_epoch, replica):
            self._delivered[host.name] = host.boot_epoch, dict(replica)
            host.post(PowerRecordsChanged(replica))
        event = PlanPower(host.unix(), frozenset(self.plan.homes), is_released=host.name not in self.plan.homes)
        host.request(event, partial(self._attempt, host))

    def _attempt(self, host: Host, changes: object) -> None:
        assert isinstance(changes, list)
        for change in changes:
            name = change.new.name
            if host.agent is None or self.records.get(name) != change.old:
                continue
            self.records[name] = self._replicas[host.name][name] = change.new
            self.note(host.name, f"power of {name}: {change.new.state} ({change.new.error or change.new.reason})")
            self.seen[change.new.state] += 1
            if self._has_faults and self._rng.random() < 0.15:
                self._crash_leader(change.new.state)
            if change.program is not None and host.agent is not None:
                self._run(change, change.deadline_s - host.clock())

    def _crash_leader(self, state: PowerState) -> None:
        for host in self.hosts.values():
            if host.agent is not None and host.agent.leader == host.name:
                self.seen[f"leader change while {state}"] += 1
                host.crash()
                self.kernel.after(self._rng.uniform(2.0, 10.0), host.start)

    # --- The programs

    def _run(self, change: PowerChange, left_s: float) -> None:
        behaviour = self._rng.choice(("works", "works", "fails", "does nothing", "hangs")) if self._has_faults else ""
        self.seen[f"{change.program} {behaviour}"] += 1
        delay_s = left_s if behaviour == "hangs" else min(left_s, self._rng.random())
        if left_s > 0:
            self.kernel.after(delay_s, self._finish, change, behaviour)

    def _finish(self, change: PowerChange, behaviour: str) -> None:
        host = self.hosts[change.new.name]
        if behaviour not in ("fails", "does nothing") and host.name not in self.broken:
            if change.program is Program.OFF:
                self._switch_off(host)
            elif not host.up:
                self.kernel.after(self.boot_s or self._rng.uniform(1.0, 4.0), host.power_on)
        error = f"the program {behaviour}" if behaviour in ("fails", "hangs") else ""
        self.records[host.name] = after_program(self.records[host.name], change, error, behaviour, host.unix())

    def _switch_off(self, host: Host) -> None:
        tasks = [id_ for id_, container in host.containers.items() if container.result is None]
        if tasks or (host.agent is not None and host.agent.held_tasks()):
            self.checks.report_violation("no host with a task is switched off", f"{host.name} has {tasks}")
        if host.up:
            host.left = host.agent is not None and self._rng.random() < 0.5
            host.lose_power()

    # --- The operator

    def _operate_at_random(self) -> None:
        workers = [name for name in self.hosts if name not in self.plan.homes]
        if not self._has_faults:
            for name, record in self.records.items():
                if record.request is not PowerRequest.NONE or record.by:
                    self.operate([name], PowerRequest.WAKE)
            return
        self.kernel.after(self._rng.uniform(2.0, 20.0), self._operate_at_random)
        request = self._rng.choice(list(PowerRequest))
        names = self._rng.sample(workers, self._rng.randint(1, 3))
        if request is not PowerRequest.NONE:
            self.operate(names, request)
        elif not self.hosts[names[0]].up:
            self.seen[f"switched on by hand while {self.records.get(names[0], HostPower('')).state}"] += 1
            self.hosts[names[0]].power_on()

    def operate(self, names: list[str], request: PowerRequest) -> None:
        self.note("world", f"{request} {names}")
        rollout = str(self.count())
        for name in names:
            self.records[name] = requested(self.records.get(name) or HostPower(name), request, "ops", rollout=rollout)

    def _run_recovery(self) -> None:
        """Require that all jobs finish while hosts sleep, and that disabling the setting wakes all hosts."""
        super()._run_recovery()
        self.run_until(self.kernel.now + 60.0)
        if self.final_checks.has_unfinished_jobs():
            self.checks.report_violation("sleeping hosts delay no job forever", str(self.states()))
        if set(self.states().values()) - {PowerState.ASLEEP}:
            self.checks.report_violation("idle hosts fall asleep", str(self.states()))
        home = self.hosts[self.plan.homes[0]]
        home.request(SetSetting("power/default", Power(), home.unix()), lambda _: None)
        self.run_until(self.kernel.now + 30.0)
        if set(self.states().values()) - {PowerState.AWAKE}:
            self.checks.report_violation("disabling the setting wakes all hosts", str(self.states()))

    def states(self) -> dict[str, PowerState]:
        workers = (name for name in self.hosts if name not in self.plan.homes)
        return {name: self.records.get(name, HostPower(name)).state for name in workers}


def main(first_seed: int, seeds: int, *, traced: bool) -> int:
    seen = Counter[str]()
    failures = 0
    for seed in range(first_seed, first_seed + seeds):
        world = PowerWorld(power_plan(seed), traced=traced)
        try:
            world.run()
        except Exception as error:  # noqa: BLE001 (report any bug with its seed)
            world.checks.report_violation("the simulation raises no error", repr(error))
        seen += world.seen
        failures += bool(world.checks.violations)
        for line in (*(world.trace or ()), *(f"seed {seed}: {item}" for item in world.checks.violations[:3])):
            print(line, flush=True)
    print(*(f"{count:6} {situation}" for situation, count in sorted(seen.items())), sep="\n")
    print(f"{failures} of {seeds} seeds violated a guarantee")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2]), traced="--trace" in sys.argv))
