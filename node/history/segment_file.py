"""Write and read one segment of the job archive, which is an immutable SQLite file. All calls block.

The table `jobs` is the index. The jobs themselves are in compressed blocks. A block has consecutive jobs of the same
owners, which repeat their scripts and therefore compress well. It also has the bases of their environments.
"""

import enum
import hashlib
import json
import os
import sqlite3
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import msgspec

from cluster.history import Segment
from node.host.durable_file import sync_directory, write_durably
from scheduler.home.archived import FinishedJob, decode_jobs, encode_job, last_id
from scheduler.home.jobs import Job
from scheduler.model.encoding import Encoder
from scheduler.model.environment import base_of
from scheduler.queries.job_list import EVERY_JOB, JobFilter

BLOCK_BYTES = 64 << 10
SHARING_BLOCK_BYTES = 4 << 20
"""A block grows to this size if the next block would have to repeat the base of an environment."""
PIECE_BYTES = 1 << 20
DIGEST_LENGTH = 32
_SCHEMA = """
    PRAGMA user_version = 1;
    CREATE TABLE origin (home TEXT, written REAL);
    CREATE TABLE blocks (number INTEGER PRIMARY KEY, data BLOB);
    CREATE TABLE jobs (
        id INTEGER PRIMARY KEY, last_id INTEGER, submitted REAL, ended REAL, owner TEXT, name TEXT, state TEXT,
        service TEXT, workflow TEXT, first_run INTEGER, unmet INTEGER, tasks INTEGER, block INTEGER
    );
"""
_INDEXES = """
    CREATE INDEX by_time ON jobs (submitted);
    CREATE INDEX by_owner ON jobs (owner, submitted);
"""
_INSERT_JOB = "INSERT OR REPLACE INTO jobs VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_INSERT_BLOCK = "INSERT INTO blocks (data) VALUES (?)"
_ID_MAX = 2**63 - 1

Block = dict[int | str, bytes]
"""Encoded jobs by ID, and encoded bases by key."""

_decode_block = msgspec.msgpack.Decoder(Block).decode


class Order(enum.StrEnum):
    SUBMISSION = "submission"
    ID = "id"


class Query(msgspec.Struct, frozen=True):
    """A search for the archived jobs that match all fields. A field at its default value does not filter."""

    jobs: JobFilter = EVERY_JOB
    order: Order = Order.SUBMISSION
    home: str = ""
    number: int = 0
    """The node number in the jobs' IDs."""
    from_id: int = 0
    workflow: str = ""
    first_runs: tuple[int, ...] = ()
    """Selects these jobs and their reruns."""
    unmet: bool = False
    """Selects the jobs that a dependency has cancelled."""


class Entry(NamedTuple):
    """A job's row in the index."""

    submitted_unix_s: float
    id: int
    tasks: int
    block: int


def digest_of(content: bytes | bytearray) -> str:
    return hashlib.sha256(content).hexdigest()[:DIGEST_LENGTH]


def digest_of_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()[:DIGEST_LENGTH]


