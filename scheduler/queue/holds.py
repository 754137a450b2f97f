"""Send capacity holds to nodes, so that they keep resources free for the best-ranked waiting jobs.

A hold is soft state. It ends when its job starts, when the job's home fails, or when a newer hold replaces it. It also
expires after a time to live, so that a delayed message cannot leave a stale hold for long. (epoch, sequence) orders the
messages of all leaders. Nodes use holds only to refuse other tasks, and a hold guarantees nothing.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from scheduler.core.effects import Effects
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.messages import SLACK_S, HoldAck, HoldCapacity
from scheduler.model.resources import NOTHING, Resources
from scheduler.queue.reservation import NodeReservation
from scheduler.settings.shared import Component, Shared

RENEWALS = 3
"""The number of renewals per time to live."""


class _SentHold(NamedTuple):
    home: str
    attempt: int
    reservation: NodeReservation


@dataclass(slots=True)
class _HoldMessage:
    """The latest hold message for a node and job. It is stored until the node acknowledges it."""

    sent: _SentHold
    amount: Resources
    sequence: int


class HoldSender(Component):
    """Sends the leader's holds to the nodes, and retransmits them until they are acknowledged.

    Holds and placement directives share the counter `numbers`. A directive with a higher number than a hold was
    therefore planned with that hold taken into account.
    """

    def __init__(self, shared: Shared, numbers: Iterator[int]) -> None:
        super().__init__(shared)
        self._sent: dict[str, dict[int, _SentHold]] = {}
        """The holds by node and job."""
        self._messages: dict[tuple[str, int], _HoldMessage] = {}
        self._numbers = numbers
        self._unacknowledged = self._retransmitter("hold_messages", self._send_pending, QUICK_RETRY_S)
        self.epoch = 0

    def clear(self) -> None:
        """Discard all holds when this node steps down or starts a new epoch. The holds on the nodes then expire."""
        for node in {node for node, _ in self._messages}:
            self._unacknowledged.forget(node)
        self._sent.clear()
        self._messages.clear()
        self._timers.cancel(("hold_renewal", None))

    def started(self, job: int, node: str) -> None:
        """Stop renewing a job's capacity hold on the node where it was just placed. The node drops the hold itself."""
        if self._sent.get(node, {}).pop(job, None) is not None:
            self._messages.pop((node, job), None)
            self._unacknowledged.acknowledge(node, job)

    def update(
        self, fx: Effects, holds: dict[str, list[NodeReservation]], home_of: Callable[[int], tuple[str, int]]
    ) -> None:
        """Send nodes the capacity holds that were added, changed, postponed or removed.

        `holds` has all holds of the nodes on which any has changed. If a job is only expected to start earlier, the
        change waits for the next renewal.
        """
        for node, reservations in holds.items():
            planned = {} if self._view.may_be_off(node) else _by_job(reservations)
            sent = self._sent.pop(node, {})
            for job in [job for job in sent if job not in planned]:
                self._send(node, sent.pop(job), NOTHING)
            for job, reservation in planned.items():
                if job not in sent or not _is_up_to_date(sent[job].reservation, reservation):
                    sent[job] = _SentHold(*home_of(job), reservation)
                    self._send(node, sent[job], reservation.amount)
            if sent:
                self._sent[node] = sent
        if self._sent:
            self._timers.set_if_unset(("hold_renewal", None), fx.now + self._config.hold_ttl_s / RENEWALS)

    def renew(self, fx: Effects, holds: dict[str, list[NodeReservation]]) -> None:
        """Resend the capacity holds for waiting jobs to their nodes, so that the holds do not expire."""
        for node, sent in self._sent.items():
            current = _by_job(holds.get(node, []))
            for job, hold in sent.items():
                reservation = current.get(job, hold.reservation)
                sent[job] = hold._replace(reservation=reservation)
                self._send(node, sent[job], reservation.amount)
        if self._sent:
            self._timers.set(("hold_renewal", None), fx.now + self._config.hold_ttl_s / RENEWALS)

    def on_hold_ack(self, node: str, ack: HoldAck) -> None:
        """Stop retransmitting a job's capacity hold if the node acknowledged the latest message for that job."""
        message = self._messages.get((node, ack.job))
        if message is not None and ack.epoch == self.epoch and ack.sequence == message.sequence:
            self._unacknowledged.acknowledge(node, ack.job)
            del self._messages[(node, ack.job)]

    def flush(self, fx: Effects) -> None:
        """Send the pending messages. Call this at the end of an event, before the directives are sent."""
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
            rank = reservation.rank.wire_form
            fx.send(
                node,
                HoldCapacity(
                    epoch=self.epoch,
                    sequence=message.sequence,
                    owner=home,
                    job=job,
                    attempt=attempt,
                    rank=rank,
                    shadow_in_s=in_s,
                    amount=message.amount,
                ),
            )


def _by_job(holds: list[NodeReservation]) -> dict[int, NodeReservation]:
    """Return the best-ranked hold of each job. A job can hold a node through several of its partitions.

    The holds of deferred jobs are omitted. On a node, they would keep preempted tasks frozen for a whole reservation.
    """
    return {hold.job: hold for hold in reversed(holds) if not hold.is_deferred}


def _is_up_to_date(sent: NodeReservation, reservation: NodeReservation) -> bool:
    return (
        sent.amount == reservation.amount
        and sent.rank == reservation.rank
        and sent.shadow_s >= reservation.shadow_s - SLACK_S
    )
