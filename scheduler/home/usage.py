"""Count each user's resource usage per day, for accounting, budgets and fair share.

A home adds each interval of `meters.py` once, in the same ledger commit that closes it. The counters therefore survive
restarts, and can be summed across homes. An interval counts on the UTC day on which it is closed, according to the
home's wall clock. Reports show only these counters, and fair share also includes the open intervals.

The fair-share charge is the billing rate of the capacity that a task denies to others (see `settings/billing.py`),
times the interval's length. An exclusive task is charged for what it gets of its node. Charges decay with a half-life
when they are read, and the stored counters do not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from scheduler.core.clock import WallClock
from scheduler.core.effects import Effects
from scheduler.core.records import USAGE, Rows, read_table
from scheduler.home.jobs import Job
from scheduler.model.allocated import occupied
from scheduler.model.job import FormerTerms, JobSpec
from scheduler.model.messages import BATCH_MAX, UsageCharges
from scheduler.model.resources import EXCLUSIVE_CORES, WHOLE_NODE, Resources
from scheduler.model.settings import Account
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import Result
from scheduler.model.usage import UsageTotals as UsageTotals
from scheduler.settings.associations import account_path, charged_account, qos_setting, usage_reset_unix_s
from scheduler.settings.billing import rate_milli
from scheduler.settings.quotas import usage_factor
from scheduler.settings.store import ClusterSettings

DAY_S = 86_400
RETENTION_DAYS = 400
_JOB = "job"
_DEFINED = "defined"
Payer = Queueing | FormerTerms
"""The account, partition and QOS to which usage is charged."""


class UsageKey(NamedTuple):
    """Identifies a row of daily totals. `day` counts from 1970-01-01."""

    day: int
    account: str
    user: str
    qos: str = ""
    since_unix_s: int = 0
    """The time of a usage reset on that day, which starts a new row. It is 0 for the day's first row."""
    was_defined: bool = False
    """Whether an operator had defined the account. Any other name is a label for the user's default account."""
    parents: tuple[str, ...] = ()
    """The accounts above it at that time, nearest first. They keep its usage if it is deleted."""

    def heir(self, settings: ClusterSettings) -> str:
        """Return the nearest account above a deleted one that still exists, or ""."""
        return next((parent for parent in self.parents if settings.get(Account, parent) is not None), "")

    def has_lost_account(self, settings: ClusterSettings) -> bool:
        """Return whether the account was deleted, or the user has one now but had none. It must not inherit this."""
        if not self.account:
            return bool(charged_account(settings, self.user, ""))
        return self.was_defined and settings.get(Account, self.account) is None

    @property
    def start_unix_s(self) -> int:
        return self.since_unix_s or self.day * DAY_S

    def decay(self, unix_s: float, half_life_s: float) -> float:
        """Return the weight of the row's usage at a given time."""
        midday_unix_s = (self.day + 0.5) * DAY_S
        age_s = max(0.0, unix_s - midday_unix_s)
        return float(0.5 ** (age_s / half_life_s))

    def encode(self) -> str:
        text = f"{self.day}/{self.account}/{self.user}"
        if self.qos or self.since_unix_s or self.was_defined:
            text += f"\t{self.qos}\t{self.since_unix_s}"
        if self.was_defined:
            text += "\t" + ",".join((_DEFINED, *self.parents))
        return text

    @classmethod
    def decode(cls, text: str) -> UsageKey:
        day, _, rest = text.partition("/")
        account, _, rest = rest.partition("/")
        before, _, last = rest.rpartition("\t")
        marker, *parents = last.split(",")
        was_defined = rest.count("\t") >= 3 and marker == _DEFINED
        if was_defined:
            rest = before
        user, qos, since = rest.rsplit("\t", 2) if rest.count("\t") >= 2 else (rest, "", "0")
        return cls(
            day=int(day),
            account=account,
            user=user,
            qos=qos,
            since_unix_s=int(since),
            was_defined=was_defined,
            parents=tuple(parents) if was_defined else (),
        )


class UsageRow(msgspec.Struct, frozen=True):
    """The usage of one user of an account on one day. `day` counts from 1970-01-01."""

    day: int
    account: str
    user: str
    used: UsageTotals
    parents: tuple[str, ...] = ()


