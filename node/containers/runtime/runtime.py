"""The base class of container runtimes. Each container has one directory and one supervisor process.

`Runtime` implements the container lifecycle. A backend defines how to set up a container (`_set_up`), what to execute
(`_command`), and how to clean up after a supervisor (`_clean`).

The agent can be killed at any point. Afterwards, `recover` brings every container to a definite state, either running
or exited, and `remove` leaves no trace of it. This relies on the directory's lock, which a supervisor holds from before
its first instruction until it exits. A held lock means that the container is running. A free lock means that it has
exited or never started.
"""

from __future__ import annotations

import math
import os
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import trio

from node.base.host.cgroups import Demand
from node.base.host.disk_usage import usage_by_directory
from node.base.host.inventory import Pressure
from node.containers.runtime import logs, supervisor
from node.containers.runtime.directory import ContainerDirectory, all_directories, finish_removals, strip_removal_marker
from node.containers.runtime.directory_pool import DirectoryPool
from node.containers.runtime.errors import (
    NO_OTHER_USER,
    ContainerError,
    EnterError,
    SignalError,
    SpecError,
    StartError,
    UnknownContainerError,
    UnsupportedError,
    UpdateError,
)
from node.containers.runtime.protocol import (
    SIGNAL_TARGETS,
    AttachCommand,
    AttachUser,
    Exit,
    LogChunk,
    RecoveredContainer,
    SignalTarget,
    Stream,
    Throttler,
    Usage,
)
from node.containers.runtime.spec import (
    NAME_PATTERN,
    SYSTEMD_HALT,
    ContainerSpec,
    Feature,
    missing_features,
    name_taken_error,
    with_limits,
)
from node.containers.runtime.start_failure import start_error_for
from node.containers.runtime.workers import Workers

KILL_TIMEOUT_S = 10.0
SUPERVISOR_EXIT_TIMEOUT_S = 5.0
DIRECTIVE_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 0.002


def supervisor_options(spec: ContainerSpec) -> list[tuple[str, object]]:
    """Return the directives that let a supervisor manage and stop a container without the agent."""
    return [
        ("grace_ms", int(spec.stop_grace_s * 1000)),
        ("time_limit_ms", _time_limit_ms(spec)),
        ("stop_signal", _signal_number(spec.stop_signal)),
        ("warn_signal", _signal_number(spec.warn_signal) if spec.warn_signal else 0),
        ("warn_ms", int(spec.warn_s * 1000)),
        ("warn_whom", SIGNAL_TARGETS.index("command" if spec.warn_alone else "steps" if spec.warn_steps else "all")),
        ("log_bytes", spec.log_bytes_max),
        ("terminal", int(spec.terminal)),
        ("stdin_open", int(spec.stdin_open)),
    ]


def _time_limit_ms(spec: ContainerSpec) -> int:
    return math.ceil((spec.time_limit_s or 0) * 1000)


async def run_inline(work: Callable[..., None], *arguments: object) -> None:
    """Run `work` on the event loop. For a few small files, this is cheaper than a round trip to a thread."""
    await trio.lowlevel.checkpoint()
    work(*arguments)


def _signal_number(name: str) -> int:
    return signal.SIGRTMIN + 3 if name == SYSTEMD_HALT else signal.Signals[f"SIG{name}"].value


