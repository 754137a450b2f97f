"""Run a fault simulation (a "world"): real scheduler state machines and codecs on virtual hosts, with seeded faults.

    result = run_world(seed=7)               # Draw everything from the seed.
    result = run_world(seed=7, nodes=20, homes=5, traced=True)
    result = run_world(seed=7, gossip=True)  # Also use the real gossip state machines.
    print(format_world(result))

A run begins with a fault phase. Afterwards all faults heal, crashed agents restart, and the cluster has time to
recover. The checkers observe both phases. The same arguments always produce the same run.
"""

import traceback
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import msgspec
from msgspec.structs import replace as replace_fields

from scheduler.model.codec import decode
from scheduler.model.events import (
    CancelJob,
    ControlSchedule,
    HoldJob,
    ReleaseJob,
    RequeueJob,
    ScheduleStep,
    SetSchedule,
    SetSetting,
    SubmitJob,
)
from scheduler.model.gpu_packing import describe_gpus
from scheduler.model.job import JobSpec
from scheduler.model.messages import Item
from scheduler.model.resources import Resources
from scheduler.model.schedule import Schedule
from scheduler.model.settings import AnySetting, Licence, Partition, Preemption, PreemptMode
from scheduler.model.spec.files import Files
from scheduler.model.spec.queueing import After, Dependency, Queueing
from scheduler.placement.fit import first_unmet
from sim.checks.guarantees import Violation
from sim.faults.drawn_plan import draw_plan, rule_settings
from sim.faults.failover import Failovers
from sim.faults.final_checks import FinalChecks
from sim.faults.gossip import GossipMembers
from sim.faults.gpus import SHARING
from sim.faults.host import Host
from sim.faults.injection import FaultInjector
from sim.faults.layouts import fewest_containers
from sim.faults.members import Members
from sim.faults.partition_lists import CHANGE_INTERVAL_S, NARROW, partition_settings
from sim.faults.plan import LICENCE, LICENCES, PARTITIONS, PREEMPTED_MAX, VOLUME, ClientRequest, Plan
from sim.faults.rules import RuleCheckers
from sim.kernel import Kernel
from sim.network import Network

TRACE_MAX = 200_000
CLIENT_RETRY_S = 2.0
HOLD_S = 4.0
SETTLE_S = 30.0
OUTDATED_MAX_S = 15.0
OUTDATED_GOSSIP_MAX_S = 60.0
EVENTS_MAX = 1_000_000


@dataclass(frozen=True)
class WorldResult:
    """The violations and statistics of a simulation, and its trace if one was requested."""

    plan: Plan
    violations: tuple[Violation, ...]
    figures: dict[str, int]
    trace: tuple[str, ...] = field(default=(), repr=False)

    @property
    def passed(self) -> bool:
        return not self.violations

    @property
    def command(self) -> str:
        plan = self.plan
        jobs = sum(request.spec is not None for request in plan.requests)
        sizes = f"--nodes {len(plan.nodes)} --homes {len(plan.homes)} --jobs {jobs}"
        return f"fofoca sim world {sizes} --seed {plan.seed}{' --gossip' if plan.gossip else ''}"


