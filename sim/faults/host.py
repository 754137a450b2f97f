"""A host in a fault simulation: a real scheduler state machine with a virtual disk, containers and clocks.

The host performs the same steps as an agent's driver, in the same order. It commits outcomes in groups and then
executes their actions one at a time. A crash can occur at any step, and it discards all uncommitted changes and
unexecuted actions. The commits of a slow host stall, so that the actions which need no commit overtake them.

Containers survive an agent crash. A host crash kills them and also loses some unsynced commits. Each host's monotonic
clock has its own origin, and its wall clock has its own error.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import msgspec

from cluster.store.repair import Sync
from scheduler import Scheduler
from scheduler.core.commit_order import CommitOrder
from scheduler.core.records import ALLOCATIONS, TABLES, AllocationRecord, read_table
from scheduler.executor.clock_check import SKEW_MAX_S
from scheduler.model.actions import (
    Action,
    Change,
    ClaimRun,
    DropWriteLease,
    Outcome,
    Publish,
    RemoveRange,
    Send,
    SetWriteLease,
    ShareObjects,
    ShortenRange,
    StartRange,
)
from scheduler.model.encoding import UNCONVERTED
from scheduler.model.errors import SchedulerError
from scheduler.model.events import (
    ContainerEnded,
    ContainerEvent,
    ContainerEvents,
    DeviceError,
    Event,
    MessagesReceived,
    ResourcesMeasured,
    RunClaimsEnabled,
    Timer,
    VolumesMoved,
    WriteLeasesFound,
)
from scheduler.model.resources import Resources
from scheduler.model.task import Allocation, AllocationId, Result
from scheduler.model.timeline import Timeline
from sim.faults.disk import CommitLog
from sim.faults.gpus import counts
from sim.faults.interfaces import WorldView
from sim.faults.ledgers import HostLedger
from sim.faults.plan import SHORT, SHORT_RUN_S, UNIX_ZERO_S
from sim.faults.runtime import STEP_S, Container, Runtime
from sim.faults.store import SimulatedStore
from sim.faults.workers import Workers
from sim.kernel import Handle

EVENT_BATCH_S = 0.02
"""Container events are delivered immediately after an idle period, and then batched at this interval, as in
node/driver/driver.py.
"""
MEASURED_EVERY_S = 2.0


@dataclass(slots=True)
class _Queued:
    outcome: Outcome
    on_response: Callable[[object], object] | None = None
    is_split: bool = False


@dataclass(eq=False)
class Host:
    world: WorldView[Host]
    name: str
    number: int
    capacity: Resources
    labels: tuple[tuple[str, str], ...]
    skew_s: float
    slow: bool
    up: bool = True
    left: bool = False
    lost: bool = False
    replaced: bool = False
    agent: Scheduler | None = None
    boot_epoch: int = 0
    disk: dict[str, dict[str, bytes]] = field(default_factory=lambda: {table: {} for table in TABLES})
    containers: dict[AllocationId, Container] = field(default_factory=dict)
    published: dict[str, tuple[int, bytes]] = field(default_factory=dict)
    ahead_s: float = 0.0
    images_unavailable: bool = False
    withdrawn_gpus: set[str] = field(default_factory=set)
    crash_steps: int | None = None
    commits: CommitLog = field(default_factory=CommitLog)
    generation: int = 0
    """The number of the agent's crashes."""
    _order: CommitOrder = field(default_factory=CommitOrder)
    _queue: list[_Queued] = field(default_factory=list)
    _busy: bool = False
    _timer: Handle | None = None
    _pending_events: list[ContainerEvent] = field(default_factory=list)
    _is_batching: bool = False
    _latest_s: float = 0.0

    def __post_init__(self) -> None:
        self.ledger = HostLedger(self)
        self.runtime = Runtime(self)
        self.workers = Workers(self)
        self.store = self._new_store()

    def _new_store(self) -> SimulatedStore:
        def peers() -> dict[str, SimulatedStore]:
            others = (host for host in self.world.hosts.values() if host is not self and host.agent is not None)
            return {host.name: host.store for host in others if self.world.network.reachable(self.name, host.name)}

        return SimulatedStore(self.world.kernel, peers, self._send, self.post, self.unix)

    # --- Clocks

    def clock(self) -> float:
        """Return the host's monotonic time. It never decreases, even through rounding."""
        self._latest_s = max(self._latest_s, self.world.kernel.now + self.skew_s)
        return self._latest_s

    def unix(self) -> float:
        """Return the host's wall-clock time.

        It is offset by the host's skew. In worlds with wrong clocks, it is offset only while a clock fault is active.
        """
        offset_s = self.ahead_s if self.world.plan.features.wrong_clocks else self.skew_s
        return UNIX_ZERO_S + self.world.kernel.now + offset_s

    def set_clock(self, ahead_s: float) -> None:
        """Set the wall clock to be `ahead_s` seconds ahead of the true time."""
        if ahead_s != self.ahead_s:
            self.world.note(self.name, f"wall clock is {ahead_s:g} s ahead")
            self.ahead_s = ahead_s
            self._measure()

    def _measure(self) -> None:
        unix_s = self.unix() if self.world.plan.features.wrong_clocks else 0.0
        listed = self.world.plan.gpus.get(self.name, ())
        gpus = tuple(msgspec.structs.replace(gpu, is_withdrawn=gpu.id in self.withdrawn_gpus) for gpu in listed)
        withdrawn = counts(gpu for gpu in gpus if gpu.is_withdrawn)
        offered = self.capacity - Resources(extra=withdrawn)
        self.post(
            ResourcesMeasured(
                self.capacity, offered, Resources(), self.labels, unix_s=unix_s, withdrawn=withdrawn, gpus=gpus
            )
        )

    def withdraw_gpu(self, gpu: str, *, has_failed: bool) -> None:
        """Stop offering a GPU. Its tasks continue unless it has failed."""
        self.withdrawn_gpus.add(gpu)
        self._measure()
        for id_, container in list(self.containers.items()):
            if has_failed and gpu in container.allocation.gpus:
                self.post(DeviceError(id_, f"GPU {gpu} failed", is_fatal=True))

    def restore_gpus(self) -> None:
        if self.withdrawn_gpus:
            self.withdrawn_gpus.clear()
            self._measure()

    def _measure_periodically(self, generation: int) -> None:
        if generation == self.generation:
            self._measure()
            self.world.kernel.after(MEASURED_EVERY_S, self._measure_periodically, generation)

    def timelines(self) -> tuple[Timeline, ...]:
        """Return the timelines (spans of job IDs) that this home gossips, or () if its agent is not running."""
        return self.agent.timelines if self.agent is not None else ()

    # --- Agent lifecycle

    def start(self) -> None:
        """Start the agent, restore its state from disk, and report the existing containers to it."""
        if self.agent is not None or not self.up or self.replaced:
            return
        self.left = False
        self.boot_epoch += 1
        self.crash_steps = None
        self.world.note(self.name, f"agent starts, boot {self.boot_epoch}")
        self.agent = Scheduler(self.world.config, self.name, self.number, self.boot_epoch, self.world.plan.seed)
        range_events = self.workers.recover()
        for id_, container in self.containers.items():
            if container.untracked:
                container.untracked = False
                self.disk[ALLOCATIONS].setdefault(str(id_), UNCONVERTED.encode(AllocationRecord(container.allocation)))
        rows = {table: dict(entries) for table, entries in self.disk.items()}
        self._enqueue(self.agent.restore(self.clock(), self.unix(), rows))
        for event in (WriteLeasesFound(tuple(self.runtime.write_leases.values())), *range_events):
            self._enqueue(self._handle(self.agent, self.clock(), event))
        if self.world.plan.features.protected:
            self.post(RunClaimsEnabled(enabled=True))
        if self.world.volumes:
            self.post(VolumesMoved(self.world.volumes))
        timeline = self.ledger.next_timeline()
        if timeline is not None:
            self.post(timeline)
        self.world.network.attach(self.name, on_datagram=self._on_datagram)
        self._measure()
        if self.world.plan.features.wrong_clocks:
            self.world.kernel.after(MEASURED_EVERY_S, self._measure_periodically, self.generation)
        self._recover()
        self.world.members.started(self)
        self._arm_timer()

    def _recover(self) -> None:
        unfinished = [
            record for record in read_table(self.disk, ALLOCATIONS, AllocationRecord).values() if record.result is None
        ]
        for record in unfinished:
            waits_for_lease = record.allocation.single and record.allocation.id not in self.world.checks.started
            if record.allocation.id not in self.containers and not waits_for_lease:
                self.post(ContainerEnded(record.allocation.id, Result(error="the container is gone")))
        self.runtime.report_all()

    def crash(self) -> None:
        """Kill the agent as SIGKILL would, discarding uncommitted changes and unexecuted actions."""
        if self.agent is None:
            return
        self.world.note(self.name, "agent dies")
        self.agent = None
        self.store.stop()
        self.store = self._new_store()
        self.world.members.stopped(self)
        self.crash_steps = None
        self.generation += 1
        self._queue.clear()
        self._order = CommitOrder()
        self._pending_events.clear()
        self.runtime.exited.clear()
        self._busy = self._is_batching = False
        self.world.network.detach(self.name)

    def lose_power(self) -> None:
        """Crash the host with its agent and containers. The disk survives, except for some unsynced commits."""
        self.crash()
        lost = self.commits.lose_power(self.disk, self.world.kernel.random("power", self.name, self.boot_epoch))
        if lost:
            self.world.note(self.name, f"{lost} unsynced commits are lost")
        self.up = False
        self.world.note(self.name, "host dies")
        self.world.set_host(self.name, up=False)
        self.workers.lose_power()
        self.runtime.lose_power()

    def lose_disk(self) -> None:
        """Erase the ledger and the remains of exited containers."""
        self.world.note(self.name, "disk is lost")
        self.containers.clear()
        self.workers.ranges.clear()
        self.ledger.lose()

    def restore_images(self) -> None:
        """Make container images available on this host again."""
        self.images_unavailable = False

    def power_on(self) -> None:
        """Boot the host and start its agent, unless the host is permanently lost or has been replaced."""
        if self.lost or self.replaced:
            return
        self.up = True
        self.world.set_host(self.name, up=True)
        self.start()

    # --- Event handling, commits and actions

    def post(self, event: Event) -> None:
        """Deliver an event that does not come from a user."""
        if self.agent is None:
            return
        if isinstance(event, ContainerEvent):
            self._container_changed(event)
        else:
            self._enqueue(self._handle(self.agent, self.clock(), event))

    def _container_changed(self, event: ContainerEvent) -> None:
        if isinstance(event, ContainerEnded):
            self.runtime.exited.add(event.id)
        self._pending_events.append(event)
        if not self._is_batching:
            self._flush_container_events(self.generation)

    def _flush_container_events(self, generation: int) -> None:
        if generation == self.generation:
            events = tuple(self._pending_events)
            self._pending_events = []
            self._is_batching = bool(events)
            if events:
                self.world.kernel.after(EVENT_BATCH_S, self._flush_container_events, generation)
                self.post(ContainerEvents(events))

    def request(self, event: Event, on_response: Callable[[object], object]) -> None:
        """Deliver a user's request, and call `on_response` once the outcome is durable.

        Rejected requests get no response.
        """
        if self.agent is None:
            return
        try:
            outcome = self._handle(self.agent, self.clock(), event)
        except SchedulerError as error:
            self.world.note(self.name, f"rejects a request: {error}")
            return
        self._enqueue(outcome, on_response)

    def _handle(self, agent: Scheduler, now: float, event: Event) -> Outcome:
        outcome = agent.handle(now, event)
        self._arm_timer()
        return outcome

    def _arm_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        due = self.agent.next_timer() if self.agent is not None else None
        if due is not None:
            self._timer = self.world.kernel.at(due - self.skew_s, self._on_timer, self.generation, due)

    def _on_timer(self, generation: int, due: float) -> None:
        if generation == self.generation and self.agent is not None:
            self._latest_s = max(self._latest_s, due)
            self.post(Timer())

    def _enqueue(self, outcome: Outcome, on_response: Callable[[object], object] | None = None) -> None:
        self._queue.append(_Queued(outcome, on_response))
        if not self._busy:
            self._busy = True
            delay_s = 0.05 if self.slow else 0.0005
            self.world.kernel.after(delay_s, self._commit, self.generation)
        if self.slow:
            self.world.kernel.after(STEP_S, self._overtake_commit, self.generation)

    def _overtake_commit(self, generation: int) -> None:
        if generation != self.generation:
            return
        for queued in self._queue:
            if not queued.is_split:
                urgent, queued.outcome = self._order.split(queued.outcome, self.unix())
                queued.is_split = True
                for action in urgent.actions:
                    if self._crash_if_due():
                        return
                    self._execute(action)

    def _commit(self, generation: int) -> None:
        if generation != self.generation or self._crash_if_due():
            return
        batch, self._queue = self._queue, []
        changes = [change for queued in batch for change in queued.outcome.changes]
        self.commits.commit(self.disk, changes, self._before_change)
        steps: list[Callable[[], object]] = []
        for queued in batch:
            self._order.on_committed(queued.outcome)
            if queued.on_response is not None:
                steps.append(partial(queued.on_response, queued.outcome.answer))
            steps += [partial(self._execute, action) for action in queued.outcome.actions]
        self._run_steps(generation, steps, 0)

    def _before_change(self, change: Change) -> None:
        self.ledger.committing(change)
        self.world.checks.committing(self.name, change, self.disk)

    def _run_steps(self, generation: int, steps: list[Callable[[], object]], position: int) -> None:
        """Execute the steps in order. A crash can occur between any two steps."""
        while position < len(steps):
            if generation != self.generation or self._crash_if_due():
                return
            steps[position]()
            position += 1
        if generation != self.generation:
            return
        self._busy = False
        if self._queue:
            self._busy = True
            self.world.kernel.after(STEP_S, self._commit, generation)

    def _crash_if_due(self) -> bool:
        if self.crash_steps is None:
            return False
        self.crash_steps -= 1
        if self.crash_steps > 0:
            return False
        self.crash()
        return True

    def _on_datagram(self, source: object, payload: bytes | Sync) -> None:
        if isinstance(payload, Sync):
            self.store.on_message(str(source), payload)
            return
        event = MessagesReceived(str(source), payload)
        if self.slow:
            self.world.kernel.after(0.3, self.deliver, self.generation, event)
        else:
            self.post(event)

    def deliver(self, generation: int, event: Event) -> None:
        """Post an event, unless the agent has crashed since `generation`."""
        if generation == self.generation:
            self.post(event)

    # --- Actions

    def _send(self, to: str, message: bytes | Sync) -> None:
        if abs(self.ahead_s - self.world.hosts[to].ahead_s) <= SKEW_MAX_S:
            self.world.network.send(self.name, to, message)

    def _execute(self, action: Action) -> None:
        kernel = self.world.kernel
        match action:
            case Send(to, message):
                self.world.checks.sending(self.name, message, self.disk)
                self.world.note_message(self.name, to, message)
                if to == self.name:
                    kernel.after(STEP_S, self.deliver, self.generation, MessagesReceived(self.name, message))
                else:
                    self._send(to, message)
            case ShareObjects():
                self.store.share(action)
            case Publish(key, value, load):
                self.world.members.published(self, key, value, load)
                self.world.checks.published(self.name, self.boot_epoch, key, value)
            case ClaimRun(claim):
                self.world.failovers.claim_run(self, claim)
            case SetWriteLease() | DropWriteLease():
                self.runtime.change_write_lease(action)
            case StartRange(work):
                self.workers.start(work)
            case ShortenRange(id_, keep):
                self.workers.shorten(id_, keep)
            case RemoveRange(id_):
                self.workers.ranges.pop(id_)
            case _:
                self.runtime.execute(action)

    def draw_run(self, allocation: Allocation) -> tuple[float, Result]:
        """Draw the run time and the result of an attempt that starts now."""
        rng = self.world.kernel.random("run", str(allocation.id))
        plan = self.world.plan
        short = allocation.spec.argv == SHORT and rng.random() < 0.97
        run_s = rng.expovariate(1 / (SHORT_RUN_S if short else plan.run_mean_s))
        code = rng.choice((1, 137)) if plan.features.failing_exits and rng.random() < 0.2 else 0
        limit_s = allocation.spec.time_limit_s
        if limit_s is not None and run_s > limit_s:
            return limit_s, Result(signal=15, timed_out=True, ended_unix_s=self.unix() + limit_s)
        return run_s, Result(exit_code=code, ended_unix_s=self.unix() + run_s)
