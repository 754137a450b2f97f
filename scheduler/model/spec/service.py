"""The part of a job spec that marks the job as an instance of a service.

The service's controller adds this part to the specs that it submits. Users cannot set it.
"""

import msgspec

from scheduler.model.spec.networking import Publish


class ServiceMember(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """Identifies the service and version that a job is an instance of."""

    name: str
    version: int
    born: int
    """The service's creation time, which distinguishes it from an earlier service with the same name."""
    publish: tuple[Publish, ...] = ()
    """The service's published ports. Each `host_port` is opened on every node."""
    port_check: bool = False
    """Whether the spec's health check is an implicit port check, which the image's own check overrides."""
    memory_peak_bytes: int = 0
    """The service's `memory_peak_bytes` when the instance was created."""
