"""Read any CSV trace through a mapping, whose format `mapping_file.py` defines.

A time of 2^63 - 1 means "after the end of the trace", as in Google's trace.
"""

import re
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from math import ceil, inf, isfinite
from operator import attrgetter
from pathlib import Path

from scheduler.overcommit.relatives import Relatives, hash_key
from sim.errors import BadTrace
from sim.replay.nodes import WHOLE_MILLI, Demand
from sim.replay.tasks import MeasuredVisit, Visit
from sim.replay.workload import UNMEASURED, Details, Job, JobUsage, job_usage
from sim.table_syntax import Row, normalize_name
from sim.tables import Table, open_headerless_table, open_table, read_with_format_detection
from sim.text_files import Findings
from sim.traces.batch_trace import (
    DUPLICATE,
    GAVE_UP_S,
    NEVER_RAN,
    NOT_FINISHED,
    UNDER_A_SECOND,
    BatchTrace,
    Unserved,
    batch_trace,
    deduplicate,
    mark_requeued,
)
from sim.traces.batch_trace import TraceRow as JobRow
from sim.traces.mapping_file import (
    CORE_S,
    COUNTS,
    OF_REQUEST,
    TIMES,
    UNITS,
    Events,
    Mapping,
    TraceColumn,
)
from sim.traces.openb import warn_about_demand_units
from sim.values import (
    GROUPED,
    MISSING_TIMES,
    QUOTED_CHARS_MAX,
    Ambiguous,
    NotANumber,
    invalid_time_error,
    is_duration,
    is_timestamp,
    normalize_category,
    parse_duration_s,
)

OPEN_EVENTS_MAX = 10_000_000
AMOUNT_MAX = 1 << 50
NEVER = float((1 << 63) - 1)
# Unit suffixes as written by Kubernetes and other tools.
UNIT_SUFFIXES = {"m": "millicores", "%": "percent", "Ki": "KiB", "Mi": "MiB", "Gi": "GiB", "Ti": "TiB",
         "K": "KiB", "M": "MiB", "G": "GiB", "T": "TiB"}  # fmt: skip
_WITH_UNIT = re.compile(r"(.*\d) ?([A-Za-z%]+)", re.ASCII)
_RUN = re.compile(r"(\d{1,15}(?:\.\d+)?)/(\d{1,15}(?:\.\d+)?)", re.ASCII)
ROUNDING = 1e-6


def read_visits(path: str | Path, mapping: Mapping, strict: bool = False) -> tuple[list[Visit], Findings]:
    """Read tasks with arrival and departure times, sorted by arrival.

    Raises BadTrace if the file contains no tasks or, with `strict`, at the first bad line.
    """
    if mapping.submit is not None:
        raise BadTrace(str(path), "the mapping describes batch jobs; a mapping for tasks needs arrive or event")
    findings = Findings(path, strict, mapping.decimal)

    def read() -> list[Visit]:
        with _open(findings, mapping) as (table, values):
            if mapping.event is None:
                return values.read(table, _TaskParser(values).parse_row)
            events = _EventParser(values, mapping.event)
            return [*values.read(table, events.parse_row), *events.unfinished()]

    visits = read_with_format_detection(findings, read)
    if not visits:
        findings.refuse("no tasks found")
    visits.sort(key=attrgetter("arrive_s"))
    findings.hear_last(visits[-1].arrive_s)
    warn_about_demand_units((visit.demand for visit in visits), findings)
    if mapping.memory is not None and not any(visit.demand.memory_mib for visit in visits):
        findings.assume("no task has as much as 1 MiB of memory (is the unit correct?)")
    return visits, findings


