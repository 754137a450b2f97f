"""Define and validate the mapping that assigns a meaning to each column of a CSV trace.

The mapping is a TOML file. A column is identified by its name in the header or, with `header = false`, by its
zero-based index. This mapping reads Azure's public VM trace:

    header = false
    arrive = {column = 3, unit = "s"}
    leave = {column = 4, unit = "s"}
    cpu = {column = 9, unit = "cores", values = {">24" = 30}}
    memory = {column = 10, unit = "GiB", values = {">64" = 70}}

There are three kinds of trace:

- Tasks use `arrive`, `leave` or `duration`, `cpu` and `memory`.
- Batch jobs use `submit`, `processors`, either `run` or `start` and `end`, and optionally `wait`, `estimate` and
  `user`. Rows with the same `id`, submission time and start time count once.
- Event traces have one row for each start and each end of a task. A task keeps the request that it had at its start.

This mapping reads Google's event trace:

    id = ["collection_id", "instance_index"]
    event = {column = "type", arrive = ["3"], leave = ["4", "5", "6", "7", "8"]}
    time = {column = "time", unit = "us"}
    cpu = {column = "resource_request.cpus", unit = "cores", scale = 64}
    memory = {column = "resource_request.memory", unit = "GiB", scale = 256}

Other keys:

- `scale` multiplies a column, for example to convert fractions of the largest machine to absolute amounts.
- `values` replaces specific cell values.
- `keep = {column = "priority", values = ["Production"]}` skips all other rows.
- `alike = ["owner", "name"]` groups tasks by these columns. Nodes that learn overcommit ratios expect the tasks of a
  group to behave similarly.
- `delimiter` and `decimal` (the decimal separator) are detected from the file if they are omitted.
"""

from pathlib import Path
from typing import Annotated, Literal

import msgspec

from scheduler.model.resources import MIB
from scheduler.text_encoding import BadText, describe_field_error, parse_toml
from sim.errors import BadTrace
from sim.text_files import read_text

# The first unit in each table is the default.
TIMES = {"s": 1.0, "us": 1e-6, "ms": 1e-3, "min": 60.0, "h": 3600.0, "d": 86_400.0, "date": 0.0}
CPUS = {"cores": 1000.0, "millicores": 1.0, "percent": 10.0}
PERCENT = "percent"
MEMORIES = {"bytes": 1 / MIB, "KiB": 1 / 1024, "MiB": 1.0, "GiB": 1024.0, "TiB": 1048576.0,
            "MB": 1e6 / MIB, "GB": 1e9 / MIB, PERCENT: 10.24}  # fmt: skip
"""Factors that convert to MiB. With `percent`, `scale` is the number of GiB that equals 100%."""
COUNTS = {"": 1.0}
OF_REQUEST = "of-request"
CORE_S = "core-s"
"""Units of usage: a fraction of the task's request, and core-seconds over the task's lifetime."""


