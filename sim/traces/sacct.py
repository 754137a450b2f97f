"""Read the output of Slurm's `sacct`, or its jobcomp log, as a batch workload.

The output needs a job ID, Submit, an elapsed time (or Start and End) and a processor count. For example:

    SLURM_TIME_FORMAT=%s sacct --allusers --parsable2 --duplicates \\
          --format=JobIDRaw,User,Submit,Start,ElapsedRaw,TimelimitRaw,AllocCPUS

Columns are located by name (see "Job Accounting Fields" in sacct(1)). Times are dates or seconds, and limits are
`[days-]hours:minutes:seconds`. The processor count is either a number or the `cpu` entry of a resource list such as
AllocTRES. Allocated CPUs are preferred, because they exceed the request with whole nodes or hyperthreads.

Job steps such as `123.batch` only supply usage. Jobs that never ran or are larger than the cluster are skipped and
counted by reason. A job's estimate is its time limit, or its run time if that is longer or there is no limit.
Array elements, components of heterogeneous jobs and each run of a requeued job (`--duplicates`) are separate jobs. A
job that is still running counts with its elapsed time. `BatchTrace.unserved` lists the jobs that waited in vain.

Times are relative to the first submission. Dates are local times without a zone. If job IDs increase while submission
times decrease within the hour that is repeated in autumn, the reader assumes that daylight saving time has ended.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import chain
from math import ceil
from pathlib import Path

from sim.errors import BadTrace
from sim.replay.workload import SLICE, UNMEASURED, Details, Job, JobUsage, job_usage
from sim.table_syntax import Row as Cells
from sim.table_syntax import normalize_name
from sim.tables import Table, converted_table, open_table, read_with_format_detection
from sim.text_files import Findings, open_text
from sim.traces import jobcomp
from sim.traces.batch_trace import (
    GAVE_UP_S,
    NEVER_RAN,
    NOT_FINISHED,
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
from sim.traces.job_records import measured_mib, measured_s
from sim.traces.steps import Step, usage_with_steps, with_gpu_usage
from sim.values import DIGITS_MAX, MISSING_TIMES, NO_ZONE, QUOTED_CHARS_MAX, parse_duration_s

HOUR_S = 3600
SUNDAY = 6
# For each field, the first listed column that is present in the file is used.
COLUMNS = {
    "job": ("jobidraw", "jobid"),
    "submit": ("submit", "eligible"),
    "run": ("elapsedraw", "elapsed", "end"),
    "need": ("alloccpus", "ncpus", "alloctres", "reqcpus", "reqtres"),
    "requested_cpus": ("reqcpus", "reqtres", "alloccpus", "ncpus", "alloctres"),
    "limit": ("timelimitraw", "timelimit"),
    "user": ("user", "uid", "account"),
    "start": ("start",),
    "end": ("end",),
    "name": ("jobid", "jobidraw"),
    "eligible": ("eligible",),
    "requested": ("reqtres", "alloctres"),
    "account": ("account",),
    "partition": ("partition",),
    "resources": ("alloctres", "reqtres"),
    "memory": ("reqmem",),
    "nodes": ("allocnodes", "nnodes"),
    "qos": ("qos",),
}
TRES_USAGE = ("tresusageintot", "tresusageinmax", "tresusageinave")
CONTEXT_COLUMNS = ("cluster", "nodelist", "state", "alloctres", "totalcpu", "usercpu", "systemcpu", "maxrss", "ntasks")
OPTIONAL = (
    "limit", "user", "start", "account", "partition", "resources", "memory", "nodes", "eligible", "requested", "qos",
    "end", "name",
)  # fmt: skip
IRRELEVANT = re.compile(
    "(ave|max|min|tresusage|consumedenergy|cputime|reqcpufreq|wckey|std|planned|resvcpu|unnamed).*|.*(comment|cpu)"
    "|jobname|state|(derived)?exitcode|cluster|group|gid|nodelist|ntasks|reqnodes|reserved|reason|workdir|submitline"
    "|associd|dbindex|flags|layout|failednode|mcslabel|container|extra|restarts|sluid|qosraw|qosreq|blockid|"
)
"""The columns that describe a job's identity, outcome or measured usage. Other unused columns are reported."""
ALLOCATED = COLUMNS["need"][:3]
SIGNATURE_COLUMNS = frozenset(chain(("jobname", "partition", "state", "exitcode"), *COLUMNS.values())) - set(
    COLUMNS["job"]
)
"""Columns that identify sacct output. A job ID column is not sufficient, because other programs write one too."""
NO_NODES = ("none", "none assigned", "none assi+", "(null)")
WAITING_STATES = ("PENDING", "PD", "CA", "DEADLINE", "DL")
"""The beginnings of the states that a job can have without ever starting. CA also matches CANCELLED."""
OUT_OF_MEMORY_STATES = ("OUT_OF_ME", "OOM")
CLUSTERS_SHOWN = 5
ROUNDED_MAX = 0.1
"""The share of a partition's core time above which its jobs count as receiving whole nodes."""
ADVICE = "; run sacct with --parsable2 and without --noheader, or add --mapping if the file is not sacct output"
_CPUS = re.compile(rf"(?:^|,)cpu=(\d{{1,{DIGITS_MAX}}})(?:,|$)")
_COUNT = re.compile(r"(?:^|\bcpu=)(\d{1,9})")
_ELEMENTS = re.compile(r"(\d{1,9})(?:-(\d{1,9})(?::([1-9]\d{0,8}))?)?")
_NODES = re.compile(r"(?:^|,)node=(\d{1,9})(?:,|$)")
_GPUS = re.compile(r"(?:^|,)gres/gpu(?::([\w.-]+))?=(\d{1,9})(?=,|$)")
_GPU_USAGE = re.compile(r"gres/(gpuutil|gpumem)=(\d{1,18}(?:\.\d+)?[KMGTP]?)(?=,|$)")
_LICENCES = re.compile(r"(?:^|,)license/([\w.-]+)(?:@[\w.-]+)?=(\d{1,9})(?=,|$)")
_SHARDS = re.compile(r"(?:^|,)gres/shard(?::([\w.-]+))?=(\d{1,9})(?=,|$)")
_OTHER_TRES = re.compile(r"(?:^|,)((?:gres/(?!(?:gpu|gpumem|gpuutil|shard)[:=])|bb/)[\w.:-]+)=(?!0(?:,|$))")
_SIZE = r"(\d{1,15}(?:\.\d+)?)([KMGTP]?)"
# The empty group gives this pattern the same three groups as `_REQUESTED_MEMORY`.
_MEMORY = re.compile(rf"(?:^|,)mem={_SIZE}()(?=,|$)")
_REQUESTED_MEMORY = re.compile(rf"{_SIZE}([nc]?)")
_MIB = {"K": 2**-10, "": 1.0, "M": 1.0, "G": 2.0**10, "T": 2.0**20, "P": 2.0**30}