def read_jobs(path: str | Path, mapping: Mapping, processors: int = 0, strict: bool = False) -> BatchTrace:
    """Read batch jobs for a pool of `processors`. With 0, the size is inferred from the jobs.

    Raises BadTrace if the file cannot be read.
    """
    if mapping.submit is None:
        raise BadTrace(
            str(path), "the mapping describes tasks; a mapping for batch jobs needs submit, run and processors"
        )
    findings = Findings(path, strict, mapping.decimal)

    def read() -> tuple[list[JobRow], list[Unserved]]:
        with _open(findings, mapping) as (table, values):
            parser = _JobParser(values, mapping, table.names)
            return list(chain(*values.read(table, parser.parse_runs))), list(parser.unserved.values())

    rows, unserved = read_with_format_detection(findings, read)
    known_unserved = unserved if mapping.start and mapping.end else None
    rows = deduplicate(findings, rows)
    if mapping.earlier_runs:
        rows = mark_requeued(rows)
    trace = batch_trace(findings, rows, processors, known_unserved)
    if DUPLICATE in trace.left_out and not mapping.id:
        findings.assume(
            "rows that are equal in every column, including the job ID, count as one job; if they are separate jobs, "
            "give each row its own ID or remove that column"
        )
    return trace


@contextmanager
def _open(findings: Findings, mapping: Mapping) -> Iterator[tuple[Table, _FieldReaders]]:
    """Open the table, and yield it together with the readers for the mapped columns."""
    columns = {name: getattr(mapping, name) for name in (*UNITS, "event", "keep") if getattr(mapping, name) is not None}
    without_unit = [
        f"{name} ({next(iter(UNITS[name]))})"
        for name, column in columns.items()
        if len(UNITS.get(name, "")) > 1 and not column.unit and not getattr(column, "form", "")
    ]
    if without_unit:
        findings.assume(f"the mapping has no unit for these columns, so the defaults apply: {', '.join(without_unit)}")
    wanted = [*(column.column for column in columns.values()), *mapping.id, *mapping.alike]
    if mapping.header:
        names = {str(column): (str(column),) for column in wanted}
        optional_columns = mapping.cpu_used, mapping.memory_used, mapping.account, mapping.partition, mapping.qos
        optional = [str(column.column) for column in optional_columns if column is not None]
        optional += map(str, mapping.alike)
        if mapping.tasks is not None:
            optional.append(str(mapping.tasks.column))
        if mapping.event is None:
            optional += map(str, mapping.id)
        with open_table(findings, names, optional, mapping.delimiter) as table:
            yield table, _FieldReaders(mapping, table.columns, findings, table.separator)
        return
    columns_by_name = {str(column): column for column in wanted if isinstance(column, int)}
    for column in wanted:
        if str(column) not in columns_by_name:
            raise BadTrace(
                findings.path, f"no column {column!r}; with header = false, identify columns by their zero-based index"
            )
    with open_headerless_table(findings, max(columns_by_name.values()) + 1, mapping.delimiter) as table:
        yield table, _FieldReaders(mapping, columns_by_name, findings, table.separator)


Reader = Callable[[Row], float]


