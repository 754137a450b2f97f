"""Read and write the Standard Workload Format (SWF) of the Parallel Workloads Archive.

Each line has 18 numbers, -1 means unknown, and comments start with `;` (Chapin et al., "Benchmarks and standards for
the evaluation of parallel job schedulers", JSSPP 1999).

Without a filter, jobs are replayed as recorded. A job uses its requested processors, or its allocated processors if the
request is missing. Its estimate is the requested time, or the run time if that is longer or the request is missing.
Jobs that lack processors, a run time or a submit time, or that are larger than the cluster, are skipped and counted by
reason. So are the partial records of a swapped-out job, if another line describes the whole job.

The strong filter follows the SC'15 experiments of Gaussier et al. It keeps a job if its requested and allocated
processors fit in the cluster, its run time and requested time are positive, and its submit time is not negative. It
truncates the run time to the requested time.
"""

import re
from collections.abc import Callable, Iterable
from itertools import islice
from math import ceil, isfinite
from operator import itemgetter
from pathlib import Path
from statistics import median
from typing import IO

from sim.errors import BadTrace
from sim.replay.workload import UNMEASURED, Details, Job, Workload, job_usage, peak_processors
from sim.text_files import Findings, open_text
from sim.traces.batch_trace import DUPLICATE, GAVE_UP_S, NO_RUN_TIME, BatchTrace, Unserved, warn_about_missing_estimates
from sim.values import DIGITS_MAX, QUOTED_CHARS_MAX, DecimalComma
from sim.values import parse_number as read_number

FIELDS = 18
JOB_FIELD = 0
SUBMIT_FIELD = 1
WAIT_FIELD = 2
RUN_FIELD = 3
ALLOCATED_FIELD = 4
CPU_FIELD = 5
USED_MEMORY_FIELD = 6
REQUESTED_FIELD = 7
LIMIT_FIELD = 8
MEMORY_FIELD = 9
STATUS_FIELD = 10
USER_FIELD = 11
_job_fields = itemgetter(SUBMIT_FIELD, RUN_FIELD, LIMIT_FIELD, JOB_FIELD, ALLOCATED_FIELD, REQUESTED_FIELD, USER_FIELD)
TOO_LARGE = "request exceeds the cluster's processors"
TYPICAL_MEMORY_KIB_MAX = 256 << 20
"""A higher median request per processor shows that the file uses another unit, as some published logs do."""
LINES_MAX = 10_000_000
LINES_PER_WRITE = 10_000
COMPLETED = 1
CANCELLED = 5
FOFOCA_HEADER = [";", "Computer:", "fofoca"]
"""A header line that identifies the output of `fofoca job history`.

Its first version wrote the size of the largest job as the cluster size.
"""
EXPORT_NOTE = "; Note: fofoca: "
"""The start of a header line about jobs that an export lacks."""
PARTIAL_STATUSES = frozenset(("2", "3", "4"))
"""The statuses of the partial records of a swapped-out job: to be continued, last part completed, last part failed."""
MACHINE = re.compile(r";\s*Max(Procs|Nodes)\s*:\s*(\d{1,3}(?:[ ,.']\d{3})+(?!\d)|\d+)", re.IGNORECASE)


def read_swf(path: str | Path, processors: int = 0, strong: bool = False, strict: bool = False) -> BatchTrace:
    """Read a plain or gzip-compressed SWF trace for a pool of `processors`. With 0, the size comes from the header.

    Raises BadTrace if the file cannot be read, contains no runnable job, or does not specify the size. With `strict`,
    the first bad line also raises BadTrace.
    """
    reader = _Reader(str(path), processors, strong, strict)
    with open_text(reader.bad) as lines:
        reader.read(lines)
    return reader.result()


