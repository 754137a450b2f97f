"""A fake container runtime that runs on trio's clock, for testing code that uses a runtime.

A `FakeHost` holds the state that outlives an agent. A `FakeRuntime` is one agent's handle to that state. A container's
command is one of these keywords:

    exit CODE               exits immediately
    sleep SECONDS [CODE]    exits after the delay, or with 143 on SIGTERM
    traps SIGNAL CODE       prints "deaf", exits with CODE on SIGNAL, and ignores all other signals except KILL
    stubborn                prints "deaf", then runs until it is killed
    write TEXT              prints a line and exits with 0
    missing                 fails to start
    oom                     is killed for lack of memory
"""

import math
import sys
import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import get_args

import trio
from msgspec import structs

from node.base.log_streams import Stream
from node.containers.runtime.directives import signal_number
from node.containers.runtime.errors import (
    EnterError,
    FreezeError,
    SignalError,
    StartError,
    UnknownContainerError,
    UpdateError,
)
from node.containers.runtime.meter import UsageSum
from node.containers.runtime.protocol import (
    COPY_HELPER,
    AttachCommand,
    Exit,
    LogChunk,
    RecoveredContainer,
    SignalTarget,
    TotalUsage,
    Usage,
)
from node.containers.runtime.spec import ContainerSpec, Feature, name_taken_error, with_limits
from scheduler.model.write_lease import HeldLease
from scheduler.placement.requirements import MISSING_LIMITS

ALL_FEATURES: frozenset[Feature] = frozenset(get_args(Feature))
KILLED = 137

FIRST_LEASE_S = 20.0


