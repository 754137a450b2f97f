"""Decide whether a task gets dedicated cores, and how many."""

from __future__ import annotations

from node.base.host.devices.cpu_topology import memory_nodes_of
from node.base.host.devices.dedicated_cores import CoreRequest
from node.containers.runtime.spec import ContainerSpec
from scheduler.model.allocated import whole_node
from scheduler.model.job import JobSpec

CORES_VARIABLE = "FOFOCA_DEDICATED_CORES"
"""This variable is set in a job that has dedicated cores. srun binds tasks only in such a job."""


def core_request(job: JobSpec, container: ContainerSpec, node_cpu_milli: int) -> CoreRequest | None:
    """Return the request of a batch script for whole cores, or None for a task that runs on the shared cores."""
    count, fraction = divmod(job.request.cpu_milli, 1000)
    if not job.is_batch_script or fraction or not count or job.limits.cores or job.limits.exclusive_cores:
        return None
    if job.limit.cpu_milli > job.request.cpu_milli:  # the job explicitly uses idle cores
        return None
    if job.queueing.exclusive and whole_node(job) != "memory":
        count = max(count, node_cpu_milli // 1000)
    one_per_core = job.sizing is not None and job.sizing.one_thread_per_core
    device_memory_nodes = memory_nodes_of(device.rule for device in container.limits.devices)
    return CoreRequest(count, one_per_core, device_memory_nodes)


def visible_core_count(container: ContainerSpec, node_cpu_milli: int) -> int:
    """Return the number of cores for a system container with a CPU limit, or 0 for any other container."""
    if container.cpu_limit_milli is None or container.cpu_limit_milli >= node_cpu_milli:
        return 0
    if not container.files.root_volume:
        return 0
    return (container.cpu_limit_milli + 999) // 1000  # rounded up to whole cores
