"""The errors that container runtimes raise."""

from collections.abc import Sequence

FEATURE_DESCRIPTIONS = {
    "rootfs": "images",
    "user_base": "user ID mapping",
    "user": "running as another user",
    "groups": "supplementary groups",
    "hostname": "setting the host name",
    "memory": "memory limits",
    "cpu": "CPU limits",
    "pids": "process limits",
    "tmpfs": "tmpfs mounts",
    "network": "container networks",
    "volumes": "volumes",
    "scratch": "scratch space",
    "secrets": "secrets and config files",
    "read_only_root": "a read-only root file system",
    "root_bytes": "limiting the size of the root file system",
    "shm": "setting the shared memory size",
    "capabilities": "changing capabilities",
    "seccomp": "seccomp profiles",
    "masked_paths": "masking paths",
    "selinux": "SELinux contexts",
    "limits": "cgroup limits",
    "devices": "devices",
    "rlimits": "rlimits",
    "freeze": "freezing tasks",
    "enter": "entering a running task or copying its files",
    "session": "standard input or a terminal",
    "host_folders": "access to the host's directories or network",
    "script": "batch scripts",
    "reuse": "container reuse",
    "sysctls": "sysctls",
    "systemd": "running systemd",
    "root_volume": "a volume at /",
    "result_file": "a result file",
}
"""How error messages describe each runtime feature to a user."""

NO_OTHER_USER = "only a task that has an image and no host account can run a command as another user. Omit --user"


class ContainerError(Exception):
    """The base class of the runtimes' errors."""


class SpecError(ContainerError, ValueError):
    """A container spec is invalid. The message names the field, its value and the valid values. Nothing was changed."""


class UnsupportedError(ContainerError):
    """A spec requires features that this runtime does not have. Nothing was changed."""

    def __init__(self, runtime: str, features: Sequence[str]) -> None:
        described = ", ".join(FEATURE_DESCRIPTIONS[feature] for feature in features)
        super().__init__(f"this node's {runtime} runtime does not support {described}")
        self.runtime = runtime
        self.features = tuple(features)


class UnknownContainerError(ContainerError):
    """The runtime's directory has no container with this name."""


class _ContainerOperationError(ContainerError):
    """An operation on one container failed. `reason` is a phrase that can be shown to an operator."""

    text = "container {}: {}"

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(self.text.format(name, reason))
        self.name = name
        self.reason = reason


class StartError(_ContainerOperationError):
    """The container's command never ran. The caller must still call `remove`."""

    text = "container {} did not start: {}"


class UpdateError(_ContainerOperationError):
    """A running container's limits could not be changed. The previous limits remain in effect."""

    text = "Cannot change the limits of container {}: {}."


class FreezeError(_ContainerOperationError):
    """A container could not be frozen or thawed."""


class SignalError(_ContainerOperationError):
    """A signal could not be sent to a container."""

    text = "Cannot send a signal to container {}: {}."


class EnterError(_ContainerOperationError):
    """A command cannot be run inside a container, usually because the container is not running."""

    text = "Cannot run a command in container {}: {}."


class UnavailableError(ContainerError):
    """The requested runtime cannot work on this host. The message states what is missing."""
