"""Count each user's resource usage per day, for accounting, budgets and fair share.

A home adds each interval of `meters.py` once, in the same ledger commit that closes it. The counters therefore survive
restarts, and can be summed across homes. An interval counts on the UTC day on which it is closed, according to the
home's wall clock. Reports show only these counters, and fair share also includes the open intervals.

The fair-share charge is the billing rate of the capacity that a task denies to others (see `settings/billing.py`),
times the interval's length. An exclusive task is charged for what it gets of its node. Charges decay with a half-life
when they are read, and the stored counters do not.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain

import msgspec

from scheduler.core.clock import WallClock
from scheduler.core.effects import Effects
from scheduler.core.records import USAGE, Rows
from scheduler.core.steps import Steps, complete, in_steps
from scheduler.home.jobs import Job
from scheduler.home.usage_days import DAY_S as DAY_S
from scheduler.home.usage_days import KEYS_PER_STEP, CompressedDay, Day, DaySums, OpenDay, UsageSum, rows_of
from scheduler.home.usage_days import UsageKey as UsageKey
from scheduler.model.gpus import counted_parts, visible_extra
from scheduler.model.job import FormerTerms
from scheduler.model.resources import Resources
from scheduler.model.settings import Account
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import Result
from scheduler.model.usage import UsageTotals as UsageTotals
from scheduler.settings.associations import account_path, charged_account, qos_setting, usage_reset_unix_s
from scheduler.settings.billing import rate_milli
from scheduler.settings.quotas import usage_factor
from scheduler.settings.store import ClusterSettings

RETENTION_DAYS = 400
_JOB = "job"
EXPIRED_AT_ONCE_MAX = 1_000
"""This bounds the size of one commit. The other expired rows are deleted by the following calls."""
ALL_DAYS = range(1 << 32)
Charges = dict[tuple[str, str], float]
"""Fair-share usage in billing seconds, by the charged account and the user."""
Payer = Queueing | FormerTerms
"""The account, partition and QOS to which usage is charged."""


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


_decode_totals = msgspec.msgpack.Decoder(UsageTotals).decode


def _job_key(job_id: int, former_account: str | None) -> str:
    return f"{_JOB}/{job_id}" + ("" if former_account is None else f"/{former_account}")


class UsageCounters:
    def __init__(self, clock: WallClock, settings: ClusterSettings) -> None:
        self._clock = clock
        self._settings = settings
        self.on_counted: Callable[[UsageKey, UsageTotals], None] = lambda _key, _used: None
        """Called with each increment of the daily totals."""
        self.days: dict[int, Day] = {}
        self._sums = DaySums(settings)
        self._first_retained_day = 0
        self._expired_keys: list[str] = []
        self._jobs: dict[int, dict[str | None, UsageTotals]] = {}
        """Each job's usage by account. None stands for its current account."""
        self.open_intervals: Callable[[], Iterable[tuple[Job, Payer, UsageTotals]]] = tuple
        self._changed_days: set[int] = set()
        """The days whose totals have changed since they were last copied to the cluster store."""

    def restore(self, fx: Effects, rows: Rows, jobs: Mapping[int, Job]) -> None:
        """Load the counters from the ledger. Delete those of unknown jobs, which a repaired ledger may have lost."""
        for key, row in rows.get(USAGE, {}).items():
            if not key.startswith(_JOB):
                continue
            job_id, is_former, account = key.removeprefix(f"{_JOB}/").partition("/")
            if int(job_id) in jobs:
                self._jobs.setdefault(int(job_id), {})[account if is_former else None] = _decode_totals(row)
            else:
                fx.delete(USAGE, key)
        self.days = read_days(rows)
        self._changed_days = set(self.days)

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

    def rows(self, days: range = ALL_DAYS, user: str = "") -> list[UsageRow]:
        """Return the daily usage of one user or of all. This can take long, and may be called in a thread."""
        return daily_rows(rows_of((day for number, day in self.days.copy().items() if number in days), user))

    def take_changed_days(self) -> dict[int, Day]:
        """Return the present totals of the days that have changed since the last call."""
        numbers, self._changed_days = self._changed_days, set()
        days = ((number, self.days[number]) for number in numbers if number in self.days)
        return {number: OpenDay(day.rows()) if isinstance(day, OpenDay) else day for number, day in days}

    def sums(self, now: float) -> Steps[list[UsageSum]]:
        """Return the sums of the daily totals as they are at the first step."""
        unix_s = self._clock.unix_s(now)
        for number, day in self.days.items():
            if number < unix_s // DAY_S and isinstance(day, OpenDay):
                self.days[number] = CompressedDay.of(day.totals)
        return self._sums.sums(self.days, unix_s)

    def of_job(self, job: Job) -> tuple[tuple[str, UsageTotals], ...]:
        """Return a job's usage by account."""
        totals = self._jobs.get(job.id, {}).items()
        return tuple((job.spec.queueing.account if account is None else account, used) for account, used in totals)

    def of_jobs(self, jobs: dict[int, Job]) -> Iterator[JobUsage]:
        for job_id in self._jobs:
            yield from job_usage(jobs[job_id], self.of_job(jobs[job_id]))

    def charges_s(self, now: float) -> Charges:
        return complete(self.count_charges(now, complete(self.sums(now))))

    def count_charges(self, now: float, sums: Iterable[UsageSum]) -> Steps[Charges]:
        """Return the fair-share usage of some sums and of the open intervals."""
        open_sums = (UsageSum(self._key(now, job, payer), used, used) for job, payer, used in self.open_intervals())
        return count_charges(self._settings, chain(sums, open_sums), self._clock.unix_s(now))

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
        totals = self._open_day(fx, key.day).totals
        text = key.encode()
        totals[text] = totals.get(text, UsageTotals()) + used
        fx.put(USAGE, text, fx.row(totals[text]))
        former_account = None if payer.account == job.spec.queueing.account else payer.account
        self._add_to_job(fx, job.id, former_account, used)
        self._changed_days.add(key.day)
        self.on_counted(key, used)

    def _open_day(self, fx: Effects, number: int) -> OpenDay:
        day = self.days.get(number)
        if not isinstance(day, OpenDay):
            day = self.days[number] = OpenDay(day.rows() if day is not None else {})
            self._first_retained_day = number - RETENTION_DAYS
            self.drop_expired(fx)
        return day

    def drop_expired(self, fx: Effects) -> None:
        """Delete some of the rows that are older than the retention period."""
        while len(self._expired_keys) < EXPIRED_AT_ONCE_MAX and self.days and min(self.days) < self._first_retained_day:
            self._expired_keys += self.days.pop(min(self.days)).rows()
        for key in self._expired_keys[:EXPIRED_AT_ONCE_MAX]:
            fx.delete(USAGE, key)
        del self._expired_keys[:EXPIRED_AT_ONCE_MAX]


