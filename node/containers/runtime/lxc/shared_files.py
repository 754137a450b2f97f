"""The files that all containers of an agent share: seccomp filters, the launcher and empty mount points.

This module also chooses between idmapped mounts and copies for images, depending on the host's file system.
"""

import errno
import shutil
from pathlib import Path

from node.base import logs
from node.containers.runtime import launcher
from node.containers.runtime.lxc import seccomp, supplementary_groups
from node.containers.runtime.spec import USER_RANGE, ContainerSpec
from node.host.cgroups import VISIBLE_CONTROLLERS_V1
from node.host.durable_file import ensure_content
from node.host.mounts.idmap import IdmappedMounts, MountError
from node.host.mounts.image_layers import (
    USER_XATTR,
    ShiftedCopies,
    directory_changes_error,
    overlay_options,
    probe_overlay,
)

SHARED_FILTER = "seccomp"
"""The file name of the default filter. It exists below a runtime's root from the first start until the purge."""

log = logs.get("runtime")


class SharedFiles:
    """The shared files below `root`, which are created when the agent starts."""

    def __init__(self, root: Path, supervisor_denied: frozenset[str]) -> None:
        """`supervisor_denied` lists the system calls that the supervisor itself blocks on request."""
        allowed = supervisor_denied | seccomp.TRACING
        self.seccomp = root / SHARED_FILTER
        ensure_content(self.seccomp, seccomp.profile())
        self.seccomp_supervised = root / "seccomp.beside"
        ensure_content(self.seccomp_supervised, seccomp.profile(allowed))
        self.seccomp_devices = root / "seccomp.devices"
        ensure_content(self.seccomp_devices, seccomp.profile(allowed | seccomp.MEMORY_POLICY))
        self.seccomp_host_users = root / "seccomp.users"
        ensure_content(self.seccomp_host_users, seccomp.profile(seccomp.HOST_USER_CALLS))
        self.seccomp_shared_files = root / "seccomp.shared"
        ensure_content(self.seccomp_shared_files, seccomp.profile(seccomp.HOST_USER_CALLS) + seccomp.without_set_id())
        self.seccomp_nesting = root / "seccomp.nesting"
        ensure_content(self.seccomp_nesting, seccomp.profile(seccomp.NESTING))
        self.empty = root / "empty"
        self.empty.mkdir(exist_ok=True)
        self.empty.chmod(0o755)
        self.group_points = root / "groups"
        for controller in VISIBLE_CONTROLLERS_V1:
            (self.group_points / controller).mkdir(mode=0o755, parents=True, exist_ok=True)
        self.group_points.chmod(0o755)  # override the umask
        self.launcher = launcher.build(root / "bin")
        self.can_set_groups = supplementary_groups.enable_launcher(self.launcher)

    def filter_for(self, spec: ContainerSpec) -> Path:
        """Return the built-in seccomp filter for a container.

        A container with CAP_SYS_PTRACE gets the strictest filter. It could otherwise trace an attaching process before
        that process has dropped its host privileges.
        """
        if spec.host_folders is not None and spec.host_folders.shared:
            return self.seccomp_shared_files
        if spec.session is not None:
            return self.seccomp_host_users
        if spec.privileges.nesting:
            return self.seccomp_nesting
        if "sys_ptrace" in spec.privileges.capabilities:
            return self.seccomp
        has_assigned_device = any(device.open for device in spec.limits.devices)
        if has_assigned_device:
            return self.seccomp_devices
        return self.seccomp_supervised

    def remove(self) -> None:
        """Remove the shared files after the last container is gone. The launcher and other compiled programs remain."""
        for file in (
            self.seccomp,
            self.seccomp_supervised,
            self.seccomp_devices,
            self.seccomp_host_users,
            self.seccomp_nesting,
        ):
            file.unlink(missing_ok=True)
        self.empty.rmdir()
        shutil.rmtree(self.group_points)


def root_options(root: Path) -> str:
    """Return the overlayfs options for containers in a user namespace, and log a warning if they are insufficient."""
    try:
        if reason := directory_changes_error(root):
            log.warning(
                "containers cannot remove or rename an image's directories; run `fofoca node check`", why=reason
            )
        return overlay_options(root)
    except (OSError, MountError) as error:
        # The agent must also start on a full disk. Every supported kernel has this option.
        log.warning("cannot probe the options of overlayfs", using=USER_XATTR, why=str(error))
        return USER_XATTR


def image_layers(root: Path) -> IdmappedMounts | ShiftedCopies:
    """Return the provider of image layers that works on this host."""
    copies = ShiftedCopies(root / "copies", USER_RANGE)
    try:
        reason = probe_overlay(root, idmapped=True)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        # The disk is too full for the probe, so keep the method that earlier containers used.
        reason = str(error) if (root / "copies").exists() else None
    if reason is not None:
        log.warning("idmapped layers are unavailable, so images are copied for each owner", why=reason)
        return copies
    copies.release_all()  # left from an older kernel, and no longer in use
    return IdmappedMounts(root / "mounts", USER_RANGE)
