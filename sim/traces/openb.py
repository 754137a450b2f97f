"""Alibaba's cluster-trace-gpu-v2023 ("openb"): nodes and pods as CSV.

Nodes: `sn,cpu_milli,memory_mib,gpu,model`. Pods: `cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec`, where
`gpu_spec` lists accepted models, separated by `|`; `creation_time` and `deletion_time` (seconds) are needed only where
pods come and go. The columns about GPUs may be left out; others are not looked at. Owns the format only.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from math import inf, isfinite
from operator import itemgetter
from pathlib import Path
from typing import TypeVar

from sim.replay.nodes import WHOLE_MILLI, Demand, NodeSpec
from sim.replay.tasks import Visit
from sim.tables import Row, open_table, with_any_decimal
from sim.text_files import Findings
from sim.values import doubt_amounts

AMOUNT_MAX = 1 << 50
NODE_COLUMNS = ("sn", "cpu_milli", "memory_mib", "gpu", "model")
POD_COLUMNS = ("cpu_milli", "memory_mib", "num_gpu", "gpu_milli", "gpu_spec")
TIME_COLUMNS = ("creation_time", "deletion_time")
OPTIONAL_COLUMNS = ("gpu", "model", "num_gpu", "gpu_milli", "gpu_spec")
GPUS_MAX = 64

Made = TypeVar("Made")


def read_nodes(path: str | Path, strict: bool = False) -> tuple[list[NodeSpec], Findings]:
    """Read a node list; raises BadTrace for what is none, and with `strict` for the first bad line."""
    said = Findings(path, strict)
    nodes = _read(said, NODE_COLUMNS, lambda: lambda row: _node(row, said))
    doubt_amounts("node", max(each.cpu_milli for each in nodes), max(each.memory_mib for each in nodes), said.assume)
    return nodes, said


def read_pods(path: str | Path, strict: bool = False) -> tuple[list[Demand], Findings]:
    """Read a pod list in its order; raises BadTrace for what is none, and with `strict` for the first bad line."""
    said = Findings(path, strict)
    demands = _read(said, POD_COLUMNS, lambda: _Pods(said).demand)
    doubt_demands(demands, said)
    return demands, said


def read_visits(path: str | Path, strict: bool = False) -> tuple[list[Visit], Findings]:
    """Read a pod list with its times, in order of creation; like `read_pods` otherwise.

    A pod without a deletion time stays.
    """
    said = Findings(path, strict)
    visits = _read(said, (*POD_COLUMNS, *TIME_COLUMNS), lambda: _Pods(said).visit)
    visits.sort(key=itemgetter(0))
    said.hear_last(visits[-1].arrive_s)
    doubt_demands((each.demand for each in visits), said)
    return visits, said


def doubt_demands(demands: Iterable[Demand], said: Findings) -> None:
    """Tell of amounts that look as if they were in another unit."""
    shapes = set(demands)
    doubt_amounts("task", max(each.cpu_milli for each in shapes), max(each.memory_mib for each in shapes), said.assume)


def _read(said: Findings, columns: Sequence[str], maker: Callable[[], Callable[[Row], Made]]) -> list[Made]:
    """Read rows of the named columns, in that order."""

    def read() -> list[Made]:
        make = maker()
        with open_table(said, {name: (name,) for name in columns}, OPTIONAL_COLUMNS) as table:
            # One more, empty, stands at the end of each row for the columns that are not there.
            pick = itemgetter(*table.places.values())
            return table.read(lambda row: make(pick([*row, ""])))

    return with_any_decimal(said, read) or said.refuse("no valid rows found")


def _node(row: Row, said: Findings) -> NodeSpec:
    name, cpu, memory, gpus, model = row
    count = _amount("gpu", gpus, said)
    if count > GPUS_MAX:
        raise ValueError(f"gpu: {count} exceeds the limit of {GPUS_MAX}")
    amounts = _amount("cpu_milli", cpu, said), _amount("memory_mib", memory, said)
    return NodeSpec(name.strip(), *amounts, count, model.strip())


class _Pods:
    """Makes demands; equal rows share one, for a million pods have few shapes."""

    def __init__(self, said: Findings) -> None:
        self._said = said
        self._time_s = said.time_s
        self._assume = said.assume
        self._known: dict[Row, Demand] = {}

    def demand(self, row: Row) -> Demand:
        known = self._known.get(row)
        if known is None:
            known = self._known[row] = self._demand(*row)
        return known

    def visit(self, row: Row) -> Visit:
        demand = self.demand(row[: len(POD_COLUMNS)])
        arrive_s = self._time_s(row[-2])
        leave_s = self._time_s(row[-1]) if row[-1].strip() else inf
        if not (isfinite(arrive_s) and leave_s >= arrive_s):
            raise ValueError(f"deletion_time: {row[-1]} must not be earlier than creation_time {row[-2]}")
        return Visit(arrive_s, leave_s, demand)

    def _demand(self, cpu: str, memory: str, gpus: str, share: str, spec: str) -> Demand:
        count, milli = _amount("num_gpu", gpus, self._said), _amount("gpu_milli", share, self._said)
        if count and not share.strip():
            self._assume("tasks without gpu_milli use whole GPUs")
            milli = WHOLE_MILLI
        if count and not 1 <= milli <= WHOLE_MILLI:
            raise ValueError(f"gpu_milli: {milli} is not between 1 and {WHOLE_MILLI}")
        models = tuple(filter(None, map(str.strip, spec.split("|"))))
        amounts = _amount("cpu_milli", cpu, self._said), _amount("memory_mib", memory, self._said)
        return Demand(*amounts, count, milli if count else 0, models)


def _amount(name: str, text: str, said: Findings) -> int:
    """Return a whole amount; an empty text is none where the column may be left out."""
    if name in OPTIONAL_COLUMNS and not text.strip():
        return 0
    try:
        amount = said.whole(text)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    if not 0 <= amount <= AMOUNT_MAX:
        raise ValueError(f"{name}: {amount} is not between 0 and {AMOUNT_MAX}")
    return amount
