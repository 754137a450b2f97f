"""The `[limits]` configuration section: task limits other than memory, CPU and the number of processes."""

from dataclasses import dataclass

from node.base.errors import InvalidConfig, InvalidValue
from node.config.limit_syntax import parse_amount, parse_bounds, parse_rates
from node.config.section import Section, setting
from scheduler.model.spec.limits import RLIMITS

NAME = r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?"


@dataclass(frozen=True, kw_only=True)
class LimitsSection(
    Section, name="limits", about="Default limits for tasks, and the maximum limits that a job can request."
):
    swap_bytes_max: int = setting(
        0,
        "Maximum swap space that a task can request in addition to its memory.",
        trade_off="Swap is not reserved, and tasks that use it slow down the whole host.",
        low=0,
        high=1 << 50,
    )
    exclusive_cores_max: int | None = setting(
        None,
        "Maximum total number of cores that tasks can use exclusively.",
        trade_off="All other tasks share the remaining cores.",
        unset="all cores but one, or none if resources.cpu_milli is set, because other nodes may then share the host",
        low=0,
        high=4_096,
    )
    dedicated_cores: bool | None = setting(
        None,
        "Whether each batch script runs on CPU cores of its own. New clusters enable this setting, and "
        "`fofoca cluster join` and `restore` write the cluster's value.",
        trade_off="A script cannot use idle cores beyond its request.",
        unset="false",
    )
    strict_defaults: bool | None = setting(
        None,
        "The value of `strict` for the requests that this node admits, while the cluster setting `policy/default` "
        "has none. Prefer that setting, which applies to all nodes.",
        unset="true, unless the cluster was lenient before release 0.11",
    )
    disks: dict[str, str] = setting(  # noqa: RUF009 (a field with a default factory)
        dict,
        'Disks on which jobs can request I/O rate limits, by name, such as { fast = "/dev/nvme0n1" }. '
        "Any path on the disk also works. The disk of node.data_dir does not need an entry.",
        unset="only the disk of node.data_dir",
        pattern=NAME,
        expected="names of lowercase letters, digits, _ and -",
    )
    disk_rates: str = setting(
        "",
        "Default I/O rate limits for each task on the disk of node.data_dir, such as "
        "`read=50M,write=20M,read-ops=2000`.",
        unset="unlimited",
    )
    devices: dict[str, str] = setting(  # noqa: RUF009
        dict,
        'Devices that jobs can use, as PATH[:ACCESS] by name, such as { fuse = "/dev/fuse", kvm = "/dev/kvm:rw" }. '
        "PATH can be a directory of devices, such as /dev/infiniband. "
        "ACCESS combines r, w and m (mknod). The default is rw.",
        trade_off="A device exposes the host's kernel. List only devices that you would give to an untrusted user.",
        unset="only null, zero, full, random, urandom, tty and the container's own terminals",
        pattern=NAME,
        expected="names of lowercase letters, digits, _ and -",
    )
    rlimits: dict[str, str] = setting(  # noqa: RUF009
        dict,
        'Default per-process limits as SOFT[:HARD], such as { nofile = "1024:65536", core = "0" }.',
        unset="no core dumps, 1024 open files (hard limit 65536), and otherwise the agent's limits",
        pattern="|".join(RLIMITS),
        expected="lowercase resource names from setrlimit(2)",
    )
    rlimits_max: dict[str, str] = setting(  # noqa: RUF009
        dict,
        'Maximum per-process limits that a job can request, such as { nofile = "100000", memlock = "1G" }.',
        unset="the agent's hard limits",
        pattern="|".join(RLIMITS),
        expected="lowercase resource names from setrlimit(2)",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        try:
            if self.disk_rates:
                parse_rates(self.disk_rates, "limits.disk_rates")
            for name, text in self.rlimits.items():
                parse_bounds(name, text, f"limits.rlimits.{name}")
            for name, text in self.rlimits_max.items():
                parse_amount(name, text, f"limits.rlimits_max.{name}")
        except InvalidValue as error:
            raise InvalidConfig(error.field, error.value, error.expected) from None
