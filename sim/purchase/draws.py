"""Replay one draw of the future jobs, and measure its waits in each period."""

from collections.abc import Callable, Hashable, Mapping, Sequence
from copy import copy
from functools import cached_property
from itertools import chain, pairwise
from typing import NamedTuple

from sim.planning.loads import covered_s
from sim.planning.scenario import Scenario
from sim.purchase.calibration import WaitModel
from sim.purchase.downtime import Uptime
from sim.purchase.hidden_rules import HiddenRules
from sim.purchase.periods import Periods, split
from sim.purchase.request import WaitTarget
from sim.replay.jobs import AGENTS
from sim.replay.workload import DAY_S, Workload
from sim.results.measures import mean

ROUNDING_S = 1e-6
WARM_UP_S = 2 * DAY_S
BACKLOG_MAX = 0.1
"""The share of a history's core time that may still be waiting at its end."""


class Measured(NamedTuple):
    """The waits of one schedule."""

    rows_s: Sequence[Sequence[float]]
    """The value of each metric. The first row is the history as a whole, and the others are its periods."""
    mean_wait_s: float
    falls_behind: bool
    """Whether the waits rise throughout, and leave a large backlog. Limits or poor packing can do so at any load."""
    unrunnable: int = 0
    means_s: Sequence[float] = ()
    """The mean wait of the jobs to which each metric applies."""

    def represented(self, periods: Periods) -> Measured:
        """Return the waits with the row of each period replaced by that of its representative."""
        whole_s, *periods_s = self.rows_s
        return self._replace(rows_s=[whole_s, *(periods_s[part] for part in periods.representatives)])


def can_replay(scenario: Scenario) -> bool:
    """Return whether there are jobs and nodes. A pool of processors must also hold the largest job."""
    work = scenario.source.workload
    return bool(len(work)) and scenario.processors >= (1 if scenario.policy == AGENTS else max(work.needs))


def size_of(work: Workload, job: int) -> Hashable:
    """Return the properties of a job that decide on which nodes it can run."""
    details = work.details_of(job)
    return work.needs[job], details.partition, details.nodes, details.memory_mib, details.gpu_amount, details.gpu_model


def _sampled_jobs(work: Workload, periods: Periods) -> list[int]:
    """Return the jobs of the representative periods, and the earlier jobs that can still be running in them.

    One job of every size is included, because a purchase must be able to run all of them.
    """
    last_job_by_size = {size_of(work, job): job for job in range(len(work))}
    jobs = set(last_job_by_size.values())
    parts = split(work, periods.edges_s)
    for part in set(periods.representatives):
        begin_s = periods.edges_s[part] - WARM_UP_S
        jobs.update(job for job in range(parts[part].stop) if work.submit_s[job] + work.run_s[job] >= begin_s)
    return sorted(jobs)


