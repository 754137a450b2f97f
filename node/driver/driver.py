"""Drives the node's scheduler: commits its decisions to the ledger, then carries them out.

Outcomes are queued as the scheduler returns them, and committed to the ledger in batches (group commit). Only then are
their actions carried out, in order, and the callers answered. The runner hears of containers to start before the
commit, to prepare them meanwhile. Events may be posted at any time, also by actions.

A ledger that can't be written ends the agent, and so does a machine that fails in the middle of an event: either would
run ahead of what a restart remembers. Containers run on, and the restarted agent takes them over.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice

import trio

from node.base import logs
from node.base.errors import NodeError
from node.driver.timings import Timings
from node.ledger.protocol import Ledger
from scheduler import Scheduler
from scheduler.core.records import JOBS
from scheduler.model.actions import Action, Change, Outcome, Put, Send, StartContainer
from scheduler.model.codec import without_orders
from scheduler.model.errors import BadMessage, SchedulerError
from scheduler.model.events import (
    ContainerEvent,
    ContainerEvents,
    Event,
    MessagesReceived,
    SubmitJob,
    SubmitJobs,
    Timer,
    WithdrawJobs,
)
from scheduler.model.notice import Notice
from scheduler.model.task import Allocation

OUTCOMES_PER_COMMIT_MAX = 256
CHANGES_PER_COMMIT_MAX = 10_000
"""No outcome joins a batch that has more; a single larger outcome is a batch of its own."""
BYTES_PER_COMMIT_MAX = 16 << 20
BEHIND_MAX = 10_000
"""When more outcomes wait for the disk, answers to other nodes' messages are delayed until there are fewer."""

AT_ONCE_S = 0.005
"""How long a batch's actions are carried out before other tasks of the agent get a turn."""
STUCK_LOOK_S = 2.0
EXPECTED_MAX = 4
"""How many containers of a batch are announced before it is written. More would only wait for their turn."""
GATHER_S = 0.02
"""The interval at which events of containers are gathered when there are many. A single one is passed on at once."""

log = logs.get("effects")


@dataclass(slots=True)
class _Waiting:
    """An outcome on its way through the ledger; `done` is set once it is durable."""

    outcome: Outcome
    done: trio.Event | None = field(default=None)
    withdrawn: frozenset[int] = frozenset()
    """Jobs that are ended by it: from here on nobody speaks of starting them."""
    refusal: NodeError | None = None
    """Why a submission is not taken after all, though it will be written."""

    @property
    def answered(self) -> set[object]:
        """The ids that a submission's client would be told."""
        answer = self.outcome.answer
        return set(answer) if isinstance(answer, list) else {answer}


