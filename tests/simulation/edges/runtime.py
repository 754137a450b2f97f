"""The containers of a simulated host, and the record of everything that they ran.

tests/node/containers/runtime/fake_runtime.py lists the commands. They use their CPU request and half of their memory
limit. These additional commands run until they are stopped:

    unhealthy   fails all health checks
    hog         grows to its memory limit
    idle        uses little CPU time and memory
    wakes S     uses no CPU time for its first S seconds
"""

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import batched
from pathlib import Path
from typing import Any

import trio

from node.base.log_streams import Stream
from node.containers.allocations.container_spec import allocation_of
from node.containers.runtime.errors import NO_OTHER_USER, EnterError, StartError
from node.containers.runtime.protocol import Exit, RecoveredContainer, SignalTarget, Usage
from node.containers.runtime.spec import ContainerSpec, Feature
from node.host.swap import Swap
from scheduler.model.resize import NO_LIMIT_BYTES
from scheduler.model.task import AllocationId
from tests.node.containers.runtime.fake_runtime import ALL_FEATURES, FakeHost, FakeRuntime, _Container
from tests.simulation.edges.process import acting_as, current_host, current_process
from tests.simulation.edges.range_workers import SimulatedWorkers
lazy from tests.simulation.host import Host

START_S = 0.05
UNHEALTHY = "unhealthy"
HOG = "hog"
GROWTH_S = 20.0
IDLE = "idle"
IDLE_SHARE = 0.05
WAKES = "wakes"


class Run:
    """One container that really started."""

    def __init__(self, workloads: Workloads, container: _Container) -> None:
        self._workloads = workloads
        self._container = container
        self._ending: Exit | None = None
        self.host = workloads.machine.name
        self.name = container.spec.name
        allocation_id = AllocationId.parse(self.name)
        self.job = allocation_id.job
        self.index = allocation_id.index
        self.attempt = allocation_id.attempt
        self.allocation = allocation_of(container.spec)
        self.started_unix_s = workloads.clock.unix_s()
        workloads.machine.firewall.on_change()  # The container has paths from now on.
        self.stopped_unix_s = math.inf
        """The time at which an agent first stopped or removed the running container."""
        self.freezes: list[tuple[float, float]] = []
        """The start and end of each period in which the container was frozen."""
        self.signals: list[str] = []
        """The signals that an agent has sent, as NAME:TARGET, apart from the stop signal."""
        self.cap_bytes = 0
        self.weight_permille = 1000
        self.is_healthy = container.spec.argv[0] != UNHEALTHY
        self.used_bytes: int | None = None
        """The memory usage that a test has set in place of the command's."""
        self.cpu_change: tuple[float, int, float] | None = None
        """The run time and the CPU time at the last `use_cores`, and the cores in use since then."""

    def use_cores(self, cores: float) -> None:
        self.cpu_change = self._workloads.ran_s(self._container), self.cpu_ns, cores

    def _poll(self) -> Exit | None:
        if self._ending is None:
            self._ending = self._workloads.exit_of(self._container)
        return self._ending

    def is_frozen(self, unix_s: float) -> bool:
        return any(start_unix_s <= unix_s < end_unix_s for start_unix_s, end_unix_s in self.freezes)

    @property
    def pauses(self) -> list[tuple[float, float]]:
        """The start and end of each period in which the container was frozen because its write lease had expired."""
        self._poll()
        unix_at = self._workloads.clock.unix_at
        return [
            (unix_at(start_s), end_s if end_s == math.inf else unix_at(end_s))
            for start_s, end_s in self._container.pauses
        ]

    @property
    def writing_periods(self) -> list[tuple[float, float]]:
        """The start and end of each period in which the container could write."""
        end_unix_s = math.inf if self.ended_unix_s is None else self.ended_unix_s
        times = [self.started_unix_s, *(unix_s for pause in self.pauses for unix_s in pause), end_unix_s]
        return [(start, min(end, end_unix_s)) for start, end in batched(times, 2, strict=True) if start < end_unix_s]

    def __repr__(self) -> str:
        return f"Run({self.name} on {self.host}, {self.started_unix_s} to {self.ended_unix_s})"

    @property
    def spec(self) -> ContainerSpec:
        return self._container.spec

    @property
    def ended_unix_s(self) -> float | None:
        ending = self._poll()
        return None if ending is None else ending.ended_unix_s

    @property
    def exit(self) -> Exit | None:
        """The outcome, or None if the container still runs or its host lost power."""
        ending = self._poll()
        return None if ending is None or ending.error else ending

    @property
    def cpu_ns(self) -> int:
        return self._workloads.cpu_ns(self._container)


