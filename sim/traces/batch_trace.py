"""What a batch trace of any format comes to: the jobs that can run, and the size of their machine."""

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
"""A smaller time counts from the beginning of a trace."""
DUPLICATE = "duplicate rows"
ActualRun = tuple[float, float, int]
"""From when to when a job really ran, and its processors."""


class BatchTrace(NamedTuple):
    """The jobs that can run, the machine's size, what was wrong, and what was not taken, counted by reason.

    `details`: whose they are, by their ids, where that is known; `begin_unix_s`: the first submission, or 0;
    `waits`: how long each waited in fact, of those that say it.
    """

    workload: Workload
    processors: int
    bad: Findings
    left_out: dict[str, int]
    details: Mapping[int, Details] = {}
    begin_unix_s: float = 0.0
    waits: Sequence[tuple[Details, float]] = ()

    @property
    def knows_memory(self) -> bool:
        """Whether it says how much memory jobs had."""
        return any(each.memory_mib for each in self.details.values())

    def without_memory(self) -> BatchTrace:
        """Return the same as if nothing were known of it."""
        return self._replace(details={job: each._replace(memory_mib=0) for job, each in self.details.items()})


class Row(NamedTuple):
    """A job as a file has it. Rows of one `key` are of one run of it; `start_s`: when it began, if that is known."""

    job: Job
    key: Hashable
    start_s: float | None
    estimated: bool
    details: Details | None = None


class RowBuilder:
    """Makes rows of what accountings print; users get numbers, and so do jobs whose ids have none."""

    def __init__(self) -> None:
        self._users: dict[str, int] = {}
        self._count = 0

    def make(
        self, job: str, details: Details, submit_s: int, start_s: int | None, run_s: int, limit_s: int, need: int
    ) -> Row:
        """Return a job that ran; its limit, 0 where there is none, is its estimate unless it ran longer."""
        self._count += 1
        number = _NUMBER.match(job)
        owner = self._users.setdefault(details.user, len(self._users) + 1)
        parsed_job = Job(int(number[0]) if number else self._count, submit_s, run_s, max(limit_s, run_s), need, owner)
        return Row(parsed_job, (job, submit_s, start_s), start_s, limit_s > 0, details)


def trace_of_rows(findings: Findings, rows: Iterable[Row], processors: int) -> BatchTrace:
    """Return jobs as `batch_trace` does, each counted once."""
    unique = deduplicate(findings, rows)
    trace = batch_trace(findings, [row.job for row in unique], processors, [] if processors else actual_runs(unique))
    return with_details(trace, unique)


def deduplicate(findings: Findings, rows: Iterable[Row]) -> list[Row]:
    """Return each run of a job once, the longest row of it: a month's dump has what still ran, the next one its end.

    Also tells of how many no estimate is known.
    """
    longest: dict[Hashable, Row] = {}
    rows = list(rows)
    for row in rows:
        known = longest.get(row.key)
        if known is None or row.job.run_s > known.job.run_s:
            longest[row.key] = row
    if len(rows) > len(longest):
        findings.leave_out(DUPLICATE, len(rows) - len(longest))
    warn_about_missing_estimates(findings, sum(not row.estimated for row in longest.values()), len(longest))
    return list(longest.values())


def with_details(trace: BatchTrace, rows: Sequence[Row]) -> BatchTrace:
    """Say whose the jobs are, and how long they waited in fact."""
    known = [(_normalize_names(row.details), row) for row in rows if row.details is not None]
    waits = [(details, row.start_s - row.job.submit_s) for details, row in known if row.start_s is not None]
    return trace._replace(details={row.job.id: details for details, row in known}, waits=waits)


def _normalize_names(details: Details) -> Details:
    """Return names as most systems write them: macOS has accents as letters of their own."""
    names = details.user, details.account, details.partition
    if all(map(str.isascii, names)):
        return details
    user, account, partition = (normalize("NFC", name) for name in names)
    return details._replace(user=user, account=account, partition=partition)


def actual_runs(rows: Iterable[Row]) -> list[ActualRun]:
    """Return when jobs really ran, of those that say it."""
    return [(row.start_s, row.start_s + row.job.run_s, row.job.need) for row in rows if row.start_s is not None]


def warn_about_missing_estimates(findings: Findings, count: int, jobs: int) -> None:
    """Planners plan with estimates: where there are none, they would know the future."""
    if count:
        which = f"{count} of {jobs}" if count < jobs else f"all {jobs}"
        findings.assume(f"{which} jobs have no estimate or time limit, so planners use their true run times")


def batch_trace(findings: Findings, jobs: Sequence[Job], processors: int, ran: Sequence[ActualRun] = ()) -> BatchTrace:
    """Return jobs as a trace whose times count from the first submission; raises BadTrace if none can run.

    Without a size, the machine is as large as its jobs show it to be: by what ran at once, or else by the largest.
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
