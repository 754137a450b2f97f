"""Report the quota usage of a replay's jobs to the queue, with the rules of `scheduler.home.quota_reporter`.

Running minutes and budgets change as time passes. A home node updates them for all jobs at regular intervals. To save
time, a replay does so only for the quotas that are full enough to block a job.
"""

from dataclasses import dataclass
from math import inf

from scheduler.home.meters import INTERVAL_S
from scheduler.home.quota_reporter import budget_draws, describe_exhausted, sum_draws, with_remaining_time
from scheduler.home.usage import DAY_S, UsageKey
from scheduler.model.messages import Draws, QuotaUsage
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.usage import UsageTotals
from scheduler.queue.quotas import QuotaTracker
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.licence_releases import LicenceReleases
from scheduler.settings.quotas import (
    MINUTES,
    has_budgets,
    limits_submissions,
    quota_limits,
    quota_setting,
    quota_usage,
    submission_demands,
    units_within,
)
from sim.replay.job_resolver import ResolvedJob, mean_member
from sim.replay.share_meter import usage_row

HOME = "home"
RECOUNTS_PER_HALF_LIFE = 200


@dataclass(slots=True)
class _Run:
    job: ResolvedJob
    start_s: float
    counted_until_s: float
    held: Draws


class QuotaMeter:
    """The quota usage of the unfinished jobs, and the spent part of each budget."""

    def __init__(self, policy: JobPolicy, quotas: QuotaTracker) -> None:
        self._settings = policy.settings
        self._wall = policy.wall
        self._quotas = quotas
        self._has_minutes = has_budgets(self._settings)
        self._limits_submissions = limits_submissions(self._settings)
        self._version = 0
        self._used: dict[str, Resources] = {}
        self._licences = LicenceReleases()
        self._runs: dict[int, _Run] = {}
        self._days: dict[UsageKey, UsageTotals] = {}
        self._spent: dict[str, Resources] = {}
        self._full_above: dict[tuple[str, str], int] = {}
        """For each quota and dimension in minutes, the usage above which its largest job so far does not fit."""
        self._refresh_s = 0.0
        self._recount_s = 0.0

    def seed(self, spent: Draws) -> None:
        """Add the parts of budgets that were spent before the replay. They do not decay."""
        self._draw(spent, sign=1)

    def admit(self, job: ResolvedJob) -> str:
        """Count a new job as unfinished, or return the limit that rejects it."""
        if self._limits_submissions:
            demands = submission_demands(self._settings, job.owner, job.spec)
            units, quota, dimension = units_within(self._settings, self._used, demands)
            if not units:
                return describe_exhausted(self._settings, quota, dimension)
        self.add(job)
        return ""

    def add(self, job: ResolvedJob) -> None:
        """Count an accepted job as unfinished."""
        if self._limits_submissions:
            self._draw(self._unfinished_usage(job), sign=1)
        if self._has_minutes:
            self._note_demands(job.draws)

    def finish(self, job: ResolvedJob) -> None:
        if self._limits_submissions:
            self._draw(self._unfinished_usage(job), sign=-1)

    def start(self, now_s: float, index: int, job: ResolvedJob) -> None:
        if job.held:
            self._runs[index] = _Run(job, start_s=now_s, counted_until_s=now_s, held=job.held)
            self._licences.add(index, job.held, now_s + (job.spec.time_limit_s or 0.0))
            self._draw(job.held, sign=1)

    def stop(self, now_s: float, index: int) -> None:
        run = self._runs.pop(index, None)
        if run is None:
            return
        self._licences.remove(index, run.held)
        if self._has_minutes:
            self._spend(now_s, run)
        self._draw(run.held, sign=-1)

    def refresh(self, now_s: float) -> None:
        """Update the full quotas for the time that has passed."""
        if not self._has_minutes or now_s < self._refresh_s:
            return
        self._refresh_s = now_s + INTERVAL_S
        full = self._full_quotas()
        if not full:
            return
        for run in self._runs.values():
            if any(name in full for name, _ in run.held):
                self._spend(now_s, run)
                spec = with_remaining_time(run.job.spec, now_s - run.start_s)
                held = quota_usage(self._settings, run.job.owner, spec, running=run.job.nodes, unfinished=0)
                self._draw(held, sign=1)
                self._draw(run.held, sign=-1)
                run.held = held
        if now_s >= self._recount_s:
            self._recount_budgets(now_s)

    def next_refresh_s(self) -> float:
        """Return the next time at which a full quota can gain capacity, even if no job finishes."""
        if not self._has_minutes:
            return inf
        if self._runs:
            return self._refresh_s
        for name in self._full_quotas():
            setting = quota_setting(self._settings, name)
            if setting is not None and setting.budget_decays:
                return max(self._refresh_s, self._recount_s)
        return inf

    def _unfinished_usage(self, job: ResolvedJob) -> Draws:
        return quota_usage(
            self._settings,
            job.owner,
            job.spec,
            running=0,
            unfinished=len(job.spec.indices()) if job.spec.has_layouts else job.nodes,
        )

    def _note_demands(self, demands: Draws) -> None:
        for name, amount in demands:
            for dimension, need in amount.extra:
                if dimension.endswith(MINUTES):
                    spare = quota_limits(self._settings, name)[dimension] - need
                    self._full_above[name, dimension] = min(spare, self._full_above.get((name, dimension), spare))

    def _full_quotas(self) -> set[str]:
        thresholds = self._full_above.items()
        return {name for (name, dimension), spare in thresholds if self._used.get(name, NOTHING).get(dimension) > spare}

    def _spend(self, now_s: float, run: _Run) -> None:
        """Add a run's time since it was last counted to its budgets, day by day."""
        unix_s = self._wall.unix_s(run.counted_until_s)
        now_unix_s = self._wall.unix_s(now_s)
        run.counted_until_s = now_s
        while unix_s < now_unix_s:
            until_unix_s = min(now_unix_s, (unix_s // DAY_S + 1) * DAY_S)
            task_s = run.job.nodes * (until_unix_s - unix_s)
            key, used = usage_row(self._settings, run.job.owner, mean_member(run.job.spec), task_s, unix_s)
            draws = budget_draws(self._settings, key, used, now_unix_s)
            if not draws:
                return
            self._days[key] = self._days.get(key, UsageTotals()) + used
            self._spent |= {name: self._spent.get(name, NOTHING) + amount for name, amount in draws}
            self._draw(draws, sign=1)
            unix_s = until_unix_s

    def _recount_budgets(self, now_s: float) -> None:
        self._recount_s = now_s + self._settings.ranking.half_life_s / RECOUNTS_PER_HALF_LIFE
        unix_s = self._wall.unix_s(now_s)
        spent = dict(sum_draws(budget_draws(self._settings, key, used, unix_s) for key, used in self._days.items()))
        self._draw(tuple((name, amount - self._spent[name]) for name, amount in spent.items()), sign=1)
        self._spent = spent

    def _draw(self, draws: Draws, sign: int) -> None:
        for name, amount in draws:
            self._version += 1
            used = self._used[name] = self._used.get(name, NOTHING) + amount * sign
            usage = QuotaUsage(name, 1, self._version, used, self._licences.expected(name, now=0.0))
            self._quotas.on_quota_usage(HOME, usage, now=0.0)
