"""Drive the node's scheduler: commit its decisions to the ledger, then carry them out.

Outcomes are queued as the scheduler returns them and are committed in batches (group commit). Only then are their
actions performed, in order, and their callers released. Container starts are announced before the commit, so that they
can be prepared meanwhile. Events can be posted at any time, including from actions. If a commit stalls, the actions
that `scheduler/core/commit_order.py` selects are performed without it.

A failed ledger write stops the agent, and so does a scheduler bug in the middle of an event. In both cases the
in-memory state would be ahead of the state that a restart recovers. Containers continue to run, and the restarted agent
takes them over.
"""

import math
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice, takewhile

import trio

from cluster.store import quorum
from node.base import logs
from node.base.errors import LedgerUnreachable, NodeError, OutcomeUnknown
from node.driver.timings import Timings
from node.ledger.protocol import Ledger
from node.peers.changes import stop_if_late
from scheduler import Scheduler
from scheduler.core.commit_order import STALL_S, CommitOrder, is_only_cleanup, merge_outcomes
from scheduler.core.records import JOBS
from scheduler.model.actions import Action, Change, Outcome, Put, Send, StartContainer
from scheduler.model.codec import drop_admit_requests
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
from scheduler.scheduler import object_key

OUTCOMES_PER_COMMIT_MAX = 256
CHANGES_PER_COMMIT_MAX = 10_000
"""Maximum number of changes per batch. A single larger outcome forms its own batch."""
BYTES_PER_COMMIT_MAX = 16 << 20
BACKLOG_MAX = 10_000
"""When more outcomes than this wait for the disk, responses to other nodes are delayed as backpressure."""
OUTAGE_S = 5.0
"""Once a commit has taken this long, the waiting outcomes are merged.

Backpressure would not limit the outcomes of timers, and it would block the announcements of service instances.
"""

YIELD_AFTER_S = 0.005
"""Maximum time spent performing a batch's actions before yielding to the agent's other tasks."""
WRITE_ERROR_POLL_S = 2.0
EXPECTED_MAX = 4
"""Maximum number of container starts announced before a batch is committed. Any more would only queue."""
GATHER_S = 0.02
"""The interval over which container events are batched when there are many. An isolated event is passed on at once."""
CLEANUP_WAIT_S = 0.05
"""How long the removal of a finished container waits to share a commit with the next decision."""

WITHDRAWN = (
    "The submission is withdrawn. If this agent stops before it can store that, the job may still run, so check the "
    "job list before you submit it again."
)
"""etcd may have executed a write that it did not confirm."""
ChangeObjects = Callable[[Mapping[str, Callable[[], Event]], Sequence[quorum.Change]], Awaitable[list[object]]]

log = logs.get("effects")


@dataclass(slots=True)
class _PendingOutcome:
    """An outcome that is waiting to be committed. `done` is set once it is durable."""

    outcome: Outcome
    done: trio.Event | None = field(default=None)
    withdrawn: frozenset[int] = frozenset()
    """The jobs that this outcome withdraws. Until it is applied, messages that would start them are suppressed."""
    refusal: NodeError | None = None
    """The error with which a submission is rejected, even though its outcome will still be written."""
    is_split: bool = False
    """Whether the actions that need no commit have been performed and removed from `outcome`."""
    merged_done: Sequence[weakref.ref[trio.Event]] = ()
    """The `done` events of the outcomes that were merged into this one. Most callers give up during an outage."""

    @property
    def job_ids(self) -> set[object]:
        """The job IDs that the submitting client would receive."""
        result = self.outcome.answer
        return set(result) if isinstance(result, list) else {result}


