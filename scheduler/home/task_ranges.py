"""Binds ranges of an array's short tasks to nodes, and takes in what became of them (`model/task_range.py`).

A range is one row of the ledger, written before its node is asked. Its tasks stay untouched, as users see them, until
the node tells that one has begun: from then on that one is a task like any other. Owns when a range is worth it, how
long it is, and when it is taken back.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.records import META, RANGE, Rows
from scheduler.home.attempts import AskOptions
from scheduler.home.bound_range import PER_SLOT_MIN, BoundRange
from scheduler.home.jobs import Job
from scheduler.home.restart_policy import RestartPolicy
from scheduler.home.task_actions import HomePart, TaskActions
from scheduler.model.config import QUICK_RETRY_S, expected_run_s
from scheduler.model.messages import (
    MAY_HAVE_RUN,
    NODE_RESTARTED,
    BindRange,
    CheckRange,
    RangeAck,
    RangeRefused,
    RangeStatus,
)
from scheduler.model.ranges import Ranges, index_ranges, size
from scheduler.model.task import AllocationId
from scheduler.model.task_range import (
    FIRST_ATTEMPT,
    LASTING_S,
    OF_ALL,
    OF_KEPT,
    RANGE_TASKS_MAX,
    RANGES,
    RangeId,
    fits_ranges,
)

SHORT_S = LASTING_S / 2
"""Tasks that usually run for longer would mostly leave their ranges."""
TAKE_BACK_S = 0.2
"""The end of a range is taken back for idle nodes if its own node would need longer than this for it."""
CHECK_S = 2.0
"""How often a node is asked whether it still has a range."""


class RangeRecord(msgspec.Struct, frozen=True, array_like=True):
    """The row of META for a range. `indices`: of its tasks, less those given back; some may have rows by now."""

    id: RangeId
    node: str
    boot_epoch: int
    slots: int
    indices: Ranges


class HomeRanges(HomePart):
    def __init__(self, actions: TaskActions, restarts: RestartPolicy) -> None:
        super().__init__(actions)
        self._restarts = restarts
        self._bound: dict[RangeId, BoundRange] = {}
        self._numbers = count(1)
        self._orders = self._retransmitter("range_orders", self._send_orders, QUICK_RETRY_S)
        self._timers.handle(range_check=self.on_check_timer)

    def restore(self, fx: Effects, rows: Rows) -> None:
        """Take back what is left of the former agent's ranges: it may have been about to, for a hold or a cancel."""
        for key, row in rows.get(META, {}).items():
            if not key.startswith(RANGE):
                continue
            record = msgspec.msgpack.decode(row, type=RangeRecord)
            job = self._jobs.get(record.id.job)
            indices = (index for first, last in record.indices for index in range(first, last + 1))
            left = {index for index in indices if index not in job.tasks} if job is not None else set()
            if job is None or not left:
                fx.delete(META, key)
                continue
            bound = BoundRange(record.id, record.node, record.boot_epoch, record.slots, left, fx.now)
            bound.reason = f"placed on {record.node}"
            self._follow(fx, job, bound)

    # --- binding

    def fill(
        self, fx: Effects, job: Job, node: str, slots: int, all_slots: int, reason: str, options: AskOptions
    ) -> None:
        """A node has room for so many of a job's tasks: bind a range to it where that pays, else ask for them singly.

        `all_slots`: the room of all nodes that may be about to get some, this one's included.
        """
        length = _length(job, slots, all_slots) if slots and self._is_worth(job, node) else 0
        if not length:
            for _ in range(slots):
                self._task_actions.ask(fx, job, node, reason, options)
            return
        places = job.take_open(length)
        id_ = RangeId(job.id, self._boot_epoch, next(self._numbers))
        left = {job.indices[place] for first, last in places for place in range(first, last + 1)}
        bound = BoundRange(id_, node, self._view.boot_epoch(node), slots, left, fx.now, length, reason, job.record)
        bound.order = BindRange(id_, self._attempts.order_for(job, (), bound.boot_epoch, options), places, slots)
        end_s = fx.now + expected_run_s(job.spec, self._config)
        self._view.claim(("range", id_), node, job.spec.request * slots, end_s)
        self._follow(fx, job, bound)
        self._write(fx, bound)

    def _is_worth(self, job: Job, name: str) -> bool:
        node = self._view.get(name) if job.spec.array is not None else None
        offered = node.labels.get(RANGES) if node is not None else None
        able = offered == OF_ALL or (offered == OF_KEPT and job.spec.shares_containers)
        short = job.pace.run_s < SHORT_S and name not in job.pace.singly_on
        return able and short and not job.has_retries and fits_ranges(job.spec)

    def _follow(self, fx: Effects, job: Job, bound: BoundRange) -> None:
        self._bound[bound.id] = job.ranges[bound.id] = bound
        bound.heard_s = fx.now
        self._orders.send(bound.node, bound.id)
        self._timers.set(("range_check", bound.id), fx.now + CHECK_S)
        self._task_actions.watch(fx, bound.node)
        self._task_actions.changed(fx, job)

    # --- what nodes say

    def on_status(self, fx: Effects, node: str, status: RangeStatus) -> None:
        """Take what became of tasks, and let the node forget it. That of another ledger's job, too, or it would be in
        the way of all that follows: should that ledger return, its tasks bear a second run."""
        progress = status.progress
        if indices := progress.indices():
            fx.send(node, RangeAck(progress.id, indices))
        bound = self._bound.get(progress.id)
        if bound is None or bound.node != node:
            return
        job = self._jobs[progress.id.job]
        self._view.release(("range", bound.id))
        bound.order, bound.heard_s, bound.slots = None, fx.now, min(bound.slots, progress.slots)
        if status.keep <= bound.keep:
            self._orders.acknowledge(node, bound.id)
        if progress.cause:
            job.pace.singly_on |= {node}
        for index, result in progress.ended:
            if _has_begun(bound, index):
                self._task_actions.ran_in_range(fx, job, index, node, bound.reason, result)
                if index in job.live:
                    self._restarts.attempt_ended(fx, job, index, result)
        for index in progress.lasting:
            self._lasts(fx, job, bound, index)
        self._give_up(fx, job, bound, progress.unknown, f"node {node} cannot determine whether the task ran")
        self._give_back(fx, job, bound, progress.untouched)
        self._settle(fx, job, bound)

    def on_refused(self, fx: Effects, node: str, answer: RangeRefused) -> None:
        bound = self._bound.get(answer.id)
        if bound is None or bound.node != node:
            return
        job = self._jobs[answer.id.job]
        # No former agent can have got a range that was bound since the present one started.
        is_newer = bound.order is not None and fx.now - bound.bound_s < answer.up_s
        if answer.cause in MAY_HAVE_RUN and not (answer.cause == NODE_RESTARTED and is_newer):
            self._lose(fx, bound, f"{node} refused: {answer.cause}")
            return
        job.pace.run_s = max(job.pace.run_s, SHORT_S)  # single tasks come next: their refusals are told, and paced
        self._give_back(fx, job, bound, tuple(bound.left))
        self._settle(fx, job, bound)

    def heard_of(self, fx: Effects, node: str, id_: AllocationId) -> None:
        """A node speaks of an allocation. It may be a task that lasts, of which the word is still on its way."""
        job = self._jobs.get(id_.job)
        if job is None or id_.attempt != FIRST_ATTEMPT:
            return
        bound = next((each for each in job.ranges.values() if each.node == node and id_.index in each.left), None)
        if bound is not None:
            self._lasts(fx, job, bound, id_.index)
            self._settle(fx, job, bound)

    def _lasts(self, fx: Effects, job: Job, bound: BoundRange, index: int) -> None:
        if _has_begun(bound, index):
            job.pace.add(2 * LASTING_S)
            self._task_actions.ran_in_range(fx, job, index, bound.node, bound.reason, None)

    def _give_back(self, fx: Effects, job: Job, bound: BoundRange, indices: Iterable[int]) -> None:
        if untouched := bound.left.intersection(indices):
            bound.left -= untouched
            job.give_back(untouched)
            self._write(fx, bound)

    def _give_up(self, fx: Effects, job: Job, bound: BoundRange, indices: Iterable[int], why: str) -> None:
        """These may have run: their first attempts are used up, at the cost of no try."""
        for index in sorted(bound.left.intersection(indices)):
            if not job.is_cancelled(index):
                bound.left.remove(index)
                self._task_actions.may_have_run_in_range(fx, job, index, bound.node, why)
        self._give_back(fx, job, bound, indices)

    def _lose(self, fx: Effects, bound: BoundRange, why: str) -> None:
        job = self._jobs[bound.id.job]
        self._give_up(fx, job, bound, tuple(bound.left), why)
        self._settle(fx, job, bound)

    def _settle(self, fx: Effects, job: Job, bound: BoundRange) -> None:
        """After a change: forget a range of which nothing is left, and let the next ones learn from it."""
        self._task_actions.changed(fx, job)
        if bound.left:
            return
        self._drop(fx, job, bound)
        job.pace.learn(bound)
        if not job.open_count and job.ranges:
            self._take_back(fx.now, max(job.ranges.values(), key=lambda each: each.needs_s(fx.now)))

    def _take_back(self, now: float, busy: BoundRange) -> None:
        """Slots are free and nothing waits for them: they get half of what another range has not begun."""
        spare = (busy.keep - busy.begun - busy.slots) // 2
        if spare > 0 and busy.needs_s(now) > TAKE_BACK_S:
            self._shorten(busy, busy.keep - spare)

    # --- jobs, members and timers

    def review(self, job: Job) -> None:
        """A job has changed: its ranges go on only if it is as it was when they were bound."""
        for bound in job.ranges.values():
            if bound.record is not job.record or job.pending_reasons:
                self._shorten(bound, 0)

    def forget(self, fx: Effects, job: Job) -> None:
        for bound in list(job.ranges.values()):
            self._drop(fx, job, bound)

    def on_up(self, node: str) -> None:
        self._orders.resend_all(node)

    def on_lost(self, fx: Effects, node: str) -> None:
        for bound in [each for each in self._bound.values() if each.node == node]:
            self._lose(fx, bound, f"node {node} failed")

    def on_check_timer(self, fx: Effects, id_: RangeId) -> None:
        """Ask its node again. One that owes an answer for too long gets no more of the job's ranges."""
        bound = self._bound[id_]
        if not self._attempts.owes_answer(bound.node, bound.order is not None):
            bound.heard_s = fx.now
        elif fx.now > bound.heard_s + self._attempts.answer_s:
            self._jobs[id_.job].pace.singly_on |= {bound.node}
            self._lose(fx, bound, f"node {bound.node} did not respond")
            return
        self._orders.send(bound.node, id_)
        self._timers.set(("range_check", id_), fx.now + CHECK_S)

    def flush(self, fx: Effects) -> None:
        self._orders.flush(fx)

    # --- inside

    def _shorten(self, bound: BoundRange, keep: int) -> None:
        if keep < bound.keep:
            bound.keep = keep
            self._orders.send(bound.node, bound.id)

    def _write(self, fx: Effects, bound: BoundRange) -> None:
        record = RangeRecord(
            bound.id, bound.node, bound.boot_epoch, bound.slots, tuple(index_ranges(sorted(bound.left)))
        )
        fx.put(META, f"{RANGE}{bound.id}", msgspec.msgpack.encode(record))

    def _drop(self, fx: Effects, job: Job, bound: BoundRange) -> None:
        del self._bound[bound.id], job.ranges[bound.id]
        fx.delete(META, f"{RANGE}{bound.id}")
        self._view.release(("range", bound.id))
        self._orders.acknowledge(bound.node, bound.id)
        self._timers.cancel(("range_check", bound.id))

    def _send_orders(self, fx: Effects, node: str, ids: list[RangeId]) -> None:
        for bound in map(self._bound.__getitem__, ids):
            is_new = bound.order is not None and bound.keep == size(bound.order.places)
            fx.send(node, bound.order if bound.order and is_new else CheckRange(bound.id, bound.boot_epoch, bound.keep))


def _length(job: Job, slots: int, all_slots: int) -> int:
    """Return how many tasks a range gets: its share of the open ones; none where these may be long and all fit."""
    share = max(-(-job.open_count * slots // all_slots), PER_SLOT_MIN * slots if job.pace.known else 0)
    length = min(share, slots * job.pace.per_slot, job.open_count, RANGE_TASKS_MAX)
    return length if length > slots or (length == slots and job.pace.known) else 0


def _has_begun(bound: BoundRange, index: int) -> bool:
    """Take a task that has begun out of its range; False if that was known."""
    if index not in bound.left:
        return False
    bound.left.remove(index)
    bound.begun += 1
    return True
