"""Give simulated hosts a CPU budget, so that agents and tasks are delayed when there is too much work.

An ordinary simulated host handles any number of events in no time. A `BudgetedHost` queues its events, and pays for
each one with time on a `Processor`. Hosts can share a processor, like the nodes of a lab. The costs are rounded from
profiles of real agents.
"""

import heapq
from collections.abc import Hashable
from dataclasses import dataclass, field

from scheduler import Scheduler
from scheduler.model.actions import Action, Outcome, Send, StartContainer, StartRange
from scheduler.model.events import ContainerEvent, Event, MessagesReceived, RangeProgressed, Timer
from scheduler.model.task import Allocation, Result
from sim.faults.host import Host
from sim.kernel import Kernel

TIME_SLICE_S = 0.003
EVENT_S = 0.000_15
CALL_S = 0.000_45
"""The cost of a call between two agents, at each end. One call carries all messages that are waiting."""
MESSAGE_S = 0.000_05
MESSAGE_BYTE_S = 0.000_000_1
ROW_S = 0.000_1
"""The cost of deciding on one ledger change and storing it."""
RANGE_RESULT_S = 0.000_05
ACTION_S: dict[type[Action], float] = {StartRange: 0.006, StartContainer: 0.006}
COMMAND_S = 0.000_8
"""The CPU time of a task's command, which is that of `true`."""


class Processor:
    """Cores that serve work in order of arrival. With short time slices, that is round-robin scheduling."""

    def __init__(self, kernel: Kernel, cores: int, speed: float = 1.0) -> None:
        self._kernel = kernel
        self._speed = speed
        self._free_at_s = [0.0] * cores

    def run(self, cpu_s: float) -> float:
        """Queue work, and return the number of seconds until it is complete."""
        done_s = max(self._free_at_s[0], self._kernel.now) + cpu_s / self._speed
        heapq.heapreplace(self._free_at_s, done_s)
        return done_s - self._kernel.now


@dataclass(eq=False, kw_only=True)
class BudgetedHost(Host):
    """A host whose agent and tasks need CPU time. Every task succeeds, and nothing crashes."""

    processor: Processor
    agent_cpu_s: float = 0.0
    _inbox: dict[Hashable, list[Event]] = field(default_factory=dict)
    """The waiting events by source, which take turns like the tasks of an agent."""
    _debt_s: float = 0.0
    """The CPU time that the agent must get before it handles the next event."""
    is_runnable: bool = False

    def post(self, event: Event) -> None:
        if isinstance(event, ContainerEvent):
            super().post(event)  # It returns here in a batch.
            return
        source = event.sender if isinstance(event, MessagesReceived) else type(event)
        self._inbox.setdefault(source, []).append(event)
        if not self.is_runnable:
            self.is_runnable = True
            self.world.kernel.after(self.processor.run(0.0), self._run_slice)

    def _run_slice(self) -> None:
        while self._inbox and self._debt_s < TIME_SLICE_S:
            for event in _combine(self._inbox.pop(next(iter(self._inbox)))):
                super().post(event)
        slice_s = min(self._debt_s, TIME_SLICE_S)
        self._debt_s -= slice_s
        self.agent_cpu_s += slice_s
        self.is_runnable = slice_s > 0
        if self.is_runnable:
            self.world.kernel.after(self.processor.run(slice_s), self._run_slice)

    def _handle(self, agent: Scheduler, now: float, event: Event) -> Outcome:
        outcome = super()._handle(agent, now, event)
        self._debt_s += self._cost_s(event, outcome)
        return outcome

    def _cost_s(self, event: Event, outcome: Outcome) -> float:
        cost_s = (
            EVENT_S + ROW_S * len(outcome.changes) + sum(ACTION_S.get(type(action), 0.0) for action in outcome.actions)
        )
        called = {action.to for action in outcome.actions if isinstance(action, Send)}
        if isinstance(event, MessagesReceived):
            called.add(event.sender)
            cost_s += sum(MESSAGE_S + MESSAGE_BYTE_S * len(message) for message in (event.message, *event.more))
        elif isinstance(event, RangeProgressed):
            cost_s += RANGE_RESULT_S * len(event.progress.ended)
        return cost_s + CALL_S * len(called - {self.name})

    def draw_run(self, allocation: Allocation) -> tuple[float, Result]:
        run_s = self.processor.run(COMMAND_S)
        now_s = self.unix()
        return run_s, Result(exit_code=0, started_unix_s=now_s, ended_unix_s=now_s + run_s)


def _combine(events: list[Event]) -> list[Event]:
    """Merge the waiting events of one source as an agent does."""
    messages = [event for event in events if isinstance(event, MessagesReceived)]
    if messages:
        return [MessagesReceived(messages[0].sender, messages[0].message, tuple(m.message for m in messages[1:]))]
    return events[:1] if isinstance(events[0], Timer) else events
