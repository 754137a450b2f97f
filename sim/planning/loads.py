"""Compare the demand of a workload with the capacity of a cluster, without a replay.

A replay starts empty and ends with its trace, so it cannot show that a queue would grow without bound. The load can.
"""

from collections import defaultdict
from collections.abc import Mapping
from itertools import pairwise
from typing import NamedTuple

from sim.planning.scenario import Scenario, partition_members
from sim.replay.contention import overcommits_cpu
from sim.replay.job_shapes import Host
from sim.replay.jobs import AGENTS
from sim.replay.outages import downtime_s
from sim.replay.workload import DAY_S, Workload
from sim.results.lost_work import cpu_use

RESOURCES = CPU, MEMORY, GPUS = "cpu", "memory", "gpus"
HIGH_LOAD = 0.8
"""From this load, queues form even if jobs arrive evenly."""
RESOURCE_LABELS = {CPU: "cores", MEMORY: "memory", GPUS: "GPUs"}
BATCH = "batch"
EVERY_ACCOUNT = ""
RISEN_FACTOR = 1.25


def growth_factor(growth: Mapping[str, float], account: str, share: float) -> float:
    """Return the factor by which an account's jobs have multiplied after `share` of the growth period."""
    return float((1 + growth.get(account, growth.get(EVERY_ACCOUNT, 0.0))) ** share)


class Load(NamedTuple):
    """The demand for one resource, divided by its capacity."""

    kind: str
    partition: str
    """The partition, or "" for the whole cluster."""
    resource: str
    share: float
    has_risen: bool = False
    """Whether the history's last period clearly exceeds its average, or is overloaded although the average is not."""
    model: str = ""
    """The GPU model or MIG profile, or "" for all whole GPUs."""

    @property
    def key(self) -> tuple[str, str, str, str]:
        return self.kind, self.partition, self.resource, self.model

    @property
    def label(self) -> str:
        return f"{self.model} {RESOURCE_LABELS[self.resource]}".lstrip()


