"""Check at startup that this version can decode every row of a ledger.

SQLite and etcd detect damage to the storage, but not invalid contents. An undecodable row must neither crash the agent
later nor be skipped, which would silently lose its job.
"""

from collections import deque
from collections.abc import Callable, Container, Iterator
from typing import Any, NamedTuple

import msgspec

from node.ledger.protocol import Content, LedgerCorrupt
from node.ledger.sqlite.database_file import RECOVERY_ADVICE, ROWS_NAMED_MAX
from scheduler.core.records import (
    ALLOCATION_SPECS,
    ALLOCATIONS,
    ENVIRONMENTS,
    JOBS,
    META,
    SCHEDULES,
    SERVICES,
    SETTINGS,
    SITES,
    TASKS,
    USAGE,
    AllocationRecord,
    parse_task_key,
    read_table,
    read_tasks_by_job,
)
from scheduler.executor.draining import DRAIN_KEY, DrainRecord
from scheduler.home.usage import UsageTotals
from scheduler.migrations.settings import read_settings
from scheduler.model.environment import Variables
from scheduler.model.formatting import abbreviate_list
from scheduler.model.job import JobRecord, JobSpec
from scheduler.model.job_id import SHORT_NUMBER_MAX
from scheduler.model.schedule import ScheduleEntry
from scheduler.model.service import ServiceEntry
from scheduler.model.settings import SettingEntry
from scheduler.model.site import SiteRecord
from scheduler.model.task import TaskRecord

WRONG_KEY = "its key does not match its contents"
AGENT_TABLE = "agent"
NUMBER_KEY = "number"
LONG_NUMBER_KEY = "long_number"
"""The keys for the node number, which identifies the home node in a job ID.

Numbers that the first release would misread use the second key.
"""

_KINDS: dict[str, tuple[type, Callable[[str, Any], object]]] = {
    ENVIRONMENTS: (Variables, lambda key, record: key),
    ALLOCATION_SPECS: (JobSpec, lambda key, record: key),
    JOBS: (JobRecord, lambda key, record: key == str(record.id)),
    TASKS: (TaskRecord, lambda key, record: parse_task_key(key)),
    ALLOCATIONS: (AllocationRecord, lambda key, record: key == str(record.allocation.id)),
    SCHEDULES: (ScheduleEntry, lambda key, record: key == record.name),
    SERVICES: (ServiceEntry, lambda key, record: key == record.name),
    SETTINGS: (SettingEntry, lambda key, record: key == record.name),
    SITES: (SiteRecord, lambda key, record: key == record.site.key),
    USAGE: (UsageTotals, lambda key, record: "/" in key),
}
"""For each table, the row type and a check that a row is stored under its own key. Shared rows come first."""
_NUMBERS = (
    (META, "sequence"), (META, "epoch"), (META, DRAIN_KEY), (AGENT_TABLE, NUMBER_KEY), (AGENT_TABLE, LONG_NUMBER_KEY),
)  # fmt: skip


def node_number(rows: Content) -> int:
    """Return the number of the ledger's node, or 0 if it has none."""
    agent_rows = rows.get(AGENT_TABLE, {})
    return int(agent_rows.get(NUMBER_KEY) or agent_rows.get(LONG_NUMBER_KEY) or 0)


def number_key(number: int) -> str:
    """Return the key under which a node number is stored."""
    return NUMBER_KEY if number <= SHORT_NUMBER_MAX else LONG_NUMBER_KEY


class BadRow(NamedTuple):
    """A row that cannot be decoded, with the reason."""

    table: str
    key: str
    why: str


def check_rows(rows: Content, where: str) -> None:
    """Raise LedgerCorrupt if any row cannot be decoded. `where` describes the ledger in the message."""
    if bad_rows := list(find_bad_rows(rows)):
        named = abbreviate_list([f"{row.table}/{row.key} ({row.why})" for row in bad_rows], ROWS_NAMED_MAX)
        raise LedgerCorrupt(f"Cannot load {where}: these rows are damaged: {named}. {RECOVERY_ADVICE}")


def find_bad_rows(rows: Content) -> Iterator[BadRow]:
    """Yield the rows that cannot be decoded."""
    shared_keys = {*rows.get(ENVIRONMENTS, ()), *rows.get(ALLOCATION_SPECS, ())}
    for table in _KINDS:
        if not _table_error(rows, table, shared_keys):  # check single rows only if the table fails
            continue
        for key, row in rows[table].items():
            if reason := _table_error({table: {key: row}}, table, shared_keys):
                shared_keys.discard(key)
                yield BadRow(table, key, reason)
    for table, key in _NUMBERS:
        value = rows.get(table, {}).get(key)
        if value is not None and (reason := _value_error(key, value)):
            yield BadRow(table, key, reason)


def _table_error(rows: Content, table: str, shared_keys: Container[str]) -> str:
    kind, has_own_key = _KINDS[table]
    try:
        if table == TASKS:  # There can be a million, so they are decoded job by job.
            deque(read_tasks_by_job(rows), maxlen=0)  # Consume the iterator only for its errors.
            return ""
        if table == USAGE:  # There can be millions.
            deque(map(msgspec.msgpack.Decoder(kind).decode, rows.get(USAGE, {}).values()), maxlen=0)
            return "" if all(has_own_key(key, None) for key in rows.get(USAGE, ())) else WRONG_KEY
        records: dict[str, Any] = read_settings(rows) if table == SETTINGS else read_table(rows, table, kind)
        referenced_keys = map(_shared_key, records.values())
        if any(key and key not in shared_keys for key in referenced_keys):
            return "the row with its environment is missing or damaged"
        if all(has_own_key(key, record) for key, record in records.items()):
            return ""
    except (msgspec.DecodeError, ValueError) as error:  # ValueError: invalid UTF-8 or non-numeric keys
        return str(error)
    return WRONG_KEY


def _shared_key(record: object) -> str:
    """Return the key of the row that has the rest of a record, or "" if the record is complete."""
    if isinstance(record, JobRecord) and record.environment is not msgspec.UNSET:
        return record.environment.key
    return record.spec_key if isinstance(record, AllocationRecord) else ""


def _value_error(key: str, value: bytes) -> str:
    try:
        if key == DRAIN_KEY:
            msgspec.msgpack.decode(value, type=DrainRecord)
        else:
            int(value)
    except (msgspec.DecodeError, ValueError) as error:
        return str(error)
    return ""
