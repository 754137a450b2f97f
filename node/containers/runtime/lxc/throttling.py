"""Holds running containers below their limits for a while, when their node is short of memory or CPU.

It uses the control groups above LXC's own, as the limits do. Programs inside still read the container's own limits.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from node.base import logs
from node.base.host.cgroups import CgroupError, Cgroups, Limits
from node.base.host.cgroups.memory_pool import MemoryPool
from node.containers.runtime.lxc.limits import group_limits
from node.containers.runtime.lxc.warm_containers import WarmContainers
from node.containers.runtime.spec import ContainerSpec

log = logs.get("runtime")


class Throttler:
    """Of one agent's containers. All but `cap` and `swap_out` takes microseconds, and all of it raises OSError or
    CgroupError for a container that is gone."""

    def __init__(self, cgroups: Cgroups, pool: MemoryPool, warm: WarmContainers) -> None:
        self._cgroups = cgroups
        self._pool = pool
        self._warm = warm
        self.set_total_limit = pool.set_total_limit
        """All containers together get no more memory than this, from now on."""
        self.used_bytes = pool.used_bytes
        """What all have of memory that can't be taken back at once."""
        self.swap_free_bytes = pool.swap_free_bytes

    def needed_bytes(self, name: str) -> int:
        return self._pool.needed_bytes(self._warm.container_of(name))

    def cap(self, spec: ContainerSpec, size_bytes: int, *, firm: bool) -> None:
        """Give a task no more memory than this, whatever its limit; 0: as its limit says. `firm`: or else it is killed.

        Blocks for as long as the kernel takes back what is more than that, of files that were read. A task that follows
        in the same container is capped anew.
        """
        self._pool.cap(self._warm.container_of(spec.name), group_limits(spec), size_bytes, firm=firm)

    def swap_out(self, name: str) -> None:
        """Move a frozen container's memory to swap; it comes back page by page as it is used."""
        self._pool.swap_out(self._warm.container_of(name))

    def scale_weight(self, spec: ContainerSpec, permille: int) -> None:
        """Set a container's share of busy cores, in thousandths of its own weight, whatever it was."""
        limits = group_limits(spec)
        other = _with_scaled_weight(limits, 1000 if permille != 1000 else 500)
        self._warm.retire(spec.name)  # no other task may follow in this container
        self._cgroups.update(self._warm.container_of(spec.name), other, _with_scaled_weight(limits, permille))

    def reset_weights(self, specs: Iterable[ContainerSpec]) -> None:
        """Reset the weights of all containers after a restart, because the former agent's changes are not known.

        Their memory stays capped until it is set anew: they must never take what others were promised.
        """
        for spec in specs:
            try:
                self.scale_weight(spec, 1000)
            except (OSError, CgroupError) as error:  # it has probably just ended
                log.warning("cannot reset a container's CPU weight", container=spec.name, why=str(error))


def _with_scaled_weight(limits: Limits, permille: int) -> Limits:
    if permille == 1000:
        return limits
    if limits.cpu_weight is not None:
        return replace(limits, cpu_weight=max(1, limits.cpu_weight * permille // 1000))
    return replace(limits, cpu_milli=max(1, limits.cpu_milli * permille // 1000))
