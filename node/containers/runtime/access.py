"""Find, enter and freeze the processes of containers. The defaults describe a runtime without isolation."""

import sys
from pathlib import Path

from node.containers.runtime.errors import (
    NO_OTHER_USER,
    EnterError,
    UnsupportedError,
)
from node.containers.runtime.index import ContainerIndex
from node.containers.runtime.protocol import (
    INPUT_HELPER,
    AttachCommand,
    AttachUser,
)


class ProcessAccess:
    def __init__(self, index: ContainerIndex, runtime_name: str) -> None:
        self._index = index
        self._runtime_name = runtime_name

    def first_process(self, name: str) -> int | None:
        """Return the host pid of a container's PID 1, or None if it is not running or has no pid namespace."""
        return None

    def command_processes(self, name: str) -> set[int]:
        """Return the pids of processes that exist only while the container's command is running.

        This is more precise than the start and exit notifications, which can be seconds early or late on a busy host.
        """
        directory = self._index.existing(name)
        if directory.exit() is None and directory.is_locked():
            pid = directory.supervisor_pid()
        else:
            pid = None
        return set() if pid is None else {pid}

    def input_command(self, name: str) -> tuple[str, ...]:
        """Return the command that copies its stdin to a container's. Raises UnknownContainerError or EnterError."""
        directory = self._index.existing(name)
        spec = directory.spec()
        pid = directory.supervisor_pid()
        if pid is None or spec is None or not spec.stdin_open:
            raise EnterError(name, "its standard input is not open")
        return (sys.executable, "-I", "-S", str(INPUT_HELPER), str(pid), str(directory.path))

    def attach_command(self, name: str, *, tty: bool = False) -> AttachCommand:
        """Return the commands that run a program with a container's namespaces, cgroups, seccomp filter and
        capabilities.

        Raises UnknownContainerError, UnsupportedError or EnterError.
        """
        raise UnsupportedError(self._runtime_name, ("enter",))

    def exec_command(self, name: str, *, tty: bool = False) -> AttachCommand:
        """Like `attach_command`, for a caller that needs neither file copies nor the container's isolation."""
        return self.attach_command(name, tty=tty)

    def attach_command_as(self, name: str, user: AttachUser, *, tty: bool = False) -> AttachCommand:
        """Like `attach_command`, but for another user than the container's."""
        raise EnterError(name, NO_OTHER_USER)

    def image_roots(self, name: str) -> tuple[Path, ...]:
        """Return the root directories of the images whose users `attach_command_as` accepts for a container.

        Raises UnknownContainerError or EnterError.
        """
        raise EnterError(name, NO_OTHER_USER)

    def adopt_process(self, name: str, pid: int) -> int | None:
        """Move a process of the host into a container's cgroups, so that it has its limits and ends with it.

        Return a pidfd for the container's namespaces if the process may enter them. It may not enter a sandbox, whose
        mounts its user has chosen. Raises UnknownContainerError, UnsupportedError, EnterError or OSError.
        """
        raise UnsupportedError(self._runtime_name, ("enter",))


class Freezer:
    def __init__(self, index: ContainerIndex, runtime_name: str) -> None:
        self._index = index
        self._runtime_name = runtime_name

    async def freeze(self, name: str) -> None:
        """Suspend all of a container's processes, keeping their memory, and return when they are frozen.

        The time limit and the lease continue to run. When either expires, the container is thawed and stopped. Raises
        UnknownContainerError, UnsupportedError or FreezeError.
        """
        raise UnsupportedError(self._runtime_name, ("freeze",))

    async def thaw(self, name: str) -> None:
        """Resume a frozen container. This has no effect if it is not frozen. Raises the same errors as `freeze`."""
        raise UnsupportedError(self._runtime_name, ("freeze",))

    def is_frozen(self, name: str) -> bool:
        """Return whether the kernel reports a container as frozen, regardless of who froze it.

        False for unknown names.
        """
        return False