class SchedulerDriver:
    """Connects one node's scheduler with its ledger and with the parts that carry out its actions."""

    def __init__(
        self, machine: Scheduler, ledger: Ledger | None, stuck: Callable[[], NodeError | None] = lambda: None
    ) -> None:
        """`ledger`: None for a machine that is only asked. `stuck`: why the ledger waits, perhaps for long (for room on
        its disk, for etcd).
        """
        self.machine = machine
        self._stuck = stuck
        self._ledger = ledger
        self._queue: deque[_Waiting] = deque()
        self._withdrawn: frozenset[int] = frozenset()
        self._submissions: dict[int, _Waiting] = {}
        self._broken: Exception | None = None
        self._containers: list[ContainerEvent] = []
        self._containers_changed = trio.Event()
        self._wake = trio.Event()
        self._caught_up = trio.Event()
        self._rest = trio.CancelScope()
        """The scope of the wait for the scheduler's next timer. Moving its deadline needs no wake-up."""
        self.timings = Timings()

    def post(self, event: Event) -> None:
        """Tell the machine; what follows is carried out soon. For events that come from no user.

        What another node got wrong changes nothing here and is logged.
        """
        self.timings.happened(trio.current_time(), event)
        try:
            outcome = self._handle(event)
        except SchedulerError as error:
            log.warning("rejected an event", event=type(event).__name__, why=str(error))
        else:
            if outcome.changes or outcome.actions or outcome.notices:
                self.enqueue(outcome)
            else:  # as after most of what others gossip: nobody is woken for nothing
                self._rest.deadline = self._due_s()

    def container_changed(self, event: ContainerEvent) -> None:
        """Tell the machine what a container did, together with what others do at about the same time."""
        self.timings.happened(trio.current_time(), event)
        self._containers.append(event)
        self._containers_changed.set()

    def received(self, sender: str, *messages: bytes) -> trio.Event | None:
        """Pass on what another node's machine, or our own, has said at once: as one event, for one answer to all.

        A message that can't be read keeps none of the others from being heard. Returns what is set once a reply has
        been carried out; None where the machine has none for the sender.
        """
        try:
            outcome = self._handle(MessagesReceived(sender, messages[0], messages[1:]))
        except SchedulerError as error:
            if len(messages) == 1 or not isinstance(error, BadMessage):
                log.warning("rejected a message from a node", sender=sender, why=str(error))
                return None
            replies = [self.received(sender, message) for message in messages]
            return next((reply for reply in reversed(replies) if reply is not None), None)
        replies_here = any(isinstance(action, Send) and action.to == sender for action in outcome.actions)
        return self.enqueue(outcome, trio.Event() if replies_here else None).done

    async def ask(self, event: Event) -> object:
        """Tell the machine and wait until what it decided is durable; return its answer.

        Raises SchedulerError, with nothing changed, when the machine refuses the event; DiskFull or LedgerAway where it
        can't be written now. Then jobs are not taken, and never run; anything else stays decided, and is carried out.
        """
        waiting = self.enqueue(self._handle(event), done=trio.Event())
        if not isinstance(event, SubmitJob | SubmitJobs):
            if (trouble := await self._trouble_with(waiting)) is not None:
                raise type(trouble)(f"{trouble} The request will be carried out as soon as it can be written.")
            return waiting.outcome.answer
        self._submissions[id(waiting)] = waiting
        try:
            if (trouble := await self._trouble_with(waiting)) is not None:
                self._withdraw(waiting, type(trouble)(f"{trouble} Nothing was submitted."))
        finally:
            del self._submissions[id(waiting)]
        if waiting.refusal is not None:
            raise waiting.refusal
        return waiting.outcome.answer

    def dry_run(self, event: Event) -> None:
        """Handle an event that only runs checks, without waiting for the ledger. Raises SchedulerError."""
        self.enqueue(self._handle(event))

    async def _trouble_with(self, waiting: _Waiting) -> NodeError | None:
        """Return None once it is durable; or why it can't be for now."""
        assert waiting.done is not None
        while not waiting.done.is_set():
            with trio.move_on_after(STUCK_LOOK_S):
                await waiting.done.wait()
            if (trouble := self._stuck()) is not None and not waiting.done.is_set():
                return trouble
        return None

    def _withdraw(self, submission: _Waiting, why: NodeError) -> None:
        """End the jobs that an event made. A repeated submission with the same key made none, and must not get their
        ids.
        """
        made = frozenset(
            int(each.key)
            for each in submission.outcome.changes
            if isinstance(each, Put) and each.table == JOBS and int(each.key) in submission.answered
        )
        for each in self._submissions.values():
            if each is submission or not made.isdisjoint(each.answered):
                each.refusal = type(why)(str(why))
        if made:
            self._withdrawn |= made
            self.enqueue(self._handle(WithdrawJobs(tuple(sorted(made))))).withdrawn = made

    def enqueue(self, outcome: Outcome, done: trio.Event | None = None) -> _Waiting:
        """Queue an outcome of the machine (also that of its restoring) for the ledger and the world."""
        waiting = _Waiting(outcome, done)
        self._queue.append(waiting)
        self._wake.set()
        self._rest.deadline = self._due_s()
        return waiting

    async def run(
        self,
        perform: Callable[[Action], None],
        tell: Callable[[Sequence[Notice]], None] = lambda notices: None,
        expect: Callable[[Allocation], None] = lambda allocation: None,
    ) -> None:
        """Carry out outcomes and wake the machine at its times, until cancelled; LedgerError ends it.

        `tell`: what happened, once it is durable. `expect`: a StartContainer follows as soon as the ledger knows it;
        never, if that fails.
        """
        self._perform, self._tell, self._expect = perform, tell, expect
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._apply_forever)
            nursery.start_soon(self._keep_time)
            nursery.start_soon(self._follow_containers)

    async def flush(self) -> None:
        """Wait until everything queued so far is durable and carried out."""
        self._hear_of_containers()
        done = trio.Event()
        self.enqueue(Outcome(), done)
        await done.wait()

    async def wait_for_backlog(self) -> None:
        """Wait while too many events are queued. For sources of events that have no bound of their own."""
        while len(self._queue) > BEHIND_MAX:
            await self._caught_up.wait()

    def _handle(self, event: Event) -> Outcome:
        """Tell the machine. After a bug in the middle of an event its memory is no longer what the ledger says."""
        try:
            return self.machine.handle(trio.current_time(), event)
        except SchedulerError:
            raise
        except Exception as bug:
            self._broken = bug
            self._wake.set()
            raise

    async def _apply_forever(self) -> None:
        while True:
            await self._wake.wait()
            if self._broken is not None:
                raise self._broken
            batch = self._next_batch()
            if not self._queue:
                self._wake = trio.Event()
            await self._apply(batch)
            self._caught_up.set()
            self._caught_up = trio.Event()

    def _next_batch(self) -> Sequence[_Waiting]:
        batch: list[_Waiting] = []
        changes = size_bytes = 0
        while self._queue and len(batch) < OUTCOMES_PER_COMMIT_MAX:
            outcome = self._queue[0].outcome
            changes += len(outcome.changes)
            size_bytes += sum(len(change.value) for change in outcome.changes if isinstance(change, Put))
            if batch and (changes > CHANGES_PER_COMMIT_MAX or size_bytes > BYTES_PER_COMMIT_MAX):
                break
            batch.append(self._queue.popleft())
        return batch

    async def _apply(self, batch: Sequence[_Waiting]) -> None:
        changes: list[Change] = [change for waiting in batch for change in waiting.outcome.changes]
        if changes:
            began_s = trio.current_time()
            starts = (each for waiting in batch for each in waiting.outcome.actions if isinstance(each, StartContainer))
            for start in islice(starts, EXPECTED_MAX):
                self._expect(start.allocation)
            assert self._ledger is not None, "a query-only scheduler must not produce changes"
            await self._ledger.commit(changes)
            self.timings.commits.add(trio.current_time() - began_s)
        since_s = trio.current_time()
        for waiting in batch:
            if trio.current_time() - since_s > AT_ONCE_S:
                await trio.lowlevel.checkpoint()
                since_s = trio.current_time()
            if waiting.done is not None:
                waiting.done.set()
            if waiting.outcome.notices:
                self._tell(waiting.outcome.notices)
            for action in waiting.outcome.actions:
                self.timings.ordered(trio.current_time(), action)
                self._perform_unless_withdrawn(action)
            self._withdrawn -= waiting.withdrawn

    def _perform_unless_withdrawn(self, action: Action) -> None:
        if self._withdrawn and isinstance(action, Send):
            message = without_orders(action.message, self._withdrawn)
            if message is None:
                return
            action = Send(action.to, message)
        self._perform(action)

    async def _follow_containers(self) -> None:
        while True:
            await self._containers_changed.wait()
            self._containers_changed = trio.Event()
            self._hear_of_containers()
            await trio.sleep(GATHER_S)

    def _hear_of_containers(self) -> None:
        events, self._containers = tuple(self._containers), []
        if events:
            self.post(ContainerEvents(events))

    async def _keep_time(self) -> None:
        while True:
            with trio.CancelScope(deadline=self._due_s()) as self._rest:
                await trio.sleep_forever()
            if self._due_s() <= trio.current_time():
                self.post(Timer())

    def _due_s(self) -> float:
        due_s = self.machine.next_timer()
        return math.inf if due_s is None else due_s
