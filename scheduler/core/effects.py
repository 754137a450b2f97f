"""Collect the effects of one event: ledger changes, actions, and outgoing items batched by receiver.

Each call of `Scheduler.handle` creates one `Effects` and returns its `outcome`. Components that coalesce repeated
changes to the same object emit the final value just before `outcome` is called.
"""

from scheduler.core.counts import Count
from scheduler.model.actions import Action, Change, Delete, JobChanged, Outcome, Put, Send
from scheduler.model.codec import encode
from scheduler.model.encoding import UNCONVERTED, Encoder
from scheduler.model.messages import Item
from scheduler.model.notice import Notice


class Effects:
    """Collects the effects of one event, in order.

    `now` is the node's monotonic clock in seconds.
    """

    def __init__(self, now: float, encoder: Encoder = UNCONVERTED) -> None:
        self.now = now
        self.encoder = encoder
        self.answer: object = None
        self.report_only = False
        """Whether the event only delivered another node's report."""
        self._changes: dict[tuple[str, str], Change] = {}
        self._actions: list[Action] = []
        self._outbox: dict[str, list[Item]] = {}
        self._jobs: dict[int, None] = {}
        self._notices: list[Notice] = []
        self.counts: dict[Count, int] = {}

    def count(self, event: Count, times: int = 1) -> None:
        self.counts[event] = self.counts.get(event, 0) + times

    def notify(self, notice: Notice) -> None:
        """Publish a user-visible event."""
        self._notices.append(notice)

    def row(self, record: object) -> bytes:
        """Encode a record for `put`."""
        return self.encoder.encode(record)

    def put(self, table: str, key: str, value: bytes) -> None:
        """Store a row. If a row is changed several times, the last change wins."""
        self._changes[(table, key)] = Put(table, key, value)

    def delete(self, table: str, key: str) -> None:
        self._changes[(table, key)] = Delete(table, key)

    def act(self, action: Action) -> None:
        self._actions.append(action)

    def send(self, to: str, item: Item) -> None:
        """Queue an item for a node, which can be the local node. All items for one node are sent together, in order."""
        self._outbox.setdefault(to, []).append(item)

    def has_items_for(self, node: str) -> bool:
        """Return whether any item is queued for a node."""
        return node in self._outbox

    def job_changed(self, job: int) -> None:
        """Wake the callers that are waiting for a job. Repeated calls have no additional effect."""
        self._jobs[job] = None

    def jobs_changed(self) -> list[int]:
        return list(self._jobs)

    def outcome(self) -> Outcome:
        actions = [*self._actions, *(JobChanged(job) for job in self._jobs)]
        for to, items in self._outbox.items():
            actions.extend(Send(to, message) for message in encode(items, encoder=self.encoder))
        return Outcome(list(self._changes.values()), actions, self.answer, self._notices)
