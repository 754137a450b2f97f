"""The files that all containers of one agent share: filters, the launcher, and empty directories to mount on.

Also chooses how containers see their images, which depends on the host's file system.
"""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path

from node.base import logs
from node.base.host.cgroups import VISIBLE_CONTROLLERS_V1
from node.base.host.durable_file import ensure_content
from node.base.host.mounts.idmap import IdmappedMounts, MountError
from node.base.host.mounts.image_layers import (
    USER_XATTR,
    ShiftedCopies,
    directory_changes_error,
    overlay_options,
    probe_overlay,
)
from node.containers.runtime import launcher
from node.containers.runtime.lxc import seccomp, supplementary_groups
from node.containers.runtime.spec import USER_RANGE, ContainerSpec

SHARED_FILTER = "seccomp"
"""The name of the usual filter, which lies below a runtime's root from its first start to its purge."""

log = logs.get("runtime")


class SharedFiles:
    """The shared files below `root`, made when the agent starts."""

    def __init__(self, root: Path, supervisor_denied: frozenset[str]) -> None:
        """`closed`: system calls that the supervisor forbids on request."""
        tracing = seccomp.allowed_tracing_calls(os.uname().release)
        self.seccomp = root / SHARED_FILTER
        ensure_content(self.seccomp, seccomp.profile())
        self.seccomp_supervised = root / "seccomp.beside"
        ensure_content(self.seccomp_supervised, seccomp.profile(supervisor_denied | tracing))
        self.seccomp_host_users = root / "seccomp.users"
        ensure_content(self.seccomp_host_users, seccomp.profile(seccomp.HOST_USER_CALLS))
        self.apparmor = root / "apparmor"
        self.empty = root / "empty"
        self.empty.mkdir(exist_ok=True)
        self.empty.chmod(0o755)
        self.group_points = root / "groups"
        for controller in VISIBLE_CONTROLLERS_V1:
            (self.group_points / controller).mkdir(mode=0o755, parents=True, exist_ok=True)
        self.group_points.chmod(0o755)  # independent of the agent's umask
        self.launcher = launcher.build(root / "bin")
        self.can_set_groups = supplementary_groups.enable_launcher(self.launcher)

    def filter_for(self, spec: ContainerSpec) -> Path:
        """Return the usual one. With CAP_SYS_PTRACE a container could take hold of what enters it, before that has
        given up its host's rights."""
        if spec.session is not None:
            return self.seccomp_host_users
        return self.seccomp if "sys_ptrace" in spec.privileges.capabilities else self.seccomp_supervised

    def remove(self) -> None:
        """Remove them when no containers are left. The launcher and other compiled programs stay."""
        for file in (self.seccomp, self.seccomp_supervised, self.seccomp_host_users, self.apparmor):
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
    """Return the way to show images to containers on this host."""
    copies = ShiftedCopies(root / "copies", USER_RANGE)
    try:
        reason = probe_overlay(root, idmapped=True)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        # There is no room to try it: it is as it was for the containers that were started here.
        reason = str(error) if (root / "copies").exists() else None
    if reason is not None:
        log.warning("idmapped layers are unavailable, so images are copied for each owner", why=reason)
        return copies
    copies.release_all()  # of an older kernel, and so of containers that ended with it
    return IdmappedMounts(root / "mounts", USER_RANGE)
