"""Run complete scheduler state machines on virtual hosts, with a simple model of the network and containers.

Disks never fail. The network has a fixed latency, a loss rate and a gossip delay. Subclasses submit jobs, decide how
long each container runs, and evaluate the results.

A simulated year involves about a million messages, so this is lighter than a fault simulation (`sim.faults.world`). It
has no invariant checkers and no partial commits. The same seed always produces the same run.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

from cluster.store.replica import Record, Replica
from scheduler import Scheduler, SchedulerConfig
from scheduler.core.records import TABLES
from scheduler.model.actions import (
    Action,
    FreezeContainer,
    Outcome,
    Publish,
    Put,
    RemoveContainer,
    Send,
    ShareObjects,
    StartContainer,
    StopContainer,
    ThawContainer,
)
from scheduler.model.events import (
    ContainerEnded,
    ContainerFrozen,
    ContainerStarted,
    ContainerThawed,
    Event,
    GossipReceived,
    MemberUp,
    MessagesReceived,
    ObjectsStored,
    ResourcesMeasured,
    Timer,
)
from scheduler.model.gpu_packing import idle_gpus
from scheduler.model.gpus import without_internal
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.task import Allocation, AllocationId, Result
from sim.kernel import Kernel

STOPPED = Result(exit_code=143, signal=15)
QUIET_S = 3600.0


def quiet_config(quiet_s: float = QUIET_S, base: SchedulerConfig | None = None, **settings: Any) -> SchedulerConfig:
    """Return a configuration with long intervals for periodic safety-net messages, to make year-long traces
    affordable.
    """
    intervals = ("report", "holding", "census", "settings", "follow", "usage")
    long_intervals = {f"{name}_interval_s": quiet_s for name in intervals}
    changes = {"leader_publish_s": 60.0, "hold_ttl_s": 10 * quiet_s, **long_intervals, **settings}
    return replace(base or SchedulerConfig(), **changes)


@dataclass(frozen=True, slots=True)
class Links:
    """The virtual network. A message takes `latency_s` and can be lost. Gossip arrives after `gossip_s`."""

    latency_s: float = 0.001
    gossip_s: float = 1.0
    loss: float = 0.0
    seed: int = 1


@dataclass(eq=False)
class Host:
    name: str
    number: int
    capacity: Resources
    labels: tuple[tuple[str, str], ...] = ()
    config: SchedulerConfig = field(default_factory=SchedulerConfig)
    agent: Scheduler | None = None
    boot_epoch: int = 0
    disk: dict[str, dict[str, bytes]] = field(default_factory=lambda: {table: {} for table in TABLES})
    running: dict[AllocationId, None] = field(default_factory=dict)
    due_s: dict[AllocationId, float] = field(default_factory=dict)
    frozen_left_s: dict[AllocationId, float] = field(default_factory=dict)
    ended: dict[AllocationId, Result] = field(default_factory=dict)
    published: dict[str, bytes] = field(default_factory=dict)
    armed_s: float = inf


class Machines:
    """A set of simulated hosts with their network and containers.

    Only `listeners` receive gossip, because it would not affect the other hosts.
    """

    unix_began_s = 0.0
    """The wall-clock time at virtual time 0."""

    def __init__(self, hosts: Iterable[Host], listeners: Sequence[str], links: Links) -> None:
        self.links = links
        self.kernel = Kernel(links.seed)
        self.figures: Counter[str] = Counter()
        self.hosts = {host.name: host for host in hosts}
        self.listeners = [self.hosts[name] for name in listeners]
        self._objects = Replica()
        """The cluster objects. They reach all hosts without loss."""
        self._loss_rng = self.kernel.random("loss")

    @property
    def unix_s(self) -> float:
        """The current wall-clock time, which is the same on all hosts."""
        return self.unix_began_s + self.kernel.now

    # --- Hooks for subclasses

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        """Handle a container's start, and return its run time in seconds (infinity if it never exits)."""
        raise AssertionError("subclasses must implement on_task_started")

    def on_task_ended(self, host: Host, id_: AllocationId, result: Result) -> None:
        """Handle a container's exit."""

    def on_response(self, response: object, event: Event) -> None:
        """Handle a state machine's response to a request."""

    # --- Agents

    def start_all(self) -> None:
        for host in self.hosts.values():
            self.start(host)
        self.introduce_all()

    def introduce_all(self) -> None:
        for listener in self.listeners:
            for other in self.hosts.values():
                if other is not listener:
                    self.post(listener, MemberUp(other.name, other.number, boot_epoch=1))
        for host in self.hosts.values():
            if host not in self.listeners:
                for listener in self.listeners:
                    self.post(host, MemberUp(listener.name, listener.number, boot_epoch=1))

    def start(self, host: Host) -> None:
        """Start a host's agent from its existing disk and containers."""
        host.boot_epoch += 1
        host.agent = Scheduler(host.config, host.name, host.number, host.boot_epoch, self.links.seed)
        rows = {table: dict(entries) for table, entries in host.disk.items()}
        self._apply_outcome(host, host.agent.restore(self.kernel.now, self.unix_s, rows))
        size = without_internal(host.capacity)
        self.post(host, ResourcesMeasured(size, size, Resources(), host.labels, gpus=idle_gpus(host.capacity)))
        self._deliver_objects([host], self._objects.records())
        for id_, result in list(host.ended.items()):
            self.post(host, ContainerEnded(id_, result))
        for id_ in list(host.running):
            self.post(host, ContainerStarted(id_, self.unix_s))

    def stop_agent(self, host: Host) -> None:
        """Stop a host's agent. Its containers keep running."""
        host.agent = None
        host.armed_s = inf

    def lose(self, host: Host) -> None:
        """Crash a host with all of its containers. Its disk is preserved for a restart."""
        self.stop_agent(host)
        # A result without a start time would count as a failed start. Its home estimates the run time.
        lost = Result(error="the host was restarted", started_unix_s=self.unix_s, ended_unix_s=self.unix_s)
        host.ended.update(dict.fromkeys(host.running, lost))
        for table in (host.running, host.due_s, host.frozen_left_s):
            table.clear()

    def introduce(self, host: Host) -> None:
        """Send the current members and their published values to a host that has rejoined."""
        for other in self.hosts.values():
            if other is not host and other.agent is not None:
                self.post(host, MemberUp(other.name, other.number, other.boot_epoch))
                for key, value in other.published.items():
                    self.post(host, GossipReceived(other.name, key, value))

    def listen(self, host: Host) -> None:
        """Make a host a gossip listener, and announce it to all other hosts."""
        if host not in self.listeners:
            self.listeners.append(host)
            self.introduce(host)
            self.broadcast(host, MemberUp(host.name, host.number, host.boot_epoch))

    def broadcast(self, about: Host, event: Event) -> None:
        for other in self.hosts.values():
            if other is not about:
                self.post(other, event)

    def post(self, host: Host, event: Event) -> None:
        """Deliver an event to a host's state machine, if its agent is running."""
        if host.agent is not None:
            self.figures["events"] += 1
            outcome = host.agent.handle(self.kernel.now, event)
            if outcome.answer is not None:
                self.on_response(outcome.answer, event)
            self._apply_outcome(host, outcome)

    def _apply_outcome(self, host: Host, outcome: Outcome) -> None:
        for change in outcome.changes:
            if isinstance(change, Put):
                host.disk[change.table][change.key] = change.value
            else:
                host.disk[change.table].pop(change.key, None)
        for action in outcome.actions:
            self._execute(host, action)
        assert host.agent is not None
        due_s = host.agent.next_timer()
        if due_s is not None and due_s < host.armed_s:
            host.armed_s = due_s
            self.kernel.at(due_s, self._on_timer, host, due_s, host.boot_epoch)

    def _on_timer(self, host: Host, due_s: float, boot_epoch: int) -> None:
        if host.agent is None or host.boot_epoch != boot_epoch or due_s != host.armed_s:
            return
        host.armed_s = inf
        next_s = host.agent.next_timer()
        if next_s is not None and next_s <= self.kernel.now:
            self.post(host, Timer())
        elif next_s is not None:
            host.armed_s = next_s
            self.kernel.at(next_s, self._on_timer, host, next_s, boot_epoch)

    def _execute(self, host: Host, action: Action) -> None:
        match action:
            case Send(to, message):
                self._send(host, to, message)
            case StartContainer(allocation):
                self._run(host, allocation)
            case FreezeContainer(id_):
                self._freeze(host, id_)
            case ThawContainer(id_):
                self._thaw(host, id_)
            case StopContainer(id_):
                self._end(host, id_, STOPPED)
            case RemoveContainer(id_):
                host.ended.pop(id_, None)
            case ShareObjects(objects):
                newer = self._objects.merge((Record(*stored) for stored in objects), self.unix_s)
                if newer:
                    self.kernel.after(self.links.latency_s, self._deliver_objects, self.hosts.values(), newer)
            case Publish(key, value, load):
                host.published[key] = value
                self.publish(host, key, value, load)

    def _deliver_objects(self, hosts: Iterable[Host], records: Sequence[Record]) -> None:
        for table in dict.fromkeys(record.kind for record in records):
            event = ObjectsStored(table, tuple(record.value for record in records if record.kind == table))
            for host in hosts:
                self.post(host, event)

    def _send(self, host: Host, to: str, message: bytes) -> None:
        if to == host.name:
            self.kernel.after(0.0, self.post, host, MessagesReceived(host.name, message))
            return
        self.figures["messages"] += 1
        if self.links.loss and self._loss_rng.random() < self.links.loss:
            self.figures["lost"] += 1
            return
        self.kernel.after(self.links.latency_s, self.post, self.hosts[to], MessagesReceived(host.name, message))

    def publish(self, host: Host, key: str, value: bytes, load: bool) -> None:
        """Deliver a host's published value to the listeners after the gossip delay."""
        self.kernel.after(self.links.gossip_s, self._gossip, host, key, value)

    def _gossip(self, host: Host, key: str, value: bytes) -> None:
        for listener in self.listeners:
            if listener is not host:
                self.post(listener, GossipReceived(host.name, key, value))

    # --- Containers

    def _run(self, host: Host, allocation: Allocation) -> None:
        id_ = allocation.id
        if id_ in host.running or id_ in host.ended:
            return
        host.running[id_] = None
        self.figures["containers"] += 1
        run_s = self.on_task_started(host, id_, allocation.spec)
        self.kernel.after(0.0, self.post, host, ContainerStarted(id_, self.unix_s))
        if run_s < inf:
            self._schedule_exit(host, id_, run_s)

    def _schedule_exit(self, host: Host, id_: AllocationId, left_s: float) -> None:
        host.due_s[id_] = self.kernel.now + left_s
        self.kernel.after(left_s, self._finish_if_due, host, id_)

    def _finish_if_due(self, host: Host, id_: AllocationId) -> None:
        """Finish a container at its scheduled end, unless freezing has postponed the end."""
        if host.due_s.get(id_, inf) <= self.kernel.now:
            self._end(host, id_, Result(exit_code=0))

    def _freeze(self, host: Host, id_: AllocationId) -> None:
        """Freeze a container and save its remaining run time, which is infinite if it has no scheduled end."""
        if id_ in host.running:
            host.frozen_left_s.setdefault(id_, host.due_s.pop(id_, inf) - self.kernel.now)
        reason = "" if id_ in host.running else "the container is not running"
        self.kernel.after(0.0, self.post, host, ContainerFrozen(id_, reason))

    def _thaw(self, host: Host, id_: AllocationId) -> None:
        left_s = host.frozen_left_s.pop(id_, inf)
        if id_ in host.running and left_s < inf:
            self._schedule_exit(host, id_, left_s)
        self.kernel.after(0.0, self.post, host, ContainerThawed(id_))

    def _end(self, host: Host, id_: AllocationId, result: Result) -> None:
        if id_ in host.running:
            del host.running[id_]
            host.due_s.pop(id_, None)
            host.frozen_left_s.pop(id_, None)
            host.ended[id_] = result
            self.on_task_ended(host, id_, result)
            self.post(host, ContainerEnded(id_, result))