@dataclass
class _Container:
    spec: ContainerSpec
    started_s: float | None = None
    exit: Exit | None = None
    output: bytes = b""
    ends_at_s: float = math.inf
    ending: Exit = field(default_factory=lambda: Exit(exit_code=0))
    lease_s: float = math.inf
    limit_at_s: float = math.inf
    warning_at_s: float = math.inf
    frozen: bool = False
    write_expiry_s: float = math.inf
    pauses: list[tuple[float, float]] = field(default_factory=list)
    """The start and end of each period in which the container was frozen because of its write lease."""
    deferred_s: tuple[float, ...] = ()
    """During such a period, the planned times of the exit, the time limit and the warning."""
    is_stopping: bool = False
    changed: trio.Event = field(default_factory=trio.Event)

    def plan(self, at_s: float, ending: Exit) -> None:
        """Schedule the container's exit at `at_s`, unless an earlier exit is already scheduled."""
        if at_s < self.ends_at_s:
            self.ends_at_s = at_s
            self.ending = ending
            self.wake()

    def set_time_limit(self, now_s: float) -> None:
        """Schedule the time limit of `spec` and its warning. Both count from the container's start."""
        self.limit_at_s = max(now_s, self.started_s + (self.spec.time_limit_s or math.inf))
        self.warning_at_s = max(now_s, self.limit_at_s - self.spec.warn_s) if self.spec.warn_signal else math.inf
        self.wake()

    @property
    def next_event_s(self) -> float:
        """The time of the supervisor's next action. A frozen command handles its warning only after the thaw."""
        return min(self.lease_s, self.write_expiry_s, self.limit_at_s, math.inf if self.frozen else self.warning_at_s)

    def pause(self, at_s: float) -> None:
        self.pauses.append((at_s, math.inf))
        self.deferred_s = self.ends_at_s, self.limit_at_s, self.warning_at_s
        self.ends_at_s = self.limit_at_s = self.warning_at_s = math.inf

    def resume(self, now_s: float) -> None:
        start_s, _ = self.pauses[-1]
        self.pauses[-1] = start_s, now_s
        self.ends_at_s, self.limit_at_s, self.warning_at_s = (at_s + now_s - start_s for at_s in self.deferred_s)
        self.deferred_s = ()

    def wake(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


class FakeHost:
    """The state of a fake host. Pass it to a new `FakeRuntime` to simulate an agent restart."""

    def __init__(self, start_delay_s: float = 0.0) -> None:
        self.containers: dict[str, _Container] = {}
        self.start_delay_s = start_delay_s
        self.write_leases: dict[str, HeldLease] = {}
        self.log: list[tuple[str, str]] = []
        """The runtime's operations in order, as (operation, container name)."""


class FakeWriteLeases:
    """Takes the place of `WriteLeaseFiles`. A lease's path is the name of its home node."""

    def __init__(self, runtime: FakeRuntime, clock: Callable[[], float]) -> None:
        self._runtime = runtime
        self._leases = runtime.host.write_leases
        self._clock = clock

    def path(self, home: str) -> str:
        return home

    def expiry_s(self, home: str) -> float:
        return self._leases[home].until_s if home in self._leases else -math.inf

    def recover(self) -> tuple[HeldLease, ...]:
        return tuple(map(self.read, self._leases))

    def read(self, home: str) -> HeldLease | None:
        if home not in self._leases:
            return None
        return structs.replace(self._leases[home], until_s=self.expiry_s(home) - self._clock() + trio.current_time())

    def write(self, lease: HeldLease) -> None:
        now_s = self._clock()
        until_s = lease.until_s - trio.current_time() + now_s
        self._leases[lease.home] = structs.replace(lease, until_s=until_s)
        for container in self._runtime.host.containers.values():
            is_affected = container.spec.write_lease == lease.home and container.started_s is not None
            if is_affected and self._runtime._poll_exit(container) is None:
                if container.deferred_s and until_s > now_s:
                    container.resume(now_s)
                if not container.deferred_s:
                    container.write_expiry_s = max(now_s, until_s)
                container.wake()

    def remove(self, home: str) -> None:
        self.write(HeldLease(home, -math.inf))
        del self._leases[home]


def pid_of(name: str) -> int:
    """Return the pid of a container's only process. It is higher than any real one."""
    return (1 << 22) + zlib.crc32(name.encode())


class FakeRuntime:
    def __init__(self, host: FakeHost | None = None, clock: Callable[[], float] = trio.current_time) -> None:
        self.host = host or FakeHost()
        self._clock = clock
        self._usage_sum = UsageSum()
        self.write_leases = FakeWriteLeases(self, clock)
        self.output = self.meter = self.access = self.freezer = self.limits = self

    @property
    def name(self) -> str:
        return "fake"

    @property
    def features(self) -> frozenset[Feature]:
        return ALL_FEATURES

    @property
    def throttler(self) -> None:
        return None

    @property
    def abilities(self) -> frozenset[str]:
        return frozenset(MISSING_LIMITS)

    async def reserve(self, spec: ContainerSpec) -> None:
        await trio.lowlevel.checkpoint()

    async def prepare(self, spec: ContainerSpec) -> None:
        await trio.lowlevel.checkpoint()
        if spec.name in self.host.containers:
            raise name_taken_error(spec.name)
        self.host.containers[spec.name] = _Container(spec)
        self.host.log.append(("prepare", spec.name))

    async def start(self, spec: ContainerSpec) -> int:
        container = self._get_container(spec.name)
        await trio.sleep(self.host.start_delay_s)
        if not await self.await_write_lease(spec, self._clock() + FIRST_LEASE_S):
            container.exit = Exit(error="it has no write lease", ended_unix_s=self._clock(), node_fault=True)
            raise StartError(spec.name, container.exit.error)
        self.host.log.append(("start", spec.name))
        now_s = self._clock()
        if spec.write_lease:
            container.write_expiry_s = self.write_leases.expiry_s(spec.write_lease)
        if spec.argv[0] == "missing":
            reason = f"cannot run {spec.argv[0]}: No such file or directory"
            container.exit = Exit(error=reason, ended_unix_s=now_s)
            raise StartError(spec.name, reason)
        container.started_s = now_s
        self._run(container, now_s)
        container.set_time_limit(now_s)
        return 0

    async def await_write_lease(self, spec: ContainerSpec, until_s: float) -> bool:
        while spec.write_lease and self.write_leases.expiry_s(spec.write_lease) <= self._clock():
            if self._clock() >= until_s:
                return False
            await trio.sleep(0.01)
        return True

    def _run(self, container: _Container, now_s: float) -> None:
        word, *rest = container.spec.argv
        if word == "exit":
            container.plan(now_s, Exit(exit_code=int(rest[0])))
        elif word == "sleep" or (word == "hog" and rest):  # In the simulation, `hog S` also grows.
            container.plan(now_s + float(rest[0]), Exit(exit_code=int(rest[1]) if len(rest) > 1 else 0))
        elif word == "late":
            container.plan(now_s + float(rest[0]), Exit(exit_code=127))
        elif word == "write":
            container.output = " ".join(rest).encode() + b"\n"
            is_result = container.output.startswith(b"{")
            container.plan(now_s, Exit(exit_code=0, result=f"line {container.output.hex()}" if is_result else ""))
        elif word in ("stubborn", "traps"):
            container.output = b"deaf\n"
        elif word == "oom":
            container.plan(now_s, Exit(exit_code=KILLED, signal=9, oom_killed=True))

    def _plan_stop(self, container: _Container, at_s: float, base_exit: Exit, grace_s: float | None = None) -> None:
        container.is_stopping = True
        if container.deferred_s:
            grace_s = 0
        if grace_s != 0 and self._plan_signal(container, container.spec.stop_signal, at_s, base_exit):
            return
        if container.spec.argv[0] in ("stubborn", "traps"):
            at_s += container.spec.stop_grace_s if grace_s is None else grace_s
            container.plan(at_s, replace(base_exit, exit_code=KILLED, signal=9))
        else:
            code = KILLED if grace_s == 0 else 128 + signal_number(container.spec.stop_signal)
            container.plan(at_s, replace(base_exit, exit_code=code, signal=code - 128))

    @staticmethod
    def _plan_signal(container: _Container, name: str, at_s: float, base_exit: Exit) -> bool:
        """Schedule the container's exit if its command traps the signal, and return whether it does."""
        word, *rest = container.spec.argv
        if word != "traps" or rest[0] != name:
            return False
        container.plan(at_s, replace(base_exit, exit_code=int(rest[1])))
        return True

    async def update(self, spec: ContainerSpec) -> None:
        container = self._get_container(spec.name)
        await trio.lowlevel.checkpoint()
        if container.started_s is None or self._poll_exit(container) is not None:
            raise UpdateError(spec.name, "it is not running")
        if spec.memory_bytes and spec.memory_bytes < container.spec.memory_bytes // 2:
            raise UpdateError(spec.name, f"{container.spec.memory_bytes // 2} bytes are in use")
        container.spec = replace(with_limits(container.spec, spec), labels=spec.labels, time_limit_s=spec.time_limit_s)
        container.set_time_limit(self._clock())
        self.host.log.append(("update", spec.name))

    async def stop(self, name: str, grace_s: float) -> None:
        container = self._get_container(name)
        await trio.lowlevel.checkpoint()
        self.host.log.append(("stop", name))
        if self._poll_exit(container) is None:
            self._plan_stop(container, self._clock(), Exit(), grace_s)

    async def signal(self, name: str, signal_name: str, target: SignalTarget) -> None:
        await trio.lowlevel.checkpoint()
        self._running(name, SignalError)
        self.host.log.append((f"signal {signal_name} {target}", name))

    async def freeze(self, name: str) -> None:
        await trio.lowlevel.checkpoint()
        self._running(name, FreezeError).frozen = True
        self.host.log.append(("freeze", name))

    async def thaw(self, name: str) -> None:
        await trio.lowlevel.checkpoint()
        container = self._running(name, FreezeError)
        container.frozen = False
        container.warning_at_s = max(container.warning_at_s, self._clock())
        container.wake()
        self.host.log.append(("thaw", name))

    def is_frozen(self, name: str) -> bool:
        container = self.host.containers.get(name)
        return container is not None and container.frozen and self._poll_exit(container) is None

    def command_processes(self, name: str) -> set[int]:
        """Return fake process ids.

        The command `late S` has none: it simulates a missing program that takes S seconds to fail.
        """
        container = self._get_container(name)
        return {1} if self._poll_exit(container) is None and container.spec.argv[0] != "late" else set()

    def attach_command(self, name: str, *, tty: bool = False) -> AttachCommand:
        """Return an entrance that runs commands directly on this host, because a fake container has no namespaces."""
        self._running(name, EnterError)
        return AttachCommand((), (sys.executable, "-I", str(COPY_HELPER), "0"))

    exec_command = attach_command

    def _running(self, name: str, error: type[FreezeError | EnterError | SignalError]) -> _Container:
        container = self._get_container(name)
        if container.started_s is None or self._poll_exit(container) is not None:
            raise error(name, "it is not running")
        return container

    async def write_notice(self, name: str, line: str) -> None:
        self._get_container(name).output += f"{line}\n".encode()

    async def kill(self, name: str) -> None:
        await self.stop(name, 0)

    async def wait(self, name: str) -> Exit:
        container = self._get_container(name)
        while (ending := self._poll_exit(container)) is None:
            if container.started_s is None:
                raise UnknownContainerError(f"container {name} was prepared, but not started")
            until_s = min(container.ends_at_s, container.next_event_s)
            with trio.move_on_after(until_s - self._clock()):
                await container.changed.wait()
        await trio.lowlevel.checkpoint()
        return ending

    def _poll_exit(self, container: _Container) -> Exit | None:
        """Return the container's exit, or None if it has not exited yet."""
        now_s = self._clock()
        while container.exit is None and container.next_event_s <= min(now_s, container.ends_at_s):
            self._supervise(container, container.next_event_s)
        if container.exit is None and container.ends_at_s <= now_s:
            container.exit = replace(
                container.ending,
                started_unix_s=container.started_s,
                ended_unix_s=container.ends_at_s,
                written=(len(container.output), 0),
            )
        return container.exit

    def _supervise(self, container: _Container, at_s: float) -> None:
        """Perform the supervisor's action that is due at `at_s`."""
        if at_s == container.lease_s:
            container.lease_s = math.inf
            self._plan_stop(container, at_s, Exit(lease_expired=True))
        elif at_s == container.write_expiry_s:
            container.write_expiry_s = math.inf
            if container.is_stopping:
                self._plan_stop(container, at_s, container.ending, grace_s=0)
            else:
                container.pause(at_s)
        elif at_s == container.limit_at_s:
            container.limit_at_s = math.inf
            self._plan_stop(container, at_s, Exit(timed_out=True))
        else:
            container.warning_at_s = math.inf
            self._plan_signal(container, container.spec.warn_signal, at_s, Exit())

    async def set_lease(self, name: str, lease_s: float) -> None:
        container = self._get_container(name)
        await trio.lowlevel.checkpoint()
        container.lease_s = self._clock() + lease_s
        container.wake()

    async def recover(self) -> list[RecoveredContainer]:
        await trio.lowlevel.checkpoint()
        return [self._recovered(name, self.host.containers[name]) for name in sorted(self.host.containers)]

    def _recovered(self, name: str, container: _Container) -> RecoveredContainer:
        if container.started_s is None and container.exit is None:
            error = "the agent ended before it was started"
            container.exit = Exit(error=error, ended_unix_s=self._clock())
        ending = self._poll_exit(container)
        return RecoveredContainer(name, running=ending is None, exit=ending, spec=container.spec)

    async def remove(self, name: str) -> None:
        await trio.lowlevel.checkpoint()
        container = self.host.containers.pop(name, None)
        if container is not None:
            self.host.log.append(("remove", name))
            container.plan(self._clock(), Exit(exit_code=KILLED, signal=9))

    def usage(self) -> Mapping[str, Usage]:
        return {
            name: Usage(memory_bytes=container.spec.memory_bytes // 2, cpu_ns=0, pids=1)
            for name, container in self.host.containers.items()
            if container.started_s is not None and self._poll_exit(container) is None
        }

    async def disk_usage(self, *, files: bool = False) -> Mapping[str, int]:
        await trio.lowlevel.checkpoint()
        return dict.fromkeys(self.host.containers, 0)

    async def written_bytes(self) -> Mapping[str, int]:
        return await self.disk_usage()

    def processes_by_name(self, names: Iterable[str]) -> dict[str, Iterable[int]]:
        running = {container.spec.name for container in self.host.running()}
        return {name: [pid_of(name)] if name in running else [] for name in names}

    def steps_path(self, name: str) -> Path | None:
        return None

    def usage_of(self, name: str) -> Usage | None:
        return self.usage().get(name)

    def total(self) -> TotalUsage:
        return self._usage_sum.add(self.usage())

    def pressure(self) -> None:
        return None

    def log_path(self, name: str, stream: Stream) -> Path:
        return Path("/nonexistent") / name / stream

    def read_log(self, name: str, stream: Stream, offset: int, bytes_max: int) -> LogChunk:
        output = self._get_container(name).output if stream == "stdout" else b""
        offset = min(offset, len(output))
        return LogChunk(offset, output[offset : offset + bytes_max], len(output))

    def await_reader(self, name: str, stream: Stream, offset: int, wait_s: float) -> None:
        """Only check that the container exists, because this runtime never drops output."""
        self._get_container(name)

    def link_logs(self, name: str, directory: Path) -> int:
        output = self._get_container(name).output
        if output:
            (directory / "stdout").write_bytes(output)
        return len(output)

    def first_process(self, name: str) -> int | None:
        return None

    def forget_rootfs(self, rootfs: Path) -> None:
        """Do nothing, because this runtime caches nothing per image."""

    async def purge(self) -> None:
        for name in list(self.host.containers):
            await self.remove(name)

    def _get_container(self, name: str) -> _Container:
        try:
            return self.host.containers[name]
        except KeyError:
            raise UnknownContainerError(f"no container {name} on this node") from None
