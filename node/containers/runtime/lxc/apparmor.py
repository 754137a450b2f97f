"""Generates and loads an AppArmor profile for containers, if the kernel has AppArmor.

It is a second line of defence: user namespace, seccomp and capabilities together forbid all of this already.

Owns the text (apparmor.d(5)) and its loading by apparmor_parser. The profile includes no files, because hosts have
different ones. LXC changes to the profile in the last step before a container's init, so it does not hinder LXC's own
mounts.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from node.base.host.durable_file import ensure_content

NAME = "fofoca-container"
SYSTEMD_PROFILE = f"{NAME}-systemd"
LXC_DEFAULT_PROFILE = "lxc-container-default-cgns"
ENABLED = Path("/sys/module/apparmor/parameters/enabled")
LOADED = Path("/sys/kernel/security/apparmor/profiles")
LOAD_TIMEOUT_S = 20.0

DENIED_PATHS = (
    "/proc/kcore",
    "/proc/kmem",
    "/proc/mem",
    "/proc/sysrq-trigger",
    "/sys/firmware/**",
    "/sys/fs/bpf/**",
    "/sys/kernel/debug/**",
    "/sys/kernel/security/**",
    "/sys/kernel/tracing/**",
)
"""Paths that may be neither read nor written."""

READ_ONLY_PATHS = ("/proc/acpi/**", "/proc/bus/**", "/proc/fs/**", "/proc/irq/**", "/proc/sys/**")
SYS_EXCEPT_CGROUP = ("/sys/[^f]**", "/sys/f[^s]**", "/sys/fs/[^c]**", "/sys/fs/c[^g]**")
"""All of /sys but /sys/fs/cgroup: what is denied no other rule can allow."""


def select_profile(loaded: str, *, systemd: bool) -> str:
    """Return a container's profile, by what `ensure` returned."""
    return SYSTEMD_PROFILE if systemd and loaded == NAME else loaded


def profiles() -> str:
    return profile() + profile(SYSTEMD_PROFILE, SYS_EXCEPT_CGROUP)


def profile(name: str = NAME, read_only_sys: tuple[str, ...] = ("/sys/**",)) -> str:
    """`of_sys`: what of /sys may only be read."""
    rules = [
        "file,",
        "network,",
        "capability,",
        "unix,",
        "dbus,",
        f"signal (send, receive) peer={name},",
        # No peer is named for incoming access, because AppArmor 4 gives lxc-attach and lxc-execute their own labels.
        # The sender's profile must allow the access too, so containers with different profiles remain separated.
        "signal (receive),",
        f"ptrace (trace, read, tracedby, readby) peer={name},",
        "ptrace (tracedby, readby),",
        "deny mount,",
        "deny umount,",
        "deny remount,",
        "deny pivot_root,",
        "deny capability mac_admin,",
        "deny capability mac_override,",
        *(f"deny {path} rwklx," for path in DENIED_PATHS),
        *(f"deny {path} wkl," for path in (*READ_ONLY_PATHS, *read_only_sys)),
    ]
    body = "".join(f"  {rule}\n" for rule in rules)
    return f"profile {name} flags=(attach_disconnected,mediate_deleted) {{\n{body}}}\n"


def ensure(file: Path) -> str | None:
    """Load the profiles, written to `file`, and return the usual one's name.

    If that fails: LXC's own profile if it is loaded, else `unconfined`. None: the kernel has no AppArmor. Blocks for up
    to a second.
    """
    try:
        if ENABLED.read_text().strip() != "Y":
            return None
        ensure_content(file, profiles())
        if _load(file):
            return NAME
        loaded = LOADED.read_text() if LOADED.exists() else ""
    except OSError:
        return None
    return LXC_DEFAULT_PROFILE if f"{LXC_DEFAULT_PROFILE} " in loaded else "unconfined"


def _load(file: Path) -> bool:
    parser = shutil.which("apparmor_parser") or shutil.which("apparmor_parser", path="/usr/sbin:/sbin")
    if parser is None:
        return False
    command = [parser, "--replace", "--skip-cache", str(file)]
    try:
        return subprocess.run(command, capture_output=True, timeout=LOAD_TIMEOUT_S, check=False).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False
