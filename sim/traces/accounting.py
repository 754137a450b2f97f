"""Read the accounting logs of PBS (Torque, OpenPBS) and LSF (lsb.acct) as a batch workload.

Each line is an event. Only job completion records are used: `E` in PBS and `JOB_FINISH` in LSF. A job's run time is the
interval from its start to its end, and its estimate is its time limit. Its processors are those that it was allocated,
and its memory and GPUs are the reserved amounts.

See "Accounting" in the PBS Professional Administrator's Guide, and lsb.acct in the IBM Spectrum LSF documentation.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Mapping, Sequence
from math import ceil
from pathlib import Path

from sim.replay.workload import Details
from sim.text_files import Findings, open_text
from sim.traces.batch_trace import NEVER_RAN, BatchTrace, RowBuilder, TraceRow, trace_of_rows
from sim.values import QUOTED_CHARS_MAX, parse_duration_s

_PBS = re.compile(r"\d\d/\d\d/\d{4} \d\d:\d\d:\d\d;([A-Za-z]+);([^;]*);(.*)", re.ASCII)
_PAIR = re.compile(r"([\w.]+)=(\"[^\"]*\"|\S*)")
_LSF = '"JOB_FINISH"'
LSF_OTHERS = re.compile(r'"[A-Z_]+" "[\d.]+" \d+ ')
REQUIREMENT, REQUESTED_HOSTS = 13, 22
"""The field indexes of an LSF job's resource requirement and of the start of its host lists."""
PROJECT, INDEX, OPTIONS = 24, 29, 48
"""The offsets of the fields after the host lists, relative to the job's status field."""
RUN_LIMIT_S_MAX = 10 * 366 * 86_400
_PBS_SIZE = re.compile(r"(\d{1,18})([kmgtp]?)([bw]?)", re.IGNORECASE)
_TORQUE_GPUS = re.compile(r":gpus=(\d{1,4})")
_RUSAGE = re.compile(r"rusage\[([^\]]*)\]")
_RESERVED_AMOUNT = re.compile(r"\b(mem|ngpus_\w+) *= *(\d{1,15}(?:\.\d+)?) *([KMGTP]?)B?(?::?/(job|host|task))?")


def matches_format(head: Sequence[str]) -> bool:
    first = next((line for line in head if line.strip()), "")
    return _PBS.match(first) is not None or LSF_OTHERS.match(first) is not None


def read_accounting(path: str | Path, processors: int = 0, strict: bool = False) -> BatchTrace:
    """Read an accounting log for a pool of `processors`. With 0, the size is inferred from the jobs.

    Raises BadTrace if the file cannot be read.
    """
    findings = Findings(path, strict)
    rows: list[TraceRow] = []
    reader = _Reader(findings)
    with open_text(findings) as lines:
        for number, line in enumerate(lines, 1):
            try:
                row = reader.parse_line(line.strip("\r\n\0 "))
            except (ValueError, IndexError, KeyError) as error:
                reason = f"field {error} is missing" if isinstance(error, KeyError) else str(error)
                findings.add(number, reason, bool(rows))
                continue
            findings.good += 1
            if row is not None:
                rows.append(row)
    return trace_of_rows(findings, rows, processors)