class Workloads(FakeHost):
    """The containers of one host, which outlive its agents."""

    def __init__(self, machine: Host) -> None:
        super().__init__(START_S)
        self.machine = machine
        self.clock = machine.cluster.clock
        self.runs: list[Run] = []
        self.run_by_name: dict[str, Run] = {}
        self.oom_kills: dict[str, int] = {}
        """The number of killed processes in the containers that have survived that."""
        self.range_workers: dict[Path, int] = {}
        """The number of workers in each range's directory."""
        self.sessions: dict[Path, dict[str, bytes]] = {}
        """The metadata of the exec sessions in each agent's directory, by token."""
        self._supervisor = FakeRuntime(self, self.clock.monotonic)

    def exit_of(self, container: _Container) -> Exit | None:
        """Return a container's exit with its usage and with wall clock times, or None if it has not exited."""
        ending = self._supervisor._poll_exit(container)
        if ending is None:
            return None
        ending = replace(ending, ended_unix_s=self.clock.unix_at(ending.ended_unix_s))
        if container.started_s is None:
            return ending
        ending = replace(ending, started_unix_s=self.clock.unix_at(container.started_s))
        if ending.error:
            return ending
        return replace(ending, cpu_ns=self.cpu_ns(container), memory_peak_bytes=self.memory_bytes(container))

    def cpu_ns(self, container: _Container) -> int:
        run = self.run_by_name.get(container.spec.name)
        if run is not None and run.cpu_change is not None:
            since_s, earlier_ns, cores = run.cpu_change
            return earlier_ns + round((self.ran_s(container) - since_s) * cores * 1e9)
        share = IDLE_SHARE if container.spec.argv[0] == IDLE else 1.0
        if container.spec.argv[0] == WAKES:
            busy_s = max(0.0, self.ran_s(container) - float(container.spec.argv[1]))
            return round(busy_s * container.spec.cpu_milli * 1e6)
        return round(self.ran_s(container) * share * container.spec.cpu_milli * 1e6)

    def memory_bytes(self, container: _Container) -> int:
        run = self.run_by_name.get(container.spec.name)
        if run is not None and run.used_bytes is not None:
            return run.used_bytes
        shares = {IDLE: IDLE_SHARE, HOG: min(1.0, self.ran_s(container) / GROWTH_S)}
        if container.spec.memory_bytes == NO_LIMIT_BYTES:  # No host could provide a share of this limit.
            return 1 << 20
        return int(container.spec.memory_bytes * shares.get(container.spec.argv[0], 0.5))

    def ran_s(self, container: _Container) -> float:
        return min(self.clock.now_s, container.ends_at_s) - container.started_s

    def running(self) -> list[_Container]:
        started = (container for container in self.containers.values() if container.started_s is not None)
        return [container for container in started if self._supervisor._poll_exit(container) is None]

    def is_listening(self, address: tuple[str, int]) -> bool:
        """Return whether a container accepts connections at an address. Containers listen on all their ports."""
        for container in self.running():
            spec = container.spec
            if spec.network is not None and spec.network.address.startswith(f"{address[0]}/"):
                return self.run_by_name[spec.name].is_healthy
        return False

    def lose_power(self) -> None:
        for container in self.running():
            container.plan(self.clock.now_s, Exit(error="its supervisor exited without recording the exit"))
        self.range_workers.clear()
        self.write_leases.clear()
        self.sessions.clear()


