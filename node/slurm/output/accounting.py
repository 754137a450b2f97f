"""The columns of sacct for jobs, array elements and steps. The names are those of sacct(1)."""

from __future__ import annotations

import pwd
import re
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Literal, NamedTuple

from fofoca.documents import StepDocument, TaskStepsDocument
from node.slurm.cluster_name import cluster_name
from node.slurm.job_listing import earlier_attempts, lines
from node.slurm.jobs import CRASHES, JobRow, ListedJob
from node.slurm.output.columns import Column, Field, by_widths, normalize_name
from node.slurm.output.job_columns import allocated, format_timestamp, group_name, requested, sort_tres
from scheduler.model.formatting import format_elapsed

DEFAULT = "jobid,jobname,partition,account,alloccpus,state,exitcode"
BRIEF = "jobid,state,exitcode"
LONG = "jobid,jobidraw,jobname,partition,maxrss,ntasks,alloccpus,elapsed,state,exitcode,reqmem,avecpu,alloctres"

Steps = Callable[[ListedJob], Sequence[TaskStepsDocument]]
"""Returns the response of `GET /v1/jobs/ID/steps` for a job."""


class AccountingRecord(NamedTuple):
    """An accounting record for a job or one of its steps.

    - `step`: the step's ID, or "" for the job itself.
    - `name`, `tasks`: the name and task count of a step that `srun` started.
    - `worst_code`: the highest exit code among the job's steps.
    """

    line: JobRow
    step: str = ""
    name: str = ""
    tasks: int = 1
    worst_code: int = 0

    @property
    def id(self) -> str:
        return f"{self.line.id}.{self.step}" if self.step else self.line.id


def records(
    jobs: Iterable[ListedJob], steps_of: Steps | None, *, duplicates: bool = False
) -> Iterator[AccountingRecord]:
    """Yield each job followed by its steps. The script's own usage is reported as the step `batch`.

    With `duplicates`, the job's earlier attempts come first.
    """
    for job in jobs:
        if not job.get("listed"):  # No task has had an attempt.
            yield from map(AccountingRecord, lines(job))
            continue
        by_task = {report["task"]: report for report in steps_of(job)} if steps_of is not None else {}
        for line in lines(job):
            if duplicates:
                for attempt in earlier_attempts(line):
                    yield AccountingRecord(attempt)
                    if steps_of is not None:
                        yield from _steps(attempt, task_reports=())
            task_report = by_task.get(line.index or 0)
            steps = task_report["steps"] if task_report else []
            yield AccountingRecord(line, worst_code=max((step["code"] for step in steps), default=0))
            if steps_of is not None:
                yield from _steps(line, [task_report] if task_report else [])


def running_steps(line: JobRow, steps_of: Steps) -> Iterator[JobRow]:
    """Yield a job's running steps, each as a row with its own ID and name."""
    for record in _steps(line, steps_of(line.job)):
        if record.line.state == "RUNNING":
            name = record.step if record.step == "batch" else record.name
            overrides = {"id": record.id, "name": name, "asked": {**line.asked, "title": ""}, "component": None}
            yield record.line.replace(job={**line.job, **overrides}, index=None)


def _steps(line: JobRow, task_reports: Sequence[TaskStepsDocument]) -> Iterator[AccountingRecord]:
    """Yield the steps of a job or array element: the script itself, and then the steps that it started."""
    if not line.start_unix_s:
        return
    task_report = next((report for report in task_reports if report["task"] == (line.index or 0)), None)
    steps = task_report["steps"] if task_report else []
    if component := line.job.get("component"):
        steps = [step for step in steps if not set(step["nodes"]).isdisjoint(line.nodes)]
        if component.offset or line.asked.get("is_placeholder"):  # No batch script runs there.
            yield from (_step(line, step) for step in steps)
            return
    if not line.end_unix_s and task_report:
        line = line.replace(
            result={"cpu_ns": task_report["cpu_s"] * 1e9, "memory_peak_bytes": task_report["memory_bytes"]}
        )
    if line.asked.get("directory"):
        yield AccountingRecord(_batch(line), "batch", line.name, line.tasks)
    else:
        yield AccountingRecord(line, "0", line.name, line.tasks)
    yield from (_step(line, step) for step in steps)


def _batch(line: JobRow) -> JobRow:
    """Return the row for the batch script, which runs on the job's first node."""
    killed = line.state == "FAILED" and line.result.get("signal") in (signal.SIGKILL, *CRASHES) and not line.crash
    state = "CANCELLED" if killed or line.state in ("PREEMPTED", "REQUEUED") else line.state
    return line.replace(state=state, nodes=line.nodes[:1])


