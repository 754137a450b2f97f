"""The ledger's schema: tables, keys and encodings. There is one row per job, and one per task that has been attempted.

Table        Key                Value
jobs         JOB                JobRecord. Written on submission and on cancellation.
environments KEY                The variables that several jobs share (model/environment.py).
tasks        JOB.INDEX          TaskRecord. Written when an attempt is created or finishes. Progress in
                                between is not stored, because node and home resynchronize after a restart.
allocations  JOB.INDEX.ATTEMPT  AllocationRecord. Written on admission, freeze by preemption, thaw and exit.
                                Deleted when the home acknowledges the result.
specs        HASH               JobSpec. A large spec that allocations refer to (executor/allocation_rows.py).
settings     KIND/NAME          SettingEntry. Replicated to every node.
learnt       node               The usage history of this node's tasks (overcommit/history.py).
                                Written after each learning step.
services     OWNER/NAME         ServiceEntry. Replicated to every node.
schedules    OWNER/NAME         ScheduleEntry. Replicated to every node.
sites        KEY                SiteRecord. Written when a site is created, woken, frozen, thawed or stopped.
usage        DAY/ACCOUNT/USER   The usage of this home's attempts on that day.
usage        job/JOB            The usage of one job.
usage        job/JOB/ACCOUNT    The usage of a job in an account that it has left.
meta         sequence           The highest sequence number of any dropped job, so that IDs are never reused.
meta         archived           Spans. The lowest and highest ID of the jobs that have moved to the archive.
meta         archived-keys.N    The hashed idempotency keys of one batch of archived jobs.
meta         format             Present once all rows have the current form (migrations/rows.py).
meta         epoch              The highest epoch in which this node was the queue leader.
meta         home.NUMBER        KnownHome. The node that has, or had, this node number.
meta         lease.NODE         LeaseRecord. The witnesses of a node's write lease for this home's tasks.
meta         vote.NODE/HOME     Present while a write lease may use a long vote of this node (executor/witness.py).
meta         meter.ALLOCATION   Meter. The usage of a live attempt that has already been counted.
meta         moment.OWNER/NAME  Vote. The latest scheduled time for which this node granted a vote.
meta         range.ID           RangeRecord. Unstarted array tasks that are bound to a node for a second or two.
meta         may_lack_commits   Present if the ledger was restored, repaired or replaced by an older file, so
                                that acknowledged commits and issued IDs may be missing (node/ledger/origin.py).
                                Delete it in the same commit that makes new IDs safe.
meta         timelines          Timelines, as JSON. The job IDs that this ledger is responsible for.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import cache

import msgspec
from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.model.condition import FreezeTotals, FrozenFor
from scheduler.model.encoding import Encoder
from scheduler.model.environment import Base, EnvironmentReference, SharedEnvironment
from scheduler.model.gpu_usage import GpuTally
from scheduler.model.job import JobRecord
from scheduler.model.task import Allocation, AllocationId, Result, TaskRecord

JOBS = "jobs"
ENVIRONMENTS = "environments"
TASKS = "tasks"
ALLOCATIONS = "allocations"
ALLOCATION_SPECS = "specs"
META = "meta"
TIMELINES = "timelines"
HOME = "home."
VOTE = "moment."
METER = "meter."
RANGE = "range."
WRITE_LEASE = "lease."
LONG_VOTE = "vote."
MAY_LACK_COMMITS = "may_lack_commits"
LEARNED = "learnt"
SETTINGS = "settings"
SERVICES = "services"
SCHEDULES = "schedules"
SITES = "sites"
USAGE = "usage"
HOST_LOCAL_TABLES = frozenset({ALLOCATIONS, ALLOCATION_SPECS, LEARNED})
"""The tables that must survive an agent restart but not a host failure.

