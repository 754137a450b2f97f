"""A harness that drives one home node and dispatches its tasks."""

from scheduler import Scheduler, SchedulerConfig
from scheduler.core.records import TABLES
from scheduler.model.actions import Outcome, Put, Send
from scheduler.model.codec import decode, encode
from scheduler.model.events import (
    GossipReceived,
    MemberUp,
    MessagesReceived,
    SubmitJob,
)
from scheduler.model.events import Timer as TimerEvent
from scheduler.model.gossip import encode_gossip
from scheduler.model.job import JobSpec
from scheduler.model.messages import (
    Admit,
    Item,
)
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId

MIB = 1 << 20
CAPACITY = Resources(1000, 1 << 30)
SPEC = JobSpec("job", ("true",), Resources(100, MIB))
NODES = ("n1", "n2")


class Dispatcher:
    """The state machine of a home (n9) with an in-memory ledger.

    The test supplies all messages from n1, the queue leader, and from n2, a worker.
    """

    def __init__(self, **config: object) -> None:
        self.config = SchedulerConfig(**{"restart_s": 0.5, "restart_max_s": 2.0, **config})
        self.disk: dict[str, dict[str, bytes]] = {table: {} for table in TABLES}
        self.boot_epoch = 0
        self.now = 0.0
        self.sent: list[tuple[str, Item]] = []
        self.puts = 0
        self.boot()

    def boot(self) -> None:
        self.boot_epoch += 1
        self.machine = Scheduler(self.config, "n9", 9, self.boot_epoch, 0)
        self.apply_outcome(self.machine.restore(self.now, self.now, self.disk))
        for name in NODES:
            self.up(name)

    def up(self, name: str) -> None:
        number = int(name[1:])
        self.handle(MemberUp(name, number, 1))
        report = Report(name, number, 1, int(self.now * 1000) + 1, CAPACITY, CAPACITY)
        self.handle(GossipReceived(name, "report", encode_gossip(report)))

    def handle(self, event: object) -> Outcome:
        return self.apply_outcome(self.machine.handle(self.now, event))

    def apply_outcome(self, outcome: Outcome) -> Outcome:
        for change in outcome.changes:
            self.puts += isinstance(change, Put)
            if isinstance(change, Put):
                self.disk[change.table][change.key] = change.value
            else:
                self.disk[change.table].pop(change.key, None)
        for action in outcome.actions:
            if isinstance(action, Send):
                self.sent += [(action.to, item) for item in decode(action.message, 1 << 20)]
        return outcome

    def receive(self, sender: str, *items: Item) -> list[tuple[str, Item]]:
        before = len(self.sent)
        (message,) = encode(items, 1 << 20)
        self.handle(MessagesReceived(sender, message))
        return self.sent[before:]

    def submit(self, **fields: object) -> int:
        spec = JobSpec(**{"name": "job", "argv": ("true",), "request": SPEC.request, **fields})
        job = self.handle(SubmitJob("user", spec, self.now)).answer
        assert isinstance(job, int)
        return job

    def wait(self, seconds: float) -> list[tuple[str, Item]]:
        before = len(self.sent)
        self.now += seconds
        self.handle(TimerEvent())
        return self.sent[before:]

    def requested_attempts(self) -> list[tuple[str, AllocationId]]:
        """Return the node and ID of every attempt in the `Admit` messages sent so far, oldest first."""
        return [
            (to, AllocationId(item.job, index, attempt))
            for to, item in self.sent
            if isinstance(item, Admit)
            for index, attempt in item.tasks
        ]
