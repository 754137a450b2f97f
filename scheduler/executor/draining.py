"""Cordon, drain and uncordon this node, and persist that state across restarts.

A cordoned node accepts no new tasks. A draining node also requests that the home nodes of its tasks move them. Services
are evicted at once. Batch tasks may run to completion, or until the deadline if there is one. Each home node decides
what happens to its tasks, and this node repeats the request until it is instructed to stop them.
"""

from collections import Counter
from math import inf

import msgspec

from scheduler.core.clock import WallClock
from scheduler.core.effects import Effects
from scheduler.core.records import META, Rows
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.events import Drain, SetAccepting
from scheduler.model.formatting import abbreviate_list, format_count
from scheduler.model.job import JobKind
from scheduler.model.messages import BATCH_MAX, Evict
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.reasons import with_reason
from scheduler.model.report import NO_REASON, REASON_CHARS_MAX
from scheduler.model.task import Allocation, AllocationId

DRAIN_KEY = "accepting"
POWER_KEY = "closed for power"
"""The `META` row that exists while the host is not awake. A restarted agent needs it until it has read the store."""
HOMES_LISTED_MAX = 3
REPORTED_UNIX_S_MAX = 1 << 40
"""Keeps a deadline within the integers that a report can encode."""


class DrainRecord(msgspec.Struct, frozen=True, array_like=True):
    """The `META` row that stores a drain or cordon. `closed_for` holds the reason, the operator and the time."""

    accepting: bool
    draining: bool
    deadline_unix_s: float | None
    closed_for: tuple[str, str, int] = NO_REASON


