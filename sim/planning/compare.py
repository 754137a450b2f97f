"""Replay one history on two clusters, and determine which differences exceed the noise of the queue.

A small shift of one arrival can change all later starts. Both clusters therefore replay several variants of the history
with slightly delayed arrivals. A difference is clear if one more variant would show it in the same direction with high
probability. The real cluster is such a variant, so the bound is a prediction interval, which more runs do not remove.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import partial
from math import ceil, sqrt
from statistics import fmean, stdev
from typing import NamedTuple

from sim.agents.many_homes import ManyHomesConfig
from sim.planning.scenario import Scenario
from sim.planning.sweep import parallel_map
from sim.replay.engines import AGENT_SIMULATION, FAST_QUEUE, FOFOCA_QUEUE, Engine, fastest_engine
from sim.replay.fast_queue import JobCache
from sim.replay.job_resolver import NOT_REQUEUED
from sim.replay.jobs import Schedule, StartTimes
from sim.replay.workload import Workload
from sim.results.lost_work import LostWork, lost_jobs, lost_work
from sim.results.measures import costs_of, mean, percentile, summarise
from sim.results.validation import Validation, compare_waits
from sim.results.waits import NOTABLE, NOTABLE_S, describe_costs

RUNS = 5
FAST_JOBS_MIN = 5000
"""A shorter history does not need the fast queue's approximations, and a longer one takes hours with agents."""
DELAY_RANGE_S = (60.0, 900.0)
"""The bounds of the longest delay. Between them, it is the mean time between arrivals, so that neighbours can swap."""
NOTABLE_UTILISATION = 0.005
RUN_TIME_CHANGE_MIN_S = 0.5
OWNER_KINDS = ("user", "account", "partition")
GROUP_KINDS = (*OWNER_KINDS, "size")
_STUDENT_95 = {2: 12.71, 3: 4.30, 4: 3.18, 5: 2.78, 6: 2.57, 8: 2.36, 10: 2.26, 20: 2.09}
"""The two-sided 95% quantile of Student's t-distribution, by the number of samples."""
_STUDENT_99 = {2: 63.66, 3: 9.92, 4: 5.84, 5: 4.60, 6: 4.03, 8: 3.50, 10: 3.25, 20: 2.86}
"""The quantile for groups. A comparison shows the extremes of many groups, so 95% would select some by chance."""


class Measure(NamedTuple):
    """A figure of a whole replay. A comparison shows it unless it is 0 on both sides."""

    label: str
    format: Callable[[float], str]
    of: Callable[[Scenario, Schedule], float]


def _harm(count: Callable[[StartTimes], float]) -> Callable[[Scenario, Schedule], float]:
    return lambda _, schedule: count(schedule.starts_s) if isinstance(schedule.starts_s, StartTimes) else 0


MEASURES: dict[str, Measure] = {
    "lost_core_hours": Measure("lost work", "{:,.1f} core hours".format, _harm(lambda run: run.lost_core_s / 3600)),
    "evictions": Measure("number of evictions", "{:,.0f}".format, _harm(lambda run: sum(run.evicted.values()))),
    "overruns": Measure(
        "number of jobs slowed past their limit", "{:,.0f}".format, _harm(lambda run: len(run.overruns))
    ),
    "host_hours_saved": Measure("host time saved", "{:,.0f} h".format, lambda _, run: run.idle_time.asleep_s / 3600),
    "idle_time_asleep": Measure("idle time asleep", "{:.1%}".format, lambda _, run: run.idle_time.asleep_share),
    "host_time_asleep": Measure("all host time asleep", "{:.1%}".format, lambda _, run: run.idle_time.saved_share),
}
"""The further figures, by their key in the JSON output. The headline states those that change clearly."""


class Change(NamedTuple):
    """One figure on both clusters, averaged over the runs."""

    before: float
    after: float
    noise: float
    """The largest difference that may be chance, or that is too small to matter."""

    @property
    def difference(self) -> float:
        return self.after - self.before

    @property
    def is_clear(self) -> bool:
        return abs(self.difference) > self.noise


class GroupChange(NamedTuple):
    """The mean wait and the mean time to finish of one user, account, partition or job size."""

    kind: str
    name: str
    jobs: int
    wait_s: Change
    finish_s: Change


class GroupLoss(NamedTuple):
    """The additional jobs of one user, account or partition that do not finish or are preempted."""

    kind: str
    name: str
    jobs: int
    unfinished: int
    preempted: int