class _Reader:
    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._rows = RowBuilder()

    def parse_line(self, line: str) -> TraceRow | None:
        """Parse a line, and return its job if it is a completion record."""
        if match := _PBS.fullmatch(line):
            return self._pbs(match[2], match[3]) if match[1] == "E" else None
        if line.startswith(_LSF):
            return self._lsf(next(csv.reader([line], delimiter=" ", skipinitialspace=True)))
        if line and not LSF_OTHERS.match(line):
            raise ValueError(f"{line[:QUOTED_CHARS_MAX]!r} is not a PBS or LSF record")
        return None

    def _pbs(self, job: str, text: str) -> TraceRow | None:
        pairs = dict(_PAIR.findall(text))
        submit_s = int(pairs.get("ctime") or pairs["qtime"])
        limit = pairs.get("Resource_List.walltime", "")
        limit_s = (parse_duration_s(limit) if ":" in limit else int(limit)) if limit else 0
        need = _slots(pairs.get("exec_host", "")) or int(pairs.get("Resource_List.ncpus", 0))
        nodes = len({each.partition("/")[0] for each in pairs.get("exec_host", "").split("+") if each})
        owner = pairs.get("user", ""), pairs.get("account", "").strip('"'), pairs.get("queue", "")
        details = Details(*owner, _pbs_memory_mib(pairs, need), _pbs_gpus(pairs), nodes)
        start_s = int(pairs["start"])
        row = self._row(job, details, (submit_s, start_s, int(pairs["end"])), need, limit_s)
        return row and row._replace(held_s=max(0, min(start_s, int(pairs.get("etime") or 0)) - submit_s))

    def _lsf(self, fields: list[str]) -> TraceRow | None:
        number: Callable[[int], int] = lambda index: int(fields[index])  # noqa: E731
        hosts = REQUESTED_HOSTS + 1 + number(REQUESTED_HOSTS)
        status = hosts + 1 + number(hosts)
        job = f"{fields[3]}[{fields[status + INDEX]}]" if len(fields) > status + INDEX else fields[3]
        project = fields[status + PROJECT] if len(fields) > status + PROJECT else ""
        times = number(7), number(10), number(2)
        need = max(number(6), number(hosts))
        nodes = len({each.rpartition("*")[2] for each in fields[hosts + 1 : status]})
        limit_s, effective = _limit_and_requirement(fields[status + OPTIONS :])
        memory_mib, gpus = self._reserved(effective or fields[REQUIREMENT], need, max(1, nodes))
        details = Details(fields[11], project, fields[12], memory_mib, gpus, nodes)
        return self._row(job, details, times, need, limit_s)

    def _reserved(self, requirement: str, tasks: int, nodes: int) -> tuple[int, int]:
        """Return the MiB and GPUs in a requirement such as `rusage[mem=8192:ngpus_physical=2]`, using the first
        alternative.
        """
        usage = _RUSAGE.search(requirement)
        amounts = {"mem": 0, "ngpus": 0}
        for name, amount, unit, scope in _RESERVED_AMOUNT.findall(usage[1].partition("||")[0] if usage else ""):
            if name == "mem" and not unit:
                self._findings.assume(
                    "memory without a unit is read as MB, the usual value of LSF_UNIT_FOR_LIMITS", amount
                )
            if not scope and tasks > 1:
                self._findings.assume("amounts in rusage[] are per host, as when RESOURCE_RESERVE_PER_TASK is not set")
            times = {"job": 1, "task": tasks}.get(scope, nodes)
            scale = _mib(unit or "M") if name == "mem" else 1
            amounts[name.partition("_")[0]] = ceil(float(amount) * scale * times)
        return amounts["mem"], amounts["ngpus"]

    def _row(self, job: str, details: Details, times: tuple[int, int, int], need: int, limit_s: int) -> TraceRow | None:
        submit_s, start_s, end_s = times
        if start_s <= 0 or end_s <= start_s:
            self._findings.leave_out(NEVER_RAN)
            return None
        if need <= 0:
            raise ValueError(f"job {job[:QUOTED_CHARS_MAX]} has no processors")
        return self._rows.make(job, details, submit_s, start_s, end_s - start_s, limit_s, need)


def _slots(hosts: str) -> int:
    """Count the processors in `n1/0*16+n2/0*16` (PBS), or in `n1/0+n1/1` or `n1/0-7+n2/0,2` (Torque)."""
    count = 0
    for part in filter(None, hosts.split("+")):
        _, _, slots = part.partition("/")
        index, times, each = slots.partition("*")
        if times:
            count += int(each)
            continue
        for span in index.split(","):
            first, dash, last = span.partition("-")
            count += int(last) - int(first) + 1 if dash else 1
    return count


def _mib(unit: str) -> float:
    """Return the size in MiB of a unit such as K, M or G. An empty unit means bytes."""
    return float(1024.0 ** (" KMGTP".index(unit.upper() or " ") - 2))


def _pbs_memory_mib(pairs: Mapping[str, str], processors: int) -> int:
    """Return the job's total memory in MiB, from `mem` or from Torque's per-processor `pmem`."""
    for name, times in (("Resource_List.mem", 1), ("Resource_List.pmem", processors)):
        if text := pairs.get(name):
            size = _PBS_SIZE.fullmatch(text)
            if size is None:
                raise ValueError(f"{name}: {text[:QUOTED_CHARS_MAX]!r} is not a size such as 32gb")
            return ceil(int(size[1]) * _mib(size[2]) * (8 if size[3].lower() == "w" else 1) * times)
    return 0


def _pbs_gpus(pairs: Mapping[str, str]) -> int:
    """Return the job's GPU count from `ngpus`.

    For Torque, use the allocated GPUs, or else the request in a value such as `nodes=2:ppn=8:gpus=2+n7:gpus=1`.
    """
    if count := int(pairs.get("Resource_List.ngpus") or 0) or _slots(pairs.get("exec_gpus", "")):
        return count
    for part in pairs.get("Resource_List.nodes", "").split("+"):
        nodes, gpus = part.partition(":")[0], _TORQUE_GPUS.search(part)
        count += (int(nodes) if nodes.isdecimal() else 1) * int(gpus[1]) if gpus else 0
    return count


def _limit_and_requirement(fields: Sequence[str]) -> tuple[int, str]:
    """Return the run limit and the effective resource requirement from the last fields of a record.

    Older LSF versions have neither, and the preceding fields vary by version. In real logs, the limit is three fields
    before the requirement, although the manual documents two.
    """
    index = max((index for index, each in enumerate(fields) if "select[" in each), default=0)
    if index < 3:
        return 0, ""
    limit_s = int(fields[index - 3]) if fields[index - 3].isdecimal() else 0
    return limit_s if limit_s < RUN_LIMIT_S_MAX else 0, fields[index]