class _FieldReaders:
    """One reader function per mapped field. A reader is None if the mapping or the file lacks the column."""

    def __init__(self, mapping: Mapping, columns_by_name: dict[str, int], findings: Findings, separator: str) -> None:
        def reader_for(name: str) -> Reader | None:
            column: TraceColumn | None = getattr(mapping, name)
            if column is None or columns_by_name[str(column.column)] < 0:
                return None
            return _reader(name, column, columns_by_name[str(column.column)], findings, separator)

        self.findings = findings
        self.arrive = reader_for("arrive")
        self.leave = reader_for("leave")
        self.duration = reader_for("duration")
        self.time = reader_for("time")
        self.cpu = reader_for("cpu")
        self.memory = reader_for("memory")
        self.gpus = reader_for("gpus")
        self.gpu_part, self.gpu_part_memory = map(reader_for, ("gpu_part", "gpu_part_memory"))
        self.gpu_used, self.gpu_memory_used = map(reader_for, ("gpu_used", "gpu_memory_used"))
        self.cpu_used = reader_for("cpu_used")
        self.memory_used = reader_for("memory_used")
        usage_columns = {"cpu_used": mapping.cpu_used, "memory_used": mapping.memory_used}
        self.units = {name: column.unit for name, column in usage_columns.items() if column}
        self.submit = reader_for("submit")
        self.eligible = reader_for("eligible")
        self.start = reader_for("start")
        self.wait = reader_for("wait")
        self.run = reader_for("run")
        self.estimate = reader_for("estimate")
        self.end = reader_for("end")
        self.processors = reader_for("processors")
        self.nodes = reader_for("nodes")
        self.tasks = reader_for("tasks")
        self.user = columns_by_name[str(mapping.user.column)] if mapping.user else None
        self.earlier_runs = columns_by_name[str(mapping.earlier_runs.column)] if mapping.earlier_runs else None
        groups = mapping.account, mapping.partition, mapping.qos, mapping.gpu_model
        self.account, self.partition, self.qos, self.gpu_model = (
            columns_by_name[str(group.column)] if group else -1 for group in groups
        )
        self.id = [columns_by_name[str(column)] for column in mapping.id]
        self._alike = [columns_by_name[str(column)] for column in mapping.alike]
        self._relatives: dict[tuple[str, ...], Relatives] = {}
        self.event = columns_by_name[str(mapping.event.column)] if mapping.event else None
        self._keep = (columns_by_name[str(mapping.keep.column)], mapping.keep) if mapping.keep else None

    def read[Result](self, table: Table, convert: Callable[[Row], Result | None]) -> list[Result]:
        """Convert the rows that pass the `keep` filter. The others are counted in the findings."""
        if self._keep is None:
            return table.read(convert)
        index, keep = self._keep
        texts = frozenset(map(normalize_category, keep.values))
        skipped = matched = 0

        def parse_row(row: Row) -> Result | None:
            nonlocal skipped, matched
            if normalize_category(row[index]) in texts:
                matched += 1
                return convert(row)
            skipped += 1
            return None

        results = table.read(parse_row)
        column = keep.column
        wanted = ", ".join(map(repr, keep.values))
        if skipped and matched:
            self.findings.ignore(f"rows whose column {column!r} is not {wanted}", skipped)
        elif skipped:
            self.findings.leave_out(f"{column!r} is not {wanted}", skipped)
        return results

    def demand(self, row: Row) -> Demand:
        assert self.cpu is not None
        cpu = self.cpu(row)
        memory = self.memory(row) if self.memory else 0
        for name, amount in (("cpu", cpu), ("memory", memory)):
            if amount == inf:
                raise ValueError(f"{name}: the value is empty")
            if amount > AMOUNT_MAX:
                raise ValueError(f"{name}: {amount:g} is too large")
        gpus = self.gpus(row) if self.gpus else 0
        if gpus in (0, inf):
            return Demand(round(cpu), round(memory))
        if gpus < 1:
            return Demand(round(cpu), round(memory), 1, max(1, round(gpus * WHOLE_MILLI)))
        return Demand(round(cpu), round(memory), self.round_up("GPUs", gpus), WHOLE_MILLI)

    def visit(self, row: Row) -> Visit:
        """Build a task from a row that has both its arrival and its departure."""
        assert self.arrive is not None
        arrive_s = self.arrive(row)
        if self.leave is not None:
            leave_s = self.leave(row)
        else:
            leave_s = arrive_s + self.duration(row) if self.duration else inf
        if not isfinite(arrive_s):
            raise ValueError("arrive: the value is empty or after the end of the trace")
        if leave_s < arrive_s:
            raise ValueError(f"the task leaves at {leave_s:g} s, before it arrives at {arrive_s:g} s")
        demand = self.demand(row)
        if self.cpu_used is None and self.memory_used is None:
            return Visit(arrive_s, leave_s, demand)
        used = self.used(row, demand, leave_s - arrive_s)
        return MeasuredVisit(arrive_s, leave_s, demand).with_usage(used, self.relatives(row))

    def relatives(self, row: Row) -> Relatives:
        """Return the keys that group the row's task with similar tasks."""
        if not self._alike or min(self._alike) < 0:
            return ()
        texts = tuple([row[index] for index in self._alike])
        return self._relatives.setdefault(texts, (hash_key("/".join(texts)),))

    def used(self, row: Row, demand: Demand, lasted_s: float = inf) -> tuple[float, float]:
        """Return the task's mean CPU and memory usage as fractions of its request. A missing value counts as 1."""
        shares = []
        for name, read, requested in (
            ("cpu_used", self.cpu_used, demand.cpu_milli),
            ("memory_used", self.memory_used, demand.memory_mib),
        ):
            amount = read(row) if read else inf
            unit = self.units.get(name, "")
            if unit == CORE_S:
                amount = amount / lasted_s if 0 < lasted_s < inf else inf
            if amount == inf:
                shares.append(1.0)
            elif unit == OF_REQUEST:
                shares.append(amount)
            else:
                shares.append(amount / max(1, requested))
        return shares[0], shares[1]

    def round_up(self, noun: str, count: float) -> int:
        """Round a count up to an integer, and record an assumption if it was fractional."""
        rounded = ceil(count - ROUNDING)
        if rounded > count + ROUNDING:
            self.findings.assume(f"fractional {noun} are rounded up", f"{count:g} to {rounded}")
        return rounded


