"""A container's seccomp profile, capabilities and masked paths, within the limits that operators allow.

Some protections always apply and have no option: a user namespace, a system call filter, masked
files in /proc and /sys, and no inherited file descriptors.
"""

import re
from collections.abc import Iterator

from scheduler.model.spec.files import Need
from scheduler.model.spec.part import Part, require

CAPABILITIES_MAX = 41
MASKED_MAX = 32
GROUPS_MAX = 32
ALL = "all"

CAPABILITIES = frozenset((
    "audit_control", "audit_read", "audit_write", "block_suspend", "bpf", "checkpoint_restore", "chown",
    "dac_override", "dac_read_search", "fowner", "fsetid", "ipc_lock", "ipc_owner", "kill", "lease",
    "linux_immutable", "mac_admin", "mac_override", "mknod", "net_admin", "net_bind_service", "net_broadcast",
    "net_raw", "perfmon", "setfcap", "setgid", "setpcap", "setuid", "sys_admin", "sys_boot", "sys_chroot",
    "sys_module", "sys_nice", "sys_pacct", "sys_ptrace", "sys_rawio", "sys_resource", "sys_time", "sys_tty_config",
    "syslog", "wake_alarm",
))  # fmt: skip
"""The Linux capabilities of capabilities(7), in lowercase and without the CAP_ prefix."""

CAPABILITIES_DEFAULT = frozenset((
    "chown", "dac_override", "fowner", "fsetid", "kill", "net_bind_service", "setfcap", "setgid", "setpcap", "setuid",
    "sys_chroot",
))  # fmt: skip
"""The capabilities needed by package managers and by servers that drop root. They apply only inside the user namespace.

The default excludes sys_admin, net_admin, mknod and sys_ptrace, among others. It also excludes net_raw, which would let
a task impersonate its neighbors on the bridge.
"""

_ACCOUNT = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
USER_PATTERN = re.compile(f"{_ACCOUNT.pattern}(:{_ACCOUNT.pattern})?")
_PROFILE = re.compile(r"[a-z0-9]([a-z0-9_-]{0,40}[a-z0-9])?")
# A path under /proc or /sys. The lookaheads reject the directories of processes, and the components "." and "..".
_MASKED = re.compile(r"/(proc(?!/(\d|self|thread-self))|sys)(/(?!\.{1,2}(/|$))[A-Za-z0-9_.:-]{1,128}){1,12}")


class Security(Part, frozen=True):
    """A container's seccomp profile, capabilities and masked paths, and the user that its command runs as."""

    seccomp: str = ""
    capabilities_add: tuple[str, ...] = ()
    capabilities_drop: tuple[str, ...] = ()
    masked_paths: tuple[str, ...] = ()
    user: str = ""
    groups: tuple[str, ...] = ()
    sandbox: bool = False
    api_access: bool = False
    """Whether each task gets a credential with which it acts as the job's owner, in the role `user`."""
    nesting: bool = False
    """Whether the container may create user and mount namespaces, as image builders do."""


def check(security: Security) -> None:
    profile = security.seccomp
    require(
        not profile or _PROFILE.fullmatch(profile),
        "security.seccomp",
        profile,
        "Use the name of a seccomp profile that an operator has installed.",
    )
    user = security.user
    require(not user or USER_PATTERN.fullmatch(user), "security.user", user, "Use USER or USER:GROUP.")
    require(
        len(security.groups) <= GROUPS_MAX,
        "security.groups",
        len(security.groups),
        f"A job can add at most {GROUPS_MAX} groups.",
    )
    for group in security.groups:
        require(_ACCOUNT.fullmatch(group), "security.groups", group, "Use a group name or ID.")
    _check_capabilities("security.capabilities_add", security.capabilities_add, CAPABILITIES)
    _check_capabilities("security.capabilities_drop", security.capabilities_drop, CAPABILITIES | {ALL})
    both = sorted(set(security.capabilities_add) & set(security.capabilities_drop))
    require(not both, "security.capabilities_drop", both, "A capability cannot be both added and dropped.")
    masked = security.masked_paths
    require(
        len(masked) <= MASKED_MAX, "security.masked_paths", len(masked), f"A job can mask at most {MASKED_MAX} paths."
    )
    for path in masked:
        require(_MASKED.fullmatch(path), "security.masked_paths", path, "Use a path under /proc or /sys.")


def needs(security: Security) -> Iterator[Need]:
    if security.seccomp:
        yield "seccomp", security.seccomp
    yield from (("capabilities", name) for name in sorted(set(security.capabilities_add) - CAPABILITIES_DEFAULT))


def capabilities(security: Security) -> tuple[str, ...]:
    """Return the sorted capabilities that the container's processes can have."""
    if ALL in security.capabilities_drop:
        retained: frozenset[str] = frozenset()
    else:
        retained = CAPABILITIES_DEFAULT - set(security.capabilities_drop)
    return tuple(sorted(retained | set(security.capabilities_add)))


def _check_capabilities(field: str, names: tuple[str, ...], valid_names: frozenset[str]) -> None:
    require(len(names) <= CAPABILITIES_MAX, field, len(names), f"List at most {CAPABILITIES_MAX} capabilities.")
    for name in names:
        require(name in valid_names, field, name, "Use a lowercase capability name without CAP_, such as net_raw.")
