"""Run ranges on this node: admit each range once, reserve its slots, and report its tasks' outcomes to the home node.

Ranges are not stored in the ledger. The workers write journals that outlive the agent, and a restarted agent receives
all of their entries again. A home node may therefore get a task's outcome twice. This module does not start tasks.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice

from msgspec.structs import replace

from scheduler.core.counts import Count
from scheduler.core.effects import Effects
from scheduler.executor.admission import Admission, Refusal
from scheduler.executor.occupant import Occupant
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.actions import RemoveRange, ShortenRange, StartRange
from scheduler.model.config import RESULT_RETENTION_S
from scheduler.model.events import RangeProgressed
from scheduler.model.messages import (
    ANSWERED_BEFORE,
    NODE_RESTARTED,
    BindRange,
    CheckRange,
    RangeAck,
    RangeRefused,
    RangeStatus,
)
from scheduler.model.ranges import size
from scheduler.model.task import Allocation, AllocationId, Result
from scheduler.model.task_range import FIRST_ATTEMPT, RANGES, RangeId, RangeProgress, TaskRange, occupancy_s
from scheduler.overcommit.node import claim_of

CLOSED_RANGES_MAX = 10_000
"""Number of refused or finished ranges that a node remembers, so that late duplicate requests start nothing."""
TASKS_PER_STATUS_MAX = 200
"""Maximum number of tasks per status item. They must fit in one message with their last output lines."""


class _Outcome(Enum):
    """The outcome of a task that has no result: long-running, never started, or unknown."""

    LASTING = auto()
    UNTOUCHED = auto()
    UNKNOWN = auto()


@dataclass(slots=True)
class _LocalRange:
    """A range on this node."""

    home: str
    task_range: TaskRange | None = None
    """The range's definition. It is None for a finished range from a previous agent."""
    slots: int = 0
    keep: int = 0
    """The number of leading tasks that may start."""
    cause: str = ""
    unacknowledged: dict[int, Result | _Outcome] = field(default_factory=dict)
    """The outcomes that the home node has not acknowledged, by task index."""
    unsent: list[int] = field(default_factory=list)
    """The tasks whose results wait for the next status, because the home node is slow."""
    sent_s: float = 0.0
    """The time at which the range started or last sent results."""
    unreported: dict[int, None] = field(default_factory=dict)
    """The indices of the tasks without an outcome, in the order in which they start."""


