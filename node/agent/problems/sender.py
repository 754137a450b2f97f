"""Send the cluster's problems to their receivers. `cluster/problems/announcements.py` makes the decisions."""

import secrets
import time
import zlib
from dataclasses import dataclass

import trio

from cluster.problems.announcements import SENDERS, ProblemHistory, next_message, sender
from node.agent.notify.errors import DeliveryError
from node.agent.notify.notifier import Notification, Notifier
from node.agent.problems import texts
from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import InvalidValue
from node.driver.host_views import Hosts
from node.problems.problem_list import ProblemList
from node.problems.receivers import Receiver, Receivers
from scheduler.model.errors import InvalidSpec
from scheduler.model.spec import notify
from scheduler.model.spec.notify import Notify

PERIOD_S = 10.0
ERROR_CHARS_MAX = 500

log = logs.get("notify")


@dataclass(frozen=True)
class Courier:
    """Delivers single messages under this node's rules for notifications."""

    cluster: str
    node: str
    notifier: Notifier

    def check(self, recipients: Notify) -> None:
        """Raise InvalidValue for an invalid or forbidden recipient. The error does not contain the URL."""
        try:
            notify.check(recipients)
            self.notifier.check_recipients(recipients, of_host=True)
        except (InvalidValue, InvalidSpec) as error:
            if error.field == "notify.mail":
                raise InvalidValue("mail", recipients.mail[:80], error.expected) from None
            raise InvalidValue("webhook", "(not shown)", error.expected) from None
        except ValueError:  # urlsplit refuses some URLs that the pattern allows.
            raise InvalidValue("webhook", "(not shown)", "Use an http:// or https:// URL.") from None

    async def send_test(self, receiver: Receiver) -> str:
        return await self.send(receiver, texts.as_test(self.cluster, self.node), f"test-{secrets.token_hex(8)}")

    async def send(self, receiver: Receiver, letter: texts.Letter, key: str) -> str:
        """Make one attempt, and return its error or ""."""
        if receiver.is_webhook:
            recipients, subject, content = Notify(url=receiver.to), "", letter.payload.decode()
        else:
            recipients, subject, content = Notify(mail=receiver.to), letter.subject, "\n".join(letter.lines)
        try:
            self.check(recipients)  # This node's rules can differ from those of the node that stored the receiver.
            await self.notifier.send(Notification(key, receiver.to, subject, content, time.time(), receiver.owner))
        except (DeliveryError, InvalidValue) as error:
            log.warning("cannot send the cluster's problems", to=receiver.name, why=str(error))
            return f"on {self.node}, {error}"[:ERROR_CHARS_MAX]
        except Exception as error:  # noqa: BLE001 - it must not stop the other receivers, and its text may have the URL
            log.error("cannot send the cluster's problems", to=receiver.name, why=type(error).__name__)
            return f"on {self.node}, the attempt failed with {type(error).__name__}"
        return ""


class ProblemSender:
    """Follows the problems on the first few running hosts, of which one sends each message."""

    def __init__(self, courier: Courier, problems: ProblemList, receivers: Receivers, hosts: Hosts) -> None:
        self._courier = courier
        self._problems = problems
        self._receivers = receivers
        self._hosts = hosts
        self._in_flight: set[str] = set()

    async def run(self) -> None:
        history = None
        async with trio.open_nursery() as nursery:
            while True:
                await aligned_sleep(PERIOD_S)
                self._receivers.delete_unused_records()
                receivers = self._receivers.all()
                candidates = self._candidates() if receivers else []
                if self._courier.node not in candidates:
                    history = None
                    continue
                history = history or ProblemHistory(trio.current_time())
                history.observe(self._problems.current(), trio.current_time())
                for receiver in receivers:
                    is_turn = sender(candidates, self._receivers.records(receiver)) == self._courier.node
                    if is_turn and receiver.id not in self._in_flight:
                        nursery.start_soon(self._send_if_due, receiver, history)

    def _candidates(self) -> list[str]:
        """Return the senders. The queue leader is not suitable, because a cluster without a quorum has none."""
        return sorted(name for name, status in self._hosts.statuses().items() if status.is_running)[:SENDERS]

    async def _send_if_due(self, receiver: Receiver, history: ProblemHistory) -> None:
        delivery = self._receivers.delivery(receiver)
        message = next_message(history, receiver.name, delivery, time.time())
        if message is None:
            return
        letter = texts.about_changes(message, self._courier.cluster, self._courier.node, delivery.error)
        # All senders derive the same key for the same changes, so that a receiver can discard a duplicate.
        key = f"{receiver.id}-{delivery.messages}-{zlib.crc32(' '.join(sorted(message.sent)).encode()):x}"
        self._in_flight.add(receiver.id)
        try:
            error = await self._courier.send(receiver, letter, key)
        finally:
            self._in_flight.discard(receiver.id)
        self._receivers.record(receiver, message.sent, error)
