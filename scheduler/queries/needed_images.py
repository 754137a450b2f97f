"""Determine which imported images must survive the loss of a host."""

from scheduler.components import Components
from scheduler.model.job import JobSpec
from scheduler.queries.dependencies import workloads


def images_of(spec: JobSpec) -> list[str]:
    """Return the digests that a job needs from the image store, except those that a registry provides."""
    return [digest for digest in spec.image_digest.split(";") if digest and "@" not in digest]


def needed_images(parts: Components) -> set[str]:
    """Return the images of the workloads that this node controls, including the versions that a rollback needs."""
    one_spec_per_stack: dict[str, JobSpec] = {}
    for workload in workloads(parts, is_relevant=lambda spec: spec.image_digest not in one_spec_per_stack):
        if workload.is_controlled_here:
            one_spec_per_stack[workload.spec.image_digest] = workload.spec
    return {digest for spec in one_spec_per_stack.values() for digest in images_of(spec)}
