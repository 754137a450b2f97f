"""Replay a night and a morning rush of sites through complete scheduler state machines.

A crawler visits every site at night, so that all are frozen in the morning. Some then get visitors, and their memory
grows. The hosts have no swap, and their kernel kills a container at its cap, as with cgroup v1. CPU is not modelled.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import ceil

from msgspec.structs import replace

from scheduler import SchedulerConfig
from scheduler.model import actions, events
from scheduler.model.condition import Condition
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import SITE_VARIABLE, Site, SitePhase, SiteUse
from scheduler.model.task import Allocation, AllocationId, Endpoint, Result
from scheduler.sites.rendezvous import controller_of
from sim.agents.machines import STOPPED, Host, Links, Machines, quiet_config

CORES = 64
TICK_S = 0.1
"""The interval at which memory grows and agents poll it."""
MEASURE_S = 2.0
SAMPLE_S = 30.0
START_S = 0.5
STOP_S = 0.2
HOLD_S = 30.0
"""The time after which a waiting request fails."""
NIGHT_S = 600.0
IDLE_S = 45.0
STAY_S = 60.0
"""How long the visitors stay after a site has had the time to grow."""
DAY_S = 86_400.0


@dataclass(frozen=True, slots=True)
class Rush:
    """A load. The `busy` sites get their first visitors within `arrival_s`, and then grow for `growth_s`."""

    sites: int
    busy: int
    limit_bytes: int
    idle_bytes: int
    peak_bytes: int
    arrival_s: float = 10.0
    growth_s: float = 1.0
    days: int = 1
    """The number of days with the same rush. The result covers the last one."""
    policy: str = "best-fit"
    seed: int = 1


@dataclass(slots=True)
class RushResult:
    """The outcome of a rush."""

    hosts: int
    frozen: int = 0
    """The number of sites that were frozen, and not stopped, when the rush began."""
    thaws: int = 0
    starts: int = 0
    """The number of containers that started in the rush, including those of moved sites."""
    kills: int = 0
    timeouts: int = 0
    """The number of sites whose visitors waited in vain, at night or in the rush."""
    fullest_percent: int = 0

    @property
    def failures(self) -> int:
        return self.kills + self.timeouts


@dataclass(slots=True)
class _Container:
    key: str
    request_bytes: int
    size_bytes: int
    cap_bytes: int = 0
    is_frozen: bool = False


@dataclass(slots=True)
class _Memory:
    """The containers of one host, and the input of its agent's latest poll."""

    containers: dict[AllocationId, _Container] = field(default_factory=dict)
    polled: object = None

    @property
    def used_bytes(self) -> int:
        return sum(container.size_bytes for container in self.containers.values())


def replay(rush: Rush, memory_bytes: Sequence[int]) -> RushResult:
    """Return the outcome of a rush on hosts with these amounts of allocatable memory."""
    return _Replay(rush, memory_bytes).run()