def matches_format(head: Sequence[str]) -> bool:
    """Return whether the first lines of a file are sacct output, in either the parsable or the default format."""
    jobs = set(COLUMNS["job"])
    lines = [line for line in head if line[:1] not in ";#"]
    for line in lines:
        for separator in (r"[|,;\t]", r"\s+"):
            names = set(map(normalize_name, re.split(separator, line)))
            if jobs & names and SIGNATURE_COLUMNS & names:
                return True
    return False


def read_sacct(
    path: str | Path,
    processors: int = 0,
    strict: bool = False,
    *,
    cluster: str = "",
    is_jobcomp: bool = False,
    shards: Mapping[str, float] = frozendict(),
) -> BatchTrace:
    """Read sacct output for a cluster with `processors` CPUs. With 0, the size is inferred from the jobs.

    If the file has jobs of the cluster named `cluster`, those of other clusters are skipped. `shards` has the
    number of shards per GPU in each partition. Raises BadTrace if the file cannot be read or contains no job that ran.
    With `strict`, the first bad line also raises BadTrace.
    """
    findings = Findings(path, strict)
    reader, rows = read_with_format_detection(findings, lambda: _read_rows(findings, cluster, is_jobcomp, shards))
    names = ", ".join(sorted(reader.clusters)[:CLUSTERS_SHOWN])
    if cluster and reader.clusters and not any(_is_cluster(name, cluster) for name in reader.clusters):
        trace = read_sacct(path, processors, strict, is_jobcomp=is_jobcomp, shards=shards)
        trace.bad.assume(f"no job belongs to the cluster {cluster}, so the jobs of {names} are used")
        return trace
    if len(reader.clusters) > 1 and not cluster:
        findings.assume(
            f"the jobs of {len(reader.clusters)} clusters ({names}) are replayed on one; to select a cluster, run "
            "sacct with --clusters"
        )
    rows = deduplicate(findings, in_job_order(rows) if is_jobcomp else rows)
    if NO_ZONE in findings.assumed:
        jobs = _correct_for_dst([row.job for row in rows], findings)
        rows = [_shifted(row, job) for row, job in zip(rows, jobs, strict=True)]
    for row in rows:  # A job can be pending in one dump and have run in the next.
        assert isinstance(row.key, tuple)
        reader.unserved.pop(row.key[:2], None)
    trace = batch_trace(findings, mark_requeued(rows), processors, reader.unserved.values())
    whole_nodes = [name for name, core_s in reader.rounded_s.items() if core_s > ROUNDED_MAX * reader.core_s[name]]
    return trace._replace(whole_nodes=frozenset(whole_nodes))


