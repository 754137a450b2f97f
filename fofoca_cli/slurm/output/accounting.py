"""The columns of sacct for jobs, array elements and steps. The names are those of sacct(1)."""

import pwd
import re
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from fofoca.documents import GpuUsageDocument, StepDocument, TaskStepsDocument
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.job_listing import earlier_attempts, lines
from fofoca_cli.slurm.jobs import CRASHES, JobRow, ListedJob
from fofoca_cli.slurm.output.columns import Column, Field, by_widths, normalize_name
from fofoca_cli.slurm.output.job_columns import allocated, format_timestamp, group_name, requested, sort_tres
from scheduler.model.formatting import format_elapsed

DEFAULT = "jobid,jobname,partition,account,alloccpus,state,exitcode"
BRIEF = "jobid,state,exitcode"
LONG = (
    "JobID,JobIDRaw,JobName,Partition,MaxVMSize,MaxVMSizeNode,MaxVMSizeTask,AveVMSize,MaxRSS,MaxRSSNode,MaxRSSTask,"
    "AveRSS,MaxPages,MaxPagesNode,MaxPagesTask,AvePages,MinCPU,MinCPUNode,MinCPUTask,AveCPU,NTasks,AllocCPUS,Elapsed,"
    "State,ExitCode,AveCPUFreq,ReqCPUFreqMin,ReqCPUFreqMax,ReqCPUFreqGov,ReqMem,ConsumedEnergy,MaxDiskRead,"
    "MaxDiskReadNode,MaxDiskReadTask,AveDiskRead,MaxDiskWrite,MaxDiskWriteNode,MaxDiskWriteTask,AveDiskWrite,ReqTRES,"
    "AllocTRES,TRESUsageInAve,TRESUsageInMax,TRESUsageInMaxNode,TRESUsageInMaxTask,TRESUsageInMin,TRESUsageInMinNode,"
    "TRESUsageInMinTask,TRESUsageInTot,TRESUsageOutMax,TRESUsageOutMaxNode,TRESUsageOutMaxTask,TRESUsageOutAve,"
    "TRESUsageOutTot"
)

Steps = Callable[[ListedJob], Sequence[TaskStepsDocument]]
"""Returns the response of `GET /v1/jobs/ID/steps` for a job."""


class Usage(NamedTuple):
    """The measured usage of a job or step. None means that a value was not measured, and is printed as a blank."""

    cpu_s: float | None = None
    system_s: float | None = None
    peak_bytes: int | None = None
    mean_peak_bytes: int | None = None
    peak_node: str = ""
    read_bytes: int | None = None
    written_bytes: int | None = None
    gpu: GpuUsageDocument | None = None
    """The usage of all of a job's GPUs. It is not divided between steps, and counts for the script."""
    gpu_nodes: int = 1


class AccountingRecord(NamedTuple):
    """An accounting record for a job or one of its steps.

    - `step`: the step's ID, or "" for the job itself.
    - `name`, `tasks`: the name and task count of a step that `srun` started.
    - `worst_code`: the highest exit code among the job's steps.
    - `measured`: the usage of a step.
    """

    line: JobRow
    step: str = ""
    name: str = ""
    tasks: int = 1
    worst_code: int = 0
    measured: Usage | None = None

    @property
    def usage(self) -> Usage:
        """The usage of the step, or the CPU time of the whole job. As in Slurm, a job has 0 until it finishes."""
        if self.measured is not None:
            return self.measured
        cpu_s = (self.line.result.get("cpu_ns") or 0) / 1e9
        system_ns = self.line.result.get("system_ns") if cpu_s else 0
        return Usage(cpu_s, None if system_ns is None else min(cpu_s, system_ns / 1e9), gpu=self.line.result.get("gpu"))

    @property
    def task_count(self) -> int:
        return 1 if self.step == "batch" else max(1, self.tasks)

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
            result={
                "cpu_ns": task_report["cpu_s"] * 1e9,
                "memory_peak_bytes": task_report["memory_bytes"],
                "gpu": task_report.get("gpu"),
            }
        )
    if line.asked.get("directory"):
        yield AccountingRecord(_batch(line), "batch", line.name, line.tasks, measured=_script_usage(line, steps))
    else:
        yield AccountingRecord(line, "0", line.name, line.tasks, measured=_script_usage(line, steps))
    yield from (_step(line, step) for step in steps)


def _step_usage(step: StepDocument) -> Usage:
    if not step["peak_bytes"]:
        return Usage()
    details = step.get("details")
    if details:
        return Usage(cpu_s=step["cpu_s"], peak_bytes=step["peak_bytes"], **details)
    return Usage(cpu_s=step["cpu_s"], peak_bytes=step["peak_bytes"])


