"""Handle the rows of a job list as encoded JSON, so that no node builds objects for a row that it only passes on.

The scheduler stores each row as an operator sees it. Redaction and the selection of fields apply to a reader's copy.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any

import msgspec
import trio

from node.api.framework.redaction import may_name_jobs, redact_for_caller
from node.api.framework.request import RequestContext
from node.api.schema import render
from node.api.schema.documents import AskedDocument, JobSummaryDocument
from node.base.errors import InvalidValue
from scheduler.queries.job_list import JobFilter
from scheduler.queries.job_rows import LongRow, Row, Template
from scheduler.queries.views import JobSummary

SPLIT_ROWS = 2_000
ALWAYS_SENT = ("id", "submitted_unix_s", "ended_unix_s", "aliases", "eligible_unix_s", "untried_sizes")
"""The fields with which a node merges and filters the lists of other nodes, and a client selects its rows."""
FIELDS = frozenset(
    (*JobSummaryDocument.__struct_fields__, *(f"asked.{name}" for name in AskedDocument.__struct_fields__))
)

Batches = Iterator[list[Row]]


class Position(msgspec.Struct, frozen=True, order=True, gc=False):
    submitted_unix_s: float
    id: int


_encode = msgspec.json.Encoder().encode
decode_summary = msgspec.json.Decoder(JobSummaryDocument).decode
decode_summaries = msgspec.json.Decoder(list[JobSummaryDocument]).decode
_decode_position = msgspec.json.Decoder(Position).decode
_split_array = msgspec.json.Decoder(list[msgspec.Raw]).decode


def encode_summary(job: JobSummary) -> bytes:
    return _for_storage(render.summary(job))


def template_of(job: JobSummary) -> Template:
    document = render.summary(job)
    return lambda record: _for_storage(render.with_identity(document, record))


def _for_storage(job: JobSummaryDocument) -> bytes:
    return bytes(memoryview(_encode(job)))  # The encoder's result has spare capacity, which a stored row would waste.


def row_of(job: JobSummaryDocument) -> Row:
    return job.submitted_unix_s, job.id, _encode(job)


def split_pages(pages: Iterable[bytes]) -> Batches:
    """Yield the rows of JSON arrays. The list of a failed home node is a single page of any length."""
    for page in pages:
        items = _split_array(page)
        for first in range(0, len(items), SPLIT_ROWS):
            batch = items[first : first + SPLIT_ROWS]
            pairs = zip(map(_decode_position, batch), batch, strict=True)
            yield [(job.submitted_unix_s, job.id, bytes(encoded)) for job, encoded in pairs]


def join_rows(rows: Iterable[Row]) -> bytes:
    """Return the rows as a JSON array."""
    return _json_array([encoded for _, _, encoded in rows])


def _json_array(items: list[bytes]) -> bytes:
    """Join encoded items with a single copy. This changes `items`."""
    if not items:
        return b"[]"
    items[0] = b"[" + items[0]
    items[-1] += b"]"
    return b",".join(items)


async def local_rows(context: RequestContext, job_filter: JobFilter, page_bytes: int = 0) -> list[Row]:
    batches = context.services.jobs.machine.job_rows(job_filter, encode_summary, template_of)
    return await collect(for_caller(context, batches), context.services.job_list_cache.building, page_bytes)


def for_caller(context: RequestContext, batches: Iterable[list[Row] | LongRow]) -> Batches:
    """Yield the scheduler's rows as the caller may see them. Each batch has a bounded cost, and may be empty."""
    fields = read_fields(context)
    for batch in batches:
        if isinstance(batch, LongRow):
            yield from (select_fields(rows, fields) for rows in _build_long_row(context, batch))
        else:
            yield select_fields(_redact(context, batch), fields)


def _redact(context: RequestContext, rows: list[Row]) -> list[Row]:
    if context.principal.operator:
        return rows
    redacted = list(rows)
    for index, (_, _, encoded) in enumerate(rows):
        if may_name_jobs(encoded):
            redacted[index] = row_of(redact_for_caller(context, decode_summary(encoded)))
    return redacted


def _build_long_row(context: RequestContext, job: LongRow) -> Batches:
    parts = []
    for part in job.parts:
        tasks = redact_for_caller(context, render.summary(part)).listed
        parts.append(_encode(tasks)[1:-1])  # without the array's brackets
        yield []  # lets `collect` run other trio tasks
    document = redact_for_caller(context, render.summary(job.summary))
    yield [row_of(msgspec.structs.replace(document, listed=msgspec.Raw(_json_array(parts))))]


async def collect(batches: Batches, turn: trio.Lock, page_bytes: int = 0) -> list[Row]:
    """Return all rows, or the first ones that fill `page_bytes`. Other trio tasks run between any two batches."""
    rows: list[Row] = []
    size_bytes = 0
    while True:
        async with turn:
            batch = next(batches, None)
        if batch is None:
            return rows
        if not page_bytes:
            rows += batch
            continue
        for row in batch:
            rows.append(row)
            _, _, encoded = row
            size_bytes += len(encoded)
            if size_bytes >= page_bytes:
                return rows


def read_fields(context: RequestContext) -> frozenset[str]:
    """Return the fields that a request selects. The empty set selects all. Raises InvalidValue for an unknown name."""
    if not context.declares("fields"):
        return frozenset()
    names = frozenset(filter(None, context.text("fields").split(",")))
    if unknown := names - FIELDS:
        raise InvalidValue("fields", min(unknown)[:80], "Use fields of a listed job, such as `state,asked.partition`.")
    return names


def select_fields(rows: Sequence[Row], fields: frozenset[str]) -> list[Row]:
    if not fields:
        return list(rows)
    decode = _selecting_decoder(fields).decode
    return [(submitted_unix_s, job_id, _encode(decode(encoded))) for submitted_unix_s, job_id, encoded in rows]


@lru_cache(maxsize=32)
def _selecting_decoder(fields: frozenset[str]) -> msgspec.json.Decoder[Any]:
    """Return a decoder that skips all other fields, and leaves the values of these encoded."""
    # The decoder is fastest if it has the fields in the order of the row.
    selected = fields.union(ALWAYS_SENT)
    types: dict[str, Any] = {name: msgspec.Raw for name in JobSummaryDocument.__struct_fields__ if name in selected}
    request_types = {name: msgspec.Raw for name in AskedDocument.__struct_fields__ if f"asked.{name}" in selected}
    if request_types:
        types.setdefault("asked", _optional_fields(request_types))
    return msgspec.json.Decoder(_optional_fields(types))


def _optional_fields(types: dict[str, Any]) -> type[msgspec.Struct]:
    return msgspec.defstruct("Selection", [(name, kind, msgspec.UNSET) for name, kind in types.items()], gc=False)
