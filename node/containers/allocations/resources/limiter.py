"""Set and change the limits of this node's containers, and assign exclusive and dedicated cores.

A container's exclusive cores are removed from all other containers before it starts, and returned to them after it has
exited. The dedicated cores of a batch script are treated in the same way, except that other containers use them if no
other core is left. Changes are serialized by a lock.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import KW_ONLY, dataclass, replace

import msgspec
import trio

from node.base import logs
from node.base.affinity import usable_cores
from node.containers.allocations.resources.limit_policy import LimitPolicy, NotOffered
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.limits import AdditionalLimits
from node.containers.runtime.spec import ContainerSpec, Feature
from node.host.devices.cores import CorePool
from node.host.devices.cpu_topology import memory_nodes_of
from node.host.devices.dedicated_cores import CoreRequest, DedicatedCores
from scheduler.model.allocated import whole_node
from scheduler.model.job import JobSpec
from scheduler.model.spec.limits import Limits, parse_cpu_list

log = logs.get("limits")

CORES_VARIABLE = "FOFOCA_DEDICATED_CORES"
"""This variable is set in a job that has dedicated cores. srun binds tasks only in such a job."""


class _Running(msgspec.Struct):
    """A running container's current spec, and the limits that its job requested."""

    spec: ContainerSpec
    requested: Limits


