"""Write and read the output of `fofoca job history`: CSV with one row per finished task, or SWF.

The CSV is read through a column mapping, like any other CSV. Rows with `batch` set to 1 are batch jobs. Each task of an
array is a separate job. A gang is one job with the total processors, memory and GPUs of all its ranks.
"""

import csv
from collections.abc import Iterable, Iterator, Sequence
from math import ceil
from pathlib import Path
from typing import IO

from msgspec.structs import replace

from scheduler.home.history import EndedTask
from scheduler.model.gpu_usage import GpuUsage
from scheduler.model.layout import task_label
from sim.errors import BadTrace
from sim.replay.tasks import Visit
from sim.replay.workload import Job, Workload, job_usage
from sim.tables import first_lines, has_columns, open_table
from sim.text_files import Findings
from sim.traces import openb
from sim.traces.mapped import read_visits as read_mapped_visits
from sim.traces.mapping_file import Keep, Mapping, TraceColumn, read_mapping

COLUMNS = (
    "job", "index", "name", "owner", "account", "kind", "batch", "state", "node", "attempt", "exit_code",
    "submit_unix_s", "start_unix_s", "end_unix_s", "run_s", "limit_s", "processors", "cpu_milli", "memory_bytes",
    "gang", "cpu_used_s", "memory_peak_bytes", "ran", "partition", "nodes", "gpus", "job_memory_bytes", "job_gpus",
    "qos", "held_s", "eligible_unix_s", "earlier_runs", "gpu_utilization", "gpu_memory_peak_bytes", "gpu_size_bytes",
    "gpu_energy_joules", "gpu_part", "gpu_part_bytes", "gpu_type",
)  # fmt: skip
NOTE_COLUMN = "export_note"
BATCH = Mapping(
    submit=TraceColumn("submit_unix_s", unit="s"),
    start=TraceColumn("start_unix_s", unit="s"),
    end=TraceColumn("end_unix_s", unit="s"),
    run=TraceColumn("run_s", unit="s"),
    estimate=TraceColumn("limit_s", unit="s"),
    processors=TraceColumn("processors"),
    user=TraceColumn("owner"),
    account=TraceColumn("account"),
    id=["job", "index"],
    keep=Keep("batch", ["1"]),
)
TASKS = Mapping(
    arrive=TraceColumn("start_unix_s", unit="s"),
    leave=TraceColumn("end_unix_s", unit="s"),
    cpu=TraceColumn("cpu_milli", unit="millicores"),
    memory=TraceColumn("memory_bytes", unit="bytes"),
    cpu_used=TraceColumn("cpu_used_s", unit="core-s"),
    memory_used=TraceColumn("memory_peak_bytes", unit="bytes"),
    alike=["owner", "name"],
    id=["job", "index"],
    keep=Keep("ran", ["1"]),
)


SIGNATURE_COLUMNS = ("submit_unix_s", "start_unix_s", "end_unix_s", "run_s")


def matches_format(head: Sequence[str]) -> bool:
    return has_columns(head, SIGNATURE_COLUMNS)


def mapping_of(head: Sequence[str], base: Mapping) -> Mapping:
    """Extend `BATCH` or `TASKS` with the columns that earlier releases did not write, if the file has them."""
    if not has_columns(head, ("job_memory_bytes", "job_gpus")):
        return base
    if base is TASKS:
        return replace(base, gpus=TraceColumn("gpus"))
    memory = TraceColumn("job_memory_bytes", unit="bytes")
    gpus = TraceColumn("job_gpus")
    cpu = TraceColumn("cpu_milli", unit="millicores")
    partition = TraceColumn("partition")
    qos = TraceColumn("qos")  # Optional, like the partition.
    if has_columns(head, ("eligible_unix_s", "earlier_runs")):
        base = replace(
            base, eligible=TraceColumn("eligible_unix_s", unit="s"), earlier_runs=TraceColumn("earlier_runs")
        )
    if has_columns(head, ("gpu_utilization", "gpu_part")):
        base = replace(
            base,
            gpu_model=TraceColumn("gpu_type"),
            gpu_part=TraceColumn("gpu_part"),
            gpu_part_memory=TraceColumn("gpu_part_bytes", unit="bytes"),
            gpu_used=TraceColumn("gpu_utilization", unit="fraction"),
            gpu_memory_used=TraceColumn("gpu_memory_peak_bytes", unit="bytes"),
        )
    base = replace(base, cpu_used=TASKS.cpu_used, memory_used=TASKS.memory_used, tasks=TraceColumn("gang"))
    return replace(base, qos=qos, partition=partition, nodes=TraceColumn("nodes"), memory=memory, gpus=gpus, cpu=cpu)


