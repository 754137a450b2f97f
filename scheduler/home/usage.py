"""Count each user's CPU and memory usage per day, for accounting and fair share.

A home counts each attempt of its jobs once, in the same ledger commit that records the attempt's exit. The counters
therefore only grow, survive restarts, and can be summed across homes. An attempt counts on the UTC day on which it
finishes, according to the home's wall clock.

The fair-share charge is the capacity that a task denies to others, in core seconds. It is the greater of the task's
cores and its memory at `MEMORY_PER_CORE_BYTES` per core. An exclusive task is charged for the whole node. Charges decay
with a half-life when they are read, and the stored counters do not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import msgspec

from scheduler.core.clock import WallClock
from scheduler.core.effects import Effects
from scheduler.core.records import USAGE, Rows, read_table
from scheduler.home.jobs import Job
from scheduler.model.job import JobSpec
from scheduler.model.messages import BATCH_MAX, UsageCharges
from scheduler.model.task import AllocationId, Result

DAY_S = 86_400
RETENTION_DAYS = 400
MEMORY_PER_CORE_BYTES = 4 << 30
_JOB = "job"


class UsageTotals(msgspec.Struct, frozen=True, array_like=True):
    """Usage totals of finished attempts.

    The `_ms` fields are run time, reserved core time, charged core time and CPU time.
    """

    attempts: int = 0
    succeeded: int = 0
    run_ms: int = 0
    core_ms: int = 0
    memory_mib_s: int = 0
    charged_ms: int = 0
    cpu_ms: int = 0

    def __add__(self, other: UsageTotals) -> UsageTotals:
        mine, theirs = msgspec.structs.astuple(self), msgspec.structs.astuple(other)
        return UsageTotals(*(a + b for a, b in zip(mine, theirs, strict=True)))


class UsageRow(msgspec.Struct, frozen=True):
    """The usage of one user of an account on one day. `day` counts from 1970-01-01."""

    day: int
    account: str
    user: str
    used: UsageTotals


class JobUsage(msgspec.Struct, frozen=True):
    """The total usage of a job. It is available for as long as the home retains the job."""

    job: int
    name: str
    account: str
    user: str
    used: UsageTotals


_encode = msgspec.msgpack.Encoder().encode


class UsageCounters:
    def __init__(self, clock: WallClock) -> None:
        self._clock = clock
        self._days: dict[tuple[int, str, str], UsageTotals] = {}
        self._jobs: dict[int, UsageTotals] = {}
        self._since: dict[AllocationId, float] = {}
        self.changes = 0

    def restore(self, fx: Effects, rows: Rows, jobs: Mapping[int, Job]) -> None:
        """Load the counters from the ledger. Delete those of unknown jobs, which a repaired ledger may have lost."""
        for key, used in read_table(rows, USAGE, UsageTotals).items():
            first, _, rest = key.partition("/")
            if first == _JOB and int(rest) not in jobs:
                fx.delete(USAGE, key)
            elif first == _JOB:
                self._jobs[int(rest)] = used
            else:
                account, _, user = rest.partition("/")
                self._days[int(first), account, user] = used

    def on_started(self, id_: AllocationId, now: float) -> None:
        """Record the time at which the home first saw an attempt running."""
        self._since.setdefault(id_, now)

    def ended(self, fx: Effects, job: Job, id_: AllocationId, result: Result | None) -> None:
        """Count a finished attempt. An attempt that never ran adds only to the number of attempts."""
        since_s = self._since.pop(id_, None)
        run_s = result.run_s if result is not None else 0.0
        if not run_s and since_s is not None:
            run_s = fx.now - since_s
        self._count(fx, job, _attempt_usage(job.spec, run_s, result))

    def ended_late(self, fx: Effects, job: Job, result: Result) -> None:
        """Add an attempt's CPU time to the usage totals, if its result arrived after the attempt was counted."""
        self._count(fx, job, UsageTotals(cpu_ms=result.cpu_ns // 1_000_000))

    def drop(self, fx: Effects, job_id: int) -> None:
        """Delete the totals of a dropped job. The daily totals remain."""
        if self._jobs.pop(job_id, None) is not None:
            fx.delete(USAGE, f"{_JOB}/{job_id}")

    def rows(self) -> list[UsageRow]:
        return [UsageRow(*key, used) for key, used in sorted(self._days.items())]

    def of_jobs(self, jobs: dict[int, Job]) -> Iterator[JobUsage]:
        for job_id, used in self._jobs.items():
            record = jobs[job_id].record
            yield JobUsage(job_id, record.spec.name, record.spec.queueing.account, record.owner, used)

    def charges_s(
        self, now: float, half_life_s: float, charged: Callable[[str, str], str] = lambda _user, account: account
    ) -> dict[tuple[str, str], float]:
        """Return the fair-share usage in core seconds by (account, user). Past usage is halved every `half_life_s`.

        `charged` maps a user and a job's account to the account that the usage counts against.
        """
        today = self._clock.unix_s(now)
        charges: dict[tuple[str, str], float] = {}
        for (day, account, user), used in self._days.items():
            age_s = max(0.0, today - (day + 0.5) * DAY_S)
            charge_s = used.charged_ms / 1000 * 0.5 ** (age_s / half_life_s)
            key = charged(user, account), user
            charges[key] = charges.get(key, 0.0) + charge_s
        return charges

    def send_charges(self, fx: Effects, leader: str, half_life_s: float, charged: Callable[[str, str], str]) -> None:
        """Send the queue leader the fair-share usage of the `BATCH_MAX` (account, user) pairs that used the most."""
        charges = sorted(self.charges_s(fx.now, half_life_s, charged).items(), key=lambda each: -each[1])[:BATCH_MAX]
        if charges:
            fx.send(leader, UsageCharges(tuple((*key, charge_s) for key, charge_s in charges)))

    def _count(self, fx: Effects, job: Job, used: UsageTotals) -> None:
        day = int(self._clock.unix_s(fx.now) // DAY_S)
        account, owner = job.spec.queueing.account, job.record.owner
        key = day, account, owner
        if key not in self._days:
            self._drop_days_before(fx, day - RETENTION_DAYS)
        self._days[key] = self._days.get(key, UsageTotals()) + used
        self._jobs[job.id] = self._jobs.get(job.id, UsageTotals()) + used
        fx.put(USAGE, f"{day}/{account}/{owner}", _encode(self._days[key]))
        fx.put(USAGE, f"{_JOB}/{job.id}", _encode(self._jobs[job.id]))
        self.changes += 1

    def _drop_days_before(self, fx: Effects, before: int) -> None:
        for day, account, user in [key for key in self._days if key[0] < before]:
            del self._days[day, account, user]
            fx.delete(USAGE, f"{day}/{account}/{user}")


def _attempt_usage(spec: JobSpec, run_s: float, result: Result | None) -> UsageTotals:
    run_ms = round(run_s * 1000)
    cpu_milli, memory_bytes = _occupied_resources(spec, result)
    cores_milli = max(cpu_milli, memory_bytes * 1000 // MEMORY_PER_CORE_BYTES)
    return UsageTotals(
        attempts=1,
        succeeded=int(result is not None and result.success and not result.stopped),
        run_ms=run_ms,
        core_ms=run_ms * cpu_milli // 1000,
        memory_mib_s=run_ms * (memory_bytes >> 20) // 1000,
        charged_ms=run_ms * cores_milli // 1000,
        cpu_ms=(result.cpu_ns // 1_000_000) if result is not None else 0,
    )


def _occupied_resources(spec: JobSpec, result: Result | None) -> tuple[int, int]:
    """Return the millicores and memory that a task denied to others.

    For an exclusive task, this is its share of the whole node.
    """
    if result is None or result.whole_node is None:
        return spec.request.cpu_milli, spec.request.memory_bytes
    members = spec.gang.tasks_per_node if spec.gang is not None else 1
    cpu_milli, memory_bytes = result.whole_node
    return cpu_milli // members, memory_bytes // members
