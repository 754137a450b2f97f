"""sprio: show the priority factors of pending jobs."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from node.base.notation.task_ranges import parse_job
from node.base.terminal.streams import verbatim
from node.slurm.columns import Column, by_letters, sort_items, table
from node.slurm.commands.agent_client import AgentClient
from node.slurm.jobs import JobRow, lines
from node.slurm.option_parser import table_of

OPTIONS = table_of(
    values="jobs/j format/o partition/p sort/S user/u clusters/M",
    flags="noheader/h long/l norm/n weights/w verbose/v help usage",
)
DEFAULT = "%.15i %9r %.10Y %.10S %.10A"
LONG = "%.15i %9r %.8u %.10Y %.10S %.10A %.10B %.10F %.10J %.10P %.10Q %.11N %.20T"
NORMAL = "%.15i %9r %.10y %.10s %.10a"
AGE_MAX_S = 7 * 86_400
"""Slurm's PriorityMaxAge. Normalized ages are fractions of it."""


def _age_s(line: JobRow) -> float:
    return max(0.0, time.time() - float(line.job["submitted_unix_s"]))


def _constant(value: str) -> Callable[[JobRow], str]:
    """Return a constant column. The other factors are part of the queue leader's rank, which `fofoca queue` shows."""
    return lambda _: value


_TABLE: dict[str, tuple[str, Callable[[JobRow], str]]] = {
    "i": ("JOBID", lambda line: line.id),
    "r": ("PARTITION", lambda line: line.partition),
    "u": ("USER", lambda line: line.job["owner"]),
    "o": ("ACCOUNT", lambda line: line.asked.get("account", "")),
    "c": ("CLUSTER", _constant("fofoca")),
    "Y": ("PRIORITY", lambda line: str(line.asked.get("priority", 0) + int(_age_s(line)))),
    "y": ("PRIORITY", lambda line: f"{min(1.0, _age_s(line) / AGE_MAX_S):.14f}"),
    "A": ("AGE", lambda line: str(int(_age_s(line)))),
    "a": ("AGE", lambda line: f"{min(1.0, _age_s(line) / AGE_MAX_S):.7f}"),
    "N": ("NICE", lambda line: str(-line.asked.get("priority", 0))),
    **{
        letter: (header, _constant("0" if letter.isupper() else "0.0000000"))
        for upper, header in (
            ("S", "SITE"), ("B", "ASSOC"), ("F", "FAIRSHARE"), ("J", "JOBSIZE"), ("P", "PARTITION"), ("Q", "QOS"),
        )
        for letter in (upper, upper.lower())
    },
    "T": ("TRES", _constant("")),
}  # fmt: skip
COLUMNS = {letter: Column(header, value) for letter, (header, value) in _TABLE.items()}


def main(arguments: Sequence[str]) -> int:
    """Print each pending job's priority and the part of it that comes from age."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    wanted = [parse_job(word)[0] for word in parsed.each("jobs") + parsed.words]
    default_format = LONG if "long" in parsed else NORMAL if "norm" in parsed else DEFAULT
    fields = by_letters(parsed.get("format") or default_format, COLUMNS)
    if "weights" in parsed:
        weights = (
            "Weights" if each.column.header == "JOBID" else "1" * (each.column.header == "AGE") for each in fields
        )
        print("".join(each.text(each.column.header) for each in fields))
        print("".join(each.text(text) for each, text in zip(fields, weights, strict=True)))
        return 0
    query: dict[str, object] = {"ids": ",".join(map(str, wanted))} if wanted else {}
    jobs = AgentClient().jobs(tasks="live", state="pending,running", **query)
    waiting = [
        line
        for job in jobs
        for line in lines(job)
        if line.state == "PENDING"
        and not line.reason.startswith("JobHeld")
        and ("user" not in parsed or line.job["owner"] in parsed.each("user"))
        and ("partition" not in parsed or line.partition in parsed.each("partition"))
    ]
    if wanted and not waiting:  # as in Slurm, this is not an error
        print("Unable to find jobs matching user/id(s) specified")
        return 0
    if "sort" in parsed:
        waiting = sort_items(waiting, parsed.get("sort"), COLUMNS, {"Y": _age_s, "A": _age_s})
    for text in table(fields, waiting, header="noheader" not in parsed):
        print(verbatim(text))  # values are escaped, and the caller's format may contain control characters
    return 0
