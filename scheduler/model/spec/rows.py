"""The table of an array that has one task for each row. `scheduler/model/array_rows.py` applies it to the tasks."""

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import asdict

from scheduler.model.gpus import NO_NEED, GpuNeed
from scheduler.model.resources import Resources
from scheduler.model.spec.part import Part

SIZES_MAX = 250
"""The limit on the different sizes in a sweep. Each is admitted like a job, and its number must fit into a byte."""


class RowResources(Part, frozen=True):
    """The resources that each row sets, as option values with placeholders, such as `{mem}G`."""

    cpu: str = ""
    memory: str = ""
    gpus: str = ""
    time: str = ""
    gpu_memory: str = ""

    @property
    def templates(self) -> dict[str, str]:
        return {name: text for name, text in asdict(self).items() if text}


class Rows(Part, frozen=True):
    """Named columns of text. Task N has `values[N - 1]`, so a rerun of some indices keeps their rows."""

    columns: tuple[str, ...] = ()
    values: tuple[tuple[str, ...], ...] = ()
    resources: RowResources = RowResources()

    def of_task(self, index: int) -> dict[str, str]:
        return dict(zip(self.columns, self.values[index - 1], strict=True))


class RowSize(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The resources of some rows, of which `row` is the first. An unset time limit is the job's."""

    row: int
    request: Resources
    limit: Resources
    time_limit_s: float | UnsetType | None = UNSET
    gpu: GpuNeed = NO_NEED


class RowSizes(Struct, frozen=True, gc=False, omit_defaults=True):
    """The sizes in a sweep, smallest first. Task N has `sizes[numbers[N - 1]]`."""

    sizes: tuple[RowSize, ...] = ()
    numbers: bytes = b""

    def of_task(self, index: int) -> RowSize:
        return self.sizes[self.numbers[index - 1]]
