"""Send this node's latest report and placement outcomes directly to the queue leader.

Updates are retransmitted until the leader acknowledges them, because capacity that the leader has not seen stays idle
while jobs wait. Gossip is the fallback. This module tracks unacknowledged updates and does not build reports.
"""

from collections.abc import Callable

from scheduler.core.effects import Effects
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.messages import DirectiveProcessed, GangMemberEnded, QuotaTaskEnded
from scheduler.model.task import Allocation
from scheduler.settings.quotas import quota_demands
from scheduler.settings.shared import Component, Shared

OnTaskEnded = Callable[[Effects, str, GangMemberEnded | QuotaTaskEnded], None]
_Update = DirectiveProcessed | GangMemberEnded | QuotaTaskEnded | None
"""A placement outcome or exit that the latest report reflects. None stands for the report alone."""


class LeaderUpdates(Component):
    """The unacknowledged updates for the queue leader.

    `send_report` sends the latest report to a node and returns its sequence number.
    """

    def __init__(
        self,
        shared: Shared,
        send_report: Callable[[Effects, str], int],
        on_local_task_ended: OnTaskEnded,
    ) -> None:
        super().__init__(shared)
        self._send_report = send_report
        self._sent: dict[_Update, int] = {}
        self._leader = shared.view.leader
        self._on_local_task_ended = on_local_task_ended
        """Notifies a queue leader on this node within the same event, because its next pass already sees the
        capacity.
        """
        self._updates = self._retransmitter("leader_updates", self._send_pending, QUICK_RETRY_S, follows_load=True)

    def queue_report(self) -> None:
        """Queue this node's latest resource report for the queue leader."""
        self._send(None)

    def acknowledge_placement(self, fx: Effects, epoch: int, directive_id: int, count: int) -> None:
        """Notify the queue leader that this node has admitted or refused `count` tasks of a placement directive.

        `epoch` and `directive_id` identify the directive. The latest resource report includes the admitted tasks.
        """
        update = DirectiveProcessed(epoch, directive_id, count)
        if self._view.leader == self._me:
            fx.send(self._me, update)
        else:
            self._send(update)

    def task_ended(self, fx: Effects, allocation: Allocation) -> None:
        """Notify the queue leader of an exit if it must wait for the rest of a gang, or for the task's quotas."""
        id_ = allocation.id
        spec = allocation.spec
        if spec.gang is not None and spec.gang.size > 1:
            self._send_exit(fx, GangMemberEnded(id_.job, id_.index, spec.gang.size))
        draws = quota_demands(self._settings, allocation.owner, spec)
        if draws:
            self._send_exit(fx, QuotaTaskEnded(id_, allocation.home, spec.request, draws))

    def _send_exit(self, fx: Effects, ended: GangMemberEnded | QuotaTaskEnded) -> None:
        if self._view.leader == self._me:
            self._on_local_task_ended(fx, self._me, ended)
        else:
            self._send(ended)

    def on_report_ack(self, leader: str, sequence: int) -> None:
        """Stop retransmitting the updates that were sent with report `sequence` or earlier."""
        for update in [update for update, sent in self._sent.items() if sent <= sequence]:
            del self._sent[update]
            self._updates.acknowledge(leader, update)

    def on_up(self, node: str) -> None:
        """Resend the unacknowledged updates if the node that is reachable again is the leader."""
        self._updates.resend_all(node)

    def flush(self, fx: Effects) -> None:
        self._follow_leader()
        self._updates.flush(fx)

    def _send(self, update: _Update) -> None:
        self._follow_leader()
        if self._view.leader != self._me:
            self._updates.send(self._view.leader, update)

    def _follow_leader(self) -> None:
        """Discard the pending updates if the leader has changed. A new leader requests the state that it needs."""
        if self._leader != self._view.leader:
            self._updates.forget(self._leader)
            self._sent.clear()
            self._leader = self._view.leader

    def _send_pending(self, fx: Effects, leader: str, updates: list[_Update]) -> None:
        sequence = self._send_report(fx, leader)
        for update in updates:
            self._sent[update] = sequence
            if update is not None:
                fx.send(leader, update)
