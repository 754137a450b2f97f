"""The common result of all batch trace readers: the runnable jobs and the size of the cluster."""

import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from sim.replay.workload import DAY_S, UNMEASURED, Details, Job, JobUsage, Workload, peak_processors
from sim.text_files import Findings
from sim.values import DIGITS_MAX

_NUMBER = re.compile(rf"\d{{1,{DIGITS_MAX}}}")
SECONDS_SINCE_1970 = 1e8
"""Smaller timestamps are relative to the start of the trace."""
SPARSE_LEAD = 0.8
"""The highest submission rate, relative to the rest of a trace, of a lead-in that precedes the exported period."""
WINDOW_JOBS_MIN = 20
DUPLICATE = "duplicate rows"
NEVER_RAN = "never ran"
NOT_FINISHED = "never ran, or has not finished"
NO_RUN_TIME = "no run time"
NOT_STARTED = (NEVER_RAN, NOT_FINISHED, NO_RUN_TIME)
UNDER_A_SECOND = "ran for less than a second"
GAVE_UP_S = 300.0
"""A job that was cancelled after a shorter wait counts as a mistake, and not as demand."""
ActualRun = tuple[float, float, int]
"""The actual start time, end time and processor count of a job."""


class Unserved(NamedTuple):
    """A job that waited for resources and never started. `limit_s` and `need` are 0 if they are unknown."""

    submit_s: float
    limit_s: float
    need: int
    details: Details
    count_of_jobs: int = 1
    """The number of equal jobs, such as the pending elements of an array."""
    waited_s: float | None = None
    """The time until the job was cancelled, or None if it is still pending."""


class BatchTrace(NamedTuple):
    """A batch trace that has been read from a file."""

    workload: Workload
    processors: int
    bad: Findings
    """The bad lines and assumptions."""
    left_out: dict[str, int]
    """The number of skipped jobs, by reason."""
    begin_unix_s: float = 0.0
    """The time of the first submission, or 0 if the trace has relative times."""
    unserved: Sequence[Unserved] | None = None
    """The jobs that waited in vain, or None if the format cannot distinguish them from other jobs that never ran."""
    whole_nodes: frozenset[str] = frozenset()
    """The partitions in which jobs received whole nodes, so that their sizes depend on the nodes of that time."""

    @property
    def details(self) -> Mapping[int, Details]:
        """The details by job ID. Array elements can share an ID, so simulations use `workload.details` instead."""
        return dict(zip(self.workload.ids, self.workload.details, strict=False))

    @property
    def knows_memory(self) -> bool:
        """Whether the trace records the memory of its jobs."""
        return any(details.memory_mib for details in self.workload.details)

    def without_memory(self) -> BatchTrace:
        """Return a copy of the trace without memory data."""
        work = self.workload.select(range(len(self.workload)))
        work.details = [details._replace(memory_mib=0) for details in work.details]
        return self._replace(workload=work)


class TraceRow(NamedTuple):
    """A job as recorded in a file.

    Rows with the same `key` describe the same run. `start_s` is the actual start time, if known.
    """

    job: Job
    key: Hashable
    start_s: float | None
    estimated: bool
    details: Details | None = None
    held_s: float = 0.0
    """The time from the submission until the job became eligible to start."""
    usage: JobUsage = UNMEASURED


