"""Measure schedules, and list the ways in which Fofoca's are worse than Slurm's."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from statistics import fmean

from tests.simulation.slurm_sites.workloads import IMPOSSIBLE, OVERRUNNING, Job

RESOLUTION_S = 1.0
"""Slurm records whole seconds."""
WAIT_RATIO_MAX = 1.1


@dataclass(frozen=True)
class ClassMeasures:
    wait_s: float
    """The mean time from a job's submission to the start of its last attempt."""
    overtaken: float
    """The mean number of later jobs of the same partition that started before a job."""
    preemptions: int
    states: Counter[str]


@dataclass(frozen=True)
class Measures:
    utilization: float
    """The share of the CPU time up to each workload's end that was used by attempts that were not preempted."""
    lost_core_s: float
    """The CPU time of the preempted attempts."""
    classes: dict[str, ClassMeasures]


def measure(schedules: list[list[Job]], site_cpus: int) -> Measures:
    """Pool the schedules of one site. One different placement changes the rest of a schedule, so each is noisy."""
    useful_core_s = lost_core_s = span_s = 0.0
    for schedule in schedules:
        # Slurm stops the overrunning job late, which is no decision of its scheduler.
        jobs = [job for job in schedule if job.attempts and job.job_class != OVERRUNNING]
        span_s += max(job.attempts[-1].end_s for job in jobs)
        for job in jobs:
            core_s = [job.cpus * (attempt.end_s - attempt.start_s) for attempt in job.attempts]
            lost_core_s += sum(core_s[: _preemptions(job)])
            useful_core_s += sum(core_s[_preemptions(job) :])
    names = sorted({job.job_class for job in schedules[0]})
    classes = {name: _measure_class(schedules, name) for name in names}
    return Measures(useful_core_s / (span_s * site_cpus), lost_core_s, classes)


def _measure_class(schedules: list[list[Job]], name: str) -> ClassMeasures:
    members = [(job, schedule) for schedule in schedules for job in schedule if job.job_class == name]
    waits_s = [job.attempts[-1].start_s - job.submit_s for job, _ in members if job.attempts]
    overtakers = [_overtakers(job, schedule) for job, schedule in members if job.attempts]
    preemptions = sum(_preemptions(job) for job, _ in members)
    states = Counter(job.state for job, _ in members)
    return ClassMeasures(fmean(waits_s or [0]), fmean(overtakers or [0]), preemptions, states)


def _preemptions(job: Job) -> int:
    return len(job.attempts if job.state == "PREEMPTED" else job.attempts[:-1])


def _overtakers(job: Job, schedule: list[Job]) -> int:
    later = [other for other in schedule if other.submit_s > job.submit_s and other.attempts]
    rivals = [other for other in later if other.option("partition") == job.option("partition")]
    return sum(other.attempts[0].start_s < job.attempts[0].start_s - RESOLUTION_S for other in rivals)


def shortfalls(slurm: Measures, fofoca: Measures) -> Iterator[str]:
    """Yield the name of each measure in which Fofoca does not match Slurm."""
    if fofoca.utilization < slurm.utilization:
        yield "utilization"
    if fofoca.lost_core_s > slurm.lost_core_s:
        yield "work lost to preemption"
    for name, expected in slurm.classes.items():
        if name in (OVERRUNNING, IMPOSSIBLE):
            continue  # Each workload has one such job, to test its final state.
        actual = fofoca.classes[name]
        if actual.wait_s > WAIT_RATIO_MAX * expected.wait_s:
            yield f"wait of {name}"
        if actual.overtaken > WAIT_RATIO_MAX * expected.overtaken + 1:
            yield f"overtaking of {name}"
        if actual.preemptions and not expected.preemptions:
            yield f"preemption of {name}"
        if actual.states["PREEMPTED"] > expected.states["PREEMPTED"]:
            yield f"lost jobs of {name}"


def wrong_states(slurm: list[Job], fofoca: list[Job]) -> Iterator[str]:
    """Yield the jobs whose final states differ, unless the choice of a preemption's victim explains that."""
    for expected, actual in zip(slurm, fofoca, strict=True):
        is_victim = "--no-requeue" in expected.options and "PREEMPTED" in (expected.state, actual.state)
        if actual.state != expected.state and not (is_victim and actual.attempts):
            yield f"state of the job submitted at {expected.submit_s:g} s ({actual.state}, not {expected.state})"
