"""Convert the rows of a ledger, and those in a segment of the job archive."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial

import msgspec
from msgspec.structs import replace

from scheduler.core.records import (
    ALLOCATION_SPECS,
    ALLOCATIONS,
    HOST_LOCAL_TABLES,
    JOBS,
    META,
    SCHEDULES,
    SERVICES,
    SITES,
    TASKS,
    AllocationRecord,
    Rows,
    encode_job_row,
    job_decoder,
)
from scheduler.migrations.specs import upgrade
from scheduler.model.actions import Put
from scheduler.model.encoding import UNCONVERTED
from scheduler.model.job import JobRecord, JobSpec, State
from scheduler.model.schedule import ScheduleEntry
from scheduler.model.service import ServiceEntry
from scheduler.model.site import SiteRecord
from scheduler.model.task import PreviousAttempt, TaskRecord

FORMAT = 11
"""The cluster version from which no agent writes the forms that are converted here. Raise it with a new conversion."""
FORMAT_ROW = Put(META, "format", b"%d" % FORMAT)
_TYPES = {
    SERVICES: ServiceEntry,
    SCHEDULES: ScheduleEntry,
    SITES: SiteRecord,
    ALLOCATIONS: AllocationRecord,
    ALLOCATION_SPECS: JobSpec,
}
# Releases up to 0.7 stored these facts only in the text of a reason.
_CANCELLED_BY = "cancelled by "
_NEVER_SATISFIED = "a dependency can never be satisfied:"
_PREEMPTED = "preempted on"


def conversions(rows: Rows) -> list[Put]:
    """Return the changes that bring a ledger to the current format. The last one records that format.

    Damaged rows stay as they are, for the ledger's own check to report.
    """
    is_converted = rows.get(META, {}).get(FORMAT_ROW.key) == FORMAT_ROW.value
    converters: dict[str, Callable[[str, bytes], bytes]] = {
        JOBS: partial(_convert_job, job_decoder(rows)),
        TASKS: partial(_convert_task, rows.get(JOBS, {})),
        **{table: partial(_convert_specs, msgspec.msgpack.Decoder(kind).decode) for table, kind in _TYPES.items()},
    }
    changes: list[Put] = []
    for table, convert in converters.items():
        # A failover agent records the format in etcd, but never sees the few rows in the host's own file.
        if not is_converted or table in HOST_LOCAL_TABLES:
            changes += _changed_rows(table, rows.get(table, {}), convert)
    return changes if is_converted or not rows else [*changes, FORMAT_ROW]


def with_changes(rows: Rows, changes: list[Put]) -> Rows:
    tables = {table: dict(rows.get(table, {})) for table in {change.table for change in changes}}
    for change in changes:
        tables[change.table][change.key] = change.value
    return {**rows, **tables}


def converted(rows: Rows) -> Rows:
    """Return the rows in the current format, for a reader that may not write to their ledger."""
    return with_changes(rows, conversions(rows))


def _changed_rows(table: str, stored: Mapping[str, bytes], convert: Callable[[str, bytes], bytes]) -> Iterator[Put]:
    for key, row in stored.items():
        try:
            new_row = convert(key, row)
        except ValueError, KeyError:  # The row is undecodable, or refers to a missing one.
            continue
        if new_row is not row:
            yield Put(table, key, new_row)


def _convert_specs(decode: Callable[[bytes], object], _key: str, row: bytes) -> bytes:
    old = decode(row)
    new = upgrade(old)
    return row if new is old else UNCONVERTED.encode(new)


def _convert_job(decode: Callable[[bytes], JobRecord], _key: str, row: bytes) -> bytes:
    whole_row = with_stripped_parts(row)
    old = decode(whole_row)
    new = upgrade_job(old)
    return whole_row if new is old else encode_job_row(new, UNCONVERTED)


def _convert_task(jobs: Mapping[str, bytes], key: str, row: bytes) -> bytes:
    if _PREEMPTED.encode() not in row:  # There can be a million tasks.
        return row
    job, _, _ = key.partition(".")
    old = msgspec.msgpack.decode(row, type=TaskRecord)
    new = upgrade_task(old, msgspec.msgpack.decode(jobs[job], type=_Submission).submitted_unix_s)
    return row if new == old else UNCONVERTED.encode(new)


class _Submission(msgspec.Struct):
    submitted_unix_s: float


def with_stripped_parts(row: bytes) -> bytes:
    """Migration 8: move the parts of a finished job's spec back from `stripped`, before the row is decoded.

    Raises msgspec.DecodeError if the row is damaged.
    """
    # Searching for the encoded key avoids decoding the other rows. In MessagePack, 0xa8 starts a string of 8 bytes.
    if b"\xa8stripped" not in row:
        return row
    record = msgspec.msgpack.decode(row, type=dict[str, msgspec.Raw])
    spec = msgspec.msgpack.decode(record.get("spec", b""), type=dict[str, msgspec.Raw])
    if "stripped" not in spec:
        return row
    parts = msgspec.msgpack.decode(spec.pop("stripped"), type=bytes)
    spec |= msgspec.msgpack.decode(parts, type=dict[str, msgspec.Raw])
    return msgspec.msgpack.encode({**record, "spec": spec})


def upgrade_job(record: JobRecord) -> JobRecord:
    """Return a job with its complete environment in the current form. A current record is returned itself."""
    reason = record.why_cancelled
    if not record.canceller and reason.startswith(_CANCELLED_BY):
        record = replace(record, canceller=reason.removeprefix(_CANCELLED_BY))
    if not record.unmet and reason.startswith(_NEVER_SATISFIED):
        record = replace(record, unmet=True)
    return upgrade(record)


def upgrade_task(task: TaskRecord, submitted_unix_s: float) -> TaskRecord:
    """Give each preempted attempt a time of preemption, which is its end, or else the job's submission."""

    def with_time[A: (TaskRecord, PreviousAttempt)](attempt: A) -> A:
        if attempt.preempted_unix_s or not attempt.reason.startswith(_PREEMPTED):
            return attempt
        ended_unix_s = attempt.result.ended_unix_s if attempt.result is not None else 0.0
        return replace(attempt, preempted_unix_s=ended_unix_s or submitted_unix_s)

    if task.previous:
        task = replace(task, previous=tuple(map(with_time, task.previous)))
    return with_time(task) if task.state is State.LOST else task
