"""Replay one history on two clusters, and determine which differences exceed the noise of the queue.

A small shift of one arrival can change all later starts. Both clusters therefore replay several variants of the history
with slightly delayed arrivals. A difference is clear if one more variant would show it in the same direction with high
probability. The real cluster is such a variant, so the bound is a prediction interval, which more runs do not remove.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import product
from math import ceil, sqrt
from statistics import fmean, stdev
from typing import NamedTuple

from sim.agents.many_homes import ManyHomesConfig
from sim.planning.loads import CPU, GPUS, MEMORY, RESOURCES
from sim.planning.scenario import Scenario
from sim.planning.sweep import parallel_map
from sim.replay.contention import changes_ratios
from sim.replay.engines import AGENT_SIMULATION, FAST_QUEUE, FOFOCA_QUEUE, PLANNER, Engine, fastest_engine
from sim.replay.fast_queue import JobCache
from sim.replay.job_resolver import NOT_REQUEUED
from sim.replay.jobs import Schedule, StartTimes, rare_garbage_collection
from sim.replay.outages import downtime_s
from sim.replay.sleeping import IdleTime
from sim.replay.workload import Workload
from sim.results.groups import Group, groups_of
from sim.results.lost_work import LostWork, lost_jobs, lost_work, work_share
from sim.results.measures import Costs, costs_of, mean, outcomes, percentile
from sim.results.validation import Validation, compare_waits, validate
from sim.results.waits import NOTABLE, NOTABLE_S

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

Members = dict[tuple[str, str], list[int]]


class Measure(NamedTuple):
    """A figure of a whole replay. A comparison shows it unless it is 0 on both sides."""

    label: str
    format: Callable[[float], str]
    of: Callable[[Replay], float]
    notable: float = 0.0


def _utilisation_of(label: str, resource: str) -> Measure:
    return Measure(label, "{:.1%}".format, lambda run: run.utilisation[resource], NOTABLE_UTILISATION)


HARMS: dict[str, Measure] = {
    "lost_core_hours": Measure("lost work", "{:,.1f} core hours".format, lambda run: run.costs.lost_core_s / 3600),
    "evictions": Measure("number of evictions", "{:,.0f}".format, lambda run: run.costs.evictions),
    "overruns": Measure("number of jobs slowed past their limit", "{:,.0f}".format, lambda run: run.costs.overruns),
}
"""The headline states those of these figures that change clearly."""
MEASURES: dict[str, Measure] = {
    **HARMS,
    "memory_utilisation": _utilisation_of("memory allocated", MEMORY),
    "gpu_utilisation": _utilisation_of("GPUs allocated", GPUS),
    "host_hours_saved": Measure("host time saved", "{:,.0f} h".format, lambda run: run.idle_time.asleep_s / 3600),
    "idle_time_asleep": Measure("idle time asleep", "{:.1%}".format, lambda run: run.idle_time.asleep_share),
    "host_time_asleep": Measure("all host time asleep", "{:.1%}".format, lambda run: run.idle_time.saved_share),
}
"""The further figures, by their key in the JSON output."""


class Change(NamedTuple):
    """One figure on both clusters, averaged over the runs."""

    before: float
    after: float
    noise: float
    """The largest difference that may be chance, or that is too small to matter."""
    needs_runs: bool = False
    """Whether the difference is within the noise only because there are fewer runs than by default."""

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
    utilisation: Mapping[str, float]
    """The requested share of each resource."""
    finishes_s: Mapping[int, float]
    """The time from each job's submission to its end."""
    costs: Costs
    idle_time: IdleTime
    lost: Mapping[int, str]
    """The jobs of `not_run`, and those that finish only after their time limits."""
    added_waits_s: Sequence[float | None]
    """The waits of the jobs that the history lacks, with None for a job that does not run."""
    added_lost: Mapping[int, str]
    """The jobs of a second history that do not run, by their index in the scenario. Growth only copies known jobs."""
    evicted: Mapping[int, int] = {}

    @property
    def mean_wait_s(self) -> float:
        return mean(list(self.waits_s.values()))

    @property
    def mean_wait_of_all_s(self) -> float:
        return mean([*self.waits_s.values(), *(wait_s for wait_s in self.added_waits_s if wait_s is not None)])

    @property
    def rejections(self) -> int:
        return sum(reason != NOT_REQUEUED for reason in (*self.not_run.values(), *self.added_lost.values()))