class JobUsage(msgspec.Struct, frozen=True):
    """The usage of a job in one account."""

    job: int
    name: str
    account: str
    user: str
    used: UsageTotals


def _job_key(job_id: int, former_account: str | None) -> str:
    return f"{_JOB}/{job_id}" + ("" if former_account is None else f"/{former_account}")


class UsageCounters:
    def __init__(self, clock: WallClock, settings: ClusterSettings) -> None:
        self._clock = clock
        self._settings = settings
        self.on_counted: Callable[[UsageKey, UsageTotals], None] = lambda _key, _used: None
        """Called with each increment of the daily totals."""
        self._days: dict[UsageKey, UsageTotals] = {}
        self._jobs: dict[int, dict[str | None, UsageTotals]] = {}
        """Each job's usage by account. None stands for its current account."""
        self.open_intervals: Callable[[], Iterable[tuple[Job, Payer, UsageTotals]]] = tuple
        self.changes = 0
        self.changed_days: set[int] = set()
        """The days whose totals have changed since they were last copied to the cluster store."""

    def restore(self, fx: Effects, rows: Rows, jobs: Mapping[int, Job]) -> None:
        """Load the counters from the ledger. Delete those of unknown jobs, which a repaired ledger may have lost."""
        for key, used in read_table(rows, USAGE, UsageTotals).items():
            first, _, rest = key.partition("/")
            job_id, is_former, account = rest.partition("/")
            if first == _JOB and int(job_id) not in jobs:
                fx.delete(USAGE, key)
            elif first == _JOB:
                self._jobs.setdefault(int(job_id), {})[account if is_former else None] = used
            else:
                self._days[UsageKey.decode(key)] = used
        self.changed_days = {key.day for key in self._days}

    def drop(self, fx: Effects, job_id: int) -> None:
        """Delete the totals of a dropped job. The daily totals remain."""
        for account in self._jobs.pop(job_id, ()):
            fx.delete(USAGE, _job_key(job_id, account))

    def leave_account(self, fx: Effects, job: Job) -> None:
        """Keep a job's usage so far under its present account. Call this before that account changes."""
        used = self._jobs.get(job.id, {}).pop(None, None)
        if used is not None:
            fx.delete(USAGE, _job_key(job.id, None))
            self._add_to_job(fx, job.id, job.spec.queueing.account, used)

    def _add_to_job(self, fx: Effects, job_id: int, account: str | None, used: UsageTotals) -> None:
        totals = self._jobs.setdefault(job_id, {})
        totals[account] = totals.get(account, UsageTotals()) + used
        fx.put(USAGE, _job_key(job_id, account), fx.row(totals[account]))

    def rows(self) -> list[UsageRow]:
        return daily_rows(self._days.items())

    def items(self) -> Iterable[tuple[UsageKey, UsageTotals]]:
        return self._days.items()

    def _with_open_intervals(self) -> Iterator[tuple[UsageKey, UsageTotals]]:
        yield from self._days.items()
        yield from ((self._key(self._clock.now, job, payer), used) for job, payer, used in self.open_intervals())

    def of_job(self, job: Job) -> tuple[tuple[str, UsageTotals], ...]:
        """Return a job's usage by account."""
        totals = self._jobs.get(job.id, {}).items()
        return tuple((job.spec.queueing.account if account is None else account, used) for account, used in totals)

    def of_jobs(self, jobs: dict[int, Job]) -> Iterator[JobUsage]:
        for job_id in self._jobs:
            yield from job_usage(jobs[job_id], self.of_job(jobs[job_id]))

    def charges_s(self, now: float) -> dict[tuple[str, str], float]:
        return charges_s(self._settings, self._with_open_intervals(), self._clock.unix_s(now))

    def send_charges(self, fx: Effects, leader: str) -> None:
        """Send the queue leader the fair-share usage of the `BATCH_MAX` (account, user) pairs that used the most."""
        charges = sorted(self.charges_s(fx.now).items(), key=lambda charge: -charge[1])[:BATCH_MAX]
        if charges:
            fx.send(leader, UsageCharges(tuple((*key, charge_s) for key, charge_s in charges)))

    def _key(self, now: float, job: Job, payer: Payer) -> UsageKey:
        day = int(self._clock.unix_s(now) // DAY_S)
        settings = self._settings
        owner = job.record.owner
        reset_s = 0
        if not settings.empty:
            qos = qos_setting(settings, payer.qos)
            reset_s = usage_reset_unix_s(settings, owner, charged_account(settings, owner, payer.account))
            reset_s = max(reset_s, qos.usage_reset_unix_s if qos is not None else 0)
        is_defined = settings.get(Account, payer.account) is not None
        since_s = reset_s if reset_s // DAY_S == day else 0
        parents = tuple(account_path(settings, payer.account))[1:] if is_defined else ()
        return UsageKey(
            day=day,
            account=payer.account,
            user=owner,
            qos=payer.qos,
            since_unix_s=since_s,
            was_defined=is_defined,
            parents=parents,
        )

    def add(self, fx: Effects, job: Job, payer: Payer, used: UsageTotals) -> None:
        key = self._key(fx.now, job, payer)
        if key not in self._days:
            self._drop_days_before(fx, key.day - RETENTION_DAYS)
        self._days[key] = self._days.get(key, UsageTotals()) + used
        fx.put(USAGE, key.encode(), fx.row(self._days[key]))
        former_account = None if payer.account == job.spec.queueing.account else payer.account
        self._add_to_job(fx, job.id, former_account, used)
        self.changes += 1
        self.changed_days.add(key.day)
        self.on_counted(key, used)

    def _drop_days_before(self, fx: Effects, before: int) -> None:
        for key in [key for key in self._days if key.day < before]:
            del self._days[key]
            fx.delete(USAGE, key.encode())


def job_usage(job: Job, by_account: Iterable[tuple[str, UsageTotals]]) -> list[JobUsage]:
    return [JobUsage(job.id, job.spec.name, account, job.record.owner, used) for account, used in by_account]


def daily_rows(totals: Iterable[tuple[UsageKey, UsageTotals]]) -> list[UsageRow]:
    """Sum daily totals by day, account and user."""
    sums: dict[tuple[int, str, str], UsageTotals] = {}
    parents: dict[str, tuple[str, ...]] = {}
    for key, used in totals:
        parents[key.account] = key.parents or parents.get(key.account, ())
        group = (key.day, key.account, key.user)
        sums[group] = sums[group] + used if group in sums else used
    return [UsageRow(day, account, user, used, parents[account]) for (day, account, user), used in sorted(sums.items())]


def charges_s(
    settings: ClusterSettings, totals: Iterable[tuple[UsageKey, UsageTotals]], unix_s: float
) -> dict[tuple[str, str], float]:
    """Return the decayed fair-share usage in billing seconds, by the charged account and the user."""
    charges: dict[tuple[str, str], float] = {}
    for key, used in totals:
        is_lost = key.has_lost_account(settings)
        account = key.heir(settings) if is_lost else key.account
        if is_lost and not account:
            continue
        paying_account = charged_account(settings, key.user, account)
        owner = paying_account, key.user
        if key.start_unix_s >= usage_reset_unix_s(settings, key.user, paying_account):
            charge_s = used.charged_ms / 1000 * key.decay(unix_s, settings.ranking.half_life_s)
        else:
            charge_s = 0.0
        charges[owner] = charges.get(owner, 0.0) + charge_s * usage_factor(settings, key.qos)
    return charges


def interval_usage(
    weights: Mapping[str, float], spec: JobSpec, amount: Resources, run_s: float, result: Result | None, attempts: int
) -> UsageTotals:
    """Return the usage of one interval. `run_s` is negative if it corrects an estimate that was too long."""
    run_ms = round(run_s * 1000)
    cpu_milli, memory_bytes = occupied(spec, amount, result.whole_node if result is not None else None)
    cores_milli = rate_milli(weights, Resources(cpu_milli, memory_bytes, amount.extra))
    extra = ((name, count) for name, count in amount.extra if name not in (WHOLE_NODE, EXCLUSIVE_CORES))
    has_succeeded = result is not None and result.success and not result.stopped
    return UsageTotals(
        attempts=attempts,
        succeeded=attempts if has_succeeded else 0,
        run_ms=run_ms,
        core_ms=run_ms * cpu_milli // 1000,
        memory_mib_s=run_ms * (memory_bytes >> 20) // 1000,
        charged_ms=run_ms * cores_milli // 1000,
        cpu_ms=(result.cpu_ns // 1_000_000) if result is not None else 0,
        extra_ms=tuple((name, count * run_ms) for name, count in extra),
    )