class _Reader:
    def __init__(self, path: str, processors: int, strong: bool, strict: bool) -> None:
        self.path = path
        self.processors = processors
        self.nodes = 0
        self.strong = strong
        self.workload = Workload(Path(path).name)
        self.bad = Findings(path, strict)
        self.left_out_ids: list[int] = []
        self.parts: list[tuple[int, str]] = []
        self.is_fofoca_history = False
        self.has_pipes = False
        self.ran: list[tuple[float, float, int]] = []
        self.unestimated = 0
        self.has_extra_fields = False
        self.waits: dict[Job, float] = {}
        self.memory_kib: dict[Job, float] = {}
        self.used: dict[int, tuple[str, str]] = {}
        """The CPU seconds and the used KiB per processor, by job ID."""
        self.unserved: dict[tuple[float, float], Unserved] = {}

    def read(self, lines: Iterable[str]) -> None:
        """Parse all lines. This is the hot loop, so unusual lines are handled by `_parse_slow`."""
        append = self.workload.append
        number = 0
        for number, line in enumerate(islice(lines, LINES_MAX + 1), 1):
            fields = line.split()
            try:
                if fields[STATUS_FIELD] in PARTIAL_STATUSES and line[0] != ";":
                    self.parts.append((number, line))
                    continue
                job = self._take(fields, int, len(fields))
            except ValueError, IndexError:
                job = self._parse_slow(number, line, fields)
            if job is not None:
                append(job)
        if number > LINES_MAX:
            raise BadTrace(self.path, f"the file has more than {LINES_MAX} lines")
        self._add_partial_records()

    def _add_partial_records(self) -> None:
        """Add the partial records of swapped-out jobs for which no line describes the whole job."""
        if len(set(self.workload.ids)) < len(self.workload):
            self._drop_repeated()
        summary_ids = {*self.workload.ids, *self.left_out_ids} if self.parts else set()
        for number, line in self.parts:
            fields = line.split()
            if fields[0].isdigit() and int(fields[0]) in summary_ids:
                self.bad.leave_out("partial records of jobs that also have a summary line")
            elif (job := self._parse_slow(number, line, fields)) is not None:
                self.workload.append(job)

    def result(self) -> BatchTrace:
        if not self.workload:
            if self.has_pipes:
                hint = "if this is sacct output, run sacct without --noheader and with the column JobIDRaw"
            else:
                hint = "if this is CSV and not SWF, add --mapping; it is not a log of Slurm, PBS, LSF or Grid Engine"
            self.bad.refuse("no runnable job found", hint if self.bad.count else "")
        self.bad.good = len(self.workload) + len(self.left_out_ids)
        warn_about_missing_estimates(self.bad, self.unestimated, len(self.workload))
        in_use = peak_processors(self.ran)
        if in_use > self.processors:
            self.bad.assume(
                f"the header specifies {self.processors} processors, but {in_use} were in use at once, so {in_use} are "
                "simulated"
            )
            self.processors = in_use
        self.workload.sort()
        self._add_memory()
        if self.used:
            self._add_usage()
        if any(wait_s >= 0 for wait_s in self.waits.values()):
            waits = (self.waits.get(job, -1) for job in self.workload)
            self.workload.recorded_waits_s = [wait_s if wait_s >= 0 else None for wait_s in waits]
        self.bad.hear_last(self.workload.submit_s[-1])
        return BatchTrace(
            self.workload, self.processors, self.bad, self.bad.left_out, unserved=list(self.unserved.values())
        )

    def _add_memory(self) -> None:
        requests_kib = [request_kib for request_kib in self.memory_kib.values() if request_kib > 0]
        if not requests_kib:
            return
        if median(requests_kib) > TYPICAL_MEMORY_KIB_MAX:
            self.bad.assume("the requested memory in field 10 is too large to be in KB per processor, so it is ignored")
            return
        self.workload.details = [_details(job.user, job.need, self.memory_kib.get(job, 0)) for job in self.workload]

    def _add_usage(self) -> None:
        work = self.workload
        for index, job in enumerate(work.ids):
            cpu_s, used_kib = self.used.get(job, ("-1", "-1"))
            requested_kib = work.details[index].memory_mib * 1024 / work.needs[index] if work.details else 0
            peak_kib = _optional_number(used_kib) if requested_kib else 0
            work.usage.append(job_usage(_optional_number(cpu_s), work.run_s[index], peak_kib, requested_kib))

    def _drop_repeated(self) -> None:
        """Remove duplicate lines, which can occur in concatenated files."""
        jobs = dict.fromkeys(self.workload)
        if len(jobs) < len(self.workload):
            self.bad.leave_out(DUPLICATE, len(self.workload) - len(jobs))
            self.workload = Workload(self.workload.name)
            for job in jobs:
                self.workload.append(job)

    def _parse_slow(self, number: int, line: str, fields: list[str]) -> Job | None:
        """Parse a line that is not all integers: a comment, a blank line, a job with fractional times, or a bad
        line.
        """
        if not fields:
            return None
        if fields[0][0] in ";#":
            self._header(line)
            return None
        is_csv = len(fields) == 1
        if is_csv:
            fields = re.split(r"[,;]", line.strip().rstrip(",;").replace('"', ""))  # Saved by a spreadsheet.
            self.has_pipes = self.has_pipes or "|" in line
        try:
            if len(fields) < FIELDS or is_csv or self._has_standard_lines():
                _check_field_count(len(fields))
            job = self._take(fields, _number, FIELDS)
        except ValueError as error:
            self.bad.add(number, str(error), bool(self.workload))
            return None
        if len(fields) > FIELDS:
            self.has_extra_fields = True
            self.bad.assume(f"the fields after the {FIELDS} standard ones are ignored")
        if self.is_fofoca_history:
            start_s = _number(fields[SUBMIT_FIELD]) + _number(fields[WAIT_FIELD])
            self.ran.append((start_s, start_s + _number(fields[RUN_FIELD]), int(_number(fields[ALLOCATED_FIELD]))))
        return job

    def _take(self, fields: list[str], parse: Callable[[str], float], field_count: int) -> Job | None:
        """Return the job of a line, or record why it is skipped. Raises ValueError if `parse` rejects a field."""
        submit_s, run_s, limit_s, *counts = map(parse, _job_fields(fields))
        job_id, allocated, requested, user = map(int, counts)
        need = requested if requested > 0 else allocated
        processors = self._machine(field_count)
        if reason := self._reason_to_skip(submit_s, run_s, limit_s, need, allocated, processors):
            self.bad.leave_out(reason)
            self.left_out_ids.append(job_id)
            self._note_unserved(fields)
            return None
        if self.strong and run_s > limit_s:
            run_s = limit_s
        self.unestimated += limit_s <= 0
        job = Job(job_id, submit_s, run_s, limit_s if limit_s > run_s else run_s, need, user)
        wait = fields[WAIT_FIELD]
        self.waits[job] = int(wait) if wait.isdecimal() else _optional_number(wait)
        if fields[MEMORY_FIELD] != "-1":
            self.memory_kib[job] = _optional_number(fields[MEMORY_FIELD])
        if fields[CPU_FIELD] != "-1" or fields[USED_MEMORY_FIELD] != "-1":
            self.used[job_id] = fields[CPU_FIELD], fields[USED_MEMORY_FIELD]
        return job

    def _reason_to_skip(
        self, submit_s: float, run_s: float, limit_s: float, need: int, allocated: int, processors: int
    ) -> str:
        if self.strong:
            if max(need, allocated) > processors:
                return TOO_LARGE
            return "strong filter" if min(need, run_s, limit_s) <= 0 or submit_s < 0 else ""
        if need <= 0:
            return "no processors"
        if run_s < 0:
            return NO_RUN_TIME
        if submit_s < 0:
            return "no submit time"
        return TOO_LARGE if need > processors else ""

    def _has_standard_lines(self) -> bool:
        """Return whether the first job had no extra fields. A longer line is then damaged."""
        return bool(self.workload or self.left_out_ids) and not self.has_extra_fields

    def _note_unserved(self, fields: list[str]) -> None:
        """Record a skipped job as demand if it was cancelled after a long wait, or as unknown without that evidence."""
        submit_s, run_s, limit_s, job, _, requested, user = map(_number, _job_fields(fields))
        wait_s = _optional_number(fields[WAIT_FIELD])
        is_cancelled = fields[STATUS_FIELD].removesuffix(".0") == str(CANCELLED) and wait_s >= 0
        if run_s >= 0 or submit_s < 0 or (is_cancelled and wait_s < GAVE_UP_S):
            return
        need = max(0, int(requested)) if is_cancelled else 0
        details = _details(int(user), need, _optional_number(fields[MEMORY_FIELD]))
        self.unserved[job, submit_s] = Unserved(submit_s, max(0, limit_s), need, details, waited_s=max(0, wait_s))

    def _header(self, line: str) -> None:
        self.is_fofoca_history = self.is_fofoca_history or (line.split() == FOFOCA_HEADER and not self.processors)
        if line.startswith(EXPORT_NOTE):
            self.bad.assume(f"the export reported: {line.removeprefix(EXPORT_NOTE).strip()}")
        match = MACHINE.match(line)
        if match and match[1].lower() == "procs":
            self.processors = self.processors or int(re.sub(r"\D", "", match[2]))
        elif match:
            self.nodes = int(re.sub(r"\D", "", match[2]))

    def _machine(self, fields: int) -> int:
        _check_field_count(fields)
        # Old logs from clusters with single-processor nodes specify only the node count.
        if not self.processors and self.nodes:
            self.processors = self.nodes
            self.bad.assume(f"the header specifies nodes but not processors, so {self.nodes} processors are simulated")
        if not self.processors:
            raise BadTrace(self.path, "the header does not specify the number of processors; add --processors")
        return self.processors