@dataclass(frozen=True)
class ClusterComparison:
    """The effect of a change. Waits cover only the recorded jobs that run on both clusters."""

    past: Scenario
    future: Scenario
    pairs: Sequence[tuple[Replay, Replay]]
    """The replays of each run. The first run has the recorded arrival times."""
    validation: Validation
    not_simulated: Sequence[str] = ()
    """The parts of the change that the replays lack."""
    change: str = "the change"
    """The name of the change."""
    node_hour_price: float = 0.0
    """The cost of keeping one node on for an hour, or 0 if it is unknown."""
    new_nodes: Sequence[tuple[float, float]] = ()
    """The price and the yearly running cost of each added node of --node-type."""

    @property
    def workload(self) -> Workload:
        return self.past.source.workload

    @property
    def engine(self) -> Engine:
        return self.past.engine

    @property
    def before(self) -> Replay:
        return self.pairs[0][0]

    @property
    def after(self) -> Replay:
        return self.pairs[0][1]

    @property
    def period_s(self) -> float:
        return self.workload.submit_s[-1] - self.workload.submit_s[0]

    @cached_property
    def figures(self) -> dict[str, Change]:
        figures = _waits(range(len(self.workload)), self.pairs) | _figures(self.pairs)
        if self.after.added_waits_s:
            means_s = [(old.mean_wait_of_all_s, new.mean_wait_of_all_s) for old, new in self.pairs]
            figures["mean_wait_of_all_s"] = _wait_change(means_s)
        if self.node_hour_price:
            costs = [(self._cost(self.past, old), self._cost(self.future, new)) for old, new in self.pairs]
            figures["running_cost"] = _change(costs)
        return figures

    def _cost(self, scenario: Scenario, replay: Replay) -> float:
        assert scenario.cluster is not None
        down_s = downtime_s(scenario.outages, self.workload.submit_s[0], self.workload.submit_s[-1])
        awake_s = scenario.cluster.node_count * self.period_s - sum(down_s.values()) - replay.idle_time.asleep_s
        return self.node_hour_price * awake_s / 3600

    @cached_property
    def _members(self) -> Members:
        return jobs_by_group(self.workload)

    @cached_property
    def groups(self) -> list[GroupChange]:
        """All groups, starting with the one that gains most."""
        return _groups(self._members, self.pairs)

    @cached_property
    def partitions(self) -> dict[Group, dict[str, Change]]:
        """The waits of each partition, by the GPU model that its jobs request."""
        return {group: _waits(jobs, self.pairs) for group, jobs in groups_of(self.workload, with_minor=True).items()}

    @cached_property
    def losses(self) -> list[GroupLoss]:
        """The groups that lose jobs, starting with the largest loss. A shorter wait does not make them winners."""
        return _losses(self._members, self.pairs)

    @cached_property
    def pessimistic(self) -> ClusterComparison | None:
        """The comparison with the worst usage that the history allows, if the change overcommits or shares GPUs.

        The first access replays the history.
        """
        has_new_ratios = changes_ratios(self.past.config, self.future.config) and self.future.overcommits
        if not (has_new_ratios or self.future.shares_gpus):
            return None
        past, future = (side._replace(is_pessimistic=True) for side in (self.past, self.future))
        before = replay_of(past, past.replay(), self.workload) if past.has_contention else self.before
        after = replay_of(future, future.replay(), self.workload)
        return ClusterComparison(past, future, [(before, after)], self.validation)

    @property
    def changes_run_times(self) -> bool:
        """Whether jobs run for a different time after the change, so that their waits alone would mislead."""
        wait = self.figures["mean_wait_s"]
        return abs(self.figures["mean_finish_s"].difference - wait.difference) >= RUN_TIME_CHANGE_MIN_S

    def relative_to(self, base: ClusterComparison) -> ClusterComparison:
        """Return the comparison with the future of `base` instead of the past, but with the same validation."""
        pairs = [(before, after) for (_, before), (_, after) in zip(base.pairs, self.pairs, strict=True)]
        return replace(self, past=base.future.with_workload(self.workload), pairs=pairs)

    def figure_of(self, group: GroupChange) -> Change:
        """Return the figure by which a group gains or loses."""
        return group.finish_s if self.changes_run_times else group.wait_s

    @cached_property
    def lost(self) -> LostWork:
        if self.after.added_lost:
            return self._lost_with_added_jobs()
        replayed = [*self.after.waits_s, *self.after.not_run]  # A decline or a sample omits some jobs.
        lost = lost_work(self.workload, replayed, self.before.lost, self.after.lost)
        if not (self.newly_rejected and self.future.engine is not PLANNER):
            return lost
        resolver = self.future.resolver()
        work = self.future.source.workload
        originals = _originals(self.workload, work)
        avoidable = []
        for job, original in enumerate(originals):
            if original is not None and original in self.after.not_run and original not in self.before.lost:
                as_requested, as_needed = (
                    resolver.resolve(0.0, work.needs[job], limit_s, work.details_of(job))
                    for limit_s in (work.estimate_s[job], work.run_s[job])
                )
                if isinstance(as_requested, str) and not isinstance(as_needed, str):
                    avoidable.append(original)
        return lost._replace(long_request_share=work_share(self.workload, avoidable, replayed))

    def _lost_with_added_jobs(self) -> LostWork:
        work = self.future.source.workload
        originals = list(enumerate(_originals(self.workload, work)))
        before = {job for job, original in originals if original in self.before.lost}
        after = {job: self.after.lost[old] for job, old in originals if old is not None and old in self.after.lost}
        lost = lost_work(work, range(len(work)), before, {**after, **self.after.added_lost})
        # A small group that mostly cannot run is a failure even on a large cluster.
        loses_most = 2 * len(self.after.added_lost) > len(self.after.added_waits_s)
        return lost._replace(is_material=lost.is_material or loses_most)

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
        permitted: Sequence[Engine] = (FAST_QUEUE, FOFOCA_QUEUE) if is_long else (FOFOCA_QUEUE, AGENT_SIMULATION)
        if any(changes_ratios(scenarios[0].config, scenario.config) for scenario in scenarios):
            permitted = (FOFOCA_QUEUE,)
        engine = fastest_engine(permitted, {feature for scenario in scenarios for feature in scenario.rule_features})
    fast = JobCache() if engine is FAST_QUEUE else None
    homes = ManyHomesConfig(homes=1, home_first=1) if engine is AGENT_SIMULATION else None
    return [scenario._replace(fast=fast, homes=homes, drops_jobs=True) for scenario in scenarios]


