"""Generate node outages from a failure rate, or read them from a file.

With a failure rate, each node's time to failure and time to repair are exponentially distributed. Each node has its own
random stream, so adding a node does not change the failures of other nodes. An outage file is CSV with the columns
`node,down_s,up_s`.
"""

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
    """An interval during which a node is down. `node` is an index into the list of nodes."""

    node: int
    down_s: float
    up_s: float


class OutageChange(NamedTuple):
    """A change of `delta` in the number of active outages of a node."""

    time_s: float
    delta: int
    node_index: int


def outage_changes(outages: Iterable[Outage]) -> list[OutageChange]:
    """Return the starts and ends of the outages, sorted so that the earliest is last."""
    changes = [OutageChange(outage.down_s, 1, outage.node) for outage in outages]
    changes += [OutageChange(outage.up_s, -1, outage.node) for outage in outages if outage.up_s < inf]
    return sorted(changes, reverse=True)


def downtime_s(outages: Iterable[Outage], from_s: float, until_s: float) -> dict[int, float]:
    """Return how long each node is down within a period. Overlapping outages count once."""
    total_s: dict[int, float] = {}
    counted_until_s: dict[int, float] = {}
    for node, down_s, up_s in sorted(outages):
        begin_s = max(down_s, counted_until_s.get(node, from_s))
        counted_until_s[node] = max(begin_s, up_s)
        total_s[node] = total_s.get(node, 0.0) + max(0.0, min(up_s, until_s) - begin_s)
    return total_s


def by_rate(
    nodes: int, until_s: float, mean_up_s: float, mean_down_s: float, seed: int, from_s: float = 0.0
) -> list[Outage]:
    """Generate all outages that start before `until_s`, in chronological order.

    Raises BadValue if a mean time is not positive or there would be too many outages.
    """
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
    """Convert node outages to outages of consecutively numbered processors, given each node's processor count."""
    firsts = [0, *accumulate(processors)]
    return [
        outage._replace(node=processor)
        for outage in outages
        for processor in range(firsts[outage.node], firsts[outage.node + 1])
    ]


def parse_rate(text: str) -> tuple[float, float]:
    """Parse `every=30d,repair=2h` into (mean uptime, mean downtime) in seconds. Raises BadValue for invalid text."""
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
    """Read an outage file for the nodes in `names`.

    Assumptions about the file are recorded in `said`, if it is given. Raises BadTrace at the first invalid line.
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
