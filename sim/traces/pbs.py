"""Parse the accounting records of OpenPBS and Torque.

See "Accounting" in the PBS Professional Administrator's Guide.
"""

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from math import ceil

from sim.replay.workload import Details
from sim.traces.job_records import OTHER_EVENTS, JobRecord, JobRecords, measured_mib, measured_s, unit_mib
from sim.values import QUOTED_CHARS_MAX, parse_duration_s

RECORD = re.compile(r"(\d\d/\d\d/\d{4} \d\d:\d\d:\d\d);([A-Za-z]+);([^;]*);(.*)", re.ASCII)
QUEUED, STARTED, ENDED, RERUN, DELETED, ABORTED, MOVED = "QSERDAM"
_PAIR = re.compile(r'(?<![\w.])([\w.]+)=("[^"]*"|\S*)')
_TORQUE_PROCESSORS = re.compile(r":ppn=(\d{1,4})")
_PBS_SIZE = re.compile(r"(\d{1,18})([kmgtp]?)([bw]?)", re.IGNORECASE)
_TORQUE_GPUS = re.compile(r":gpus=(\d{1,4})")


class PbsEvents:
    """Converts events to job records. A job that never starts has no end record, so its other events are combined."""

    def __init__(self, records: JobRecords) -> None:
        self._records = records
        self._findings = records.findings
        self._queued: dict[str, tuple[int, JobRecord]] = {}
        self._deleted_s: dict[str, int] = {}
        self._started: set[str] = set()
        self._ended: set[str] = set()

    def add(self, stamp: str, kind: str, job: str, text: str) -> None:
        """Add an event. Raises ValueError if it is invalid, or KeyError if it lacks a field."""
        if "[]" in job:
            self._findings.ignore("summaries of job arrays")
            return
        pairs = dict(_PAIR.findall(text)) if kind in (QUEUED, ENDED, RERUN) else {}
        if kind in (ENDED, MOVED):
            self._ended.add(job)
        if kind in (STARTED, RERUN):
            self._started.add(job)
        if kind == ENDED or (kind == RERUN and "end" in pairs):
            submit_s = int(pairs.get("ctime") or pairs["qtime"])
            start_s = int(pairs["start"] if pairs.get("exec_host") else pairs.get("start", 0))
            self._records.add(_request(job, pairs, submit_s)._replace(start_s=start_s, end_s=int(pairs["end"])))
            return
        if kind == QUEUED and job not in self._queued:
            queued_s = _local_s(stamp)
            self._queued[job] = queued_s, _request(job, pairs, int(pairs.get("qtime") or queued_s))
            return
        if kind == QUEUED:  # A routing queue or a user moved the job.
            queued_s, first = self._queued[job]
            details = first.details._replace(partition=pairs.get("queue", ""))
            self._queued[job] = queued_s, first._replace(details=details)
        elif kind in (DELETED, ABORTED):
            self._deleted_s[job] = _local_s(stamp)
        elif kind == RERUN:
            self._findings.assume("some reruns have no times, so the earlier runs of those jobs count as waiting")
        self._findings.ignore(OTHER_EVENTS)

    def finish(self) -> None:
        """Add the jobs that were queued and never started, and report those that were still running."""
        for job, (queued_s, record) in self._queued.items():
            if job in self._started or job in self._ended:
                self._findings.ignore(OTHER_EVENTS)
            elif job in self._deleted_s:
                self._records.add(record._replace(end_s=record.submit_s + self._deleted_s[job] - queued_s))
            else:
                self._records.add(record)
        if running := len(self._started - self._ended):
            self._findings.assume(f"the log has no end for {running} of the started jobs, so those runs are omitted")


def _local_s(stamp: str) -> int:
    """Parse an event's time. Its zone is unknown, so it can only be compared with the times of other events."""
    month, day, year, hour, minute, second = map(int, re.split("[/ :]", stamp))
    return int(datetime(year, month, day, hour, minute, second, tzinfo=UTC).timestamp())


def _request(job: str, pairs: Mapping[str, str], submit_s: int) -> JobRecord:
    """Return a job's record without its start and end. Allocated resources take precedence over requested ones."""
    limit = pairs.get("Resource_List.walltime") or "0"
    limit_s = parse_duration_s(limit) if ":" in limit else int(limit)
    hosts = pairs.get("exec_host", "")
    need = _slots(hosts) or int(pairs.get("Resource_List.ncpus", 0)) or _torque_total(pairs, _TORQUE_PROCESSORS, 1)
    nodes = len({host.partition("/")[0] for host in hosts.split("+") if host})
    nodes = nodes or int(pairs.get("Resource_List.nodect", 0))
    gpus = int(pairs.get("Resource_List.ngpus") or 0) or _slots(pairs.get("exec_gpus", ""))
    details = Details(
        user=pairs.get("user", ""),
        account=pairs.get("account", "").strip('"'),
        partition=pairs.get("queue", ""),
        memory_mib=_memory_mib(pairs, need),
        gpus=gpus or _torque_total(pairs, _TORQUE_GPUS, default=0),
        nodes=nodes,
    )
    eligible = pairs.get("etime")
    return JobRecord(
        job=job,
        details=details,
        need=need,
        limit_s=limit_s,
        submit_s=submit_s,
        start_s=0,
        end_s=0,
        eligible_s=int(eligible or 0),
        is_held=eligible == "0",
        cpu_s=measured_s(pairs.get("resources_used.cput", "")),
        peak_mib=measured_mib(pairs.get("resources_used.mem", "")),
    ).checked()


def _slots(hosts: str) -> int:
    """Count the processors in `n1/0*16+n2/0*16` (PBS), or in `n1/0+n1/1` or `n1/0-7+n2/0,2` (Torque)."""
    count = 0
    for part in filter(None, hosts.split("+")):
        _, _, slots = part.partition("/")
        index, asterisk, slot_count = slots.partition("*")
        if asterisk:
            count += int(slot_count)
            continue
        for span in index.split(","):
            first, dash, last = span.partition("-")
            count += int(last) - int(first) + 1 if dash else 1
    return count


def _memory_mib(pairs: Mapping[str, str], processors: int) -> int:
    """Return the job's total memory in MiB, from `mem` or from Torque's per-processor `pmem`."""
    for name, times in (("Resource_List.mem", 1), ("Resource_List.pmem", processors)):
        if text := pairs.get(name):
            size = _PBS_SIZE.fullmatch(text)
            if size is None:
                raise ValueError(f"{name}: {text[:QUOTED_CHARS_MAX]!r} is not a size such as 32gb")
            amount, prefix, unit = size.groups()
            unit_bytes = 8 if unit.lower() == "w" else 1  # The unit is a word or a byte.
            return ceil(int(amount) * unit_mib(prefix) * unit_bytes * times)
    return 0


def _torque_total(pairs: Mapping[str, str], per_node: re.Pattern[str], default: int) -> int:
    """Return the total of one resource in a request such as `nodes=2:ppn=8:gpus=2+n7:gpus=1`."""
    total = 0
    for part in filter(None, pairs.get("Resource_List.nodes", "").split("+")):
        nodes = part.partition(":")[0]
        amount = per_node.search(part)
        node_count = int(nodes) if nodes.isdecimal() else 1
        amount_per_node = int(amount[1]) if amount else default
        total += node_count * amount_per_node
    return total
