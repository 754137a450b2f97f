"""sprio: show the priority factors of pending jobs.

All factors are in seconds of waiting time, and their sum is the priority by which the queue leader orders a tier.
"""

import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from fofoca.api import QueryValue
from fofoca.documents import WaitingDocument
from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.jobs import JobRow
from fofoca_cli.slurm.options.job_selection import ResolvedIds, by_job, is_selected, named_jobs, narrowed
from fofoca_cli.slurm.options.option_parser import ParsedOptions, table_of
from fofoca_cli.slurm.output.columns import Column, by_letters, print_lines, sort_items, table
from node.base.notation.task_ranges import parse_job

OPTIONS = table_of(
    values="jobs/j format/o partition/p sort/S user/u clusters/M",
    flags="noheader/h long/l norm/n weights/w verbose/v help usage",
)
DEFAULT = "%.15i %9r %.10Y %.10S %.10A %.10F %.10P %.10Q"
LONG = "%.15i %9r %.8u %.10Y %.10S %.10A %.10B %.10F %.10J %.10P %.10Q %.11N %.20T"
NORMAL = "%.15i %9r %.10y %.10s %.10a %.10f %.10p %.10q"
AGE_MAX_S = 7 * 86_400
"""Slurm's PriorityMaxAge. Normalized ages are fractions of it."""


class Factors(NamedTuple):
    """The parts of a job's priority, and the weights that normalize them."""

    line: JobRow
    parts: Mapping[str, float]
    weights: Mapping[str, float]

    def value(self, letter: str) -> float:
        """Return the factor of a format letter. Y is the total, and a lowercase letter gives the normalized value."""
        if letter.isupper():
            parts = self.parts
        else:
            parts = {factor: seconds / (self.weights[factor] or 1) for factor, seconds in self.parts.items()}
        if letter == "y":
            return self.value("Y") / sum(self.weights.values())
        total = sum(parts.values()) - 2 * parts["N"]  # The sum has added the nice value, which must be subtracted.
        return total if letter == "Y" else parts.get(letter.upper(), 0.0)


def _factor_column(header: str, letter: str) -> Column[Factors]:
    if letter.isupper():
        return Column(header, lambda row: str(round(row.value(letter))))
    return Column(header, lambda row: f"{row.value(letter):.7f}")


_FACTORS = {"Y": "PRIORITY", "S": "SITE", "A": "AGE", "B": "ASSOC", "F": "FAIRSHARE", "J": "JOBSIZE", "P": "PARTITION",
            "Q": "QOS"}  # fmt: skip
COLUMNS: dict[str, Column[Factors]] = {
    "i": Column("JOBID", lambda row: row.line.id),
    "r": Column("PARTITION", lambda row: row.line.partition),
    "u": Column("USER", lambda row: row.line.job["owner"]),
    "o": Column("ACCOUNT", lambda row: row.line.asked.get("account", "")),
    "n": Column("QOSNAME", lambda row: row.line.qos),
    "c": Column("CLUSTER", lambda _: cluster_name()),
    "T": Column("TRES", lambda _: ""),
    "N": _factor_column("NICE", "N"),
    **{
        variant: _factor_column(header, variant)
        for letter, header in _FACTORS.items()
        for variant in (letter, letter.lower())
    },
}


def _weights(tree: AccountTree) -> dict[str, float]:
    """Return the largest value of each factor. N is the worth of one priority point."""
    ranking = tree.fields("ranking", "default")
    point_s = ranking.get("priority_s", 3600.0)
    weights = {"A": AGE_MAX_S, "F": ranking.get("share_s", 86_400.0), "N": point_s}
    for letter, kind in (("P", "partition"), ("Q", "qos")):
        priorities = [abs(tree.fields(kind, name).get("priority", 0)) for name in tree.names(kind)]
        weights[letter] = point_s * max(priorities, default=0)
    return weights


def _factors(line: JobRow, queued: WaitingDocument | None, tree: AccountTree, weights: Mapping[str, float]) -> Factors:
    """Split the priority of a job. `queued` is its row in the leader's queue, and is empty if it is not eligible."""
    partition_points = tree.fields("partition", line.asked.get("partition", "")).get("priority", 0)
    qos_points = tree.fields("qos", line.qos).get("priority", 0)
    points = {"P": partition_points, "Q": qos_points, "N": partition_points - line.asked.get("priority", 0)}
    if queued:
        age_s = queued["waiting_s"]
    else:
        age_s = max(0.0, time.time() - line.job["submitted_unix_s"])
    share_s = queued.get("share_s", 0.0) if queued else 0.0
    parts = {"A": age_s, "F": share_s, **{letter: n * weights["N"] for letter, n in points.items()}}
    return Factors(line, parts, weights)


def _passes_filters(line: JobRow, parsed: ParsedOptions) -> bool:
    """Return whether a job is not held and matches --user and --partition."""
    if line.reason.startswith("JobHeld"):
        return False
    if "user" in parsed and line.job["owner"] not in parsed.each("user"):
        return False
    if "partition" in parsed:
        return any(name in parsed.each("partition") for name in line.partition.split(","))
    return True


def main(arguments: Sequence[str]) -> int:
    """Print each pending job's priority and its factors, in the order of the queue."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    wanted = [parse_job(word) for word in named_jobs(parsed) + parsed.words]
    if "long" in parsed:
        default_format = LONG
    else:
        default_format = NORMAL if "norm" in parsed else DEFAULT
    fields = by_letters(parsed.get("format") or default_format, COLUMNS)
    agent = AgentClient()
    tree = AccountTree(agent.list_settings())
    weights = _weights(tree)
    if "weights" in parsed:
        text_by_column = {id(COLUMNS[letter]): str(round(weights[letter.upper()])) for letter in "AFPQafpq"}
        text_by_column[id(COLUMNS["i"])] = "Weights"
        texts = [text_by_column.get(id(field.column), "") for field in fields]
        print("".join(field.text(field.column.header) for field in fields))
        print("".join(field.text(text) for field, text in zip(fields, texts, strict=True)))
        return 0
    query: dict[str, QueryValue] = {"ids": ",".join(str(job) for job, _ in wanted), "reruns": 1} if wanted else {}
    jobs = agent.jobs(tasks="live", state="pending,running", **query)
    selectors = by_job(ResolvedIds(jobs).current_runs(*wanted)) if wanted else {}
    pending = (line for job in jobs for line in lines(job) if line.state == "PENDING")
    selected = (line for line in pending if is_selected(line, {}, selectors) and _passes_filters(line, parsed))
    waiting = [narrowed(line, selectors) for line in selected]
    if wanted and not waiting:  # as in Slurm, this is not an error
        print("Unable to find jobs matching user/id(s) specified")
        return 0
    queue = agent.queued_jobs() if waiting else {}
    rows = [_factors(line, queue.get(line.job["id"]), tree, weights) for line in waiting]
    tiers = {job: queued.get("tier", 0) for job, queued in queue.items()}
    rows.sort(key=lambda row: (-tiers.get(row.line.job["id"], 0), -row.value("Y")))
    if "sort" in parsed:
        keys = {letter: partial(Factors.value, letter=letter) for letter in "YAFPQNyafpq"}
        rows = sort_items(rows, parsed.get("sort"), COLUMNS, keys)
    print_lines(table(fields, rows, header="noheader" not in parsed))
    return 0
