"""The webhook and the mail addresses to which the cluster sends its problems, and the records of their messages."""

import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

from cluster.problems.announcements import Delivery, after_attempt, merged
from node.base.errors import InvalidValue
from node.store.credentials import Credentials
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler.model.spec.notify import Notify

GROUP = "problems"
NAME = "receivers"
DELIVERIES = Kind("problem-deliveries", Delivery, is_backed_up=False)
"""By RECEIVER_ID/SENDER."""
WEBHOOK = "the webhook"


class Receiver(msgspec.Struct, frozen=True):
    """A webhook's URL or a mail address. A webhook may call what the jobs of the operator `owner` may call."""

    id: str
    to: str
    is_webhook: bool
    owner: str

    @property
    def name(self) -> str:
        """A description without the URL, which is often a secret."""
        return WEBHOOK if self.is_webhook else self.to

    @property
    def server(self) -> str:
        return urlsplit(self.to).netloc if self.is_webhook else ""


class Channel(NamedTuple):
    """This node's means of delivery.

    `check` raises InvalidValue for recipients that the node must not notify. `send_test` returns an error or "".
    """

    check: Callable[[Notify], None]
    send_test: Callable[[Receiver], Awaitable[str]]


class Receivers:
    """The receivers, which are stored encrypted, as one credential."""

    def __init__(self, node: str, store: Store, credentials: Credentials, channel: Channel) -> None:
        self._node = node
        self._credentials = credentials
        self._channel = channel
        self._deliveries = Table(store, DELIVERIES)

    def all(self) -> list[Receiver]:
        stored = self._credentials.get(GROUP, NAME)
        return msgspec.json.decode(stored, type=list[Receiver]) if stored else []

    async def change(self, webhook: str | None, mail: Sequence[str] | None, by: str) -> None:
        """Replace the receivers of one or both kinds. Raises InvalidValue, or an error of `Store.commit`."""
        wanted = Notify(url=webhook or "", mail=",".join(mail or ()))
        if wanted.addresses != list(mail or ()):
            raise InvalidValue("mail", wanted.mail[:80], "Give each address separately, without spaces.")
        self._channel.check(wanted)
        former = {receiver.to: receiver for receiver in self.all()}
        receivers = [each for each in former.values() if (webhook if each.is_webhook else mail) is None]
        for to in dict.fromkeys(filter(None, (wanted.url, *wanted.addresses))):
            # An unchanged receiver keeps its ID, so that it does not get all problems again.
            receiver_id = former[to].id if to in former else secrets.token_hex(8)
            receivers.append(Receiver(receiver_id, to, is_webhook=to == wanted.url, owner=by))
        if receivers:
            await self._credentials.put(GROUP, NAME, msgspec.json.encode(receivers))
        else:
            await self._credentials.remove(GROUP, NAME)

    async def test(self, receiver: Receiver) -> str:
        """Send a test message from this node, and return the error or ""."""
        error = await self._channel.send_test(receiver)
        delivery = self.delivery(receiver)
        if error or delivery.failures:  # A success must not delay the next message, unless it ends a failure.
            self.record(receiver, delivery.sent, error)
        return error

    def records(self, receiver: Receiver) -> dict[str, Delivery]:
        """Return a receiver's records by sender."""
        prefix = f"{receiver.id}/"
        return {name.removeprefix(prefix): each for name, each in self._deliveries.items() if name.startswith(prefix)}

    def delivery(self, receiver: Receiver) -> Delivery:
        return merged(self.records(receiver).values())

    def errors(self) -> dict[str, str]:
        return {receiver.name: error for receiver in self.all() if (error := self.delivery(receiver).error)}

    def record(self, receiver: Receiver, sent: dict[str, str], error: str) -> None:
        """Record this node's attempt. This needs no quorum, because its loss is one of the problems to send."""
        delivery = after_attempt(self.delivery(receiver), sent, error, time.time())
        superseded = () if error else self.records(receiver).keys() - {self._node}
        self._deliveries.offer_soon(f"{receiver.id}/{self._node}", delivery, announce=True)
        for host in sorted(superseded):
            self._deliveries.offer_soon(f"{receiver.id}/{host}", None, announce=True)

    def delete_unused_records(self) -> None:
        ids = {receiver.id for receiver in self.all()}
        for name, _ in self._deliveries.items():
            if name.partition("/")[0] not in ids:
                self._deliveries.offer_soon(name, None)
