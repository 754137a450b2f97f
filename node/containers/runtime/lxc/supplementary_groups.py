"""Give a container's command supplementary groups, which LXC supports only since 6.0.6.

If a command has such groups, the container's init stays root and executes the launcher, which is mounted in the
container. The launcher switches to the user and all groups, and then executes the command.
"""

from dataclasses import replace
from pathlib import Path

from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.exec_failure import HEAD_BYTES, elf_loader
from node.containers.runtime.lxc.paths import PROGRAM
from node.containers.runtime.spec import ContainerSpec

REQUIRED_CAPABILITIES = {"setuid", "setgid"}
TRAVERSABLE = 0o111


def enable_launcher(program: Path | None) -> bool:
    """Make the launcher accessible to containers if it is statically linked, and return whether it is.

    Only a static launcher runs in every image.
    """
    if program is None:
        return False
    with program.open("rb") as opened:
        if elf_loader(opened.read(HEAD_BYTES)):
            return False
    # The directory may be a part of the installed package, from which other users must still be able to import.
    mode = program.parent.stat().st_mode
    if mode & TRAVERSABLE != TRAVERSABLE:
        program.parent.chmod(mode | TRAVERSABLE)
    return True


def groups_prefix(spec: ContainerSpec) -> tuple[str, ...]:
    """Return the command prefix that sets the supplementary groups, or an empty tuple if none is needed.

    Unless the job added groups, there is no prefix if the command lacks the capabilities to change groups, or if it
    runs as root, which gains nothing from them.
    """
    uid, gid = spec.user
    sets_image_groups = spec.groups and uid != 0 and set(spec.privileges.capabilities) >= REQUIRED_CAPABILITIES
    if not sets_image_groups and not spec.added_groups:
        return ()
    groups = sorted({gid, *spec.groups, *spec.added_groups})
    return PROGRAM, "as", str(uid), str(gid), ",".join(map(str, groups))


def enters_workdir_itself(spec: ContainerSpec) -> bool:
    """Return whether the launcher must change the directory. LXC does so as root, which a file server may refuse."""
    uid, _ = spec.user
    in_volume = any(f"{spec.workdir}/".startswith(f"{volume.target}/") for volume in spec.files.volumes)
    return spec.volume_owner is not None and uid != 0 and in_volume


def with_groups_launcher(spec: ContainerSpec) -> ContainerSpec:
    """Return the spec for LXC to start, with root's ids and the launcher before the command.

    The launcher loses its extra capabilities when it switches to a non-root user, and no program can regain them.
    Raises StartError if the groups cannot be set.
    """
    if enters_workdir_itself(spec):
        spec = replace(spec, argv=(PROGRAM, "in", spec.workdir, *spec.argv), workdir="/")
    prefix = groups_prefix(spec)
    if not prefix:
        return spec
    capabilities = set(spec.privileges.capabilities)
    uid, _ = spec.user
    if uid != 0:
        capabilities |= REQUIRED_CAPABILITIES
    elif "setgid" not in capabilities:
        raise StartError(spec.name, "adding groups for root requires the setgid capability, so do not drop it")
    privileges = replace(spec.privileges, capabilities=tuple(sorted(capabilities)))
    return replace(spec, argv=prefix + spec.argv, user=(0, 0), privileges=privileges)