@rare_garbage_collection()
def compare_clusters(
    scenarios: Sequence[Scenario],
    runs: int = RUNS,
    progress: Callable[[int, int], None] = lambda _replay, _jobs: None,
    physical_cores: Sequence[int] = (),
) -> list[ClusterComparison]:
    """Compare each further scenario from `on_common_engine` with the first, whose jobs the results cover.

    The worker processes call `progress` with the number of their replay and its submitted jobs. The allocated share
    refers to each scenario's `physical_cores`, or else to its own cores, which depend on overcommit and services.
    """
    past, *futures = scenarios
    work = past.source.workload
    firsts = [scenarios.index(scenario) for scenario in scenarios]  # Equal scenarios are replayed once.
    tasks = list(product(dict.fromkeys(firsts), range(runs)))

    def play(number: int) -> Replay:
        side, run = tasks[number]
        scenario = scenarios[side]
        jobs = scenario.source.workload
        submit_s = delayed_arrivals(jobs, longest_delay_s(work), seed=run) if run else jobs.submit_s
        replay = replay_at(scenario, submit_s, partial(progress, number), work)
        if not physical_cores:
            return replay
        cores = replay.utilisation[CPU] * scenario.processors / physical_cores[side]
        return replay._replace(utilisation={**replay.utilisation, CPU: cores})

    last = scenarios[-1]
    if last.uses_fast_queue:  # The workers and the verdict inherit the cache, so each job is resolved only once.
        last.resolver().refusals(last.source.workload)
    replays = dict(zip(tasks, parallel_map(play, range(len(tasks))), strict=True))
    waits_s = replays[0, 0].waits_s
    starts_s = [at_s + waits_s[job] if job in waits_s else None for job, at_s in enumerate(work.submit_s)]
    validation = compare_waits(work, starts_s)
    return [
        ClusterComparison(past, future, [(replays[0, run], replays[side, run]) for run in range(runs)], validation)
        for future, side in zip(futures, firsts[1:], strict=True)
    ]


def compare_once(
    past: Scenario, future: Scenario, before: Schedule | None = None, after: Schedule | None = None
) -> ClusterComparison:
    """Compare one run with the recorded arrival times. Pass the schedules that have already been replayed."""
    work = past.source.workload
    before = before or past.replay()
    pair = replay_of(past, before, work), replay_of(future, after or future.replay(), work)
    return ClusterComparison(past, future, [pair], validate(before, past.source.left_out))


def _originals(work: Workload, changed: Workload) -> Sequence[int | None]:
    """Return the index in `work` of each job in `changed`, or None for a job that growth or another history added."""
    if changed is work:
        return range(len(work))
    unmatched = defaultdict(list)
    for job in reversed(range(len(work))):
        unmatched[work.ids[job], work.submit_s[job]].append(job)
    keys = zip(changed.ids, changed.submit_s, strict=True)
    return [unmatched[key].pop() if unmatched[key] else None for key in keys]


