"""Generate the LXC keys for a container's root file system and mounts.

The mount points are created beforehand (see node/host/mounts/mount_points.py), so LXC creates only those below
/dev.
"""

from collections.abc import Iterator
from pathlib import Path

from node.containers.runtime.lxc.paths import PROGRAM, QUEUES, Line, LxcPaths
from node.containers.runtime.spec import ContainerSpec
from scheduler.model.spec.files import SECRETS_TARGET

CGROUPS = "/sys/fs/cgroup"
TMPFS_OPTIONS = "rw,nosuid,nodev,mode=1777"


def staged_targets(spec: ContainerSpec) -> list[str]:
    """Return the targets of the directories that are staged on the host, in staging order."""
    files = spec.files
    targets = [mount.target for mount in files.volume_directories]
    if files.scratch:
        targets.append(files.scratch.target)
    if files.secrets:
        targets.append(SECRETS_TARGET)
    return targets


def lines(spec: ContainerSpec, paths: LxcPaths) -> Iterator[Line]:
    """Yield the keys for the root file system, and then for the mounts in the order in which LXC makes them."""
    yield from _root_lines(spec, paths)
    yield from _mount_lines(spec, paths)


def _root_lines(spec: ContainerSpec, paths: LxcPaths) -> Iterator[Line]:
    # With a root volume, the files that the node generates form a lower layer, so the node never writes to the volume.
    if paths.upper is None:
        layers = (*paths.lowers, paths.delta)
    else:
        layers = (paths.delta, *paths.lowers, paths.upper)
    yield "lxc.rootfs.path", "overlay:" + ":".join(map(str, layers))
    options = []
    if spec.files.read_only_root:
        options.append("ro")
    if paths.overlay_options:
        options.append(paths.overlay_options)
    if options:
        yield "lxc.rootfs.options", ",".join(options)


def _mount_lines(spec: ContainerSpec, paths: LxcPaths) -> Iterator[Line]:
    # The kernel refuses to mount /sys for a network that another user namespace owns. With the host's network, /sys is
    # therefore bind-mounted as a host directory.
    automatic_mounts = "proc:mixed" if spec.host_network else "proc:mixed sys:ro"
    yield "lxc.mount.auto", automatic_mounts
    for source, target in paths.host_folders:
        yield mount_entry(source, target, "none", "rbind")
    yield from control_groups(paths, writable=spec.systemd)
    yield "lxc.mount.entry", f"mqueue {QUEUES[1:]} mqueue rw,nosuid,nodev,noexec,create=dir,optional 0 0"
    for target, size_bytes in paths.in_memory:
        yield _entry("tmpfs", target, "tmpfs", f"{TMPFS_OPTIONS},size={size_bytes}")
    for source, target in paths.mounts:
        yield _entry(source, target, "none", "bind")
    for file in paths.files:  # A file is skipped if other users cannot read it.
        access = "rw" if file.writable else "ro"
        yield _entry(file.path, file.target, "none", f"bind,{access},nosuid,nodev,optional")
    if paths.program is not None:
        yield "lxc.mount.entry", f"{paths.program} {PROGRAM[1:]} none bind,ro,create=file 0 0"
    yield "lxc.pty.max", 128  # All containers of a host share kernel.pty.max.


def control_groups(paths: LxcPaths, *, writable: bool, target: str = CGROUPS) -> Iterator[Line]:
    """Yield the cgroup mounts in which the JVM, Go, Node and other programs look up their limits.

    The `cgroup` option of lxc.mount.auto is not used, because it needs twice as many mounts on v1.
    """
    access = "rw" if writable else "ro"
    options = f"bind,{access},nosuid,nodev,noexec"
    if any(name for _, name in paths.own_groups):
        yield mount_entry(paths.group_points, target, "none", options)
    for group, name in paths.own_groups:
        yield mount_entry(group, f"{target}/{name}", "none", options)


def _entry(source: Path | str, target: str, kind: str, options: str) -> Line:
    """Like `mount_entry`, but let LXC create a mount point below /dev."""
    if target.startswith("/dev/"):
        options += ",create=dir"
    return mount_entry(source, target, kind, options)


def mount_entry(source: Path | str, target: str, kind: str, options: str) -> Line:
    """Return the key for one mount. Without a root file system, LXC resolves the target from the host's root."""
    return "lxc.mount.entry", f"{source} {target.lstrip('/')} {kind} {options} 0 0"
