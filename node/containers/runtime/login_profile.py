"""Decide whether a container may have the login profile, in which it has no user namespace.

The host's root then sets up the container, and set-user-id programs work in it. A user who could choose a mount or a
line of /etc/hosts could therefore become root. Only the fields listed here may differ from their defaults, so a new
field selects the sandbox until someone has reviewed it.
"""

from dataclasses import fields, replace

from node.containers.runtime.spec import ContainerSpec, FileMounts, Privileges

_APPLIED_AS_THE_USER = ("argv", "env", "workdir", "script", "session")
_CHOSEN_BY_THE_NODE = (
    "name",
    "hostname",
    "user_base",
    "host_folders",
    "host_network",
    "reuse",
    "labels",
    "write_lease",
    "output_lock",
    "output_quota_bytes",
)
_LIMITS = ("memory_bytes", "cpu_milli", "cpu_limit_milli", "pids_max", "oom_score", "limits", "log_bytes_max")
_SIGNALS = ("time_limit_s", "stop_grace_s", "stop_signal", "warn_signal", "warn_s", "warn_alone", "warn_steps")
_FREE = {*_APPLIED_AS_THE_USER, *_CHOSEN_BY_THE_NODE, *_LIMITS, *_SIGNALS, "stdin_open", "files", "privileges"}
_DEFAULTS = ContainerSpec(name="defaults", argv=("true",))
_FIXED = tuple(field.name for field in fields(ContainerSpec) if field.name not in _FREE)


def is_eligible(spec: ContainerSpec) -> bool:
    """Return whether a container runs as a host user on the host's file system, without any setup of its own."""
    return (
        spec.session is not None
        and spec.host_folders is not None
        and spec.host_folders.system
        and replace(spec.files, root_bytes=0, shm_bytes=0) == FileMounts()
        and replace(spec.privileges, selinux_context=None) == Privileges()
        and all(getattr(spec, name) == getattr(_DEFAULTS, name) for name in _FIXED)
    )
