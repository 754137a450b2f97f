"""Give the files of a container the SELinux label that the distribution's container policy requires.

Overlays and tmpfs get the label as a mount option, so images stay unchanged. A bind mount cannot have that option, so
its source is labelled on disk, but only if Fofoca owns it. Nothing here has an effect without a container domain in
`security.selinux_context`.
"""

import os
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path

from node.containers.runtime.lxc.paths import QUEUES, Line
from node.containers.runtime.spec import ContainerSpec, VolumeMount
from node.host.durable_file import closing_fd, write_durably
from node.host.mounts.volumes import open_directory, open_file
from node.host.selinux import INSTALL_MODULE, PolicyRefusal, host_policy, label_tree, set_label

_copying = threading.Lock()


def _file_context(spec: ContainerSpec) -> str | None:
    context = spec.privileges.selinux_context
    if context is None or spec.session is not None:  # A host account's job uses the host's files.
        return None
    return host_policy().file_context(context)


def require_transition(spec: ContainerSpec) -> None:
    """Raise PolicyRefusal if the policy forbids the start. LXC would only report that the command cannot run."""
    context = spec.privileges.selinux_context
    if context is None or _file_context(spec) is None:
        return
    policy = host_policy()
    try:
        is_denied = policy.is_enforced and not policy.allows(policy.own_context(), context, "process", "transition")
    except OSError as error:
        raise PolicyRefusal(f"SELinux rejects {context}: {error.strerror} (run `fofoca node check`)") from error
    if is_denied:
        raise PolicyRefusal(f"SELinux does not let the agent start containers (run `{INSTALL_MODULE}`)")


def mount_options(spec: ContainerSpec, options: str = "") -> str:
    """Return the options of a new overlay or tmpfs, with the container's label if it needs one."""
    context = _file_context(spec)
    if context is None:
        return options
    return f'{options},context="{context}"'.removeprefix(",")


def with_labels(spec: ContainerSpec, lines: Iterable[Line]) -> Iterator[Line]:
    """Yield a container's LXC keys, with labels for the file systems that LXC mounts below the root."""
    context = _file_context(spec)
    if context is None:
        yield from lines
        return
    bound_targets = set()
    for key, value in lines:
        if key != "lxc.mount.entry":
            yield key, value
            continue
        source, target, kind, options, *numbers = str(value).rsplit(" ", 5)
        if kind == "tmpfs":
            options = mount_options(spec, options)
        elif kind == "none":
            bound_targets.add(f"/{target}")
        yield key, " ".join((source, target, kind, options, *numbers))
    if bound_targets.isdisjoint(("/dev", QUEUES)):  # A volume at one of these paths must keep its label.
        yield from _hooks(context)


def _hooks(context: str) -> Iterator[Line]:
    """Yield the hooks that label two file systems without a mount option. Both run before the container's command."""
    chcon = f"/usr/bin/chcon -h {context}"  # -h does not follow a link.
    # LXC has no key for the options of /dev. It creates the files there afterwards, so they inherit the label.
    yield "lxc.hook.mount", f"{chcon} $LXC_ROOTFS_MOUNT/dev"
    # The kernel creates this file system together with the namespace, and it belongs to the host's root.
    yield "lxc.hook.start-host", f"{chcon} /proc/$LXC_PID/root{QUEUES}"


def attach_options(spec: ContainerSpec) -> tuple[str, ...]:
    """Return the options for lxc-attach, which would otherwise copy the context of PID 1.

    A context takes effect when a program is executed, so LXC's init process still has that of the agent.
    """
    context = spec.privileges.selinux_context
    return () if context is None else ("--context", context)


def label(spec: ContainerSpec, *paths: Path) -> None:
    """Label directories that the agent has created for a container, if they exist. Raises HostError or OSError."""
    context = _file_context(spec)
    if context is None:
        return
    for path in filter(Path.exists, paths):
        with closing_fd(os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)) as descriptor:
            label_tree(descriptor, context)


def label_volume(spec: ContainerSpec, volume: VolumeMount, data: Path) -> None:
    """Label a volume if it is one of the agent's directories or a user volume in the data directory `data`.

    The directories of `files.volumes` keep their labels, because other programs of the host may depend on them. Raises
    HostError or OSError.
    """
    context = _file_context(spec)
    if context is None:
        return
    if volume.owner and volume.root.path.absolute() != data / "volumes":
        return
    label(spec, *volume.layers)
    open_source = open_file if volume.is_file else open_directory
    with closing_fd(open_source(volume.root, volume.owner, volume.folder)) as descriptor:
        label_tree(descriptor, context)


def executable(spec: ContainerSpec, program: Path | None, data: Path) -> Path | None:
    """Return a helper program, or a labelled copy in the data directory. The original may belong to the package."""
    context = _file_context(spec)
    if context is None or program is None:
        return program
    copy = data / "labelled" / program.name  # The name contains a digest of the sources.
    with _copying:
        if not copy.exists():
            copy.parent.mkdir(exist_ok=True)
            copy.parent.chmod(0o711)
            write_durably(copy, program.read_bytes(), 0o755)
    copy.chmod(0o755)  # override the umask
    set_label(copy, context)
    return copy