def _script_usage(line: JobRow, steps: Sequence[StepDocument]) -> Usage:
    """Return the CPU time that a job has used outside its measured steps, and the memory peak of a whole container."""
    peak_bytes = line.result.get("memory_peak_bytes") or None
    if not line.result.get("cpu_ns") and peak_bytes is None:
        return Usage()
    total = AccountingRecord(line).usage
    # The report of a running job covers only its first node.
    counted = [_step_usage(step) for step in steps if line.end_unix_s or step["nodes"] == list(line.nodes[:1])]
    cpu_s = max(0.0, (total.cpu_s or 0.0) - sum(usage.cpu_s or 0.0 for usage in counted))
    system_s = total.system_s
    if system_s is not None:
        system_s = min(cpu_s, max(0.0, system_s - sum(usage.system_s or 0.0 for usage in counted)))
    peak_node = line.nodes[0] if len(line.nodes) == 1 else ""
    gpu_nodes = max(1, len(line.nodes)) if line.end_unix_s else 1
    return Usage(cpu_s, system_s, peak_bytes, peak_bytes, peak_node, gpu=total.gpu, gpu_nodes=gpu_nodes)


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
    }
    step_line = line.replace(
        state=state,
        nodes=tuple(step_report["nodes"]),
        start_unix_s=step_report["started_unix_s"],
        end_unix_s=end_unix_s,
        result=result,
    )
    usage = _step_usage(step_report)
    return AccountingRecord(
        step_line, str(step_report["id"]), step_report["name"], step_report["tasks"], measured=usage
    )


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


def _cpu(seconds: float | None) -> str:
    """Format CPU time as `MM:SS.mmm`, or as `HH:MM:SS` from one hour on."""
    if seconds is None:
        return ""
    if seconds >= 3600:
        return format_elapsed(seconds)
    minutes, rest = divmod(seconds, 60)
    return f"{int(minutes):02}:{rest:06.3f}"


def _user_cpu(record: AccountingRecord) -> str:
    """Format the user time. It includes the system time if that was not measured."""
    cpu_s, system_s, *_ = record.usage
    return _cpu(None if cpu_s is None else cpu_s - (system_s or 0.0))


def _mean_cpu(record: AccountingRecord) -> str:
    cpu_s = record.usage.cpu_s
    return format_elapsed(cpu_s / record.task_count) if record.step and cpu_s is not None else ""


def _single_task(value: Callable[[AccountingRecord], str]) -> Callable[[AccountingRecord], str]:
    """Wrap a column whose value is known only for a step with one task."""
    return lambda record: value(record) if record.task_count == 1 else ""


def _failed_node(line: JobRow) -> str:
    """Return the nodes on which a job that ended as NODE_FAIL has lost tasks."""
    members = [line.task] if line.index is not None else line.job.get("listed") or []
    lost = dict.fromkeys(task["node"] for task in members if task.get("state") == "lost" and task["node"])
    return ",".join(lost) if line.state == "NODE_FAIL" else ""


def _limit(line: JobRow) -> str:
    limit_s = line.asked.get("time_limit_s")
    return "UNLIMITED" if limit_s is None else format_elapsed(limit_s)


def _kilobytes(count: int | None) -> str:
    return "" if count is None else f"{count >> 10}K"


def _megabytes(count: int | None) -> str:
    return "" if count is None else f"{count / (1 << 20):.2f}M"


def _mean_peak_bytes(record: AccountingRecord) -> int | None:
    return record.usage.peak_bytes if record.task_count == 1 else record.usage.mean_peak_bytes


def _tres(which: str, record: AccountingRecord) -> str:
    """Format the measured part of a step's usage as Slurm's trackable resources (TRES)."""
    if not record.step or record.usage.cpu_s is None:
        return ""
    cpu = _mean_cpu(record) if which == "Ave" or record.task_count == 1 else ""
    memory_bytes = _mean_peak_bytes(record) if which != "Min" or record.task_count == 1 else None
    if which == "Max":
        memory_bytes = record.usage.peak_bytes
    elif which == "Tot":
        cpu = format_elapsed(record.usage.cpu_s)
        memory_bytes = memory_bytes and memory_bytes * record.task_count
    values = {"cpu": cpu, **_gpu_tres(which, record.usage), "mem": _kilobytes(memory_bytes)}
    return ",".join(f"{name}={value}" for name, value in values.items() if value)


