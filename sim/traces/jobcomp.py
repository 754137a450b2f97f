"""Convert the log of Slurm's plugin jobcomp/filetxt to the rows of `sacct`, whose reader interprets them."""

import re
from collections.abc import Iterable, Iterator, Sequence

from sim.text_files import Findings
from sim.values import QUOTED_CHARS_MAX

COLUMN_KEYS = {
    "JobIDRaw": "JobId",
    "User": "UserId",
    "Account": "Account",
    "Partition": "Partition",
    "QOS": "QOS",
    "Cluster": "Cluster",
    "Submit": "SubmitTime",
    "Eligible": "EligibleTime",
    "Start": "StartTime",
    "End": "EndTime",
    "TimelimitRaw": "TimeLimit",
    "NodeList": "NodeList",
    "AllocCPUS": "ProcCnt",
    "ReqTRES": "Tres",
    "AllocTRES": "AllocTres",
}
_RECORD = re.compile(r"\s*JobId=(\d+) UserId=([^(]*)\(\d+\) ")
_PAIR = re.compile(r" (\w+)=([^\s|]*)")
_GRES_GPUS = re.compile(r"\bgpu(:[A-Za-z][\w.-]*)?(?::(\d{1,4}))?(?:,|$)")


def matches_format(head: Sequence[str]) -> bool:
    return any(map(_RECORD.match, head))


def sacct_lines(lines: Iterable[str], findings: Findings) -> Iterator[str]:
    """Yield a row for each line. The row is empty for a comment or a bad line, which preserves the line numbers."""
    for number, line in enumerate(lines, 1):
        row = ""
        if line.strip() and not line.startswith("#"):
            try:
                values = _values(line, findings)
                row = "|".join(values.get(key, "") for key in COLUMN_KEYS.values())
            except ValueError as error:
                findings.add(number, str(error), bool(findings.good))
        yield row


def _values(line: str, findings: Findings) -> dict[str, str]:
    record = _RECORD.match(line)
    if record is None:
        raise ValueError(f"{line.strip()[:QUOTED_CHARS_MAX]!r} is not a record of Slurm's jobcomp log")
    # The job's name and directory are not quoted, so they can contain text that resembles other fields.
    _, _, after_name = line.rpartition(" JobState=")
    before, _, after = after_name.partition(" WorkDir=")
    values = dict(_PAIR.findall(after)) | dict(_PAIR.findall(before))
    for key in ("StartTime", "EndTime", "NodeCnt", "ProcCnt", "SubmitTime"):
        if key not in values:
            raise ValueError(f"{key} is missing; if this version of Slurm does not log it, use the output of sacct")
    if values.get("ReservationName"):
        findings.assume("the reservations of jobs are not simulated", values["ReservationName"][:QUOTED_CHARS_MAX])
    values["JobId"] = record[1]
    values["UserId"] = record[2]
    values["AllocTres"] = _allocated(values)
    return values


def _allocated(values: dict[str, str]) -> str:
    """Return the requested resources with the allocated number of nodes. Older logs have GPUs per node in Gres."""
    nodes = int(values["NodeCnt"])
    if not nodes:
        return ""
    resources = [entry for entry in values.get("Tres", "").split(",") if not entry.startswith("node=")]
    for model, count in _GRES_GPUS.findall(values.get("Gres", "")):
        resources.append(f"gres/gpu{model}={int(count or 1) * nodes}")
    return ",".join([*resources, f"node={nodes}"])
