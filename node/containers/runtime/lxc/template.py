"""Turn a prepared container into the template from which a range's workers create one container per task.

The template container is never started. Its files are copied to the range's directory with a placeholder instead of its
name, and supervise_template.c replaces the placeholder with each task's name. There is therefore only one
implementation of a container's configuration, limits and mounts.

    config   The LXC configuration, without the keys that differ between tasks.
    command  The lxc-execute command and its environment, as encoded by launcher.py.
    groups   The cgroups to create before LXC starts, in order. A line is `PATH` for a group
             or `PATH VALUE` for a write.
    layer    The writable layer, parents first. An entry is three NUL-terminated fields:
             `KIND MODE UID GID`, the path, and a symlink's target. KIND is d for a directory,
             l for a symlink, e for an empty file, and f for a file with per-task content.

A task's record has its own configuration keys in the field C, and one field F for each entry of kind f.
"""

import hashlib
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import trio

from node.base.affinity import usable_cores
from node.containers.runtime import launcher
from node.containers.runtime.directory_pool import LAYER
from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc import config, mounts, network
from node.containers.runtime.lxc.limits import group_limits
from node.containers.runtime.lxc.supplementary_groups import with_groups_launcher
from node.containers.runtime.range_directory import argument_fields
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.workers import Directives, Template
from node.host.cgroups import Cgroups
from node.host.cgroups.replay import creation_steps

ENTRIES_MAX = 128
FILE_BYTES_MAX = 200_000
"""The worker's buffers have 256 KiB, which must also hold a task's own keys."""
STARTS_AT_ONCE = max(2, min(8, len(usable_cores())))
"""The number of containers that the workers of one range start concurrently."""


def unsupported_reason(spec: ContainerSpec) -> str:
    """Return what the node or the image adds to a container that a template cannot provide, or "" if there is nothing.

    The option table has already excluded the job's own options that need a setup for each task.
    """
    needs = {
        "a host account or host files": spec.session is not None or spec.host_folders is not None or spec.host_files,
        "the node's limit on the root file system": spec.files.root_bytes,
        "systemd": spec.systemd,
        "a volume that cannot be idmapped": spec.volume_owner is not None,
        "a tmpfs with initial content": mounts.plan(spec).over_image,
    }
    for reason, applies in needs.items():
        if applies:
            return reason
    return ""


@dataclass(frozen=True, slots=True)
class PreparedContainer:
    """The parts of a container that the runtime has prepared, as it would start it."""

    spec: ContainerSpec
    directory: Path
    staging: Path
    """The directory of its staged volumes, which the tasks' containers share."""
    lock: Path
    """The file that LXC creates for it and does not remove."""
    directives: Directives
    command: Sequence[str]
    environment: Mapping[str, str]
    has_groups: bool
    """Whether the agent has created its cgroups, as opposed to leaving them to the supervisor."""


class LxcTemplate(Template):
    """The template of one range. The constructor reads the prepared container, and raises StartError or OSError."""

    def __init__(self, prepared: PreparedContainer, cgroups: Cgroups) -> None:
        spec = prepared.spec
        self.name = spec.name
        self._cgroup_root = cgroups.root
        self._common_variables = frozenset(name for name, _ in spec.env)
        self._arguments = config.arguments(with_groups_launcher(spec))
        self._own_files: list[str] = []
        entries = list(self._entries(prepared.directory, LAYER, network.etc_files(spec)))
        layer = os.fsencode("".join(entries))
        steps = creation_steps(cgroups, spec.name, group_limits(spec)) if prepared.has_groups else ()
        shared_config = self._generalize(config.without_task_keys((prepared.directory / "config").read_text()))
        self._files = {
            "config": shared_config.replace(self._generalize(prepared.staging), str(prepared.staging)).encode(),
            "command": launcher.encode_command(list(map(self._generalize, prepared.command)), prepared.environment),
            "groups": self._generalize("\n".join(steps)).encode(),
            "layer": layer,
        }
        if len(entries) > ENTRIES_MAX or max(map(len, self._files.values())) > FILE_BYTES_MAX:
            raise StartError(spec.name, "it has too many mounts or variables for a template")
        directives = [*prepared.directives, ("workdir", prepared.directory), ("lxc_lock", prepared.lock)]
        self._directives: Directives = [
            *((key, self._generalize(value)) for key, value in directives),
            ("placeholder", self._generalize(spec.name)),
            ("shape", hashlib.sha256(layer).hexdigest()),
            ("starts_at_once", STARTS_AT_ONCE),
        ]

    def _generalize(self, value: object) -> str:
        """Replace the template's name with the placeholder."""
        return str(value).replace(self.name, f"<{self.name}>")

    def _entries(self, top: Path, path: str, etc: Mapping[str, str]) -> Iterator[str]:
        """Yield the entries of the file `layer` for `path` and everything below it."""
        status = os.lstat(f"{top}/{path}")
        name = path.removeprefix(f"{LAYER}/delta/etc/")
        if stat.S_ISDIR(status.st_mode):
            kind = "d"
        elif stat.S_ISLNK(status.st_mode):
            kind = "l"
        elif name in etc:
            kind = "f"
            self._own_files.append(name)
        elif stat.S_ISREG(status.st_mode) and status.st_size == 0:
            kind = "e"
        else:
            raise StartError(self.name, f"a template cannot contain the file {path}")
        target = os.readlink(f"{top}/{path}") if kind == "l" else ""
        yield f"{kind} {stat.S_IMODE(status.st_mode):o} {status.st_uid} {status.st_gid}\0{path}\0{target}\0"
        # A reused directory also has the work directory of overlayfs next to the layer.
        if path == LAYER:
            children = ["delta"]
        else:
            children = sorted(os.listdir(f"{top}/{path}")) if kind == "d" else []
        for child in children:
            yield from self._entries(top, f"{path}/{child}", etc)

    def files(self, spec: ContainerSpec) -> Mapping[str, bytes]:
        return self._files

    async def enter(self, spec: ContainerSpec) -> Directives:
        await trio.lowlevel.checkpoint()
        return list(self._directives)

    def task_fields(self, spec: ContainerSpec) -> Iterator[str]:
        variables = [(name, value) for name, value in spec.env if name not in self._common_variables]
        yield f"n{spec.name}"
        yield f"C{config.task_text(spec, f'{self._cgroup_root}/{spec.name}', variables)}"
        yield from argument_fields(self._arguments, config.arguments(with_groups_launcher(spec)))
        etc = network.etc_files(spec)
        yield from (f"F{etc[name]}" for name in self._own_files)
