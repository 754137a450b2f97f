"""Scale the load of a workload by adding or removing jobs."""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Mapping
from itertools import accumulate
from math import sqrt
from random import Random
from statistics import variance

from sim.errors import BadValue
from sim.planning.loads import EVERY_ACCOUNT, growth_factor
from sim.replay.workload import DAY_S, JOBS_MAX, UNMEASURED, Workload

GOLDEN_RATIO = 0.6180339887498949
"""The fractional parts of this number's multiples are spread evenly between 0 and 1."""
PATTERN_DAYS_MIN = 4
SIGNIFICANT_SIGMAS = 4.0
SHIFT_S = 3_600.0
"""How far a copy on the same day can be from its original. Simultaneous copies would be an artificial burst."""


def pattern_share(work: Workload) -> float:
    """Return the share of the differences between days that chance does not explain, such as a weekly peak.

    If jobs arrive independently, the variance of a day's demand equals the mean sum of its jobs' squared demands. An
    excess that is not significant counts as none, because growth would multiply days that were busy by chance.
    """
    first_s = work.submit_s[0]
    totals = [0.0] * int((work.submit_s[-1] - first_s) // DAY_S)
    squares = 0.0
    for job, (submit_s, need, run_s) in enumerate(zip(work.submit_s, work.needs, work.run_s, strict=True)):
        day = int((submit_s - first_s) // DAY_S)
        if day < len(totals) and not work.details_of(job).carried:
            totals[day] += need * run_s
            squares += (need * run_s) ** 2
    spread = variance(totals) if len(totals) >= PATTERN_DAYS_MIN else 0.0
    ratio = spread * len(totals) / squares if spread else 0.0
    if ratio and ratio > 1 + SIGNIFICANT_SIGMAS * sqrt(2 / (len(totals) - 1)):
        return 1 - 1 / ratio
    return 0.0


def busiest_period(work: Workload, length_s: float) -> Workload:
    """Return the jobs of the period that requests the most core time. Periods begin whole days after the first job."""
    core_s = [0.0, *accumulate(need * run_s for need, run_s in zip(work.needs, work.run_s, strict=True))]
    days = dict.fromkeys((submit_s - work.submit_s[0]) // DAY_S for submit_s in work.submit_s)
    firsts = (bisect_left(work.submit_s, work.submit_s[0] + day * DAY_S) for day in days)
    periods = (range(first, bisect_right(work.submit_s, work.submit_s[first] + length_s)) for first in firsts)
    busiest = max(periods, key=lambda jobs: core_s[jobs.stop] - core_s[jobs.start])
    return work.select(busiest)


def with_added_jobs(work: Workload, added: Workload, *, may_repeat: bool = True) -> Workload:
    """Return the workload with the jobs of another history, which repeats after whole days until `work` ends."""
    merged = work.select(range(len(work)))
    merged.details = [work.details_of(job) for job in range(len(work))]
    merged.usage = merged.usage or [UNMEASURED] * len(work)
    first_id = max(work.ids) + 1
    first_user = max(work.users) + 2  # An unknown user has the number -1.
    period_s = ((added.submit_s[-1] - added.submit_s[0]) // DAY_S + 1) * DAY_S
    repeats = int((work.submit_s[-1] - work.submit_s[0]) // period_s) + 1 if may_repeat else 1
    if repeats * len(added) > JOBS_MAX:
        remedy = f"Its repetitions would exceed {JOBS_MAX:,} jobs. Select a shorter period with --since."
        raise BadValue("add-jobs", added.name, remedy)
    for repeat in range(repeats):
        for index, job in enumerate(added):
            submit_s = work.submit_s[0] + repeat * period_s + job.submit_s - added.submit_s[0]
            if submit_s > work.submit_s[-1]:
                break
            if added.details_of(index).backlog:
                continue
            merged.append(job._replace(id=first_id + len(merged), submit_s=submit_s, user=first_user + job.user))
            merged.details.append(added.details_of(index))
            merged.usage[-1] = added.usage[index] if added.usage else UNMEASURED
    merged.recorded_waits_s = []
    # The two histories take turns among simultaneous jobs, so that neither always waits for the other.
    turns: Counter[tuple[float, bool]] = Counter()
    keys = []
    for index, submit_s in enumerate(merged.submit_s):
        turns[submit_s, index < len(work)] += not merged.details[index].carried
        keys.append((submit_s, turns[submit_s, index < len(work)]))
    return merged.select(sorted(range(len(merged)), key=keys.__getitem__))


def grow(
    work: Workload, growth: Mapping[str, float], share: float = 1.0, seed: int = 0, phase: float = 0.5
) -> Workload:
    """Return the workload after growth, such as 0.3 for 30% more jobs, by account. The key "" applies to all others.

    `share` is the part of the growth period that has passed, and growth compounds. An added job is a copy of a real
    job at the same time of day. It stays on its day with the probability `pattern_share`, so that peaks grow too, and
    otherwise moves to a random day. Jobs are chosen evenly from small to large, so that the demand grows by the same
    factor as the number of jobs. A higher growth includes all jobs that a lower growth adds. `seed` selects the days
    of the added jobs. `phase`, from 0 to 1, selects the jobs. Evenly spaced phases copy all jobs equally often.
    """
    if not (share and any(growth.values()) and len(work)):
        return work
    first_s = work.submit_s[0]
    span_s = work.submit_s[-1] - first_s
    days = int(span_s // DAY_S) + 1
    same_day_share = pattern_share(work)
    ranks: Counter[str] = Counter()
    jobs: list[tuple[float, int]] = []
    for job in sorted(range(len(work)), key=lambda job: -work.core_s(job)):
        account = work.details[job].account if work.details else EVERY_ACCOUNT
        if account not in growth:
            account = EVERY_ACCOUNT
        factor = growth_factor(growth, account, share)
        copies = int(factor + (phase + ranks[account] * GOLDEN_RATIO) % 1)
        ranks[account] += 1
        offset_s = work.submit_s[job] - first_s
        unmoved = copies if work.details_of(job).carried else min(1, copies)
        jobs += [(work.submit_s[job], job)] * unmoved
        for copy in range(max(1, unmoved), copies):
            rng = Random((seed << 64) + copy * len(work) + job)
            copy_offset_s = offset_s % DAY_S + rng.randrange(days) * DAY_S
            if copy_offset_s > span_s:
                # The last day is incomplete. Draw again, so that no day receives a double share.
                copy_offset_s = offset_s % DAY_S + rng.randrange(days - 1) * DAY_S
            if rng.random() < same_day_share:
                copy_offset_s = min(span_s, abs(offset_s + rng.uniform(-SHIFT_S, SHIFT_S)))
            jobs.append((first_s + (copy_offset_s if days > 1 else rng.uniform(0, span_s)), job))
    jobs.sort()
    grown = work.select([job for _, job in jobs])
    grown.submit_s = [at_s for at_s, _ in jobs]
    grown.recorded_waits_s = []
    return grown