class SchedulerDriver:
    """Connects one node's scheduler to its ledger and to the components that perform its actions."""

    def __init__(
        self, machine: Scheduler, ledger: Ledger | None, write_error: Callable[[], NodeError | None] = lambda: None
    ) -> None:
        """Create the driver. `ledger` is None for a scheduler that is only queried.

        `write_error` returns the error that is blocking the ledger, possibly for a long time, such as a full disk or an
        unreachable etcd.
        """
        self.machine = machine
        self._write_error = write_error
        self._ledger = ledger
        self._queue: deque[_PendingOutcome] = deque()
        self._withdrawn: frozenset[int] = frozenset()
        self._submissions: dict[int, _PendingOutcome] = {}
        self._fatal_error: Exception | None = None
        self._containers: list[ContainerEvent] = []
        self._containers_changed = trio.Event()
        self._wake = trio.Event()
        self._wake_scope = trio.CancelScope()
        """The cancel scope of the wait for `_wake`. It has a deadline while only cleanup is queued."""
        self._caught_up = trio.Event()
        self._timer_scope = trio.CancelScope()
        """The cancel scope of the wait for the scheduler's next timer. Moving its deadline does not wake the task."""
        self._order = CommitOrder()
        self._committing: Sequence[_PendingOutcome] = ()
        self._commit_started_s = math.inf
        self._stall_scope = trio.CancelScope()
        """The cancel scope of the wait for a stalled commit, or for further outcomes during one."""
        self.timings = Timings()
        self.change_objects: ChangeObjects | None = None
        """Builds a request for a setting, service or schedule within the store's transaction, and then applies it."""

    def post(self, event: Event) -> None:
        """Pass an event that does not come from a user to the scheduler, and queue its outcome.

        An event that the scheduler rejects, such as bad input from another node, is logged and changes nothing.
        """
        self.timings.on_event(trio.current_time(), event)
        try:
            outcome = self._handle(event)
        except SchedulerError as error:
            log.warning("the scheduler rejected an event", event=type(event).__name__, why=str(error))
        else:
            if outcome.changes or outcome.actions or outcome.notices:
                self.enqueue(outcome)
            else:  # usual for gossip: avoid a needless wakeup
                self._timer_scope.deadline = self._due_s()

    def container_changed(self, event: ContainerEvent) -> None:
        """Queue a container event, to be passed to the scheduler together with others from about the same time."""
        self.timings.on_event(trio.current_time(), event)
        self._containers.append(event)
        self._containers_changed.set()

    def received(self, sender: str, *messages: bytes) -> trio.Event | None:
        """Pass a batch of messages from one node, possibly this one, to the scheduler as a single event.

        An undecodable message does not block the others. Return an event that is set once the reply to `sender` has
        been sent, or None if there is no reply.
        """
        try:
            outcome = self._handle(MessagesReceived(sender, messages[0], messages[1:]))
        except SchedulerError as error:
            if len(messages) == 1 or not isinstance(error, BadMessage):
                log.warning("rejected a message from a node", sender=sender, why=str(error))
                return None
            replies = [self.received(sender, message) for message in messages]
            for reply in reversed(replies):
                if reply is not None:
                    return reply
            return None
        has_reply = any(isinstance(action, Send) and action.to == sender for action in outcome.actions)
        replied = trio.Event() if has_reply else None
        self.enqueue(outcome, done=replied)
        return replied

    async def request(self, event: Event) -> object:
        """Pass an event to the scheduler, and return its result once the outcome is durable.

        Raises SchedulerError if the scheduler rejects the event, and the ledger's error if the disk is full or etcd is
        unreachable. The request then has no effect, and submitted jobs are withdrawn and never run. Raises
        OutcomeUnknown if any other decision was made but cannot be written, because a failover would discard it.
        """
        if self.change_objects is not None:
            key = object_key(event)
            if key:
                (answer,) = await self.change_objects({key: lambda: event}, ())
                return answer
        await stop_if_late()
        is_submission = isinstance(event, SubmitJob | SubmitJobs)
        write_error = self._write_error()
        if isinstance(write_error, LedgerUnreachable):
            verb = "submitted" if is_submission else "changed"
            raise LedgerUnreachable(f"{write_error} Nothing was {verb}.")
        pending = self.enqueue(self._handle(event), done=trio.Event())
        if is_submission:
            return await self._commit_submission(pending)
        write_error = await self._wait_durable(pending)
        if write_error is not None:
            raise OutcomeUnknown(
                f"{write_error} The request will be carried out as soon as it can be written, unless the agent stops "
                "or another node takes over first."
            )
        return pending.outcome.answer

    async def _commit_submission(self, pending: _PendingOutcome) -> object:
        """Return a submission's result once it is durable. If the ledger is blocked, withdraw its jobs and raise."""
        self._submissions[id(pending)] = pending
        try:
            write_error = await self._wait_durable(pending)
            if write_error is not None:
                consequence = WITHDRAWN if isinstance(write_error, LedgerUnreachable) else "Nothing was submitted."
                error_type = type(write_error)
                self._withdraw(pending, error_type(f"{write_error} {consequence}"))
        finally:
            del self._submissions[id(pending)]
        if pending.refusal is not None:
            raise pending.refusal
        return pending.outcome.answer

    def apply(self, event: Event) -> Outcome:
        """Pass an event to the scheduler, and return its outcome before that is durable. Raises SchedulerError."""
        return self.enqueue(self._handle(event)).outcome

    async def wait_durable(self) -> NodeError | None:
        """Wait until everything queued so far is durable. Return None then, or the error that blocks the ledger."""
        return await self._wait_durable(self.enqueue(Outcome(), trio.Event()))

    def dry_run(self, event: Event) -> None:
        """Handle an event that only runs checks, without waiting for the ledger. Raises SchedulerError."""
        self.enqueue(self._handle(event))

    async def _wait_durable(self, pending: _PendingOutcome) -> NodeError | None:
        """Wait for a scheduler outcome to be committed. Return None then, or the error that is blocking the ledger."""
        assert pending.done is not None
        while not pending.done.is_set():
            with trio.move_on_after(WRITE_ERROR_POLL_S):
                await pending.done.wait()
            write_error = self._write_error()
            if write_error is not None and not pending.done.is_set():
                return write_error
        return None

    def _withdraw(self, submission: _PendingOutcome, error: NodeError) -> None:
        """Withdraw the jobs of a submission that cannot be written to the ledger, and fail it with `error`.

        A repeated submission with the same key fails too, so that it does not return the IDs of withdrawn jobs.
        """
        created_ids = frozenset(
            int(change.key)
            for change in submission.outcome.changes
            if isinstance(change, Put) and change.table == JOBS and int(change.key) in submission.job_ids
        )
        for pending in self._submissions.values():
            if pending is submission or not created_ids.isdisjoint(pending.job_ids):
                pending.refusal = type(error)(str(error))
        if created_ids:
            self._withdrawn |= created_ids
            outcome = self._handle(WithdrawJobs(tuple(sorted(created_ids))))
            withdrawal = self.enqueue(outcome)
            withdrawal.withdrawn = created_ids

    def enqueue(self, outcome: Outcome, done: trio.Event | None = None) -> _PendingOutcome:
        """Queue an outcome of the scheduler, including that of a restore, to be committed and carried out."""
        pending = _PendingOutcome(outcome, done)
        self._queue.append(pending)
        if done is None and is_only_cleanup(outcome):
            self._wake_scope.deadline = min(self._wake_scope.deadline, trio.current_time() + CLEANUP_WAIT_S)
        else:
            self._wake.set()
        self._timer_scope.deadline = self._due_s()
        if self._committing:
            self._stall_scope.deadline = self._commit_started_s + STALL_S
        return pending

    async def run(
        self,
        perform: Callable[[Action], None],
        emit: Callable[[Sequence[Notice]], None] = lambda notices: None,
        expect: Callable[[Allocation], None] = lambda allocation: None,
    ) -> None:
        """Commit and carry out outcomes, and run the scheduler's timers, until cancelled.

        `emit` receives notices once they are durable. `expect` announces an allocation whose `StartContainer` follows
        after the commit. Raises LedgerError if a commit fails.
        """
        self._perform = perform
        self._emit = emit
        self._expect = expect
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._apply_forever)
            nursery.start_soon(self._overtake_stalled_commits)
            nursery.start_soon(self._run_timers)
            nursery.start_soon(self._batch_container_events)

    async def flush(self) -> None:
        """Wait until everything queued so far is durable and has been carried out."""
        self._post_container_events()
        done = trio.Event()
        self.enqueue(Outcome(), done)
        await done.wait()

    async def wait_for_backlog(self) -> None:
        """Wait while too many outcomes are queued. Event sources without a limit of their own must call this."""
        while len(self._queue) > BACKLOG_MAX:
            await self._caught_up.wait()

    def _handle(self, event: Event) -> Outcome:
        """Pass an event to the scheduler. A bug stops the driver, because memory no longer matches the ledger."""
        try:
            return self.machine.handle(trio.current_time(), event)
        except SchedulerError:
            raise
        except Exception as bug:
            self._fatal_error = bug
            self._wake.set()
            raise

    async def _apply_forever(self) -> None:
        while True:
            with self._wake_scope:
                await self._wake.wait()
            self._wake_scope = trio.CancelScope()
            if self._fatal_error is not None:
                raise self._fatal_error
            batch = self._next_batch()
            if self._queue:
                self._wake.set()
            else:
                self._wake = trio.Event()
            await self._apply(batch)
            self._release_backpressure()

    def _release_backpressure(self) -> None:
        self._caught_up.set()
        self._caught_up = trio.Event()

    async def _overtake_stalled_commits(self) -> None:
        while True:
            with self._stall_scope:
                await trio.sleep_forever()
            self._stall_scope = trio.CancelScope()
            if self._fatal_error is not None:
                raise self._fatal_error
            if self._committing:
                self._perform_urgent_actions()
            is_outage = trio.current_time() - self._commit_started_s > OUTAGE_S
            if is_outage and len(self._queue) > OUTCOMES_PER_COMMIT_MAX:
                self._merge_queue()

    def _perform_urgent_actions(self) -> None:
        """Split all waiting outcomes, including those that the performed actions cause."""
        while True:
            newest_first = chain(reversed(self._queue), reversed(self._committing))
            unsplit = list(takewhile(lambda pending: not pending.is_split, newest_first))
            if not unsplit:
                return
            for pending in reversed(unsplit):
                urgent, pending.outcome = self._order.split(pending.outcome, time.time())
                pending.is_split = True
                self._carry_out(urgent)

    def _merge_queue(self) -> None:
        merged = _PendingOutcome(merge_outcomes(pending.outcome for pending in self._queue), is_split=True)
        references: list[weakref.ref[trio.Event]] = []
        for pending in self._queue:
            merged.withdrawn |= pending.withdrawn
            references += pending.merged_done
            if pending.done is not None:
                references.append(weakref.ref(pending.done))
        merged.merged_done = [reference for reference in references if reference() is not None]
        self._queue = deque([merged])
        self._release_backpressure()

    def _next_batch(self) -> Sequence[_PendingOutcome]:
        batch: list[_PendingOutcome] = []
        change_count = 0
        size_bytes = 0
        while self._queue and len(batch) < OUTCOMES_PER_COMMIT_MAX:
            outcome = self._queue[0].outcome
            change_count += len(outcome.changes)
            size_bytes += sum(len(change.value) for change in outcome.changes if isinstance(change, Put))
            if batch and (change_count > CHANGES_PER_COMMIT_MAX or size_bytes > BYTES_PER_COMMIT_MAX):
                break
            batch.append(self._queue.popleft())
        return batch

    async def _apply(self, batch: Sequence[_PendingOutcome]) -> None:
        changes: list[Change] = [change for pending in batch for change in pending.outcome.changes]
        if changes:
            started_s = trio.current_time()
            actions = (action for pending in batch for action in pending.outcome.actions)
            starts = (action for action in actions if isinstance(action, StartContainer))
            for start in islice(starts, EXPECTED_MAX):
                self._expect(start.allocation)
            assert self._ledger is not None, "a query-only scheduler must not produce changes"
            self._set_committing(batch, started_s)
            await self._ledger.commit(changes)
            self._set_committing((), math.inf)
            self.timings.commits.add(trio.current_time() - started_s)
        last_yield_s = trio.current_time()
        for pending in batch:
            if trio.current_time() - last_yield_s > YIELD_AFTER_S:
                await trio.lowlevel.checkpoint()
                last_yield_s = trio.current_time()
            if pending.done is not None:
                pending.done.set()
            for reference in pending.merged_done:
                done = reference()
                if done is not None:
                    done.set()
            if pending.is_split:
                self._order.on_committed(pending.outcome)
            self._carry_out(pending.outcome)
            self._withdrawn -= pending.withdrawn

    def _set_committing(self, batch: Sequence[_PendingOutcome], started_s: float) -> None:
        self._committing = batch
        self._commit_started_s = started_s
        self._stall_scope.deadline = started_s + STALL_S

    def _carry_out(self, outcome: Outcome) -> None:
        if outcome.notices:
            self._emit(outcome.notices)
        for action in outcome.actions:
            self.timings.on_action(trio.current_time(), action)
            self._perform_unless_withdrawn(action)

    def _perform_unless_withdrawn(self, action: Action) -> None:
        if self._withdrawn and isinstance(action, Send):
            message = drop_admit_requests(action.message, self._withdrawn)
            if message is None:
                return
            action = Send(action.to, message)
        self._perform(action)

    async def _batch_container_events(self) -> None:
        while True:
            await self._containers_changed.wait()
            self._containers_changed = trio.Event()
            self._post_container_events()
            await trio.sleep(GATHER_S)

    def _post_container_events(self) -> None:
        events = tuple(self._containers)
        self._containers = []
        if events:
            self.post(ContainerEvents(events))

    async def _run_timers(self) -> None:
        while True:
            with trio.CancelScope(deadline=self._due_s()) as self._timer_scope:
                await trio.sleep_forever()
            if self._due_s() <= trio.current_time():
                self.post(Timer())

    def _due_s(self) -> float:
        due_s = self.machine.next_timer()
        return math.inf if due_s is None else due_s
