"""Apply a partition's memory limits to the amounts of a flexible or heterogeneous gang's nodes."""

from msgspec.structs import replace

from scheduler.model.formatting import format_size
from scheduler.model.job import JobSpec
from scheduler.model.settings import Partition
from scheduler.model.spec.gang import GangAmount, GangComponent
from scheduler.model.spec.part import require
from scheduler.model.spec.sizing import MemoryUnit, Sizing


def with_bounded_shares(spec: JobSpec, name: str, partition: Partition) -> JobSpec:
    """Return the spec with enough cores for each task's memory, and few enough tasks per node. Raises InvalidSpec."""
    gang = spec.gang
    if gang is not None and gang.components:
        components = tuple(_bounded_component(spec, component, name, partition) for component in gang.components)
        return replace(spec, gang=replace(gang, components=components))
    if gang is None or not gang.is_flexible:
        return spec
    per_cpu_bytes = partition.memory_per_cpu_bytes_max
    if per_cpu_bytes and gang.per_task is not None:
        gang = replace(
            gang, per_task=_with_cores(gang.per_task, per_cpu_bytes), per_gpu=_with_cores(gang.per_gpu, per_cpu_bytes)
        )
    if maximum := partition.memory_per_node_bytes_max:
        shape = gang.shape(spec.request)
        tasks_max = shape.tasks_per_node_max
        if shape.per_task.memory_bytes:
            tasks_max = min(tasks_max, maximum // shape.per_task.memory_bytes)
        tasks_min = shape.tasks_per_node_max
        if gang.tasks:
            tasks_min = max(gang.tasks_per_node, -(-gang.tasks // shape.counts.most_nodes))
        gpus_max = max(0, gang.gpus - gang.nodes + 1)
        need_bytes = max(shape.per_task.memory_bytes * tasks_min, shape.per_gpu.memory_bytes * gpus_max)
        require(
            need_bytes <= maximum,
            "memory_bytes",
            need_bytes,
            f"Partition {name} allows at most {format_size(maximum)} per node.",
        )
        if tasks_max < shape.tasks_per_node_max:
            gang = replace(gang, tasks_per_node_max=tasks_max)
    return replace(spec, gang=gang)


def _bounded_component(spec: JobSpec, component: GangComponent, name: str, partition: Partition) -> GangComponent:
    sizing = spec.sizing or Sizing()
    if sizing.memory_per is MemoryUnit.ALL and sizing.memory_bytes_max and not component.has_own_memory:
        component = replace(component, memory_bytes=min(component.memory_bytes, sizing.memory_bytes_max))
    if maximum := partition.memory_per_node_bytes_max:
        expected = f"Partition {name} allows at most {format_size(maximum)} per node."
        require(component.memory_bytes <= maximum, "memory_bytes", component.memory_bytes, expected)
    per_cpu_bytes = partition.memory_per_cpu_bytes_max
    return _with_cores(component, per_cpu_bytes) if per_cpu_bytes else component


def _with_cores[Amount: (GangAmount, GangComponent)](amount: Amount, per_cpu_bytes: int) -> Amount:
    cores = -(-amount.memory_bytes // per_cpu_bytes)
    return replace(amount, cpu_milli=max(amount.cpu_milli, 1000 * cores))
