"""Bind ranges of short array tasks to nodes, and process their results (see `model/task_range.py`).

A range is one ledger row, which is written before the node receives the request. Its tasks count as unattempted until
the node reports that one has started. From then on, that task is a regular task. This module decides when a range is
worthwhile, how long it is, and when to shorten it.
"""

from collections.abc import Iterable
from itertools import accumulate, count
from math import inf

import msgspec
from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import META, RANGE, Rows
from scheduler.core.response_times import LONGEST_FACTOR, ResponseTimes
from scheduler.home.attempts import AdmitOptions
from scheduler.home.bound_range import PER_SLOT_MIN, BoundRange
from scheduler.home.home_only_fields import with_short_array
from scheduler.home.jobs import Job
from scheduler.home.quota_reporter import QuotaReporter
from scheduler.home.restart_policy import RestartPolicy
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.model.attempt_terms import AttemptTerms
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.gossip import LeaderStatus
from scheduler.model.messages import (
    MAY_HAVE_RUN,
    NODE_RESTARTED,
    BindRange,
    CheckRange,
    RangeAck,
    RangeRefused,
    RangeStatus,
)
from scheduler.model.ranges import Ranges, RangeSequence, index_ranges, size
from scheduler.model.row_limits import row_bytes
from scheduler.model.task import AllocationId
from scheduler.model.task_range import (
    FIRST_ATTEMPT,
    LONG_RUNNING_S,
    RANGE_ROWS_BYTES_MAX,
    RANGE_TASKS_MAX,
    RANGES,
    RANGES_FOR_ALL,
    RangeId,
    RangeRows,
    can_use_ranges,
    occupancy_s,
)
from scheduler.placement.image_locality import image_prefixes
from scheduler.placement.node import Node
from scheduler.placement.requirements import PLAIN_PROCESSES, RUNTIME

RECLAIM_S = 0.2
"""The tail of a range is reclaimed for idle nodes if its own node would need longer than this for it."""
CHECK_S = 2.0
"""The interval at which the home checks that a node still has a range."""


class RangeRecord(msgspec.Struct, frozen=True, array_like=True):
    """A range's row in the meta table.

    `indices` excludes returned tasks, but can include tasks that have their own rows by now.
    """

    id: RangeId
    node: str
    boot_epoch: int
    slots: int
    indices: Ranges
    terms: AttemptTerms | None = None


