"""Build the directives and the command with which a supervisor starts an LXC container."""

import os
import re
from collections.abc import Callable
from pathlib import Path

from node.containers.runtime import launcher
from node.containers.runtime.directives import (
    supervisor_options,
)
from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.index import WARM_PREFIX
from node.containers.runtime.lxc import config
from node.containers.runtime.lxc.output import steps_file
from node.containers.runtime.lxc.parts import LxcParts
from node.containers.runtime.lxc.supplementary_groups import with_groups_launcher
from node.containers.runtime.lxc.warm_containers import SOCKET
from node.containers.runtime.spec import ContainerSpec

START_TIMEOUT_S = 30.0
PID_FILE = "process-ids"
"""The file in which a node's supervisors reserve process IDs (supervise_pids.h)."""
PID_MAX_LIMIT = 1 << 22


class Launches:
    def __init__(self, parts: LxcParts, lxc_execute: str, node_number: Callable[[], int]) -> None:
        self._node_number = node_number
        self._index = parts.index
        self._cgroups = parts.cgroups
        self._joiner = parts.joiner
        self._warm = parts.warm
        self._files = parts.files
        self._lxc_execute = lxc_execute
        self._supervisors = self._cgroups.supervisor_group()
        self._pid_file = self._index.root.with_name(PID_FILE)

    def directives(self, spec: ContainerSpec) -> list[tuple[str, object]]:
        """Return the directives for the supervisor of a container, or of a task in a warm container."""
        directives: list[tuple[str, object]] = [
            ("kind", "lxc"),
            ("start_timeout_ms", int(START_TIMEOUT_S * 1000)),
            *supervisor_options(spec),
            ("owner", spec.command_host_ids[0]),
            ("native", int(is_native(spec) and not spec.within)),
            ("guest", self._warm.runner_pid_of(spec.name)),
            ("first", int(self._joiner.runs_as_init(spec))),
            ("launcher", int(config.runs_launcher(spec))),
            ("writer", int(spec.session is not None and bool(spec.session.stdout))),
        ]
        if spec.session is not None and spec.session.label:
            directives += [("label", spec.session.label), ("label_fd", 2 if spec.session.has_separate_stderr else 1)]
        if not (spec.name.startswith(WARM_PREFIX) or self._joiner.runs_as_init(spec)):
            directives += [("pid_file", self._pid_file), ("pid_max", container_pid_max())]
            if spec.session is not None or not spec.reuse:  # Reserving low IDs for each task would slow `--reuse` down.
                directives.append(("node_number", self._node_number()))
        if spec.within:
            directives += [("containers", self._index.root), ("within", spec.within)]
        if spec.session is not None and spec.within:
            groups = spec.session.gid, *spec.session.groups
            directives += [("groups", ",".join(map(str, groups))), ("steps", steps_file(self._index.root, spec.within))]
        directives += self._cgroups.supervisor_directives(spec.within or spec.name)
        directives += self._joiner.directives(spec)
        if self._supervisors is not None:
            directives.append(("join", self._supervisors))
        return directives

    def command(self, spec: ContainerSpec, directory: ContainerDirectory) -> tuple[list[str], dict[str, str]]:
        """Return the command and environment for the supervisor.

        The empty PATH hides newuidmap. If LXC finds it, LXC uses it even as root and then requires /etc/subuid. Root
        can write the id maps without either.
        """
        command = [self._lxc_execute, "-q", "-P", str(self._index.root), "-n", spec.name]
        command += ["-f", f"{directory.path}/config", "-o", f"{directory.path}/lxc.log", "-l", "ERROR"]
        if spec.login is not None:
            # Without a root file system, lxc-execute stops the propagation of all mounts in the namespace that it
            # starts in. That must not be the host's.
            command = [str(self._files.launcher), "apart", *command]
        if spec.session is not None and spec.session.stdout and self._files.launcher is not None:
            procs_file = f"{self._supervisors}/cgroup.procs" if self._supervisors is not None else ""
            command = [*launcher.writer_prefix(self._files.launcher, spec.session, procs_file), *command]
        if spec.name.startswith(WARM_PREFIX):
            command = [str(self._files.launcher), "listen", SOCKET, *command]
        command += config.arguments(with_groups_launcher(spec))
        environment = {"PATH": str(self._files.empty), **self._joiner.variables(spec)}
        return command, environment


def container_pid_max() -> int:
    """Return the limit on the process IDs in a new PID namespace. Since Linux 6.14, the host's limit does not apply."""
    major, minor = re.findall(r"\d+", os.uname().release)[:2]
    if (int(major), int(minor)) >= (6, 14):
        return PID_MAX_LIMIT
    return int(Path("/proc/sys/kernel/pid_max").read_bytes())


def is_native(spec: ContainerSpec) -> bool:
    """Return whether 32-bit system calls are blocked for the container.

    They are not if an operator's seccomp filter decides what is allowed, or for a host user, who can also make them on
    the host.
    """
    return spec.privileges.seccomp is None and spec.session is None