When a host loses power, its containers are gone too, and their homes detect that with `Reconcile`.
"""
TABLES = (JOBS, ENVIRONMENTS, TASKS, META, SCHEDULES, SERVICES, SETTINGS, SITES, USAGE, *sorted(HOST_LOCAL_TABLES))

Rows = Mapping[str, Mapping[str, bytes]]


class AllocationRecord(msgspec.Struct, frozen=True, gc=False):
    """The executing node's durable record of an allocation, with its result once it has one."""

    allocation: Allocation
    result: Result | None = None
    unhealthy: str = ""
    """The reason why the allocation is being stopped, if it failed its health checks."""
    frozen_for: FrozenFor | None = None
    """The higher-tier job that the allocation is frozen for.

    It is written before the freeze and cleared after the thaw, when the freeze is added to `stood`.
    """
    stood: FreezeTotals | None = None
    sent_away: str = ""
    """The reason why the allocation is being evicted, if the node ran out of overcommitted resources."""
    spec_key: str = ""
    """If set, the allocation's spec is incomplete, and the complete one has this key in `ALLOCATION_SPECS`."""
    gpus: tuple[GpuTally, ...] = ()


def put_job(fx: Effects, record: JobRecord) -> int:
    """Write a job's row and return its size in bytes."""
    row = encode_job_row(record, fx.encoder)
    fx.put(JOBS, str(record.id), row)
    return len(row)


def encode_job_row(record: JobRecord, encoder: Encoder) -> bytes:
    """Encode a job's record without the variables that the base of its environment has."""
    record = encoder.convert(record)  # This can change the variables.
    environment = record.spec.env
    if isinstance(environment, SharedEnvironment):
        reference = EnvironmentReference(environment.base.key, environment.pieces)
        record = replace(record, spec=replace(record.spec, env=()), environment=reference)
    return encoder.encode(record)


def read_jobs(rows: Rows) -> Iterator[JobRecord]:
    """Return the records of all jobs with their complete environments."""
    return map(job_decoder(rows), rows.get(JOBS, {}).values())


def job_decoder(rows: Rows) -> Callable[[bytes], JobRecord]:
    """Return a function that decodes a job's row, and completes its environment with a base from `rows`."""
    decode_row = msgspec.msgpack.Decoder(JobRecord).decode

    @cache
    def base(key: str) -> Base:
        return Base.decode(key, rows[ENVIRONMENTS][key])

    @cache
    def expand(reference: EnvironmentReference) -> SharedEnvironment:
        return base(reference.key).expand(reference.pieces)

    def decode(row: bytes) -> JobRecord:
        record = decode_row(row)
        if record.environment is msgspec.UNSET:
            return record
        return replace(record, spec=replace(record.spec, env=expand(record.environment)), environment=msgspec.UNSET)

    return decode


def put_task(fx: Effects, job: int, index: int, record: TaskRecord) -> None:
    fx.put(TASKS, f"{job}.{index}", fx.row(record))


def delete_task(fx: Effects, job: int, index: int) -> None:
    fx.delete(TASKS, f"{job}.{index}")


def put_allocation(fx: Effects, record: AllocationRecord) -> None:
    fx.put(ALLOCATIONS, str(record.allocation.id), fx.row(record))


def delete_allocation(fx: Effects, id_: AllocationId) -> None:
    fx.delete(ALLOCATIONS, str(id_))


def put_meta_number(fx: Effects, key: str, value: int) -> None:
    fx.put(META, key, str(value).encode())


def get_meta_number(rows: Rows, key: str) -> int:
    """Read a number from the meta table. Return 0 if it was never written."""
    return int(rows.get(META, {}).get(key, b"0"))


def read_table[T](rows: Rows, table: str, kind: type[T]) -> dict[str, T]:
    """Decode a whole table. Raises msgspec.DecodeError if a row is unreadable."""
    decode = msgspec.msgpack.Decoder(kind).decode
    return {key: decode(row) for key, row in rows.get(table, {}).items()}


def read_tasks_by_job(rows: Rows) -> Iterator[tuple[int, dict[int, TaskRecord]]]:
    """Yield each job's task records by index. Decoding all jobs at once would need much more memory."""
    decode = msgspec.msgpack.Decoder(TaskRecord).decode
    stored = rows.get(TASKS, {})
    keys_by_job: dict[str, list[str]] = {}
    for key in stored:
        keys_by_job.setdefault(key[: key.index(".")], []).append(key)
    for job, task_keys in keys_by_job.items():
        index_start = len(job) + 1  # A key is JOB.INDEX.
        yield int(job), {int(key[index_start:]): decode(stored[key]) for key in task_keys}


def parse_task_key(key: str) -> tuple[int, int]:
    """Parse a task's key into (job, index)."""
    job, index = key.split(".")
    return int(job), int(index)
