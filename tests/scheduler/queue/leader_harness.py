"""A harness that drives a queue leader and its workers."""

from scheduler import Scheduler, SchedulerConfig
from scheduler.model.actions import Outcome, Publish, Send, StartContainer
from scheduler.model.codec import decode, encode
from scheduler.model.events import (
    MemberUp,
    MessagesReceived,
    ResourcesMeasured,
    Timer,
)
from scheduler.model.gossip import LeaderStatus, decode_gossip
from scheduler.model.job import JobSpec
from scheduler.model.messages import (
    Admit,
    Admitted,
    HoldCapacity,
    Item,
    PendingJob,
    PlaceTasks,
    Refused,
    ReportUpdate,
    Reserved,
    SyncDone,
    SyncRequest,
)
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId

CAPACITY = Resources(1000, 1 << 30)
MIB = 1 << 20


class LeaderHarness:
    """The state machine of the queue leader n1, which runs no tasks itself.

    The test plays n2 and n3, each as both a home and an executing node.
    """

    def __init__(self, number: int = 1, nodes: tuple[str, ...] = ("n2", "n3"), **config: object) -> None:
        self.machine = Scheduler(SchedulerConfig(**{"gather_s": 0, **config}), f"n{number}", number, 1, 0)
        self.now = 0.0
        self.sent: list[tuple[str, Item]] = []
        self.published: list[LeaderStatus] = []
        self.published_as_load: list[LeaderStatus] = []
        self.nodes = nodes
        self.sequences: dict[str, int] = {}
        self.versions: dict[int, int] = {}
        self.apply_outcome(self.machine.restore(0.0, 0.0, {}))
        for name in nodes:
            self.handle(MemberUp(name, int(name[1:]), 1))
            self.report(name)

    def begin(self) -> LeaderHarness:
        """Let n1 become the leader, and complete its sync with no pending jobs."""
        self.wait(0.6)
        epoch = self.epoch
        for name in self.nodes:
            self.receive(name, SyncDone(epoch))
        self.receive("n1", SyncDone(epoch))
        return self

    @property
    def epoch(self) -> int:
        return [item.epoch for _, item in self.sent if isinstance(item, SyncRequest)][-1]

    def handle(self, event: object) -> list[tuple[str, Item]]:
        return self.apply_outcome(self.machine.handle(self.now, event))

    def apply_outcome(self, outcome: Outcome) -> list[tuple[str, Item]]:
        before = len(self.sent)
        for action in outcome.actions:
            if isinstance(action, Send):
                self.sent += [(action.to, item) for item in decode(action.message, 1 << 20)]
            elif isinstance(action, Publish) and action.key == "leader":
                self.published.append(decode_gossip(action.value, LeaderStatus))
                self.published_as_load += self.published[-1:] if action.load else []
        return self.sent[before:]

    def receive(self, sender: str, *items: Item) -> list[tuple[str, Item]]:
        (message,) = encode(items, 1 << 20)
        return self.handle(MessagesReceived(sender, message))

    def wait(self, seconds: float) -> list[tuple[str, Item]]:
        self.now += seconds
        return self.handle(Timer())

    def report(self, name: str, cpu: int = 0, **fields: object) -> list[tuple[str, Item]]:
        """Push a report from node `name` with `cpu` millicores committed."""
        self.sequences[name] = self.sequences.get(name, 0) + 1
        clock_ms = round(self.now * 1000)
        values = {"capacity": CAPACITY, "allocatable": CAPACITY, "committed": Resources(cpu, 0), "clock_ms": clock_ms}
        values.update(fields)
        return self.receive(name, ReportUpdate(Report(name, int(name[1:]), 1, self.sequences[name], **values)))

    def report_pending(
        self, home: str, job: int, wanted: int = 1, cpu: int = 1000, **fields: object
    ) -> list[PlaceTasks]:
        """Report a pending job from `home`, and return the resulting placements."""
        self.versions[job] = self.versions.get(job, 0) + 1
        values = {
            "boot_epoch": 1,
            "version": self.versions[job],
            "wanted": wanted,
            "epoch": 0,
            "last_directive_id": 0,
            "priority": 0,
            "since_s": self.now,
            "clock_s": self.now,
            "request": Resources(cpu, MIB),
            **fields,
        }
        return placements_in(self.receive(home, PendingJob(job, **values)))


def placements_in(sent: list[tuple[str, Item]]) -> list[PlaceTasks]:
    """Return the `PlaceTasks` commands among the sent items."""
    return [item for _, item in sent if isinstance(item, PlaceTasks)]


class Worker:
    """The state machine of the executing node n3. The test plays the homes and the leader (n1)."""

    def __init__(self, **config: object) -> None:
        self.machine = Scheduler(SchedulerConfig(**config), "n3", 3, 1, 0)
        self.now = 0.0
        self.started: list[AllocationId] = []
        self.apply_outcome(self.machine.restore(0.0, 0.0, {}))
        self.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources()))
        for number in (1, 2, 4):
            self.handle(MemberUp(f"n{number}", number, 1))

    def handle(self, event: object) -> list[Item]:
        return self.apply_outcome(self.machine.handle(self.now, event))

    def apply_outcome(self, outcome: Outcome) -> list[Item]:
        self.started += [action.allocation.id for action in outcome.actions if isinstance(action, StartContainer)]
        sends = [action for action in outcome.actions if isinstance(action, Send)]
        return [item for send in sends for item in decode(send.message, 1 << 20)]

    def receive(self, sender: str, *items: Item) -> list[Item]:
        (message,) = encode(items, 1 << 20)
        return self.handle(MessagesReceived(sender, message))

    def wait(self, seconds: float) -> list[Item]:
        self.now += seconds
        return self.handle(Timer())

    def admit(self, home: str, job: int, attempt: int = 1, limit_s: float = 100.0, cpu: int = 1000, **fields: object):
        """Request admission of task 0, and return the response."""
        spec = JobSpec("job", ("true",), Resources(cpu, MIB), time_limit_s=limit_s)
        sent = self.receive(home, Admit(job, "user", spec, ((0, attempt),), 1, **fields))
        return next(item for item in sent if isinstance(item, Admitted | Reserved | Refused))

    def hold(self, job: int, shadow_in_s: float = 50.0, sequence: int = 1, **fields: object) -> None:
        """Send a hold from the leader that covers the whole node, for a job whose home is n4."""
        values = {"epoch": 1001, "owner": "n4", "attempt": 1, "rank": (0.0, 1.0), "amount": CAPACITY, **fields}
        self.receive("n1", HoldCapacity(sequence=sequence, job=job, shadow_in_s=shadow_in_s, **values))

    @property
    def committed(self) -> int:
        report = next(node.report for node in self.machine.nodes() if node.name == "n3")
        assert report is not None
        return report.committed.cpu_milli
