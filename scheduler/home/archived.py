"""The form of a job in the archive, and the little that a ledger stores about its archived jobs."""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import ENVIRONMENTS, META, Rows, encode_job_row, job_decoder
from scheduler.home.aliases import component_ids
from scheduler.home.jobs import Job
from scheduler.migrations.rows import upgrade_job, upgrade_task, with_stripped_parts
from scheduler.model.encoding import Encoder
from scheduler.model.events import Event
from scheduler.model.job import JobRecord, JobSpec
from scheduler.model.job_id import home_number, make_job_id, split_job_id
from scheduler.model.task import TaskRecord
from scheduler.model.usage import UsageTotals

SPANS_ROW = "archived"
KEYS_PREFIX = "archived-keys."

AccountUsage = tuple[tuple[str, UsageTotals], ...]
Spans = dict[int, tuple[int, int]]
"""The lowest and the highest archived job ID of each node number."""


class FinishedJob(NamedTuple):
    """A finished job with its usage by account."""

    home: str
    job: Job
    usage: AccountUsage


class JobsArchived(Event, frozen=True):
    """The archive has durably stored the jobs with these records and this usage."""

    jobs: Sequence[tuple[JobRecord, AccountUsage]]


class JobsRecalled(Event, frozen=True):
    """The archive was searched for `ids`. `jobs` has those that exist, and their reruns."""

    ids: Sequence[int]
    jobs: Sequence[Job]
    generation: int
    """The job table's `generation` at the start of the search."""


class _Stored(msgspec.Struct, frozen=True, array_like=True):
    """The record and the tasks have the form of ledger rows, so the same migrations apply."""

    record: bytes
    tasks: dict[int, bytes]
    usage: AccountUsage
    first_start_unix_s: float


_decode_stored = msgspec.msgpack.Decoder(_Stored).decode
_decode_task = msgspec.msgpack.Decoder(TaskRecord).decode


def has_secrets(spec: JobSpec) -> bool:
    return bool(spec.files.secrets or spec.files.configs)


def lacks_secrets(spec: JobSpec) -> bool:
    """Return whether the content of a job's secrets or configs was discarded when it was archived."""
    files = spec.files
    return not all(secret.sealed for secret in files.secrets) or not all(config.sealed for config in files.configs)


def encode_job(finished: FinishedJob, encoder: Encoder) -> bytes:
    """Encode a job for the archive, without its environment's base. Secrets and configs keep only their names."""
    record = finished.job.record
    if has_secrets(record.spec):
        files = record.spec.files
        secrets = tuple(replace(secret, content=b"", sealed=b"") for secret in files.secrets)
        configs = tuple(replace(config, content=b"", sealed=b"") for config in files.configs)
        record = replace(record, spec=replace(record.spec, files=replace(files, secrets=secrets, configs=configs)))
    tasks = {index: encoder.encode(task) for index, task in finished.job.tasks.items()}
    return encoder.encode(
        _Stored(encode_job_row(record, encoder), tasks, finished.usage, finished.job.first_start_unix_s)
    )


def decode_jobs(home: str, encoded: Iterable[bytes], bases: Mapping[str, bytes]) -> list[FinishedJob]:
    """Decode archived jobs in order. `bases` has the encoded bases of their environments."""
    decode = job_decoder({ENVIRONMENTS: bases})
    jobs = map(_decode_stored, encoded)
    # Segments are immutable, so they keep the forms of the release that wrote them.
    return [_finished_job(home, upgrade_job(decode(with_stripped_parts(stored.record))), stored) for stored in jobs]


def _finished_job(home: str, record: JobRecord, stored: _Stored) -> FinishedJob:
    job = Job(record, since_s=0.0)
    job.load_tasks(
        {index: upgrade_task(_decode_task(row), record.submitted_unix_s) for index, row in stored.tasks.items()}
    )
    job.resume()
    job.first_start_unix_s = stored.first_start_unix_s
    return FinishedJob(home, job, stored.usage)


def last_id(job: Job) -> int:
    """Return the highest ID of a job or one of its array elements or components."""
    if job.spec.array is None or not job.spec.array.elements_have_ids:
        return max(component_ids(job.spec), default=job.id)
    sequence, number = split_job_id(job.id)
    return make_job_id(sequence + len(job.indices) - 1, number)


def read_spans(rows: Rows) -> Spans:
    row = rows.get(META, {}).get(SPANS_ROW)
    return msgspec.msgpack.decode(row, type=Spans) if row else {}


def extend_spans(spans: Spans, first_id: int, final_id: int) -> None:
    low, high = spans.get(home_number(first_id), (first_id, final_id))
    spans[home_number(first_id)] = (min(low, first_id), max(high, final_id))


def submission_hash(spec: JobSpec) -> int:
    """Return a hash of the fields in which a repeated submission must equal the first one."""
    array = replace(spec.array, elements_have_ids=False) if spec.array is not None else None
    return _hash((spec.words, spec.name, array))


def _hash(value: object) -> int:
    return int.from_bytes(hashlib.blake2b(msgspec.msgpack.encode(value), digest_size=8).digest())


class ArchivedKeys:
    """The hashed idempotency keys of at least the last `count` archived jobs that had one.

    They stay in the ledger, in one row per batch, so that a submission never has to search the archive.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self._batches: dict[int, list[int]] = {}
        """The key hashes of each batch, by its number."""
        self._jobs: dict[int, tuple[int, int]] = {}
        """The job ID and the submission hash, by key hash."""

    def restore(self, rows: Rows) -> None:
        for name, row in rows.get(META, {}).items():
            if name.startswith(KEYS_PREFIX):
                batch = msgspec.msgpack.decode(row, type=dict[int, tuple[int, int]])
                self._batches[int(name.removeprefix(KEYS_PREFIX))] = list(batch)
                self._jobs |= batch

    def get(self, owner: str, key: str) -> tuple[int, int] | None:
        """Return the ID and the `submission_hash` of the job with this key."""
        return self._jobs.get(_hash((owner, key))) if self._jobs else None

    def add(self, fx: Effects, records: Iterable[JobRecord]) -> None:
        keyed = (record for record in records if record.key)
        batch = {_hash((record.owner, record.key)): (record.id, submission_hash(record.spec)) for record in keyed}
        if not batch:
            return
        newest = max(self._batches, default=0) + 1
        self._batches[newest] = list(batch)
        self._jobs |= batch
        fx.put(META, f"{KEYS_PREFIX}{newest}", fx.row(batch))
        for number in sorted(self._batches):
            if len(self._jobs) - len(self._batches[number]) < self._count:
                break
            for key_hash in self._batches.pop(number):
                self._jobs.pop(key_hash, None)
            fx.delete(META, f"{KEYS_PREFIX}{number}")
