"""Generate a job archive without running its jobs, with the code that an agent uses to write and merge segments."""

import random
import sqlite3
from contextlib import closing
from pathlib import Path

from cluster.history import MERGED_SEGMENTS, Segment
from node.history import segment_file
from scheduler.home.archived import FinishedJob
from scheduler.home.jobs import Job
from scheduler.home.retention import BATCH_JOBS
from scheduler.home.usage import interval_usage
from scheduler.model.encoding import UNCONVERTED
from scheduler.model.job import JobRecord, JobSpec, State
from scheduler.model.job_id import make_job_id
from scheduler.model.resources import Resources
from scheduler.model.spec.script import Script
from scheduler.model.task import Result, TaskRecord

USERS = 100
INTERVAL_S = 12.0
"""The time between two submissions. Five million jobs then span 694 days."""
SEGMENT_JOBS = MERGED_SEGMENTS * BATCH_JOBS
HOME = "n1"


def finished_job(sequence: int, number: int, start_unix_s: float, rng: random.Random) -> FinishedJob:
    """Return a job with a short script, 20 variables, an idempotency key and one attempt."""
    owner = f"user{rng.randrange(USERS)}"
    text = f"#!/bin/sh\n#SBATCH -t 60\nmodule load python\npython fit.py --seed {rng.getrandbits(32)} in/{sequence}\n"
    spec = JobSpec(
        f"fit-{rng.randrange(1000)}",
        (),
        Resources(1000 * rng.randint(1, 4), rng.randint(1, 8) << 30),
        env=tuple((f"TOOL{tool}_HOME", f"/home/{owner}/tools/{tool}") for tool in range(20)),
        script=Script(text=text, directory=f"/home/{owner}/project"),
    )
    submitted_s = start_unix_s + (sequence + rng.random()) * INTERVAL_S
    started_s = submitted_s + rng.uniform(0, 600)
    result = Result(
        0,
        memory_peak_bytes=rng.getrandbits(30),
        cpu_ns=rng.getrandbits(40),
        started_unix_s=started_s,
        ended_unix_s=started_s + rng.uniform(1, 3600),
    )
    job = Job(JobRecord(make_job_id(sequence, number), owner, spec, submitted_s, key=rng.randbytes(16).hex()), 0.0)
    job.put(0, TaskRecord(State.SUCCEEDED, 1, f"n{rng.randrange(100)}", result=result, tries=1))
    return FinishedJob(HOME, job, (("", interval_usage({}, spec.request, result.run_s, result, 1)),))


def generate(directory: Path, jobs: int, complete_jobs: int, number: int, start_unix_s: float) -> list[Segment]:
    """Write whole segments with at least `jobs` jobs of the node `number`, and return them oldest first.

    The segments after the first `complete_jobs` are copies of the first one with shifted IDs and times in the index.
    They have the right size and can be searched, but their jobs cannot be decoded.
    """
    rng = random.Random(0)
    segments: list[Segment] = []
    for offset in range(0, jobs, SEGMENT_JOBS):
        if offset < complete_jobs:
            parts = []
            for first in range(offset + 1, offset + SEGMENT_JOBS, BATCH_JOBS):
                batch = [finished_job(first + step, number, start_unix_s, rng) for step in range(BATCH_JOBS)]
                parts.append(segment_file.store(directory, segment_file.build(batch, start_unix_s, UNCONVERTED)))
            content = segment_file.merge(parts, HOME, start_unix_s)
            for part in parts:
                part.unlink()
        else:
            content = shifted(directory / segments[0].digest, offset)
        segments.append(segment_file.describe(segment_file.store(directory, content)))
    return segments


def shifted(path: Path, jobs: int) -> bytes:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
        database.deserialize(path.read_bytes())
        database.execute(
            "UPDATE jobs SET id = id + :ids, last_id = last_id + :ids, first_run = first_run + :ids, "
            "submitted = submitted + :seconds, ended = ended + :seconds",
            {"ids": make_job_id(jobs, 0), "seconds": jobs * INTERVAL_S},
        )
        return database.serialize()
