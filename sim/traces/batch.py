"""Detect the format of a batch trace and dispatch to its reader."""

from __future__ import annotations

from pathlib import Path

from sim.errors import BadValue
from sim.tables import first_lines
from sim.traces import accounting, history, mapped, sacct, swf
from sim.traces.batch_trace import BatchTrace


def read_batch(
    path: str | Path, processors: int = 0, strong: bool = False, strict: bool = False, mapping: str | None = None
) -> BatchTrace:
    """Read a batch trace in SWF, a Slurm, PBS or LSF accounting log, or Fofoca's history.

    The format is detected from the first lines. With `mapping`, any CSV file can be read.

    Raises BadTrace if the file cannot be read, and BadValue if the format does not support the filter.
    """
    head = [] if mapping is not None else first_lines(path)
    is_history = history.matches_format(head)
    is_accounting_log = accounting.matches_format(head)
    if mapping is None and not is_history and not is_accounting_log and not sacct.matches_format(head):
        return swf.read_swf(path, processors, strong, strict)
    if strong:
        raise BadValue(
            "filter",
            "strong",
            "This filter requires an SWF trace, because only SWF has both requested and allocated processors.",
        )
    if is_history:
        trace = mapped.read_jobs(path, history.mapping_of(head, history.BATCH), processors, strict)
        history.report_note(head, trace.bad)
        return trace
    if mapping is not None:
        return mapped.read_jobs(path, mapped.read_mapping(mapping), processors, strict)
    return (
        accounting.read_accounting(path, processors, strict)
        if is_accounting_log
        else sacct.read_sacct(path, processors, strict)
    )
