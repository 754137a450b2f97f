"""The rows of the ledger: tables, keys and encodings. One row a job, one a task that was ever attempted.

jobs         JOB                 JobRecord: written when taken and when cancelled
tasks        JOB.INDEX           TaskRecord: written for each attempt and each end, not for progress in between,
                                 which node and home tell each other anew after a restart
allocations  JOB.INDEX.ATTEMPT   AllocationRecord: written when admitted, frozen by preemption, thawed, and ended,
                                 removed when its home took the end
settings     KIND/NAME           Entry: the cluster's settings, the same on every node
learnt       node                History: how this node's tasks behave (overcommit/history.py), after each step
services     OWNER/NAME          ServiceEntry: the cluster's services, the same on every node
schedules    OWNER/NAME          ScheduleEntry: the cluster's schedules, the same on every node
sites        KEY                 SiteRecord: written when made, woken, frozen, thawed and asleep again
usage        DAY/ACCOUNT/USER    Used: what attempts of this home's jobs used that ended that day; also job/JOB
meta         sequence            highest job sequence among dropped jobs, so that ids are never reused
meta         epoch               highest epoch this node has led with
meta         home.NUMBER         KnownHome: which node has, or had, this number
meta         moment.OWNER/NAME   Vote: the last moment of a schedule for which this node let another one start a run
meta         range.ID            RangeRecord: untouched tasks of an array that are bound to a node, for a second or two
meta         may_lack_commits    there where the ledger was restored from a backup, repaired, or replaced by an older
                                 file: commits that were acknowledged may be missing, ids given out since among them
                                 (node/ledger/origin.py). Delete it in the commit that makes new ids safe
meta         timelines           Timelines: which job ids this ledger knows to be its own, as JSON
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

import msgspec

from scheduler.core.effects import Effects
from scheduler.model.condition import FreezeTotals, FrozenFor
from scheduler.model.job import JobRecord
from scheduler.model.task import Allocation, AllocationId, Result, TaskRecord

JOBS = "jobs"
TASKS = "tasks"
ALLOCATIONS = "allocations"
META = "meta"
TIMELINES = "timelines"
HOME = "home."
VOTE = "moment."
RANGE = "range."
MAY_LACK_COMMITS = "may_lack_commits"
LEARNED = "learnt"
SETTINGS = "settings"
SERVICES = "services"
SCHEDULES = "schedules"
SITES = "sites"
USAGE = "usage"
TABLES = (JOBS, TASKS, ALLOCATIONS, LEARNED, META, SCHEDULES, SERVICES, SETTINGS, SITES, USAGE)
HOST_LOCAL_TABLES = frozenset({ALLOCATIONS, LEARNED})
"""Tables that must survive the agent, but not the host: when a host loses power its containers are gone too, and their
homes find out by asking (Census)."""

Rows = Mapping[str, Mapping[str, bytes]]
T = TypeVar("T")


class AllocationRecord(msgspec.Struct, frozen=True, gc=False):
    """What a node keeps of an allocation: the order, and the result once there is one.

    `unhealthy`: why it is being ended, if its checks are the reason. `frozen_for`: the job of a higher tier for which
    it was frozen, or is about to be, or thaws; written before, and forgotten after, when it counts as `stood`.
    `sent_away`: why it is being ended, if the node is short of what it promised.
    """

    allocation: Allocation
    result: Result | None = None
    unhealthy: str = ""
    frozen_for: FrozenFor | None = None
    stood: FreezeTotals | None = None
    sent_away: str = ""


_encoder = msgspec.msgpack.Encoder()


def put_job(fx: Effects, record: JobRecord) -> int:
    """Write a job's row; return its size in bytes."""
    row = _encoder.encode(record)
    fx.put(JOBS, str(record.id), row)
    return len(row)


def put_task(fx: Effects, job: int, index: int, record: TaskRecord) -> None:
    fx.put(TASKS, f"{job}.{index}", _encoder.encode(record))


def delete_task(fx: Effects, job: int, index: int) -> None:
    fx.delete(TASKS, f"{job}.{index}")


def put_allocation(fx: Effects, record: AllocationRecord) -> None:
    fx.put(ALLOCATIONS, str(record.allocation.id), encode_allocation(record))


def encode_allocation(record: AllocationRecord) -> bytes:
    return _encoder.encode(record)


def delete_allocation(fx: Effects, id_: AllocationId) -> None:
    fx.delete(ALLOCATIONS, str(id_))


def put_meta_number(fx: Effects, key: str, value: int) -> None:
    fx.put(META, key, str(value).encode())


def get_meta_number(rows: Rows, key: str) -> int:
    """Read a number from meta; 0 when it was never written."""
    return int(rows.get(META, {}).get(key, b"0"))


def read_table(rows: Rows, table: str, kind: type[T]) -> dict[str, T]:
    """Decode a whole table; raises msgspec.DecodeError on a row this version can't read."""
    decoder = msgspec.msgpack.Decoder(kind)
    return {key: decoder.decode(value) for key, value in rows.get(table, {}).items()}


def parse_task_key(key: str) -> tuple[int, int]:
    """Split a task's key into (job, index)."""
    job, index = key.split(".")
    return int(job), int(index)
