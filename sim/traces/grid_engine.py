"""Parse the records of Grid Engine's accounting file, which accounting(5) defines.

A record is a line of JSON from version 9.0, and a line of colon-separated fields before.
"""

import re
from math import ceil
from typing import Any

import msgspec

from sim.replay.workload import Details
from sim.text_files import JSON_RECORD, TIME_S_MAX, Findings
from sim.traces.job_records import JobRecord, JobRecords, measured_mib, measured_s, unit_mib
from sim.values import QUOTED_CHARS_MAX

RECORD = re.compile(JSON_RECORD.pattern + r"|(?:[^:]*:){5}\d+:[^:]*:-?\d+:\d+:\d+:\d+:", re.ASCII)
QUEUE = 0
OWNER = 3
JOB = 5
ACCOUNT = 6
TIMES = slice(8, 11)
PROJECT = 31
PARALLEL_ENVIRONMENT = 33
SLOTS = 34
TASK = 35
CPU = 36
CATEGORY = 39
LIMITS = ("h_rt", "s_rt")
MEMORY = ("m_mem_free", "mem_free", "h_vmem", "virtual_free", "h_rss", "h_data")
GPUS = ("gpu", "gpus", "ngpus", "gpu_card")
_LAST_FIELDS = re.compile(r"(?P<category>.*?):[\d.]+:(?P<parallel_task>NONE|\d+\.\d*[^\d:][^:]*):")
"""The category can contain colons, so it ends where the fields iow and pe_taskid follow."""
_SIZE = re.compile(r"(\d{1,18}(?:\.\d*)?)([KMGT]?)", re.IGNORECASE)
_LIMIT = re.compile(r"(?:(\d{0,9})[:\xff](\d{0,9})[:\xff])?(\d{0,12})(?:\.\d*)?")
"""Univa Grid Engine writes the byte 0xFF for a colon within a field."""
_ONE_HOST = re.compile(r"(?!.*mpi).*(smp|shm|shared|thread|openmp|multicore|serial|local|(?<![a-z])omp)", re.IGNORECASE)
"""The conventional names of parallel environments with the allocation rule $pe_slots."""
_ALLOCATION_RULE = re.compile(r"-scope global -par \$?([1-9]\d{0,8}|[a-z_]+)")
"""A job's own rule, which replaces that of its parallel environment. A number means slots per host."""
_REQUESTS = re.compile(r"(?:^| )(?:-scope (\w+) -hard )?-l (\S+)")


class _Record(msgspec.Struct):
    """The fields that the simulator uses, with their names in JSON. That format omits empty fields."""

    job_number: int
    owner: str
    slots: int
    submission_time: int
    start_time: int
    end_time: int
    task_number: int = 0
    qname: str = ""
    account: str = "sge"
    project: str = "NONE"
    granted_pe: str = "NONE"
    pe_taskid: str = "NONE"
    category: str = ""
    usage: Any = None
    """The measurements, in groups whose names depend on the version."""


def add_record(records: JobRecords, line: str) -> None:
    """Add the job of a line. Raises ValueError if the line is invalid."""
    findings = records.findings
    record = _parse_json(line) if line.startswith("{") else _parse_fields(line)
    findings.assume("Grid Engine records neither holds nor the jobs that were deleted while they waited")
    if record.pe_taskid != "NONE":
        findings.ignore("tasks within parallel jobs")
        return
    submit_s, start_s, end_s = map(_unix_s, (record.submission_time, record.start_time, record.end_time))
    if submit_s <= 0 or start_s <= 0:
        findings.leave_out("failed to start")
        return
    requests = _hard_requests(record.category, findings)
    for name in requests:
        if name not in (*LIMITS, *MEMORY, *GPUS):
            findings.assume(f"the resource {name[:QUOTED_CHARS_MAX]} of jobs is ignored")
    account = next((name for name in (record.project, record.account) if name not in ("NONE", "sge")), "")
    memory_mib = _memory_mib(requests, record.slots, findings)
    nodes = _node_count(record, findings)
    details = Details(record.owner, account, record.qname, memory_mib, nodes=nodes).with_gpus(_gpus(requests, findings))
    job = f"{record.job_number}.{record.task_number}"
    usage = _measurements(record) if nodes == 1 else {}  # Other hosts can have records of their own.
    records.add(
        JobRecord(
            job=job,
            details=details,
            need=record.slots,
            limit_s=_limit_s(requests),
            submit_s=submit_s,
            start_s=start_s,
            end_s=end_s,
            cpu_s=measured_s(str(usage.get("cpu"))),
            peak_mib=measured_mib(str(usage.get("maxvmem"))),
        )
    )


