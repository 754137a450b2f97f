"""The base class of container runtimes. Each container has one directory and one supervisor process.

`Runtime` implements the container lifecycle. A backend defines how to set up a container (`_set_up`), what to execute
(`_command`), and how to clean up after a supervisor (`_clean`). It also provides the parts that act on an existing
container, such as `meter` and `output`.

The agent can be killed at any point. Afterwards, `recover` brings every container to a definite state, either running
or exited, and `remove` leaves no trace of it. This relies on the directory's lock, which a supervisor holds from before
its first instruction until it exits. A held lock means that the container is running. A free lock means that it has
exited or never started.
"""

import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from node.containers.runtime import supervisor
from node.containers.runtime.access import Freezer, ProcessAccess
from node.containers.runtime.directives import (
    notify,
    send_directive,
    signal_number,
)
from node.containers.runtime.directory import ContainerDirectory, all_directories, finish_removals
from node.containers.runtime.directory_pool import DirectoryPool
from node.containers.runtime.errors import (
    ContainerError,
    SignalError,
    StartError,
    UnknownContainerError,
    UnsupportedError,
)
from node.containers.runtime.index import ContainerIndex
from node.containers.runtime.meter import Meter
from node.containers.runtime.output import ContainerOutput
from node.containers.runtime.protocol import (
    SIGNAL_TARGETS,
    Exit,
    RecoveredContainer,
    SignalTarget,
    Throttler,
)
from node.containers.runtime.spec import (
    ContainerSpec,
    Feature,
    missing_features,
    name_taken_error,
)
from node.containers.runtime.start_failure import start_error_for
from node.containers.runtime.updates import LimitUpdates
from node.containers.runtime.workers import Workers
from node.containers.runtime.write_leases import WriteLeaseFiles

KILL_TIMEOUT_S = 10.0
SUPERVISOR_EXIT_TIMEOUT_S = 5.0


async def run_inline(work: Callable[..., None], *arguments: object) -> None:
    """Run `work` on the event loop. For a few small files, this is cheaper than a round trip to a thread."""
    await trio.lowlevel.checkpoint()
    work(*arguments)


