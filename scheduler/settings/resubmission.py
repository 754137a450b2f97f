"""Undo what `JobPolicy.apply` added to a stored job, so that a rerun can pass admission like a new submission."""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.model.job import JobSpec
from scheduler.model.resources import WHOLE_NODE
from scheduler.model.settings import Partition
from scheduler.settings.store import ClusterSettings


def as_submitted(settings: ClusterSettings, spec: JobSpec) -> JobSpec:
    """Return a stored spec without the effects of its partition, its nice value and `--exclusive`.

    A partition that has changed since the submission is assumed to have had its current priority.
    """
    partition = settings.get(Partition, spec.queueing.partition) or Partition()
    constraints = list(spec.constraints)
    for each in partition.constraints:
        if each in constraints:
            constraints.remove(each)
    if spec.queueing.has_default_time:
        spec = replace(spec, time_limit_s=None, queueing=replace(spec.queueing, has_default_time=False))
    return replace(
        spec,
        priority=spec.priority - partition.priority + spec.queueing.nice,
        constraints=tuple(constraints),
        request=replace(spec.request, extra=tuple(each for each in spec.request.extra if each[0] != WHOLE_NODE)),
    )