def _reader(name: str, column: TraceColumn, index: int, findings: Findings, separator: str) -> Reader:
    """Return a function that reads one column, with a fast path for plain numbers."""
    units = UNITS[name]
    factor = (units[column.unit or next(iter(units))] or 1.0) * column.scale
    is_time = units is TIMES
    replacements = column.values
    parse_plain = _plain_reader(name, column, findings, separator)

    def parse_formatted(text: str) -> float:
        if not text or (is_time and text.casefold() in MISSING_TIMES):
            return inf
        if is_time and is_duration(text):
            return parse_duration_s(text)
        if column.unit == "date" or column.form or (is_time and not column.unit and is_timestamp(text)):
            return findings.moment_s(text, column.form)
        amount, suffix_factor = _split_unit(text, units)
        try:
            return findings.number(amount) * (suffix_factor * column.scale or factor)
        except NotANumber:
            raise invalid_time_error(text) if is_time else NotANumber(text) from None

    def read(row: Row) -> float:
        text = row[index].strip()
        value = replacements.get(text, text) if replacements else text
        if isinstance(value, str):  # Not replaced by a number from `values`.
            try:
                value = parse_plain(value)
            except Ambiguous as error:
                raise Ambiguous(f"{name}: {error}") from None
            except ValueError:
                return _parse_formatted(name, str(value), parse_formatted)
        if not 0 <= value < inf:
            raise ValueError(f"{name}: {text[:QUOTED_CHARS_MAX]!r} is not a finite number of at least 0")
        return inf if is_time and value >= NEVER else value * factor

    return read


def _plain_reader(name: str, column: TraceColumn, findings: Findings, separator: str) -> Callable[[str], float]:
    """Return a fast parser for the plain numbers of a column. The parser raises ValueError for any other notation."""
    if findings.decimal == "," or column.unit == "date" or column.form:
        return _never_plain
    if not findings.decimal and (separator != "," or UNITS[name] is COUNTS):
        return partial(_parse_checked_float, name, findings)
    return float


def _parse_formatted(name: str, text: str, parse_formatted: Callable[[str], float]) -> float:
    """Parse a value that is not a plain number. Raises ValueError with the field's name."""
    try:
        value = parse_formatted(text)
    except Ambiguous as error:
        raise Ambiguous(f"{name}: {error}") from None
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    if value < 0:
        raise ValueError(f"{name}: {text[:QUOTED_CHARS_MAX]!r} must not be negative")
    return value


