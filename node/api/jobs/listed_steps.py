"""Add the steps of batch scripts to a job list, with one call to each executing node for many jobs.

A job whose steps are not all available gets none. The client then requests them separately, which reports the cause.
"""

import msgspec
import trio

from node.api.framework.request import RequestContext
from node.api.schema.documents import NodeShareDocument
from node.api.tasks.steps import JobAttempts, read_steps
from scheduler.model.task import AllocationId
from scheduler.queries.job_rows import Row

BATCH_JOBS = 500
BATCH_BYTES = 1 << 20
ROW_BYTES_MAX = 128 << 10
"""A job with a larger row has enough tasks for a request of its own."""
ADDED_BYTES_MAX = 32 << 20
TIMEOUT_S = 20.0
"""The time for all steps of a list, which must reach the client before its timeout."""
NEEDED_FIELDS = frozenset({"listed", "asked.directory", "asked.nodes"})


class _Task(msgspec.Struct, frozen=True, gc=False):
    index: int
    node: str
    attempt: int
    layout: tuple[NodeShareDocument, ...] = ()


class _Asked(msgspec.Struct, frozen=True, gc=False):
    directory: str = ""
    nodes: int = 0
    array: str = ""


class _Job(msgspec.Struct, frozen=True, gc=False):
    asked: _Asked = _Asked()
    listed: tuple[_Task, ...] = ()


_decode_job = msgspec.json.Decoder(_Job).decode


async def add_steps(context: RequestContext, rows: list[Row]) -> None:
    """Add the field `steps` to the rows of scripts that have started. The caller must be allowed to see the rows."""
    unresponsive: set[str] = set()
    added_bytes = 0
    first = 0
    with trio.move_on_after(TIMEOUT_S):
        while first < len(rows) and added_bytes < ADDED_BYTES_MAX:
            async with context.services.job_list_cache.building:
                jobs, first = _next_batch(rows, first)
            reports = await read_steps(context.services, list(jobs.values()), unresponsive)
            for (position, job), steps in zip(jobs.items(), reports, strict=True):
                if unresponsive.isdisjoint(node for node, _ in job.attempts):
                    submitted_unix_s, job_id, encoded = rows[position]
                    encoded_steps = msgspec.json.encode(steps)
                    added_bytes += len(encoded_steps)
                    # Insert the field before the closing brace, so that the row need not be decoded.
                    with_steps = b'%b,"steps":%b}' % (encoded[:-1], encoded_steps)
                    rows[position] = (submitted_unix_s, job_id, with_steps)


def _next_batch(rows: list[Row], first: int) -> tuple[dict[int, JobAttempts], int]:
    """Return the attempts of some rows by their position, and the position of the next row."""
    jobs: dict[int, JobAttempts] = {}
    size_bytes = 0
    for position, (_, job_id, encoded) in enumerate(rows[first : first + BATCH_JOBS], first):
        if size_bytes > BATCH_BYTES:
            return jobs, position
        if len(encoded) > ROW_BYTES_MAX:
            continue
        size_bytes += len(encoded)
        job = _decode_job(encoded)
        if job.listed and job.asked.directory:
            attempts = [(task.node, AllocationId(job_id, task.index, task.attempt)) for task in job.listed if task.node]
            for task in job.listed:
                attempts += [(share.node, AllocationId(job_id, share.index, task.attempt)) for share in task.layout[1:]]
            jobs[position] = JobAttempts.of(attempts, is_gang=job.asked.nodes > 0, is_array=bool(job.asked.array))
    return jobs, first + BATCH_JOBS
