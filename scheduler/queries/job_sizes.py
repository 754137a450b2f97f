"""Determine the sizes that a job can get before it is admitted, for the submission rule."""

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from scheduler.components import Components
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition
from scheduler.model.shape import largest_of
from scheduler.model.spec.queueing import Inherited
from scheduler.settings.inherited import without_inherited
from scheduler.settings.job_policy import within_memory_limits
from scheduler.settings.memory_bounds import with_bounded_memory
from scheduler.settings.submit_rule import JobSizes, requested_total


def job_sizes(parts: Components, owner: str, spec: JobSpec, default_partition: str) -> JobSizes:
    gang = spec.gang
    fewest = gang.nodes if gang is not None else 1
    most = gang.shape(spec.request).counts.most_nodes if gang is not None and gang.is_flexible else fewest
    names = [name or default_partition for name in spec.queueing.listed_partitions or ("",)]
    placed = [_in_partition(parts, owner, spec, name) for name in names]

    def largest(nodes: int, requests: Sequence[JobSpec]) -> Resources:
        totals = [requested_total(request, nodes) for request in requests]
        if spec.queueing.exclusive:
            totals += (parts.home.exclusive.largest_total(owner, own, nodes) for own in placed)
        return largest_of(totals)

    on_fewest_nodes = largest(fewest, [spec])
    return JobSizes(on_fewest_nodes, largest_of((on_fewest_nodes, largest(most, placed))), most)


def _in_partition(parts: Components, owner: str, spec: JobSpec, name: str) -> JobSpec:
    """Return the spec with a partition's nodes and memory limits, even if that partition would refuse it."""
    settings = parts.job_policy.settings
    partition = settings.get(Partition, name) or Partition()
    spec = without_inherited(spec, spec.queueing.inherited or Inherited())
    queueing = replace(spec.queueing, partition=name)
    spec = replace(spec, queueing=queueing, constraints=(*spec.constraints, *partition.constraints))
    spec = with_bounded_memory(settings, owner, spec)
    with suppress(InvalidSpec):  # Admission reports this error, unless the rule moves the job.
        spec = within_memory_limits(spec, name, partition)
    return spec


def partition_names(parts: Components) -> tuple[str, ...]:
    return tuple(sorted(name for name, _ in parts.job_policy.settings.of_kind(Partition)))
