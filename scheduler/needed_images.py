"""Determine which imported images must survive the loss of a host, and where their second copies go."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from scheduler.components import Components
from scheduler.model.job import JobSpec
from scheduler.sites.rendezvous import rendezvous_choice


def images_of(spec: JobSpec) -> list[str]:
    """Return the digests that a job needs from the image store, except those that a registry provides."""
    return [each for each in spec.image_digest.split(";") if each and "@" not in each]


def needed_images(parts: Components) -> set[str]:
    """Return the images of this node's unfinished jobs, and of the services and schedules that it controls."""
    one_spec_per_stack = {spec.image_digest: spec for spec in _specs(parts)}
    return {digest for spec in one_spec_per_stack.values() for digest in images_of(spec)}


def _specs(parts: Components) -> Iterator[JobSpec]:
    yield from (job.spec for job in parts.home.jobs.values() if not job.finished)
    yield from (each.spec for each in parts.schedules.definitions.all() if each.keeper == parts.node)
    for service in parts.services.definitions.all():
        if service.keeper == parts.node and (spec := service.spec_of(service.version)) is not None:
            yield spec


def copy_target(digest: str, holders: Collection[str], hosts: Collection[str], attempt: int) -> str:
    """Return the host that should fetch a second copy, or "" if none is needed or possible.

    All nodes choose the same host on their first attempt, so that they do not create several copies. Later attempts
    try the other hosts in turn, because a host may have no space.
    """
    candidates = sorted(set(hosts) - set(holders))
    if len(holders) != 1 or not candidates:
        return ""
    return candidates[(candidates.index(rendezvous_choice(digest, candidates)) + attempt) % len(candidates)]