def write_history(out: IO[str], tasks: Iterable[EndedTask], note: str = "") -> None:
    """Write tasks as CSV. CSV has no comments, so a note about missing jobs is an extra cell of the first task."""
    writer = csv.writer(out, lineterminator="\n")
    if note:
        writer.writerow((*COLUMNS, NOTE_COLUMN))
        writer.writerows((*_row(task), "" if position else note) for position, task in enumerate(tasks))
    else:
        writer.writerow(COLUMNS)
        writer.writerows(map(_row, tasks))


def report_note(head: Sequence[str], findings: Findings) -> None:
    """Add the export's note about missing jobs to the findings, if the header in `head` has that column."""
    if not has_columns(head, [NOTE_COLUMN]):
        return
    with open_table(Findings(findings.path), {"note": [NOTE_COLUMN]}) as table:
        for note in table.read(lambda row: row[table.columns["note"]].strip() or None):
            findings.assume(f"the export reported: {note}")


def to_workload(tasks: Iterable[EndedTask], name: str) -> tuple[Workload, list[float]]:
    """Return the batch jobs that ran, in submission order, and their actual start times.

    Times are relative to the first submission. Raises BadTrace if no batch job ran.
    """
    ran = [task for task in tasks if _is_batch(task) and _run_s(task) > 0]
    ran.sort(key=lambda task: (task.submitted_unix_s, task.job, task.index))
    if not ran:
        raise BadTrace(name, "no batch task has run")
    first_s = ran[0].submitted_unix_s
    users: dict[str, int] = {}
    work = Workload(name)
    starts: list[float] = []
    usage = []
    for number, task in enumerate(ran, 1):
        run_s = _run_s(task)
        estimate_s = max(task.time_limit_s or 0.0, run_s)
        submit_s = round(task.submitted_unix_s - first_s, 3)
        user = users.setdefault(task.owner, len(users) + 1)
        work.append(Job(number, submit_s, run_s, estimate_s, _processors(task), user))
        usage.append(job_usage(task.cpu_ns / 1e9, run_s * task.cpu_milli / 1000, 0, 0))
        starts.append(max(submit_s, round(task.started_unix_s - first_s, 3)))
    work.usage = usage
    return work, starts


def read_tasks(path: str | Path, mapping: str | None = None, strict: bool = False) -> tuple[list[Visit], Findings]:
    """Read tasks with arrival and departure times from Fofoca's history or from an Alibaba pod list.

    With `mapping`, any CSV file can be read.
    """
    if mapping is not None:
        return read_mapped_visits(path, read_mapping(mapping), strict)
    head = first_lines(path)
    if matches_format(head):
        visits, findings = read_mapped_visits(path, mapping_of(head, TASKS), strict)
        report_note(head, findings)
        return visits, findings
    return openb.read_visits(path, strict)


def _row(task: EndedTask) -> Iterator[object]:
    run_s = _run_s(task)
    yield from (task.job, task_label(task.index))
    yield from (task.name, task.owner, task.account, task.kind, int(_is_batch(task)))
    exit_code = "" if task.exit_code is None else task.exit_code
    yield from (task.state, task.node, task.attempt, exit_code)
    yield from (_time(task.submitted_unix_s), _time(task.started_unix_s), _time(task.ended_unix_s))
    yield run_s or ""
    yield "" if task.time_limit_s is None else task.time_limit_s
    yield from (_processors(task), task.cpu_milli, task.memory_bytes, task.gang)
    yield from (round(task.cpu_ns / 1e9, 3), task.memory_peak_bytes, int(run_s > 0))
    _, memory_bytes, gpus = task.total
    yield from (task.partition, task.nodes, task.gpus, memory_bytes, gpus, task.qos)
    yield round(task.held_s, 3)
    yield _time(task.eligible_unix_s)
    yield " ".join(f"{_time(start_s)}/{_time(end_s)}" for start_s, end_s in task.earlier_runs)
    gpu = task.gpu or GpuUsage(0)  # The writer leaves a cell with None blank.
    yield from (gpu.utilization, gpu.memory_peak_bytes, gpu.size_bytes, gpu.energy_joules)
    yield from (task.gpu_part, task.gpu_part_bytes, task.gpu_type)


def _time(unix_s: float) -> object:
    return round(unix_s, 3) if unix_s else ""


def _run_s(task: EndedTask) -> float:
    if not task.started_unix_s:
        return 0.0
    return round(max(0.0, task.ended_unix_s - task.started_unix_s), 3)


def _is_batch(task: EndedTask) -> bool:
    return task.kind == "batch" and task.is_first_rank


def _processors(task: EndedTask) -> int:
    cpu_milli, _, _ = task.total
    return max(1, ceil(cpu_milli / 1000))