def _exit_code(record: AccountingRecord) -> str:
    """Format the exit code. As in Slurm, the code is taken modulo 128."""
    if not record.line.result:
        return "0:0"
    if record.line.state == "OUT_OF_MEMORY":
        return "0:125"
    uses_job_code = not record.step or (record.step == "batch" and record.line.crash)
    exit_code = record.line.exit_code if uses_job_code else record.line.step_exit_code
    code, _, signal_number = exit_code.partition(":")
    return f"{int(code) % 128}:{signal_number}"


def _step(line: JobRow, step_report: StepDocument) -> AccountingRecord:
    """Return the record for one step."""
    code = step_report["code"]
    end_unix_s = step_report["ended_unix_s"] or line.end_unix_s
    if line.end_unix_s and not step_report["ended_unix_s"]:  # It was killed with the job's container.
        code = 128 + signal.SIGKILL
    if limit_s := step_report.get("time_limit_s"):
        line = line.replace(task={**line.task, "time_limit_s": limit_s})
    if code - 128 in (signal.SIGKILL, signal.SIGTERM):
        state = "CANCELLED"
    else:
        state = "FAILED" if code else "COMPLETED"
    if code == 128 + signal.SIGKILL and line.result.get("oom_killed") and not step_report.get("oom_ruled_out"):
        state = "OUT_OF_MEMORY"
    if step_report.get("timed_out"):
        state = "TIMEOUT"
    if not step_report["ended_unix_s"]:
        state = "CANCELLED" if line.end_unix_s else "RUNNING"
    result = {
        "exit_code": code,
        "signal": code - 128 if 128 < code < 128 + signal.NSIG else 0,
        "cpu_ns": step_report["cpu_s"] * 1e9,
        "memory_peak_bytes": step_report["peak_bytes"],
    }
    step_line = line.replace(
        state=state,
        nodes=tuple(step_report["nodes"]),
        start_unix_s=step_report["started_unix_s"],
        end_unix_s=end_unix_s,
        result=result,
    )
    return AccountingRecord(step_line, str(step_report["id"]), step_report["name"], step_report["tasks"])


def _state(record: AccountingRecord) -> str:
    line = record.line
    if line.state == "CANCELLED" and not record.step:
        return f"CANCELLED by {_canceller_uid(line)}"
    return line.state


def _canceller_uid(line: JobRow) -> int:
    name = line.job.get("cancelled_by")
    uid = line.asked.get("uid")
    if not name and uid:
        return uid
    try:
        return pwd.getpwnam(name or line.job["owner"]).pw_uid
    except KeyError:
        return 0  # a user who has only a token is shown as root


def _cpu(seconds: float) -> str:
    """Format CPU time as `MM:SS.mmm`, or as `HH:MM:SS` from one hour on."""
    if seconds >= 3600:
        return format_elapsed(seconds)
    minutes, rest = divmod(seconds, 60)
    return f"{int(minutes):02}:{rest:06.3f}"


def _used(record: AccountingRecord, field: Literal["cpu_ns", "memory_peak_bytes"]) -> float:
    return float(record.line.result.get(field) or 0) if record.step else 0.0


def _limit(line: JobRow) -> str:
    limit_s = line.asked.get("time_limit_s")
    return "UNLIMITED" if limit_s is None else format_elapsed(limit_s)


def _kilobytes(record: AccountingRecord) -> str:
    peak = _used(record, "memory_peak_bytes")
    return f"{int(peak) >> 10}K" if peak else ""


def _tres(record: AccountingRecord) -> str:
    """Format a step's usage as Slurm's trackable resources (TRES)."""
    if not record.step:
        return ""
    return f"cpu={format_elapsed(_used(record, 'cpu_ns') / 1e9)},mem={_kilobytes(record) or '0'}"


def _job_only(value: Callable[[JobRow], str]) -> Callable[[AccountingRecord], str]:
    """Wrap a column that is empty for steps, as in Slurm."""
    return lambda record: "" if record.step else value(record.line)


def _of_line(value: Callable[[JobRow], str]) -> Callable[[AccountingRecord], str]:
    return lambda record: value(record.line)


def _allocated(record: AccountingRecord) -> str:
    """Format the allocated TRES. Steps have no billing entry."""
    if not record.line.start_unix_s:
        return ""
    tres = sort_tres(allocated(record.line))
    return ",".join(part for part in tres.split(",") if not (record.step and part.startswith("billing=")))