def _read_rows(
    findings: Findings, cluster: str, is_jobcomp: bool, shards: Mapping[str, float], decimal_ids: bool = False
) -> tuple[_Reader, list[TraceRow]]:
    with _open(findings, is_jobcomp) as table:
        _report_unused_columns(findings, table.names)
        reader = _Reader(findings, table, decimal_ids, cluster, shards)
        rows = table.read(reader.parse_row)
    if reader.steps and not rows and reader.steps == reader.decimals:
        findings.assume("all job IDs end in .0, so they are read as job IDs that were saved as decimals, not as steps")
        return _read_rows(findings, cluster, is_jobcomp, shards, decimal_ids=True)
    if reader.steps:
        kind = "job steps" if rows else "job steps, whose IDs contain a period"
        findings.ignore(kind, reader.steps)
    if reader.has_usage:
        rows = _without_false_zeros(list(map(reader.with_steps, rows)))
        if any(row.usage.gpu for row in rows):
            findings.assume("gres/gpuutil is read as a mean; Slurm records a task's peak, so GPUs may be idler")
    return reader, rows


def _without_false_zeros(rows: list[TraceRow]) -> list[TraceRow]:
    """Keep a GPU usage of 0 only if similar jobs have more. Slurm also records 0 where it cannot measure."""
    groups: dict[tuple[str, str], list[int]] = defaultdict(list)
    for index, row in enumerate(rows):
        if row.details is not None and row.details.gpus:
            groups[row.details.partition, row.details.gpu_model].append(index)
    for members in groups.values():
        for field in ("gpu", "gpu_memory_mib"):
            if {getattr(rows[index].usage, field) for index in members} - {None} == {0}:
                for index in members:
                    rows[index] = rows[index]._replace(usage=rows[index].usage._replace(**{field: None}))
    return rows


@contextmanager
def _open(findings: Findings, is_jobcomp: bool) -> Iterator[Table]:
    if is_jobcomp:
        with open_text(findings) as lines:
            yield converted_table(findings, list(jobcomp.COLUMN_KEYS), COLUMNS, jobcomp.sacct_lines(lines, findings))
    else:
        with open_table(findings, COLUMNS, OPTIONAL, advice=ADVICE) as table:
            yield table


def _is_cluster(printed: str, name: str) -> bool:
    """Return whether sacct printed this cluster's name. Its default format shortens a long name and appends `+`."""
    if printed.endswith("+"):
        return name.lower().startswith(printed[:-1])
    return printed == name.lower()


def _shifted(row: TraceRow, job: Job) -> TraceRow:
    """Return the row with a corrected submission time and the same wait."""
    if job is row.job:
        return row
    return row._replace(job=job, start_s=row.start_s and row.start_s + job.submit_s - row.job.submit_s)


def _report_unused_columns(findings: Findings, names: Sequence[str]) -> None:
    used_columns = set(chain(*COLUMNS.values()))
    unused = []
    for name in names:
        key = normalize_name(name)
        if key not in used_columns and not IRRELEVANT.fullmatch(key):
            unused.append(name)
    if unused:
        findings.assume(f"these columns may affect scheduling but are not simulated: {', '.join(unused)}")


