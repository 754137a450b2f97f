"""Combine a job's spec with what this node grants to it. Single containers and ranges share this step."""

from dataclasses import replace

from node.containers.allocations.container_spec import (
    container_spec,
)
from node.containers.allocations.host_ids import user_base, volume_owner
from node.containers.allocations.services import RunnerServices
from node.containers.allocations.task_logs.reported_result import with_result_variable
from node.containers.runtime.spec import ContainerSpec, without_unsupported
from node.images.stack import ImageStack
from scheduler.model.job import JobKind
from scheduler.model.task import Allocation


async def allocation_spec(services: RunnerServices, allocation: Allocation, image: ImageStack | None) -> ContainerSpec:
    """Return an allocation's container spec, without devices and network."""
    services.check_owner(allocation.owner)
    spec = container_spec(
        allocation,
        services.settings,
        node=services.node,
        offered=services.offered,
        image=image,
        user_base=await user_base(services, allocation),
        cluster=services.cluster,
    )
    if allocation.spec.has_write_lease:
        spec = replace(spec, write_lease=services.runtime.write_leases.path(allocation.home))
    if allocation.spec.kind is JobKind.BATCH:
        batch = services.output.batch
        spec = replace(spec, output_lock=batch.lock_path(allocation.owner), output_quota_bytes=batch.quota_bytes)
        if "result_file" in services.runtime.features:
            spec = with_result_variable(spec)
    if owner_ids := await volume_owner(services, allocation):
        spec = replace(spec, volume_owner=owner_ids, volume_user=spec.user)
    spec = await services.host.add(spec, allocation)
    spec = services.limiter.announce_cores(spec, allocation.spec)
    spec = await services.grants.add(spec, allocation, services.runtime.name, services.runtime.features)
    spec = services.work.add(spec, allocation.spec.files)
    spec = services.credentials.add(spec, allocation)
    spec = await services.limiter.add(spec, allocation.spec.limits)
    if allocation.spec.is_batch_script:
        spec = services.devices.without_selectors(spec)
    spec = without_unsupported(spec, services.runtime.features)
    return await services.host.isolate(spec, allocation)
