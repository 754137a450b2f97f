"""When which node is down: by a rate, or by a list.

By a rate: each node fails after an exponential time and is repaired after an exponential time, drawn from its own
stream, so that one node more does not change the others' failures. A list is CSV: `node,down_s,up_s`.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from itertools import accumulate
from math import inf
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

from sim.errors import BadValue
from sim.tables import open_table, read_with_format_detection
from sim.text_files import Findings

OUTAGES_MAX = 1_000_000
COLUMNS = ("node", "down_s", "up_s")
_UNITS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}


class Outage(NamedTuple):
    """A node, by its number in the list of nodes, is down from one moment to another."""

    node: int
    down_s: float
    up_s: float


def by_rate(
    nodes: int, until_s: float, mean_up_s: float, mean_down_s: float, seed: int, from_s: float = 0.0
) -> list[Outage]:
    """Return all outages that begin before `until_s`, in order; raises BadValue."""
    if mean_up_s <= 0 or mean_down_s <= 0:
        raise BadValue("failures", f"{mean_up_s:g},{mean_down_s:g}", "Both mean times must be greater than 0.")
    if nodes * (until_s - from_s) / (mean_up_s + mean_down_s) > OUTAGES_MAX:
        raise BadValue(
            "failures", f"{mean_up_s:g} s", f"Use a longer interval, so that there are at most {OUTAGES_MAX} failures."
        )
    outages = []
    for node in range(nodes):
        rng = random.Random(f"outages {seed} {node}")
        now_s = from_s + rng.expovariate(1 / mean_up_s)
        while now_s < until_s:
            up_s = now_s + rng.expovariate(1 / mean_down_s)
            outages.append(Outage(node, now_s, up_s))
            now_s = up_s + rng.expovariate(1 / mean_up_s)
    return sorted(outages, key=lambda outage: (outage.down_s, outage.node))


def to_processor_outages(outages: Iterable[Outage], processors: Sequence[int]) -> list[Outage]:
    """Return the outages of nodes with so many processors each as those of the processors, numbered through."""
    firsts = [0, *accumulate(processors)]
    return [
        outage._replace(node=processor)
        for outage in outages
        for processor in range(firsts[outage.node], firsts[outage.node + 1])
    ]


def parse_rate(text: str) -> tuple[float, float]:
    """Read `every=30d,repair=2h` as (mean time up, mean time down) in seconds; raises BadValue."""
    seconds = {"every": 0.0, "repair": 3600.0}
    for pair in text.split(","):
        name, _, value = pair.strip().partition("=")
        unit = _UNITS.get(value[-1:], 0.0)
        try:
            seconds[name] = float(value[:-1] if unit else value) * (unit or 1.0)
        except ValueError:
            raise BadValue("failures", repr(text), "Use every=TIME,repair=TIME, such as every=30d,repair=2h.") from None
    if len(seconds) != 2 or min(seconds.values()) <= 0:
        raise BadValue("failures", repr(text), "Use every=TIME,repair=TIME, such as every=30d,repair=2h.")
    return seconds["every"], seconds["repair"]


def read_outages(path: str | Path, names: Sequence[str], said: Findings | None = None) -> list[Outage]:
    """Read a list for nodes of these names; raises BadTrace at the first line that makes no sense.

    `said` gets what was assumed of the file.
    """
    node_indexes = {name: number for number, name in enumerate(names)}
    findings = said or Findings(path, strict=True)

    def read() -> list[Outage]:
        with open_table(findings, {name: (name,) for name in COLUMNS}) as table:
            pick = itemgetter(*table.columns.values())
            return table.read(lambda row: _parse_outage(pick(row), node_indexes, findings), OUTAGES_MAX)

    return sorted(read_with_format_detection(findings, read), key=lambda outage: (outage.down_s, outage.node))


def _parse_outage(row: tuple[str, str, str], node_indexes: dict[str, int], findings: Findings) -> Outage:
    node, down, up = row
    if node.strip() not in node_indexes:
        raise ValueError(f"the cluster has no node {node.strip()!r}")
    down_s = findings.time_s(down)
    up_s = findings.time_s(up) if up.strip() else inf
    if not up_s > down_s:
        raise ValueError(f"up_s ({up_s:g} s) must be later than down_s ({down_s:g} s)")
    return Outage(node_indexes[node.strip()], down_s, up_s)