class World:
    def __init__(self, plan: Plan, *, traced: bool = False) -> None:
        self.plan = plan
        self.config = plan.config
        self.kernel = Kernel(plan.seed)
        self.network = Network(self.kernel, plan.link)
        self.trace: list[str] | None = [] if traced else None
        self.checks = RuleCheckers(self)
        self.final_checks = FinalChecks(self, self.checks)
        self._count = 0
        self._jobs: dict[int, tuple[int, str]] = {}
        self._specs: dict[int, JobSpec] = {}
        self._released: dict[int, None] = {}
        self._scheduled: list[str] = []
        self.hosts = {name: self._host(position) for position, name in enumerate(plan.nodes)}
        if plan.features.volumes:
            self.volumes = {"user/data": plan.nodes[plan.seed % len(plan.nodes)]}
        else:
            self.volumes = {}
        """The node that stores each volume."""
        self.isolated_hosts: list[Host] = []
        """Isolated hosts whose names have been taken by new hosts."""
        self.members = self._membership()
        self.failovers = Failovers(self)
        self.injector = FaultInjector(self)

    def _membership(self) -> Members | GossipMembers:
        return GossipMembers(self) if self.plan.gossip else Members(self)

    def _host(self, position: int) -> Host:
        plan = self.plan
        name = plan.nodes[position]
        if plan.features.clock_skew:
            skew_s = self.kernel.random("skew", name).uniform(0, 1e6)
        else:
            skew_s = 0.0
        return Host(
            world=self,
            name=name,
            number=position + 1,
            capacity=plan.capacities[position],
            labels=plan.labels[position],
            skew_s=skew_s,
            slow=name in plan.slow,
        )

    # --- Services for hosts and checkers

    def note(self, node: str, event: str) -> None:
        if self.trace is not None and len(self.trace) < TRACE_MAX:
            self.trace.append(f"{self.kernel.now:9.3f}  {node:6s} {event}")

    def note_message(self, sender: str, to: str, message: bytes) -> None:
        if self.trace is not None:
            for item in decode(message, len(message)):
                self.note(sender, f"-> {to}: {describe_item(item)}")

    def count(self) -> int:
        """Return the next value of a counter."""
        self._count += 1
        return self._count

    def permitted(self, node: str) -> Resources:
        """Return the maximum resources that may be committed on a node."""
        capacity = self.hosts[node].capacity
        cpu = capacity.cpu_milli * self.config.cpu_ratio_permille // 1000
        memory = capacity.memory_bytes * self.config.memory_ratio_permille // 1000
        return Resources(cpu, memory, capacity.extra) + describe_gpus(self.plan.gpus.get(node, ()))

    def is_runnable(self, spec: JobSpec) -> bool:
        """Return whether the job could run on the remaining nodes if they were empty, and its dependencies can
        finish.
        """
        capacities = []
        for host in self.hosts.values():
            if host.lost or (spec.files.volumes and host.name not in self.volumes.values()):
                continue
            labels = {**dict(host.labels), "node": host.name}
            if first_unmet(spec.constraints, labels) is None:
                capacities.append(self.permitted(host.name))
        containers = fewest_containers(spec, capacities)
        if spec.queueing.licences.get(LICENCE, 0) * containers > LICENCES:
            return False
        if not containers or (spec.queueing.singleton and not self._can_singleton_start(spec)):
            return False
        return all(self._can_end(dependency.job) for dependency in spec.queueing.after)

    def _can_singleton_start(self, spec: JobSpec) -> bool:
        """Return whether all jobs with the same name can finish, which a singleton job waits for."""
        specs = {job: job_spec for job, job_spec in self._specs.items() if job_spec.name == spec.name}
        independent_specs = [
            replace_fields(job_spec, queueing=Queueing(licences=job_spec.queueing.licences))
            for job_spec in specs.values()
        ]
        homes = [self.hosts[self.checks.acknowledged[job]] for job in specs]
        return not any(home.lost for home in homes) and all(map(self.is_runnable, independent_specs))

    def _can_end(self, job: int) -> bool:
        home = self.checks.acknowledged[job]
        has_record = job not in self.checks.lost and not self.hosts[home].lost
        return has_record and self.is_runnable(self._specs[job])

    def spec(self, job: int) -> JobSpec | None:
        """Return a job's spec, or None if its submission was never acknowledged."""
        return self._specs.get(job)

    # --- Running the simulation

    def run(self) -> None:
        """Run the fault phase, the recovery phase and the final checks."""
        self.begin()
        self.run_until(self.plan.fault_phase_s)
        self.injector.heal()
        self._remove_schedule()
        self.kernel.after(CLIENT_RETRY_S, self._cancel_unacknowledged)
        self.run_until(self.kernel.now + (OUTDATED_GOSSIP_MAX_S if self.plan.gossip else OUTDATED_MAX_S))
        self.final_checks.after_healing(self.plan.fault_phase_s)
        self._run_recovery()
        self.final_checks.at_end()

    def begin(self) -> None:
        for host in self.hosts.values():
            self.kernel.after(self.kernel.random("start", host.name).uniform(0, 0.3), host.start)
        for fault in self.plan.faults:
            self.kernel.at(fault.at_s, self.injector.inject, fault)
        self._set_all()
        if self.plan.features.schedules:
            self.kernel.after(0.5, self._set_schedule)
        for number, request in enumerate(self.plan.requests):
            self.kernel.at(request.at_s, self._send_request, number, request)

    def run_until(self, end_s: float) -> None:
        """Advance to `end_s`. Raises RuntimeError if an event storm prevents this."""
        event_limit = self.kernel.events_run + EVENTS_MAX
        self.kernel.run_until(end_s, until=lambda: self.kernel.events_run >= event_limit)
        if self.kernel.now < end_s:
            raise RuntimeError(
                f"The simulation does not advance: after {EVENTS_MAX} events, it has only reached "
                f"{self.kernel.now:.3f} s."
            )

    def _run_recovery(self) -> None:
        """Run until all jobs have finished and the final messages have been delivered, up to a time limit."""
        end_s = self.plan.fault_phase_s + self.plan.recovery_max_s
        while self.kernel.now < end_s and self.final_checks.has_unfinished_jobs():
            self.run_until(self.kernel.now + 5.0)
        self.run_until(self.kernel.now + SETTLE_S)
        while self.kernel.now < end_s and self._has_running_containers():
            self.run_until(self.kernel.now + SETTLE_S)

    def _has_running_containers(self) -> bool:
        """Return whether any container is running, such as a singleton that started ahead of an unschedulable job of
        its name.
        """
        return any(
            container.result is None and not self.hosts[container.allocation.home].lost
            for host in self.hosts.values()
            for container in host.containers.values()
        )

    def set_host(self, name: str, *, up: bool) -> None:
        """Take all of a host's network endpoints down or bring them up."""
        for endpoint in (name, self.members.endpoint(name)):
            self.network.set_host(endpoint, up=up)

    def ledger_replaced(self, host: Host) -> None:
        """React to a lost or rolled-back ledger.

        Clients repeat lost releases and cancellations, and operators restore settings.
        """
        self._set_all()
        for job in self.checks.ledger_replaced(host):
            record = self.checks.record(host, job)
            if record is not None and record.held:
                self._released.pop(job, None)
                self.kernel.after(CLIENT_RETRY_S, self._release_unless_done, job, host)
            if job in self.checks.cancelled and record is not None and not record.cancelled:
                del self.checks.cancelled[job]
                self.kernel.after(CLIENT_RETRY_S, self._cancel, job, host)

    def _cancel(self, job: int, host: Host) -> None:
        """Cancel a job, retrying until the request is acknowledged."""
        host = self.hosts[host.name]
        if job not in self.checks.cancelled and job not in self.checks.lost:
            host.request(CancelJob(job, host.unix()), lambda _: self._cancelled(job))
            self.kernel.after(CLIENT_RETRY_S, self._cancel, job, host)

    # --- Clients

    def _set(self, name: str, value: AnySetting) -> None:
        """Set a cluster setting, retrying until the node has it."""
        host = self.hosts[self.plan.homes[0]]
        if host.agent is not None and name in dict(host.agent.settings()):
            return
        host.request(SetSetting(name, value, host.unix()), lambda _: None)
        self.kernel.after(CLIENT_RETRY_S, self._set, name, value)

    def _set_all(self) -> None:
        if self.plan.features.licences:
            self.kernel.after(0.5, self._set, f"licence/{LICENCE}", Licence(count=LICENCES))
        if self.plan.features.preemption:
            self._set_tiers()
        if self.plan.features.gpus:
            self.kernel.after(0.5, self._set, f"partition/{SHARING}", Partition(share_gpus=True))
        for name, value in rule_settings(self.plan).items():
            self.kernel.after(0.5, self._set, name, value)
        if self.plan.features.partition_lists:
            for name, setting in partition_settings(self.plan.seed, self.plan.nodes, self.kernel.now).items():
                self.kernel.after(0.5, self._set, name, setting)
            self.kernel.after(CHANGE_INTERVAL_S, self._change_partition)

    def _change_partition(self) -> None:
        if self.kernel.now < self.plan.fault_phase_s:
            host = self.hosts[self.plan.homes[0]]
            name = f"partition/{NARROW}"
            value = partition_settings(self.plan.seed, self.plan.nodes, self.kernel.now)[name]
            host.request(SetSetting(name, value, host.unix()), lambda _: None)
            self.kernel.after(CHANGE_INTERVAL_S, self._change_partition)

    def _set_tiers(self) -> None:
        for name, tier in PARTITIONS.items():
            self.kernel.after(0.5, self._set, f"partition/{name}", Partition(tier=tier))
        mode = PreemptMode.FREEZE if self.plan.features.freezing else PreemptMode.REQUEUE
        preemption = Preemption(mode=mode, run_min_s=0.2, patience_s=0.5, times_max=PREEMPTED_MAX)
        self.kernel.after(0.6, self._set, "preemption/default", preemption)

    def _set_schedule(self, number: int = 0) -> None:
        """Create a recurring schedule, trying each home in turn until one accepts it."""
        if not self._scheduled and self.kernel.now < self.plan.fault_phase_s:
            host = self.hosts[self.plan.homes[number % len(self.plan.homes)]]
            spec = JobSpec("tick", ("true",), Resources(100, 1 << 20), files=VOLUME if self.volumes else Files())
            schedule = Schedule(owner="user", name="tick", born=0, keeper="", spec=spec, every="5s", timezone="UTC")
            host.request(SetSchedule(schedule, host.unix()), lambda _: self._scheduled.append(host.name))
            self.kernel.after(CLIENT_RETRY_S, self._set_schedule, number + 1)

    def _remove_schedule(self) -> None:
        """Remove the schedule, retrying until no node has it."""
        for host in self.hosts.values():
            if host.agent is not None and host.agent._parts.schedules.definitions.all():
                host.request(ControlSchedule("user/tick", ScheduleStep.REMOVE, host.unix()), lambda _: None)
                self.kernel.after(CLIENT_RETRY_S, self._remove_schedule)
                return

    def _send_request(self, number: int, request: ClientRequest) -> None:
        """Send a client request.

        Submissions and cancellations are retried, because their outcome is unknown without a response.
        """
        if request.spec is not None:
            self._submit(number, request)
        elif request.of in self._jobs:
            job, home = self._jobs[request.of]
            if request.act == "hold":
                self._hold(job, self.hosts[home])
            elif request.act == "requeue":
                self.hosts[home].request(RequeueJob(job), lambda _: None)
            else:
                self._cancel(job, self.hosts[home])
        elif self.kernel.now < self.plan.fault_phase_s + 30:
            self.kernel.after(CLIENT_RETRY_S, self._send_request, number, request)

    def _submit(self, number: int, request: ClientRequest) -> None:
        if number in self._jobs or request.spec is None:
            return
        host = self.hosts[request.home]
        spec = self._with_dependencies(request.spec, request)
        host.request(
            SubmitJob(request.owner, spec, host.unix()), lambda job: self._acknowledged(number, request.home, job, spec)
        )
        self.kernel.after(CLIENT_RETRY_S, self._submit, number, request)

    def _with_dependencies(self, spec: JobSpec, request: ClientRequest) -> JobSpec:
        """Add dependencies on the jobs whose IDs the client has already received."""
        after = tuple(
            Dependency(
                kind=After.ANY if spec.gang and not spec.array and kind is After.CORRESPONDING else kind,
                job=self._jobs[of][0],
            )
            for kind, of in request.after
            if of in self._jobs
        )
        if not after:
            return spec
        return replace_fields(spec, queueing=replace_fields(spec.queueing, after=after))

    def _hold(self, job: int, host: Host) -> None:
        """Hold a job during the fault phase, and later release it, retrying until the release is acknowledged."""
        if self.kernel.now < self.plan.fault_phase_s:
            host.request(HoldJob(job), lambda _: self.kernel.after(HOLD_S, self._release, job, host))
            # The job may have been held and released before, or the hold may succeed without a response.
            self._released.pop(job, None)
            self.kernel.after(HOLD_S + CLIENT_RETRY_S, self._release_unless_done, job, host)

    def _release(self, job: int, host: Host) -> None:
        host = self.hosts[host.name]
        self.kernel.after(CLIENT_RETRY_S, self._release_unless_done, job, host)
        host.request(ReleaseJob(job), lambda _: self._released.__setitem__(job, None))

    def _release_unless_done(self, job: int, host: Host) -> None:
        if job not in self._released and job not in self.checks.lost:
            self._release(job, host)

    def _acknowledged(self, number: int, home: str, job: object, spec: JobSpec) -> None:
        assert isinstance(job, int)
        self._specs[job] = spec
        if spec.queueing.hold:
            self.kernel.after(HOLD_S, self._release, job, self.hosts[home])
        self.note(home, f"job {job} is acknowledged")
        self._jobs[number] = (job, home)
        self.checks.acknowledged[job] = home

    def _cancel_unacknowledged(self) -> None:
        """Cancel jobs whose submission was never acknowledged. Such services would otherwise run forever."""
        for host in self.hosts.values():
            if host.agent is not None:
                for job in host.agent.jobs():
                    if job.id not in self.checks.acknowledged:
                        host.request(CancelJob(job.id, host.unix()), lambda _: None)

    def _cancelled(self, job: int) -> None:
        self.note("world", f"the cancellation of job {job} is acknowledged")
        self.checks.cancelled[job] = None

    def figures(self) -> dict[str, int]:
        return {
            "events": self.kernel.events_run,
            "jobs": len(self.checks.acknowledged),
            "containers": len(self.checks.started),
            "messages": self.network.counters.datagrams_sent,
            "lost": self.network.counters.datagrams_lost + self.network.counters.datagrams_cut,
            "faults": len(self.plan.faults),
            "runs": self.checks.runs,
            "preempted": self.checks.preempted,
            "in ranges": self.checks.in_ranges,
            "frozen": self.checks.frozen_ever,
            "commits lost": sum(host.commits.lost for host in self.hosts.values()),
        }