def longest_delay_s(work: Workload) -> float:
    mean_gap_s = (work.submit_s[-1] - work.submit_s[0]) / len(work)
    shortest_s, longest_s = DELAY_RANGE_S
    return min(longest_s, max(shortest_s, mean_gap_s))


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
    scenario: Scenario, submit_s: Sequence[float], progress: Callable[[int], None], history: Workload | None = None
) -> Replay:
    """Replay a scenario with the given submission times. `history` selects and numbers the jobs of the result."""
    order = sorted(range(len(submit_s)), key=submit_s.__getitem__)
    work = scenario.source.workload.select(order)
    work.submit_s = sorted(submit_s)
    schedule = scenario.with_workload(work).replay(lambda submitted, _now_s: progress(submitted))
    progress(len(work))
    return replay_of(scenario, schedule, history or scenario.source.workload, order)


def replay_of(scenario: Scenario, schedule: Schedule, history: Workload, order: Sequence[int] = ()) -> Replay:
    """Collect the results of a schedule. `order` has the scenario's index of each job, if the order has changed."""
    originals = _originals(history, scenario.source.workload)
    work = schedule.workload
    waits_s = {}
    finishes_s = {}
    not_run = {}
    preempted = {}
    lost = {}
    added_waits_s = []
    added_lost = {}
    last_id = max(history.ids, default=0)
    reasons = lost_jobs(schedule)
    preemptions = schedule.preempted
    for index, start_s in enumerate(schedule.starts_s):
        job = originals[order[index] if order else index]
        if job is None:
            added_waits_s.append(None if start_s is None else start_s - work.submit_s[index])
            if start_s is None and work.ids[index] > last_id:
                added_lost[order[index] if order else index] = reasons[index]
            continue
        if index in reasons:
            lost[job] = reasons[index]
        if start_s is None:
            not_run[job] = reasons[index]
        else:
            waits_s[job] = start_s - work.submit_s[index]
            finishes_s[job] = waits_s[job] + work.run_s[index]
        if index in preemptions:
            preempted[job] = preemptions[index]
    utilisation = _utilisation(scenario, schedule)
    costs = costs_of(schedule)
    idle = schedule.idle_time
    replay = Replay(waits_s, not_run, preempted, utilisation, finishes_s, costs, idle, lost, added_waits_s, added_lost)
    evictions = schedule.starts_s.evicted.items() if isinstance(schedule.starts_s, StartTimes) else ()
    evicted = ((originals[order[index] if order else index], count) for index, count in evictions)
    return replay._replace(evicted={job: count for job, count in evicted if job is not None})


def _utilisation(scenario: Scenario, schedule: Schedule) -> dict[str, float]:
    """Return the requested share of each resource until the last submission. One long job would dominate the makespan.

    If all jobs arrive at about the same time, the period lasts until the last job finishes.
    """
    work = schedule.workload
    last_s = work.submit_s[-1]
    if last_s - work.submit_s[0] <= max(DELAY_RANGE_S):
        last_s = max((outcome.end_s for outcome in outcomes(schedule)), default=last_s)
    core_s = mib_s = gpu_s = 0.0
    for job, start_s in enumerate(schedule.starts_s):
        if start_s is not None and start_s < last_s:
            details = work.details_of(job)
            busy_s = min(work.run_s[job], last_s - start_s)
            core_s += busy_s * (details.cpu_milli / 1000 or work.needs[job])
            mib_s += busy_s * details.memory_mib
            gpu_s += busy_s * details.gpu_amount
    hosts = scenario.hosts if scenario.cluster else []
    physical_mib = sum(host.memory_mib for host in hosts) * 1000 / scenario.config.memory_ratio_permille
    capacities = schedule.processors, physical_mib, sum(host.gpus for host in hosts)
    period_s = last_s - work.submit_s[0]
    amounts = zip(RESOURCES, (core_s, mib_s, gpu_s), capacities, strict=True)
    return {name: busy / (capacity * period_s) if capacity * period_s else 0.0 for name, busy, capacity in amounts}


def common_waits(jobs: Iterable[int], before: Replay, after: Replay) -> tuple[list[float], list[float]]:
    """Return the sorted waits on each cluster of those jobs that run on both."""
    common = [job for job in jobs if job in before.waits_s and job in after.waits_s]
    return sorted(before.waits_s[job] for job in common), sorted(after.waits_s[job] for job in common)