def _gpu_tres(which: str, usage: Usage) -> dict[str, str]:
    """Format the usage of GPUs. As in Slurm, those of a node are added up, so two busy ones have 200."""
    gpu = usage.gpu
    if not gpu or (which in ("Max", "Min") and usage.gpu_nodes > 1):
        return {}
    nodes = usage.gpu_nodes if which == "Ave" else 1
    joules, memory_bytes, busy = gpu["energy_joules"], gpu["total_memory_peak_bytes"], gpu["utilization"]
    return {
        "energy": "" if joules is None else str(joules // nodes),
        "gres/gpumem": "" if memory_bytes is None else f"{memory_bytes // nodes >> 20}M",
        "gres/gpuutil": "" if busy is None else str(round(100 * busy * gpu["gpus"] / nodes)),
    }


def _energy(record: AccountingRecord, *, is_raw: bool = False) -> str:
    """Format the energy of the GPUs in joules, with a decimal prefix unless `is_raw`."""
    joules = record.usage.gpu["energy_joules"] if record.usage.gpu else None
    if joules is None:
        return ""
    power = 0 if is_raw else (len(str(joules)) - 1) // 3
    return f"{joules / 1000**power:.2f}{UNITS[power - 1]}" if power else str(joules)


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
    return str(record.task_count) if record.step else ""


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
    ("TotalCPU", 10, lambda record: _cpu(record.usage.cpu_s)),
    ("UserCPU", 10, _user_cpu),
    ("SystemCPU", 10, lambda record: _cpu(record.usage.system_s)),
    ("AveCPU", 10, _mean_cpu),
    ("MinCPU", 10, _single_task(_mean_cpu)),
    *((f"Max{name}", 10, lambda record: _kilobytes(record.usage.peak_bytes)) for name in ("RSS", "VMSize")),
    *((f"Ave{name}", 10, lambda record: _kilobytes(_mean_peak_bytes(record))) for name in ("RSS", "VMSize")),
    ("MaxRSSNode", 10, lambda record: record.usage.peak_node),
    ("MaxRSSTask", 10, _single_task(lambda record: "0" if record.usage.peak_bytes else "")),
    ("MaxDiskRead", 12, lambda record: _megabytes(record.usage.read_bytes)),
    ("MaxDiskWrite", 12, lambda record: _megabytes(record.usage.written_bytes)),
    ("AveDiskRead", 14, _single_task(lambda record: _megabytes(record.usage.read_bytes))),
    ("AveDiskWrite", 14, _single_task(lambda record: _megabytes(record.usage.written_bytes))),
    *((f"TRESUsageIn{which}", 14, partial(_tres, which)) for which in ("Ave", "Max", "Min", "Tot")),
    ("FailedNode", 10, _job_only(_failed_node)),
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
    ("ConsumedEnergy", 14, _energy),
    ("ConsumedEnergyRaw", 17, partial(_energy, is_raw=True)),
)

UNSUPPORTED_COLUMNS = (
    "AssocID AveCPUFreq AvePages BlockID Container DBIndex Extra Flags MaxDiskReadNode "
    "MaxDiskReadTask MaxDiskWriteNode MaxDiskWriteTask MaxPages MaxPagesNode MaxPagesTask MaxVMSizeNode MaxVMSizeTask "
    "McsLabel MinCPUNode MinCPUTask "
    "PlannedCPU PlannedCPURAW QOSRAW ReqCPUFreq ReqCPUFreqGov ReqCPUFreqMax ReqCPUFreqMin ReservationId SystemComment "
    "TRESUsageInMaxNode TRESUsageInMaxTask TRESUsageInMinNode "
    "TRESUsageInMinTask TRESUsageOutAve TRESUsageOutMax TRESUsageOutMaxNode TRESUsageOutMaxTask "
    "TRESUsageOutMin TRESUsageOutMinNode TRESUsageOutMinTask TRESUsageOutTot WCKeyID"
)
"""Columns for which Fofoca has no data."""
COLUMNS = {normalize_name(name): (Column(name, value), width) for name, width, value in _TABLE}
COLUMNS |= {normalize_name(name): (Column(name, lambda _: ""), 14) for name in UNSUPPORTED_COLUMNS.split()}


IN_UNITS = frozenset({
    "MaxRSS", "AveRSS", "MaxVMSize", "AveVMSize", "MaxDiskRead", "AveDiskRead", "MaxDiskWrite", "AveDiskWrite",
    "ReqMem", "ReqTRES", "AllocTRES",
})  # fmt: skip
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