def read_days(rows: Rows) -> dict[int, Day]:
    """Return the daily totals in a ledger, by day."""
    table = rows.get(USAGE, {})
    keys_by_day: defaultdict[str, list[str]] = defaultdict(list)
    for key in table:
        keys_by_day[key[: key.index("/")]].append(key)
    keys_by_day.pop(_JOB, None)
    return {
        int(day): CompressedDay.of({key: msgspec.Raw(table[key]) for key in keys}) for day, keys in keys_by_day.items()
    }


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


def count_charges(settings: ClusterSettings, sums: Iterable[UsageSum], unix_s: float) -> Steps[Charges]:
    """Return the decayed fair-share usage of sums of daily totals."""
    charges: Charges = {}

    def add(batch: list[UsageSum]) -> None:
        for owner, charge_s in charges_s(settings, ((key, decayed) for key, _, decayed in batch), unix_s).items():
            charges[owner] = charges.get(owner, 0.0) + charge_s

    yield from in_steps(sums, KEYS_PER_STEP, add)
    return charges


def charges_s(settings: ClusterSettings, totals: Iterable[tuple[UsageKey, UsageTotals]], unix_s: float) -> Charges:
    """Return the decayed fair-share usage of rows."""
    charges: Charges = {}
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
    weights: Mapping[str, float], amount: Resources, run_s: float, result: Result | None, attempts: int
) -> UsageTotals:
    """Return the usage of one interval. `run_s` is negative if it corrects an estimate that was too long."""
    run_ms = round(run_s * 1000)
    extra = sorted((visible_extra(amount) | counted_parts(amount)).items()) if amount.extra else ()
    has_succeeded = result is not None and result.success and not result.stopped
    return UsageTotals(
        attempts=attempts,
        succeeded=attempts if has_succeeded else 0,
        run_ms=run_ms,
        core_ms=run_ms * amount.cpu_milli // 1000,
        memory_mib_s=run_ms * (amount.memory_bytes >> 20) // 1000,
        charged_ms=run_ms * rate_milli(weights, amount) // 1000,
        cpu_ms=(result.cpu_ns // 1_000_000) if result is not None else 0,
        extra_ms=tuple((name, round(count * run_ms)) for name, count in extra),
    )
