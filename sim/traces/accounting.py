"""Read the accounting logs of PBS (Torque, OpenPBS), LSF and Grid Engine as a batch workload.

A job's run time is the interval from its start to its end, and its estimate is its time limit. Its processors are those
that it was allocated, and its memory and GPUs are the reserved amounts.
"""

from collections.abc import Sequence
from pathlib import Path

from sim.text_files import Findings, open_text
from sim.traces import grid_engine, lsf, pbs
from sim.traces.batch_trace import BatchTrace
from sim.traces.job_records import JobRecords
from sim.values import QUOTED_CHARS_MAX

PADDING = "\r\n\0\t\ufeff "


def matches_format(head: Sequence[str]) -> bool:
    """Return whether any of the first lines is a record. A log can begin with comments or with part of a line."""
    records = (pbs.RECORD, lsf.RECORD, grid_engine.RECORD)
    return any(record.match(line.strip(PADDING)) for line in head for record in records)


def read_accounting(path: str | Path, processors: int = 0, strict: bool = False) -> BatchTrace:
    """Read an accounting log for a pool of `processors`. With 0, the size is inferred from the jobs.

    Raises BadTrace if the file cannot be read.
    """
    findings = Findings(path, strict)
    records = JobRecords(findings)
    events = pbs.PbsEvents(records)
    with open_text(findings) as lines:
        for number, padded in enumerate(lines, 1):
            line = padded.strip(PADDING)
            if not line or line.startswith("#"):
                continue
            try:
                _add_line(line, records, events)
            except KeyError as error:
                findings.add(number, f"field {error} is missing", bool(findings.good))
            except IndexError:
                findings.add(number, "the record is incomplete", bool(findings.good))
            except (ValueError, OverflowError) as error:
                findings.add(number, str(error), bool(findings.good))
            else:
                findings.good += 1
    events.finish()
    return records.trace(processors)


def _add_line(line: str, records: JobRecords, events: pbs.PbsEvents) -> None:
    if event := pbs.RECORD.fullmatch(line):
        events.add(*event.groups())
    elif lsf.RECORD.match(line):
        lsf.add_record(records, line)
    elif grid_engine.RECORD.match(line):
        grid_engine.add_record(records, line)
    else:
        raise ValueError(f"{line[:QUOTED_CHARS_MAX]!r} is not a PBS, LSF or Grid Engine record")
