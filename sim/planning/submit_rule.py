"""Apply an operator's submission rule to the jobs of a scenario, as admission would have at their submission."""

from functools import cache
from math import ceil

from scheduler.model.resources import MIB
from scheduler.model.settings import Partition
from scheduler.model.spec.queueing import ALL_NODES
from scheduler.settings.submit_rule import Submission, SubmitRule, apply_rule
from sim.planning.scenario import Scenario
from sim.replay.jobs import AGENTS
from sim.replay.workload import UNMEASURED, Details, Workload
from sim.text_files import Findings

TIMED_OUT = "the submission rule's time limit is shorter than the job's run time"
OUT_OF_MEMORY = "the submission rule's memory is less than the job's peak"
TOO_FEW_CORES = "the submission rule leaves too few cores to finish within the time limit"
NO_PARTITIONS = "the submission rule selects a partition, but the cluster has none"


def with_submit_rule(scenario: Scenario, rule: SubmitRule) -> Scenario:
    """Return the scenario with the requests that the rule leaves. Raises PolicyError if the rule fails.

    A job counts as rejected if the rule refuses it, or leaves it less time or memory than it has used. With fewer
    cores than it has used, it runs proportionally longer.
    """
    partitions = [(name, setting) for name, setting in scenario.settings if isinstance(setting, Partition)]
    default = scenario.default_partition
    unrecorded = "names or images" if scenario.source.knows_memory else "names, images or memory"
    scenario.source.bad.assume(f"the submission rule sees no job's {unrecorded}, because the history has none")
    original = scenario.source.workload
    work = original.select(range(len(original)))
    work.details = [original.details_of(job) for job in range(len(work))]

    @cache
    def outcome_of(need: int, estimate_s: float, details: Details) -> tuple[Submission, Submission | str]:
        submission = Submission(
            user=details.user,
            partition=details.partition or default,
            account=details.account,
            qos=details.qos,
            time_limit_s=estimate_s,
            cpus=details.cpu_milli / 1000 or need,
            memory_bytes=details.memory_mib * MIB,
            gpus=details.gpus,
            nodes=details.nodes or 1,
        )
        return submission, apply_rule(rule, submission)

    for job, details in enumerate(work.details):
        submission, outcome = outcome_of(work.needs[job], work.estimate_s[job], details)
        if isinstance(outcome, str):
            work.details[job] = details._replace(refusal=f"the submission rule refused it: {outcome}")
        elif not partitions and outcome.partition not in (submission.partition, "", ALL_NODES):
            work.details[job] = details._replace(refusal=NO_PARTITIONS)
        elif outcome != submission:
            _change(work, job, submission, outcome, scenario.source.bad)
    if any(details.refusal for details in work.details) and scenario.policy != AGENTS:
        scenario = scenario._replace(policy=AGENTS)  # The planners reject no jobs.
    return scenario.with_workload(work)._replace(slows_jobs=work.run_s != original.run_s)


def _change(work: Workload, job: int, before: Submission, after: Submission, findings: Findings) -> None:
    cpu, memory, *_ = work.usage[job] if work.usage else UNMEASURED  # The usage is a fraction of the request.
    if cpu is None and after.cpus < before.cpus:
        findings.assume("jobs without a recorded CPU time need all the cores that they request")
    if memory is None and after.memory_bytes < before.memory_bytes:
        findings.assume("jobs without a recorded peak memory fit in the memory that the submission rule leaves")
    recorded_s = work.run_s[job]
    work.run_s[job] *= max(1.0, min(1.0, cpu or 1.0) * before.cpus / after.cpus)
    details = work.details[job]._replace(account=after.account, qos=after.qos, partition=after.partition)
    if after.cpus != before.cpus:
        work.needs[job] = ceil(after.cpus)
        details = details._replace(cpu_milli=ceil(after.cpus * 1000) if after.cpus % 1 else 0)
    details = details._replace(memory_mib=ceil(after.memory_bytes / MIB))
    if after.time_limit_s is not None and after.time_limit_s != before.time_limit_s:
        work.estimate_s[job] = after.time_limit_s
        if after.time_limit_s < work.run_s[job]:
            details = details._replace(refusal=TIMED_OUT)
    elif recorded_s < work.estimate_s[job] < work.run_s[job]:
        details = details._replace(refusal=TOO_FEW_CORES)
    elif recorded_s < work.run_s[job]:  # Without a recorded limit, the estimate is the run time.
        work.estimate_s[job] = max(work.estimate_s[job], work.run_s[job])
    if work.usage:
        cpu = cpu and min(1.0, cpu * before.cpus / after.cpus)
        if memory and after.memory_bytes != before.memory_bytes:
            memory *= before.memory_bytes / after.memory_bytes
            details = details._replace(refusal=OUT_OF_MEMORY) if memory > 1 else details
        work.usage[job] = work.usage[job]._replace(cpu=cpu, memory=memory)
    work.details[job] = details
