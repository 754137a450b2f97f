"""Runs containers: one directory and one supervisor for each, whatever they are made of.

Owns: the order of steps and the definite state of every name after any death. May not know: LXC, control groups, jobs.
A backend says how to set up (`_set_up`), what to execute (`_command`), and how to clear what a dead supervisor left
(`_clean`).

Whatever kills the agent, at whatever moment, `recover` brings each name to a definite state (running, or ended with an
exit), and `remove` leaves nothing of it behind. The lock decides who lives: a supervisor holds it from before its first
instruction to its end, so an agent that was killed between any two steps leaves either a held lock (it runs) or a free
one (it ended, or never began).
"""

from __future__ import annotations

import math
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from node.base.host.cgroups import Demand
from node.base.host.inventory import Pressure
from node.containers.runtime import logs, supervisor
from node.containers.runtime.directory import ContainerDirectory, all_directories, finish_removals, strip_removal_marker
from node.containers.runtime.directory_pool import DirectoryPool
from node.containers.runtime.errors import (
    ContainerError,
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
    Exit,
    LogChunk,
    RecoveredContainer,
    SignalTarget,
    Stream,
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

if TYPE_CHECKING:
    from node.containers.runtime.lxc.throttling import Throttler

KILL_TIMEOUT_S = 10.0
SUPERVISOR_EXIT_TIMEOUT_S = 5.0
DIRECTIVE_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 0.002


def supervisor_options(spec: ContainerSpec) -> list[tuple[str, object]]:
    """What a supervisor must know to end a container without us."""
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
    """Where it is a handful of small files: that is less work than the way to a thread and back."""
    await trio.lowlevel.checkpoint()
    work(*arguments)


def _signal_number(name: str) -> int:
    return signal.SIGRTMIN + 3 if name == SYSTEMD_HALT else signal.Signals[f"SIG{name}"].value


class Runtime(ABC):
    """Runs containers. Its methods take names of any age; those of one name are not called concurrently, except `wait`,
    `usage` and the logs. `root` holds one directory per container and what the backend shares among them."""

    workers: Workers

    def __init__(self, root: Path, program: Sequence[str]) -> None:
        self._root = root / "containers"
        self._program = tuple(program)
        self._running: set[str] = set()
        self._children: dict[str, supervisor.SpawnedSupervisor] = {}
        self._directories: dict[str, ContainerDirectory] = {}
        self._root.mkdir(mode=0o711, parents=True, exist_ok=True)
        self._spares = DirectoryPool(self._root)

    @property
    @abstractmethod
    def name(self) -> str:
        """Of the runtime: "lxc" or "process"."""

    @property
    @abstractmethod
    def features(self) -> frozenset[Feature]: ...

    @property
    def abilities(self) -> frozenset[str]:
        """Which limits it can hold on this host, by the names of scheduler/placement/requirements.py."""
        return frozenset()

    @property
    def throttler(self) -> Throttler | None:
        """None: its containers can't be held below their limits."""
        return None

    @abstractmethod
    def _set_up(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        """Everything but the process, in a thread. The directory exists. Raises ContainerError, OSError."""

    @abstractmethod
    def _command(self, spec: ContainerSpec, directory: ContainerDirectory) -> tuple[list[str], dict[str, str]]:
        """What the supervisor executes, and with which environment."""

    @abstractmethod
    def _clean(self, name: str) -> None:
        """Kills and removes what lives outside the container's directory, in a thread. Idempotent."""

    @abstractmethod
    def _sample(self, name: str) -> Usage:
        """Raises OSError for a container that is ending."""

    def _verify(self, spec: ContainerSpec) -> str | None:
        """After the start: what is wrong with it, if anything."""
        return None

    async def _run_blocking(self, name: str, work: Callable[..., None], *arguments: object) -> None:
        """Does what sets up a container or clears it away: in a thread, for it may take long."""
        await trio.to_thread.run_sync(work, *arguments)

    def _change(self, old: ContainerSpec, new: ContainerSpec) -> None:
        """Brings what runs from one's limits to the other's, in a thread. Raises ContainerError or OSError, having put
        back the former ones; called with a difference only."""
        raise UnsupportedError(self.name, ("limits",))

    def _explain(self, directory: ContainerDirectory, exit_: Exit) -> Exit:
        return exit_

    async def reserve(self, spec: ContainerSpec) -> None:
        """Begins what `prepare` would, without what needs the spec's network; it may be left out. Raises as `prepare`.
        What has been reserved is taken back by `remove`."""
        await trio.lowlevel.checkpoint()

    async def prepare(self, spec: ContainerSpec) -> None:
        """Makes everything but the processes. Raises UnsupportedError, StartError; SpecError for a name in use."""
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
        """Runs a prepared container; returns its supervisor's pid when its command is being executed. StartError."""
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
        """Take over a task that has left its range: its worker has given it a directory, and supervises it."""
        self._running.add(name)
        directory = self._directory(name)
        return RecoveredContainer(name, running=True, spec=directory.spec(), started_unix_s=directory.started_unix_s())

    async def _check_started(self, spec: ContainerSpec, directory: ContainerDirectory) -> None:
        problem = self._verify(spec)
        if problem is None:
            return
        with trio.move_on_after(SUPERVISOR_EXIT_TIMEOUT_S):  # perhaps it has just ended and is being cleared away
            await supervisor.wait_gone(directory)
            return
        await self.kill(spec.name)
        await self.wait(spec.name)
        raise StartError(spec.name, problem)

    async def update(self, spec: ContainerSpec) -> None:
        """Changes a running container's limits to those of this spec, and reads them back; its time limit and its
        labels, too. Nothing else changes.

        Raises ContainerError, with the former limits in force again; UnsupportedError as `prepare`.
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
        """Return why its supervisor keeps the former one, if it does."""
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
        """The intent is written first: whoever takes over after a death in between changes from there."""
        try:
            directory.write_updated_spec(new)
            if with_limits(old, new) != old:
                self._change(old, new)
        except (ContainerError, OSError) as error:
            with suppress(OSError):
                directory.write_updated_spec(old)
            raise (error if isinstance(error, ContainerError) else UpdateError(old.name, str(error))) from error

    async def stop(self, name: str, grace_s: float) -> None:
        """The stop signal to all its processes, after the grace SIGKILL. Returns at once; `wait` tells the end.
        Frozen containers are thawed first. Nothing happens to one that has ended."""
        directory = self._existing_directory(name)
        try:
            directory.write("stop", str(max(0, int(grace_s * 1000))).encode())
            await self._notify(directory)
        except OSError:  # a full disk: by signal, which knows the spec's grace and none
            supervisor.send_signal(directory, signal.SIGINT if grace_s > 0 else signal.SIGQUIT)

    async def signal(self, name: str, signal_name: str, target: SignalTarget) -> None:
        """Sends a signal, by its name without SIG; a frozen container gets it when it goes on. Raises
        UnknownContainerError, SignalError."""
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
        """Return whether the supervisor took an order, which it shows by removing the file. Else it is taken back."""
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
        """Stops all its processes where they are, memory kept; returns when they stand. Its time limit and its lease
        count on: their end thaws it first, as `stop` does. Raises UnknownContainerError, UnsupportedError, FreezeError.
        """
        raise UnsupportedError(self.name, ("freeze",))

    async def thaw(self, name: str) -> None:
        """Lets them go on. Nothing happens to one that is not frozen. Raises as `freeze`."""
        raise UnsupportedError(self.name, ("freeze",))

    def is_frozen(self, name: str) -> bool:
        """Asks the kernel, so another program or an earlier agent may have frozen it. False for unknown names."""
        return False

    def attach_command(self, name: str, *, tty: bool = False) -> AttachCommand:
        """The same namespaces, control groups, seccomp filter and capabilities as the container's own processes have.
        Raises UnknownContainerError, UnsupportedError, EnterError."""
        raise UnsupportedError(self.name, ("enter",))

    async def kill(self, name: str) -> None:
        """As `stop` without a grace."""
        await self.stop(name, 0)

    async def set_lease(self, name: str, lease_s: float) -> None:
        """From now on the supervisor stops the container unless this is called again within lease_s seconds,
        whatever happens to the agent. Time while the host sleeps counts."""
        directory = self._existing_directory(name)
        deadline_ms = int((time.clock_gettime(time.CLOCK_BOOTTIME) + lease_s) * 1000)
        previous_ms = directory.lease_deadline_ms()
        directory.write_lease(deadline_ms)
        if (
            previous_ms is None or deadline_ms < previous_ms
        ):  # a supervisor looks again by itself when a lease has passed
            await self._notify(directory)

    async def _notify(self, directory: ContainerDirectory) -> None:
        """Has the supervisor read its orders. One that has not begun to listen reads them when it does."""
        while not supervisor.send_signal(directory, signal.SIGHUP) and directory.is_locked():  # noqa: ASYNC110
            await trio.sleep(POLL_INTERVAL_S)

    async def wait(self, name: str) -> Exit:
        """Returns the exit as soon as it is known, at once for an ended container. May be called concurrently."""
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
            exit_ = await trio.to_thread.run_sync(self._record_lost, directory)
        self._forget(name)
        return self._explain(directory, exit_)

    def _record_lost(self, directory: ContainerDirectory) -> Exit:
        """Settles a container that has neither supervisor nor exit. In a thread."""
        if not directory.is_from_this_boot():
            error = "the host was restarted while it was running"
        elif directory.had_supervisor():
            error = "its supervisor was killed, which also killed the container"
        else:
            error = "the agent exited before the container was started"
        self._clean(directory.name)
        directory.write_exit(Exit(started_unix_s=directory.started_unix_s(), ended_unix_s=time.time(), error=error))
        exit_ = directory.exit()
        assert exit_ is not None, "just written"
        return exit_

    def _forget(self, name: str) -> None:
        self._running.discard(name)
        self._is_reaped(name)

    def _is_reaped(self, name: str) -> bool:
        """Whether nothing is left of the supervisor, as far as it was this process that started it."""
        if name in self._children and self._children[name].try_reap():
            del self._children[name]
        return name not in self._children

    async def recover(self) -> list[RecoveredContainer]:
        """Everything in the runtime's directory, after an agent's restart: call it once, before anything else."""
        return await trio.to_thread.run_sync(self._recover)

    def _recover(self) -> list[RecoveredContainer]:
        self._spares.remove_all()
        finish_removals(self._root)
        containers = [self._recover_one(directory) for directory in all_directories(self._root)]
        self._running = {container.name for container in containers if container.running}
        return containers

    def _recover_one(self, directory: ContainerDirectory) -> RecoveredContainer:
        """An exit that is written is the end, even while its supervisor takes a moment to go."""
        spec = directory.spec()
        if directory.exit() is None and directory.is_locked():
            return RecoveredContainer(
                directory.name, running=True, spec=spec, started_unix_s=directory.started_unix_s()
            )
        exit_ = directory.exit()
        exit_ = self._explain(directory, exit_) if exit_ is not None else self._record_lost(directory)
        return RecoveredContainer(directory.name, running=False, exit=exit_, spec=spec)

    async def remove(self, name: str) -> None:
        """Kills what runs and removes every trace. Idempotent; an unknown name is no error."""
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
        """By its supervisor; without it, should it not obey."""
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
        """Of all running containers, by name, now."""
        samples = {}
        for name in self._running:
            with suppress(OSError, ValueError):
                samples[name] = self._sample(name)
        return samples

    async def disk_usage(self, *, files: bool = False) -> Mapping[str, int]:
        """What each container has on this host's disk, by name, those that are being removed too: bytes, or files.
        Takes as long as it takes to look at all these files. Raises OSError."""
        unit = "--inodes" if files else "--block-size=1"
        # A program of its own: folders in folders made to trip whoever walks through them can't harm the agent.
        command = ["du", "--one-file-system", "--max-depth=1", unit, str(self._root)]
        result = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
        rows = (line.split("\t") for line in result.stdout.decode(errors="replace").splitlines())
        amounts = {path.removeprefix(f"{self._root}/"): int(amount) for amount, path in rows}
        return {strip_removal_marker(name): amount for name, amount in amounts.items()}

    def demand(self) -> Mapping[str, Demand]:
        """The same, with what they have to wait for; for now and then, as it costs several times as much."""
        return {name: demand for name in self._running if (demand := self.demand_of(name)) is not None}

    def demand_of(self, name: str) -> Demand | None:
        """Of one; None for one that does not run."""
        with suppress(OSError, ValueError):
            return self._demand(name)
        return None

    def pressure(self) -> Pressure | None:
        """How much any of its containers waits for; None where the kernel does not say."""
        return None

    def _demand(self, name: str) -> Demand:
        """Where a backend knows no better: what is used."""
        usage = self._sample(name)
        return Demand(usage.cpu_ns, 0, usage.memory_bytes)

    def log_path(self, name: str, stream: Stream) -> Path:
        """The file that holds the stream's head; not there before its first byte."""
        return self._root / name / stream

    def read_log(self, name: str, stream: Stream, offset: int, bytes_max: int) -> LogChunk:
        """Raises UnknownContainerError."""
        return logs.read_log(self._existing_directory(name).path, stream, offset, bytes_max)

    def await_reader(self, name: str, stream: Stream, offset: int, wait_s: float) -> None:
        """Tells that a reader has read the stream up to this offset.

        For a while nothing after it is dropped, and the command waits if there is no room for more. Raises
        UnknownContainerError, OSError.
        """
        logs.await_reader(self._existing_directory(name).path, stream, offset, wait_s)

    def link_logs(self, name: str, directory: Path) -> int:
        """Has what a container wrote in another directory, too, as logs.py reads it; returns how many bytes that are.
        Raises UnknownContainerError, OSError."""
        return logs.link_logs(self._existing_directory(name).path, directory)

    def first_process(self, name: str) -> int | None:
        """The number on the host of a container's process 1; None where it runs no more, or has none of its own."""
        return None

    def command_processes(self, name: str) -> set[int]:
        """Processes that are there only once its command is executed, and until it ends. A start is told earlier, and
        an end later: on a busy host by seconds."""
        directory = self._existing_directory(name)
        pid = directory.supervisor_pid() if directory.exit() is None and directory.is_locked() else None
        return set() if pid is None else {pid}

    def steps_path(self, name: str) -> Path | None:
        """The list of what `srun` started in a container (steps.py); None where it started nothing."""
        return None

    def allow_devices(self, rules: Sequence[str]) -> None:  # noqa: B027 (plain processes see all devices)
        """Add device rules, such as "c 10:229 rw", that containers may be granted. Raises HostError."""

    def forget_rootfs(self, rootfs: Path) -> None:  # noqa: B027 (a runtime may have nothing to forget)
        """Nothing is kept of an image."""

    async def purge(self) -> None:
        """Removes all containers and what the runtime shares among them (mounts, the cgroup root)."""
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