class TraceColumn(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The location and interpretation of a column. `form` is a `strptime` date format, such as `%d.%m.%Y %H:%M`."""

    column: str | int
    unit: str = ""
    scale: float = 1.0
    values: dict[str, float | str] = {}
    form: str = ""


class Keep(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A row filter that keeps the rows in which `column` has one of `values`."""

    column: str | int
    values: list[str]


class Events(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The values of an event column that mark the start and the end of a task."""

    column: str | int
    arrive: list[str]
    leave: list[str]


class Mapping(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of a mapping file. The presence of `arrive`, `event` or `submit` determines the kind of trace."""

    header: bool = True
    delimiter: Annotated[str, msgspec.Meta(max_length=1)] = ""
    decimal: Literal["", ".", ","] = ""
    arrive: TraceColumn | None = None
    leave: TraceColumn | None = None
    duration: TraceColumn | None = None
    cpu: TraceColumn | None = None
    memory: TraceColumn | None = None
    gpus: TraceColumn | None = None
    cpu_used: TraceColumn | None = None
    memory_used: TraceColumn | None = None
    alike: list[str | int] = []
    id: list[str | int] = []
    event: Events | None = None
    time: TraceColumn | None = None
    submit: TraceColumn | None = None
    start: TraceColumn | None = None
    end: TraceColumn | None = None
    run: TraceColumn | None = None
    estimate: TraceColumn | None = None
    processors: TraceColumn | None = None
    nodes: TraceColumn | None = None
    user: TraceColumn | None = None
    account: TraceColumn | None = None
    partition: TraceColumn | None = None
    qos: TraceColumn | None = None
    keep: Keep | None = None
    wait: TraceColumn | None = None
    tasks: TraceColumn | None = None
    """A batch job's number of tasks, if `cpu`, `cpu_used` and `memory_used` describe only one of them."""
    eligible: TraceColumn | None = None
    """The time from which a batch job waited only for resources."""
    earlier_runs: TraceColumn | None = None
    """The earlier attempts of a batch job, as `START/END` in Unix seconds with spaces between them."""
    gpu_model: TraceColumn | None = None
    gpu_part: TraceColumn | None = None
    """The fraction of one GPU that a batch job had. Where it is not empty, it replaces `gpus`, and the
    partition decides whether other users share that GPU."""
    gpu_part_memory: TraceColumn | None = None
    gpu_used: TraceColumn | None = None
    gpu_memory_used: TraceColumn | None = None


UNITS: dict[str, dict[str, float]] = {
    **dict.fromkeys(("arrive", "leave", "duration", "time"), TIMES),
    **dict.fromkeys(("submit", "eligible", "wait", "start", "end", "run", "estimate"), TIMES),
    "cpu": CPUS,
    "memory": MEMORIES,
    **dict.fromkeys(("gpus", "gpu_part", "gpu_model"), COUNTS),
    **dict.fromkeys(("gpu_part_memory", "gpu_memory_used"), MEMORIES),
    "gpu_used": {"fraction": 1.0, PERCENT: 0.01},
    "cpu_used": {**CPUS, OF_REQUEST: 1.0, CORE_S: 1000.0},
    "memory_used": {**MEMORIES, OF_REQUEST: 1.0},
    "processors": COUNTS,
    "nodes": COUNTS,
    "tasks": COUNTS,
    **dict.fromkeys(("user", "account", "partition", "qos", "earlier_runs"), COUNTS),
}
REQUIRED_KEYS = {"arrive": ("arrive", "cpu"), "event": ("event", "time", "cpu"), "submit": ("submit", "processors")}


def _check_job_times(mapping: Mapping, path: str | Path) -> None:
    if mapping.submit is not None and mapping.run is None and (mapping.start is None or mapping.end is None):
        raise BadTrace(str(path), "run: set either run, or both start and end, when submit is set")
    if mapping.wait is not None and mapping.start is not None:
        raise BadTrace(str(path), "wait: set either wait or start, because each determines the other")


def read_mapping(path: str | Path) -> Mapping:
    """Read and validate a mapping file. Raises BadTrace with the name of the invalid field."""
    try:
        mapping = msgspec.convert(parse_toml(read_text(path)), Mapping)
    except BadText as error:
        raise BadTrace(str(path), str(error)) from None
    except msgspec.ValidationError as error:
        raise BadTrace(str(path), ": ".join(describe_field_error(error))) from None
    kinds = [kind for kind in REQUIRED_KEYS if getattr(mapping, kind) is not None]
    if len(kinds) != 1:
        raise BadTrace(str(path), "set exactly one of arrive (tasks), event (task events) or submit (batch jobs)")
    for name in REQUIRED_KEYS[kinds[0]]:
        if getattr(mapping, name) is None:
            raise BadTrace(str(path), f"{name}: this key is required when {kinds[0]} is set")
    _check_job_times(mapping, path)
    if mapping.event is not None and not mapping.id:
        raise BadTrace(str(path), "id: this key is required to match the events of a task")
    for name, units in UNITS.items():
        column: TraceColumn | None = getattr(mapping, name)
        if column is not None and (column.unit or next(iter(units))) not in units:
            raise BadTrace(str(path), f"{name}: unit {column.unit!r} is not valid. Use one of {', '.join(units)}")
        if column is not None and units is MEMORIES and column.unit == PERCENT and column.scale == 1:
            raise BadTrace(str(path), f"{name}: the unit percent requires scale, the number of GiB that equals 100%")
        if column is not None and column.form and units is not TIMES:
            raise BadTrace(str(path), f"{name}: form applies only to date columns")
    return mapping
