"""A runtime that runs plain processes, for hosts without LXC and for agents that are not root.

It provides no isolation: a command can do anything that the agent can. It uses the same supervisor as LXC, so time
limits, log limits, exit codes, leases and survival of agent restarts work the same way.

A spec that needs other features is rejected with UnsupportedError. A caller that wants to run it anyway can remove
those features with `without_unsupported`.
"""

import os
import pwd
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import trio

from node.containers.runtime import enter_process, launcher
from node.containers.runtime.access import Freezer, ProcessAccess
from node.containers.runtime.directives import (
    supervisor_options,
)
from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.errors import EnterError
from node.containers.runtime.index import ContainerIndex
from node.containers.runtime.meter import Meter, UsageSum
from node.containers.runtime.output import ContainerOutput
from node.containers.runtime.protocol import RELAY_HELPER, AttachCommand, TotalUsage, Usage
from node.containers.runtime.runtime import Runtime, run_inline
from node.containers.runtime.spec import DEFAULT_PATH, ContainerSpec, Feature
from node.containers.runtime.updates import LimitUpdates
from node.containers.runtime.workers import Directives, Workers
from node.host.durable_file import read_text_or_empty

TREE_MAX = 10_000
"""The maximum number of processes counted per container, so that a fork bomb cannot stall the agent."""


class ProcessRuntime(Runtime):
    def __init__(self, root: Path, program: Sequence[str]) -> None:
        super().__init__(root, program)
        self.workers = _PlainWorkers(self._root, self._program)
        self.output = ContainerOutput(self._index)
        self.meter = _ProcessMeter(self._index)
        self.access = _PlainAccess(self._index, self.name)
        self.freezer = Freezer(self._index, self.name)
        self.limits = LimitUpdates(self._index, self.name, self.features)

    @property
    def name(self) -> str:
        return "process"

    @property
    def features(self) -> frozenset[Feature]:
        return frozenset({"script", "result_file"})

    async def _run_blocking(self, name: str, work: Callable[..., None], *arguments: object) -> None:
        await run_inline(work, *arguments)

    def _set_up(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        directory.write_directives(_directives(spec))
        if spec.script:
            _script_path(directory).write_text(spec.script, encoding="utf-8")
            _script_path(directory).chmod(0o700)

    def _command(self, spec: ContainerSpec, directory: ContainerDirectory) -> tuple[list[str], dict[str, str]]:
        if spec.script and spec.argv[0] == launcher.SCRIPT:
            program = str(_script_path(directory))
        else:
            program = spec.argv[0]
        return [program, *spec.argv[1:]], _environment(spec)

    def _clean(self, name: str) -> None:
        """Do nothing. The kernel kills a dead supervisor's command, and the command's descendants cannot be found."""


class _PlainAccess(ProcessAccess):
    def exec_command(self, name: str, *, tty: bool = False) -> AttachCommand:
        supervisors = self.command_processes(name)
        spec = self._index.existing(name).spec()
        if not supervisors or spec is None:
            raise EnterError(name, "it is not running")
        script = (sys.executable, "-I", "-S", enter_process.__file__)
        relay = (sys.executable, "-I", "-S", str(RELAY_HELPER))
        return AttachCommand((*script, str(supervisors.pop()), spec.workdir or "/"), files=(), relay=relay)


class _ProcessMeter(Meter):
    def __init__(self, index: ContainerIndex) -> None:
        super().__init__(index)
        self._sum = UsageSum()

    def total(self) -> TotalUsage:
        return self._sum.add(self.usage())

    def _processes(self, name: str) -> list[int]:
        supervisor_pid = self._index.directory(name).supervisor_pid()
        if supervisor_pid is None:
            raise ProcessLookupError(name)
        return _descendants(supervisor_pid)

    def _sample(self, name: str) -> Usage:
        tree = self._processes(name)
        samples = [_stat(pid) for pid in tree]
        memory_bytes = sum(resident_bytes for resident_bytes, _ in samples)
        cpu_ns = sum(used_ns for _, used_ns in samples)
        return Usage(memory_bytes, cpu_ns, len(tree))


class _PlainWorkers(Workers):
    def files(self, spec: ContainerSpec) -> Mapping[str, bytes]:
        return {"command": launcher.encode_command(spec.argv, _environment(spec))}

    async def enter(self, spec: ContainerSpec) -> Directives:
        await trio.lowlevel.checkpoint()
        return _directives(spec)


def _script_path(directory: ContainerDirectory) -> Path:
    return directory.path.absolute() / Path(launcher.SCRIPT).name


def _directives(spec: ContainerSpec) -> Directives:
    return [("kind", "process"), *supervisor_options(spec), ("workdir", spec.workdir), ("umask", spec.umask)]


def _environment(spec: ContainerSpec) -> dict[str, str]:
    return {"PATH": DEFAULT_PATH, "HOME": _home(), **dict(spec.env)}


def _home() -> str:
    """Return the home directory of the agent's user, who also runs the tasks."""
    try:
        return pwd.getpwuid(os.geteuid()).pw_dir
    except KeyError:
        return "/"


def _descendants(pid: int) -> list[int]:
    descendants: list[int] = []
    pending = [pid]
    while pending and len(descendants) < TREE_MAX:
        parent = pending.pop()
        children = read_text_or_empty(Path(f"/proc/{parent}/task/{parent}/children")).split()
        child_pids = [int(child) for child in children]
        pending += child_pids
        descendants += child_pids
    return descendants


def _stat(pid: int) -> tuple[int, int]:
    """Return a process's resident bytes and CPU nanoseconds, including reaped children, or zeros if it has exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except OSError:
        return (0, 0)
    ticks = sum(int(field) for field in fields[11:15])  # utime, stime, cutime and cstime in proc(5)
    resident_pages = int(fields[21])
    return resident_pages * os.sysconf("SC_PAGESIZE"), ticks * 1_000_000_000 // os.sysconf("SC_CLK_TCK")
