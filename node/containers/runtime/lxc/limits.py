"""Generate the LXC keys for rlimits and devices, and collect a container's cgroup limits.

The cgroup limits are applied by node/host/cgroups, on the parent of LXC's group.
"""

import os
import resource
import stat
from collections.abc import Iterator, Sequence
from dataclasses import fields
from functools import lru_cache
from pathlib import Path

from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.paths import OPEN_FILES_HARD, OPEN_FILES_SOFT, HostFacts, Line
from node.containers.runtime.spec import ContainerSpec
from node.host.cgroups import ExtraLimits, Limits
from node.host.devices.cdi import Device
from scheduler.model.spec.limits import UNLIMITED, Rlimit


def group_limits(spec: ContainerSpec) -> Limits:
    return _limits(spec.limits.groups, spec.memory_bytes, spec.cpu_milli, spec.cpu_limit_milli, spec.pids_max)


@lru_cache(maxsize=64)
def _limits(
    extra: ExtraLimits, memory_bytes: int, cpu_milli: int, cpu_limit_milli: int | None, pids_max: int
) -> Limits:
    """Build the cgroup limits. The result is cached, because many containers have the same limits."""
    return Limits(
        memory_bytes=memory_bytes,
        cpu_milli=cpu_milli,
        cpu_limit_milli=cpu_limit_milli,
        pids_max=pids_max,
        **{field.name: getattr(extra, field.name) for field in fields(extra)},
    )


def rlimits(spec: ContainerSpec, open_files_max: int) -> tuple[Rlimit, ...]:
    """Return the requested rlimits plus the defaults: no core dumps and a limit on open files.

    With the login profile, the user can raise both up to the agent's hard limits.
    """
    open_files_hard = min(OPEN_FILES_HARD, open_files_max)
    core = Rlimit(name="core", soft=0)
    if spec.login is not None:
        open_files_hard = open_files_max
        _, core_max = resource.getrlimit(resource.RLIMIT_CORE)
        core = Rlimit(name="core", soft=0, hard=UNLIMITED if core_max == resource.RLIM_INFINITY else core_max)
    defaults = (core, Rlimit(name="nofile", soft=min(OPEN_FILES_SOFT, open_files_hard), hard=open_files_hard))
    requested = {rlimit.name for rlimit in spec.limits.rlimits}
    remaining_defaults = [rlimit for rlimit in defaults if rlimit.name not in requested]
    return (*remaining_defaults, *spec.limits.rlimits)


def lines(spec: ContainerSpec, nodes: Path, host: HostFacts) -> Iterator[Line]:
    """Yield the keys for rlimits and devices. `nodes` is the directory that `make_nodes` created."""
    for rlimit in rlimits(spec, host.open_files_max):
        yield f"lxc.prlimit.{rlimit.name}", f"{_format_rlimit(rlimit.soft)}:{_format_rlimit(rlimit.ceiling)}"
    if spec.login is None:
        for device in spec.limits.devices:
            yield "lxc.mount.entry", f"{nodes / device.file_name} {_target(device)} none bind,create=file 0 0"
    if host.devices_v2:
        yield "lxc.cgroup2.devices.deny", "a"
        yield from (("lxc.cgroup2.devices.allow", f"{device} rwm") for device in host.devices_v2)
        yield from (("lxc.cgroup2.devices.allow", rule) for rule in device_rules(spec))


def device_rules(spec: ContainerSpec) -> list[str]:
    """Return the cgroup rules for the devices that a container has in addition to the default ones."""
    rules = [device.rule for device in spec.limits.devices]
    if spec.login:
        rules += spec.login.device_rules
    return rules


def make_nodes(name: str, devices: Sequence[Device], directory: Path, owner: tuple[int, int]) -> None:
    """Create the container's device files with the host's modes, owned by its root user.

    Raises StartError or OSError.
    """
    if devices:
        directory.mkdir(mode=0o711)
        directory.chmod(0o711)
    for device in devices:
        try:
            status = device.path.stat()
        except OSError as error:
            raise StartError(name, f"cannot access device {device.path}: {error.strerror}") from error
        node = directory / device.file_name
        os.mknod(node, stat.S_IFMT(status.st_mode) | 0o600, status.st_rdev)
        node.chmod(stat.S_IMODE(status.st_mode) | (0o666 if device.open else 0))
        os.chown(node, *owner)


def _target(device: Device) -> str:
    """Return a device's path in the container. A path outside /dev is placed in /dev under its base name."""
    path = Path(device.target or device.path)
    return f"dev/{path.relative_to('/dev') if path.is_relative_to('/dev') else path.name}"


def _format_rlimit(value: int) -> str:
    return "unlimited" if value == UNLIMITED else str(value)