def _measurements(record: _Record) -> dict[str, object]:
    groups = record.usage.values() if isinstance(record.usage, dict) else ()
    return next((group for group in groups if isinstance(group, dict) and "cpu" in group), {})


def _parse_json(line: str) -> _Record:
    try:
        return msgspec.json.decode(line, type=_Record, strict=False)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"the Grid Engine record is invalid: {error}") from None


def _parse_fields(line: str) -> _Record:
    fields = line.split(":", CATEGORY)
    last = _LAST_FIELDS.match(fields[-1])
    if last is None:
        raise ValueError("the Grid Engine record is incomplete")
    submission_time, start_time, end_time = map(int, fields[TIMES])
    return _Record(
        job_number=int(fields[JOB]),
        owner=fields[OWNER],
        slots=int(fields[SLOTS]),
        submission_time=submission_time,
        start_time=start_time,
        end_time=end_time,
        task_number=int(fields[TASK]),
        qname=fields[QUEUE],
        account=fields[ACCOUNT],
        project=fields[PROJECT],
        granted_pe=fields[PARALLEL_ENVIRONMENT],
        pe_taskid=last["parallel_task"],
        category=last["category"],
        usage={"usage": {"cpu": fields[CPU], "maxvmem": fields[-1][last.end() :].partition(":")[0]}},
    )


def _unix_s(timestamp: int) -> int:
    """Convert a timestamp to seconds. Univa Grid Engine writes milliseconds from 8.2, and JSON has microseconds."""
    if timestamp > TIME_S_MAX * 1000:
        return timestamp // 1_000_000
    return timestamp // 1000 if timestamp > TIME_S_MAX else timestamp


def _node_count(record: _Record, findings: Findings) -> int:
    """Return the number of a job's hosts, or 0 if it is unknown. A record names only the first host."""
    if record.slots == 1:
        return 1
    match = _ALLOCATION_RULE.search(record.category)
    if match:
        rule = match[1]
        if rule.isdecimal():
            return ceil(record.slots / int(rule))
        return 1 if rule == "pe_slots" else 0
    name = record.granted_pe[:QUOTED_CHARS_MAX]
    if _ONE_HOST.match(name):
        findings.assume(f"each job in the parallel environment {name} needs a single node")
        return 1
    findings.assume(
        f"jobs in the parallel environment {name} can span nodes; if its allocation_rule is $pe_slots, replace its "
        "name with smp in a copy of the file"
    )
    return 0


def _hard_requests(category: str, findings: Findings) -> dict[str, str]:
    """Return the finite requests in a category such as `-l h_rt=600,gpu=1 -soft -l ssd=true`."""
    requests = {}
    for scope, listed in _REQUESTS.findall(category.partition("-soft ")[0]):
        if scope not in ("", "global"):
            findings.assume(
                "requests with -scope master or slave apply to all slots, and those for slave take precedence"
            )
        for request in listed.split(","):
            name, _, value = request.partition("=")
            if value.upper() != "INFINITY":
                requests[name] = value
    return requests


def _limit_s(requests: dict[str, str]) -> int:
    text = next((requests[name] for name in LIMITS if name in requests), "")
    limit = _LIMIT.fullmatch(text)
    if limit is None:
        raise ValueError(f"{text[:QUOTED_CHARS_MAX]!r} is not a time limit such as 3600 or 1:00:00")
    hours, minutes, seconds = (int(part or 0) for part in limit.groups())
    return hours * 3600 + minutes * 60 + seconds


def _memory_mib(requests: dict[str, str], slots: int, findings: Findings) -> int:
    name = next((name for name in MEMORY if name in requests), None)
    if name is None:
        return 0
    size = _SIZE.fullmatch(requests[name])
    if size is None:
        raise ValueError(f"{name}: {requests[name][:QUOTED_CHARS_MAX]!r} is not a size such as 4G")
    findings.assume(f"{name} is read as the memory that each slot reserves")
    amount, unit = size.groups()
    # Units in lower case are powers of 1000.
    scale = 1000 ** " kmgt".index(unit) * unit_mib("") if unit.islower() else unit_mib(unit)
    return ceil(float(amount) * float(scale) * slots)


def _gpus(requests: dict[str, str], findings: Findings) -> float:
    name = next((name for name in GPUS if name in requests), None)
    if name is None:
        return 0
    findings.assume(f"{name} is read as the number of GPUs of the whole job")
    count = re.match(r"\d{1,9}(\.\d+)?", requests[name])
    if count is None:  # The site defines the resource as a flag or a model.
        return 0 if requests[name].upper() == "FALSE" else 1
    return float(count[0])