def _layout(record: AccountingRecord) -> str:
    return {"": "", "batch": "Unknown"}.get(record.step, "Cyclic")


def _raw_id(record: AccountingRecord) -> str:
    if record.step:
        return f"{record.line.number}.{record.step}"
    return str(record.line.number)


def _task_count(record: AccountingRecord) -> str:
    if not record.step:
        return ""
    return "1" if record.step == "batch" else str(record.tasks)


_TABLE: tuple[tuple[str, int, Callable[[AccountingRecord], str]], ...] = (
    # name, width (negative for left alignment), value
    ("JobID", -12, lambda record: record.id),
    ("JobIDRaw", -12, _raw_id),
    ("JobName", 10, lambda record: record.step if record.step == "batch" else record.name or record.line.name),
    ("Partition", 10, _job_only(lambda line: line.partition)),
    ("Account", 10, _of_line(lambda line: line.asked.get("account") or "root")),
    ("AllocCPUS", 10, _of_line(lambda line: str(line.cpus))),
    ("AllocNodes", 10, _of_line(lambda line: str(line.node_count if line.start_unix_s else 0))),
    ("AllocTRES", 10, _allocated),
    ("State", 10, _state),
    ("ExitCode", 8, _exit_code),
    ("DerivedExitCode", 15, lambda record: "" if record.step else f"{record.worst_code}:0"),
    ("User", 9, _job_only(lambda line: line.job["owner"])),
    ("UID", 6, _job_only(lambda line: str(line.asked.get("uid") or ""))),
    ("GID", 6, _job_only(lambda line: str(line.asked.get("gid") or ""))),
    ("Group", 9, _job_only(lambda line: group_name(line.asked.get("gid") or 0))),
    ("Submit", 19, _of_line(lambda line: format_timestamp(line.job["submitted_unix_s"]))),
    ("Eligible", 19, _of_line(lambda line: format_timestamp(line.eligible_unix_s, "Unknown"))),
    ("Start", 19, _of_line(lambda line: format_timestamp(line.start_unix_s, "Unknown"))),
    ("End", 19, _of_line(lambda line: format_timestamp(line.end_unix_s, "Unknown"))),
    ("Elapsed", 10, _of_line(lambda line: format_elapsed(line.run_s()))),
    ("ElapsedRaw", 10, _of_line(lambda line: str(int(line.run_s())))),
    ("Timelimit", 10, _job_only(_limit)),
    ("TimelimitRaw", 12, _job_only(lambda line: str(int(line.asked.get("time_limit_s") or 0) // 60))),
    ("CPUTime", 10, _of_line(lambda line: format_elapsed(line.cpu_time_s))),
    ("CPUTimeRAW", 10, _of_line(lambda line: str(line.cpu_time_s))),
    ("TotalCPU", 10, lambda record: _cpu(float(record.line.result.get("cpu_ns") or 0) / 1e9)),
    ("UserCPU", 10, lambda record: _cpu(float(record.line.result.get("cpu_ns") or 0) / 1e9)),
    ("SystemCPU", 10, lambda _: "00:00:00"),
    ("AveCPU", 10, lambda record: format_elapsed(_used(record, "cpu_ns") / 1e9) if record.step else ""),
    ("MinCPU", 10, lambda record: format_elapsed(_used(record, "cpu_ns") / 1e9) if record.step else ""),
    ("MaxRSS", 10, _kilobytes),
    ("AveRSS", 10, _kilobytes),
    ("MaxVMSize", 10, _kilobytes),
    ("AveVMSize", 10, _kilobytes),
    *((f"TRESUsageIn{which}", 14, _tres) for which in ("Ave", "Max", "Min", "Tot")),
    ("NodeList", 15, _of_line(lambda line: line.node_list or "None assigned")),
    ("Layout", 9, _layout),
    ("NNodes", 8, _of_line(lambda line: str(line.node_count))),
    ("NCPUS", 10, _of_line(lambda line: str(line.cpus))),
    ("NTasks", 8, _task_count),
    ("ReqCPUS", 8, _of_line(lambda line: str(line.requested_cpus))),
    ("ReqNodes", 8, _of_line(lambda line: str(line.node_count))),
    ("ReqMem", 10, _job_only(lambda line: requested(line).split(",")[1].removeprefix("mem="))),
    ("ReqTRES", 10, _job_only(lambda line: sort_tres(requested(line)))),
    ("Priority", 10, _job_only(lambda line: str(line.priority))),
    ("Reason", 22, _job_only(lambda line: line.reason)),
    ("Reservation", 20, _job_only(lambda line: line.asked.get("reservation", ""))),
    ("QOS", 10, _job_only(lambda line: line.qos)),
    ("Cluster", 10, _of_line(lambda _: cluster_name())),
    ("Comment", 14, _job_only(lambda line: line.asked.get("comment", ""))),
    ("AdminComment", 14, _job_only(lambda _: "")),
    ("Constraints", 14, _job_only(lambda line: line.features)),
    ("Licenses", 14, _job_only(lambda line: ",".join(f"{k}:{n}" for k, n in line.asked.get("licences", {}).items()))),
    ("WorkDir", 20, _job_only(lambda line: line.asked.get("directory", ""))),
    ("SubmitLine", 20, _job_only(lambda line: line.asked.get("submit_line", ""))),
    ("Suspended", 10, _of_line(lambda line: format_elapsed(line.suspended_s()))),
    ("Restarts", 8, _job_only(lambda line: str(line.restarts))),
    ("WCKey", 10, _job_only(lambda _: "")),
    ("Planned", 10, _job_only(lambda line: format_elapsed(line.waited_s(line.eligible_unix_s)))),
    ("ConsumedEnergy", 14, lambda _: "0"),
)

UNSUPPORTED_COLUMNS = (
    "AssocID AveCPUFreq AveDiskRead AveDiskWrite AvePages BlockID ConsumedEnergyRaw Container DBIndex Extra FailedNode "
    "Flags MaxDiskRead MaxDiskReadNode MaxDiskReadTask MaxDiskWrite MaxDiskWriteNode MaxDiskWriteTask MaxPages "
    "MaxPagesNode MaxPagesTask MaxRSSNode MaxRSSTask MaxVMSizeNode MaxVMSizeTask McsLabel MinCPUNode MinCPUTask "
    "PlannedCPU PlannedCPURAW QOSRAW ReqCPUFreq ReqCPUFreqGov ReqCPUFreqMax ReqCPUFreqMin ReservationId SystemComment "
    "TRESUsageInMaxNode TRESUsageInMaxTask TRESUsageInMinNode "
    "TRESUsageInMinTask TRESUsageOutAve TRESUsageOutMax TRESUsageOutMaxNode TRESUsageOutMaxTask "
    "TRESUsageOutMin TRESUsageOutMinNode TRESUsageOutMinTask TRESUsageOutTot WCKeyID"
)
"""Columns for which Fofoca has no data."""
COLUMNS = {normalize_name(name): (Column(name, value), width) for name, width, value in _TABLE}
COLUMNS |= {normalize_name(name): (Column(name, lambda _: ""), 14) for name in UNSUPPORTED_COLUMNS.split()}


IN_UNITS = frozenset({"MaxRSS", "AveRSS", "MaxVMSize", "AveVMSize", "ReqMem", "ReqTRES", "AllocTRES"})
UNITS = "KMGTP"


def in_unit(text: str, unit: str) -> str:
    """Convert an amount such as `5120K` to the unit given by `--units`, for example `5M` or `0.26G`."""
    if not text:
        return ""
    count = float(text[:-1]) * 1024.0 ** (UNITS.index(text[-1]) - UNITS.index(unit))
    if count == int(count):
        return f"{int(count)}{unit}"
    return f"{count:.2f}{unit}"


def _in_unit_of(value: Callable[[AccountingRecord], str], unit: str, record: AccountingRecord) -> str:
    text = value(record)
    if "=" not in text:
        return in_unit(text, unit)
    return re.sub(r"(?<=mem=)[\d.]+[KMGTP]", lambda match: in_unit(match[0], unit), text)


def fields(text: str, unit: str = "") -> list[Field[AccountingRecord]]:
    """Parse a format such as `JobID%20,State,JobName%-30`.

    Memory is shown in `unit`. Raises OptionError if it is invalid.
    """
    column_specs = (",".join(COLUMNS) if word.strip().lower() == "all" else word for word in text.split(","))
    chosen = by_widths(",".join(column_specs), COLUMNS)
    if not unit:
        return chosen
    return [field._replace(column=_with_unit(field.column, unit)) for field in chosen]


def _with_unit(column: Column[AccountingRecord], unit: str) -> Column[AccountingRecord]:
    value = partial(_in_unit_of, column.value, unit)
    if column.header not in IN_UNITS:
        return column
    return Column(column.header, value)