class RowBuilder:
    """Builds rows from accounting records. It assigns numbers to users and to jobs without a numeric ID."""

    def __init__(self) -> None:
        self._users: dict[str, int] = {}
        self._details: dict[Details, Details] = {}
        self._count = 0

    def make(
        self,
        job: str,
        details: Details,
        submit_s: int,
        start_s: int | None,
        run_s: int,
        limit_s: int,
        need: int,
        eligible_s: int | None = None,
        usage: JobUsage = UNMEASURED,
    ) -> TraceRow:
        """Build the row of a job that ran.

        The estimate is `limit_s` (0 if there is no limit) or the run time, whichever is longer.
        """
        details = self._details.setdefault(details, details)  # Equal jobs share one object, which saves memory.
        self._count += 1
        number = _NUMBER.match(job)
        owner = self._users.setdefault(details.user, len(self._users) + 1)
        parsed_job = Job(
            id=int(number[0]) if number else self._count,
            submit_s=submit_s,
            run_s=run_s,
            estimate_s=max(limit_s, run_s),
            need=need,
            user=owner,
        )
        held_s = max(0, min(eligible_s, start_s or eligible_s) - submit_s) if eligible_s else 0
        return TraceRow(
            job=parsed_job,
            key=(job, submit_s, start_s),
            start_s=start_s,
            estimated=limit_s > 0,
            details=details,
            held_s=held_s,
            usage=usage,
        )


def in_job_order(rows: Iterable[TraceRow]) -> list[TraceRow]:
    """Sort the rows of a log by job ID, and number the users in that order, as in sacct's output.

    A log lists jobs when they finish. In that order, short jobs would overtake others with the same submission time.
    """
    users: dict[int, int] = {}
    ordered = []
    for row in sorted(rows, key=lambda row: (row.job.id, row.start_s or 0)):
        user = users.setdefault(row.job.user, len(users) + 1)
        ordered.append(row._replace(job=row.job._replace(user=user)))
    return ordered


def mark_requeued(rows: list[TraceRow]) -> list[TraceRow]:
    """Mark each run that is followed by another run of the same job, which waits only from the end of this one."""
    latest: dict[object, int] = {}
    for index, row in sorted(enumerate(rows), key=lambda pair: pair[1].start_s or 0):
        assert isinstance(row.key, tuple)
        job_id = row.key[0]
        earlier = latest.get(job_id, index)
        latest[job_id] = index
        before = rows[earlier]
        if earlier != index and before.details is not None and before.start_s and before.job.user == row.job.user:
            rows[earlier] = before._replace(details=before.details._replace(requeued=True))
            end_s = before.start_s + before.job.run_s
            if end_s <= (row.start_s or 0):
                rows[index] = row._replace(held_s=max(row.held_s, end_s - row.job.submit_s))
    return rows


def deduplicate(findings: Findings, rows: Iterable[TraceRow]) -> list[TraceRow]:
    """Return the longest row for each run of a job, and report how many jobs have no estimate.

    Duplicates occur in monthly dumps: a job is still running in one dump and has finished in the next.
    """
    longest: dict[Hashable, TraceRow] = {}
    rows = list(rows)
    for row in rows:
        earlier_row = longest.get(row.key)
        if earlier_row is None or row.job.run_s > earlier_row.job.run_s:
            longest[row.key] = row
    if len(rows) > len(longest):
        findings.leave_out(DUPLICATE, len(rows) - len(longest))
    warn_about_missing_estimates(findings, sum(not row.estimated for row in longest.values()), len(longest))
    return list(longest.values())


def _from_eligible_times(findings: Findings, rows: Sequence[TraceRow]) -> Sequence[TraceRow]:
    """Submit each job when it became eligible, because more nodes do not shorten a dependency or a hold."""
    held_count = sum(row.held_s > 0 for row in rows)
    if not held_count:
        return rows
    findings.assume(
        f"{held_count} jobs became eligible after their submission, so their waits count from the eligible time"
    )
    return [row._replace(job=row.job._replace(submit_s=row.job.submit_s + row.held_s)) for row in rows]