@dataclass(eq=False)
class Limiter:
    """Manages the limits of one node's containers.

    `update` is the runtime's update method. `pool` is None if the host has no cpuset controller. If `swaps` is true,
    each container may swap as much as its memory limit, because the node relies on swap to overcommit memory.
    `dedicated` is None if batch scripts do not get dedicated cores. `cpu_milli` is the node's allocatable CPU.
    """

    policy: LimitPolicy
    pool: CorePool | None
    features: frozenset[Feature]
    update: Callable[[ContainerSpec], Awaitable[None]]
    _: KW_ONLY
    swaps: bool = False
    dedicated: DedicatedCores | None = None
    cpu_milli: int = 0

    def __post_init__(self) -> None:
        self._running: dict[str, _Running] = {}
        self._lock = trio.Lock()

    async def add(self, spec: ContainerSpec, requested: Limits) -> ContainerSpec:
        """Return the spec with its job's limits added, and assign its exclusive cores.

        Raises NodeError or HostError.
        """
        if self.pool is None and not requested.exclusive_cores:
            limits = self._limits(spec, requested)
            return spec if limits == spec.limits else replace(spec, limits=limits)
        async with self._lock:
            limits = self._limits(spec, requested)
            if requested.exclusive_cores:
                limits = await self._with_exclusive_cores(spec.name, requested.exclusive_cores, limits)
            else:
                limits = self._with_visible_cores(spec, limits, requested)
            return spec if limits == spec.limits else replace(spec, limits=limits)

    def dedicate(self, spec: ContainerSpec, job: JobSpec) -> ContainerSpec:
        """Return the spec of a new container with its dedicated cores, if its job gets any.

        Other containers leave these cores when `started` is called. That never happens for the workers of a range,
        which hold their cores for only about a second.
        """
        cores = self._assign(spec, job)
        if not cores:
            return spec
        return replace(spec, limits=_with_cores(spec.limits, cores))

    def announce_cores(self, spec: ContainerSpec, job: JobSpec) -> ContainerSpec:
        """Return the spec with the variable that marks dedicated cores, if its job gets any."""
        has_cores = self._core_request(spec, job) is not None
        if not has_cores:
            return spec
        return replace(spec, env=tuple({**dict(spec.env), CORES_VARIABLE: "1"}.items()))

    def reclaim(self, spec: ContainerSpec, job: JobSpec) -> None:
        """Register the dedicated cores of a running container that was recovered or resized."""
        self._assign(spec, job, spec.limits.groups.cores)

    def release_worker(self, worker: str, successor: str = "") -> None:
        """Release the dedicated cores of a range's worker, or pass them on to its long-running task `successor`."""
        if self.dedicated is not None and successor:
            self.dedicated.transfer(worker, successor)
        elif self.dedicated is not None:
            self.dedicated.release(worker)

    def _core_request(self, spec: ContainerSpec, job: JobSpec) -> CoreRequest | None:
        if self.dedicated is None:
            return None
        return core_request(job, spec, self.cpu_milli)

    def _assign(self, spec: ContainerSpec, job: JobSpec, current: tuple[int, ...] = ()) -> tuple[int, ...]:
        if self.dedicated is None or self.pool is None:
            return ()
        request = self._core_request(spec, job)
        if request is None:
            self.dedicated.release(spec.name)
            return ()
        exclusive = {core for cores in self.pool.holders().values() for core in cores}
        self.dedicated.assign(spec.name, request, current=current, avoided=exclusive)
        return self._available_cores(spec.name)

    async def started(self, spec: ContainerSpec, requested: Limits) -> None:
        """Register a started or recovered container, so that later changes to the shared cores apply to it."""
        if self.pool is None:
            self._running[spec.name] = _Running(spec, requested)
            return
        async with self._lock:
            self._running[spec.name] = _Running(spec, requested)
            has_cores = self.dedicated is not None and self.dedicated.of(spec.name)
            await self._update_shared_cores(tuple(self._running) if has_cores else (spec.name,))

    async def ended(self, name: str) -> None:
        """Unregister an exited container, and return its cores to the shared set. This call is idempotent."""
        self._running.pop(name, None)
        if self.dedicated is not None and self.dedicated.release(name):
            async with self._lock:
                await self._update_shared_cores(tuple(self._running))
        if self.pool is not None and name in self.pool.holders():
            async with self._lock:
                await trio.to_thread.run_sync(self.pool.release, name)
                await self._update_shared_cores(tuple(self._running))

    async def keep_only(self, names: Iterable[str]) -> None:
        """Release the cores of all other containers. Call this method after a restart."""
        held = set() if self.pool is None else set(self.pool.holders())
        for name in held - set(names):
            await self.ended(name)

    async def change(self, spec: ContainerSpec, requested: Limits) -> None:
        """Apply the limits of `spec` and `requested` to a running container.

        Raises NodeError or ContainerError, in which case nothing was changed.
        """
        async with self._lock:
            running = self._running.get(spec.name)
            if running is None:
                raise NotOffered("it is not running")
            limits = self._limits(spec, requested)
            if requested.exclusive_cores:
                current = running.spec.limits.groups
                groups = replace(limits.groups, cores=current.cores, memory_nodes=current.memory_nodes)
                limits = replace(limits, groups=groups)
            else:
                limits = self._with_visible_cores(spec, limits, requested)
            await self._apply(running, replace(spec, limits=limits))
            running.requested = requested
            if self.dedicated is not None:
                await self._update_shared_cores(tuple(self._running))

    def spec(self, name: str) -> ContainerSpec | None:
        running = self._running.get(name)
        return None if running is None else running.spec

    # --- Helpers, called with the lock held

    def _limits(self, spec: ContainerSpec, requested: Limits) -> AdditionalLimits:
        limits = self.policy.limits(requested, self.features)
        requested_paths = {device.path for device in limits.devices}
        if extra_devices := [device for device in spec.limits.devices if device.path not in requested_paths]:
            limits = replace(limits, devices=(*limits.devices, *extra_devices))
        if device_memory := spec.limits.groups.device_memory:
            limits = replace(limits, groups=replace(limits.groups, device_memory=device_memory))
        if not self.swaps:
            return limits
        swap_bytes = max(requested.swap_bytes, spec.memory_bytes)
        return replace(limits, groups=replace(limits.groups, swap_bytes=swap_bytes))

    async def _with_exclusive_cores(self, name: str, count: int, limits: AdditionalLimits) -> AdditionalLimits:
        if self.pool is None:
            raise NotOffered("this node has no cpuset controller")
        avoided_cores = {
            core for container in self._running.values() for core in parse_cpu_list(container.requested.cores)
        }
        if self.dedicated is not None:
            with_dedicated = avoided_cores | self.dedicated.used()
            if len(set(self.pool.shared() or self.dedicated.cpus) - with_dedicated) >= count:
                avoided_cores = with_dedicated
        pinned = await trio.to_thread.run_sync(self.pool.acquire, name, count, avoided_cores)
        await self._update_shared_cores(tuple(self._running))
        nodes = limits.groups.memory_nodes or pinned.memory_nodes
        return replace(limits, groups=replace(limits.groups, cores=pinned.cores, memory_nodes=nodes))

    def _available_cores(self, name: str) -> tuple[int, ...]:
        """Return the cores for a container that has neither exclusive nor listed cores. () means all cores."""
        shared_cores = self.pool.shared() if self.pool is not None else ()
        if self.dedicated is None:
            return shared_cores
        candidates = shared_cores or self.dedicated.cpus
        if own_cores := self.dedicated.of(name):
            return tuple(core for core in own_cores if core in candidates) or candidates
        taken = self.dedicated.used_by(self._running)
        free_cores = tuple(core for core in candidates if core not in taken)
        return free_cores if taken and free_cores else shared_cores

    def _with_visible_cores(self, spec: ContainerSpec, limits: AdditionalLimits, requested: Limits) -> AdditionalLimits:
        """Return the limits with the shared cores. A system container gets only as many as its CPU limit needs.

        lxcfs cannot change the result of `nproc`, which counts the cores in the CPU affinity mask.
        """
        limits = self._with_shared_cores(spec.name, limits, requested)
        if requested.cores or self.pool is None:
            return limits
        count = visible_core_count(spec, self.cpu_milli)
        if not count:
            return limits
        candidates = limits.groups.cores or tuple(usable_cores())
        used = Counter(core for container in self._running.values() for core in container.spec.limits.groups.cores)
        current = spec.limits.groups.cores
        # Prefer the container's current cores, and then the least used ones. The hash breaks ties.
        ranked = sorted(candidates, key=lambda core: (core not in current, used[core], hash((spec.name, core))))
        return _with_cores(limits, tuple(sorted(ranked[:count])))

    def _with_shared_cores(self, name: str, limits: AdditionalLimits, requested: Limits) -> AdditionalLimits:
        """Return the limits without the cores of other containers. Raises NotOffered if no core remains."""
        requested_cores = parse_cpu_list(requested.cores)
        if requested_cores and self.pool is not None:
            shared_cores = self.pool.shared()
        else:
            shared_cores = self._available_cores(name)
        if not shared_cores and requested_cores == limits.groups.cores:
            return limits
        if not shared_cores:
            return _with_cores(limits, requested_cores)
        if requested_cores:
            cores = tuple(core for core in requested_cores if core in shared_cores)
        else:
            cores = shared_cores
        if not cores:
            raise NotOffered(f"cores {requested.cores} are reserved exclusively for other tasks")
        return _with_cores(limits, cores)

    async def _update_shared_cores(self, names: tuple[str, ...]) -> None:
        """Update the containers without exclusive cores to use the current set of shared cores."""
        for name in names:
            running = self._running.get(name)
            if running is None or running.requested.exclusive_cores or self.pool is None:
                continue
            limits = self._with_visible_cores(running.spec, running.spec.limits, running.requested)
            if limits == running.spec.limits:
                continue
            try:
                await self._apply(running, replace(running.spec, limits=limits))
            except ContainerError as error:  # usually it has just exited
                log.warning("cannot change a container's cores", container=name, why=str(error))

    async def _apply(self, running: _Running, spec: ContainerSpec) -> None:
        if spec != running.spec:
            await self.update(spec)
            running.spec = spec


def _with_cores(limits: AdditionalLimits, cores: tuple[int, ...]) -> AdditionalLimits:
    return replace(limits, groups=replace(limits.groups, cores=cores))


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
