"""Parse the records of Grid Engine's accounting file, which accounting(5) defines."""

from __future__ import annotations

import re
from math import ceil

from sim.replay.workload import Details
from sim.text_files import TIME_S_MAX, Findings
from sim.traces.job_records import JobRecord, JobRecords, unit_mib
from sim.values import QUOTED_CHARS_MAX

RECORD = re.compile(r"(?:[^:]*:){5}\d+:[^:]*:-?\d+:\d+:\d+:\d+:", re.ASCII)
QUEUE = 0
OWNER = 3
JOB = 5
ACCOUNT = 6
TIMES = slice(8, 11)
PROJECT = 31
SLOTS = 34
TASK = 35
CATEGORY = 39
LIMITS = ("h_rt", "s_rt")
MEMORY = ("m_mem_free", "mem_free", "h_vmem", "virtual_free", "h_rss", "h_data")
GPUS = ("gpu", "gpus", "ngpus", "gpu_card")
_LAST_FIELDS = re.compile(r"(?P<category>.*?):[\d.]+:(?P<parallel_task>NONE|\d+\.\d*[^\d:][^:]*):")
"""The category can contain colons, so it ends where the fields iow and pe_taskid follow."""
_SIZE = re.compile(r"(\d{1,18}(?:\.\d*)?)([KMGT]?)", re.IGNORECASE)
_LIMIT = re.compile(r"(?:(\d{0,9})[:\xff](\d{0,9})[:\xff])?(\d{0,12})(?:\.\d*)?")
"""Univa Grid Engine writes the byte 0xFF for a colon within a field."""


def add_record(records: JobRecords, line: str) -> None:
    """Add the job of a line. Raises ValueError if the line is invalid."""
    findings = records.findings
    fields = line.split(":", CATEGORY)
    last = _LAST_FIELDS.match(fields[-1])
    if last is None:
        raise ValueError("the Grid Engine record is incomplete")
    findings.assume("Grid Engine records neither holds nor the jobs that were deleted while they waited")
    if last["parallel_task"] != "NONE":
        findings.ignore("tasks within parallel jobs")
        return
    submit_s, start_s, end_s = map(_unix_s, fields[TIMES])
    if not submit_s or not start_s:
        findings.leave_out("failed to start")
        return
    slots = int(fields[SLOTS])
    requests = _hard_requests(last["category"])
    for name in requests:
        if name not in (*LIMITS, *MEMORY, *GPUS):
            findings.assume(f"the resource {name[:QUOTED_CHARS_MAX]} of jobs is ignored")
    account = next((fields[index] for index in (PROJECT, ACCOUNT) if fields[index] not in ("NONE", "sge")), "")
    memory_mib = _memory_mib(requests, slots, findings)
    nodes = 1 if slots == 1 else 0  # A record names only the first host of a parallel job.
    details = Details(fields[OWNER], account, fields[QUEUE], memory_mib, _gpus(requests, findings), nodes)
    job = f"{fields[JOB]}.{fields[TASK]}"
    records.add(JobRecord(job, details, slots, _limit_s(requests), submit_s, start_s, end_s))


def _unix_s(text: str) -> int:
    """Parse a timestamp. Univa Grid Engine writes milliseconds from version 8.2."""
    value = int(text)
    return value // 1000 if value > TIME_S_MAX else value


def _hard_requests(category: str) -> dict[str, str]:
    """Return the finite requests in a category such as `-l h_rt=600,gpu=1 -soft -l ssd=true`."""
    requests = {}
    for listed in re.findall(r"(?:^| )-l (\S+)", category.partition("-soft ")[0]):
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
    unit = size[2]
    # Units in lower case are powers of 1000.
    scale = 1000 ** " kmgt".index(unit) * unit_mib("") if unit.islower() else unit_mib(unit)
    return ceil(float(size[1]) * float(scale) * slots)


def _gpus(requests: dict[str, str], findings: Findings) -> int:
    name = next((name for name in GPUS if name in requests), None)
    if name is None:
        return 0
    findings.assume(f"{name} is read as the number of GPUs of the whole job")
    count = re.match(r"\d{1,9}(\.\d+)?", requests[name])
    if count is None:  # The site defines the resource as a flag or a model.
        return int(requests[name].upper() != "FALSE")
    return ceil(float(count[0]))