class NodeRanges(NodePart):
    """The ranges of one node.

    `adopt` turns a long-running task into an allocation, and `acquire_lease` holds the write lease of a home node.
    """

    def __init__(
        self,
        node: NodeShared,
        admission: Admission,
        adopt: Callable[[Effects, Allocation], None],
        acquire_lease: Callable[[Effects, str], None],
    ) -> None:
        super().__init__(node)
        self._admission = admission
        self._adopt = adopt
        self._acquire_lease = acquire_lease
        self._ranges: dict[RangeId, _LocalRange] = {}
        self._closed: OrderedDict[RangeId, str] = OrderedDict()
        self.started_s = 0.0
        """The time at which this agent started."""
        self._progress = self._retransmitter("range_progress", self._send_progress, follows_load=True)
        self._timers.handle(range_expiry=self._forget)

    def occupants(self, *, finished: bool) -> Iterator[Occupant]:
        """Yield the task in each slot, and with `finished` also the tasks with unacknowledged results.

        Workers report only outcomes. The slots have the first tasks without one, as of the latest report.
        """
        for id_, local_range in self._ranges.items():
            task_range = local_range.task_range
            if task_range is None:
                continue
            for slot, index in enumerate(islice(local_range.unreported, local_range.slots)):
                end_s = self._capacity.end_of(_slot_key(id_, slot))
                yield Occupant(task_range.allocation(index), running=True, live=True, end_s=end_s)
            if finished:
                for index, outcome in local_range.unacknowledged.items():
                    if isinstance(outcome, Result):
                        yield Occupant(task_range.allocation(index), result=outcome)

    def find(self, id_: AllocationId) -> Allocation | None:
        """Return the allocation of a task that belongs to a local range."""
        for local_range in self._ranges.values():
            task_range = local_range.task_range
            if task_range is None or (id_.job, id_.attempt) != (task_range.id.job, FIRST_ATTEMPT):
                continue
            if id_.index in local_range.unreported or id_.index in local_range.unacknowledged:
                return task_range.allocation(id_.index)
        return None

    def writing_for(self, home: str) -> list[RangeId]:
        """Return a home node's running ranges that need its write lease."""
        running = (local.task_range for local in self._ranges.values() if local.slots and local.home == home)
        return [task_range.id for task_range in running if task_range and task_range.spec.has_write_lease]

    def on_bind(self, fx: Effects, home: str, bind: BindRange) -> None:
        """Accept a task range from its home node, or refuse it, and send the range's status in response.

        A task range is a batch of array tasks that this node runs in a few parallel slots. The range gets as many of
        the requested slots as fit.
        """
        if bind.id not in self._ranges and bind.id not in self._closed:
            self._admit(fx, home, bind)
        self._reporter.send_to(fx, home)
        self._reporter.push()
        self._send_status(fx, home, bind.id)
        if bind.request.epoch:
            self._reporter.leader_updates.acknowledge_placement(
                fx, bind.request.epoch, bind.request.directive_id, bind.slots
            )

    def on_check(self, fx: Effects, home: str, check: CheckRange) -> None:
        """Respond to a home node's request for the status of a batch of tasks (task range).

        The batch is first shortened to `check.keep` tasks. An unknown batch is recorded as closed, so that it never
        starts if it arrives later.
        """
        local_range = self._ranges.get(check.id)
        if local_range is not None and local_range.home == home:
            self._shorten(fx, check.id, local_range, check.keep)
        elif local_range is None and check.id not in self._closed:
            same_boot = check.boot_epoch == self._boot_epoch
            self._close(check.id, "the range was withdrawn" if same_boot else NODE_RESTARTED)
        self._send_status(fx, home, check.id)

    def on_ack(self, fx: Effects, home: str, ack: RangeAck) -> None:
        local_range = self._ranges.get(ack.id)
        if local_range is None or local_range.home != home:
            return
        for index in ack.indices:
            local_range.unacknowledged.pop(index, None)
            self._progress.acknowledge(home, (ack.id, index))
        if not local_range.slots and not local_range.unacknowledged:
            self._forget(fx, ack.id)

    def on_progress(self, fx: Effects, event: RangeProgressed) -> None:
        """Forward a task range's outcomes to the home node, and release the capacity of its unused slots.

        A slow home node receives results in fewer and larger messages. They need no timer, because the range's final
        progress is urgent and follows within seconds.
        """
        progress = event.progress
        local_range = self._ranges.setdefault(progress.id, _LocalRange(event.home))
        only_results = len(progress.ended) == len(progress.indices())
        is_urgent = not (only_results and progress.slots and progress.slots == local_range.slots)
        local_range.cause = progress.cause
        while local_range.slots > progress.slots:
            local_range.slots -= 1
            slot = _slot_key(progress.id, local_range.slots)
            self._capacity.release(slot)
            self._reporter.running_tags.drop(slot)
            self._reporter.push()
        if local_range.task_range is not None:  # a previous agent's tasks are recovered like containers
            for index in progress.long_running:
                self._adopt(fx, local_range.task_range.allocation(index))
            fx.count(Count.ADMISSION, len(progress.ended) + len(progress.long_running))
            fx.count(Count.ATTEMPT_ENDED, len(progress.ended))
            fx.count(Count.ATTEMPT_FAILED, sum(result.failed for _, result in progress.ended))
        for index in progress.indices():
            local_range.unreported.pop(index, None)
        local_range.unacknowledged.update(progress.ended)
        local_range.unacknowledged.update(dict.fromkeys(progress.long_running, _Outcome.LASTING))
        local_range.unacknowledged.update(dict.fromkeys(progress.untouched, _Outcome.UNTOUCHED))
        local_range.unacknowledged.update(dict.fromkeys(progress.unknown, _Outcome.UNKNOWN))
        local_range.unsent += progress.indices()
        if is_urgent or fx.now >= local_range.sent_s + self._progress.response_times.longest_s(fx.now):
            for index in local_range.unsent:
                if index in local_range.unacknowledged:
                    self._progress.send(local_range.home, (progress.id, index))
            local_range.unsent = []
            local_range.sent_s = fx.now
        if not local_range.slots:
            self._reporter.send_to(fx, local_range.home)
            retention_s = RESULT_RETENTION_S if local_range.unacknowledged else 0.0
            self._timers.set(("range_expiry", progress.id), fx.now + retention_s)

    def owner_of(self, id_: RangeId) -> str:
        task_range = self._ranges[id_].task_range if id_ in self._ranges else None
        return task_range.owner if task_range is not None else ""

    def on_up(self, home: str) -> None:
        self._progress.resend_all(home)

    def flush(self, fx: Effects) -> None:
        if not self._reporter.accepting or self._capacity.overcommit.halted:
            for id_, local_range in self._ranges.items():
                self._shorten(fx, id_, local_range, keep=0)
        self._progress.flush(fx)

    # --- Internals

    def _admit(self, fx: Effects, home: str, bind: BindRange) -> None:
        request = bind.request
        slots = 0
        task_range = TaskRange(
            id=bind.id,
            home=home,
            owner=request.owner,
            spec=request.spec,
            places=bind.positions,
            slots=0,
            timeline=request.timeline,
            extended=bind.extended,
            rows=bind.rows,
        )
        claim = claim_of(request.owner, request.spec)._replace(is_slot=True)
        end_s = fx.now + occupancy_s(request.spec, self._config)
        refusal = self._overlap(task_range)
        while refusal is None and slots < bind.slots:
            refusal = self._admission.refusal_for(fx, home, request)
            if refusal is None:
                slot = _slot_key(bind.id, slots)
                self._capacity.reserve(slot, claim, end_s)
                self._reporter.running_tags.add(slot, request.job, request.spec)
                slots += 1
        if refusal is not None and not slots:
            fx.count(Count.REFUSAL)
            self._close(bind.id, refusal.cause)
            return
        self._holds.on_started(request.job, attempt=1)
        task_range = replace(task_range, slots=slots, failures_max=bind.failures_max)
        self._ranges[bind.id] = _LocalRange(
            home, task_range, slots, size(bind.positions), sent_s=fx.now, unreported=dict.fromkeys(task_range.indices())
        )
        if request.spec.has_write_lease:
            self._acquire_lease(fx, home)
        fx.act(StartRange(task_range))

    def _overlap(self, task_range: TaskRange) -> Refusal | None:
        """Return a refusal if this node already has some tasks of a new task range, or else None.

        This happens if the home node reverted to an older ledger.
        """
        local_indices = {id_.index for id_ in self._allocations if id_.job == task_range.id.job}
        if local_indices and not local_indices.isdisjoint(task_range.indices()):
            return Refusal(ANSWERED_BEFORE)
        return None

    def _shorten(self, fx: Effects, id_: RangeId, local_range: _LocalRange, keep: int) -> None:
        if keep < local_range.keep:
            local_range.keep = keep
            if local_range.slots:
                fx.act(ShortenRange(id_, keep))

    def _send_status(self, fx: Effects, home: str, id_: RangeId) -> None:
        local_range = self._ranges.get(id_)
        if local_range is None:
            if self._config.is_failover_agent:  # The report shows that the host may still run the range.
                self._reporter.send_to(fx, home)
            fx.send(home, RangeRefused(id_, self._closed[id_], fx.now - self.started_s))
        elif local_range.home == home:
            fx.send(home, RangeStatus(RangeProgress(id_, local_range.slots), local_range.keep))

    def _close(self, id_: RangeId, cause: str) -> None:
        self._closed[id_] = cause
        if len(self._closed) > CLOSED_RANGES_MAX:
            self._closed.popitem(last=False)

    def _forget(self, fx: Effects, id_: RangeId) -> None:
        """Remove a task range whose home node has acknowledged every outcome or has failed permanently."""
        local_range = self._ranges.pop(id_)
        for index in local_range.unacknowledged:
            self._progress.acknowledge(local_range.home, (id_, index))
        self._timers.cancel(("range_expiry", id_))
        self._close(id_, ANSWERED_BEFORE)
        fx.act(RemoveRange(id_))

    def _send_progress(self, fx: Effects, home: str, tasks: list[tuple[RangeId, int]]) -> None:
        node = self._view.get(home)
        if node is not None and node.labels and RANGES not in node.labels:
            return  # downgraded to a release that would reject the whole message
        by_range: dict[RangeId, list[int]] = {}
        for id_, index in tasks:
            by_range.setdefault(id_, []).append(index)
        for id_, indices in by_range.items():
            local_range = self._ranges[id_]
            for start in range(0, len(indices), TASKS_PER_STATUS_MAX):
                progress = _progress_of(id_, local_range, indices[start : start + TASKS_PER_STATUS_MAX])
                fx.send(home, RangeStatus(progress, local_range.keep))


def _slot_key(id_: RangeId, number: int) -> tuple[str, RangeId, int]:
    return "slot", id_, number


def _progress_of(id_: RangeId, local_range: _LocalRange, indices: list[int]) -> RangeProgress:
    outcomes = [(index, local_range.unacknowledged[index]) for index in indices]
    ended = tuple((index, outcome) for index, outcome in outcomes if isinstance(outcome, Result))

    def indices_with(kind: _Outcome) -> tuple[int, ...]:
        return tuple(index for index, outcome in outcomes if outcome is kind)

    return RangeProgress(
        id=id_,
        slots=local_range.slots,
        ended=ended,
        long_running=indices_with(_Outcome.LASTING),
        untouched=indices_with(_Outcome.UNTOUCHED),
        unknown=indices_with(_Outcome.UNKNOWN),
        cause=local_range.cause,
    )
