"""Combine the ledgers of a backup into the ledger of one new node. This module is pure.

Jobs keep their IDs. A job ID contains a node number, so the new ledger gets one closed timeline for each number (see
`scheduler/model/timeline.py`), just like a node that has been renumbered. The new hosts can therefore have any names,
and there can be fewer of them.

A ledger can have only a few timelines. The jobs of a larger cluster are divided into parts, one for each new node.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import msgspec

from node.ledger.home_record import LOCATION_TABLE
from node.ledger.protocol import Content
from node.ledger.row_check import AGENT_TABLE, number_key
from scheduler.core.records import (
    ENVIRONMENTS,
    HOST_LOCAL_TABLES,
    JOBS,
    META,
    SCHEDULES,
    SERVICES,
    SETTINGS,
    SITES,
    TASKS,
    TIMELINES,
    USAGE,
    get_meta_number,
    parse_task_key,
    read_table,
)
from scheduler.core.versioned_map import version_key
from scheduler.home.archived import KEYS_PREFIX, SPANS_ROW, Spans, extend_spans, read_spans
from scheduler.home.job_ids import last_sequence
from scheduler.home.usage import UsageTotals
from scheduler.migrations.settings import read_settings
from scheduler.model.job_id import home_number, split_job_id
from scheduler.model.schedule import ScheduleEntry
from scheduler.model.service import ServiceEntry
from scheduler.model.settings import SettingEntry
from scheduler.model.site import SiteRecord
from scheduler.model.timeline import TIMELINES_MAX, Timeline

NUMBERS_PER_PART = TIMELINES_MAX // 2
"""Half of the timelines stay free, because each later restore or renumbering of the node adds one."""
REPLICATED_TABLES: dict[str, type[Any]] = {SETTINGS: SettingEntry, SERVICES: ServiceEntry, SCHEDULES: ScheduleEntry}
_SPECIAL_TABLES = {*HOST_LOCAL_TABLES, *REPLICATED_TABLES, AGENT_TABLE, META, JOBS, TASKS, USAGE, SITES, LOCATION_TABLE}


def parts_of(ledgers: Sequence[Content]) -> list[list[int]]:
    """Return the node numbers of the jobs in each part. There is always at least one part."""
    ledger_numbers = {home_number(int(job)) for rows in ledgers for job in rows.get(JOBS, ())}
    numbers = sorted(ledger_numbers | _archived(ledgers).keys())
    if not numbers:
        return [[]]
    return [numbers[first : first + NUMBERS_PER_PART] for first in range(0, len(numbers), NUMBERS_PER_PART)]


def count_records(ledgers: Sequence[Content], table: str) -> int:
    """Return the number of distinct records in a table of all ledgers, without the deleted ones."""
    if table in REPLICATED_TABLES:
        return sum(entry.value is not None for entry, _ in _newest_entries(ledgers, table).values())
    return len({key for rows in ledgers for key in rows.get(table, ())})


def merge(ledgers: Sequence[Content], part: int, number: int, timeline_id: str) -> Content:
    """Return the ledger of a new node with the jobs of one part, which counts from 1.

    `number` is the node's configured number, or 0 to reuse one from the part. The first part also has the sites and
    the daily usage. State that describes the old hosts, such as containers, cordons and votes, is dropped.
    """
    numbers = parts_of(ledgers)[part - 1]
    merged: defaultdict[str, dict[str, bytes]] = defaultdict(dict)
    for rows in ledgers:
        merged[JOBS] |= {key: row for key, row in rows.get(JOBS, {}).items() if home_number(int(key)) in numbers}
        merged[ENVIRONMENTS] |= rows.get(ENVIRONMENTS, {})  # The agent deletes those of other parts when it starts.
        merged[TASKS] |= {
            key: row for key, row in rows.get(TASKS, {}).items() if home_number(parse_task_key(key)[0]) in numbers
        }
        if part == 1:
            for table in rows.keys() - _SPECIAL_TABLES:
                merged[table] |= rows[table]
    for table in REPLICATED_TABLES:
        merged[table] = {key: row for key, (_, row) in _newest_entries(ledgers, table).items()}
    merged[USAGE] = _usage(ledgers, merged[JOBS], daily=part == 1)
    merged[SITES] = _sites(ledgers) if part == 1 else {}
    archived = {key: span for key, span in _archived(ledgers).items() if key in numbers}
    if archived:
        merged[META][SPANS_ROW] = msgspec.msgpack.encode(archived)
        batches = (row for rows in ledgers for key, row in rows.get(META, {}).items() if key.startswith(KEYS_PREFIX))
        merged[META] |= {f"{KEYS_PREFIX}{position}": row for position, row in enumerate(batches)}
    ids = [int(key) for key in merged[JOBS]]
    for span in archived.values():
        ids.extend(span)
    timelines = [_timeline(ledgers, ids, node_number, timeline_id) for node_number in numbers]
    merged[META]["epoch"] = b"%d" % max((get_meta_number(rows, "epoch") for rows in ledgers), default=0)
    if timelines:
        merged[META][TIMELINES] = msgspec.json.encode(timelines)
    if not number:
        number = numbers[0] if numbers else 1
    merged[AGENT_TABLE] = {number_key(number): b"%d" % number}
    return {table: rows for table, rows in merged.items() if rows}


def _newest_entries(ledgers: Sequence[Content], table: str) -> dict[str, tuple[Any, bytes]]:
    """Return the newest entry and its row for each key of a replicated table."""
    read = read_settings if table == SETTINGS else partial(read_table, table=table, kind=REPLICATED_TABLES[table])
    entries = [(entry, rows[table][key]) for rows in ledgers for key, entry in read(rows).items()]
    return {entry.name: (entry, row) for entry, row in sorted(entries, key=lambda pair: version_key(pair[0]))}


def _archived(ledgers: Sequence[Content]) -> Spans:
    spans: Spans = {}
    for rows in ledgers:
        for span in read_spans(rows).values():
            extend_spans(spans, *span)
    return spans


def _timeline(ledgers: Sequence[Content], ids: Iterable[int], number: int, timeline_id: str) -> Timeline:
    sequences = [split_job_id(id_)[0] for id_ in ids if home_number(id_) == number]
    last = max(*sequences, *(last_sequence(rows, number) for rows in ledgers))
    return Timeline(timeline_id, min(sequences), last, number)


def _usage(ledgers: Sequence[Content], jobs: dict[str, bytes], *, daily: bool) -> dict[str, bytes]:
    totals: defaultdict[str, UsageTotals] = defaultdict(UsageTotals)
    for rows in ledgers:
        for key, used in read_table(rows, USAGE, UsageTotals).items():
            if key.startswith("job/"):
                is_included = key.removeprefix("job/") in jobs
            else:
                is_included = daily
            if is_included:
                totals[key] += used
    return {key: msgspec.msgpack.encode(used) for key, used in totals.items()}


def _sites(ledgers: Sequence[Content]) -> dict[str, bytes]:
    """Return each site's row. If two controllers had a site, the one that woke it last wins."""
    records = [
        (record.woken_unix_s, key, rows[SITES][key])
        for rows in ledgers
        for key, record in read_table(rows, SITES, SiteRecord).items()
    ]
    return {key: row for _, key, row in sorted(records)}
