"""Orders nodes to keep capacity free for the best-ranked waiting jobs.

A hold is soft: it ends with its job's start or its owner's death, when a newer one takes its place, and in any case
after its time to live, so that a late message leaves no orphan for long. (epoch, sequence) orders the messages of all
leaders. Nodes only ever use holds to refuse; nothing is promised by them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.messages import SLACK_S, HoldAck, HoldCapacity
from scheduler.model.resources import NOTHING, Resources
from scheduler.queue.backfill import NodeReservation
from scheduler.settings.shared import Component, Shared

RENEWALS = 3
"""Renewals within one time to live."""


class _SentHold(NamedTuple):
    home: str
    attempt: int
    reservation: NodeReservation


@dataclass(slots=True)
class _HoldMessage:
    """The last message for a node about a job, until it is acknowledged."""

    sent: _SentHold
    amount: Resources
    sequence: int


class HoldSender(Component):
    """Sends the queue leader's holds to the nodes, and repeats them until each node acknowledges.

    `numbers` are the orders' too: an order with a higher number than a hold was given with that hold in mind.
    """

    def __init__(self, shared: Shared, numbers: Iterator[int]) -> None:
        super().__init__(shared)
        self._sent: dict[tuple[str, int], _SentHold] = {}
        self._messages: dict[tuple[str, int], _HoldMessage] = {}
        self._numbers = numbers
        self._unacknowledged = self._retransmitter("hold_messages", self._send_pending, QUICK_RETRY_S)
        self.epoch = 0

    def clear(self) -> None:
        """This node stops leading, or begins anew: the nodes' holds expire."""
        for node in {node for node, _ in self._messages}:
            self._unacknowledged.forget(node)
        self._sent.clear()
        self._messages.clear()
        self._timers.cancel(("hold_renewal", None))

    def started(self, job: int, node: str) -> None:
        """The job was ordered there: the node drops its hold by itself."""
        if self._sent.pop((node, job), None) is not None:
            self._messages.pop((node, job), None)
            self._unacknowledged.acknowledge(node, job)

    def update(
        self, fx: Effects, holds: dict[str, list[NodeReservation]], home_of: Callable[[int], tuple[str, int]]
    ) -> None:
        """Send what is new, larger, later or over. A shadow time that came nearer can wait for the renewal."""
        planned = _by_node_and_job(holds)
        for node, job in [key for key in self._sent if key not in planned]:
            self._send(node, self._sent.pop((node, job)), NOTHING)
        for (node, job), reservation in planned.items():
            sent = self._sent.get((node, job))
            if sent is not None and _is_up_to_date(sent.reservation, reservation):
                continue
            home, attempt = home_of(job)
            sent = self._sent[(node, job)] = _SentHold(home, attempt, reservation)
            self._send(node, sent, reservation.amount)
        if self._sent:
            self._timers.set_if_unset(("hold_renewal", None), fx.now + self._config.hold_ttl_s / RENEWALS)

    def renew(self, fx: Effects, holds: dict[str, list[NodeReservation]]) -> None:
        """Send all of it again, as it is planned now."""
        current = _by_node_and_job(holds)
        for (node, job), sent in self._sent.items():
            reservation = current.get((node, job), sent.reservation)
            self._sent[(node, job)] = sent._replace(reservation=reservation)
            self._send(node, self._sent[(node, job)], reservation.amount)
        if self._sent:
            self._timers.set(("hold_renewal", None), fx.now + self._config.hold_ttl_s / RENEWALS)

    def on_hold_ack(self, node: str, ack: HoldAck) -> None:
        """A node knows a message; if it was the last about that job, nothing is left to send."""
        message = self._messages.get((node, ack.job))
        if message is not None and ack.epoch == self.epoch and ack.sequence == message.sequence:
            self._unacknowledged.acknowledge(node, ack.job)
            del self._messages[(node, ack.job)]

    def flush(self, fx: Effects) -> None:
        """At the end of an event, before orders are sent: send what is due."""
        self._unacknowledged.flush(fx)

    def _send(self, node: str, sent: _SentHold, amount: Resources) -> None:
        self._messages[(node, sent.reservation.job)] = _HoldMessage(sent, amount, next(self._numbers))
        self._unacknowledged.send(node, sent.reservation.job)

    def _send_pending(self, fx: Effects, node: str, jobs: list[int]) -> None:
        for job in jobs:
            message = self._messages.get((node, job))
            if message is None:
                self._unacknowledged.acknowledge(node, job)
                continue
            home, attempt, reservation = message.sent
            in_s = max(0.0, reservation.shadow_s - fx.now)
            rank = tuple(reservation.rank)
            fx.send(node, HoldCapacity(self.epoch, message.sequence, home, job, attempt, rank, in_s, message.amount))


def _by_node_and_job(holds: dict[str, list[NodeReservation]]) -> dict[tuple[str, int], NodeReservation]:
    return {(node, each.job): each for node, reservations in holds.items() for each in reservations}


def _is_up_to_date(sent: NodeReservation, reservation: NodeReservation) -> bool:
    return (
        sent.amount == reservation.amount
        and sent.rank == reservation.rank
        and sent.shadow_s >= reservation.shadow_s - SLACK_S
    )