def describe_item(item: Item) -> str:
    """Format a message item as one line with its type and fields, omitting bulky fields such as specs and reports."""
    facts = []
    for name, value in msgspec.structs.asdict(item).items():
        if name == "ids":
            facts.append(f"ids={', '.join(map(str, value))}")
        elif name not in ("spec", "report", "request", "constraints", "owner"):
            facts.append(f"{name}={value}")
    return f"{type(item).__name__} {' '.join(facts)}"


def run_world(
    seed: int,
    nodes: int | None = None,
    homes: int | None = None,
    jobs: int | None = None,
    *,
    traced: bool = False,
    gossip: bool = False,
    plan: Plan | None = None,
) -> WorldResult:
    """Run one simulation. Parameters that are omitted are drawn from the seed.

    An exception in a state machine is reported as a violation. With `gossip`, membership comes from the real gossip
    state machines instead of a model.
    """
    world = World(plan or replace(draw_plan(seed, nodes, homes, jobs), gossip=gossip), traced=traced)
    try:
        world.run()
    except Exception as error:  # noqa: BLE001  report any bug with its seed
        stack_trace = traceback.format_exc(limit=-6)
        world.checks.report_violation(
            "the state machine raises no unexpected error", f"{type(error).__name__}: {error}\n{stack_trace}"
        )
    return WorldResult(world.plan, tuple(world.checks.violations), world.figures(), tuple(world.trace or ()))


def format_world(result: WorldResult) -> str:
    """Format a summary of a simulation, preceded by its trace if it has one."""
    return "\n".join(_lines(result))


def _lines(result: WorldResult) -> Iterator[str]:
    yield from result.trace
    plan = result.plan
    yield f"seed {plan.seed}: {len(plan.nodes)} nodes, {len(plan.homes)} homes; {', '.join(plan.features.names())}"
    yield ", ".join(f"{value} {name}" for name, value in result.figures.items())
    if result.passed:
        yield "all guarantees held"
    else:
        yield f"{len(result.violations)} guarantee violations:"
    yield from (f"  {violation}" for violation in result.violations[:20])
    if not result.passed:
        yield f"to reproduce: {result.command}"