def append_piece(download: Path, piece: bytes) -> None:
    """Add a piece to a download, which is created if necessary. Raises OSError."""
    download.parent.mkdir(mode=0o700, exist_ok=True)
    with os.fdopen(os.open(download, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "ab") as file:
        file.write(piece)


def finish_download(download: Path, digest: str) -> bool:
    """Store a download durably under its digest. Returns False if it does not match the digest. Raises OSError."""
    if digest_of_file(download) != digest:
        return False
    with download.open("rb") as file:
        os.fsync(file.fileno())
    download.replace(download.with_name(digest))
    sync_directory(download.parent)
    return True


def store(directory: Path, content: bytes) -> Path:
    """Write a segment durably under its digest. Raises OSError."""
    directory.mkdir(mode=0o700, exist_ok=True)
    path = directory / digest_of(content)
    try:
        write_durably(path, content, 0o600)
    finally:
        path.with_suffix(".new").unlink(missing_ok=True)
    return path


def build(jobs: Sequence[FinishedJob], unix_s: float, encoder: Encoder) -> bytes:
    """Return the content of a segment. The jobs must have the same home and node number."""
    with closing(_create(jobs[0].home, unix_s)) as database:
        for number, (members, block) in enumerate(_blocks(jobs, encoder), 1):
            database.executemany(_INSERT_JOB, (_index_row(job, number) for job in members))
            database.execute(_INSERT_BLOCK, (zlib.compress(msgspec.msgpack.encode(block)),))
        return _serialize(database)


def _blocks(jobs: Sequence[FinishedJob], encoder: Encoder) -> Iterator[tuple[list[Job], Block]]:
    members: list[Job] = []
    block: Block = {}
    size_bytes = 0
    for finished in sorted(jobs, key=_block_order):
        base = base_of(finished.job.spec.env)
        shares_base = base is not None and base.key in block
        if size_bytes >= (SHARING_BLOCK_BYTES if shares_base else BLOCK_BYTES):
            yield members, block
            members = []
            block = {}
            size_bytes = 0
        if base is not None and base.key not in block:
            block[base.key] = base.encode()
            size_bytes += base.size_bytes
        members.append(finished.job)
        block[finished.job.id] = encode_job(finished, encoder)
        size_bytes += len(block[finished.job.id])
    yield members, block


def _block_order(finished: FinishedJob) -> tuple[str, str, int]:
    base = base_of(finished.job.spec.env)
    return finished.job.record.owner, "" if base is None else base.key, finished.job.id


def merge(paths: Iterable[Path], home: str, unix_s: float) -> bytes:
    """Return the content of a segment with the jobs of others. A job in a later file replaces the same job."""
    with closing(_create(home, unix_s)) as database:
        for path in paths:
            (offset,) = database.execute("SELECT count(*) FROM blocks").fetchone()
            with closing(_open(path)) as source:
                database.executemany(_INSERT_BLOCK, source.execute("SELECT data FROM blocks ORDER BY number"))
                rows = source.execute("SELECT * FROM jobs")
                database.executemany(_INSERT_JOB, ((*columns, block + offset) for *columns, block in rows))
        return _serialize(database)


def describe(path: Path) -> Segment:
    with closing(_open(path)) as database:
        origin = database.execute("SELECT home, written FROM origin").fetchone()
        bounds = database.execute(
            "SELECT count(*), min(id), max(last_id), min(submitted), max(submitted), min(ended), max(ended) FROM jobs"
        ).fetchone()
    return Segment(path.name, path.stat().st_size, *origin, *bounds)


def select(path: Path, query: Query) -> list[Entry]:
    """Return the matching entries in the query's order, up to its limit."""
    job_filter = query.jobs
    conditions = _conditions(query)
    order = "submitted DESC, id DESC" if job_filter.newest_first else "submitted, id"
    if query.order is Order.ID:
        order = "id"
    with closing(_open(path)) as database:
        if job_filter.ids:
            conditions["id IN (SELECT value FROM json_each(?))"] = (json.dumps(_resolve(database, job_filter.ids)),)
        where = " AND ".join(conditions) or "1"
        statement = f"SELECT submitted, id, tasks, block FROM jobs WHERE {where} ORDER BY {order} LIMIT ?"  # noqa: S608
        values = [value for group in conditions.values() for value in group]
        limit = job_filter.limit or -1  # In SQLite, a negative limit means no limit.
        return [Entry(*row) for row in database.execute(statement, (*values, limit))]


def read_piece(path: Path, block: int | None, offset: int) -> bytes:
    """Return up to `PIECE_BYTES` of a compressed block, or of the whole file if `block` is None."""
    if block is None:
        with path.open("rb") as file:
            file.seek(offset)
            return file.read(PIECE_BYTES)
    with closing(_open(path)) as database, database.blobopen("blocks", "data", block, readonly=True) as blob:
        blob.seek(offset)
        return blob.read(PIECE_BYTES)


def unpack(home: str, compressed: bytes, ids: Iterable[int]) -> list[FinishedJob]:
    """Return the jobs of a block that have these IDs, in the same order."""
    block = _decode_block(zlib.decompress(compressed))
    bases = {key: row for key, row in block.items() if isinstance(key, str)}
    return decode_jobs(home, (block[job_id] for job_id in ids), bases)


def _conditions(query: Query) -> dict[str, Sequence[object]]:
    """Return the SQL conditions of a query, each with the values of its parameters."""
    job_filter = query.jobs
    values = {
        "owner = ?": job_filter.owner,
        "name = ?": job_filter.name,
        "service = ?": job_filter.service,
        "submitted >= ?": job_filter.since_unix_s,
        "submitted <= ?": job_filter.until_unix_s,
        "ended >= ?": job_filter.active_since_unix_s,
        "id >= ?": query.from_id,
        "workflow = ?": query.workflow,
        "unmet = ?": query.unmet,
    }
    conditions: dict[str, Sequence[object]] = {text: (value,) for text, value in values.items() if value}
    if job_filter.states:
        conditions["state IN (SELECT value FROM json_each(?))"] = (json.dumps(list(job_filter.states)),)
    if query.first_runs:
        conditions["first_run IN (SELECT value FROM json_each(?))"] = (json.dumps(query.first_runs),)
    if job_filter.after is not None:
        cursor_unix_s, cursor_id = job_filter.after
        cursor = (cursor_unix_s, max(0, min(cursor_id, _ID_MAX)))
        after_cursor = "(submitted, id) < (?, ?)" if job_filter.newest_first else "(submitted, id) > (?, ?)"
        conditions[after_cursor] = cursor
    return conditions


def _resolve(database: sqlite3.Connection, ids: Iterable[int]) -> list[int]:
    """Return the jobs with these IDs, and the arrays that have an element with one of them."""
    jobs = []
    for id_ in ids:
        row = database.execute("SELECT id, last_id FROM jobs WHERE id <= ? ORDER BY id DESC LIMIT 1", (id_,)).fetchone()
        if row is None:
            continue
        job_id, last_element_id = row
        if id_ <= last_element_id:
            jobs.append(job_id)
    return jobs


def _index_row(job: Job, block: int) -> tuple[object, ...]:
    record = job.record
    service = job.spec.service.name if job.spec.service is not None else ""
    return (
        job.id,
        last_id(job),
        record.submitted_unix_s,
        job.last_active_unix_s,
        record.owner,
        job.spec.name,
        job.state.value,
        service,
        job.spec.workflow,
        record.first_run,
        bool(record.unmet),
        len(job.tasks),
        block,
    )


def _create(home: str, unix_s: float) -> sqlite3.Connection:
    database = sqlite3.connect(":memory:")
    database.executescript(_SCHEMA)
    database.execute("INSERT INTO origin VALUES (?, ?)", (home, unix_s))
    return database


def _serialize(database: sqlite3.Connection) -> bytes:
    database.executescript(_INDEXES)
    return database.serialize()


def _open(path: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro&immutable=1", uri=True)
