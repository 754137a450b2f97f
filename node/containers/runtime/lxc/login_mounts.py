"""Prepare the mounts of a container with the login profile.

Such a container has no root file system of its own. It starts with a copy of the host's mount table, which receives the
host's later mounts and passes none back. A few private directories are mounted on top, all on existing mount points.

/run must be private, because the job's files need mount points there. The host's /run is mounted inside it, with a
symlink for each entry. A socket therefore stays reachable when its daemon restarts and recreates its directory.
"""

import os
from collections.abc import Iterator
from pathlib import Path

from node.containers.runtime import launcher
from node.containers.runtime.lxc import host_user, name_service
from node.containers.runtime.lxc.mounts import TEMPORARY
from node.containers.runtime.lxc.paths import QUEUES, Line, LxcPaths
from node.containers.runtime.lxc.rootfs_config import CGROUPS, TMPFS_OPTIONS, control_groups, mount_entry
from node.containers.runtime.spec import ContainerSpec, Session
from node.host.devices.cdi import Device
from node.host.devices.shared_devices import access_of
from node.host.public_programs import MODULES_DIRECTORY

RUN = "/run"
HOST_RUN = "/run/.host"
SESSIONS = "/run/user"
"""This directory is private, because the socket of a user's systemd would start processes outside the job."""
OWN_QUEUES = "/run/.mqueue"
"""A mount of the container's message queues that exists even if the host has no /dev/mqueue."""
_DATA = "/data"
"""The part of the layer that covers the agent's directory. It shows only the modules of the users' commands."""
_MODULES = f"{_DATA}/{MODULES_DIRECTORY}"
_EMPTY = "ro,nosuid,nodev,noexec,size=4k,mode=755"


def make_directories(delta: Path, session: Session, *, host_network: bool) -> None:
    """Create the container's /tmp and /run in its layer. Raises OSError on failure."""
    private = (RUN, HOST_RUN, SESSIONS, OWN_QUEUES, launcher.JOB_DIRECTORY, launcher.AGENT_DIRECTORY)
    for path in (*private, _DATA, _MODULES):
        host_user.make_directory(delta / path[1:], mode=0o755, owner=(0, 0))
    host_user.make_directory(delta / TEMPORARY[1:], mode=0o1777, owner=(0, 0))
    user_directory = delta / SESSIONS[1:] / str(session.uid)
    host_user.make_directory(user_directory, mode=0o700, owner=(0, 0))
    os.chown(user_directory, session.uid, session.gid)
    hidden = set(private)
    if not host_network:
        hidden.add(name_service.NSCD)
    for name in os.listdir(RUN):
        if f"{RUN}/{name}" not in hidden:
            os.symlink(f"{HOST_RUN}/{name}", delta / RUN[1:] / name)


def etc_mounts(directory: Path, spec: ContainerSpec) -> Iterator[tuple[Path, str]]:
    """Write the files that replace those in the host's /etc, and yield each with its target."""
    host_user.make_directory(directory, mode=0o755, owner=(0, 0))
    for name, text in host_user.etc_overrides(spec).items():
        target = os.path.realpath(f"/etc/{name}")
        if os.path.exists(target):
            host_user.write_file(directory / name, text.encode(errors="surrogateescape"), mode=0o644, owner=(0, 0))
            yield directory / name, target


def _restricted_devices(spec: ContainerSpec) -> Iterator[Device]:
    """Yield the job's devices whose files on the host deny its user the access that the job was granted.

    Only these are covered with a copy. LXC opens every mount target, which fails for a device without a driver.
    """
    session = spec.session
    assert session is not None, "the login profile requires a host user"
    for device in spec.limits.devices:
        _, _, access_letters = device.rule.rpartition(" ")
        granted = set(access_letters) - {"m"}  # mknod is not a file permission
        permitted = access_of(device.path.stat(), session.uid, (session.gid, *session.groups))
        if device.open and not granted.issubset(permitted):
            yield device


def lines(spec: ContainerSpec, paths: LxcPaths) -> Iterator[Line]:
    """Yield the keys for the container's mounts. /run is assembled in the staged layer, and then mounted as a whole."""
    layer = paths.staged_layer
    yield "lxc.autodev", 0
    yield "lxc.mount.auto", "proc:rw"
    yield from control_groups(paths, writable=False, target=f"{layer}/sys")  # CGROUPS still holds their sources
    yield mount_entry("none", CGROUPS, "fofoca-detach", "optional")  # join.c unmounts the host's cgroups instead
    if not spec.host_network:  # sysfs shows the interfaces of the network in which it was mounted
        yield mount_entry("sysfs", "/sys", "sysfs", "rw,nosuid,nodev,noexec")
    yield mount_entry(f"{layer}/sys", CGROUPS, "none", "rbind")
    yield mount_entry("/dev/pts", "/dev/pts", "none", "bind")  # LXC removes the topmost mount at this path
    for device in _restricted_devices(spec):
        yield mount_entry(paths.devices / device.file_name, os.path.realpath(device.path), "none", "bind,optional")
    for target, size_bytes in paths.in_memory:
        yield mount_entry("tmpfs", target, "tmpfs", f"{TMPFS_OPTIONS},size={size_bytes}")
    for target in (f"{layer}{OWN_QUEUES}", *filter(os.path.isdir, [QUEUES])):
        yield mount_entry("mqueue", target, "mqueue", "rw,nosuid,nodev,noexec")
    for source, target in paths.mounts:
        yield mount_entry(source, target, "none", "bind,ro")
    if os.path.isdir(SESSIONS):
        yield mount_entry("tmpfs", SESSIONS, "tmpfs", _EMPTY)
    yield mount_entry(RUN, f"{layer}{HOST_RUN}", "none", "rbind")
    for source, target in paths.host_folders:
        yield mount_entry(source, f"{layer}{target}", "none", "bind")
    # The mount that covers the agent's directory hides the sources of all others, so it comes last.
    for target in sorted((RUN, TEMPORARY), key=paths.data.is_relative_to):
        yield mount_entry(f"{layer}{target}", target, "none", "rbind")
    if not any(map(paths.data.is_relative_to, (RUN, TEMPORARY))):
        yield mount_entry(paths.data / MODULES_DIRECTORY, f"{layer}{_MODULES}", "none", "bind,ro,optional")
        yield mount_entry(f"{layer}{_DATA}", str(paths.data), "none", "rbind")
