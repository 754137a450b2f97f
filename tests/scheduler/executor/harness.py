"""A harness that drives one node's executor."""

from scheduler import Scheduler, SchedulerConfig
from scheduler.core.records import TABLES
from scheduler.model.actions import Outcome, Put, Send
from scheduler.model.codec import decode, encode
from scheduler.model.events import (
    MemberUp,
    MessagesReceived,
    ResourcesMeasured,
)
from scheduler.model.job import JobSpec
from scheduler.model.messages import (
    Admit,
    Admitted,
    Item,
    Refused,
)
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId

CAPACITY = Resources(1000, 1 << 30, (("gpu", 2),))
MIB = 1 << 20


def spec(cpu: int, gpus: int = 0) -> JobSpec:
    """Build a job spec that requests `cpu` millicores and `gpus` GPUs."""
    extra = (("gpu", gpus),) if gpus else ()
    return JobSpec("job", ("true",), Resources(cpu, MIB, extra))


class Node:
    """One node's state machine with an in-memory ledger. The test plays the role of the homes."""

    def __init__(self, number: int = 9, **config: object) -> None:
        self.config = SchedulerConfig(**config)
        self.number = number
        self.disk: dict[str, dict[str, bytes]] = {table: {} for table in TABLES}
        self.boot_epoch = 0
        self.now = 0.0
        self.actions: list[object] = []
        self.boot()

    def boot(self) -> None:
        self.boot_epoch += 1
        self.machine = Scheduler(self.config, "n9", self.number, self.boot_epoch, 0)
        self.apply_outcome(self.machine.restore(self.now, 0.0, self.disk))
        self.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources()))
        for number in (1, 2):
            self.handle(MemberUp(f"n{number}", number, 1))

    def handle(self, event: object) -> list[object]:
        return self.apply_outcome(self.machine.handle(self.now, event))

    def apply_outcome(self, outcome: Outcome) -> list[object]:
        for change in outcome.changes:
            if isinstance(change, Put):
                self.disk[change.table][change.key] = change.value
            else:
                self.disk[change.table].pop(change.key, None)
        self.actions += outcome.actions
        return outcome.actions

    def receive(self, sender: str, *items: Item) -> list[object]:
        (message,) = encode(items, 1 << 20)
        return self.handle(MessagesReceived(sender, message))

    def sent_items(self, actions: list[object], to: str) -> list[Item]:
        return [
            item
            for action in actions
            if isinstance(action, Send) and action.to == to
            for item in decode(action.message, 1 << 20)
        ]

    def admit(self, id_: AllocationId, job_spec: JobSpec, boot_epoch: int | None = None, epoch: int = 0) -> Item:
        command = Admit(
            id_.job,
            "user",
            job_spec,
            ((id_.index, id_.attempt),),
            boot_epoch or self.boot_epoch,
            epoch,
            directive_id=int(epoch > 0),
        )
        responses = self.sent_items(self.receive("n1", command), "n1")
        (response,) = [item for item in responses if isinstance(item, Admitted | Refused)]
        return response


ID = AllocationId(1001, 0, 1)