class _Reader:
    """Converts sacct rows to jobs.

    `steps` counts the rows of job steps. `decimals` counts the steps that could be jobs whose ID pandas or a
    spreadsheet rewrote as 100.0. With `decimal_ids`, such rows are read as jobs.
    """

    def __init__(
        self, findings: Findings, table: Table, decimal_ids: bool, cluster: str, shards: Mapping[str, float]
    ) -> None:
        self._shards_per_gpu = shards
        self._findings = findings
        self._names = table.names
        indexes = {normalize_name(name): index for index, name in enumerate(table.names)}
        context = {name: indexes.get(name, -1) for name in (*CONTEXT_COLUMNS, *TRES_USAGE)}
        self._columns = table.columns | context
        self._cluster = cluster
        self.clusters: set[str] = set()
        self._rows = RowBuilder()
        self.steps = self.decimals = 0
        self.unserved: dict[tuple[str, int], Unserved] = {}
        self.core_s = Counter[str]()
        self.rounded_s = Counter[str]()
        """By partition, the core time of all jobs, and of those that received more than twice their request."""
        self._steps: dict[str, list[Step]] = defaultdict(list)
        self._out_of_memory: set[str] = set()
        self.has_usage = any(context[name] >= 0 for name in ("totalcpu", "usercpu", "maxrss", *TRES_USAGE))
        self._decimal_ids = decimal_ids
        self._by_end = normalize_name(table.names[table.columns["run"]]) == "end"
        if self._by_end and table.columns["start"] < 0:
            raise BadTrace(findings.path, "no column 'elapsed', and column 'end' requires column 'start'")
        if normalize_name(table.names[table.columns["need"]]) not in ALLOCATED:
            findings.assume("there is no AllocCPUS column, so jobs are assumed to have received their requested CPUs")

    def parse_row(self, row: Cells) -> TraceRow | None:
        columns = self._columns
        if len(row) != len(self._names):
            self._check_width(row)
        if "." in row[columns["job"]] and not self._decimal_ids:
            self.steps += 1
            if row[columns["job"]].strip().endswith(".0"):
                self.decimals += 1
            if self.has_usage:
                self._note_step(row)
            return None
        run_s = self._ran_s(row)
        need = self._cpus(row[columns["need"]].strip()) or self._cpus(row[columns["requested_cpus"]].strip())
        if self._is_of_other_cluster(row):
            self._findings.leave_out(f"not of the cluster {self._cluster}")
            return None
        if run_s <= 0:
            self._note_unserved(row, need)
            self._findings.leave_out(self._reason_for_no_run_time(row, run_s))
            return None
        if need <= 0:
            self._findings.leave_out("no processors")
            return None
        limit_s = self._limit_s(self._cell(row, "limit"))
        submit_s = self._time_s(self._cell(row, "submit"))
        start_s = self._optional_time_s(row, "start")
        eligible_s = self._optional_time_s(row, "eligible")
        details = self._details(row, need)
        self.core_s[details.partition] += need * run_s
        if columns["requested_cpus"] != columns["need"]:
            requested_cpus = self._cpus(row[columns["requested_cpus"]].strip())
            if 0 < 2 * requested_cpus < need:
                self.rounded_s[details.partition] += need * run_s
        usage = self._usage(row, need * run_s, details.memory_mib) if self.has_usage else UNMEASURED
        if self.has_usage and details.gpus:  # Some exports have no steps, and the sums in the job's own row.
            usage = with_gpu_usage(usage, details, run_s, [Step(True, None, run_s, 0, 0, *self._gpu_usage(row, 1))])
        return self._rows.make(self._job_key(row), details, submit_s, start_s, run_s, limit_s, need, eligible_s, usage)

    def _usage(self, row: Cells, core_s: int, memory_mib: int) -> JobUsage:
        if self._cell(row, "state").upper().startswith(OUT_OF_MEMORY_STATES):
            self._out_of_memory.add(self._job_key(row))
        cpu_s = measured_s(self._cell(row, "totalcpu"))
        if not cpu_s and (user_s := measured_s(self._cell(row, "usercpu"))):
            cpu_s = user_s + (measured_s(self._cell(row, "systemcpu")) or 0)
        return job_usage(cpu_s, core_s, measured_mib(self._cell(row, "maxrss")), memory_mib)

    def _note_step(self, row: Cells) -> None:
        """Record a step. MaxRSS is that of its largest task. Without NTasks, each CPU may have run a task."""
        job, _, name = self._cell(row, "job").partition(".")
        cpus = self._cell(row, "need") if name.isdecimal() else ""
        count = _COUNT.search(self._cell(row, "ntasks") or cpus)
        tasks = int(count[1]) if count else 1
        peak_mib = measured_mib(self._cell(row, "maxrss")) * tasks
        try:
            start_s = self._optional_time_s(row, "start")
            run_s = self._ran_s(row)
        except ValueError:  # Steps are optional, and one without times makes its job's usage partial.
            start_s, run_s = None, 0
        step = Step(name.isdecimal(), start_s, run_s, self._node_count(row), peak_mib, *self._gpu_usage(row, tasks))
        self._steps[f"{job} {self._cell(row, 'cluster')}"].append(step)

    def _gpu_usage(self, row: Cells, tasks: int) -> tuple[float | None, float | None]:
        """Return a step's GPU percent and MiB. The highest figure counts, because a total can be the last sample."""
        has_total = self._columns[TRES_USAGE[0]] >= 0
        highest: dict[str, float] = {}
        for column in TRES_USAGE:
            for name, text in _GPU_USAGE.findall(self._cell(row, column)):
                amount = measured_mib(text) * (2**20 if name == "gpuutil" else 1) * (1 if has_total else tasks)
                highest[name] = max(amount, highest.get(name, 0.0))
        return highest.get("gpuutil"), highest.get("gpumem")

    def with_steps(self, row: TraceRow) -> TraceRow:
        assert isinstance(row.key, tuple)
        assert row.details is not None
        key = row.key[0]
        steps = self._steps.get(key, ())
        usage = usage_with_steps(row.usage, row.details, row.job.run_s, steps)
        if row.details.gpus:  # A requeued job has the steps of all its runs.
            start_s = row.start_s
            own = [s for s in steps if not (s.start_s and start_s) or 0 <= s.start_s - start_s < row.job.run_s]
            usage = with_gpu_usage(usage, row.details, row.job.run_s, own)
        if key in self._out_of_memory:  # Slurm samples the memory, so it misses the peak that killed the job.
            usage = usage._replace(memory=max(1.0, usage.memory or 0.0))
        return row if usage is row.usage else row._replace(usage=usage)

    def _reason_for_no_run_time(self, row: Cells, run_s: int) -> str:
        if self._by_end and self._optional_time_s(row, "end") is None:
            return NOT_FINISHED
        # Without any of these columns, a job that exited at once resembles a pending one.
        has_evidence = any(self._cell(row, field) for field in ("start", "nodelist", "alloctres", "state"))
        if run_s == 0 and has_evidence and self._has_started(row):
            return UNDER_A_SECOND
        return NOT_FINISHED if self._by_end else NEVER_RAN

    def _has_started(self, row: Cells) -> bool:
        lacks_start = self._columns["start"] >= 0 and self._optional_time_s(row, "start") is None
        return not lacks_start and self._had_allocation(row)

    def _job_key(self, row: Cells) -> str:
        """Return the job's ID with its cluster, because each cluster numbers its own jobs."""
        return f"{self._cell(row, 'job')} {self._cell(row, 'cluster')}"

    def _is_of_other_cluster(self, row: Cells) -> bool:
        name = self._cell(row, "cluster").lower()
        if name in ("", "unknown"):
            return False
        self.clusters.add(name)
        return bool(self._cluster) and not _is_cluster(name, self._cluster)

    def _had_allocation(self, row: Cells) -> bool:
        """Return whether a job without a run time received nodes.

        The CPU count is the weakest evidence, because older versions of Slurm print the request for a waiting job.
        """
        if nodes := self._cell(row, "nodelist"):
            return nodes.lower() not in NO_NODES
        if self._cell(row, "alloctres"):
            return True
        if state := self._cell(row, "state"):
            return not state.upper().startswith(WAITING_STATES)
        if self._columns["alloctres"] >= 0 or self._columns["nodelist"] >= 0 or self._cell(row, "nodes") == "0":
            return False
        is_allocated = normalize_name(self._names[self._columns["need"]]) in ALLOCATED
        return not is_allocated or self._cpus(self._cell(row, "need")) > 0

    def _note_unserved(self, row: Cells, need: int) -> None:
        """Record a job without a run time if it was eligible, and is pending or was cancelled after a long wait."""
        submit_s, eligible_s, start_s, end_s = (
            self._optional_time_s(row, name) for name in ("submit", "eligible", "start", "end")
        )
        if submit_s is None or self._has_started(row) or (eligible_s is None and self._columns["eligible"] >= 0):
            return
        # Before 22.05, a cancellation set Start.
        ready_s = max(submit_s, eligible_s or 0)
        cancelled_s = end_s or start_s
        if cancelled_s is None or cancelled_s - ready_s >= GAVE_UP_S:
            limit_s = self._limit_s(self._cell(row, "limit"))
            count = _element_count(self._cell(row, "name"))
            job = Unserved(
                submit_s=ready_s,
                limit_s=limit_s,
                need=need,
                details=self._details(row, need),
                count_of_jobs=count,
                waited_s=cancelled_s and cancelled_s - ready_s,
            )
            self.unserved[self._job_key(row), submit_s] = job

    def _cell(self, row: Cells, field: str) -> str:
        if self._columns[field] >= 0:
            return row[self._columns[field]].strip()
        return ""

    def _details(self, row: Cells, need: int) -> Details:
        """Return the job's owner, account, partition and resources other than processors."""
        user, account, partitions, memory, qos = (
            self._cell(row, name) for name in ("user", "account", "partition", "memory", "qos")
        )
        resources = self._cell(row, "resources") or self._cell(row, "requested")
        node_count = self._node_count(row)
        memory_match = _MEMORY.search(resources) or _REQUESTED_MEMORY.fullmatch(memory)
        memory_mib = _memory_mib(memory_match, need, node_count) if memory_match else 0
        licences = tuple((name, int(number)) for name, number in _LICENCES.findall(resources))
        partition = partitions.partition(",")[0]
        details = Details(user, account, partition, memory_mib, nodes=node_count, licences=licences, qos=qos)
        if "gres/" in resources:
            details = self._with_gpus(details, resources, self._cell(row, "requested"))
        for name in _OTHER_TRES.findall(resources):
            self._findings.assume(f"the resource {name} of jobs is ignored")
            details = details._replace(ignored=(*details.ignored, name))
        return details

    def _with_gpus(self, details: Details, allocated: str, requested: str) -> Details:
        pattern = _GPUS if any(int(count) for _, count in _GPUS.findall(allocated)) else _SHARDS
        counts = {kind.lower(): int(number) for kind, number in pattern.findall(allocated)}
        amount: float = counts.get("") or sum(counts.values())
        if not amount:
            return details
        # Slurm also gives slices to jobs that request any GPU. Such a job needs no more than its slice.
        models = {kind.lower() for kind, _ in pattern.findall(requested) if kind}
        models = models or set(filter(SLICE.fullmatch, counts))
        if len(models) > 1:
            details = details._replace(ignored=("several GPU models at once",))
        if pattern is _SHARDS:
            if details.partition not in self._shards_per_gpu:
                reason = "the slurm.conf is missing, or its GPUs in the jobs' partition differ in their shards"
                self._findings.assume(f"the resource gres/shard of jobs is ignored, because {reason}")
                return details._replace(ignored=(*details.ignored, "gres/shard"))
            amount /= self._shards_per_gpu[details.partition]
        return details._replace(gpu_model=models.pop() if len(models) == 1 else "").with_gpus(amount)

    def _node_count(self, row: Cells) -> int:
        """Return the number of nodes, or 0 if it is unknown."""
        if match := _NODES.search(self._cell(row, "resources") or self._cell(row, "requested")):
            return int(match[1])
        nodes = self._cell(row, "nodes")
        return int(nodes) if nodes.isdecimal() and len(nodes) < DIGITS_MAX else 0

    def _check_width(self, row: Cells) -> None:
        width = len(self._names)
        if len(row) < width or any(row[width:]):
            hint = " (if a job name contains the separator, omit JobName)" if len(row) > width else ""
            raise ValueError(f"the row has {len(row)} columns, but the header has {width}{hint}")

    def _ran_s(self, row: Cells) -> int:
        """Return the job's run time, from the elapsed time column or else from its start and end."""
        text = row[self._columns["run"]].strip()
        if not self._by_end:
            return self._seconds(text)
        start = row[self._columns["start"]].strip()
        if MISSING_TIMES.intersection((start.casefold(), text.casefold())):
            return 0
        return self._time_s(text) - self._time_s(start)

    def _optional_time_s(self, row: Cells, field: str) -> int | None:
        text = self._cell(row, field)
        return None if text.casefold() in MISSING_TIMES else self._time_s(text)

    def _count_of(self, text: str) -> int:
        count = self._findings.whole(text)
        if not 0 <= count < 10**DIGITS_MAX:
            raise ValueError(f"{text[:QUOTED_CHARS_MAX]!r} is negative or too large")
        return count

    def _cpus(self, text: str) -> int:
        """Parse a CPU count or a list such as `billing=8,cpu=8,mem=16G,node=1`. Return 0 if there is no CPU count."""
        if "=" in text or not text:
            match = _CPUS.search(text)
            return int(match[1]) if match else 0
        try:
            return self._count_of(text)
        except ValueError:
            raise ValueError(f"{text[:QUOTED_CHARS_MAX]!r} is not a number of CPUs") from None

    def _seconds(self, text: str) -> int:
        """Parse `ElapsedRaw` (seconds) or `Elapsed` ([days-]hours:minutes:seconds)."""
        if text[:1].isdigit() and ":" not in text:
            return self._count_of(text)
        return parse_duration_s(text)

    def _limit_s(self, text: str) -> int:
        """Parse `TimelimitRaw` (minutes) or `Timelimit` into seconds. Return 0 if there is no limit."""
        if text.casefold() in MISSING_TIMES:
            return 0
        return self._seconds(text) * (1 if ":" in text else 60)

    def _time_s(self, text: str) -> int:
        """Parse a date, or Unix seconds as printed with SLURM_TIME_FORMAT=%s."""
        if text.removesuffix(".0").isdigit():
            return self._count_of(text)
        return int(self._findings.moment_s(text))


