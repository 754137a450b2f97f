"""The endpoint for the state and the usage of a node's GPUs."""

from collections.abc import Iterable, Iterator

import msgspec

from node.api.framework.forward import at_node
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.containers.allocations.resources.device_grants import DeviceGrants
from node.host.device_watch import DeviceWatch
from node.host.devices.device_instances import GPU, DeviceInstance, distinct
from node.host.devices.nvidia_driver import Gpu
from scheduler.model.task import AllocationId

_UNMEASURED = Gpu(uuid="", minor=0, model="")


class GpuTaskDocument(msgspec.Struct, frozen=True):
    """A task on a GPU.

    - `job`, `index`: null if the task belongs to another user, unless the caller is an operator.
    - `part_bytes`: the memory that the task may use on a shared GPU, or 0 if it has the whole GPU.
    """

    job: int | None
    index: int | None
    part_bytes: int


class GpuDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A GPU or a MIG slice. A measurement is null if it is unknown.

    - `state`: free, allocated, cordoned or withdrawn. Tasks can still run on a GPU in the last two states.
    - `reason`: why the GPU is withdrawn, or why only some jobs can use it.
    - `utilization`: the fraction of the driver's last sampling period in which a kernel ran.
    - `processes`: the number of processes, including those that Fofoca did not start.
    """

    index: int
    type: str
    uuid: str
    state: str
    reason: str
    utilization: float | None
    used_memory_bytes: int | None
    memory_bytes: int | None
    power_watts: float | None
    processes: int | None
    tasks: list[GpuTaskDocument]


@route("GET /v1/nodes/{name}/gpus", at=at_node)
async def list_gpus(context: RequestContext, *, watch: DeviceWatch, grants: DeviceGrants) -> list[GpuDocument]:
    """List a node's GPUs with their states and their latest measurements."""
    view = watch.driver.view
    measured = {gpu.uuid: gpu for gpu in view.gpus.values()} if view else {}
    return [
        _document(gpu, measured.get(gpu.uuid, _UNMEASURED), list(_tasks(context, grants.holders_of(GPU, gpu))))
        for gpu in sorted(distinct(watch.described.get(GPU, ())), key=lambda gpu: gpu.index)
    ]


def _tasks(context: RequestContext, holders: Iterable[str]) -> Iterator[GpuTaskDocument]:
    for id_ in map(AllocationId.parse, holders):
        if task := context.services.jobs.machine.live_allocation(id_):
            is_visible = context.principal.operator or task.owner == context.principal.name
            job, index = (id_.job, id_.index) if is_visible else (None, None)
            yield GpuTaskDocument(job, index, task.gpu_part_bytes)


def _document(gpu: DeviceInstance, measured: Gpu, tasks: list[GpuTaskDocument]) -> GpuDocument:
    return GpuDocument(
        index=gpu.index,
        type=gpu.type,
        uuid=gpu.uuid,
        state="withdrawn" if gpu.defect else "cordoned" if gpu.cordon else "allocated" if tasks else "free",
        reason=gpu.withdrawal_reason or ("images need a CDI spec" if gpu.needs_host_software else ""),
        utilization=None if measured.utilization_percent is None else measured.utilization_percent / 100,
        used_memory_bytes=measured.used_memory_bytes,
        memory_bytes=gpu.memory_bytes,
        power_watts=None if measured.power_milliwatts is None else measured.power_milliwatts / 1000,
        processes=None if measured.processes is None else len(measured.processes),
        tasks=tasks,
    )
