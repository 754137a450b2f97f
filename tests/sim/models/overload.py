"""Simulate an array of very short tasks on hosts with a CPU budget, to check that overload does not waste work.

    run_array(nodes=100, tasks=10_000, shared_cores=2)  # a lab on one machine
    run_array(nodes=1000, tasks=100_000)                # a cluster that is too fast for the array's home node

The checkers of the fault simulation apply. The result is deterministic.
"""

from dataclasses import dataclass

from scheduler.core.report_interval import busy_interval_s
from scheduler.model.config import SchedulerConfig
from scheduler.model.events import MemberUp, SubmitJob
from scheduler.model.gossip import to_gossip_event
from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.resources import MIB, Resources
from scheduler.model.task_range import RANGES, RANGES_FOR_ALL
from sim.checks.guarantees import Violation
from sim.faults.host import Host
from sim.faults.interfaces import WorldView
from sim.faults.members import Members
from sim.faults.plan import FaultKinds, Plan
from sim.faults.world import World
from sim.network import Link
from tests.sim.models.cpu_budget import BudgetedHost, Processor

WARM_UP_S = 10.0
STEP_S = 0.1
BACKGROUND_SHARE = 0.006
"""The share of a core that each agent needs for gossip, which is not simulated here."""


@dataclass(frozen=True)
class ArrayRun:
    """The result of a simulated array. The figures refer to the tasks that finished within the time limit."""

    finished: int
    tasks_per_s: float
    agents_ms_per_task: float
    in_ranges: int
    """The number of attempts that ran in ranges."""
    attempts: int
    violations: tuple[Violation, ...]


class _StarMembers(Members):
    """A fixed membership in which only the queue leader and the home node are known to all nodes, and know all nodes.

    Other nodes never communicate with each other here, and full tables would make a large simulation quadratic.
    """

    def __init__(self, world: WorldView[Host]) -> None:
        super().__init__(world)
        self._hubs = [world.hosts[name] for name in dict.fromkeys((world.plan.nodes[0], *world.plan.homes))]
        self._interval_s = max(1.0, busy_interval_s(world.config, len(world.hosts)))
        self._unsent: dict[tuple[str, str], bytes] = {}

    def joined(self, host: Host) -> None:
        self._world.kernel.after(1.0, self._introduce, host)

    def _peers(self, host: Host) -> list[Host]:
        return [peer for peer in (self._world.hosts.values() if host in self._hubs else self._hubs) if peer is not host]

    def _introduce(self, host: Host) -> None:
        for other in self._peers(host):
            other.post(MemberUp(host.name, host.number, host.boot_epoch, host.timelines()))

    def published(self, host: Host, key: str, value: bytes, load: bool) -> None:
        if (host.name, key) not in self._unsent:
            self._world.kernel.after(self._interval_s if load else 1.0, self._spread, host, key)
        self._unsent[host.name, key] = value

    def _spread(self, host: Host, key: str) -> None:
        if (event := to_gossip_event(host.name, key, self._unsent.pop((host.name, key)))) is not None:
            for other in self._peers(host):
                other.post(event)


class _BudgetedWorld(World):
    def __init__(self, plan: Plan, shared_cores: int, speed: float) -> None:
        self._shared_cores = shared_cores
        self._speed = speed
        self._shared: Processor | None = None
        self.budgeted: list[BudgetedHost] = []
        super().__init__(plan)

    def _host(self, position: int) -> Host:
        plan = self.plan
        capacity = plan.capacities[position]
        if self._shared_cores and self._shared is None:
            available = 1 - BACKGROUND_SHARE * len(plan.nodes) / self._shared_cores
            self._shared = Processor(self.kernel, self._shared_cores, self._speed * max(0.1, available))
        processor = self._shared or Processor(self.kernel, capacity.cpu_milli // 1000, self._speed)
        name = plan.nodes[position]
        labels = plan.labels[position]
        self.budgeted.append(BudgetedHost(self, name, position + 1, capacity, labels, 0.0, False, processor=processor))
        return self.budgeted[-1]

    def _membership(self) -> Members:
        return _StarMembers(self)


def run_array(
    nodes: int, tasks: int, *, slots: int = 2, shared_cores: int = 0, speed: float = 1.0, home: int = 1,
    limit_s: float = 300.0, seed: int = 0,
) -> ArrayRun:  # fmt: skip
    """Run an array for at most `limit_s` virtual seconds.

    Each node runs `slots` tasks at once. It has as many cores, unless all nodes use the same `shared_cores`. `speed`
    scales all cores. `home` is the number of the array's home node, and node 1 is the queue leader.
    """
    names = tuple(f"n{number}" for number in range(1, nodes + 1))
    capacities = (Resources(1000 * slots, 1024 * MIB),) * nodes
    labels = (((RANGES, RANGES_FOR_ALL),),) * nodes
    features = FaultKinds(ranges=True)
    homes = (names[home - 1],)
    plan = Plan(seed, names, homes, features, SchedulerConfig(), Link(), capacities, labels, 0.0, 0.0, limit_s)
    world = _BudgetedWorld(plan, shared_cores, speed)
    world.begin()
    start_s = WARM_UP_S
    world.run_until(start_s)
    while world.budgeted[0].is_runnable and start_s < limit_s:
        start_s += STEP_S
        world.run_until(start_s)
    idle_cpu_s = sum(host.agent_cpu_s for host in world.budgeted)
    host = world.hosts[homes[0]]
    assert host.agent is not None
    spec = JobSpec("array", ("true",), Resources(1000, MIB), array=ArrayRange(0, tasks - 1, 1, 0))
    host.request(SubmitJob("user", spec, host.unix()), lambda _: None)
    (job,) = host.agent._parts.home.jobs.values()
    while (unfinished := job.waiting + len(job.live)) and world.kernel.now < start_s + limit_s:
        world.run_until(world.kernel.now + STEP_S)
    finished = tasks - unfinished
    checks = world.checks
    cpu_ms = 1000 * (sum(host.agent_cpu_s for host in world.budgeted) - idle_cpu_s)
    rate = finished / (world.kernel.now - start_s)
    return ArrayRun(
        finished, rate, cpu_ms / max(1, finished), checks.in_ranges, len(checks.started), tuple(checks.violations)
    )
