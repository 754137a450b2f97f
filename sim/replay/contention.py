"""Model the jobs of one overcommitted node: their speed, their memory, and the capacity that the node reports.

A job demands its recorded mean CPU throughout its run. If the node has too few cores, they are divided in proportion to
the jobs' requests, as by the kernel's CPU weights, and each job advances at the fraction of its demand that it gets.

A history has only the peak of a job's memory. The model assumes half of the peak in the first half of the run, and the
peak in the second. A job never uses more than its request, and it uses all of it if the history has no measurement.

In a pessimistic replay, a job holds its peak memory throughout, and uses all its cores until it has used its CPU time.
A job with a partial measurement uses its full request.

The jobs on one GPU take turns, and all slow down once their utilisations exceed 100% in total. In a pessimistic replay,
their bursts also collide below that, and switching between them costs time.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from math import inf
from operator import attrgetter

from msgspec import structs

from scheduler.executor.capacity import NodeCapacity
from scheduler.executor.learning import permission_of
from scheduler.executor.memory_guard import CRITICAL_FREE, LOW_FREE
from scheduler.model.config import SchedulerConfig
from scheduler.model.report import Report
from scheduler.model.resources import WHOLE, Resources
from scheduler.overcommit.node import NodeOvercommit, Use
from sim.replay.job_shapes import Host
from sim.replay.workload import Workload

SWITCHING_COST = 0.1


def gpu_speed(own: float, others: float, *, is_pessimistic: bool) -> float:
    """Return the speed of a job on a shared GPU, given its utilisation and the sum of its neighbours'."""
    if is_pessimistic and others:
        return 1 / (max(own + others, 1 + own * others) * (1 + SWITCHING_COST))
    return 1 / max(1.0, own + others)


def overcommits_cpu(config: SchedulerConfig) -> bool:
    return config.learn_cpu or config.cpu_ratio_permille > 1000


def overcommits_memory(config: SchedulerConfig) -> bool:
    return (config.memory_ratio_permille_max if config.learn_memory else config.memory_ratio_permille) > 1000


def overcommits(config: SchedulerConfig) -> bool:
    return overcommits_cpu(config) or overcommits_memory(config)


def changes_ratios(before: SchedulerConfig, after: SchedulerConfig) -> bool:
    ratios = attrgetter("cpu_ratio_permille", "memory_ratio_permille", "learn_cpu", "learn_memory")
    return bool(ratios(before) != ratios(after))


def usage_assumption(work: Workload, config: SchedulerConfig) -> str:
    """Return a clause about the measurements that the history lacks for the overcommitted resources, or ""."""
    missing = {}
    if overcommits_cpu(config):
        missing["CPU time"] = len(work) - sum(usage.cpu is not None for usage in work.usage)
    ignores_memory = overcommits_memory(config) and not any(details.memory_mib for details in work.details)
    if overcommits_memory(config) and not ignores_memory:
        missing["peak memory"] = len(work) - sum(usage.memory is not None for usage in work.usage)
    count = max(missing.values(), default=0)
    if not count:
        return "memory never runs out, because the history has no memory requests" if ignores_memory else ""
    jobs = "jobs" if count == len(work) else f"{count:,} of {len(work):,} jobs"
    measurements = " or ".join(name for name, jobs_without in missing.items() if jobs_without)
    amount = "all" if missing.get("CPU time") else "all the memory"
    return f"{jobs} use {amount} that they request, because the history has no {measurements} for them"


@dataclass(slots=True)
class Member:
    """The part of a running job on one node."""

    request: Resources
    demand_milli: int
    peak_bytes: int
    used_bytes: int
    later_demand_milli: int
    speed: float = 1.0


class SharedNode:
    """A node with its physical `size`. The agents' own classes compute its headroom and its learned ratios."""

    def __init__(self, host: Host, size: Resources, report: Report, config: SchedulerConfig) -> None:
        memory_bytes = size.memory_bytes
        if not host.memory_mib:  # The placeholder for unknown memory must never limit placement.
            config = replace(config, memory_ratio_permille=1000, learn_memory=False)
            growth = config.cpu_ratio_permille_max / 1000 if config.learn_cpu else 1
            memory_bytes = round(host.capacity.memory_bytes * growth)
        self.name = host.name
        self.size = Resources(size.cpu_milli, memory_bytes, host.capacity.extra)
        self.members: dict[int, Member] = {}
        self.agent = NodeOvercommit(permission_of(config))
        self.capacity = NodeCapacity(self.agent)
        self.capacity.allocatable = self.size
        self.demand_milli = 0
        self.used_bytes = 0
        self.overloaded_since_s = inf
        self._report = structs.replace(report, allocatable=self.size + WHOLE, outlook=self.agent.outlook())

    def add(self, job: int, member: Member) -> None:
        self.members[job] = member
        self.demand_milli += member.demand_milli
        self.used_bytes += member.used_bytes

    def remove(self, job: int) -> None:
        member = self.members.pop(job)
        self.demand_milli -= member.demand_milli
        self.used_bytes -= member.used_bytes
        self.capacity.release(job)

    def begin_second_phase(self, job: int) -> None:
        """Raise a job's memory to its peak, and end its burst of CPU demand."""
        member = self.members[job]
        self.demand_milli += member.later_demand_milli - member.demand_milli
        member.demand_milli = member.later_demand_milli
        self.used_bytes += member.peak_bytes - member.used_bytes
        member.used_bytes = member.peak_bytes

    @property
    def lacks_cpu(self) -> bool:
        return self.demand_milli > self.size.cpu_milli

    @property
    def lacks_memory(self) -> bool:
        """Whether the agent's memory guard would evict a task that stays within its request."""
        is_critical = self.used_bytes > (1 - CRITICAL_FREE) * self.size.memory_bytes
        return is_critical and self.capacity.committed.memory_bytes > self.size.memory_bytes

    def share_cpu(self, now_s: float) -> Iterable[int]:
        """Divide the cores by weighted max-min fairness, and return the jobs whose speed may have changed."""
        if not self.lacks_cpu and self.overloaded_since_s == inf:
            return ()
        self.overloaded_since_s = min(self.overloaded_since_s, now_s) if self.lacks_cpu else inf
        free_milli: float = self.size.cpu_milli
        weights = self.capacity.committed.cpu_milli
        for member in sorted(self.members.values(), key=lambda member: member.demand_milli / member.request.cpu_milli):
            share_milli = free_milli * member.request.cpu_milli / weights
            member.speed = share_milli / member.demand_milli if share_milli < member.demand_milli else 1.0
            free_milli -= min(share_milli, member.demand_milli)
            weights -= member.request.cpu_milli
        return self.members

    def learn(self, step: int) -> None:
        uses = {str(job): Use(member.demand_milli / 1000, member.used_bytes) for job, member in self.members.items()}
        self.agent.learn(step, uses, self.size)

    def report(self, now_s: float) -> Report:
        """Return a new report. It omits the jobs, because the replay's view has a claim for each of them."""
        self.agent.halted = self.lacks_cpu or self.used_bytes > (1 - LOW_FREE) * self.size.memory_bytes
        self.capacity.load.measure(now_s, Resources(min(self.demand_milli, self.size.cpu_milli), self.used_bytes))
        committed = self.capacity.committed
        cpu_permille, memory_permille = self.agent.permille(self.size, committed)
        spare = self.capacity.headroom + committed
        self._report = structs.replace(
            self._report,
            sequence=self._report.sequence + 1,
            cpu_ratio_permille=cpu_permille,
            memory_ratio_permille=memory_permille,
            spare=(spare.cpu_milli, spare.memory_bytes),
        )
        return self._report
