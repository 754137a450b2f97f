"""Simulate the container runtime of one host. Its containers keep running while the agent is down."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Protocol

from msgspec.structs import replace

from scheduler.model.actions import (
    Action,
    DropWriteLease,
    FreezeContainer,
    RemoveContainer,
    RenewLease,
    RunCommand,
    SetWriteLease,
    StartContainer,
    StopContainer,
    ThawContainer,
    UpdateContainer,
)
from scheduler.model.condition import AWAITING_GANG, NO_CONDITION, Condition
from scheduler.model.events import (
    ContainerCondition,
    ContainerEnded,
    ContainerFrozen,
    ContainerStarted,
    ContainerThawed,
    ContainerUpdated,
    Event,
)
from scheduler.model.task import Allocation, AllocationId, Result
from scheduler.model.write_lease import HeldLease
from sim.faults.interfaces import WorldView
from sim.kernel import Handle

STEP_S = 1e-6


@dataclass(slots=True)
class Container:
    """A virtual container that is starting, running or exited. Its result survives agent restarts."""

    allocation: Allocation
    since_s: float
    running: bool = False
    started_unix_s: float = 0.0
    frozen: bool = False
    stopping: bool = False
    """Whether the container has been signalled to stop."""
    awaits_gang: bool = False
    untracked: bool = False
    """Whether the container has left a range and is not yet tracked by an agent."""
    left_s: float = 0.0
    """The remaining run time of a frozen container."""
    due_s: float = 0.0
    outcome: Result | None = None
    """The result that the container will have if it runs to completion."""
    result: Result | None = None
    timer: Handle | None = None
    lease: Handle | None = None


class RuntimeHost(Protocol):
    """The part of `Host` that its runtime uses."""

    name: str
    skew_s: float
    generation: int
    images_unavailable: bool
    containers: dict[AllocationId, Container]

    @property
    def world(self) -> WorldView[Any]: ...
    def clock(self) -> float: ...
    def unix(self) -> float: ...
    def post(self, event: Event) -> None: ...
    def deliver(self, generation: int, event: Event) -> None: ...
    def draw_run(self, allocation: Allocation) -> tuple[float, Result]: ...


class Runtime:
    """Executes the scheduler's container actions, and posts the resulting events."""

    def __init__(self, host: RuntimeHost) -> None:
        self._host = host
        self._kernel = host.world.kernel
        self.exited: set[AllocationId] = set()
        """The containers whose exit the running agent has seen, and that it has not removed yet."""
        self.write_leases: dict[str, HeldLease] = {}

    def report_all(self) -> None:
        """Report the existing containers to an agent that has started."""
        for id_, container in list(self._host.containers.items()):
            if container.result is not None:
                self._host.post(ContainerEnded(id_, container.result))
            elif container.running:
                self._host.post(ContainerStarted(id_, container.started_unix_s))
            elif container.awaits_gang:
                self._await_gang(id_)

    def writers(self) -> Iterator[AllocationId]:
        """Yield the containers with a valid write lease. The others would be frozen."""
        for id_, container in self._host.containers.items():
            lease = self.write_leases.get(container.allocation.home)
            is_valid = lease is not None and lease.until_s > self._host.clock()
            if is_valid and container.result is None and container.allocation.spec.has_write_lease:
                yield id_

    def lose_power(self) -> None:
        self.write_leases.clear()
        for id_, container in list(self._host.containers.items()):
            if container.result is None:
                for timer in (container.timer, container.lease):
                    if timer is not None:
                        timer.cancel()
                self._host.world.checks.container_ended(self._host.name, id_, None)
                del self._host.containers[id_]

    def execute(self, action: Action) -> None:
        match action:
            case StartContainer(allocation, lease_until_s):
                if lease_until_s is None or lease_until_s > self._host.clock():
                    self._start(allocation)
                    self._lease(allocation.id, lease_until_s)
            case RunCommand(id_):
                self._run_command(id_)
            case RenewLease(id_, until_s):
                self._lease(id_, until_s)
            case UpdateContainer(allocation, revision):
                self._amend(allocation, revision)
            case FreezeContainer():
                self._request_freeze(action)
            case ThawContainer(id_):
                self._thaw(id_)
            case StopContainer(id_, grace_s, reason):
                self._stop(id_, grace_s, reason)
            case RemoveContainer(id_):
                self.exited.discard(id_)
                container = self._host.containers.get(id_)
                if container is not None:
                    self._host.world.checks.removing(self._host.name, id_, container.result)
                    del self._host.containers[id_]

    def change_write_lease(self, action: SetWriteLease | DropWriteLease) -> None:
        if isinstance(action, DropWriteLease):
            self.write_leases.pop(action.home, None)
        else:
            self.write_leases[action.lease.home] = action.lease
            self._host.world.checks.check_writers(self._host.name, self.writers())

    def _start(self, allocation: Allocation) -> None:
        existing = self._host.containers.get(allocation.id)
        if existing is not None and existing.untracked:
            existing.untracked = False
            if existing.awaits_gang:
                self._await_gang(allocation.id)
            else:
                self._host.post(ContainerStarted(allocation.id, existing.started_unix_s))
            if existing.result is not None:
                self._host.post(ContainerEnded(allocation.id, existing.result))
        if existing is not None or allocation.id in self.exited:
            return
        self._note(f"container {allocation.id} starts")
        self._host.world.checks.starting(self._host.name, allocation)
        container = self._host.containers[allocation.id] = Container(allocation, self._kernel.now)
        rng = self._kernel.random("container", str(allocation.id))
        delay_s = rng.uniform(0.01, 0.2)
        if self._host.images_unavailable:
            result = Result(error="no reachable node has the image", unfit=True)
            container.timer = self._kernel.after(delay_s, self.end, allocation.id, result)
            return
        if self._host.world.plan.features.failing_starts and rng.random() < 0.1:
            result = Result(error="the image is unavailable")
            container.timer = self._kernel.after(delay_s, self.end, allocation.id, result)
        else:
            when_set_up = self._await_gang if allocation.awaits_gang else self.run
            container.timer = self._kernel.after(delay_s, when_set_up, allocation.id)

    def _await_gang(self, id_: AllocationId) -> None:
        self._host.containers[id_].awaits_gang = True
        self._host.post(ContainerCondition(id_, Condition(activity=AWAITING_GANG)))

    def _run_command(self, id_: AllocationId) -> None:
        container = self._host.containers.get(id_)
        if container is not None and container.awaits_gang and container.result is None:
            container.awaits_gang = False
            self._host.post(ContainerCondition(id_, NO_CONDITION))
            self.run(id_)

    def _lease(self, id_: AllocationId, until_s: float | None) -> None:
        """Set a container's lease.

        The supervisor stops the container when the lease expires, even if no agent is running.
        """
        container = self._host.containers.get(id_)
        if container is None or container.result is not None or until_s is None:
            return
        if container.lease is not None:
            container.lease.cancel()
        grace_s = container.allocation.spec.stop_grace_s
        at_s = max(self._kernel.now, until_s - self._host.skew_s) + grace_s
        container.lease = self._kernel.at(at_s, self.end, id_, Result(error="the lease has expired"))

    def run(self, id_: AllocationId) -> None:
        container = self._host.containers[id_]
        container.running = True
        container.started_unix_s = self._host.unix()
        run_s, container.outcome = self._host.draw_run(container.allocation)
        self._schedule_exit(container, run_s)
        self._host.post(ContainerStarted(id_, container.started_unix_s))

    def adopt_range_task(self, allocation: Allocation, left_s: float, outcome: Result) -> None:
        """Turn a long-running task of a task range into a regular container that exits after `left_s`."""
        self._note(f"container {allocation.id} leaves its range")
        now = self._kernel.now
        container = Container(
            allocation, now, running=True, started_unix_s=self._host.unix(), untracked=True, outcome=outcome
        )
        self._host.containers[allocation.id] = container
        self._schedule_exit(container, left_s)

    def _schedule_exit(self, container: Container, left_s: float) -> None:
        container.due_s = self._kernel.now + left_s
        id_ = container.allocation.id
        container.timer = self._kernel.after(left_s, self.end, id_, container.outcome)

    def _request_freeze(self, action: FreezeContainer) -> None:
        rng = self._kernel.random("freeze", str(action.id), self._host.world.count())
        fails = self._host.world.plan.features.failing_starts and rng.random() < 0.2
        self._kernel.after(rng.uniform(0.001, 0.1), self._freeze, self._host.generation, action, fails)

    def _freeze(self, generation: int, action: FreezeContainer, fails: bool) -> None:
        """Freeze a container, even if the requesting agent has crashed in the meantime.

        A stopping container is not frozen.
        """
        container = self._host.containers.get(action.id)
        reason = ""
        if container is None or not container.running or container.stopping:
            reason = "the container is not running"
        elif not container.frozen and fails:
            reason = "the container did not freeze"
        elif not container.frozen:
            self._note(f"container {action.id} is frozen for job {action.job}")
            assert container.timer is not None
            container.timer.cancel()
            container.frozen = True
            container.left_s = container.due_s - self._kernel.now
            self._host.world.checks.frozen(self._host.name, container.allocation, action.job)
        self._host.deliver(generation, ContainerFrozen(action.id, reason))

    def _thaw(self, id_: AllocationId) -> None:
        container = self._host.containers.get(id_)
        if container is not None:
            self._resume(container)
        self._post_soon(ContainerThawed(id_))

    def _resume(self, container: Container) -> None:
        if container.frozen:
            self._note(f"container {container.allocation.id} is thawed")
            container.frozen = False
            self._schedule_exit(container, container.left_s)
            self._host.world.checks.thawed(self._host.name, container.allocation)

    def _amend(self, allocation: Allocation, revision: int) -> None:
        """Update a container's limits.

        Reducing its memory to less than a quarter fails, as if that memory were in use.
        """
        container = self._host.containers.get(allocation.id)
        reason = ""
        if container is None or container.result is not None:
            reason = "the container is not running"
        elif 4 * allocation.spec.request.memory_bytes < container.allocation.spec.request.memory_bytes:
            reason = "the memory is in use"
        else:
            if allocation.spec.time_limit_s != container.allocation.spec.time_limit_s and not container.stopping:
                self._set_time_limit(container, allocation)
            container.allocation = allocation
            self._host.world.checks.amended(self._host.name, allocation)
        event = ContainerUpdated(allocation.id, revision, reason)
        self._post_soon(event)

    def _set_time_limit(self, container: Container, allocation: Allocation) -> None:
        assert container.timer is not None
        container.timer.cancel()
        run_s, outcome = self._host.draw_run(allocation)
        left_s = max(0.0, container.started_unix_s + run_s - self._host.unix())
        container.outcome = replace(outcome, ended_unix_s=self._host.unix() + left_s)
        self._schedule_exit(container, left_s)

    def _stop(self, id_: AllocationId, grace_s: float, reason: str) -> None:
        self._note(f"container {id_} is being stopped: {reason}")
        container = self._host.containers.get(id_)
        if container is None:
            result = Result(error="there is no such container")
            self._post_soon(ContainerEnded(id_, result))
        elif container.result is None:
            container.stopping = True
            if grace_s:
                self._resume(container)
            result = Result(signal=15, started_unix_s=container.started_unix_s, ended_unix_s=self._host.unix())
            self._kernel.after(grace_s, self.end, id_, result)

    def end(self, id_: AllocationId, result: Result) -> None:
        container = self._host.containers.get(id_)
        if container is None or container.result is not None:
            return
        for timer in (container.timer, container.lease):
            if timer is not None:
                timer.cancel()
        container.running = container.frozen = False
        container.result = result
        self._note(f"container {id_} exited: {result.error or result.exit_code or result.signal or 0}")
        self._host.world.checks.container_ended(self._host.name, id_, result)
        if not container.untracked:
            self._host.post(ContainerEnded(id_, result))

    def _post_soon(self, event: Event) -> None:
        self._kernel.after(STEP_S, self._host.deliver, self._host.generation, event)

    def _note(self, text: str) -> None:
        self._host.world.note(self._host.name, text)