class HomeRanges(HomeComponent):
    def __init__(self, actions: TaskActions, restarts: RestartPolicy, quotas: QuotaReporter) -> None:
        super().__init__(actions)
        self._quotas = quotas
        self._restarts = restarts
        self._bound: dict[RangeId, BoundRange] = {}
        self._extended: dict[RangeId, BoundRange] = {}
        self._queue_status = LeaderStatus(epoch=0, waiting=0)
        self._numbers = count(1)
        self._requests = self._retransmitter("range_requests", self._send_requests, QUICK_RETRY_S, follows_load=True)
        self._bind_times = ResponseTimes()
        self._timers.handle(range_check=self.on_check_timer)

    def restore(self, fx: Effects, rows: Rows) -> None:
        """Load the task ranges from the ledger, and take their unstarted tasks back from the nodes.

        A hold or cancellation may have been pending when the previous agent stopped.
        """
        for key, row in rows.get(META, {}).items():
            if not key.startswith(RANGE):
                continue
            record = msgspec.msgpack.decode(row, type=RangeRecord)
            job = self._jobs.get(record.id.job)
            indices = (index for first, last in record.indices for index in range(first, last + 1))
            unreported = {index for index in indices if index not in job.tasks} if job is not None else set()
            if job is None or not unreported:
                fx.delete(META, key)
                continue
            bound = BoundRange(record.id, record.node, record.boot_epoch, record.slots, unreported, fx.now)
            bound.reason = f"placed on {record.node}"
            bound.terms = record.terms
            self._track(fx, job, bound)

    # --- Binding

    def fill(
        self, fx: Effects, job: Job, node: str, slots: int, all_slots: int, reason: str, options: AdmitOptions
    ) -> None:
        """Assign a job's tasks to a node that has capacity for `slots` of them at once.

        If it is worthwhile, the node gets a task range, which is a longer batch that it runs `slots` at a time.
        Otherwise each task is requested individually. `all_slots` is the total number of slots, on this and other
        nodes, that may be about to receive tasks of the job.
        """
        if slots and self._should_use_range(job, node):
            length = _range_length(job, slots, all_slots)
        else:
            length = 0
        if length and job.record.own_time_limits and job.task_time_limits:  # A range has only one time limit.
            length = 0
        positions = _take_tasks(job, length, slots)
        if not positions:
            for _ in range(slots):
                self._task_actions.request_attempt(fx, job, node, reason, options)
            return
        id_ = RangeId(job.id, self._boot_epoch, next(self._numbers))
        indices = _indices_at(job, positions)
        bound = BoundRange(
            id=id_,
            node=node,
            boot_epoch=self._view.boot_epoch(node),
            slots=slots,
            left=set(indices),
            bound_s=fx.now,
            keep=len(indices),
            reason=reason,
            terms=AttemptTerms.of(job.starting_spec, has_own_size=job.row_sizes is not None),
            record=job.record,
        )
        if self._may_extend(job, fx.now):
            self._extended[id_] = bound
        request = self._attempts.make_admit_request(job, node, (), bound.boot_epoch, options)
        request = replace(request, spec=with_short_array(replace(request.spec, rows=None), indices))
        if job.streaks is not None:
            failures_max = job.streaks.range_failures_max(job.succeeded_count)
        else:
            failures_max = 1
        failures_max = min(filter(None, (failures_max, job.spec.max_failures)), default=0)
        is_extended = id_ in self._extended
        bound.request = BindRange(id_, request, positions, slots, is_extended, failures_max, _rows_of(job, indices))
        end_s = fx.now + occupancy_s(job.starting_spec, self._config)
        self._view.claim(("range", id_), node, job.starting_spec.request * slots, end_s)
        self._track(fx, job, bound)
        self._write(fx, bound)

    def _should_use_range(self, job: Job, name: str) -> bool:
        node = self._view.get(name) if job.spec.array is not None else None
        if node is None or _awaits_image(job, node):
            return False
        can_send = job.spec.rows is None or self._cluster_version.allows(11)
        supported = can_send and node.labels.get(RANGES) == RANGES_FOR_ALL
        is_worthwhile = job.range_sizer.favours_ranges and name not in job.range_sizer.no_range_nodes
        return supported and is_worthwhile and not job.has_retries and can_use_ranges(job.starting_spec)

    def _may_extend(self, job: Job, now: float) -> bool:
        """Return whether a job's next range may hold its slots for longer than `occupancy_s` assumes.

        That saves most of the cost of binding ranges. It is allowed only if nothing relies on that duration: no
        waiting job, no quota and no reservation. A job's first ranges are never extended, because all nodes start them
        at once, and agents that share their CPUs would not respond to commands for that long.
        """
        if not job.range_sizer.known or job.starting_spec is not job.spec:  # Another partition can have a quota.
            return False
        _, next_boundary_s = self._job_policy.reservations.active(now)
        has_reservation = next_boundary_s < inf
        return not (self._queue_status.has_rival_for(job.id) or self._quotas.demands(job) or has_reservation)

    def _track(self, fx: Effects, job: Job, bound: BoundRange) -> None:
        self._bound[bound.id] = job.ranges[bound.id] = bound
        bound.last_contact_s = fx.now
        self._requests.send(bound.node, bound.id)
        self._schedule_check(fx.now, bound)
        self._task_actions.start_grace_if_unreachable(fx, bound.node)
        self._task_actions.mark_changed(fx, job)

    # --- Responses from nodes

    def on_status(self, fx: Effects, node: str, status: RangeStatus) -> None:
        """Record and acknowledge the task outcomes that a node reports for a task range.

        An unknown range is acknowledged too, because it would otherwise block all later reports. It may belong to a
        lost ledger. If that ledger is recovered, its tasks tolerate running twice.
        """
        progress = status.progress
        if indices := progress.indices():
            fx.send(node, RangeAck(progress.id, indices))
        bound = self._bound.get(progress.id)
        if bound is None or bound.node != node:
            return
        job = self._jobs[progress.id.job]
        self._view.release(("range", bound.id))
        if bound.request is not None:
            self._bind_times.add(fx.now, fx.now - bound.bound_s)
        bound.request = None
        bound.loss = ""
        bound.last_contact_s = fx.now
        bound.slots = min(bound.slots, progress.slots)
        if status.keep <= bound.keep:
            self._requests.acknowledge(node, bound.id)
        if progress.cause:
            job.range_sizer.no_range_nodes |= {node}
        results = [(index, result) for index, result in progress.ended if _mark_started(bound, index)]
        for index, result in self._task_actions.ran_in_range(fx, job, results, bound):
            self._restarts.attempt_ended(fx, job, index, result)
        for index in progress.long_running:
            self._promote_task(fx, job, bound, index)
        self._retry_unknown(fx, job, bound, progress.unknown, f"node {node} cannot determine whether the task ran")
        self._return_unstarted(fx, job, bound, progress.untouched)
        self._settle(fx, job, bound)

    def on_refused(self, fx: Effects, node: str, response: RangeRefused) -> None:
        bound = self._bound.get(response.id)
        if bound is None or bound.node != node:
            return
        job = self._jobs[response.id.job]
        if self._task_actions.batch_grace.protects(job, node):
            bound.last_contact_s = fx.now
            return
        # An earlier agent cannot have received a range that was bound after the current agent started.
        is_newer = bound.request is not None and fx.now - bound.bound_s < response.up_s
        if response.cause in MAY_HAVE_RUN and not (response.cause == NODE_RESTARTED and is_newer):
            reason = f"{node} refused: {response.cause}"
            if response.cause == NODE_RESTARTED:
                reason = self._task_actions.describe_restart(node)
            self._on_range_lost(fx, bound, reason)
            return
        job.range_sizer.refused = True
        self._return_unstarted(fx, job, bound, tuple(bound.left))
        self._settle(fx, job, bound)

    def on_allocation_reported(self, fx: Effects, node: str, id_: AllocationId) -> None:
        """Create the task's own record if a node reports on a task that it received in a batch (task range).

        This is needed because such a report can arrive before the message that announces that the task has started.
        """
        job = self._jobs.get(id_.job)
        if job is None or id_.attempt != FIRST_ATTEMPT:
            return
        for bound in job.ranges.values():
            if bound.node == node and id_.index in bound.left:
                self._promote_task(fx, job, bound, id_.index)
                self._settle(fx, job, bound)
                return

    def _promote_task(self, fx: Effects, job: Job, bound: BoundRange, index: int) -> None:
        if _mark_started(bound, index):
            job.range_sizer.add(LONG_RUNNING_S)
            self._task_actions.runs_in_range(fx, job, index, bound)

    def _return_unstarted(self, fx: Effects, job: Job, bound: BoundRange, indices: Iterable[int]) -> None:
        if unstarted := bound.left.intersection(indices):
            bound.left -= unstarted
            job.return_unstarted(unstarted)
            self._write(fx, bound)

    def _retry_unknown(self, fx: Effects, job: Job, bound: BoundRange, indices: Iterable[int], reason: str) -> None:
        """Retry those tasks of the batch `bound` for which it is unknown whether the node ran them.

        The retry gets attempt number 2, but the possible first attempt does not count toward `attempts_max`.
        """
        for index in sorted(bound.left.intersection(indices)):
            if not job.is_cancelled(index):
                bound.left.remove(index)
                self._task_actions.may_have_run_in_range(fx, job, index, bound, reason)
        self._return_unstarted(fx, job, bound, indices)

    def _on_range_lost(self, fx: Effects, bound: BoundRange, reason: str) -> None:
        job = self._jobs[bound.id.job]
        is_unreachable = self._task_actions.batch_grace.is_unreachable(bound.node)
        if job.spec.has_write_lease and is_unreachable and self._write_leases.may_write(fx, bound.node):
            bound.loss = reason
            return
        self._retry_unknown(fx, job, bound, tuple(bound.left), reason)
        self._settle(fx, job, bound)

    def _settle(self, fx: Effects, job: Job, bound: BoundRange) -> None:
        """Mark the job as changed, and drop the batch of tasks `bound` if its node has accounted for every task in it.

        The size of the job's next batches is then adjusted. If the job has no more tasks to place, unstarted tasks are
        taken back from its slowest batch so that idle nodes can run them.
        """
        self._task_actions.mark_changed(fx, job)
        if bound.left:
            return
        self._drop(fx, job, bound)
        job.range_sizer.learn(bound)
        if not job.open_count and job.ranges:
            self._reclaim_tail(fx.now, max(job.ranges.values(), key=lambda candidate: candidate.remaining_s(fx.now)))

    def _reclaim_tail(self, now: float, busy: BoundRange) -> None:
        """Take back half of the unstarted tasks of the slow task range `busy`, so that idle nodes can run them."""
        spare = (busy.keep - busy.started - busy.slots) // 2
        if spare > 0 and busy.remaining_s(now) > RECLAIM_S:
            self._shorten(busy, busy.keep - spare)

    # --- Jobs, membership and timers

    def review(self, job: Job) -> None:
        """Stop a job's task ranges from starting more tasks if the job has changed or may no longer start."""
        for bound in job.ranges.values():
            if bound.record is not job.record or job.pending_reasons or job.has_too_many_failures:
                self._shorten(bound, keep=0)

    def on_leader_status(self, status: LeaderStatus) -> None:
        """Stop the extended ranges that could delay a waiting job."""
        if status == self._queue_status or status.epoch < self._queue_status.epoch:
            return
        self._queue_status = status
        for id_ in [range_id for range_id in self._extended if status.has_rival_for(range_id.job)]:
            self._shorten(self._extended.pop(id_), keep=0)

    def forget(self, fx: Effects, job: Job) -> None:
        for bound in list(job.ranges.values()):
            self._drop(fx, job, bound)

    def on_up(self, node: str) -> None:
        self._requests.resend_all(node)

    def on_lost(self, fx: Effects, node: str) -> None:
        for bound in [bound for bound in self._bound.values() if bound.node == node]:
            self._on_range_lost(fx, bound, f"node {node} failed")

    def on_check_timer(self, fx: Effects, id_: RangeId) -> None:
        """Request a task range's status from its node, and schedule the next check.

        A node that does not respond in time loses the range and gets no more ranges of this job. The time is
        extended while all nodes respond slowly or this timer is late, because the response is then probably waiting
        in this node's backlog.
        """
        bound = self._bound[id_]
        delay_s = max(self._bind_times.longest_s(fx.now), LONGEST_FACTOR * (fx.now - bound.check_due_s))
        job = self._jobs[id_.job]
        if bound.loss and self._task_actions.batch_grace.is_unreachable(bound.node):
            self._on_range_lost(fx, bound, bound.loss)
        elif not self._attempts.owes_response(bound.node, never_responded=bound.request is not None):
            bound.last_contact_s = fx.now
        elif fx.now > bound.last_contact_s + self._attempts.response_timeout_s + delay_s:
            job.range_sizer.no_range_nodes |= {bound.node}
            if not self._task_actions.awaits_silent_node(fx, job, bound.node):
                self._on_range_lost(fx, bound, f"node {bound.node} did not respond")
        if id_ in self._bound:
            self._requests.send(bound.node, id_)
            self._schedule_check(fx.now, bound)

    def flush(self, fx: Effects) -> None:
        self._requests.flush(fx)

    # --- Helpers

    def _schedule_check(self, now: float, bound: BoundRange) -> None:
        bound.check_due_s = now + max(CHECK_S, self._bind_times.longest_s(now))
        self._timers.set(("range_check", bound.id), bound.check_due_s)

    def _shorten(self, bound: BoundRange, keep: int) -> None:
        if keep < bound.keep:
            bound.keep = keep
            self._requests.send(bound.node, bound.id)

    def _write(self, fx: Effects, bound: BoundRange) -> None:
        record = RangeRecord(
            bound.id, bound.node, bound.boot_epoch, bound.slots, tuple(index_ranges(sorted(bound.left))), bound.terms
        )
        fx.put(META, f"{RANGE}{bound.id}", fx.row(record))

    def _drop(self, fx: Effects, job: Job, bound: BoundRange) -> None:
        del self._bound[bound.id], job.ranges[bound.id]
        self._extended.pop(bound.id, None)
        fx.delete(META, f"{RANGE}{bound.id}")
        self._view.release(("range", bound.id))
        self._requests.acknowledge(bound.node, bound.id)
        self._timers.cancel(("range_check", bound.id))

    def _send_requests(self, fx: Effects, node: str, ids: list[RangeId]) -> None:
        for id_ in ids:
            bound = self._bound[id_]
            if bound.request is not None and bound.keep == size(bound.request.positions):
                fx.send(node, bound.request)
            else:
                fx.send(node, CheckRange(bound.id, bound.boot_epoch, bound.keep))


