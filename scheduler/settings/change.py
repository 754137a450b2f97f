"""Describe a request by its effect on work: the spec and the number of instances, before and after."""

import enum
from collections.abc import Callable

import msgspec

from scheduler.model.job import JobSpec
from scheduler.model.service import Service


class Source(enum.Enum):
    """The origin of a change's new spec."""

    DEFINITION = enum.auto()
    """The caller submits or deploys it, so all of it is the caller's choice."""
    EDIT = enum.auto()
    """The caller updates an active job or rolls a service back, and chooses only the differences."""
    STORED = enum.auto()
    """It is stored and stays as it is, so admission can refuse it but not lower its values."""


class Change(msgspec.Struct, frozen=True):
    """The effect of a request on one job, service, schedule or site."""

    new: JobSpec
    old: JobSpec | None = None
    """The spec that was admitted earlier, or None for new work."""
    source: Source = Source.DEFINITION
    grows: bool = True
    """Whether more instances will run than before."""
    is_running_job: bool = False
    is_partial: bool = False
    """Whether a definition has the old values of the fields that the caller has omitted."""

    def affects(self, fields: Callable[[JobSpec], object]) -> bool:
        """Return whether the caller chooses these fields of the spec, or gets more instances that have them."""
        if self.old is None or self.grows or self.source is Source.DEFINITION:
            return True
        return fields(self.new) != fields(self.old)


def repetition(spec: JobSpec, *, grows: bool) -> Change:
    """Return the change that runs a stored spec again."""
    return Change(spec, spec, Source.STORED, grows)


def job_update(old: JobSpec, new: JobSpec, *, is_running: bool) -> Change:
    """Return the change that updates an active job."""
    grows = _gang_size(new) > _gang_size(old)
    return Change(new, old, Source.EDIT, grows, is_running)


def _gang_size(spec: JobSpec) -> int:
    return max(spec.gang.size, spec.gang.tasks) if spec.gang is not None else 1


def service_change(service: Service | None, new: JobSpec, replicas: int, source: Source) -> Change:
    """Return the change after which a service runs `replicas` instances of `new`."""
    if service is None:
        return Change(new, source=source)
    old = service.spec_of(service.version)
    if old is None:  # The first version has failed, so no instance runs.
        return Change(new, service.versions[-1].spec, source, grows=replicas > 0)
    becomes_global = new.deploy.is_global and not old.deploy.is_global
    grows = replicas > service.replicas or (becomes_global and replicas > 0)
    return Change(new, old, source, grows)