def _split_unit(text: str, units: dict[str, float]) -> tuple[str, float]:
    """Split off a unit suffix, and return the number and the unit's factor.

    The factor is 0 if there is no known suffix.
    """
    match = _WITH_UNIT.fullmatch(text)
    if match is None:
        return text, 0.0
    number, suffix = match.groups()
    factor = units.get(UNIT_SUFFIXES.get(suffix, suffix), 0.0)
    return (number, factor) if factor else (text, 0.0)


def _never_plain(text: str) -> float:
    raise ValueError(text)


def _parse_checked_float(name: str, findings: Findings, text: str) -> float:
    """Parse like `float`, but detect periods that could be thousands separators."""
    if GROUPED.fullmatch(text):
        if findings.points_in_dates or UNITS[name] is COUNTS:
            both = f"{text.replace('.', '')} or {float(text):g}"
            raise Ambiguous(
                f'{text!r} could mean {both}; set the decimal separator in the mapping, such as decimal = ","'
            )
        findings.assume(
            f'{name}: periods are read as decimal points; set decimal = "," in the mapping to change this', text
        )
    return float(text)


class _TaskParser:
    """Parses rows that each describe one task. Of rows with the same `id` and arrival time, only the first is used."""

    def __init__(self, values: _FieldReaders) -> None:
        self._values = values
        self._seen: set[tuple[object, ...]] = set()
        self._named = bool(values.id) and min(values.id) >= 0

    def parse_row(self, row: Row) -> Visit | None:
        visit = self._values.visit(row)
        if self._named:
            key = (*(row[index] for index in self._values.id), visit.arrive_s)
            if key in self._seen:
                self._values.findings.leave_out(DUPLICATE)
                return None
            self._seen.add(key)
        return visit


class _EventParser:
    """Pairs start and end events into tasks. A task without an end event never leaves."""

    def __init__(self, values: _FieldReaders, event: Events) -> None:
        assert values.time is not None
        assert values.event is not None
        self._values = values
        self._time = values.time
        self._event_column = values.event
        self._arrive = frozenset(map(normalize_category, event.arrive))
        self._leave = frozenset(map(normalize_category, event.leave))
        self._begun: dict[tuple[str, ...], tuple[float, Demand]] = {}

    def parse_row(self, row: Row) -> Visit | None:
        """Process an event row, and return the task if the row is its end event."""
        kind = normalize_category(row[self._event_column])
        if kind in self._arrive:
            self._begin(row)
        elif kind in self._leave:
            began = self._begun.pop(self._key(row), None)
            if began is not None:
                arrive_s, demand = began
                return Visit(arrive_s, max(arrive_s, self._time(row)), demand)
            self._values.findings.leave_out("end event without an earlier start; are the rows in chronological order?")
        return None

    def _begin(self, row: Row) -> None:
        key = self._key(row)
        if key in self._begun:
            self._values.findings.leave_out("start event of a task that is already running")
            return
        now_s = self._time(row)
        if not isfinite(now_s):
            raise ValueError("time: the value is empty or after the end of the trace")
        if len(self._begun) >= OPEN_EVENTS_MAX:
            raise BadTrace(self._values.findings.path, f"more than {OPEN_EVENTS_MAX} tasks run concurrently")
        self._begun[key] = (now_s, self._values.demand(row))

    def _key(self, row: Row) -> tuple[str, ...]:
        return tuple([row[index] for index in self._values.id])

    def unfinished(self) -> Iterator[Visit]:
        return (Visit(began_s, inf, demand) for began_s, demand in self._begun.values())


JOB_IDS = frozenset(("job", "jobid", "jobidraw", "jobnumber", "id"))
"""Normalized names of job ID columns. If a file has such a column, identical rows count as one job."""


def _measurement(read: Reader | None, row: Row) -> float | None:
    """Return a value that may be unknown. A replay works without it."""
    with suppress(ValueError):
        return value if read and 0 <= (value := read(row)) <= AMOUNT_MAX else None
    return None