def _element_count(job: str) -> int:
    """Return how many of the pending array elements in an ID such as `7_[1-9:2,20%4]` may start, or 1 for any other ID.

    The elements beyond the throttle wait for each other, and not for resources.
    """
    listed, _, throttle = job.partition("[")[2].rstrip("]").partition("%")
    ranges = _ELEMENTS.findall(listed)
    count = sum(len(range(int(first), int(last or first) + 1, int(step or 1))) for first, last, step in ranges) or 1
    if not throttle.isdecimal():
        return count
    return min(count, int(throttle) or count)


def _memory_mib(match: re.Match[str], need: int, nodes: int) -> int:
    """Return the total MiB for a size such as `16G`, `4Gn` (per node) or `2Gc` (per CPU)."""
    amount, unit, scope = match.groups()
    multiplier = {"n": max(1, nodes), "c": need}.get(scope, 1)
    return ceil(float(amount) * _MIB[unit] * multiplier)


def _correct_for_dst(jobs: Iterable[Job], findings: Findings) -> Iterator[Job]:
    """Correct local submission times for the end of daylight saving time.

    If the time decreases while job IDs increase, within an hour that can be repeated, all later jobs are shifted by one
    hour.
    """
    previous = None
    shift_s = 0
    repeated_hour = -1.0
    for job in jobs:
        if previous is not None and previous.id < job.id and previous.submit_s > job.submit_s:
            hour = job.submit_s // HOUR_S
            is_same_hour = hour == previous.submit_s // HOUR_S
            if is_same_hour and hour != repeated_hour and _can_be_dst_end(job.submit_s):
                findings.assume(f"the clock was set back by an hour before job {job.id} was submitted")
                shift_s = shift_s + HOUR_S
                repeated_hour = hour
        previous = job
        yield job._replace(submit_s=job.submit_s + shift_s) if shift_s else job


def _can_be_dst_end(local_s: float) -> bool:
    """Return whether daylight saving time could end in this hour: before 04:00 on a Sunday in spring or autumn."""
    when = datetime.fromtimestamp(local_s, UTC)
    return when.weekday() == SUNDAY and when.hour < 4 and when.month in (3, 4, 10, 11)
