"""Check whether SELinux confines containers, and whether its policy lets them run and use their volumes."""

import errno
import os
import re
import shlex
from collections.abc import Iterable, Iterator

from node.host.mounts.volumes import VolumeRoot
from node.host.preflight.checks import Finding, Severity
from node.host.preflight.host_view import HostView
from node.host.selinux import INSTALL_MODULE, SelinuxPolicy, label_of, type_of

NAME = "SELinux policy"


def check_policy(host: HostView, volume_roots: Iterable[VolumeRoot]) -> Iterator[Finding]:
    """Query the loaded policy, if `security.selinux_context` is a container domain of the distribution."""
    policy = SelinuxPolicy(host.root)
    context = host.selinux_context
    file_context = policy.file_context(context)
    if context is None or file_context is None:
        return
    # A shell has categories that the agent's service lacks, and they would deny the access by themselves.
    agent_context = ":".join((*policy.own_context().split(":")[:3], *context.split(":")[3:]))
    try:
        # Only Fofoca's module grants this permission. It applies both to the agent and to root's shell.
        has_module = policy.allows(context, agent_context, "unix_stream_socket", "connectto")
    except OSError as error:
        if error.errno == errno.EINVAL:
            fix = "install the distribution's container policy, or correct security.selinux_context"
            yield Finding(NAME, Severity.ERROR, f"does not define {context}", "containers cannot start", fix)
        else:
            meaning = "its rules for containers were not checked"
            fix = "run this check as root, with SELinux enabled"
            yield Finding(NAME, Severity.NOTE, f"cannot be queried: {error.strerror}", meaning, fix)
        return
    if has_module:
        yield Finding(NAME, Severity.OK, "has Fofoca's module")
    else:
        severity = Severity.ERROR if policy.is_enforced else Severity.WARNING
        meaning = "containers do not work while SELinux is enforcing"
        yield Finding(NAME, severity, "lacks Fofoca's module", meaning, INSTALL_MODULE)
    if host.selinux_host_accounts:
        meaning = "jobs from sbatch fail unless your own rules let containers use the host's files"
        fix = "set security.selinux_host_accounts = false in agent.toml, and restart the agent"
        yield Finding("SELinux context of host accounts", Severity.WARNING, context, meaning, fix)
    for root in volume_roots:
        if root.unavailable_reason() is None:  # Other roots are not offered at all.
            yield from _check_volume(policy, root, context, type_of(file_context))


def _check_volume(policy: SelinuxPolicy, root: VolumeRoot, context: str, file_type: str) -> Iterator[Finding]:
    label = label_of(root.path)
    access = "write" if root.writable else "read"
    if policy.allows(context, label, "file", access):
        return
    path = os.path.realpath(root.path)
    pattern = shlex.quote(f"{re.escape(path)}(/.*)?")
    yield Finding(
        name=f"SELinux label of volume {root.name}",
        severity=Severity.WARNING,
        found=type_of(label),
        meaning=f"containers cannot {access} its files. Relabel it only if no other program uses it",
        fix=f"semanage fcontext -a -t {file_type} {pattern} && restorecon -R {shlex.quote(path)}",
    )