class _JobParser:
    def __init__(self, values: _FieldReaders, mapping: Mapping, names: Sequence[str]) -> None:
        assert values.submit is not None
        assert values.processors is not None
        self._submit = values.submit
        self._processors = values.processors
        self._values = values
        self._mapping = mapping
        self._numbered = any(normalize_name(name) in JOB_IDS for name in names)
        self._is_named = bool(values.id) and min(values.id) >= 0
        self.unserved: dict[Hashable, Unserved] = {}
        self._users: dict[str, int] = {}
        self._count = 0

    def parse_runs(self, row: Row) -> list[JobRow] | None:
        """Return a job for each attempt in the row, because all of them occupied nodes."""
        last = self._parse_last_run(row)
        if last is None or self._values.earlier_runs is None:
            return None if last is None else [last]
        runs = []
        for text in row[self._values.earlier_runs].split():
            match = _RUN.fullmatch(text)
            if match is None or float(match[2]) < float(match[1]):
                raise ValueError(f"earlier_runs: {text[:QUOTED_CHARS_MAX]!r} is not START/END in Unix seconds")
            start_s, end_s = map(float, match.groups())
            limit_s = last.job.estimate_s if last.estimated else 0.0
            job = last.job._replace(run_s=end_s - start_s, estimate_s=max(limit_s, end_s - start_s))
            runs.append(
                last._replace(job=job, key=self._key(row, job.submit_s, start_s), start_s=start_s, usage=UNMEASURED)
            )
        return [run for run in (*runs, last) if run.job.run_s]

    def _parse_last_run(self, row: Row) -> JobRow | None:
        values = self._values
        submit_s = self._submit(row)
        eligible_s = values.eligible(row) if values.eligible else inf
        ready_s = eligible_s if submit_s < eligible_s < inf else submit_s
        requested = self._processors(row)
        start_s = values.start(row) if values.start else inf
        if values.wait:
            start_s = submit_s + values.wait(row)
        run_s = values.run(row) if values.run else self._duration_s(row, start_s)
        if not isfinite(submit_s):
            raise ValueError("submit: the value is empty or after the end of the trace")
        if isfinite(requested) and requested > AMOUNT_MAX:
            raise ValueError(f"processors: {requested:g} is too large")
        if run_s == 0 and 0 < start_s < inf:
            values.findings.leave_out(UNDER_A_SECOND)
            return None
        if not 0 < run_s < inf or requested == inf:
            if values.end and not isfinite(start_s):
                self._note_unserved(row, ready_s, values.end(row) - ready_s, requested)
            values.findings.leave_out(NEVER_RAN if values.run else NOT_FINISHED)
            return None
        if not requested:
            assert self._mapping.processors is not None
            values.findings.leave_out(
                f"ran without using the simulated resource: {self._mapping.processors.column!r} is 0"
            )
            return None
        need = values.round_up("processors", requested)
        estimate_s = values.estimate(row) if values.estimate else inf
        estimated = 0 < estimate_s < inf
        index = values.user
        if index is not None:
            user = self._users.setdefault(row[index].strip(), len(self._users) + 1)
        else:
            user = -1
        self._count += 1
        limit_s = max(estimate_s, run_s) if estimated else run_s
        job = Job(self._count, submit_s, run_s, limit_s, need, user)
        began_s = start_s if isfinite(start_s) else None
        held_s = max(0.0, min(ready_s, start_s) - submit_s)
        details = self._details(row, need)
        usage = self._usage(row, job, details) if values.cpu_used or values.memory_used else UNMEASURED
        if details is not None and details.gpus and (values.gpu_used or values.gpu_memory_used):
            gpu, peak_mib = (_measurement(read, row) for read in (values.gpu_used, values.gpu_memory_used))
            if gpu is not None and gpu > 1:
                raise ValueError(f"gpu_used: {gpu:g} is more than a whole GPU; check the unit, which can be percent")
            usage = usage._replace(gpu=gpu, gpu_memory_mib=peak_mib)
        return JobRow(job, self._key(row, submit_s, start_s), began_s, estimated, details, held_s, usage)

    def _usage(self, row: Row, job: Job, details: Details | None) -> JobUsage:
        values = self._values
        try:
            columns = values.cpu_used, values.memory_used, values.tasks, values.cpu
            cpu_used, memory_used, tasks, cpu_milli = (read(row) if read else inf for read in columns)
        except ValueError:
            return UNMEASURED  # A replay works without the usage, and reports the jobs that lack it.
        tasks = tasks if 1 < tasks < inf else 1
        cpu_milli = cpu_milli if cpu_milli < inf else job.need * 1000 / tasks
        memory_mib = details.memory_mib / tasks if details else 0
        requested_cpu = {OF_REQUEST: 1, CORE_S: cpu_milli * job.run_s}.get(values.units.get("cpu_used", ""), cpu_milli)
        requested_memory = 1 if values.units.get("memory_used") == OF_REQUEST else memory_mib
        return job_usage(cpu_used, requested_cpu, memory_used, requested_memory, is_partial=tasks > 1)

    def _note_unserved(self, row: Row, submit_s: float, waited_s: float, requested: float) -> None:
        """Record a job that has no start. Without an end, it may not have waited, so its demand is unknown."""
        if waited_s < GAVE_UP_S:
            return
        job = Unserved(submit_s, limit_s=0, need=0, details=Details("user"))
        if isfinite(waited_s) and isfinite(requested):
            need = self._values.round_up("processors", requested)
            limit_s = self._values.estimate(row) if self._values.estimate else inf
            details = self._details(row, need) or job.details
            known_limit_s = limit_s if isfinite(limit_s) else 0
            job = Unserved(submit_s, known_limit_s, need, details, waited_s=waited_s)
        key = self._key(row, submit_s, inf)
        self.unserved[key if self._is_named or self._numbered else len(self.unserved)] = job

    def _details(self, row: Row, need: int) -> Details | None:
        values = self._values
        if values.user is None and not (values.memory or values.gpus or values.nodes or values.partition >= 0):
            return None
        groups = values.account, values.partition, values.qos, values.gpu_model
        account, partition, qos, model = (row[index].strip() if index >= 0 else "" for index in groups)
        amounts = (0.0 if read is None else read(row) for read in (values.memory, values.gpus, values.nodes))
        memory_mib, gpus, nodes = (amount if 0 < amount <= AMOUNT_MAX else 0 for amount in amounts)
        cpu_milli = values.cpu(row) if values.cpu and nodes <= 1 else 0
        exact_cpu_milli = ceil(cpu_milli) if need * 1000 - 1000 < cpu_milli < need * 1000 else 0
        user = "user" if values.user is None else row[values.user].strip()
        details = Details(
            user, account, partition, ceil(memory_mib), 0, ceil(nodes), cpu_milli=exact_cpu_milli, qos=qos
        )
        part, part_mib = (_measurement(read, row) for read in (values.gpu_part, values.gpu_part_memory))
        if part_mib and not part:
            return details._replace(ignored=("parts of GPUs of unknown size",))
        if part or gpus:
            details = details._replace(gpu_model=model.lower(), gpu_memory_mib=ceil(part_mib or 0))
        return details.with_gpus(part)._replace(gpu_is_open=False) if part else details.with_gpus(gpus)

    def _duration_s(self, row: Row, start_s: float) -> float:
        assert self._values.end is not None
        end_s = self._values.end(row)
        if isfinite(start_s) and end_s < start_s:
            raise ValueError(f"end: the job ends {start_s - end_s:g} s before it starts")
        return end_s - start_s if isfinite(start_s) else inf

    def _key(self, row: Row, submit_s: float, start_s: float) -> Hashable:
        """Return a key that is equal for all rows about the same run of a job."""
        if self._is_named:
            return (tuple(row[index].strip() for index in self._values.id), submit_s, start_s)
        return (tuple(row), start_s) if self._numbered else (self._count, start_s)
