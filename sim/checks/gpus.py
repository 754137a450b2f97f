"""Judge the GPUs of the containers on one node, without the scheduler's own bookkeeping."""

from collections.abc import Collection, Iterator, Sequence

from scheduler.model.gpus import GPU, Gpu
from scheduler.model.resources import MIB
from scheduler.model.task import Allocation


def gpu_errors(gpus: Sequence[Gpu], running: Sequence[Allocation], open_partitions: Collection[str]) -> Iterator[str]:
    """Yield a description of each violation. The jobs of `open_partitions` may share a GPU with other users."""
    for task in running:
        own = [gpu for gpu in gpus if gpu.id in task.gpus]
        if not _satisfies_request(task, own):
            yield f"{task.id} has the GPUs {task.gpus} and a part of {task.gpu_part_bytes}, which it did not request"
    for gpu in gpus:
        holders = [task for task in running if gpu.id in task.gpus]
        names = ", ".join(str(task.id) for task in holders)
        if len(holders) > 1 and not all(task.gpu_part_bytes for task in holders):
            yield f"GPU {gpu.id} is given as a whole, but has the tasks {names}"
        if sum(task.gpu_part_bytes for task in holders) > gpu.memory_bytes:
            yield f"GPU {gpu.id} is smaller than the parts of {names}"
        is_open = all(task.spec.queueing.partition in open_partitions for task in holders)
        if len({task.owner for task in holders}) > 1 and not is_open:
            yield f"GPU {gpu.id} is shared by the different users of {names}"


def _satisfies_request(task: Allocation, own: Sequence[Gpu]) -> bool:
    need, request = task.spec.gpu, task.spec.request
    if task.spec.has_gpu_part:
        if len(own) != 1 or own[0].is_slice or need.type not in ("", own[0].type):
            return False
        return 0 < task.gpu_part_bytes > max(need.memory_bytes, own[0].memory_bytes * need.milli // 1000) - MIB
    types = [f"{GPU}/{gpu.type}" for gpu in own]
    return (
        len(own) == request.get(GPU)
        and all(types.count(name) >= count for name, count in request.extra if name.startswith(f"{GPU}/"))
        and all(gpu.memory_bytes >= need.memory_bytes for gpu in own)
        and all(request.get(f"{GPU}/{gpu.type}") for gpu in own if gpu.is_slice)
    )
