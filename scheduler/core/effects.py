"""Collects what one event brings about: ledger changes, actions, and items for other nodes, batched by receiver.

One `Effects` lives for one `handle`; its `outcome` is what the caller makes durable and then carries out. Machines
that want to say the last word once (a repeated change of the same thing) do so just before `outcome`.
"""

from __future__ import annotations

from scheduler.core.counts import Count
from scheduler.model.actions import Action, Change, Delete, JobChanged, Outcome, Put, Send
from scheduler.model.codec import encode
from scheduler.model.messages import Item
from scheduler.model.notice import Notice


class Effects:
    """Collects the effects of one event, in order. `now` is the node's monotonic clock in seconds."""

    def __init__(self, now: float) -> None:
        self.now = now
        self.answer: object = None
        self.report_only = False
        """Whether the event was only another node's report."""
        self._changes: dict[tuple[str, str], Change] = {}
        self._actions: list[Action] = []
        self._outbox: dict[str, list[Item]] = {}
        self._jobs: dict[int, None] = {}
        self._notices: list[Notice] = []
        self.counts: dict[Count, int] = {}

    def count(self, event: Count, times: int = 1) -> None:
        self.counts[event] = self.counts.get(event, 0) + times

    def notify(self, notice: Notice) -> None:
        """Send an event to everybody who follows them."""
        self._notices.append(notice)

    def put(self, table: str, key: str, value: bytes) -> None:
        """Store a row. The last change of a row counts."""
        self._changes[(table, key)] = Put(table, key, value)

    def delete(self, table: str, key: str) -> None:
        self._changes[(table, key)] = Delete(table, key)

    def act(self, action: Action) -> None:
        self._actions.append(action)

    def send(self, to: str, item: Item) -> None:
        """Tell another node (or ourselves) something; all items to one node travel together, in order."""
        self._outbox.setdefault(to, []).append(item)

    def has_items_for(self, node: str) -> bool:
        """Whether a node is told anything."""
        return node in self._outbox

    def job_changed(self, job: int) -> None:
        """Wake the callers that wait for this job, once."""
        self._jobs[job] = None

    def jobs_changed(self) -> list[int]:
        return list(self._jobs)

    def outcome(self) -> Outcome:
        actions = [*self._actions, *(JobChanged(job) for job in self._jobs)]
        for to, items in self._outbox.items():
            actions.extend(Send(to, message) for message in encode(items))
        return Outcome(list(self._changes.values()), actions, self.answer, self._notices)
