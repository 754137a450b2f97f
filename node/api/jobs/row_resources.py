"""Read the resources that the rows of a sweep set, as in `--memory {mem}`."""

import re
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from fofoca.errors import InvalidArgument
from fofoca.job_syntax import parse_counts, with_gpus
from fofoca.quantities import parse_cpu, parse_duration, parse_size
from node.api.schema.job_schema import with_base_resources
from scheduler.model.allocated import GPU
from scheduler.model.array_rows import check_rows, columns_in, filled
from scheduler.model.errors import InvalidSpec
from scheduler.model.gpus import GpuNeed
from scheduler.model.job import JobSpec
from scheduler.model.resize import resized
from scheduler.model.row_sizes import joined, naming_row
from scheduler.model.spec.part import require
from scheduler.model.spec.rows import SIZES_MAX, RowSizes


def _parse_gpus(text: str) -> tuple[tuple[str, int], ...]:
    if re.fullmatch(r"([^:\s]+:)?0?", text.strip()):
        return ((GPU, 0),)
    return with_base_resources(parse_counts(with_gpus(text.strip(), ()), "gpus", typed=True))


_PARSERS: Mapping[str, Callable[[str], Any]] = {
    "cpu": parse_cpu,
    "memory": parse_size,
    "gpus": _parse_gpus,
    "gpu_memory": lambda text: parse_size(text) if text.strip() else 0,
    "time": parse_duration,
}


def with_row_sizes(spec: JobSpec) -> JobSpec:
    """Return a submitted spec with the sizes of the rows in its array, if they set any. Raises InvalidSpec."""
    if spec.rows is None or not spec.rows.resources.templates:
        return spec if spec.row_sizes is None else replace(spec, row_sizes=None)
    check_rows(spec)
    _check_options(spec)
    first_rows = _first_rows(spec)
    plain = replace(spec, rows=None, row_sizes=None)
    specs = {}
    for row in set(first_rows.values()):
        with naming_row(spec, row):
            specs[row] = _resized(plain, _amounts(spec, row))
    order = sorted(specs, key=lambda row: (*_magnitude(specs[row]), row))
    numbers = {row: number for number, row in enumerate(order)}
    by_row = bytes(numbers.get(first_rows.get(row, 0), 0) for row in range(1, len(spec.rows.values) + 1))
    return joined(replace(spec, row_sizes=RowSizes(numbers=by_row)), {row: specs[row] for row in order})


def _check_options(spec: JobSpec) -> None:
    assert spec.rows is not None
    queueing = spec.queueing
    for field, is_used in (
        ("gang", spec.gang is not None),
        ("queueing.exclusive", queueing.exclusive),
        ("queueing.deadline_unix_s", queueing.deadline_unix_s and spec.rows.resources.time),
    ):
        require(not is_used, field, "given", "It cannot be combined with resources that each row sets.")
    names = queueing.listed_partitions
    expected = "Rows that set their own resources need a single partition."
    require(len(names) == 1, "queueing.partition", ",".join(names), expected)


def _first_rows(spec: JobSpec) -> dict[int, int]:
    """Map each row of the array to the first row that has the same amounts."""
    rows = spec.rows
    assert rows is not None
    used = [rows.columns.index(column) for column in columns_in(rows.resources.templates.values(), rows.columns)]
    by_cells: dict[tuple[str, ...], int] = {}
    by_amounts: dict[tuple[object, ...], int] = {}
    first_rows = {}
    for row in spec.indices():
        cells = tuple(rows.values[row - 1][position] for position in used)
        if cells not in by_cells:
            with naming_row(spec, row):
                by_cells[cells] = by_amounts.setdefault(tuple(_amounts(spec, row).values()), row)
                expected = f"A sweep can have at most {SIZES_MAX} different sizes. Round the values up."
                require(len(by_amounts) <= SIZES_MAX, "rows.resources", f"{len(by_amounts)} sizes", expected)
        first_rows[row] = by_cells[cells]
    return first_rows


def _amounts(spec: JobSpec, row: int) -> dict[str, Any]:
    assert spec.rows is not None
    templates = spec.rows.resources.templates
    amounts = {}
    for name, text in zip(templates, filled(templates.values(), spec.rows.of_task(row)), strict=True):
        try:
            amounts[name] = _PARSERS[name](text)
        except InvalidArgument as error:
            raise InvalidSpec(f"rows.resources.{name}", text, error.expected) from None
    return amounts


def _resized(spec: JobSpec, amounts: Mapping[str, Any]) -> JobSpec:
    extra = dict(amounts.get("gpus", ()))
    spec = resized(spec, cpu_milli=amounts.get("cpu"), memory_bytes=amounts.get("memory"), extra=extra)
    if "gpu_memory" in amounts:
        spec = replace(spec, gpu=GpuNeed(memory_bytes=amounts["gpu_memory"]))
    return replace(spec, time_limit_s=amounts.get("time", spec.time_limit_s))


def _magnitude(spec: JobSpec) -> tuple[float, ...]:
    request = spec.request
    return request.memory_bytes, request.cpu_milli, request.get(GPU), spec.gpu.memory_bytes, spec.time_limit_s or 0
