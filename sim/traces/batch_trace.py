"""The common result of all batch trace readers: the runnable jobs and the size of the cluster."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from sim.replay.workload import Details, Job, Workload, peak_processors
from sim.text_files import Findings
from sim.values import DIGITS_MAX

_NUMBER = re.compile(rf"\d{{1,{DIGITS_MAX}}}")
SECONDS_SINCE_1970 = 1e8
"""Smaller timestamps are relative to the start of the trace."""
DUPLICATE = "duplicate rows"
ActualRun = tuple[float, float, int]
"""The actual start time, end time and processor count of a job."""


class BatchTrace(NamedTuple):
    """A batch trace that has been read from a file."""

    workload: Workload
    processors: int
    bad: Findings
    """The bad lines and assumptions."""
    left_out: dict[str, int]
    """The number of skipped jobs, by reason."""
    details: Mapping[int, Details] = {}
    """The owner and other details of each job, by job ID, if known."""
    begin_unix_s: float = 0.0
    """The time of the first submission, or 0 if the trace has relative times."""
    waits: Sequence[tuple[Details, float]] = ()
    """The actual wait times of the jobs that have a recorded start."""

    @property
    def knows_memory(self) -> bool:
        """Whether the trace records the memory of its jobs."""
        return any(each.memory_mib for each in self.details.values())

    def without_memory(self) -> BatchTrace:
        """Return a copy of the trace without memory data."""
        return self._replace(details={job: each._replace(memory_mib=0) for job, each in self.details.items()})


class TraceRow(NamedTuple):
    """A job as recorded in a file.

    Rows with the same `key` describe the same run. `start_s` is the actual start time, if known.
    """

    job: Job
    key: Hashable
    start_s: float | None
    estimated: bool
    details: Details | None = None


class RowBuilder:
    """Builds rows from accounting records. It assigns numbers to users and to jobs without a numeric ID."""

    def __init__(self) -> None:
        self._users: dict[str, int] = {}
        self._count = 0

    def make(
        self, job: str, details: Details, submit_s: int, start_s: int | None, run_s: int, limit_s: int, need: int
    ) -> TraceRow:
        """Build the row of a job that ran.

        The estimate is `limit_s` (0 if there is no limit) or the run time, whichever is longer.
        """
        self._count += 1
        number = _NUMBER.match(job)
        owner = self._users.setdefault(details.user, len(self._users) + 1)
        parsed_job = Job(int(number[0]) if number else self._count, submit_s, run_s, max(limit_s, run_s), need, owner)
        return TraceRow(parsed_job, (job, submit_s, start_s), start_s, limit_s > 0, details)


def trace_of_rows(findings: Findings, rows: Iterable[TraceRow], processors: int) -> BatchTrace:
    """Deduplicate the rows and build a trace from them with `batch_trace`."""
    unique = deduplicate(findings, rows)
    trace = batch_trace(findings, [row.job for row in unique], processors, [] if processors else actual_runs(unique))
    return with_details(trace, unique)


def deduplicate(findings: Findings, rows: Iterable[TraceRow]) -> list[TraceRow]:
    """Return the longest row for each run of a job, and report how many jobs have no estimate.

    Duplicates occur in monthly dumps: a job is still running in one dump and has finished in the next.
    """
    longest: dict[Hashable, TraceRow] = {}
    rows = list(rows)
    for row in rows:
        known = longest.get(row.key)
        if known is None or row.job.run_s > known.job.run_s:
            longest[row.key] = row
    if len(rows) > len(longest):
        findings.leave_out(DUPLICATE, len(rows) - len(longest))
    warn_about_missing_estimates(findings, sum(not row.estimated for row in longest.values()), len(longest))
    return list(longest.values())


def with_details(trace: BatchTrace, rows: Sequence[TraceRow]) -> BatchTrace:
    """Return the trace with the details and actual wait times of its jobs."""
    known = [(_normalize_names(row.details), row) for row in rows if row.details is not None]
    waits = [(details, row.start_s - row.job.submit_s) for details, row in known if row.start_s is not None]
    return trace._replace(details={row.job.id: details for details, row in known}, waits=waits)


def _normalize_names(details: Details) -> Details:
    """Normalize names to NFC. macOS writes accents as separate combining characters."""
    names = details.user, details.account, details.partition
    if all(map(str.isascii, names)):
        return details
    user, account, partition = (normalize("NFC", name) for name in names)
    return details._replace(user=user, account=account, partition=partition)


def actual_runs(rows: Iterable[TraceRow]) -> list[ActualRun]:
    """Return the actual run intervals of the jobs that have a recorded start."""
    return [(row.start_s, row.start_s + row.job.run_s, row.job.need) for row in rows if row.start_s is not None]


def warn_about_missing_estimates(findings: Findings, count: int, jobs: int) -> None:
    """Warn about jobs without estimates. Planners receive the true run times of these jobs, which is unrealistic."""
    if count:
        which = f"{count} of {jobs}" if count < jobs else f"all {jobs}"
        findings.assume(f"{which} jobs have no estimate or time limit, so planners use their true run times")


def batch_trace(findings: Findings, jobs: Sequence[Job], processors: int, ran: Sequence[ActualRun] = ()) -> BatchTrace:
    """Build a trace whose times are relative to the first submission.

    If `processors` is 0, the size is the peak number of processors in use, or else the size of the largest job. Raises
    BadTrace if no job can run.
    """
    findings.hear_last(max((job.submit_s for job in jobs), default=0.0))
    if jobs and not processors:
        processors = max(peak_processors(ran), max(job.need for job in jobs))
        basis = "the peak number in use" if ran else "the size of the largest job"
        findings.assume(
            f"the trace does not specify the cluster size, so {processors} processors are used ({basis}); set "
            "--processors to override"
        )
    runnable = [job for job in jobs if job.need <= processors]
    if len(runnable) < len(jobs):
        findings.leave_out("request exceeds the cluster's processors", len(jobs) - len(runnable))
    if not runnable:
        findings.refuse("no job that ran was found")
    first_s = min(job.submit_s for job in runnable)
    workload = Workload(Path(findings.path).name)
    for job in runnable:
        workload.append(job._replace(submit_s=job.submit_s - first_s))
    workload.sort()
    return BatchTrace(
        workload, processors, findings, findings.left_out, begin_unix_s=first_s if first_s > SECONDS_SINCE_1970 else 0.0
    )
