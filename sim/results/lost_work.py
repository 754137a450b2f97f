"""Measure the work that a change loses. Waits omit these jobs, so every command that judges a change checks this."""

from collections import Counter
from collections.abc import Collection, Container, Mapping, Sequence
from operator import sub
from typing import NamedTuple

from sim.replay.jobs import Schedule, StartTimes
from sim.replay.workload import Workload
from sim.results.groups import ALL_JOBS, groups_of

HARM_MAX = 0.01
"""The share of the jobs, and of the requested time of any resource, that a group may additionally lose."""
USERS_NAMED = 3
NEVER_STARTS = "the job waits forever, for example for a budget that is spent"
OVER_LIMIT = "overcommit slows the job past its time limit"
EXPORT_USAGE = "Export TotalCPU and MaxRSS with sacct, without -X."


class LostWork(NamedTuple):
    """The jobs that are rejected, fail or exceed their time limits only after a change."""

    jobs: int = 0
    job_share: float = 0.0
    work_share: float = 0.0
    """The largest share of the requested core, memory or GPU time."""
    users: Mapping[str, int] = {}
    reason: str = ""
    """The most frequent reason."""
    is_material: bool = False
    """Whether the loss rules out the change, after subtracting the jobs that only the past loses."""
    is_assumed: bool = False
    """Whether the jobs are lost only because their usage is unknown, so that they use all that they request."""
    long_request_share: float = 0.0
    """The part of `work_share` that is rejected only because it requests more time than it needs."""
    group: str = ""
    """The partition or GPU model that loses the largest share, if that exceeds the shares of all jobs."""
    group_share: float = 0.0

    def sentences(self, subject: str = "The change") -> list[str]:
        """Describe the loss and the losers. The list is empty if no job is lost."""
        if not self.jobs:
            return []
        users = [f"{count:,} of {user}" for user, count in Counter(self.users).most_common(USERS_NAMED)]
        others = " and others" if len(self.users) > USERS_NAMED else ""
        loss = (
            f"{subject} would lose {self.job_share:.1%} of the jobs and {self.work_share:.1%} of the work "
            f"({', '.join(users)}{others})."
        )
        if self.is_assumed:
            doubt = "Cannot tell whether overcommit is safe, because the history has no CPU time."
            return [doubt, f"{loss[:-1]} if jobs use all that they request.", EXPORT_USAGE]
        sentences = [loss, f"Most frequent reason: {self.reason.removesuffix('.')}."]
        if self.group:
            sentences.insert(1, f"For {self.group}, the loss is {self.group_share:.1%}.")
        if self.long_request_share:
            unavoidable = max(0.0, self.work_share - self.long_request_share)
            sentences.append(f"If users request only the time that they need, it loses {unavoidable:.1%} of the work.")
        return sentences


NO_LOSS = LostWork()


def lost_jobs(schedule: Schedule) -> dict[int, str]:
    """Return the reason for each job that does not succeed, by its index."""
    starts_s = schedule.starts_s
    lost = dict.fromkeys(starts_s.overruns if isinstance(starts_s, StartTimes) else (), OVER_LIMIT)
    if schedule.complete:
        lost |= {job: NEVER_STARTS for job, start_s in enumerate(starts_s) if start_s is None}
    return lost | {job: str(reason) for job, reason in schedule.dropped.items()}


def lost_work(work: Workload, jobs: Sequence[int], before: Container[int], after: Mapping[int, str]) -> LostWork:
    """Compare which of the `jobs` of `work` are lost before and after a change."""
    lost = {job: reason for job, reason in after.items() if job not in before}
    if not lost:
        return NO_LOSS
    rescued = {job for job in jobs if job in before and job not in after}
    replayed = set(jobs)
    shares = {}
    net_shares: list[float] = []
    for group, members in {ALL_JOBS: jobs, **groups_of(work)}.items():
        whole = replayed.intersection(members)
        lost_shares = _shares(work, whole & lost.keys(), whole)
        shares[group] = max(lost_shares)
        net_shares += map(sub, lost_shares, _shares(work, whole & rescued, whole))
    worst = max(shares, key=shares.__getitem__)
    reasons = Counter(lost.values())
    return LostWork(
        jobs=len(lost),
        job_share=len(lost) / len(jobs),
        work_share=work_share(work, lost, jobs),
        users=dict(Counter(work.details_of(job).user or f"u{work.users[job]}" for job in lost)),
        reason=reasons.most_common(1)[0][0],
        is_material=max(net_shares) > HARM_MAX,
        is_assumed=set(reasons) == {OVER_LIMIT} and cpu_use(work) is None,
        group="" if worst == ALL_JOBS else worst.label,
        group_share=shares[worst],
    )


def work_share(work: Workload, part: Collection[int], whole: Collection[int]) -> float:
    """Return the largest share of the requested core, memory or GPU time that some jobs have among others."""
    return max(_shares(work, part, whole)[1:])


def _shares(work: Workload, part: Collection[int], whole: Collection[int]) -> list[float]:
    """Return the shares of the jobs, and of the requested core, memory and GPU time."""

    def totals(jobs: Collection[int]) -> list[float]:
        runs = [(work.details[job], work.run_s[job]) for job in jobs] if work.details else []
        mib_s = sum(details.memory_mib * run_s for details, run_s in runs)
        return [
            len(jobs),
            sum(map(work.core_s, jobs)),
            mib_s,
            sum(details.gpu_amount * run_s for details, run_s in runs),
        ]

    return [some / (total or 1.0) for some, total in zip(totals(part), totals(whole if part else ()), strict=True)]


def cpu_use(work: Workload) -> float | None:
    """Return the share of the requested core time that jobs used, or None if most of that time is unmeasured."""
    core_s = [work.core_s(job) for job in range(len(work))]
    measured = [(amount, use.cpu) for amount, use in zip(core_s, work.usage, strict=False) if use.cpu is not None]
    measured_core_s = sum(amount for amount, _ in measured)
    if 2 * measured_core_s <= sum(core_s):
        return None
    return sum(amount * share for amount, share in measured) / measured_core_s