class DrainState(NodePart):
    """The drain state of one node. It does not modify `allocations`."""

    def __init__(self, node: NodeShared) -> None:
        super().__init__(node)
        self._deadline_unix_s: float | None = None
        self.is_cordoned = False
        self._is_draining = False
        self._must_announce_end = False
        self._is_closed_for_power = False
        self._evicts_for_power = False
        self._clock = WallClock()
        self._evictions = self._retransmitter("evictions", self._send_pending)
        self._timers.handle(drain=self.on_timer)

    def restore(self, fx: Effects, rows: Rows, unix_s: float) -> None:
        self._clock.sync(fx.now, unix_s)
        if POWER_KEY in rows.get(META, {}):
            self._is_closed_for_power = True
            self._apply()
        raw = rows.get(META, {}).get(DRAIN_KEY)
        if raw is not None:
            row = msgspec.msgpack.decode(raw, type=DrainRecord)
            # Reports omit the field only if it is the very same object as their default.
            self._reporter.cordon_reason = row.closed_for if row.closed_for != NO_REASON else NO_REASON
            self._set(fx, row.accepting, row.draining, row.deadline_unix_s)
            self._must_announce_end = self._capacity.containers > 0

    def on_accepting(self, fx: Effects, event: SetAccepting) -> None:
        """Cordon or uncordon the node. Either one cancels a drain in progress."""
        self._reporter.cordon_reason = NO_REASON if event.accepting else _reason(event)
        self._set(fx, event.accepting, False, None)
        self._write(fx)
        kind = NoticeKind.NODE_UNCORDONED if event.accepting else NoticeKind.NODE_CORDONED
        text = "accepting tasks again" if event.accepting else "cordoned: not accepting new tasks"
        fx.notify(Notice(kind, with_reason(text, event.reason[:REASON_CHARS_MAX]), node=self._me, by=event.by))

    def on_drain(self, fx: Effects, event: Drain) -> None:
        """Stop accepting tasks, and evict services now and batch tasks at the deadline."""
        if event.only_if_accepting and self.is_cordoned:
            return
        self._clock.sync(fx.now, event.unix_s)
        deadline = None if event.deadline_s is None else self._clock.unix_s(fx.now) + event.deadline_s
        if event.reason or not self.is_cordoned:  # Adding a deadline must not erase the reason.
            self._reporter.cordon_reason = _reason(event)
        self._set(fx, accepting=False, draining=True, deadline_unix_s=deadline)
        self._write(fx)
        if event.deadline_s is None:
            when = "may finish"
        else:
            when = f"have {event.deadline_s:g} s to finish"
        text = f"draining: services move to other nodes, batch tasks {when}"
        text = with_reason(text, event.reason[:REASON_CHARS_MAX])
        fx.notify(Notice(NoticeKind.NODE_DRAINING, text, node=self._me, by=event.by))
        self._must_announce_end = True

    def close_for_power(self, fx: Effects, *, is_closed: bool, evicts: bool) -> None:
        """Close or open the node for its power state. An operator's cordon or drain is independent of this."""
        if (is_closed, evicts) == (self._is_closed_for_power, self._evicts_for_power):
            return
        if is_closed:
            fx.put(META, POWER_KEY, fx.row(True))
        else:
            fx.delete(META, POWER_KEY)
        self._is_closed_for_power = is_closed
        self._evicts_for_power = evicts
        self._set(fx, not self.is_cordoned, self._is_draining, self._deadline_unix_s)

    def on_timer(self, fx: Effects) -> None:
        """Evict all remaining tasks because the drain deadline has passed."""
        for id_, local in self._allocations.items():
            if local.live:
                self._evictions.send(local.allocation.home, id_)

    def on_adopted(self, fx: Effects, allocation: Allocation) -> None:
        """Request the eviction of a task if the node's drain deadline has passed.

        The task started in a task range and has just become a regular allocation, so the drain has not covered it yet.
        """
        if self._deadline_unix_s is not None and self._clock.unix_s(fx.now) >= self._deadline_unix_s:
            self._evictions.send(allocation.home, allocation.id)

    def allocation_ended(self, home: str, id_: AllocationId) -> None:
        """Withdraw the eviction request for a task that has exited or that its home node has stopped."""
        self._evictions.acknowledge(home, id_)

    def on_up(self, home: str) -> None:
        self._evictions.resend_all(home)
        self.on_home_unreachable()

    def on_home_unreachable(self) -> None:
        """Refresh the report after a home node's reachability changed, because that affects which tasks can be
        evicted.
        """
        if self._reporter.draining:
            self._reporter.refresh()

    def describe_blockers(self) -> str:
        """Describe the tasks that block the drain because their home nodes are unreachable, or return ""."""
        if not self._reporter.draining:
            return ""
        homes = Counter[str]()
        for id_, local in self._allocations.items():
            if local.live and self._evictions.is_pending(local.allocation.home, id_):
                homes[local.allocation.home] += 1
        unreachable = {home: count for home, count in homes.items() if not self._view.alive(home)}
        if not unreachable:
            return ""
        count = sum(unreachable.values())
        names = sorted(unreachable)
        home_list = abbreviate_list(names, HOMES_LISTED_MAX)
        if count == 1:
            subject = "its home node is"
        elif len(names) == 1:
            subject = "their home node is"
        else:
            subject = "their home nodes are"
        return f"{format_count(count, 'task')} cannot be moved: {subject} unreachable: {home_list}"

    def flush(self, fx: Effects) -> None:
        self._evictions.flush(fx)
        if self._must_announce_end and self._is_draining and not self._capacity.containers:
            self._must_announce_end = False
            text = with_reason("drained: no task is left", self._reporter.cordon_reason[0])
            fx.notify(Notice(NoticeKind.NODE_DRAINED, text, node=self._me))

    def _set(self, fx: Effects, accepting: bool, draining: bool, deadline_unix_s: float | None) -> None:
        self._timers.cancel(("drain", None))
        self._deadline_unix_s = deadline_unix_s
        self._reporter.drain_unix_s = (
            None if deadline_unix_s is None else int(min(deadline_unix_s, REPORTED_UNIX_S_MAX))
        )
        self.is_cordoned = not accepting
        self._is_draining = draining
        self._apply()
        if deadline_unix_s is not None:
            self._timers.set(("drain", None), max(fx.now, self._clock.to_monotonic(deadline_unix_s)))
        for id_, local in self._allocations.items():
            if local.live:
                if self._reporter.draining and local.allocation.spec.kind is JobKind.SERVICE:
                    self._evictions.send(local.allocation.home, id_)
                else:
                    self._evictions.acknowledge(local.allocation.home, id_)

    def _apply(self) -> None:
        accepting = not self.is_cordoned and not self._is_closed_for_power
        self._reporter.set_accepting(accepting, draining=self._is_draining or self._evicts_for_power)

    def _write(self, fx: Effects) -> None:
        row = DrainRecord(not self.is_cordoned, self._is_draining, self._deadline_unix_s, self._reporter.cordon_reason)
        fx.put(META, DRAIN_KEY, fx.row(row))

    def _send_pending(self, fx: Effects, home: str, ids: list[AllocationId]) -> None:
        deadline = self._deadline_unix_s
        within_s = inf if deadline is None else max(0.0, self._clock.to_monotonic(deadline) - fx.now)
        for start in range(0, len(ids), BATCH_MAX):
            fx.send(home, Evict(tuple(ids[start : start + BATCH_MAX]), within_s))


def _reason(event: SetAccepting | Drain) -> tuple[str, str, int]:
    if not event.reason:
        return NO_REASON
    return (event.reason[:REASON_CHARS_MAX], event.by, int(event.unix_s))
