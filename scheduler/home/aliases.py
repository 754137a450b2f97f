"""Resolve the IDs that select a job although they are not its own.

An array element has its own ID. So does a component of a script, whose ID selects its first task. A rerun that
continues a script also has the IDs of the first job and of its elements, even after that job has left the ledger.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence

import msgspec

from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.job_id import element_id, element_position
from scheduler.model.spec.script_component import first_members


class JobAlias(msgspec.Struct, frozen=True, gc=False):
    """An `id` that selects a whole job, or only its `task`. `is_inherited` is true for an ID of a rerun's first job."""

    id: int
    task: int | None
    is_inherited: bool


def find_aliases(job_id: int, spec: JobSpec, ids: Sequence[int]) -> tuple[JobAlias, ...]:
    """Return the aliases of a job among the ascending `ids`."""
    aliases = [JobAlias(id_, index, is_inherited=False) for id_, index in _elements(job_id, spec.array, ids)]
    aliases += [JobAlias(id_, index, is_inherited=False) for id_, index in component_ids(spec).items() if id_ in ids]
    origin = spec.origin
    if origin is not None and origin.job:
        has_origin_id = bisect_left(ids, origin.job) < bisect_right(ids, origin.job)
        if has_origin_id:
            aliases.append(JobAlias(origin.job, task=None, is_inherited=True))
        for id_, index in _elements(origin.job, origin.array, ids):
            if index in spec.indices():
                aliases.append(JobAlias(id_, index, is_inherited=True))
    return tuple(aliases)


def component_ids(spec: JobSpec) -> dict[int, int]:
    """Return the task index that the ID of each of a job's later components selects."""
    return first_members(spec.script.components) if spec.script is not None else {}


def _elements(array_id: int, array: ArrayRange | None, ids: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield each of the ascending `ids` that belongs to an element of an array, with the element's index."""
    if array is None or not array.elements_have_ids or len(array) == 1:
        return
    count = len(array)
    highest_id = element_id(array_id, count - 2, count)  # The last element has the array's own ID.
    for id_ in ids[bisect_right(ids, array_id) : bisect_right(ids, highest_id)]:
        position = element_position(array_id, id_, count)
        if position is not None:
            yield id_, array.indices()[position]