def _from_window_start(findings: Findings, rows: Sequence[TraceRow]) -> Sequence[TraceRow]:
    """Start a trace that was exported for a period at the beginning of that period, with a warm queue.

    Such an export includes the older jobs that were still running or pending, and no job in it ends before the period.
    Those jobs are submitted at the first recorded end with their remaining run times, running jobs first.
    """
    start_s = min((end_s for _, end_s, _ in actual_runs(rows)), default=0.0) - 1
    early = [row for row in rows if row.job.submit_s < start_s]
    later = [row for row in rows if row.job.submit_s >= start_s]
    if not early or len(later) < WINDOW_JOBS_MIN or any(row.start_s is None for row in early):
        return rows
    first = min(early, key=lambda row: row.job.submit_s)
    lead_s = start_s - first.job.submit_s
    was_busy = (first.start_s or 0) - first.job.submit_s >= GAVE_UP_S  # It waited for jobs that the trace lacks.
    span_s = max(row.job.submit_s for row in later) - start_s
    if lead_s < DAY_S or not (was_busy or len(early) * span_s <= SPARSE_LEAD * len(later) * lead_s):
        return rows
    findings.assume(
        f"the first {lead_s / DAY_S:.1f} days precede the exported period, so the replay starts after them, with "
        f"{len(early)} jobs already running or pending"
    )
    carried = []
    for row in sorted(early, key=lambda row: row.start_s or 0):
        done_s = max(0, start_s - (row.start_s or 0))
        job = row.job._replace(submit_s=start_s, run_s=row.job.run_s - done_s, estimate_s=row.job.estimate_s - done_s)
        details = row.details and row.details._replace(carried=True, backlog=(row.start_s or 0) > start_s)
        carried.append(row._replace(job=job, details=details, start_s=max(start_s, row.start_s or 0)))
    return [*carried, *later]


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


def _warn_about_early_starts(findings: Findings, rows: Sequence[TraceRow]) -> None:
    early = [row for row in rows if row.start_s is not None and row.start_s < row.job.submit_s]
    if early:
        findings.assume(
            f"{len(early)} of {len(rows)} jobs started before their submission (such as job {early[0].job.id}), so "
            "their recorded waits count as 0; check the columns and their time zones"
        )


def batch_trace(
    findings: Findings, rows: Sequence[TraceRow], processors: int, unserved: Iterable[Unserved] | None = None
) -> BatchTrace:
    """Build a trace whose times are relative to the first submission.

    If `processors` is 0, the size is the peak number of processors in use, or else the size of the largest job. Raises
    BadTrace if no job can run.
    """
    _warn_about_early_starts(findings, rows)
    rows = _from_window_start(findings, _from_eligible_times(findings, rows))
    jobs = [row.job for row in rows]
    findings.hear_last(max((job.submit_s for job in jobs), default=0.0))
    if jobs and not processors:
        ran = actual_runs(rows)
        processors = max(peak_processors(ran), max(job.need for job in jobs))
        basis = "the peak number in use" if ran else "the size of the largest job"
        findings.assume(
            f"the trace does not specify the cluster size, so {processors} processors are used ({basis}); set "
            "--processors to override"
        )
    runnable = [row for row in rows if row.job.need <= processors]
    if len(runnable) < len(jobs):
        findings.leave_out("request exceeds the cluster's processors", len(jobs) - len(runnable))
    if not runnable:
        findings.refuse("no job that ran was found")
    first_s = min(row.job.submit_s for row in runnable)
    workload = Workload(Path(findings.path).name)
    for row in runnable:
        workload.append(row.job._replace(submit_s=row.job.submit_s - first_s))
    if any(row.details is not None for row in runnable):
        workload.details = [_normalize_names(row.details or Details(f"u{row.job.user}")) for row in runnable]
    if any(row.start_s is not None for row in runnable):
        workload.recorded_waits_s = [
            None if row.start_s is None else max(0, row.start_s - row.job.submit_s) for row in runnable
        ]
    if any(row.usage is not UNMEASURED for row in runnable):
        workload.usage = [row.usage for row in runnable]
    workload.sort()
    if unserved is not None:
        ordered = sorted(unserved, key=lambda job: (job.submit_s, job.need, job.limit_s, job.details))
        unserved = [
            job._replace(submit_s=max(0, job.submit_s - first_s), details=_normalize_names(job.details))
            for job in ordered
        ]
    begin_unix_s = first_s if first_s > SECONDS_SINCE_1970 else 0.0
    return BatchTrace(workload, processors, findings, findings.left_out, begin_unix_s, unserved)