def fewest_hosts(rush: Rush, host_bytes: int, hosts_max: int) -> list[RushResult]:
    """Replay a rush on ever more hosts until no request fails, starting with the number that holds its peaks."""
    count = max(1, ceil(rush.busy * rush.peak_bytes / host_bytes))
    results: list[RushResult] = []
    while count <= hosts_max and (not results or results[-1].failures):
        results.append(replay(rush, [host_bytes] * count))
        count += max(1, count // 10)
    return results


class _Replay(Machines):
    unix_began_s = 1_700_000_000.0

    def __init__(self, rush: Rush, memory_bytes: Sequence[int]) -> None:
        config = quiet_config(base=SchedulerConfig(policy=rush.policy))
        hosts = [
            Host(f"n{number}", number, Resources(CORES * 1000, size_bytes), config=config)
            for number, size_bytes in enumerate(memory_bytes, start=1)
        ]
        super().__init__(hosts, [host.name for host in hosts], Links(gossip_s=0.5, seed=rush.seed))
        self._rush = rush
        self._result = RushResult(len(hosts))
        self._memory = {host: _Memory() for host in hosts}
        self._sites = {site.key: site for site in (_site(number, rush) for number in range(rush.sites))}
        self._controllers = {key: self.hosts[controller_of(key, list(self.hosts))] for key in self._sites}
        self._visited: dict[str, None] = {}

    def run(self) -> RushResult:
        rush = self._rush
        self.start_all()
        busy = self.kernel.random("busy").sample(list(self._sites), rush.busy)
        for day in range(rush.days):
            self._pass_time(day * DAY_S + MEASURE_S - self.kernel.now, step_s=NIGHT_S)
            self._result = RushResult(len(self.hosts))
            for number, key in enumerate(self._sites):
                self.kernel.after(NIGHT_S * number / rush.sites, self._request, key)
            self._pass_time(NIGHT_S + IDLE_S + MEASURE_S, step_s=MEASURE_S)
            containers = (container for memory in self._memory.values() for container in memory.containers.values())
            frozen = sum(container.is_frozen for container in containers)
            self._result = RushResult(len(self.hosts), frozen, timeouts=self._result.timeouts)
            for number, key in enumerate(busy):
                self.kernel.after(rush.arrival_s * number / rush.busy, self._visit, key)
            self._pass_time(rush.arrival_s + rush.growth_s + STAY_S, step_s=TICK_S)
            self._visited.clear()
        return self._result

    def _pass_time(self, duration_s: float, step_s: float) -> None:
        end_s = self.kernel.now + duration_s
        while (before_s := self.kernel.now) < end_s:
            self.kernel.run_until(min(end_s, before_s + step_s))
            for host in self.hosts.values():
                self._grow(host, step_s)
                self._poll(host)
                if before_s // MEASURE_S != self.kernel.now // MEASURE_S:
                    self._measure(host, is_sample=before_s // SAMPLE_S != self.kernel.now // SAMPLE_S)

    # --- Visitors

    def _visit(self, key: str) -> None:
        self._visited[key] = None
        self._request(key)
        self.kernel.after(HOLD_S, self._stay, key)

    def _stay(self, key: str) -> None:
        if key in self._visited:
            self.post(self._controllers[key], events.EnsureSite(self._sites[key]))
            self.kernel.after(HOLD_S, self._stay, key)

    def _request(self, key: str) -> None:
        self.post(self._controllers[key], events.EnsureSite(self._sites[key]))
        self.kernel.after(HOLD_S, self._time_out, key)

    def _time_out(self, key: str) -> None:
        if not self._serving_job(key):
            self._result.timeouts += 1

    def _serving_job(self, key: str) -> int:
        agent = self._controllers[key].agent
        assert agent is not None
        view = agent.site(key, self.kernel.now)
        return view.job if view.phase is SitePhase.AWAKE else 0

    # --- The kernel and the agents' measurements

    def _grow(self, host: Host, step_s: float) -> None:
        rush = self._rush
        memory = self._memory[host]
        step_bytes = ceil((rush.peak_bytes - rush.idle_bytes) * step_s / max(step_s, rush.growth_s))
        for id_, container in list(memory.containers.items()) if self._visited else ():
            is_growing = container.key in self._visited and container.size_bytes < rush.peak_bytes
            if is_growing and self._serving_job(container.key) == id_.job:
                container.size_bytes = min(rush.peak_bytes, container.size_bytes + step_bytes)
                if container.size_bytes > (container.cap_bytes or rush.limit_bytes):
                    self._kill(host, id_)
        while memory.used_bytes > host.capacity.memory_bytes:
            excess = {id_: each.size_bytes - each.request_bytes for id_, each in memory.containers.items()}
            self._kill(host, max(excess, key=excess.__getitem__))
        percent = 100 * memory.used_bytes // host.capacity.memory_bytes
        self._result.fullest_percent = max(self._result.fullest_percent, percent)

    def _kill(self, host: Host, id_: AllocationId) -> None:
        self._exit(host, id_, Result(exit_code=137, signal=9, oom_killed=True))

    def _poll(self, host: Host) -> None:
        assert host.agent is not None
        memory = self._memory[host]
        free_bytes = host.capacity.memory_bytes - memory.used_bytes
        state = free_bytes, len(memory.containers), self.kernel.now // MEASURE_S
        if state != memory.polled and (guarded := host.agent.guarded()):
            memory.polled = state
            sizes = tuple((id_, memory.containers[id_].size_bytes) for id_ in guarded if id_ in memory.containers)
            self.post(host, events.MemoryMeasured(free_bytes, sizes))

    def _measure(self, host: Host, *, is_sample: bool) -> None:
        memory = self._memory[host]
        used_bytes = memory.used_bytes
        sizes = ((id_, container.size_bytes) for id_, container in memory.containers.items())
        uses = (events.TaskUse(id_, 0.0, None, size_bytes, size_bytes) for id_, size_bytes in sizes)
        measured = events.ResourcesMeasured(
            capacity=host.capacity,
            allocatable=host.capacity,
            used=Resources(memory_bytes=used_bytes),
            unix_s=self.unix_s,
            tasks=tuple(uses) if is_sample else None,
            free_memory_bytes=host.capacity.memory_bytes - used_bytes,
        )
        self.post(host, measured)

    # --- Containers

    def _execute(self, host: Host, action: actions.Action) -> None:
        match action:
            case actions.StopContainer(id_):
                self.kernel.after(STOP_S, self._exit, host, id_, STOPPED)
            case actions.CapMemory(id_, size_bytes):
                if container := self._memory[host].containers.get(id_):
                    container.cap_bytes = size_bytes
            case actions.UpdateContainer(allocation, revision):
                if container := self._memory[host].containers.get(allocation.id):
                    container.request_bytes = allocation.spec.request.memory_bytes
                self.kernel.after(0.0, self.post, host, events.ContainerUpdated(allocation.id, revision))
            case actions.ProbeSite(key, id_):
                self.kernel.after(START_S, self.post, host, events.SiteReady(key, id_))
            case actions.FreezeSiteTask():
                self.kernel.after(self.links.latency_s, self._freeze_site, host, action)
            case actions.ThawSiteTask():
                self.kernel.after(self.links.latency_s, self._thaw_site, host, action)
            case _:
                super()._execute(host, action)

    def _run(self, host: Host, allocation: Allocation) -> None:
        spec = allocation.spec
        container = _Container(dict(spec.env)[SITE_VARIABLE], spec.request.memory_bytes, self._rush.idle_bytes)
        self._memory[host].containers[allocation.id] = container
        host.running[allocation.id] = None
        self._result.starts += 1
        started = events.ContainerStarted(allocation.id, self.unix_s, Endpoint((host.name,)))
        self.kernel.after(0.0, self.post, host, started)

    def _exit(self, host: Host, id_: AllocationId, result: Result) -> None:
        container = self._memory[host].containers.pop(id_, None)
        if container is None:
            return
        if container.key in self._visited and not container.is_frozen and self._serving_job(container.key) == id_.job:
            self._result.kills += 1
        self._end(host, id_, replace(result, memory_peak_bytes=container.size_bytes, started_unix_s=self.unix_s))

    def _set_frozen(self, host: Host, id_: AllocationId, is_frozen: bool) -> _Container | None:
        container = self._memory[host].containers.get(id_)
        if container is not None:
            container.is_frozen = is_frozen
            self.post(host, events.ContainerCondition(id_, Condition(frozen=is_frozen)))
        return container

    def _freeze_site(self, controller: Host, action: actions.FreezeSiteTask) -> None:
        container = self._set_frozen(self.hosts[action.node], action.id, is_frozen=True)
        use = SiteUse(container.size_bytes, 0) if container is not None else None
        self.post(controller, events.SiteTaskFrozen(action.key, action.id.job, container is not None, use))

    def _thaw_site(self, controller: Host, action: actions.ThawSiteTask) -> None:
        host = self.hosts[action.node]
        assert host.agent is not None
        outcome = host.agent.handle(self.kernel.now, events.WakeSiteTask(action.id))
        self._apply_outcome(host, outcome)
        if outcome.answer:
            self._set_frozen(host, action.id, is_frozen=False)
            self._result.thaws += 1
            self.post(controller, events.SiteTaskThawed(action.key, action.id.job))


def _site(number: int, rush: Rush) -> Site:
    owner = f"user{number}"
    key = f"b:u:{owner}:1"
    spec = JobSpec(
        name=f"site-{owner}-1",
        argv=("httpd",),
        request=Resources(250, rush.limit_bytes),
        limit=Resources(0, rush.limit_bytes),
        env=((SITE_VARIABLE, key),),
        kind=JobKind.SERVICE,
        attempts_max=1000,
    )
    return Site(key, owner, spec, port=8080, application="shop", idle_s=IDLE_S)