class SimulatedRuntime(FakeRuntime):
    """Takes the place of LXC, or of the process runtime of a failover agent."""

    host: Workloads

    def __init__(self, workloads: Workloads, root: Path, name: str) -> None:
        super().__init__(workloads, workloads.clock.monotonic)
        self._name = name
        self.workers = SimulatedWorkers(root / "containers", self)

    @property
    def name(self) -> str:
        return self._name

    @property
    def features(self) -> frozenset[Feature]:
        return ALL_FEATURES if self._name == "lxc" else frozenset()

    @property
    def abilities(self) -> frozenset[str]:
        return super().abilities - {"cpuset", "guaranteed"}

    async def prepare(self, spec: ContainerSpec) -> None:
        self.host.machine.disk.require_space()
        await super().prepare(spec)
        for volume in spec.files.volume_directories:
            self._mount(volume)

    def _mount(self, volume: Any) -> None:
        """Create a volume's directory, as its first mount does."""
        root = volume.root
        if root.is_per_owner:
            (root.path / volume.owner / volume.folder).mkdir(parents=True, exist_ok=True)

    async def start(self, spec: ContainerSpec) -> int:
        if reason := self.host.machine.start_error:
            await trio.sleep(START_S)
            self._get_container(spec.name).exit = Exit(error=reason, ended_unix_s=self._clock())
            raise StartError(spec.name, reason)
        return await super().start(spec)

    def _run(self, container: _Container, now_s: float) -> None:
        try:
            current_process()
        except BaseException:
            container.started_s = None
            raise
        run = Run(self.host, container)
        self.host.runs.append(run)
        self.host.run_by_name[run.name] = run
        super()._run(container, now_s)

    async def stop(self, name: str, grace_s: float) -> None:
        await super().stop(name, grace_s)
        self._record_stop(name)

    async def remove(self, name: str) -> None:
        await super().remove(name)
        self.host.machine.disk.written_bytes.pop(name, None)
        self._record_stop(name)

    def _record_stop(self, name: str) -> None:
        run = self.host.run_by_name.get(name)
        unix_s = self.host.clock.unix_s()
        if run is None:
            return
        has_just_exited = run.ended_unix_s == unix_s and (run.spec.argv[0] == "traps" or (run.exit and run.exit.signal))
        if run.ended_unix_s is None or (has_just_exited and not (run.exit and run.exit.oom_killed)):
            run.stopped_unix_s = min(run.stopped_unix_s, unix_s)

    async def signal(self, name: str, signal_name: str, target: SignalTarget) -> None:
        await super().signal(name, signal_name, target)
        self.host.run_by_name[name].signals.append(f"{signal_name}:{target}")
        self._plan_signal(self._get_container(name), signal_name, self._clock(), Exit())

    async def freeze(self, name: str) -> None:
        await super().freeze(name)
        run = self.host.run_by_name[name]
        if not run.is_frozen(self.host.clock.unix_s()):
            run.freezes.append((self.host.clock.unix_s(), math.inf))

    async def thaw(self, name: str) -> None:
        await super().thaw(name)
        run = self.host.run_by_name[name]
        if run.is_frozen(self.host.clock.unix_s()):
            run.freezes[-1] = (run.freezes[-1][0], self.host.clock.unix_s())

    async def wait(self, name: str) -> Exit:
        container = self._get_container(name)
        await super().wait(name)
        return self.host.exit_of(container)

    def _recovered(self, name: str, container: _Container) -> RecoveredContainer:
        recovered = super()._recovered(name, container)
        started_unix_s = container.started_s and self.host.clock.unix_at(container.started_s)
        return replace(recovered, exit=self.host.exit_of(container), started_unix_s=started_unix_s)

    def adopt(self, name: str) -> RecoveredContainer:
        return self._recovered(name, self._get_container(name))

    def usage(self) -> Mapping[str, Usage]:
        return {
            container.spec.name: Usage(
                self.host.memory_bytes(container),
                self.host.cpu_ns(container),
                1,
                oom_kills=self.host.oom_kills.get(container.spec.name, 0),
            )
            for container in self.host.running()
        }

    async def disk_usage(self, *, files: bool = False) -> Mapping[str, int]:
        written = {} if files else self.host.machine.disk.written_bytes
        return {name: written.get(name, 0) for name in await super().disk_usage()}

    def log_path(self, name: str, stream: Stream) -> Path:
        """Write a container's output to a file, because the agent reads timestamps and last lines from files."""
        machine = self.host.machine
        directory = machine.cluster.root / "output" / machine.name / name
        container = self.host.containers.get(name)
        if container is not None and container.output:
            written_unix_s = self.host.clock.unix_at(container.started_s)
            with acting_as(None):
                directory.mkdir(parents=True, exist_ok=True)
                self.link_logs(name, directory)
                os.utime(directory / "stdout", (written_unix_s, written_unix_s))
        return directory / stream

    def allow_devices(self, _rules: Sequence[str]) -> None:
        """Do nothing, because simulated containers open no devices."""

    def image_roots(self, name: str) -> tuple[Path, ...]:
        raise EnterError(name, NO_OTHER_USER)

    @property
    def throttler(self) -> Throttler | None:
        return Throttler(self.host) if self._name == "lxc" else None


class Throttler:
    """Measures the memory of a host without swap. Restrictions are recorded, but have no effect."""

    def __init__(self, workloads: Workloads) -> None:
        self._workloads = workloads

    def used_bytes(self) -> int:
        return sum(map(self._workloads.memory_bytes, self._workloads.running()))

    def needed_bytes(self, name: str) -> int:
        container = self._workloads.containers.get(name)
        if container is None or container.started_s is None:
            raise FileNotFoundError(name)
        return self._workloads.memory_bytes(container)

    def oom_kills(self, name: str) -> int:
        return 0

    def swap(self) -> Swap:
        return Swap()

    def exceeds_limit(self, spec: ContainerSpec) -> bool:
        return False

    def enforce_limit(self, spec: ContainerSpec) -> None:
        """Do nothing, because the host has no swap."""

    def cap(self, spec: ContainerSpec, size_bytes: int, *, firm: bool) -> None:
        if run := self._workloads.run_by_name.get(spec.name):
            run.cap_bytes = size_bytes

    def scale_weight(self, spec: ContainerSpec, permille: int) -> None:
        if run := self._workloads.run_by_name.get(spec.name):
            run.weight_permille = permille

    def set_total_limit(self, _size_bytes: int) -> None:
        """Do nothing, because the simulated kernel kills no process."""

    def swap_out(self, name: str) -> None:
        """Do nothing, because the host has no swap."""


async def open_runtime(kind: str, root: Path, *_: object) -> SimulatedRuntime:
    await trio.lowlevel.checkpoint()
    host = current_host()
    if kind == "process":
        return SimulatedRuntime(Workloads(host), root, kind)
    return SimulatedRuntime(host.workloads, root, "lxc")


async def probe_command(runtime: SimulatedRuntime, name: str, argv: tuple[str, ...]) -> str:
    await trio.sleep(START_S)
    run = runtime.host.run_by_name.get(name)
    is_healthy = name in runtime.host.containers and run is not None and run.is_healthy and "false" not in argv
    return "" if is_healthy else "exit code 1"
