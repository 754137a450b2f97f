"""The job records that the accounting logs of PBS, LSF and Grid Engine have in common."""

import re
from typing import NamedTuple

from sim.replay.workload import Details, job_usage
from sim.text_files import Findings
from sim.traces.batch_trace import (
    GAVE_UP_S,
    NEVER_RAN,
    UNDER_A_SECOND,
    BatchTrace,
    RowBuilder,
    TraceRow,
    Unserved,
    batch_trace,
    deduplicate,
    in_job_order,
    mark_requeued,
)
from sim.values import DIGITS_MAX, QUOTED_CHARS_MAX

OTHER_EVENTS = "events other than the end of a run"
_CPU_TIME = re.compile(r"(?:(\d{1,9})-)?(?:(?:(\d{1,9}):)?(\d{1,9}):)?(\d{1,15}(?:[.,]\d+)?)")
_MEASURED_SIZE = re.compile(r"(\d{1,18}(?:[.,]\d+)?)([KMGTP]?)B?", re.IGNORECASE | re.ASCII)


class JobRecord(NamedTuple):
    """One run of a job, or a job that never ran. A time or an amount is 0 if the job has none."""

    job: str
    details: Details
    need: int
    limit_s: int
    submit_s: int
    start_s: int
    end_s: int
    eligible_s: int = 0
    is_held: bool = False
    """Whether a job that never ran waited for a hold or a dependency, and not for resources."""
    cpu_s: float = 0.0
    peak_mib: float = 0.0

    def checked(self) -> JobRecord:
        """Return the record. Raises ValueError if a number is too large to simulate."""
        if max(self.need, self.limit_s, self.submit_s, self.start_s, self.eligible_s) >= 10**DIGITS_MAX:
            raise ValueError(f"job {self.job[:QUOTED_CHARS_MAX]} has a time or a processor count that is too large")
        return self


class JobRecords:
    """Collects the records of a log in any order, and converts them to a trace."""

    def __init__(self, findings: Findings) -> None:
        self.findings = findings
        self._runs: list[JobRecord] = []
        self._unserved: dict[tuple[str, int], Unserved] = {}

    def add(self, record: JobRecord) -> None:
        """Add a record. Raises ValueError if it is invalid."""
        record.checked()
        if 0 < record.start_s < record.end_s:
            if record.need <= 0:
                raise ValueError(f"job {record.job[:QUOTED_CHARS_MAX]} has no processors")
            self._runs.append(record)
            return
        reason = UNDER_A_SECOND if 0 < record.start_s == record.end_s else NEVER_RAN
        self.findings.leave_out(reason)
        if record.start_s > 0 or record.is_held:
            return
        ready_s = max(record.submit_s, record.eligible_s)
        waited_s = record.end_s - ready_s if record.end_s else None
        if waited_s is None or waited_s >= GAVE_UP_S:
            job = Unserved(ready_s, record.limit_s, max(0, record.need), record.details, waited_s=waited_s)
            self._unserved[record.job, record.submit_s] = job

    def trace(self, processors: int) -> BatchTrace:
        """Return the trace. Raises BadTrace if no job ran."""
        rows = in_job_order(deduplicate(self.findings, self._rows()))
        return batch_trace(self.findings, mark_requeued(rows), processors, self._unserved.values())

    def _rows(self) -> list[TraceRow]:
        builder = RowBuilder()
        rows = []
        for run in sorted(self._runs, key=lambda record: record.start_s):
            run_s = run.end_s - run.start_s
            is_partial = run.details.nodes > 1  # The log does not show whether the other nodes reported their usage.
            usage = job_usage(run.cpu_s, run.need * run_s, run.peak_mib, run.details.memory_mib, is_partial=is_partial)
            times = run.submit_s, run.start_s, run_s, run.limit_s
            rows.append(builder.make(run.job, run.details, *times, run.need, run.eligible_s, usage))
        return rows


def measured_s(text: str) -> float:
    """Parse a CPU time in seconds or as `[[days-]hours:]minutes:seconds[.fraction]`. Return 0 if it is invalid."""
    match = _CPU_TIME.fullmatch(text)
    if match is None:
        return 0.0
    days, hours, minutes, seconds = match.groups("0")
    return ((int(days) * 24 + int(hours)) * 60 + int(minutes)) * 60 + float(seconds.replace(",", "."))


def measured_mib(text: str, default_unit: str = "") -> float:
    """Parse a size such as `1024K` or `2.5gb`. Return 0 if it is invalid, because a replay works without it."""
    match = _MEASURED_SIZE.fullmatch(text)
    return float(match[1].replace(",", ".")) * unit_mib(match[2] or default_unit) if match else 0.0


def unit_mib(unit: str) -> float:
    """Return the size in MiB of a unit such as K, M or G. An empty unit means bytes."""
    power = " KMGTP".index(unit.upper() or " ")
    return float(1024.0 ** (power - 2))
