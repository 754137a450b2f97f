"""Gives a container's command supplementary groups, which LXC itself can do only from 6.0.6 on.

The container's init stays root and executes the launcher, which is mounted there. The launcher becomes the user with
all groups, and executes the command. This is done only if there are such groups.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.exec_failure import HEAD_BYTES, elf_loader
from node.containers.runtime.lxc.paths import PROGRAM
from node.containers.runtime.spec import ContainerSpec

REQUIRED_CAPABILITIES = {"setuid", "setgid"}


def enable_launcher(program: Path | None) -> bool:
    """Make the launcher executable for containers if it runs in any image; return whether it does."""
    if program is None:
        return False
    with program.open("rb") as opened:
        if elf_loader(opened.read(HEAD_BYTES)):
            return False
    program.parent.chmod(0o711)  # independent of the agent's umask
    return True


def groups_prefix(spec: ContainerSpec) -> tuple[str, ...]:
    """Return the words before a command that give it all groups.

    Unless the job added some, there are none if the command may not change its groups, nor for root, who gains nothing
    from them.
    """
    from_image = spec.groups and spec.user[0] and set(spec.privileges.capabilities) >= REQUIRED_CAPABILITIES
    if not from_image and not spec.added_groups:
        return ()
    uid, gid = spec.user
    return PROGRAM, "as", str(uid), str(gid), ",".join(map(str, sorted({gid, *spec.groups, *spec.added_groups})))


def with_groups_launcher(spec: ContainerSpec) -> ContainerSpec:
    """Return the spec that LXC is to start: with root's ids, and the launcher before the command.

    What the launcher needs is gone once it is another user than root, and no program gains it again. Raises StartError.
    """
    prefix = groups_prefix(spec)
    if not prefix:
        return spec
    capabilities = set(spec.privileges.capabilities)
    if not spec.user[0] and "setgid" not in capabilities:
        raise StartError(spec.name, "adding groups for root requires the setgid capability, so do not drop it")
    privileges = replace(
        spec.privileges,
        capabilities=tuple(sorted(capabilities | REQUIRED_CAPABILITIES if spec.user[0] else capabilities)),
    )
    return replace(spec, argv=prefix + spec.argv, user=(0, 0), privileges=privileges)
