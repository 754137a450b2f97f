"""The demand that a replay of the finished jobs lacks: services, and jobs that never started."""

from collections.abc import Iterator, Sequence
from math import ceil
from statistics import median

from scheduler.model.resources import MIB, Resources
from sim.errors import BadValue
from sim.planning.loads import CPU, GPUS, MEMORY, Load
from sim.planning.scenario import Scenario
from sim.replay.job_shapes import GPU
from sim.replay.workload import DAY_S, Job, Workload
from sim.traces.batch_trace import NOT_STARTED, BatchTrace

SERVICES = "services"
UNSERVED_MAX = 1_000_000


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
            details = details._replace(carried=True, backlog=True)
        for _ in range(job.count_of_jobs):
            work.append(Job(0, submit_s, run_s, max(job.limit_s, run_s), job.need, user))
            if ran.details:
                work.details.append(details)
            if ran.recorded_waits_s:
                work.recorded_waits_s.append(job.waited_s or end_s - submit_s)
    work.sort()
    return work
