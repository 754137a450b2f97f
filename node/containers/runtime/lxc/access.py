"""Find and enter the processes of LXC containers."""

import sys
from dataclasses import replace
from pathlib import Path

from node.containers.runtime import launcher, session_holder
from node.containers.runtime.access import Freezer, ProcessAccess
from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.directory_pool import prevent_layer_reuse
from node.containers.runtime.errors import NO_OTHER_USER, EnterError
from node.containers.runtime.lxc import selinux
from node.containers.runtime.lxc.launch import is_native
from node.containers.runtime.lxc.parts import LxcParts
from node.containers.runtime.lxc.paths import CONTAINER_GROUP
from node.containers.runtime.lxc.supplementary_groups import groups_prefix, with_groups_launcher
from node.containers.runtime.lxc.warm_containers import pids_with_runner
from node.containers.runtime.protocol import COPY_HELPER, RELAY_HELPER, AttachCommand, AttachUser
from node.containers.runtime.spec import DEFAULT_PATH, ContainerSpec
from node.host import bundled_programs
from node.host.cgroups import PAYLOAD
from node.host.pidfds import open_pidfd
from node.host.process_tree import find_by_command_prefix, find_init_process, is_child_of, kill_tree

ATTACH_PROCESSES = 2
"""lxc-attach has an intermediate process in the container while it starts the command."""