class Draw:
    """A workload under a site's hidden rules. All purchases replay the same draws, so their results are paired."""

    def __init__(self, work: Workload, rules: HiddenRules, metrics: Sequence[WaitTarget], periods: Periods) -> None:
        self._ready_s = rules.ready_times_s(work)
        if periods.representatives:
            sampled = _sampled_jobs(work, periods)
            self._ready_s = [self._ready_s[job] for job in sampled]
            work = work.select(sampled)
        self.work = work
        self._metrics = metrics
        self._uptime = Uptime(rules.downtime)
        self._order = sorted(range(len(work)), key=self._ready_s.__getitem__)
        self._queued = work.select(self._order)
        self._queued.submit_s = [self._uptime.from_real(self._ready_s[job]) for job in self._order]
        self._span_s = covered_s(work)
        self._rows: list[list[list[int]]] = []
        """The jobs of each metric, first for the whole history and then for each period."""
        for jobs in (range(len(work)), *split(work, periods.edges_s)):
            self._rows.append([[job for job in jobs if metric.applies(work, job)] for metric in metrics])
        if periods.representatives:
            rows = [self._rows[1 + part] for part in periods.representatives]
            whole = [list(chain(*column)) for column in zip(*rows, strict=True)]
            self._rows = [whole, *rows]

    def shortened(self, shares: Mapping[Hashable, float]) -> Draw:
        """Return a draw in which the jobs of some sizes run for only a share of their time."""
        draw = copy(self)
        work = draw._queued = copy(self._queued)
        work.run_s = [run_s * shares.get(size_of(work, job), 1.0) for job, run_s in enumerate(work.run_s)]
        return draw

    def without_backlog(self, is_relieved: Callable[[str], bool]) -> Draw:
        """Return a draw in which the initial backlog of some partitions takes almost no time and is not measured."""
        draw = copy(self)
        cleared = {job for job, details in enumerate(self.work.details) if details.backlog}
        cleared = {job for job in cleared if is_relieved(self.work.details[job].partition)}
        if cleared:
            work = draw._queued = copy(self._queued)
            work.run_s = [1 if job in cleared else run_s for job, run_s in zip(self._order, work.run_s, strict=True)]
            draw._rows = [[[job for job in jobs if job not in cleared] for jobs in row] for row in self._rows]
        return draw

    @cached_property
    def floor(self) -> Measured:
        """The waits that the hidden rules cause on a cluster of unlimited size."""
        return self.measure([ready_s - at_s for ready_s, at_s in zip(self._ready_s, self.work.submit_s, strict=True)])

    def replay(self, scenario: Scenario, model: WaitModel) -> list[float | None]:
        """Return each job's wait on the scenario's cluster, or None if the job cannot run."""
        scenario = scenario.with_workload(self._queued)
        if not can_replay(scenario):
            return [None] * len(self.work)
        return self.waits_of(model.starts(scenario))

    def waits_of(self, starts_s: Sequence[float | None]) -> list[float | None]:
        """Convert the start times of a replay, which are in the order of the queue."""
        waits_s: list[float | None] = [None] * len(self.work)
        to_real = self._uptime.to_real
        for job, start_s in zip(self._order, starts_s, strict=True):
            if start_s is not None:
                wait_s = to_real(start_s) - self.work.submit_s[job]
                waits_s[job] = wait_s if wait_s > ROUNDING_S else 0.0
        return waits_s

    def measure(self, waits_s: Sequence[float | None]) -> Measured:
        rows_s = []
        for row in self._rows:
            jobs_by_metric = zip(self._metrics, row, strict=True)
            rows_s.append([metric.statistic(_known(waits_s, jobs)) for metric, jobs in jobs_by_metric])
        whole_history = self._rows[0]
        groups = zip(self._metrics, whole_history, strict=True)
        falls_behind = any(self._falls_behind(waits_s, jobs) for metric, jobs in groups if not metric.is_minor)
        means_s = [mean(_known(waits_s, jobs)) for jobs in whole_history]
        return Measured(rows_s, mean(_known(waits_s, range(len(waits_s)))), falls_behind, means_s=means_s)

    def _falls_behind(self, waits_s: Sequence[float | None], jobs: Sequence[int]) -> bool:
        if self._span_s < DAY_S:
            return False
        cuts = [len(jobs) * quarter // 4 for quarter in range(5)]
        means_s = [mean(_known(waits_s, jobs[begin:end])) for begin, end in pairwise(cuts)]
        if means_s != sorted(means_s) or means_s[-1] <= 2 * means_s[0]:
            return False
        work = self.work
        end_s = work.submit_s[0] + self._span_s
        total = backlog = 0.0
        for job in jobs:
            core_s = work.needs[job] * work.run_s[job]
            total += core_s
            if work.submit_s[job] + (waits_s[job] or 0.0) > end_s:
                backlog += core_s
        return backlog > BACKLOG_MAX * total


def _known(waits_s: Sequence[float | None], jobs: Sequence[int]) -> list[float]:
    return [wait_s for job in jobs if (wait_s := waits_s[job]) is not None]