class Runtime(ABC):
    """Runs containers.

    Methods also accept the names of containers that an earlier agent started. Calls for the same container must not be
    concurrent, except for `wait`, `usage` and the log methods. `root` holds one directory per container and the files
    that the backend shares among them.
    """

    workers: Workers

    def __init__(self, root: Path, program: Sequence[str]) -> None:
        self._root = root / "containers"
        self._program = tuple(program)
        self._running: set[str] = set()
        self._children: dict[str, supervisor.SpawnedSupervisor] = {}
        self._directories: dict[str, ContainerDirectory] = {}
        self._root.mkdir(mode=0o711, parents=True, exist_ok=True)
        self._last_seen_unix_s = self._root.stat().st_mtime
        """The last time at which the previous agent saw containers running. See `usage`."""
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

    @property
    def throttler(self) -> Throttler | None:
        """The throttler for this runtime's containers, or None if they cannot be throttled."""
        return None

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

    @abstractmethod
    def _sample(self, name: str) -> Usage:
        """Return a container's current usage. Raises OSError if the container is exiting."""

    def _verify(self, spec: ContainerSpec) -> str | None:
        """Check a container after its start. Return a description of the problem, or None."""
        return None

    async def _run_blocking(self, name: str, work: Callable[..., None], *arguments: object) -> None:
        """Run a container's setup or cleanup. By default it runs in a thread, because it can be slow."""
        await trio.to_thread.run_sync(work, *arguments)

    def _change(self, old: ContainerSpec, new: ContainerSpec) -> None:
        """Change a running container's limits from `old` to `new`. This runs in a thread, and only if the limits
        differ.

        On failure, it restores the old limits and raises ContainerError or OSError.
        """
        raise UnsupportedError(self.name, ("limits",))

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
        directory, spare = self._directory(spec.name), self._spares.take()
        try:
            directory.create(spec, spare)
        except OSError as error:
            if spare is not None:
                self._spares.put_back(spare)
            if not isinstance(error, FileExistsError):
                raise
            raise name_taken_error(spec.name) from None
        self._directories[spec.name] = directory
        try:
            self._set_up(spec, directory)
        except OSError as error:
            raise StartError(spec.name, str(error)) from error

    async def start(self, spec: ContainerSpec) -> int:
        """Start a prepared container, and return its supervisor's pid once the command is executing.

        Raises StartError on failure.
        """
        directory = self._existing_directory(spec.name)
        try:
            spawned = self._supervise(spec, directory)
        except OSError as error:
            raise StartError(spec.name, f"cannot start its supervisor: {error}") from error
        self._children[spec.name] = spawned
        self._running.add(spec.name)
        if await spawned.started():
            await self._check_started(spec, directory)
        elif (exit_ := await self.wait(spec.name)).started_unix_s is None:
            raise start_error_for(spec.name, exit_)
        return spawned.pid

    def _supervise(self, spec: ContainerSpec, directory: ContainerDirectory) -> supervisor.SpawnedSupervisor:
        command, env = self._command(spec, directory)
        return supervisor.spawn([*self._program, str(directory.path), *command], directory, env)

    def adopt(self, name: str) -> RecoveredContainer:
        """Track a long-running task that has left its range. Its worker has created its directory and supervises it."""
        self._running.add(name)
        directory = self._directory(name)
        return RecoveredContainer(name, running=True, spec=directory.spec(), started_unix_s=directory.started_unix_s())

    async def _check_started(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        problem = self._verify(spec)
        if problem is None:
            return
        with trio.move_on_after(SUPERVISOR_EXIT_TIMEOUT_S):  # it may have just exited
            await supervisor.wait_gone(directory)
            return
        await self.kill(spec.name)
        await self.wait(spec.name)
        raise StartError(spec.name, problem)

    async def update(self, spec: ContainerSpec) -> None:
        """Apply and verify the limits, time limit and labels of `spec` on a running container. Nothing else changes.

        On failure, the previous limits are restored and ContainerError is raised. Raises UnsupportedError like
        `prepare`.
        """
        missing = missing_features(spec, self.features)
        if missing:
            raise UnsupportedError(self.name, missing)
        directory = self._existing_directory(spec.name)
        old = directory.spec()
        if old is None or directory.exit() is not None or not directory.is_locked():
            raise UpdateError(spec.name, "it is not running")
        new = replace(with_limits(old, spec), time_limit_s=spec.time_limit_s, labels=spec.labels)
        if new == old:
            return
        await trio.to_thread.run_sync(self._update, directory, old, new)
        if new.time_limit_s != old.time_limit_s and (reason := await self._set_time_limit(directory, new)):
            await trio.to_thread.run_sync(self._update, directory, new, old)
            raise UpdateError(spec.name, reason)

    async def _set_time_limit(self, directory: ContainerDirectory, spec: ContainerSpec) -> str:
        """Send a new time limit to the supervisor. Return the reason if it was not accepted, and otherwise ""."""
        try:
            accepted = await self._send_directive(directory, "time_limit", str(_time_limit_ms(spec)))
        except OSError as error:
            return str(error)
        return (
            ""
            if accepted
            else "the new time limit was not accepted, because the container is exiting or was started by an earlier "
            "release"
        )

    def _update(self, directory: ContainerDirectory, old: ContainerSpec, new: ContainerSpec) -> None:
        """Record the new spec and then apply it.

        If the agent dies in between, the next agent continues from that spec.
        """
        try:
            directory.write_updated_spec(new)
            if with_limits(old, new) != old:
                self._change(old, new)
        except (ContainerError, OSError) as error:
            with suppress(OSError):
                directory.write_updated_spec(old)
            raise (error if isinstance(error, ContainerError) else UpdateError(old.name, str(error))) from error

    async def stop(self, name: str, grace_s: float) -> None:
        """Send the stop signal to all of a container's processes, followed by SIGKILL after `grace_s` seconds.

        This method returns immediately, so use `wait` for the exit. A frozen container is thawed first. Stopping an
        exited container has no effect.
        """
        directory = self._existing_directory(name)
        try:
            directory.write("stop", str(max(0, int(grace_s * 1000))).encode())
            await self._notify(directory)
        except OSError:  # disk full: a signal can select only the spec's grace period or none
            supervisor.send_signal(directory, signal.SIGINT if grace_s > 0 else signal.SIGQUIT)

    async def signal(self, name: str, signal_name: str, target: SignalTarget) -> None:
        """Send a signal, named without the SIG prefix. A frozen container receives it when it is thawed.

        Raises UnknownContainerError or SignalError.
        """
        directory = self._existing_directory(name)
        if not directory.is_locked() or directory.exit() is not None:
            raise SignalError(name, "it is not running")
        sent = await self._send_directive(
            directory, "signal", f"{_signal_number(signal_name)} {SIGNAL_TARGETS.index(target)}"
        )
        if not sent and directory.is_locked():
            raise SignalError(
                name,
                "its supervisor does not respond, and may belong to an older release that does not support signals",
            )

    async def _send_directive(self, directory: ContainerDirectory, name: str, text: str) -> bool:
        """Send a directive to the supervisor, and return whether it was accepted.

        The supervisor accepts a directive by removing its file. Otherwise the directive is withdrawn.
        """
        path, accepted = directory.path / name, True
        directory.write(name, text.encode())
        try:
            with trio.move_on_after(DIRECTIVE_TIMEOUT_S):
                await self._notify(directory)
                while path.exists() and directory.is_locked():  # noqa: ASYNC110
                    await trio.sleep(POLL_INTERVAL_S)
        finally:
            with suppress(FileNotFoundError):
                path.unlink()
                accepted = False
        return accepted

    async def freeze(self, name: str) -> None:
        """Suspend all of a container's processes, keeping their memory, and return when they are frozen.

        The time limit and the lease continue to run. When either expires, the container is thawed and stopped. Raises
        UnknownContainerError, UnsupportedError or FreezeError.
        """
        raise UnsupportedError(self.name, ("freeze",))

    async def thaw(self, name: str) -> None:
        """Resume a frozen container. This has no effect if it is not frozen. Raises the same errors as `freeze`."""
        raise UnsupportedError(self.name, ("freeze",))

    def is_frozen(self, name: str) -> bool:
        """Return whether the kernel reports a container as frozen, regardless of who froze it.

        False for unknown names.
        """
        return False

    def attach_command(self, name: str, *, tty: bool = False) -> AttachCommand:
        """Return the commands that run a program with a container's namespaces, cgroups, seccomp filter and
        capabilities.

        Raises UnknownContainerError, UnsupportedError or EnterError.
        """
        raise UnsupportedError(self.name, ("enter",))

    def adopt_process(self, name: str, pid: int) -> int | None:
        """Move a process of the host into a container's cgroups, so that it has its limits and ends with it.

        Return a pidfd for the container's namespaces if the process may enter them. It may not enter a sandbox, whose
        mounts its user has chosen. Raises UnknownContainerError, UnsupportedError, EnterError or OSError.
        """
        raise UnsupportedError(self.name, ("enter",))

    def image_roots(self, name: str) -> tuple[Path, ...]:
        """Return the root directories of the images whose users `attach_command_as` accepts for a container.

        Raises UnknownContainerError or EnterError.
        """
        raise EnterError(name, NO_OTHER_USER)

    def attach_command_as(self, name: str, user: AttachUser, *, tty: bool = False) -> AttachCommand:
        """Like `attach_command`, but for another user than the container's."""
        raise EnterError(name, NO_OTHER_USER)

    async def kill(self, name: str) -> None:
        """Stop a container without a grace period."""
        await self.stop(name, 0)

    async def set_lease(self, name: str, lease_s: float) -> None:
        """Make the supervisor stop the container unless this method is called again within `lease_s` seconds.

        The lease is enforced even if the agent dies. Time during which the host is suspended counts.
        """
        directory = self._existing_directory(name)
        deadline_ms = int((time.clock_gettime(time.CLOCK_BOOTTIME) + lease_s) * 1000)
        previous_ms = directory.lease_deadline_ms()
        directory.write_lease(deadline_ms)
        if previous_ms is None or deadline_ms < previous_ms:  # a supervisor rereads an expired lease by itself
            await self._notify(directory)

    async def _notify(self, directory: ContainerDirectory) -> None:
        """Make the supervisor read its directives. If it is still starting, wait until it can be signalled."""
        while not supervisor.send_signal(directory, signal.SIGHUP) and directory.is_locked():  # noqa: ASYNC110
            await trio.sleep(POLL_INTERVAL_S)

    async def wait(self, name: str) -> Exit:
        """Wait for a container to exit and return its outcome. Concurrent calls are allowed."""
        directory = self._existing_directory(name)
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
        self._running.discard(name)
        self._is_reaped(name)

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
        self._running = {container.name for container in containers if container.running}
        return containers

    def _recover_one(self, directory: ContainerDirectory) -> RecoveredContainer:
        """Determine a container's state. An exit file is final, even if the supervisor has not quite exited."""
        spec = directory.spec()
        if directory.exit() is None and directory.is_locked():
            return RecoveredContainer(
                directory.name, running=True, spec=spec, started_unix_s=directory.started_unix_s()
            )
        exit_ = directory.exit()
        exit_ = (
            self._explain(directory, exit_)
            if exit_ is not None
            else self._record_lost(directory, self._last_seen_unix_s)
        )
        return RecoveredContainer(directory.name, running=False, exit=exit_, spec=spec)

    async def remove(self, name: str) -> None:
        """Kill a container and remove all its traces. This call is idempotent and ignores unknown names."""
        directory = self._directory(name)
        if directory.is_locked():
            await self._kill_and_wait(directory)
        self._forget(name)
        self._directories.pop(name, None)
        await self._run_blocking(name, self._clean_and_discard, directory)
        self._forget(name)
        if (child := self._children.pop(name, None)) is not None:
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

    def usage(self) -> Mapping[str, Usage]:
        """Return the current usage of all running containers, by name, and record the time for `_record_lost`."""
        samples = {}
        with suppress(OSError):  # A read-only disk is reported elsewhere.
            if self._running:
                os.utime(self._root)
        for name in self._running:
            with suppress(OSError, ValueError):
                samples[name] = self._sample(name)
        return samples

    async def disk_usage(self, *, files: bool = False) -> Mapping[str, int]:
        """Return each container's disk usage by name, in bytes or as a number of files.

        Containers that are being removed are included. This call scans all their files and can be slow. Raises OSError
        on failure.
        """
        amounts = await usage_by_directory(self._root, files=files)
        return {strip_removal_marker(name): amount for name, amount in amounts.items()}

    def demand(self) -> Mapping[str, Demand]:
        """Return the demand of all running containers.

        This costs several times as much as `usage`, so call it rarely.
        """
        return {name: demand for name in self._running if (demand := self.demand_of(name)) is not None}

    def demand_of(self, name: str) -> Demand | None:
        """Return one container's demand, or None if it is not running."""
        with suppress(OSError, ValueError):
            return self._demand(name)
        return None

    def pressure(self) -> Pressure | None:
        """Return the resource pressure of all containers together, or None if the kernel does not report it."""
        return None

    def _demand(self, name: str) -> Demand:
        """Return a container's demand. The default implementation returns its usage."""
        usage = self._sample(name)
        return Demand(usage.cpu_ns, 0, usage.memory_bytes)

    def log_path(self, name: str, stream: Stream) -> Path:
        """Return the file that holds a stream's head. It does not exist until the first byte is written."""
        return self._root / name / stream

    def read_log(self, name: str, stream: Stream, offset: int, bytes_max: int) -> LogChunk:
        """Return a chunk of a container's output. Raises UnknownContainerError if the container does not exist."""
        return logs.read_log(self._existing_directory(name).path, stream, offset, bytes_max)

    def await_reader(self, name: str, stream: Stream, offset: int, wait_s: float) -> None:
        """Record that a reader has consumed a stream up to `offset`.

        For `wait_s` seconds, later output is not dropped, and the command blocks if the log is full. Raises
        UnknownContainerError or OSError.
        """
        logs.await_reader(self._existing_directory(name).path, stream, offset, wait_s)

    def link_logs(self, name: str, directory: Path) -> int:
        """Link a container's output into `directory`, in the format of logs.py, and return its size in bytes.

        Raises UnknownContainerError or OSError.
        """
        return logs.link_logs(self._existing_directory(name).path, directory)

    def first_process(self, name: str) -> int | None:
        """Return the host pid of a container's PID 1, or None if it is not running or has no pid namespace."""
        return None

    def command_processes(self, name: str) -> set[int]:
        """Return the pids of processes that exist only while the container's command is running.

        This is more precise than the start and exit notifications, which can be seconds early or late on a busy host.
        """
        directory = self._existing_directory(name)
        pid = directory.supervisor_pid() if directory.exit() is None and directory.is_locked() else None
        return set() if pid is None else {pid}

    def steps_path(self, name: str) -> Path | None:
        """Return the file that lists a container's `srun` steps (see steps.py), or None if it has no steps."""
        return None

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

    def _directory(self, name: str) -> ContainerDirectory:
        if name in self._directories:
            return self._directories[name]
        if not NAME_PATTERN.fullmatch(name):
            raise SpecError(
                f"name: {name!r} is not valid. Use 1 to 63 lowercase letters, digits, periods or hyphens, starting "
                "with a letter or digit."
            )
        return ContainerDirectory(self._root / name)

    def _existing_directory(self, name: str) -> ContainerDirectory:
        directory = self._directory(name)
        if name not in self._directories and not directory.exists():
            raise UnknownContainerError(f"Container {name} does not exist on this node.")
        return directory