class Replay(NamedTuple):
    """The results of one run on one cluster. Jobs are identified by their index in the unchanged history."""

    waits_s: Mapping[int, float]
    not_run: Mapping[int, str]
    preempted: Mapping[int, int]
    utilisation: float
    finishes_s: Mapping[int, float]
    """The time from each job's submission to its end."""
    measures: Mapping[str, float]
    lost: Mapping[int, str]
    """The jobs of `not_run`, and those that finish only after their time limits."""

    @property
    def rejections(self) -> int:
        return sum(reason != NOT_REQUEUED for reason in self.not_run.values())


class ClusterComparison(NamedTuple):
    """The effect of a change. Waits cover only the jobs that run on both clusters."""

    workload: Workload
    engine: Engine
    runs: int
    delay_s: float
    figures: Mapping[str, Change]
    groups: Sequence[GroupChange]
    """All groups, starting with the one that gains most."""
    before: Replay
    """The first cluster's replay of the unchanged history."""
    after: Replay
    validation: Validation
    losses: Sequence[GroupLoss] = ()
    """The groups that lose jobs, starting with the largest loss. A shorter wait does not make them winners."""
    not_simulated: Sequence[str] = ()
    """The parts of the change that the replays lack."""
    change: str = "the change"
    """The name of the change."""
    assumptions: Sequence[str] = ()
    """The assumptions that could reverse the result, as clauses."""
    sleeps: bool = False
    """Whether hosts may sleep on either side."""

    @property
    def changes_run_times(self) -> bool:
        """Whether jobs run for a different time after the change, so that their waits alone would mislead."""
        wait = self.figures["mean_wait_s"]
        return abs(self.figures["mean_finish_s"].difference - wait.difference) >= RUN_TIME_CHANGE_MIN_S

    @property
    def lost(self) -> LostWork:
        return lost_work(self.workload, self.before.lost, self.after.lost)

    @property
    def newly_killed(self) -> dict[int, str]:
        """The jobs that start, but are now interrupted and not requeued."""
        return {job: reason for job, reason in self.newly_unfinished.items() if reason == NOT_REQUEUED}

    @property
    def newly_rejected(self) -> dict[int, str]:
        return {job: reason for job, reason in self.newly_unfinished.items() if reason != NOT_REQUEUED}

    @property
    def newly_unfinished(self) -> dict[int, str]:
        return {job: reason for job, reason in self.after.not_run.items() if job not in self.before.not_run}

    @property
    def newly_accepted(self) -> dict[int, str]:
        return {job: reason for job, reason in self.before.not_run.items() if job not in self.after.not_run}

    @property
    def rejected_by_both(self) -> Counter[str]:
        return Counter(reason for job, reason in self.before.not_run.items() if job in self.after.not_run)


def on_common_engine(scenarios: Sequence[Scenario], engine: Engine | None = None) -> list[Scenario]:
    """Return the scenarios on one engine, which by default is the fastest that honours all of them."""
    if engine is None:
        is_long = len(scenarios[0].source.workload) >= FAST_JOBS_MIN
        permitted = (FAST_QUEUE, FOFOCA_QUEUE) if is_long else (FOFOCA_QUEUE, AGENT_SIMULATION)
        engine = fastest_engine(permitted, {feature for scenario in scenarios for feature in scenario.rule_features})
    fast = JobCache() if engine is FAST_QUEUE else None
    homes = ManyHomesConfig(homes=1, home_first=1) if engine is AGENT_SIMULATION else None
    return [scenario._replace(fast=fast, homes=homes, drops_jobs=True) for scenario in scenarios]


def compare_clusters(
    before: Scenario,
    after: Scenario,
    runs: int = RUNS,
    processes: int = 0,
    progress: Callable[[int, int], None] = lambda _replay, _jobs: None,
    physical_cores: Sequence[int] = (0, 0),
) -> ClusterComparison:
    """Compare two scenarios from `on_common_engine` in at least two runs. The results cover the jobs of `before`.

    The worker processes call `progress` with the number of their replay and its submitted jobs. Utilisation refers to
    each side's `physical_cores`, or if that is 0, to the scenario's cores, which depend on overcommit and services.
    """
    work = before.source.workload
    mean_gap_s = (work.submit_s[-1] - work.submit_s[0]) / len(work)
    shortest_s, longest_s = DELAY_RANGE_S
    delay_s = min(longest_s, max(shortest_s, mean_gap_s))

    def play(number: int) -> Replay:
        run, side = divmod(number, 2)
        scenario = (before, after)[side]
        jobs = scenario.source.workload
        submit_s = delayed_arrivals(jobs, delay_s, seed=run) if run else jobs.submit_s
        replay = replay_at(scenario, submit_s, partial(progress, number), _originals(work, jobs))
        if not physical_cores[side]:
            return replay
        return replay._replace(utilisation=replay.utilisation * scenario.processors / physical_cores[side])

    replays = parallel_map(play, range(2 * runs), processes)
    pairs = list(zip(replays[::2], replays[1::2], strict=True))
    first_waits_s = replays[0].waits_s
    starts_s = [at_s + first_waits_s[job] if job in first_waits_s else None for job, at_s in enumerate(work.submit_s)]
    return ClusterComparison(
        workload=work,
        engine=before.engine,
        runs=runs,
        delay_s=delay_s,
        figures=_figures(range(len(work)), pairs),
        groups=_groups(work, pairs),
        before=replays[0],
        after=replays[1],
        validation=compare_waits(work, starts_s),
        losses=_losses(work, pairs),
        sleeps=(before.sleeps or after.sleeps) and before.engine is FOFOCA_QUEUE,
        assumptions=list(dict.fromkeys(filter(None, (side.overcommit_assumption for side in (before, after))))),
    )


