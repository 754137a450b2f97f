"""Read the CSV node and pod lists of Alibaba's cluster-trace-gpu-v2023 ("openb").

Nodes have the columns `sn,cpu_milli,memory_mib,gpu,model`. Pods have the columns
`cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec`, where `gpu_spec` is a `|`-separated list of acceptable GPU models.
`creation_time` and `deletion_time`, in seconds, are required only to replay arrivals and departures. The GPU columns
are optional, and other columns are ignored.
"""

from collections.abc import Callable, Iterable, Sequence
from math import inf, isfinite
from operator import itemgetter
from pathlib import Path

from sim.replay.nodes import WHOLE_MILLI, Demand, NodeSpec
from sim.replay.tasks import Visit
from sim.table_syntax import Row
from sim.tables import open_table, read_with_format_detection
from sim.text_files import Findings
from sim.values import warn_about_units

AMOUNT_MAX = 1 << 50
NODE_COLUMNS = ("sn", "cpu_milli", "memory_mib", "gpu", "model")
POD_COLUMNS = ("cpu_milli", "memory_mib", "num_gpu", "gpu_milli", "gpu_spec")
TIME_COLUMNS = ("creation_time", "deletion_time")
OPTIONAL_COLUMNS = ("gpu", "model", "num_gpu", "gpu_milli", "gpu_spec")
GPUS_MAX = 64


def read_nodes(path: str | Path, strict: bool = False) -> tuple[list[NodeSpec], Findings]:
    """Read a node list.

    Raises BadTrace if the file is not a node list or, with `strict`, at the first bad line.
    """
    findings = Findings(path, strict)
    nodes = _read(findings, NODE_COLUMNS, lambda: lambda row: _node(row, findings))
    warn_about_units(
        "node", max(node.cpu_milli for node in nodes), max(node.memory_mib for node in nodes), findings.assume
    )
    return nodes, findings


def read_pods(path: str | Path, strict: bool = False) -> tuple[list[Demand], Findings]:
    """Read a pod list in file order.

    Raises BadTrace if the file is not a pod list or, with `strict`, at the first bad line.
    """
    findings = Findings(path, strict)
    demands = _read(findings, POD_COLUMNS, lambda: _PodParser(findings).demand)
    warn_about_demand_units(demands, findings)
    return demands, findings


def read_visits(path: str | Path, strict: bool = False) -> tuple[list[Visit], Findings]:
    """Read a pod list with arrival and departure times, sorted by creation time.

    A pod without a deletion time never leaves. Raises BadTrace as `read_pods` does.
    """
    findings = Findings(path, strict)
    visits = _read(findings, (*POD_COLUMNS, *TIME_COLUMNS), lambda: _PodParser(findings).visit)
    visits.sort(key=itemgetter(0))
    findings.hear_last(visits[-1].arrive_s)
    warn_about_demand_units((visit.demand for visit in visits), findings)
    return visits, findings


def warn_about_demand_units(demands: Iterable[Demand], findings: Findings) -> None:
    """Warn about demands that appear to be in the wrong unit."""
    shapes = set(demands)
    warn_about_units(
        "task", max(demand.cpu_milli for demand in shapes), max(demand.memory_mib for demand in shapes), findings.assume
    )


def _read[Parsed](
    findings: Findings, columns: Sequence[str], make_parser: Callable[[], Callable[[Row], Parsed]]
) -> list[Parsed]:
    """Parse each row of the file, passing the values of `columns` in that order."""

    def read() -> list[Parsed]:
        parse = make_parser()
        with open_table(findings, {name: (name,) for name in columns}, OPTIONAL_COLUMNS) as table:
            # Missing columns have index -1, which selects the empty cell that is appended to each row.
            pick = itemgetter(*table.columns.values())
            return table.read(lambda row: parse(pick([*row, ""])))

    rows = read_with_format_detection(findings, read)
    if not rows:
        findings.refuse("no valid rows found")
    return rows


def _node(row: Row, findings: Findings) -> NodeSpec:
    name, cpu, memory, gpus, model = row
    count = _amount("gpu", gpus, findings)
    if count > GPUS_MAX:
        raise ValueError(f"gpu: {count} exceeds the limit of {GPUS_MAX}")
    amounts = _amount("cpu_milli", cpu, findings), _amount("memory_mib", memory, findings)
    return NodeSpec(name.strip(), *amounts, count, model.strip())


class _PodParser:
    """Parses pod rows. Identical rows share one `Demand`, because even a million pods have few distinct requests."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._time_s = findings.time_s
        self._assume = findings.assume
        self._cache: dict[Row, Demand] = {}

    def demand(self, row: Row) -> Demand:
        cached = self._cache.get(row)
        if cached is None:
            cached = self._cache[row] = self._demand(*row)
        return cached

    def visit(self, row: Row) -> Visit:
        demand = self.demand(row[: len(POD_COLUMNS)])
        created, deleted = row[-2:]
        arrive_s = self._time_s(created)
        leave_s = self._time_s(deleted) if deleted.strip() else inf
        if not (isfinite(arrive_s) and leave_s >= arrive_s):
            raise ValueError(f"deletion_time: {deleted} must not be earlier than creation_time {created}")
        return Visit(arrive_s, leave_s, demand)

    def _demand(self, cpu: str, memory: str, gpus: str, share: str, spec: str) -> Demand:
        count = _amount("num_gpu", gpus, self._findings)
        milli = _amount("gpu_milli", share, self._findings)
        if count and not share.strip():
            self._assume("tasks without gpu_milli use whole GPUs")
            milli = WHOLE_MILLI
        if count and not 1 <= milli <= WHOLE_MILLI:
            raise ValueError(f"gpu_milli: {milli} is not between 1 and {WHOLE_MILLI}")
        models = tuple(filter(None, map(str.strip, spec.split("|"))))
        amounts = _amount("cpu_milli", cpu, self._findings), _amount("memory_mib", memory, self._findings)
        gpu_milli = milli if count else 0
        return Demand(*amounts, count, gpu_milli, models)


def _amount(name: str, text: str, findings: Findings) -> int:
    """Parse an integer amount. An empty value in an optional column is 0."""
    if name in OPTIONAL_COLUMNS and not text.strip():
        return 0
    try:
        amount = findings.whole(text)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    if not 0 <= amount <= AMOUNT_MAX:
        raise ValueError(f"{name}: {amount} is not between 0 and {AMOUNT_MAX}")
    return amount