class LxcAccess(ProcessAccess):
    def __init__(self, parts: LxcParts, freezer: Freezer) -> None:
        super().__init__(parts.index, "lxc")
        self._program = parts.program
        self._cgroups = parts.cgroups
        self._joiner = parts.joiner
        self._warm = parts.warm
        self._freezer = freezer
        self._attach = (bundled_programs.find("lxc-attach") or "/usr/bin/lxc-attach", "-q", "-P", str(parts.index.root))

    def kill_orphans(self) -> None:
        """Kill the attached commands that a previous agent left behind."""
        for pid in find_by_command_prefix(self._attach):
            if not is_child_of(pid, Path(session_holder.__file__).name):
                kill_tree(pid)  # its client was lost with the previous agent

    def first_process(self, name: str) -> int | None:
        return find_init_process(self._cgroups.payload_processes(self._warm.container_of(name)))

    def command_processes(self, name: str) -> set[int]:
        if self._warm.runner_pid_of(name):  # the command runner outlives the command
            return super().command_processes(name)
        return set(filter(is_command, self._cgroups.payload_processes(name)))

    def image_roots(self, name: str) -> tuple[Path, ...]:
        spec = self._index.existing(name).spec()
        if spec is None:
            raise EnterError(name, "it is not running")
        return _image_roots(spec)

    def attach_command(self, name: str, *, tty: bool = False) -> AttachCommand:
        return self._attach_command(name, as_user=None, tty=tty)

    def attach_command_as(self, name: str, user: AttachUser, *, tty: bool = False) -> AttachCommand:
        return self._attach_command(name, user, tty=tty)

    def adopt_process(self, name: str, pid: int) -> int | None:
        directory, spec, init_pid = self._open_for_entry(name)
        if not pid:  # writing 0 would move the agent
            raise EnterError(name, "the process is outside the agent's PID namespace")
        for group in self._cgroups.directories(directory.name):
            (group / PAYLOAD / CONTAINER_GROUP / "cgroup.procs").write_text(str(pid))
        return None if spec.login is None else open_pidfd(init_pid)

    def _open_for_entry(self, name: str) -> tuple[ContainerDirectory, ContainerSpec, int]:
        """Return the directory of the container that runs a task, the task's spec and the container's first process."""
        container = self._warm.container_of(name)
        directory = self._index.existing(container)
        spec = self._index.existing(name).spec()
        init_pid = self.first_process(container)
        if spec is None or init_pid is None:
            raise EnterError(name, "it is not running")
        if self._freezer.is_frozen(name):
            raise EnterError(
                name, "it is frozen. Retry after its backup if one is running, or else run `fofoca job unpause`"
            )
        self._warm.retire(name)
        prevent_layer_reuse(directory.path)  # a file copy may continue after the container exits
        return directory, spec, init_pid

    def _attach_command(self, name: str, as_user: AttachUser | None, *, tty: bool) -> AttachCommand:
        directory, spec, init_pid = self._open_for_entry(name)
        container = directory.name
        if as_user is not None:
            spec = _as_user(spec, as_user)
        workdir = spec.workdir if spec.session is None else "/"  # the launcher changes directory as the user
        host_uid, _ = spec.command_host_ids
        variables = self._joiner.environment(container, workdir, host_uid)
        if is_native(spec):
            command = [*self._program, "--native"]
        else:
            command = [*self._program, "--with"] if variables else []
        command += [*variables, *self._attach, "-n", container, *selinux.attach_options(spec)]
        if spec.login is not None and spec.privileges.selinux_context is None:
            # It has no profile to apply. lxc-attach would request one by an obsolete key, which LXC logs to the task.
            command.append("--elevated-privileges=LSM")
        command += ["-f", str(directory.path / "config"), "-o", str(directory.path / "lxc.log"), "-l", "ERROR"]
        ids = "0:0"
        if spec.session is not None:
            ids = ":".join(map(str, (spec.session.uid, spec.session.gid, *spec.session.groups)))
        target = (str(init_pid), f"{self._cgroups.root}/{container}/", ids)
        files = (sys.executable, "-I", "-S", str(COPY_HELPER), *target)
        relay = (sys.executable, "-I", "-S", str(RELAY_HELPER), *target)
        refusal = self._process_limit_refusal(container, spec)
        if spec.session is not None:
            command += ["--clear-env", "--", launcher.PROGRAM, "enter", launcher.SESSION_FILE]
            return AttachCommand(tuple(command), files, relay=relay, refusal=refusal)
        uid, gid = with_groups_launcher(spec).user
        command += ["--clear-env", "-u", str(uid), "-g", str(gid)]
        environment = {"PATH": DEFAULT_PATH}
        if tty:
            environment["TERM"] = "xterm"
        environment.update(spec.env)
        for key, value in environment.items():
            command += ["-v", f"{key}={value}"]
        return AttachCommand((*command, "--", *groups_prefix(spec)), files, relay=relay, refusal=refusal)

    def _process_limit_refusal(self, container: str, spec: ContainerSpec) -> str:
        try:
            count = self._cgroups.counters.pids(f"{container}/{PAYLOAD}")
        except OSError:  # It has just exited, which lxc-attach reports.
            return ""
        limit = pids_with_runner(spec) if container != spec.name else spec.pids_max
        if not limit or count + ATTACH_PROCESSES <= limit:
            return ""
        return (
            f"it has {count} processes and threads, and its limit of {spec.pids_max} leaves no room for another "
            "command. Raise the limit with `fofoca job update JOB --pids N`, or restart the task"
        )


def is_command(pid: int) -> bool:
    """Return whether a process in a container belongs to the command, as opposed to LXC's setup and init process."""
    try:
        return Path(f"/proc/{pid}/comm").read_bytes() != b"lxc-execute\n"
    except OSError:  # it has exited
        return False


def _image_roots(spec: ContainerSpec) -> tuple[Path, ...]:
    """Return a container's images. Raises EnterError if the container has access to the files of a host account."""
    if spec.rootfs is None or spec.session is not None or spec.host_folders is not None:
        raise EnterError(spec.name, NO_OTHER_USER)
    return (spec.rootfs, *spec.bases)


def _as_user(spec: ContainerSpec, user: AttachUser) -> ContainerSpec:
    """Return the spec with another user. Supplementary groups need the launcher, which not all containers have."""
    _image_roots(spec)  # raises EnterError if the container allows no other user
    without_home = [(name, value) for name, value in spec.env if name != "HOME"]
    env = (*without_home, ("HOME", user.home))
    return replace(spec, user=(user.uid, user.gid), groups=user.groups if groups_prefix(spec) else (), env=env)
