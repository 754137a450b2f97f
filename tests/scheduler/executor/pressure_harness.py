"""A harness that puts one node under resource pressure."""

import itertools

from scheduler import Scheduler, SchedulerConfig
from scheduler.core.records import TABLES
from scheduler.model.codec import encode
from scheduler.model.events import (
    ContainerStarted,
    MemberUp,
    MemoryMeasured,
    MessagesReceived,
    ResourcesMeasured,
    TaskUse,
)
from scheduler.model.job import JobSpec
from scheduler.model.messages import Admit
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId

GIB = 1 << 30
CAPACITY = Resources(4000, 10 * GIB)


class Node:
    """One node's state machine. The methods that send an event return the resulting actions."""

    def __init__(self, **config):
        self.machine = Scheduler(SchedulerConfig(**config), "n9", 9, 1, 0)
        self.now = 0.0
        self.notices = []
        self.numbers = itertools.count(1)
        self.cores = 4
        self.apply_outcome(self.machine.restore(0.0, 0.0, {table: {} for table in TABLES}))
        self.measure()
        self.handle(MemberUp("n1", 1, 1))

    def apply_outcome(self, outcome):
        self.notices += outcome.notices
        return outcome.actions

    def handle(self, event):
        return self.apply_outcome(self.machine.handle(self.now, event))

    def measure(self, tasks=None):
        labels = (("limits", "freeze"),)
        has = Resources(self.cores * 1000, CAPACITY.memory_bytes)
        return self.handle(ResourcesMeasured(CAPACITY, has, Resources(), labels, unix_s=self.now, tasks=tasks))

    def run(self, memory_gib=1, limit_gib=0, cpu=100, **spec):
        id_ = AllocationId(next(self.numbers) * 1000 + 1, 0, 1)
        limit = Resources(0, limit_gib * GIB)
        request = Resources(cpu, int(memory_gib * GIB))
        command = Admit(id_.job, "ana", JobSpec("x", ("x",), request, limit, **spec), ((0, 1),), 1)
        self.handle(MessagesReceived("n1", *encode([command], 1 << 20)))
        self.started = self.handle(ContainerStarted(id_, self.now))
        return id_

    def memory(self, free_gib, **used_gib):
        tasks = tuple((AllocationId.parse(key), int(size * GIB)) for key, size in used_gib.items())
        return self.handle(MemoryMeasured(int(free_gib * GIB), tasks))

    def cpu(self, *uses, times=1):
        reactions = []
        for _ in range(times):
            self.now += 30
            reactions += self.measure(tuple(TaskUse(*usage, 0, 0) for usage in uses))
        return reactions

    def pop_notices(self):
        notices = [(notice.kind, notice.job, notice.text) for notice in self.notices]
        self.notices = []
        return notices


def of_type(actions, kind):
    return [action for action in actions if isinstance(action, kind)]
