"""The `[resources]` section of the agent's configuration."""

from dataclasses import dataclass
from typing import Any

from node.base.errors import InvalidConfig
from node.config.section import Section, setting
from node.host.devices.device_instances import INSTANCE
from scheduler.model.spec.limits import parse_cpu_list


@dataclass(frozen=True, kw_only=True)
class ResourcesSection(Section, name="resources", about="The node's capacity, and the part that it offers to tasks."):
    cpu_milli: int | None = setting(
        None,
        'The node\'s CPU capacity in millicores, or in cores as a string such as "4".',
        unset="all cores that the agent can use",
        low=1,
        high=1_000_000_000,
    )
    memory_bytes: int | None = setting(None, "The node's memory capacity.", unset="the host's memory", low=1 << 20)
    extra: dict[str, str] = setting(  # noqa: RUF009 (a field with a default factory)
        dict,
        'Custom resources by name. Give a count, such as { licence = "2" }, or a list of devices, such as { gpu = '
        '["a100:/dev/nvidia0", "a100:/dev/nvidia1"] }. A task can access only the devices assigned to it, and custom '
        "resources are never overcommitted. A device is a path below /dev (join several with +) or a CDI name from the "
        'vendor\'s toolkit, such as "nvidia.com/gpu=0". "nvidia.com/gpu" means all devices of that kind. '
        "An optional prefix before a colon sets the device's type.",
        unset="the GPUs of the host's CDI specs or NVIDIA's driver, as `gpu`, unless resources.cpu_milli is set",
        values=rf"[0-9]{{1,12}}|{INSTANCE}( {INSTANCE})*",
        expected="counts written as strings, or devices such as /dev/fpga0, a100:/dev/nvidia0 or nvidia.com/gpu",
    )
    reserve_cpu_milli: int = setting(
        0, "CPU reserved for the system and the agent. The rest is allocatable.", low=0, high=1_000_000_000
    )
    daemon_cores: str | None = setting(
        None,
        'The CPUs to which the agent, etcd, Caddy and the standby DNS resolver are pinned, such as "0-1". Tasks do not '
        "inherit them, and the node's capacity stays the same.",
        trade_off="Pinned daemons do not interrupt tasks on other cores, but a busy agent and etcd need a core each.",
        unset="all cores",
    )
    reserve_memory_bytes: int = setting(
        256 << 20,
        "Memory reserved for the system and the agent. The rest is allocatable.",
        trade_off="If it is too low, the agent and the kernel compete with tasks for memory on a full node.",
        low=0,
    )
    gpu_reserve_cpu_milli: int = setting(
        0,
        "CPU that placement leaves for each free GPU of this node, if another node has headroom. If both reserves are "
        "0, each GPU has three quarters of its share of the node.",
        low=0,
        high=1_000_000_000,
    )
    gpu_reserve_memory_bytes: int = setting(
        0,
        "Memory that placement leaves for each free GPU of this node, like `gpu_reserve_cpu_milli`.",
        low=0,
    )
    compress_frozen_sites: bool = setting(
        True,
        "Compress the memory of each frozen site if the host has zram or zswap. Otherwise frozen sites are swapped out "
        "only when memory is low.",
        trade_off="The first response of a compressed site is a little slower.",
    )
    reserve_disk_bytes: int = setting(
        128 << 20,
        "Minimum free space on the data directory's file system. Below it, the node accepts no new jobs or tasks.",
        trade_off="If it is too low, running tasks can fill the disk unnoticed.",
        low=0,
    )
    low_disk_bytes: int = setting(
        1 << 30,
        "When free space on the data directory's file system falls below this size, the node deletes the oldest logs "
        "of finished tasks. It then stops a task that is filling the disk and exceeds its request by at least this "
        "size. With 0, no task is stopped. The threshold is capped at a quarter of the disk.",
        trade_off="If it is too low, a fast writer can make other tasks fail before it is stopped.",
        low=0,
    )
    overcommit: str = setting(
        "fixed",
        "How far committed resources can exceed allocatable resources. `fixed` uses the ratios below. "
        "`auto` learns the ratios from the tasks' actual usage (see [Overcommit](../operations/overcommit.md)).",
        trade_off="A fixed ratio is too high on some days and too low on most.",
        choices=("fixed", "auto"),
    )
    overcommit_cpu: float | None = setting(
        None,
        "Maximum ratio of committed to allocatable CPU.",
        trade_off="CPU overcommit slows tasks down when all of them use their share at once, but does not make them "
        "fail.",
        unset="1, or learned if resources.overcommit is auto",
        low=1.0,
        high=100.0,
    )
    overcommit_memory: float | None = setting(
        None,
        "Maximum ratio of committed to allocatable memory.",
        trade_off="Above 1, tasks are evicted or killed if all of them use the memory that they requested.",
        unset="1, or learned if resources.overcommit is auto",
        low=1.0,
        high=10.0,
    )
    protect_evicted: bool = setting(
        False,
        "Whether the node overcommits memory only within its headroom while a batch task runs again after an eviction, "
        "for up to an hour.",
        trade_off="New tasks cannot cause another eviction, but they and restarting services may have to wait.",
    )
    overcommit_risk: float = setting(
        0.001,
        "For learned overcommit, the acceptable fraction of time in which CPU demand exceeds the capacity.",
        trade_off="A higher risk allows more overcommit, but tasks wait more often for the CPU that they requested.",
        low=0.00001,
        high=0.5,
    )
    overcommit_cpu_max: float = setting(16.0, "Upper bound for the learned CPU ratio.", low=1.0, high=100.0)
    overcommit_memory_max: float = setting(
        1.0,
        "Upper bound for the learned memory ratio. If memory plus swap space is more, that is the bound.",
        trade_off="Above 1, well-behaved tasks may be evicted when many tasks grow at once.",
        low=1.0,
        high=10.0,
    )
    overcommit_step_s: float = setting(
        300.0,
        "The interval over which usage is aggregated for learning. The node treats 288 intervals as one day.",
        trade_off="Change it only for experiments that simulate a day in less time.",
        low=5,
        high=3600,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.daemon_cores is not None and not parse_cpu_list(self.daemon_cores):
            raise InvalidConfig("resources.daemon_cores", self.daemon_cores, 'List CPU numbers, such as "0-1,64".')
        for name in ("cpu_milli", "memory_bytes"):
            capacity = getattr(self, name)
            reserve = getattr(self, f"reserve_{name}")
            if capacity is not None and reserve >= capacity:
                raise InvalidConfig(
                    f"resources.reserve_{name}", reserve, f"The value must be less than resources.{name} ({capacity})."
                )

    @property
    def can_guarantee_requests(self) -> bool:
        """Whether tasks' requests can be guaranteed, because no fixed overcommit ratio is above 1."""
        return max(self.overcommit_cpu or 1.0, self.overcommit_memory or 1.0) <= 1.0

    @property
    def never_overcommits_memory(self) -> bool:
        """Whether the same memory is never committed to two tasks at once."""
        if self.overcommit_settings()["learn_memory"]:
            return self.overcommit_memory_max <= 1.0
        return (self.overcommit_memory or 1.0) <= 1.0

    def overcommit_settings(self) -> dict[str, Any]:
        """Return the overcommit settings and the GPU reserve as keyword arguments for `SchedulerConfig`."""
        is_auto = self.overcommit == "auto"
        return {
            "cpu_ratio_permille": round((self.overcommit_cpu or 1.0) * 1000),
            "memory_ratio_permille": round((self.overcommit_memory or 1.0) * 1000),
            "learn_cpu": is_auto and self.overcommit_cpu is None,
            "learn_memory": is_auto and self.overcommit_memory is None,
            "protect_evicted": self.protect_evicted,
            "overcommit_risk": self.overcommit_risk,
            "cpu_ratio_permille_max": round(self.overcommit_cpu_max * 1000),
            "memory_ratio_permille_max": round(self.overcommit_memory_max * 1000),
            "gpu_reserve_cpu_milli": self.gpu_reserve_cpu_milli,
            "gpu_reserve_memory_bytes": self.gpu_reserve_memory_bytes,
            "learning_step_s": self.overcommit_step_s,
        }
