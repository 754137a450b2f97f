"""Undo what `JobPolicy.apply` added to a stored job, so that a rerun can pass admission like a new submission."""

from msgspec.structs import replace

from scheduler.model.gpus import without_internal
from scheduler.model.job import JobSpec
from scheduler.model.resources import WHOLE_NODE
from scheduler.settings.imposed_constraints import without_reserved_nodes
from scheduler.settings.inherited import inherited_from, without_inherited
from scheduler.settings.store import ClusterSettings


def as_submitted(settings: ClusterSettings, spec: JobSpec) -> JobSpec:
    """Return a stored spec without the effects of its partition, reservation, nice value and `--exclusive`."""
    spec = without_reserved_nodes(spec)
    spec = without_inherited(spec, inherited_from(settings, spec, spec.queueing.partition))
    if spec.queueing.has_default_time:
        spec = replace(spec, time_limit_s=None, queueing=replace(spec.queueing, has_default_time=False))
    return replace(
        spec,
        priority=spec.priority + spec.queueing.nice,
        request=replace(
            spec.request,
            extra=tuple(resource for resource in without_internal(spec.request).extra if resource[0] != WHOLE_NODE),
        ),
    )