def covered_s(work: Workload) -> float:
    """Return the length of the period that a workload stands for.

    This includes a pause after the last submission, because three daily bursts are the demand of three days, not two.
    """
    if not len(work):
        return 0.0
    span_s = work.submit_s[-1] - work.submit_s[0]
    pause_s = max((later - earlier for earlier, later in pairwise(work.submit_s)), default=0.0)
    return min(span_s + pause_s, (span_s // DAY_S + 1) * DAY_S)


def independent_groups(scenario: Scenario) -> list[tuple[list[int], set[Host]]]:
    """Group the jobs, with their hosts, so that different groups share no host."""
    work = scenario.source.workload
    if scenario.cluster is None or not work.details:
        return [(list(range(len(work))), {Host("pool", scenario.processors)})]
    shapes = scenario.queue().shapes
    by_partition: dict[str, list[int]] = {}
    for job, details in enumerate(work.details):
        by_partition.setdefault(details.partition, []).append(job)
    groups: list[tuple[list[int], set[Host]]] = []
    for partition, jobs in by_partition.items():
        hosts = set(shapes.hosts_in(partition))
        overlapping = [(group_jobs, group_hosts) for group_jobs, group_hosts in groups if group_hosts & hosts]
        for group_jobs, group_hosts in overlapping:
            groups.remove((group_jobs, group_hosts))
            jobs.extend(group_jobs)
            hosts |= group_hosts
        groups.append((jobs, hosts))
    return groups


class Demand:
    """The resource time that jobs request, by partition and account. Jobs that `scenario` rejects do not count.

    `last_period_s` is the time at which the last period of the history begins.
    """

    def __init__(self, scenario: Scenario, last_period_s: float) -> None:
        assert scenario.cluster is not None
        work = scenario.source.workload
        span_s = covered_s(work)
        self._rates: dict[tuple[str, str, str, str], list[float]] = defaultdict(lambda: [0.0, 0.0])
        """The mean amount in the whole history and in its last period, by partition, account, resource and model."""
        resolver = scenario.resolver() if scenario.policy == AGENTS else None
        if span_s < DAY_S:
            return
        self._period_s = work.submit_s[0], work.submit_s[0] + span_s
        has_models = len({model for kind in scenario.cluster.types for model in (*kind.gpu_counts, *kind.slices)}) > 1
        cpu_factor = 1.0
        if overcommits_cpu(scenario.config):  # The physical cores can run out before the permitted ones.
            used = (cpu_use(work) or 1.0) * scenario.config.cpu_ratio_permille / 1000
            cpu_factor = used if scenario.config.learn_cpu else max(1.0, used)
        for job, run_s in enumerate(work.run_s):
            details = work.details_of(job)
            if details.backlog:  # It is the demand of an earlier period.
                continue
            partition = ""
            amounts = {(CPU, ""): cpu_factor * (details.cpu_milli / 1000 or work.needs[job])}
            if resolver is not None:
                resolved = resolver.resolve(0.0, work.needs[job], work.estimate_s[job], details)
                if isinstance(resolved, str):
                    continue
                partition = resolved.spec.queueing.partition
                amounts[MEMORY, ""] = details.memory_mib
                for model in resolver.shapes.gpu_pools(details)[: None if has_models else 1]:
                    amounts[GPUS, model] = details.gpu_amount
            for (resource, model), amount in amounts.items():
                rates = self._rates[partition, details.account, resource, model]
                rates[0] += amount * run_s / span_s
                if work.submit_s[job] >= last_period_s:
                    rates[1] += amount * run_s / (work.submit_s[0] + span_s - last_period_s)

    def loads(self, scenario: Scenario, growth: Mapping[str, float]) -> list[Load]:
        """Return the loads on the scenario's nodes after the growth.

        A load is that of the whole history or of its last period, whichever is higher, because a rise may be permanent.
        A partition's load includes the jobs of the partitions that have no other nodes. A history of less than a day
        may be a single burst, so it has no loads.
        """
        assert scenario.cluster is not None
        speeds = {spec.name: kind.speed for kind in scenario.cluster.types for spec in kind.specs()}
        hosts = {host.name: host for host in scenario.hosts}
        if scenario.outages and self._rates:
            down_s = downtime_s(scenario.outages, *self._period_s)
            for index, name in enumerate(hosts):
                speeds[name] *= 1 - down_s.get(index, 0.0) / (self._period_s[1] - self._period_s[0])
        members = {name: set(nodes) for name, nodes in partition_members(scenario).items()}
        used = sorted({partition for partition, *_ in self._rates if partition in members})
        loads = []
        is_one_pool = len(used) == 1 and len(members[used[0]]) >= len(hosts)
        partitions = used if is_one_pool else ["", *used]
        for partition in partitions:
            nodes = members.get(partition, set(hosts))
            demands: dict[tuple[str, str], list[float]] = defaultdict(lambda: [0.0, 0.0])
            included = {name for name in used if members[name] and members[name] <= nodes}
            for (name, account, resource, model), (whole, last) in self._rates.items():
                if name in included or not partition or (name not in members and len(nodes) == len(hosts)):
                    demands[resource, model][0] += whole * growth_factor(growth, account, 1.0)
                    demands[resource, model][1] += last * growth_factor(growth, account, 1.0)
            for resource, model in sorted(demands, key=lambda key: (RESOURCES.index(key[0]), key)):
                mean, recent = demands[resource, model]
                capacity = sum(_capacity(hosts[name], resource, model) * speeds[name] for name in nodes)
                if mean and capacity:
                    has_risen = recent > RISEN_FACTOR * mean or recent >= capacity > mean
                    load = round(max(mean, recent) / capacity, 9)  # Rounding errors must not hide a load of 100%.
                    loads.append(Load(BATCH, partition, resource, load, has_risen, model))
        return loads


def total_capacity(scenario: Scenario, resource: str) -> float:
    """Return the cores, GiB or whole GPUs of all nodes."""
    return sum(_capacity(host, resource, "") for host in scenario.hosts) / (1024 if resource == MEMORY else 1)


def _capacity(host: Host, resource: str, model: str) -> int:
    return host.gpu_count(model) if resource == GPUS else host.processors if resource == CPU else host.memory_mib