def _awaits_image(job: Job, node: Node) -> bool:
    """Return whether a job's first containers on a node must wait for their image.

    These tasks are sent individually, because only an individual task reports the progress of the transfer.
    """
    if job.range_sizer.known or job.spec.shares_containers or node.labels.get(RUNTIME) == PLAIN_PROCESSES:
        return False
    return not node.images.issuperset(image_prefixes(job.spec.image_digest))


def _range_length(job: Job, slots: int, all_slots: int) -> int:
    """Return how many tasks to put in a new task range for a node, or 0 to request the tasks individually.

    The node gets at most about `slots / all_slots` of the tasks that are ready. The result is 0 if they can all start
    at once and may be long-running.
    """
    proportional_share = -(-job.open_count * slots // all_slots)  # Rounded up.
    share_min = PER_SLOT_MIN * slots if job.range_sizer.known else 0
    share = max(proportional_share, share_min)
    length = min(share, slots * job.range_sizer.per_slot, job.open_count, RANGE_TASKS_MAX)
    if length > slots or (length == slots and job.range_sizer.known):
        return length
    return 0


def _take_tasks(job: Job, length: int, slots: int) -> Ranges:
    """Take up to `length` ready tasks whose rows fit into one range, or none if too few fit to fill the slots."""
    positions = job.take_open(length)
    if job.spec.rows is None:
        return positions
    indices = _indices_at(job, positions)
    total_bytes = accumulate(row_bytes(job.spec.rows.values[index - 1]) for index in indices)
    fitting = sum(total <= RANGE_ROWS_BYTES_MAX for total in total_bytes)
    if fitting == length:
        return positions
    job.return_unstarted(indices)
    return job.take_open(fitting) if fitting >= slots else ()


def _indices_at(job: Job, positions: Ranges) -> list[int]:
    return [job.indices[position] for position in RangeSequence(positions)]


def _rows_of(job: Job, indices: Iterable[int]) -> RangeRows | None:
    table = job.spec.rows
    return None if table is None else RangeRows(table.columns, {index: table.values[index - 1] for index in indices})


def _mark_started(bound: BoundRange, index: int) -> bool:
    """Count a task of the task range `bound` as started. Return False if it was already reported."""
    if index not in bound.left:
        return False
    bound.left.remove(index)
    bound.started += 1
    return True
