"""Sends the queue leader this node's newest report, and the orders it has answered, without waiting for gossip.

They are repeated until the leader acknowledges them, because capacity that it does not know of stays empty while jobs
wait. Gossip is the fallback. Owns the updates not acknowledged yet, not the content of reports.
"""

from __future__ import annotations

from collections.abc import Callable

from scheduler.core.effects import Effects
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.messages import DirectiveProcessed, GangMemberEnded
from scheduler.settings.shared import Component, Shared

_Update = DirectiveProcessed | GangMemberEnded | None
"""The outcome of an order or of a gang's member, which the newest report includes. None: only the report."""


class LeaderUpdates(Component):
    """`send_report` sends the newest report to a node and returns its sequence."""

    def __init__(self, shared: Shared, send_report: Callable[[Effects, str], int]) -> None:
        super().__init__(shared)
        self._send_report = send_report
        self._sent: dict[_Update, int] = {}
        self._leader = shared.view.leader
        self.on_local_member_ended: Callable[[Effects, GangMemberEnded], None] = lambda _fx, _ended: None
        """Our own leader has to know of it before its next pass, in the same event: it sees the capacity already."""
        self._updates = self._retransmitter("leader_updates", self._send_pending, QUICK_RETRY_S)

    def queue_report(self) -> None:
        """The leader is to know the newest report."""
        self._send(None)

    def acknowledge_placement(self, fx: Effects, epoch: int, go: int, count: int) -> None:
        """Tell the leader how many tasks of its order the newest report accounts for."""
        answered = DirectiveProcessed(epoch, go, count)
        if self._view.leader == self._me:
            fx.send(self._me, answered)
        else:
            self._send(answered)

    def gang_member_ended(self, fx: Effects, ended: GangMemberEnded) -> None:
        """The leader is to know that the newest report shows a part of the capacity that an ending gang frees."""
        if self._view.leader == self._me:
            self.on_local_member_ended(fx, ended)
        else:
            self._send(ended)

    def on_report_ack(self, leader: str, sequence: int) -> None:
        """The leader knows the report of that sequence, and what was sent with it or before."""
        for update in [update for update, sent in self._sent.items() if sent <= sequence]:
            del self._sent[update]
            self._updates.acknowledge(leader, update)

    def on_up(self, node: str) -> None:
        """A node is back; if it leads, it is sent again what it did not acknowledge."""
        self._updates.resend_all(node)

    def flush(self, fx: Effects) -> None:
        self._follow_leader()
        self._updates.flush(fx)

    def _send(self, update: _Update) -> None:
        self._follow_leader()
        if self._view.leader != self._me:
            self._updates.send(self._view.leader, update)

    def _follow_leader(self) -> None:
        """Another node leads: it asks for what it needs."""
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
