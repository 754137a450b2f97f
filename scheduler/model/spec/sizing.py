"""How a batch script's request was expressed: per node, task, core or GPU.

The amounts themselves are in the job's `request`. These fields determine how the amounts follow a resize, what an
exclusive job gets, and which `SLURM_*` variables describe the allocation.
"""

import enum

from scheduler.model.spec.part import Part, require

COUNT_MAX = 10**12
COUNTS = ("tasks_per_node", "tasks_per_gpu", "cpus_per_task", "cpus_per_gpu", "total_gpus")


class MemoryUnit(enum.StrEnum):
    """The unit for which memory was requested."""

    NODE = "node"
    CORE = "core"
    GPU = "gpu"
    ALL = "all"  # The job requested all memory of its nodes.


class Sizing(Part, frozen=True):
    """The form of a batch script's request. A count of 0 means that it was not requested."""

    memory_per: MemoryUnit = MemoryUnit.NODE
    only_memory: bool = False
    """Whether the job is exclusive only because it needs all memory, and so gets no further cores or GPUs."""
    has_task_count: bool = False
    """Whether `script.tasks` was requested. Otherwise it is one task per node."""
    tasks_per_node: int = 0
    tasks_per_gpu: int = 0
    cpus_per_task: int = 0
    cpus_per_gpu: int = 0
    total_gpus: int = 0
    """The GPUs of the whole job, which its nodes share."""
    has_task_gpus: bool = False
    """Whether the GPUs were requested per task."""
    overcommit: bool = False
    """Whether a node's tasks share the cores of one task."""
    one_thread_per_core: bool = False
    is_heterogeneous: bool = False
    memory_bytes_max: int = 0
    """The most memory that an exclusive job gets on a node. The home node sets it from the job's partition."""


def check(sizing: Sizing, *, is_exclusive: bool) -> None:
    for field in COUNTS:
        count = getattr(sizing, field)
        require(0 <= count < COUNT_MAX, f"sizing.{field}", count, "Use a positive count, or omit the field.")
    wants_all = sizing.memory_per is MemoryUnit.ALL
    require(is_exclusive or not wants_all, "sizing.memory_per", "all", "It requires queueing.exclusive.")
    require(wants_all or not sizing.only_memory, "sizing.only_memory", True, "It requires the memory_per `all`.")
