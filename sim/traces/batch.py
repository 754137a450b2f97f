"""Detect the format of a batch trace and dispatch to its reader."""

from pathlib import Path
from typing import Annotated

import msgspec

from sim.errors import BadValue
from sim.tables import first_lines
from sim.traces import accounting, history, jobcomp, mapped, sacct, swf
from sim.traces.batch_trace import BatchTrace
from sim.traces.mapping_file import read_mapping


class SlurmRules(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parts of a slurm.conf that determine how the cluster's history is read."""

    cluster_name: str = ""
    counts_memory: bool = True
    whole_node_partitions: tuple[str, ...] = ()
    shards_per_gpu: tuple[tuple[str, Annotated[float, msgspec.Meta(gt=0)]], ...] = ()
    """The number of shards of each GPU, by partition."""


NO_RULES = SlurmRules()
MEMORY_IGNORED = "SelectTypeParameters does not include memory, so the memory of jobs is ignored"


def read_batch(
    path: str | Path,
    processors: int = 0,
    strong: bool = False,
    strict: bool = False,
    mapping: str | None = None,
    *,
    slurm: SlurmRules = NO_RULES,
) -> BatchTrace:
    """Read a batch trace in SWF, an accounting log of Slurm, PBS, LSF or Grid Engine, or Fofoca's history.

    The format is detected from the first lines. With `mapping`, any CSV file can be read.

    Raises BadTrace if the file cannot be read, and BadValue if the format does not support the filter.
    """
    trace = _read(path, processors, strong, strict, mapping, slurm)
    if not slurm.counts_memory and trace.knows_memory:
        trace.bad.assume(MEMORY_IGNORED)
        trace = trace.without_memory()
    return trace._replace(whole_nodes=trace.whole_nodes.union(slurm.whole_node_partitions))


def _read(
    path: str | Path, processors: int, strong: bool, strict: bool, mapping: str | None, slurm: SlurmRules
) -> BatchTrace:
    head = [] if mapping is not None else first_lines(path)
    is_history = history.matches_format(head)
    is_accounting_log = accounting.matches_format(head)
    is_jobcomp = jobcomp.matches_format(head)
    if mapping is None and not (is_history or is_accounting_log or is_jobcomp or sacct.matches_format(head)):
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
        return mapped.read_jobs(path, read_mapping(mapping), processors, strict)
    if is_accounting_log:
        return accounting.read_accounting(path, processors, strict)
    shards = dict(slurm.shards_per_gpu)
    return sacct.read_sacct(path, processors, strict, cluster=slurm.cluster_name, is_jobcomp=is_jobcomp, shards=shards)