def overcommit_caveats(after: Scenario, past: Schedule, future: Schedule) -> list[str]:
    """If `after` overcommits or slows jobs, describe the costs that the waits in its replay `future` do not show."""
    if not ((after.overcommits or after.slows_jobs) and len(after.source.workload)):
        return []
    costs = describe_costs(costs_of(past), costs_of(future))
    assumption = after.overcommit_assumption
    return [costs, f"This assumes that {assumption}."] if assumption else [costs]


def _originals(work: Workload, grown: Workload) -> Mapping[int, int]:
    """Map the indexes of the jobs in `grown` to those in `work`, without the copies that growth has added."""
    unmatched = defaultdict(list)
    for job in reversed(range(len(work))):
        unmatched[work.ids[job], work.submit_s[job]].append(job)
    keys = zip(grown.ids, grown.submit_s, strict=True)
    return {job: unmatched[key].pop() for job, key in enumerate(keys) if unmatched[key]}


def delayed_arrivals(work: Workload, delay_s: float, seed: int) -> list[float]:
    """Return each job's submission time after a random delay. The jobs of one user keep their order."""
    generator = random.Random(f"arrivals {seed}")
    latest_s: dict[int, float] = {}
    arrivals_s = []
    for job, submit_s in enumerate(work.submit_s):
        user = work.users[job]
        if work.details and work.details[job].carried:  # It was there before the history began.
            latest_s[user] = submit_s
        elif user not in latest_s or latest_s[user] < submit_s:  # A burst moves as a whole.
            latest_s[user] = submit_s + generator.uniform(0, delay_s)
        arrivals_s.append(latest_s[user])
    return arrivals_s


def replay_at(
    scenario: Scenario,
    submit_s: Sequence[float],
    progress: Callable[[int], None],
    originals: Mapping[int, int] | None = None,
) -> Replay:
    """Replay a scenario with the given submission times. `originals` selects and numbers the jobs of the result."""
    order = sorted(range(len(submit_s)), key=submit_s.__getitem__)
    work = scenario.source.workload.select(order)
    work.submit_s = sorted(submit_s)
    schedule = scenario.with_workload(work).replay(lambda submitted, _now_s: progress(submitted))
    progress(len(work))
    waits_s = {}
    finishes_s = {}
    not_run = {}
    preempted = {}
    lost = {}
    reasons = lost_jobs(schedule)
    for index, start_s in enumerate(schedule.starts_s):
        job = order[index] if originals is None else originals.get(order[index])
        if job is None:
            continue
        if index in reasons:
            lost[job] = reasons[index]
        if start_s is None:
            not_run[job] = reasons[index]
        else:
            waits_s[job] = start_s - work.submit_s[index]
            finishes_s[job] = waits_s[job] + schedule.workload.run_s[index]
        if index in schedule.preempted:
            preempted[job] = schedule.preempted[index]
    measures = {name: measure.of(scenario, schedule) for name, measure in MEASURES.items()}
    return Replay(waits_s, not_run, preempted, _utilisation(schedule), finishes_s, measures, lost)


def _utilisation(schedule: Schedule) -> float:
    """Return the busy fraction of the cores until the last submission. One long job would dominate the makespan."""
    work = schedule.workload
    last_s = work.submit_s[-1]
    capacity_core_s = schedule.processors * (last_s - work.submit_s[0])
    busy_core_s = 0.0
    for job, start_s in enumerate(schedule.starts_s):
        if start_s is not None and start_s < last_s:
            cores = work.details_of(job).cpu_milli / 1000 or work.needs[job]
            busy_core_s += cores * min(work.run_s[job], last_s - start_s)
    return busy_core_s / capacity_core_s if capacity_core_s else summarise(schedule).utilisation


def common_waits(jobs: Iterable[int], before: Replay, after: Replay) -> tuple[list[float], list[float]]:
    """Return the sorted waits on each cluster of those jobs that run on both."""
    common = [job for job in jobs if job in before.waits_s and job in after.waits_s]
    return sorted(before.waits_s[job] for job in common), sorted(after.waits_s[job] for job in common)