def _mean_changes(
    jobs: Sequence[int], pairs: Sequence[tuple[Replay, Replay]], quantiles: Mapping[int, float] = _STUDENT_95
) -> tuple[list[int], Change, Change]:
    """Return how many of the jobs run on both sides in each run, and their mean wait and mean time to finish."""
    counts = []
    waits_s = []
    finishes_s = []
    for before, after in pairs:
        common = list(filter(after.waits_s.__contains__, filter(before.waits_s.__contains__, jobs)))
        counts.append(len(common))
        waits_s.append((_mean_of(before.waits_s, common), _mean_of(after.waits_s, common)))
        finishes_s.append((_mean_of(before.finishes_s, common), _mean_of(after.finishes_s, common)))
    return counts, _wait_change(waits_s, quantiles), _wait_change(finishes_s, quantiles)


def _mean_of(times_s: Mapping[int, float], jobs: Sequence[int]) -> float:
    return mean(list(map(times_s.__getitem__, jobs)))


def _waits(jobs: Sequence[int], pairs: Sequence[tuple[Replay, Replay]]) -> dict[str, Change]:
    waits = [common_waits(jobs, *pair) for pair in pairs]
    _, wait_s, finish_s = _mean_changes(jobs, pairs)
    return {
        "mean_wait_s": wait_s,
        "mean_finish_s": finish_s,
        "p50_wait_s": _wait_change([(percentile(old_s, 50), percentile(new_s, 50)) for old_s, new_s in waits]),
        "p95_wait_s": _wait_change([(percentile(old_s, 95), percentile(new_s, 95)) for old_s, new_s in waits]),
    }


def _figures(pairs: Sequence[tuple[Replay, Replay]]) -> dict[str, Change]:
    utilisations = [(before.utilisation[CPU], after.utilisation[CPU]) for before, after in pairs]
    return {
        "utilisation": _change(utilisations, NOTABLE_UTILISATION),
        "jobs_rejected": _change([(before.rejections, after.rejections) for before, after in pairs]),
        "jobs_preempted": _change([(len(before.preempted), len(after.preempted)) for before, after in pairs]),
        **{
            name: _change([(kind.of(old), kind.of(new)) for old, new in pairs], kind.notable)
            for name, kind in MEASURES.items()
        },
    }


def jobs_by_group(work: Workload) -> Members:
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


def _groups(members: Members, pairs: Sequence[tuple[Replay, Replay]]) -> list[GroupChange]:
    groups = []
    for (kind, name), jobs in members.items():
        counts, wait_s, finish_s = _mean_changes(jobs, pairs, _STUDENT_99)
        if all(counts):
            groups.append(GroupChange(kind, name, counts[0], wait_s, finish_s))
    return sorted(groups, key=lambda group: group.finish_s.difference)


def _losses(members: Members, pairs: Sequence[tuple[Replay, Replay]]) -> list[GroupLoss]:
    losses = []
    for (kind, name), jobs in members.items():
        unfinished = _increase(set(jobs), [(before.lost, after.lost) for before, after in pairs])
        preempted = _increase(set(jobs), [(before.preempted, after.preempted) for before, after in pairs])
        if unfinished or preempted:
            losses.append(GroupLoss(kind, name, len(jobs), unfinished, preempted))
    return sorted(losses, key=lambda loss: (-loss.unfinished, -loss.preempted))


def _increase(jobs: set[int], affected: Sequence[tuple[Iterable[int], Iterable[int]]]) -> int:
    """Return how many more of the jobs are affected after the change on average, or 0 if that may be chance."""
    counts = [(len(jobs.intersection(before)), len(jobs.intersection(after))) for before, after in affected]
    change = _change(counts)
    if change.before and not change.is_clear:
        return 0
    return max(0, ceil(change.difference))


def _wait_change(samples: Sequence[tuple[float, float]], quantiles: Mapping[int, float] = _STUDENT_95) -> Change:
    return _change(samples, max(NOTABLE_S, NOTABLE * fmean(before_s for before_s, _ in samples)), quantiles)


def _change(
    samples: Sequence[tuple[float, float]], notable: float = 0.0, quantiles: Mapping[int, float] = _STUDENT_95
) -> Change:
    """Summarize the (before, after) values of all runs. A single run cannot show the noise."""
    before, after = map(fmean, zip(*samples, strict=True))
    if len(samples) == 1:
        return Change(before, after, notable)
    deviation = stdev(new - old for old, new in samples)
    noise, usual_noise = (
        max(notable, quantiles[max(count for count in quantiles if count <= runs)] * deviation * sqrt(1 + 1 / runs))
        for runs in (len(samples), RUNS)
    )
    return Change(before, after, noise, usual_noise < abs(after - before) <= noise)
