"""Parse the records of LSF's lsb.acct, which the IBM Spectrum LSF documentation defines."""

import csv
import re
from collections.abc import Sequence
from math import ceil

from sim.replay.workload import Details
from sim.text_files import Findings
from sim.traces.job_records import OTHER_EVENTS, JobRecord, JobRecords, measured_mib, measured_s, unit_mib

RECORD = re.compile(r'"JOB_FINISH"|"[A-Z_0-9]+" "[\d.]+" \d+ ')
END = 2
JOB = 3
PROCESSORS = 6
SUBMIT = 7
BEGIN = 8
START = 10
USER = 11
QUEUE = 12
DEPENDENCY = 14
REQUIREMENT = 13
REQUESTED_HOSTS = 22
"""The field indexes of an LSF job's resource requirement and of the start of its host lists."""
CPU_TIMES = slice(4, 6)
PROJECT = 24
INDEX = 29
PEAK_MEMORY = 30
OPTIONS = 48
"""The offsets of the fields after the host lists, relative to the job's status field."""
RUN_LIMIT_S_MAX = 10 * 366 * 86_400
_RUSAGE = re.compile(r"rusage\[([^\]]*)\]")
_RESERVED_AMOUNT = re.compile(r"\b(mem|ngpus_\w+) *= *(\d{1,15}(?:\.\d+)?) *([KMGTP]?)B?(?::?/(job|host|task))?")


def add_record(records: JobRecords, line: str) -> None:
    """Add the job of a line. Raises ValueError or IndexError if the line is invalid."""
    if not line.startswith('"JOB_FINISH"'):
        records.findings.ignore(OTHER_EVENTS)
        return
    try:
        fields = next(csv.reader([line], delimiter=" ", skipinitialspace=True))
    except csv.Error as error:
        raise ValueError(str(error)) from None
    hosts_index = REQUESTED_HOSTS + 1 + int(fields[REQUESTED_HOSTS])
    status_index = hosts_index + 1 + int(fields[hosts_index])
    if len(fields) > status_index + INDEX:
        job = f"{fields[JOB]}[{fields[status_index + INDEX]}]"
    else:
        job = fields[JOB]
    project = fields[status_index + PROJECT] if len(fields) > status_index + PROJECT else ""
    need = max(int(fields[PROCESSORS]), int(fields[hosts_index]))
    nodes = len({host.rpartition("*")[2] for host in fields[hosts_index + 1 : status_index]})
    limit_s, effective = _limit_and_requirement(fields[status_index + OPTIONS :])
    details = Details(fields[USER], project, fields[QUEUE], nodes=nodes)
    details = _with_reserved(details, records.findings, effective or fields[REQUIREMENT], need)
    submit_s, start_s, end_s, begin_s = (int(fields[index]) for index in (SUBMIT, START, END, BEGIN))
    results = fields[status_index:]
    records.add(
        JobRecord(
            job=job,
            details=details,
            need=need,
            limit_s=limit_s,
            submit_s=submit_s,
            start_s=start_s,
            end_s=end_s,
            eligible_s=begin_s,
            is_held=bool(fields[DEPENDENCY]),
            cpu_s=sum(map(measured_s, results[CPU_TIMES])),
            peak_mib=measured_mib(results[PEAK_MEMORY], "K") if len(results) > PEAK_MEMORY else 0.0,
        )
    )


def _with_reserved(details: Details, findings: Findings, requirement: str, tasks: int) -> Details:
    """Add the memory and GPUs in the first alternative of a requirement such as `rusage[mem=8192:ngpus_physical=2]`."""
    usage = _RUSAGE.search(requirement)
    first_alternative = usage[1].partition("||")[0] if usage else ""
    for name, amount, unit, scope in _RESERVED_AMOUNT.findall(first_alternative):
        if name == "mem" and not unit:
            findings.assume("memory without a unit is read as MB, the usual value of LSF_UNIT_FOR_LIMITS", amount)
        if not scope and tasks > 1:
            findings.assume("amounts in rusage[] are per host, as when RESOURCE_RESERVE_PER_TASK is not set")
        multiplier = {"job": 1, "task": tasks}.get(scope, max(1, details.nodes))
        if name == "mem":
            details = details._replace(memory_mib=ceil(float(amount) * unit_mib(unit or "M") * multiplier))
        elif name == "ngpus_shared":  # Any number of such jobs can run on one GPU.
            details = details._replace(ignored=(name,))
        else:
            details = details.with_gpus(float(amount) * multiplier)
    return details


def _limit_and_requirement(fields: Sequence[str]) -> tuple[int, str]:
    """Return the run limit and the effective resource requirement from the last fields of a record.

    Older LSF versions have neither, and the preceding fields vary by version. In real logs, the limit is three fields
    before the requirement, although the manual documents two.
    """
    index = max((index for index, field in enumerate(fields) if "select[" in field), default=0)
    if index < 3:
        return 0, ""
    limit_s = int(fields[index - 3]) if fields[index - 3].isdecimal() else 0
    return limit_s if limit_s < RUN_LIMIT_S_MAX else 0, fields[index]
