"""Report resource usage by day, account and user, summed over all home nodes.

The cluster store supplies the daily totals of the home nodes that do not respond or no longer exist.
"""

import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from functools import partial
from typing import Any

import msgspec
import trio

from node.api.framework.archived_jobs import add_note
from node.api.framework.forward import closed_ledgers, collect_from_all
from node.api.framework.parameters import CACHE, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import HISTORY, route
from node.api.jobs.history import newest_archived
from node.base.errors import InvalidValue
from scheduler.home.usage import DAY_S, RETENTION_DAYS, JobUsage, UsageRow, UsageTotals, job_usage

DAYS_DEFAULT = 30
EPOCH = date(1970, 1, 1)


class UsageDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The recorded usage of attempts, by day, account and user, or by job.

    All counters are integers, so they sum exactly. `extra_ms` has the reserved time of GPUs and other custom resources.
    `parents` is present in a row by day if the account was a sub-account then, and starts with the nearest.
    """

    day: str = ""
    account: str = ""
    user: str = ""
    parents: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    job: int | None = None
    name: str = ""
    attempts: int = 0
    succeeded: int = 0
    run_ms: int = 0
    core_ms: int = 0
    memory_mib_s: int = 0
    charged_ms: int = 0
    cpu_ms: int = 0
    extra_ms: dict[str, int] = msgspec.field(default_factory=dict)


_COUNTERS = tuple(field for field in UsageTotals.__struct_fields__ if field != "extra_ms")


@route(
    "GET /v1/usage",
    Parameter("by", ("day", "job"), "how to group the rows"),
    Parameter("first", "string", "first day to include, such as 2027-01-31"),
    Parameter("last", "string", "last day to include"),
    CACHE,
    headers=HISTORY,
)
async def show(context: RequestContext) -> list[UsageDocument]:
    """Report usage by day, account and user, or by job with `by=job`. Users see only their own usage."""
    if context.text("by") == "job":
        context.refuse("first", "last", because="usage by job is not recorded per day")
    first_day = _day(context, "first", days_ago=DAYS_DEFAULT)
    last_day = _day(context, "last", days_ago=0)
    machine = context.services.jobs.machine
    by_job = context.text("by") == "job"
    if by_job:
        rows = _rows_by_job(context, machine.usage_of_jobs())
    else:
        rows = await _rows_by_day(context, machine.usage, first_day, last_day)
    if context.forwarded:
        return rows
    rows += await collect_from_all(context, UsageDocument)
    if not by_job:
        # Other nodes store the daily totals of a node that has left, but not the usage of its jobs.
        states = context.services.homes.states()
        responded = states.keys() - context.missing
        context.missing = [name for name in context.missing if states.get(name, "left") != "left"]
        rows += await _rows_by_day(context, partial(machine.usage_without, responded), first_day, last_day)
        _note_expired_days(context, first_day)
    else:
        for ledger in await closed_ledgers(context):
            rows += _rows_by_job(context, ledger.machine.usage_of_jobs())
        async for finished in newest_archived(context, {row.job for row in rows}):
            rows += _rows_by_job(context, job_usage(finished.job, finished.usage))
    return await trio.to_thread.run_sync(sum_rows, rows)


def _note_expired_days(context: RequestContext, first: int) -> None:
    """Add a note if a report starts before the oldest stored daily totals, and jobs had finished by then."""
    archive = context.services.jobs.archive
    oldest_day = int(time.time() // DAY_S) - RETENTION_DAYS
    if archive is None or first >= oldest_day:
        return
    ends = [segment.first_ended_unix_s for segment in archive.catalogue.segments()]
    if any(0 < unix_s < oldest_day * DAY_S for unix_s in (*ends, archive.catalogue.latest_expiry.ended_unix_s)):
        add_note(context, f"The daily totals before {EPOCH + timedelta(days=oldest_day)} have expired.")


def sum_rows(rows: list[UsageDocument]) -> list[UsageDocument]:
    """Sum the rows that have the same day, account, user and job."""
    sums: dict[tuple[str, str, str, int], UsageDocument] = {}
    for row in rows:
        key = (row.day, row.account, row.user, row.job or 0)
        old = sums.get(key)
        if old is None:
            sums[key] = row
        else:
            counts = {field: getattr(old, field) + getattr(row, field) for field in _COUNTERS}
            sums[key] = msgspec.structs.replace(
                old, **counts, extra_ms=dict(Counter(old.extra_ms) + Counter(row.extra_ms))
            )
    return [sums[key] for key in sorted(sums)]


async def _rows_by_day(
    context: RequestContext, read: Callable[[range, str], list[UsageRow]], first: int, last: int
) -> list[UsageDocument]:
    """Read the daily totals that the caller may see. There can be millions, so this uses a thread."""
    user = "" if context.principal.operator else context.principal.name
    return await trio.to_thread.run_sync(lambda: _documents(context, read(range(first, last + 1), user)))


def _documents(context: RequestContext, rows: list[UsageRow]) -> list[UsageDocument]:
    return [
        UsageDocument(
            day=(EPOCH + timedelta(days=row.day)).isoformat(),
            account=row.account,
            user=row.user,
            parents=row.parents or msgspec.UNSET,
            **_counters(row.used),
        )
        for row in rows
        if _may_see(context, row.user)
    ]


def _rows_by_job(context: RequestContext, rows: list[JobUsage]) -> list[UsageDocument]:
    return [
        UsageDocument(account=row.account, user=row.user, job=row.job, name=row.name, **_counters(row.used))
        for row in rows
        if _may_see(context, row.user)
    ]


def _counters(used: UsageTotals) -> dict[str, Any]:
    return msgspec.structs.asdict(used) | {"extra_ms": dict(used.extra_ms)}


def _may_see(context: RequestContext, user: str) -> bool:
    return context.principal.operator or context.principal.name == user


def _day(context: RequestContext, name: str, days_ago: int) -> int:
    text = context.text(name)
    if not text:
        return (datetime.fromtimestamp(time.time(), UTC).date() - EPOCH).days - days_ago
    try:
        return (date.fromisoformat(text) - EPOCH).days
    except ValueError:
        raise InvalidValue(name, text, "Use a date such as 2027-01-31.") from None
