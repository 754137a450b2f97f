"""Compare the demand of a workload with the capacity of a cluster, without a replay.

A replay starts empty and ends with its trace, so it cannot show that a queue would grow without bound. The load can.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from math import ceil
from statistics import median
from typing import NamedTuple

from scheduler.model.resources import Resources
from sim.errors import BadValue
from sim.planning.scenario import Scenario
from sim.purchase.growth import growth_factor
from sim.purchase.offers import partition_members
from sim.replay.job_shapes import GPU, MIB
from sim.replay.jobs import AGENTS
from sim.replay.workload import DAY_S, Job, Workload
from sim.traces.batch_trace import NOT_STARTED, BatchTrace

CPU = "cpu"
MEMORY = "memory"
GPUS = "gpus"
RESOURCES = (CPU, MEMORY, GPUS)
BATCH = "batch"
SERVICES = "services"
UNSERVED_MAX = 1_000_000
RISEN_FACTOR = 1.25


class Load(NamedTuple):
    """The demand for one resource, divided by its capacity."""

    kind: str
    partition: str
    """The partition, or "" for the whole cluster."""
    resource: str
    share: float
    has_risen: bool = False
    """Whether the history's last period clearly exceeds its average, or is overloaded although the average is not."""


def covered_s(work: Workload) -> float:
    """Return the length of the period that a workload stands for.

    This includes a pause after the last submission, because three daily bursts are the demand of three days, not two.
    """
    if not len(work):
        return 0.0
    span_s = work.submit_s[-1] - work.submit_s[0]
    pause_s = max((later - earlier for earlier, later in pairwise(work.submit_s)), default=0.0)
    return min(span_s + pause_s, (span_s // DAY_S + 1) * DAY_S)


class Demand:
    """The resource time that jobs request, by partition and account. Jobs that `scenario` rejects do not count.

    `last_period_s` is the time at which the last period of the history begins.
    """

    def __init__(self, scenario: Scenario, last_period_s: float) -> None:
        work = scenario.source.workload
        span_s = covered_s(work)
        self._rates: dict[tuple[str, str], list[list[float]]] = {}
        """The mean amounts of each resource in the whole history and in its last period."""
        resolver = scenario.resolver() if scenario.policy == AGENTS else None
        if span_s < DAY_S:
            return
        for job, run_s in enumerate(work.run_s):
            details = work.details_of(job)
            partition = ""
            if resolver is not None:
                resolved = resolver.resolve(0.0, work.needs[job], work.estimate_s[job], details)
                if isinstance(resolved, str):
                    continue
                partition = resolved.spec.queueing.partition
            cores = details.cpu_milli / 1000 or work.needs[job]
            amounts = (cores, 0, 0) if resolver is None else (cores, details.memory_mib, details.gpus)
            whole, last = self._rates.setdefault((partition, details.account), [[0.0] * 3, [0.0] * 3])
            for index, amount in enumerate(amounts):
                whole[index] += amount * run_s / span_s
                if work.submit_s[job] >= last_period_s:
                    last[index] += amount * run_s / (work.submit_s[0] + span_s - last_period_s)

    def loads(self, scenario: Scenario, growth: Mapping[str, float]) -> list[Load]:
        """Return the loads on the scenario's nodes after the growth.

        A load is that of the whole history or of its last period, whichever is higher, because a rise may be permanent.
        A partition's load includes the jobs of the partitions that have no other nodes. A history of less than a day
        may be a single burst, so it has no loads.
        """
        assert scenario.cluster is not None
        speeds = {spec.name: kind.speed for kind in scenario.cluster.types for spec in kind.specs()}
        hosts = {host.name: host for host in scenario.hosts}
        members = {name: set(nodes) for name, nodes in partition_members(scenario).items()}
        used = sorted({partition for partition, _ in self._rates if partition in members})
        loads = []
        is_one_pool = len(used) == 1 and len(members[used[0]]) >= len(hosts)
        partitions = used if is_one_pool else ["", *used]
        for partition in partitions:
            nodes = members.get(partition, set(hosts))
            included_partitions = set()
            for name, _ in self._rates:
                its_nodes = members.get(name, set(hosts))
                if not partition or (its_nodes and its_nodes <= nodes):
                    included_partitions.add(name)
            sizes = [(hosts[name], speeds[name]) for name in nodes]
            capacities = (
                sum(host.processors * speed for host, speed in sizes),
                sum(host.memory_mib * speed for host, speed in sizes),
                sum(host.gpus * speed for host, speed in sizes),
            )
            demands = [
                (whole, last, growth_factor(growth, account, 1.0))
                for (name, account), (whole, last) in self._rates.items()
                if name in included_partitions
            ]
            for index, (resource, capacity) in enumerate(zip(RESOURCES, capacities, strict=True)):
                mean = sum(whole[index] * factor for whole, _, factor in demands)
                recent = sum(last[index] * factor for _, last, factor in demands)
                if mean and capacity:
                    has_risen = recent > RISEN_FACTOR * mean or recent >= capacity > mean
                    load = round(max(mean, recent) / capacity, 9)  # Rounding errors must not hide a load of 100%.
                    loads.append(Load(BATCH, partition, resource, load, has_risen))
        return loads


def service_loads(scenario: Scenario, unplaced: Sequence[Resources]) -> Iterator[Load]:
    """Yield the share of each resource that services request, including the replicas for which no node has room."""
    assert scenario.cluster is not None
    placed = sum((replica.request for replica in scenario.services), Resources())
    wanted = sum(unplaced, placed)
    capacity = placed
    for spec in scenario.cluster.specs:
        capacity += Resources(spec.cpu_milli, spec.memory_mib * MIB, ((GPU, spec.gpus),))
    for resource, demand, total in (
        (CPU, wanted.cpu_milli, capacity.cpu_milli),
        (MEMORY, wanted.memory_bytes, capacity.memory_bytes),
        (GPUS, wanted.get(GPU), capacity.get(GPU)),
    ):
        if demand and total:
            yield Load(SERVICES, "", resource, demand / total)


def unknown_jobs(source: BatchTrace) -> int:
    """Return the number of jobs that never started and that cannot be replayed, because their requests are unknown."""
    if source.unserved is None:
        return sum(source.left_out.get(reason, 0) for reason in NOT_STARTED)
    return sum(job.count_of_jobs for job in source.unserved if not job.need)


def with_unserved(source: BatchTrace) -> Workload:
    """Return the jobs that ran and those that waited in vain. Raises BadValue if there are too many of the latter.

    Such a job runs for the share of its time limit that the other jobs used, or else for their median run time. Its
    recorded wait lasts until it was cancelled, or until the last submission. A job that was already waiting when the
    history began is carried over to that time, because the export lacks the other jobs of those earlier weeks.
    """
    ran = source.workload
    unserved = [job for job in source.unserved or () if job.need]
    if not unserved or not len(ran):
        return ran
    count = sum(job.count_of_jobs for job in unserved)
    if count > UNSERVED_MAX:
        remedy = f"A plan can add at most {UNSERVED_MAX:,}. Remove the largest pending arrays from the history."
        raise BadValue("trace", f"a history with {count:,} jobs that never started", remedy)
    used_share = sum(ran.run_s) / sum(ran.estimate_s)
    typical_s = median(ran.run_s)
    users = {ran.details_of(job).user: number for job, number in enumerate(ran.users)}
    work = ran.select(range(len(ran)))
    knows_memory = source.knows_memory
    end_s = max(ran.submit_s[-1], *(job.submit_s for job in unserved))
    for job in unserved:
        run_s = ceil(job.limit_s * used_share) or typical_s
        user = users.setdefault(job.details.user, len(ran) + len(users))
        details = job.details if knows_memory else job.details._replace(memory_mib=0)
        submit_s = job.submit_s
        if submit_s < ran.submit_s[0] - DAY_S:
            submit_s = ran.submit_s[0]
            details = details._replace(carried=True)
        for _ in range(job.count_of_jobs):
            work.append(Job(0, submit_s, run_s, max(job.limit_s, run_s), job.need, user))
            if ran.details:
                work.details.append(details)
            if ran.recorded_waits_s:
                work.recorded_waits_s.append(job.waited_s or end_s - submit_s)
    work.sort()
    return work
