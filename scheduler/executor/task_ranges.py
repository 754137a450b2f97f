"""The ranges that this node works off: admits each once, keeps its slots, and tells its home what became of its tasks.

Nothing of a range is in the ledger: what its workers write down outlives the agent, and the next one hears all of it
again. So its home may be told of a task twice. May not know how tasks are started.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from msgspec.structs import replace

from scheduler.core.counts import Count
from scheduler.core.effects import Effects
from scheduler.executor.admission import Admission, Refusal
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.actions import RemoveRange, ShortenRange, StartRange
from scheduler.model.config import ENDED_KEEP_S, expected_run_s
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
from scheduler.model.task import Allocation, Result
from scheduler.model.task_range import RANGE_S, RANGES, RangeId, RangeProgress, TaskRange
from scheduler.overcommit.node import claim_of

CLOSED_KEEP = 10_000
"""How many refused or finished ranges a node remembers, so that late doubles start nothing."""
TOLD_AT_ONCE_MAX = 200
"""Tasks in one item: with their last lines they have to fit into a message."""


class _Fate(Enum):
    LASTING = auto()
    UNTOUCHED = auto()
    UNKNOWN = auto()


@dataclass(slots=True)
class _Held:
    """`order`: None for one of a former agent, which is over. `keep`: how many of its first tasks may begin. `untold`:
    what its home has not taken yet, by index."""

    home: str
    order: TaskRange | None = None
    slots: int = 0
    keep: int = 0
    cause: str = ""
    untold: dict[int, Result | _Fate] = field(default_factory=dict)


class NodeRanges(NodePart):
    """`adopt` takes a task that lasts as an allocation."""

    def __init__(self, node: NodeShared, admission: Admission, adopt: Callable[[Effects, Allocation], None]) -> None:
        super().__init__(node)
        self._admission = admission
        self._adopt = adopt
        self._held: dict[RangeId, _Held] = {}
        self._closed: OrderedDict[RangeId, str] = OrderedDict()
        self.started_s = 0.0
        """When this agent did."""
        self._progress = self._retransmitter("range_progress", self._send_progress)
        self._timers.handle(range_expiry=self._forget)

    def on_bind(self, fx: Effects, home: str, bind: BindRange) -> None:
        """Admit a range with as many of its slots as fit, or refuse it."""
        if bind.id not in self._held and bind.id not in self._closed:
            self._admit(fx, home, bind)
        self._reporter.send_to(fx, home)
        self._reporter.push()
        self._answer(fx, home, bind.id)
        if bind.order.epoch:
            self._reporter.leader_updates.order_answered(fx, bind.order.epoch, bind.order.go, bind.slots)

    def on_check(self, fx: Effects, home: str, check: CheckRange) -> None:
        """Begin no more tasks than its home wants; a range that is not here will never start either."""
        held = self._held.get(check.id)
        if held is not None and held.home == home:
            self._shorten(fx, check.id, held, check.keep)
        elif held is None and check.id not in self._closed:
            same_life = check.boot_epoch == self._boot_epoch
            self._close(check.id, "the range was withdrawn" if same_life else NODE_RESTARTED)
        self._answer(fx, home, check.id)

    def on_ack(self, fx: Effects, home: str, ack: RangeAck) -> None:
        held = self._held.get(ack.id)
        if held is None or held.home != home:
            return
        for index in ack.indices:
            held.untold.pop(index, None)
            self._progress.acknowledge(home, (ack.id, index))
        if not held.slots and not held.untold:
            self._forget(fx, ack.id)

    def on_progress(self, fx: Effects, event: RangeProgressed) -> None:
        """Give back the slots that it needs no more, and pass on to its home what became of its tasks."""
        progress = event.progress
        held = self._held.setdefault(progress.id, _Held(event.home))
        held.cause = progress.cause
        while held.slots > progress.slots:
            held.slots -= 1
            self._capacity.release(("slot", progress.id, held.slots))
            self._reporter.push()
        if held.order is not None:  # those of a former agent's are found as containers are
            for index in progress.lasting:
                self._adopt(fx, held.order.allocation(index))
            fx.count(Count.ADMISSION, len(progress.ended) + len(progress.lasting))
            fx.count(Count.ATTEMPT_ENDED, len(progress.ended))
            fx.count(Count.ATTEMPT_FAILED, sum(result.failed for _, result in progress.ended))
        held.untold.update(progress.ended)
        held.untold.update(dict.fromkeys(progress.lasting, _Fate.LASTING))
        held.untold.update(dict.fromkeys(progress.untouched, _Fate.UNTOUCHED))
        held.untold.update(dict.fromkeys(progress.unknown, _Fate.UNKNOWN))
        for index in progress.indices():
            self._progress.send(held.home, (progress.id, index))
        if not held.slots:
            self._reporter.send_to(fx, held.home)
            self._timers.set(("range_expiry", progress.id), fx.now + (ENDED_KEEP_S if held.untold else 0.0))

    def on_up(self, home: str) -> None:
        self._progress.resend_all(home)

    def flush(self, fx: Effects) -> None:
        if not self._reporter.accepting or self._capacity.overcommit.halted:
            for id_, held in self._held.items():
                self._shorten(fx, id_, held, 0)
        self._progress.flush(fx)

    # --- inside

    def _admit(self, fx: Effects, home: str, bind: BindRange) -> None:
        order, slots = bind.order, 0
        work = TaskRange(bind.id, home, order.owner, order.spec, bind.places, 0, order.timeline)
        claim, end_s = claim_of(order.owner, order.spec), fx.now + RANGE_S + expected_run_s(order.spec, self._config)
        refusal = self._overlap(work)
        while refusal is None and slots < bind.slots:
            if (refusal := self._admission.refusal(fx, home, order)) is None:
                self._capacity.reserve(("slot", bind.id, slots), claim, end_s)
                slots += 1
        if refusal is not None and not slots:
            fx.count(Count.REFUSAL)
            self._close(bind.id, refusal[0])
            return
        self._holds.started(order.job, 1)
        work = replace(work, slots=slots)
        self._held[bind.id] = _Held(home, work, slots, size(bind.places))
        fx.act(StartRange(work))

    def _overlap(self, work: TaskRange) -> Refusal | None:
        """Refuse tasks that are here already: their home went back to an older ledger."""
        here = {id_.index for id_ in self._allocations if id_.job == work.id.job}
        return (ANSWERED_BEFORE, 0, 0) if here and not here.isdisjoint(work.indices()) else None

    def _shorten(self, fx: Effects, id_: RangeId, held: _Held, keep: int) -> None:
        if keep < held.keep:
            held.keep = keep
            if held.slots:
                fx.act(ShortenRange(id_, keep))

    def _answer(self, fx: Effects, home: str, id_: RangeId) -> None:
        if (held := self._held.get(id_)) is None:
            fx.send(home, RangeRefused(id_, self._closed[id_], fx.now - self.started_s))
        elif held.home == home:
            fx.send(home, RangeStatus(RangeProgress(id_, held.slots), held.keep))

    def _close(self, id_: RangeId, cause: str) -> None:
        self._closed[id_] = cause
        if len(self._closed) > CLOSED_KEEP:
            self._closed.popitem(last=False)

    def _forget(self, fx: Effects, id_: RangeId) -> None:
        """Its home has all of it, or is gone for good."""
        held = self._held.pop(id_)
        for index in held.untold:
            self._progress.acknowledge(held.home, (id_, index))
        self._timers.cancel(("range_expiry", id_))
        self._close(id_, ANSWERED_BEFORE)
        fx.act(RemoveRange(id_))

    def _send_progress(self, fx: Effects, home: str, tasks: list[tuple[RangeId, int]]) -> None:
        node = self._view.get(home)
        if node is not None and node.labels and RANGES not in node.labels:
            return  # it went back to an earlier release, which would refuse the whole message
        by_range: dict[RangeId, list[int]] = {}
        for id_, index in tasks:
            by_range.setdefault(id_, []).append(index)
        for id_, indices in by_range.items():
            held = self._held[id_]
            for start in range(0, len(indices), TOLD_AT_ONCE_MAX):
                fx.send(
                    home, RangeStatus(_progress_of(id_, held, indices[start : start + TOLD_AT_ONCE_MAX]), held.keep)
                )


def _progress_of(id_: RangeId, held: _Held, indices: list[int]) -> RangeProgress:
    told = [(index, held.untold[index]) for index in indices]
    ended = tuple((index, fate) for index, fate in told if isinstance(fate, Result))
    lasting, untouched, unknown = (tuple(index for index, fate in told if fate is each) for each in _Fate)
    return RangeProgress(id_, held.slots, ended, lasting, untouched, unknown, held.cause)