def _common_finishes(jobs: Iterable[int], before: Replay, after: Replay) -> tuple[list[float], list[float]]:
    common = [job for job in jobs if job in before.waits_s and job in after.waits_s]
    return [before.finishes_s[job] for job in common], [after.finishes_s[job] for job in common]


def _figures(jobs: range, pairs: Sequence[tuple[Replay, Replay]]) -> dict[str, Change]:
    waits = [common_waits(jobs, *pair) for pair in pairs]
    utilisations = [(before.utilisation, after.utilisation) for before, after in pairs]
    return {
        "mean_wait_s": _wait_change(waits, mean),
        "mean_finish_s": _wait_change([_common_finishes(jobs, *pair) for pair in pairs], mean),
        "p50_wait_s": _wait_change(waits, lambda waits_s: percentile(waits_s, 50)),
        "p95_wait_s": _wait_change(waits, lambda waits_s: percentile(waits_s, 95)),
        "utilisation": _change(utilisations, NOTABLE_UTILISATION),
        "jobs_rejected": _change([(before.rejections, after.rejections) for before, after in pairs]),
        "jobs_preempted": _change([(len(before.preempted), len(after.preempted)) for before, after in pairs]),
        **{name: _change([(old.measures[name], new.measures[name]) for old, new in pairs]) for name in MEASURES},
    }


def jobs_by_group(work: Workload) -> dict[tuple[str, str], list[int]]:
    """Return the jobs of each user, account, partition and size, by (kind, name)."""
    members = defaultdict(list)
    for job in range(len(work)):
        details = work.details_of(job)
        for kind in OWNER_KINDS:
            members[kind, getattr(details, kind)].append(job)
        members["size", _size_class(work.needs[job])].append(job)
    return {(kind, name): jobs for (kind, name), jobs in members.items() if name}


def _size_class(cores: int) -> str:
    """Return "1 core", "2-4 cores", "5-16 cores" and so on."""
    largest = 1
    while largest < cores:
        largest *= 4
    return "1 core" if largest == 1 else f"{largest // 4 + 1}-{largest} cores"


def _groups(work: Workload, pairs: Sequence[tuple[Replay, Replay]]) -> list[GroupChange]:
    groups = []
    for (kind, name), jobs in jobs_by_group(work).items():
        waits = [common_waits(jobs, *pair) for pair in pairs]
        counts = [len(before_s) for before_s, _ in waits]
        if all(counts):
            finish_s = _wait_change([_common_finishes(jobs, *pair) for pair in pairs], mean, _STUDENT_99)
            groups.append(GroupChange(kind, name, counts[0], _wait_change(waits, mean, _STUDENT_99), finish_s))
    return sorted(groups, key=lambda group: group.finish_s.difference)


def _losses(work: Workload, pairs: Sequence[tuple[Replay, Replay]]) -> list[GroupLoss]:
    losses = []
    for (kind, name), jobs in jobs_by_group(work).items():
        unfinished = _increase(jobs, [(before.lost, after.lost) for before, after in pairs])
        preempted = _increase(jobs, [(before.preempted, after.preempted) for before, after in pairs])
        if unfinished or preempted:
            losses.append(GroupLoss(kind, name, len(jobs), unfinished, preempted))
    return sorted(losses, key=lambda loss: (-loss.unfinished, -loss.preempted))


def _increase(jobs: Sequence[int], affected: Sequence[tuple[Container[int], Container[int]]]) -> int:
    """Return how many more of the jobs are affected after the change on average, or 0 if that may be chance."""
    counts = [(sum(job in before for job in jobs), sum(job in after for job in jobs)) for before, after in affected]
    change = _change(counts)
    if change.before and not change.is_clear:
        return 0
    return max(0, ceil(change.difference))


def _wait_change(
    waits: Sequence[tuple[list[float], list[float]]],
    measure: Callable[[list[float]], float],
    quantiles: Mapping[int, float] = _STUDENT_95,
) -> Change:
    samples = [(measure(before_s), measure(after_s)) for before_s, after_s in waits]
    return _change(samples, max(NOTABLE_S, NOTABLE * fmean(before_s for before_s, _ in samples)), quantiles)


def _change(
    samples: Sequence[tuple[float, float]], notable: float = 0.0, quantiles: Mapping[int, float] = _STUDENT_95
) -> Change:
    """Summarize the (before, after) values of all runs."""
    quantile = quantiles[max(count for count in quantiles if count <= len(samples))]
    noise = quantile * stdev(after - before for before, after in samples) * sqrt(1 + 1 / len(samples))
    befores, afters = zip(*samples, strict=True)
    return Change(fmean(befores), fmean(afters), max(noise, notable))