class Runtime(ABC):
    """Runs containers.

    Methods also accept the names of containers that an earlier agent started. Calls for the same container must not be
    concurrent, except for `wait`, `meter` and `output`. `root` holds one directory per container and the files
    that the backend shares among them.
    """

    workers: Workers
    output: ContainerOutput
    meter: Meter
    access: ProcessAccess
    freezer: Freezer
    limits: LimitUpdates
    throttler: Throttler | None = None
    """None if this runtime's containers cannot be throttled."""
    node_number = 0
    """The number of this node, or 0 until it has one. It keeps the process IDs of different nodes apart."""

    def __init__(self, root: Path, program: Sequence[str]) -> None:
        self._root = root / "containers"
        self._program = tuple(program)
        self._index = ContainerIndex(self._root)
        self._children: dict[str, supervisor.SpawnedSupervisor] = {}
        self._root.mkdir(mode=0o711, parents=True, exist_ok=True)
        self._last_seen_unix_s = self._root.stat().st_mtime
        """The last time at which the previous agent saw containers running. See `Meter.usage`."""
        self.write_leases = WriteLeaseFiles(root / "run" / "write-leases")
        self._spares = DirectoryPool(self._root)

    @property
    @abstractmethod
    def name(self) -> str:
        """The runtime's name: "lxc" or "process"."""

    @property
    @abstractmethod
    def features(self) -> frozenset[Feature]: ...

    @property
    def abilities(self) -> frozenset[str]:
        """The limits that this runtime can enforce on this host, named as in scheduler/placement/requirements.py."""
        return frozenset()

    @abstractmethod
    def _set_up(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        """Prepare everything except the process, in the existing `directory`. This method may run in a thread.

        Raises ContainerError or OSError.
        """

    @abstractmethod
    def _command(self, spec: ContainerSpec, directory: ContainerDirectory) -> tuple[list[str], dict[str, str]]:
        """Return the command and environment that the supervisor executes."""

    @abstractmethod
    def _clean(self, name: str) -> None:
        """Kill and remove everything outside the container's directory.

        This method is idempotent and may run in a thread.
        """

    async def _run_blocking(self, name: str, work: Callable[..., None], *arguments: object) -> None:
        """Run a container's setup or cleanup. By default it runs in a thread, because it can be slow."""
        await trio.to_thread.run_sync(work, *arguments)

    def _explain(self, directory: ContainerDirectory, exit_: Exit) -> Exit:
        return exit_

    async def reserve(self, spec: ContainerSpec) -> None:
        """Optionally start the part of `prepare` that does not need the spec's network.

        Raises the same errors as `prepare`. `remove` releases the reservation.
        """
        await trio.lowlevel.checkpoint()

    async def prepare(self, spec: ContainerSpec) -> None:
        """Create everything that a container needs except its processes.

        Raises UnsupportedError or StartError, or SpecError if the name is in use.
        """
        missing = missing_features(spec, self.features)
        if missing:
            raise UnsupportedError(self.name, missing)
        await self._run_blocking(spec.name, self._prepare, spec)

    def _prepare(self, spec: ContainerSpec) -> None:
        directory = self._index.directory(spec.name)
        spare = self._spares.take()
        try:
            directory.create(spec, spare)
        except OSError as error:
            if spare is not None:
                self._spares.put_back(spare)
            if not isinstance(error, FileExistsError):
                raise
            raise name_taken_error(spec.name) from None
        self._index.prepared[spec.name] = directory
        try:
            self._set_up(spec, directory)
        except OSError as error:
            raise StartError(spec.name, str(error)) from error

    async def start(self, spec: ContainerSpec) -> int:
        """Start a prepared container, and return its supervisor's pid once the command is executing.

        Raises StartError on failure.
        """
        directory = self._index.existing(spec.name)
        try:
            spawned = self._supervise(spec, directory)
        except OSError as error:
            raise StartError(spec.name, f"cannot start its supervisor: {error}") from error
        self._children[spec.name] = spawned
        self._index.add_running(spec.name)
        if await spawned.started():
            await self._check_started(spec, directory)
        else:
            exit_ = await self.wait(spec.name)
            if exit_.started_unix_s is None:
                raise start_error_for(spec.name, exit_)
        return spawned.pid

    def _supervise(self, spec: ContainerSpec, directory: ContainerDirectory) -> supervisor.SpawnedSupervisor:
        command, env = self._command(spec, directory)
        return supervisor.spawn([*self._program, str(directory.path), *command], directory, env)

    def adopt(self, name: str) -> RecoveredContainer:
        """Track a long-running task that has left its range. Its worker has created its directory and supervises it."""
        self._index.add_running(name)
        directory = self._index.directory(name)
        return RecoveredContainer(name, running=True, spec=directory.spec(), started_unix_s=directory.started_unix_s())

    async def _check_started(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        problem = self.limits.verify(spec)
        if problem is None:
            return
        with trio.move_on_after(SUPERVISOR_EXIT_TIMEOUT_S):  # it may have just exited
            await supervisor.wait_gone(directory)
            return
        await self.kill(spec.name)
        await self.wait(spec.name)
        raise StartError(spec.name, problem)

    async def stop(self, name: str, grace_s: float) -> None:
        """Send the stop signal to all of a container's processes, followed by SIGKILL after `grace_s` seconds.

        This method returns immediately, so use `wait` for the exit. A frozen container is thawed first. Stopping an
        exited container has no effect.
        """
        directory = self._index.existing(name)
        try:
            directory.write("stop", str(max(0, int(grace_s * 1000))).encode())
            await notify(directory)
        except OSError:  # disk full: a signal can select only the spec's grace period or none
            supervisor.send_signal(directory, signal.SIGINT if grace_s > 0 else signal.SIGQUIT)

    async def signal(self, name: str, signal_name: str, target: SignalTarget) -> None:
        """Send a signal, named without the SIG prefix. A frozen container receives it when it is thawed.

        Raises UnknownContainerError or SignalError.
        """
        directory = self._index.existing(name)
        if not directory.is_locked() or directory.exit() is not None:
            raise SignalError(name, "it is not running")
        # A supervisor of an older release ignores the flag, but would treat an unknown index as all processes.
        is_strict = target == "steps_only"
        index = SIGNAL_TARGETS.index("steps" if is_strict else target)
        sent = await send_directive(directory, "signal", f"{signal_number(signal_name)} {index} {int(is_strict)}")
        if not sent and directory.is_locked():
            raise SignalError(
                name,
                "its supervisor does not respond, and may belong to an older release that does not support signals",
            )

    async def write_notice(self, name: str, line: str) -> None:
        """Add a line to a running container's stderr. A supervisor of release 0.10 ignores it. Raises OSError."""
        await send_directive(self._index.existing(name), "notice", f"{line}\n")

    async def kill(self, name: str) -> None:
        """Stop a container without a grace period."""
        await self.stop(name, 0)

    async def set_lease(self, name: str, lease_s: float) -> None:
        """Make the supervisor stop the container unless this method is called again within `lease_s` seconds.

        The lease is enforced even if the agent dies. Time during which the host is suspended counts.
        """
        directory = self._index.existing(name)
        deadline_ms = int((time.clock_gettime(time.CLOCK_BOOTTIME) + lease_s) * 1000)
        previous_ms = directory.lease_deadline_ms()
        directory.write_lease(deadline_ms)
        if previous_ms is None or deadline_ms < previous_ms:  # a supervisor rereads an expired lease by itself
            await notify(directory)

    async def wait(self, name: str) -> Exit:
        """Wait for a container to exit and return its outcome. Concurrent calls are allowed."""
        directory = self._index.existing(name)
        if not self._is_reaped(name):
            await self._children[name].wait_exited()
        exit_ = directory.exit()
        if exit_ is None:
            await supervisor.wait_gone(directory)
            exit_ = directory.exit()
        if exit_ is None and not directory.had_supervisor():
            raise UnknownContainerError(f"Container {name} was prepared but not started.")
        if exit_ is None:
            exit_ = await trio.to_thread.run_sync(self._record_lost, directory, time.time())
        self._forget(name)
        return self._explain(directory, exit_)

    def _record_lost(self, directory: ContainerDirectory, seen_unix_s: float) -> Exit:
        """Clean up a container that has neither a supervisor nor an exit file, and record its exit.

        It ends at `seen_unix_s`, so that an outage of the host does not count as its run time. Runs in a thread.
        """
        if not directory.is_from_this_boot():
            error = "the host was restarted while it was running"
        elif directory.had_supervisor():
            error = "its supervisor was killed, which also killed the container"
        else:
            error = "the agent exited before the container was started"
        self._clean(directory.name)
        started_unix_s = directory.started_unix_s()
        ended_unix_s = max(started_unix_s, seen_unix_s) if started_unix_s else time.time()
        directory.write_exit(Exit(started_unix_s=started_unix_s, ended_unix_s=ended_unix_s, error=error))
        exit_ = directory.exit()
        assert exit_ is not None, "just written"
        return exit_

    def _forget(self, name: str) -> None:
        self._index.running.discard(name)
        self._is_reaped(name)  # called only to reap an exited supervisor

    def _is_reaped(self, name: str) -> bool:
        """Reap the container's supervisor if it is an exited child of this process.

        Return whether no such child remains.
        """
        if name in self._children and self._children[name].try_reap():
            del self._children[name]
        return name not in self._children

    async def recover(self) -> list[RecoveredContainer]:
        """Return all containers in the runtime's directory.

        Call this once after the agent starts, before any other method.
        """
        return await trio.to_thread.run_sync(self._recover)

    def _recover(self) -> list[RecoveredContainer]:
        self._spares.remove_all()
        finish_removals(self._root)
        containers = [self._recover_one(directory) for directory in all_directories(self._root)]
        self._index.running.clear()
        for container in containers:
            if container.running:
                self._index.add_running(container.name)
        return containers

    def _recover_one(self, directory: ContainerDirectory) -> RecoveredContainer:
        """Determine a container's state. An exit file is final, even if the supervisor has not quite exited."""
        spec = directory.spec()
        if directory.exit() is None and directory.is_locked():
            return RecoveredContainer(
                directory.name, running=True, spec=spec, started_unix_s=directory.started_unix_s()
            )
        exit_ = directory.exit()
        if exit_ is not None:
            exit_ = self._explain(directory, exit_)
        else:
            exit_ = self._record_lost(directory, self._last_seen_unix_s)
        return RecoveredContainer(directory.name, running=False, exit=exit_, spec=spec)

    async def remove(self, name: str) -> None:
        """Kill a container and remove all its traces. This call is idempotent and ignores unknown names."""
        directory = self._index.directory(name)
        if directory.is_locked():
            await self._kill_and_wait(directory)
        self._forget(name)
        self._index.prepared.pop(name, None)
        await self._run_blocking(name, self._clean_and_discard, directory)
        self._forget(name)
        child = self._children.pop(name, None)
        if child is not None:
            child.close()

    def _clean_and_discard(self, directory: ContainerDirectory) -> None:
        self._clean(directory.name)
        if not self._spares.recycle(directory.path):
            directory.discard()

    async def _kill_and_wait(self, directory: ContainerDirectory) -> None:
        """Kill a container through its supervisor. If that takes too long, kill the supervisor."""
        with trio.move_on_after(KILL_TIMEOUT_S):
            await self.kill(directory.name)
            if directory.name in self._children:
                await self._children[directory.name].wait_exited()
            await supervisor.wait_gone(directory)
            return
        supervisor.send_signal(directory, signal.SIGKILL)
        with trio.move_on_after(SUPERVISOR_EXIT_TIMEOUT_S):
            await supervisor.wait_gone(directory)
            return
        raise ContainerError(
            f"The supervisor of container {directory.name} did not exit after SIGKILL. "
            "Check whether its disk is available."
        )

    def allow_devices(self, rules: Sequence[str]) -> None:  # noqa: B027 (plain processes see all devices)
        """Add device rules, such as "c 10:229 rw", that containers may be granted. Raises HostError."""

    def forget_rootfs(self, rootfs: Path) -> None:  # noqa: B027 (overriding it is optional)
        """Release everything that the runtime has cached for an image."""

    async def purge(self) -> None:
        """Remove all containers and the resources that they share, such as mounts and the cgroup root."""
        async with trio.open_nursery() as nursery:
            for directory in all_directories(self._root):
                nursery.start_soon(self.remove, directory.name)
        self._spares.remove_all()
        finish_removals(self._root)
        self.workers.purge()
        self._root.rmdir()
