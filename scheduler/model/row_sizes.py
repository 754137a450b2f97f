"""Treat a sweep whose rows set their own resources as one ordinary job for each size.

Every rule for a job is applied to each of `row_specs`, and `joined` puts the results together again. The job's own
request is that of its smallest row.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from msgspec import UNSET
from msgspec.structs import replace

from scheduler.model.array_rows import columns_in
from scheduler.model.errors import InvalidSpec, OperationNotAllowed
from scheduler.model.gpus import ANY_USER, GpuNeed, part_of, with_gpu_need
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningText, with_prefix
from scheduler.model.resources import Resources
from scheduler.model.spec.rows import RowSize


def with_row_size(spec: JobSpec, size: RowSize) -> JobSpec:
    """Return the spec of a job without a table whose tasks all have this size."""
    limit_s = spec.time_limit_s if size.time_limit_s is UNSET else size.time_limit_s
    spec = replace(spec, rows=None, row_sizes=None)
    return replace(spec, request=size.request, limit=size.limit, time_limit_s=limit_s, gpu=size.gpu)


def gpu_need_of(spec: JobSpec, request: Resources) -> GpuNeed:
    """Return the GPU memory of the rows from which an attempt's request derives."""
    if spec.row_sizes is None:
        return spec.gpu
    part = part_of(request)
    needs = dict.fromkeys(size.gpu for size in spec.row_sizes.sizes)
    group = part.group if part else ANY_USER
    return next((need for need in needs if with_gpu_need(request, need, group) == request), spec.gpu)


def row_specs(spec: JobSpec) -> dict[int, JobSpec]:
    """Return the spec of each size of a sweep, by the number of its first row."""
    assert spec.row_sizes is not None
    return {size.row: with_row_size(spec, size) for size in spec.row_sizes.sizes}


def joined(spec: JobSpec, changed: dict[int, JobSpec]) -> JobSpec:
    """Return a sweep with changed `row_specs`. Raises InvalidSpec if they no longer share one place in the queue."""
    assert spec.row_sizes is not None
    smallest = next(iter(changed.values()))
    sizes = []
    for row, own in changed.items():
        for field in ("partition", "partitions", "account", "qos"):
            value = getattr(own.queueing, field)
            if value != getattr(smallest.queueing, field):
                expected = f"Only some rows, such as {describe_row(spec, row)}, would get it. Submit them separately."
                raise InvalidSpec(f"queueing.{field}", value, expected)
        limit_s = UNSET if own.time_limit_s == smallest.time_limit_s else own.time_limit_s
        sizes.append(RowSize(row=row, request=own.request, limit=own.limit, time_limit_s=limit_s, gpu=own.gpu))
    return replace(smallest, rows=spec.rows, row_sizes=replace(spec.row_sizes, sizes=tuple(sizes)))


def for_each_size[Result](spec: JobSpec, rule: Callable[[JobSpec], Result]) -> dict[int, Result]:
    """Apply a rule to each of `row_specs`."""
    results = {}
    for row, own in row_specs(spec).items():
        with naming_row(spec, row):
            results[row] = rule(own)
    return results


@contextmanager
def naming_row(spec: JobSpec, row: int, *errors: type[Exception]) -> Iterator[None]:
    """Add a row and its resource columns to the message of a refusal. `errors` are further kinds of refusal."""
    refusals: tuple[type[Exception], ...] = (OperationNotAllowed, *errors)
    try:
        yield
    except InvalidSpec as error:
        expected = f"{error.expected} This concerns {describe_row(spec, row)}."
        raise InvalidSpec(error.field, error.value, expected, code=error.error_code) from None
    except refusals as error:
        error.args = (f"{str(error).removesuffix('.')}. This concerns {describe_row(spec, row)}.",)
        raise


def joined_warnings(spec: JobSpec, by_row: Mapping[int, Sequence[WarningText]]) -> list[WarningText]:
    """Return the warnings of all sizes. Those that do not apply to every size name a row."""
    first, *others = by_row.values()
    shared = [warning for warning in first if all(warning in warnings for warnings in others)]
    own = ((row, warning) for row, warnings in by_row.items() for warning in warnings if warning not in shared)
    return [*shared, *(with_prefix(f"{describe_row(spec, row)}: ", warning) for row, warning in own)]


def describe_row(spec: JobSpec, row: int) -> str:
    return f"row {row} ({describe_columns(spec, row)})"


def describe_columns(spec: JobSpec, row: int) -> str:
    """Return the values with which a row sets its resources, such as `mem=8G`."""
    assert spec.rows is not None
    values = spec.rows.of_task(row)
    columns = columns_in(spec.rows.resources.templates.values(), spec.rows.columns)
    return ", ".join(f"{column}={values[column][:40]}" for column in columns)
