"""Remove the spec fields that matter only while the home node places a job."""

from collections.abc import Iterable
from itertools import pairwise

from msgspec.structs import replace

from scheduler.model.job import JobSpec
from scheduler.model.ranges import union_ranges
from scheduler.model.spec.gang import Gang

SENT_RANGES_MAX = 100


def without_home_only_fields(spec: JobSpec) -> JobSpec:
    """Return a spec without a gang's topology rule and components, and without dependencies."""
    gang = spec.gang
    if gang is not None and (gang.within or gang.prefer_within or gang.components):
        spec = replace(spec, gang=Gang(nodes=gang.nodes, tasks_per_node=gang.tasks_per_node))
    if spec.queueing.after:
        spec = replace(spec, queueing=replace(spec.queueing, after=()))
    return spec


def with_short_array(spec: JobSpec, sent: Iterable[int]) -> JobSpec:
    """Return a spec whose list of array indices is short, but equivalent for the `sent` tasks.

    A node uses only the array's bounds and size, and the positions of its own tasks. The other indices are moved
    together, so that the cost of a task does not grow with the length of the list.
    """
    if spec.array is None or len(spec.array.listed) <= SENT_RANGES_MAX:
        return spec
    indices = spec.array.indices()
    ranges = [(indices[-1], indices[-1])]
    for index, following in pairwise(sorted({indices[0], *sent, indices[-1]})):
        count = indices.index(following) - indices.index(index)
        ranges.append((index, index + count - 1))
    return replace(spec, array=replace(spec.array, listed=union_ranges(ranges)))
