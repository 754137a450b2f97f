"""Generate and load the AppArmor profiles for containers, if the kernel has AppArmor.

AppArmor is a second line of defence. The user namespace, seccomp and capabilities already forbid everything that the
profiles deny.

The profiles (see apparmor.d(5)) include no other files, because those differ between hosts. LXC switches to the profile
just before it runs a container's init, so the profile does not block LXC's own mounts.
"""

import subprocess
from pathlib import Path

from node.host import bundled_programs
from node.host.durable_file import read_text_or_empty

NAME = "fofoca-container"
SYSTEMD_PROFILE = f"{NAME}-systemd"
NESTING_PROFILE = f"{NAME}-nesting"
LXC_DEFAULT_PROFILE = "lxc-container-default-cgns"
ENABLED = Path("/sys/module/apparmor/parameters/enabled")
LOADED = Path("/sys/kernel/security/apparmor/profiles")
ABI_4 = Path("/etc/apparmor.d/abi/4.0")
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
"""Paths that containers can neither read nor write."""

READ_ONLY_PATHS = ("/proc/acpi/**", "/proc/bus/**", "/proc/fs/**", "/proc/irq/**", "/proc/sys/**")
SYS_EXCEPT_CGROUP = ("/sys/[^f]**", "/sys/f[^s]**", "/sys/fs/[^c]**", "/sys/fs/c[^g]**")
"""Patterns for all of /sys except /sys/fs/cgroup. They are needed because no rule can override a deny rule."""


def select_profile(loaded: str, *, systemd: bool, nesting: bool = False) -> str:
    """Return the profile name for a container. `loaded` is the profile that `ensure` returned."""
    if nesting and loaded == NAME:
        return NESTING_PROFILE
    return SYSTEMD_PROFILE if systemd and loaded == NAME else loaded


def profiles() -> str:
    """Return all profiles. AppArmor 4 can require a rule for user namespaces, which earlier parsers reject."""
    return (
        profile()
        + profile(SYSTEMD_PROFILE, SYS_EXCEPT_CGROUP)
        + profile(NESTING_PROFILE, SYS_EXCEPT_CGROUP, may_mount=True, userns=ABI_4.exists())
    )


def profile(
    name: str = NAME, read_only_sys: tuple[str, ...] = ("/sys/**",), *, may_mount: bool = False, userns: bool = False
) -> str:
    """Return the text of a profile. `read_only_sys` lists the parts of /sys that are read-only."""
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
        *(f"{'' if may_mount else 'deny '}{rule}," for rule in ("mount", "umount", "remount", "pivot_root")),
        "deny capability mac_admin,",
        "deny capability mac_override,",
        *(f"deny {path} rwklx," for path in DENIED_PATHS),
        *(f"deny {path} wkl," for path in (*READ_ONLY_PATHS, *read_only_sys)),
    ]
    if userns:
        rules.append("userns,")
    body = "".join(f"  {rule}\n" for rule in rules)
    return f"profile {name} flags=(attach_disconnected,mediate_deleted) {{\n{body}}}\n"


def ensure() -> tuple[str | None, str]:
    """Load the profiles, and return the name of the default profile and the error of a failed load.

    The name is None if the kernel has no AppArmor. After an error, it is that of LXC's own profile if that is loaded,
    and otherwise `unconfined`. The node then runs tasks only if its operator accepts that. This call blocks for up to a
    second.
    """
    if read_text_or_empty(ENABLED).strip() != "Y":
        return None, ""
    error = _load()
    if not error:
        return NAME, ""
    return LXC_DEFAULT_PROFILE if f"{LXC_DEFAULT_PROFILE} " in read_text_or_empty(LOADED) else "unconfined", error


def _load() -> str:
    parser = bundled_programs.find("apparmor_parser", "/usr/sbin", "/sbin")
    if parser is None:
        return "apparmor_parser is not installed"
    command = [parser, "--replace", "--skip-cache"]
    try:
        subprocess.run(command, input=profiles().encode(), capture_output=True, timeout=LOAD_TIMEOUT_S, check=True)
    except subprocess.CalledProcessError as error:
        return f"apparmor_parser failed: {' '.join(error.stderr.decode(errors='replace').split())[-200:]}"
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"apparmor_parser failed: {error}"
    return ""
