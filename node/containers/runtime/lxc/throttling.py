"""Temporarily throttle running containers below their limits when the node is low on memory or CPU.

Like the limits, throttling is applied to the cgroups above LXC's group. Programs in a container still see its normal
limits.
"""

from collections.abc import Iterable
from dataclasses import replace

from node.base import logs
from node.containers.runtime.lxc.limits import group_limits
from node.containers.runtime.lxc.warm_containers import WarmContainers
from node.containers.runtime.spec import ContainerSpec
from node.host.cgroups import CgroupError, Cgroups, Limits
from node.host.cgroups.memory_pool import MemoryPool
from node.host.swap import read_swap

log = logs.get("runtime")


class CgroupThrottler:
    """Throttles the containers of one agent.

    All methods except `cap`, `swap_out` and `enforce_limit` take microseconds. They raise OSError or CgroupError if the
    container no longer exists.
    """

    def __init__(self, cgroups: Cgroups, pool: MemoryPool, warm: WarmContainers) -> None:
        self._cgroups = cgroups
        self._pool = pool
        self._warm = warm
        self.set_total_limit = pool.set_total_limit
        """Limits the total memory of all containers."""
        self.used_bytes = pool.used_bytes
        """Returns the containers' total memory that cannot be reclaimed immediately."""
        self.swap = read_swap

    def needed_bytes(self, name: str) -> int:
        return self._pool.needed_bytes(self._warm.container_of(name))

    def oom_kills(self, name: str) -> int:
        return self._pool.oom_kills(self._warm.container_of(name))

    def cap(self, spec: ContainerSpec, size_bytes: int, *, firm: bool) -> None:
        """Cap a task's memory at `size_bytes`, or restore its normal limit if that is 0.

        If `firm` is true, the task is killed when it exceeds the cap. This call blocks while the kernel reclaims the
        page cache above the cap. The next task in the same container must be capped again.
        """
        self._pool.cap(self._warm.container_of(spec.name), group_limits(spec), size_bytes, firm=firm)

    def swap_out(self, name: str) -> None:
        """Move a container's memory to swap, unless it has been thawed meanwhile. Pages return on demand."""
        container = self._warm.container_of(name)
        if self._cgroups.is_frozen(container):
            self._pool.swap_out(container)

    def exceeds_limit(self, spec: ContainerSpec) -> bool:
        """Return whether a task's memory exceeds its limit if the pages that `swap_out` moved are counted."""
        return self._pool.exceeds_limit(self._warm.container_of(spec.name), group_limits(spec))

    def enforce_limit(self, spec: ContainerSpec) -> None:
        """Make the kernel treat a task that `exceeds_limit` as out of memory."""
        self._pool.enforce_limit(self._warm.container_of(spec.name), group_limits(spec))

    def scale_weight(self, spec: ContainerSpec, permille: int) -> None:
        """Set a container's CPU weight to `permille` thousandths of its normal weight."""
        limits = group_limits(spec)
        # `update` writes only the limits that differ, so assume an old weight that differs from the new one.
        assumed_old = _with_scaled_weight(limits, 1000 if permille != 1000 else 500)
        self._warm.retire(spec.name)  # the container must not be reused
        self._cgroups.update(self._warm.container_of(spec.name), assumed_old, _with_scaled_weight(limits, permille))

    def reset_weights(self, specs: Iterable[ContainerSpec]) -> None:
        """Reset the containers' CPU weights after a restart, because the previous agent's changes are unknown.

        Memory caps remain until they are set again, so that no container takes memory that is committed to others.
        """
        for spec in specs:
            try:
                self.scale_weight(spec, 1000)
            except (OSError, CgroupError) as error:  # it has probably just exited
                log.warning("cannot reset a container's CPU weight", container=spec.name, why=str(error))


def _with_scaled_weight(limits: Limits, permille: int) -> Limits:
    if permille == 1000:
        return limits
    if limits.cpu_weight is not None:
        return replace(limits, cpu_weight=max(1, limits.cpu_weight * permille // 1000))
    return replace(limits, cpu_milli=max(1, limits.cpu_milli * permille // 1000))