def _details(user: int, need: int, processor_kib: float) -> Details:
    """Return a job's details. SWF has no node count, but a job with one processor has one node."""
    if 0 < processor_kib * need < 10**DIGITS_MAX:
        memory_mib = ceil(processor_kib * need / 1024)
    else:
        memory_mib = 0
    return Details(f"u{user}", memory_mib=memory_mib, nodes=1 if need == 1 else 0)


def _check_field_count(fields: int) -> None:
    if fields != FIELDS:
        raise ValueError(f"the line has {fields} fields, but a job needs {FIELDS}")


def _number(text: str) -> float:
    if "." not in text:  # An exception for each fractional time would dominate the cost of reading.
        try:
            return int(text)
        except ValueError:
            return _fraction(text)
    return _fraction(text)


def _fraction(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = _parse_localized(text)
    if not isfinite(value):
        raise ValueError(f"{text[:QUOTED_CHARS_MAX]!r} is not a finite number of seconds")
    return value


def _optional_number(text: str) -> float:
    """Parse a recorded wait or memory. A replay works without it, so an invalid value counts as unknown (-1)."""
    try:
        return _number(text)
    except ValueError:
        return -1


def _parse_localized(text: str) -> float:
    """Parse a number that may have a decimal comma, which is possible because fields are separated by whitespace."""
    try:
        return read_number(text)
    except DecimalComma:
        return read_number(text, ",")


def write_swf(
    out: IO[str], workload: Workload, processors: int, starts: Iterable[float | None], note: str = ""
) -> None:
    """Write a workload as SWF with the given start times. Jobs that never started have a wait of -1 and status 5."""
    out.write(f"; Version: 2.2\n; Computer: {workload.name}\n; MaxJobs: {len(workload)}\n; MaxProcs: {processors}\n")
    if note:
        out.write(f"{EXPORT_NOTE}{note}\n")
    lines = []
    usages = workload.usage or [UNMEASURED] * len(workload)
    for (job, submit_s, run_s, estimate_s, need, user), start_s, usage in zip(workload, starts, usages, strict=True):
        cpu_s = -1 if usage.cpu is None else round(usage.cpu * run_s, 3)
        wait_s, status = (-1, CANCELLED) if start_s is None else (start_s - submit_s, COMPLETED)
        lines.append(
            f"{job} {submit_s} {wait_s} {run_s} {need} {cpu_s} -1 {need} {estimate_s} -1 {status} {user}"
            " -1 -1 -1 -1 -1 -1\n"
        )
        if len(lines) >= LINES_PER_WRITE:
            out.writelines(lines)
            lines.clear()
    out.writelines(lines)
