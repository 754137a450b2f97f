"""Sends the scheduler's messages to other nodes.

Each node is sent one batch at a time. Messages that come meanwhile wait and are sent together, bounded by count and
bytes. A message that can't be delivered is dropped, because the scheduler repeats what still matters. A batch is only
answered when this node keeps up with its messages, so that a slow disk slows down the senders.

Messages to this node itself (most of them in a small cluster) are delivered together, once the scheduler has sent all
it has to send now, because each event makes it look at everything that may follow.

Replies to the sender of a batch travel back with the answer, once they are durable. Otherwise half of all calls would
only carry replies.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import msgspec
import trio

from node.base import logs
from node.base.errors import Busy, InvalidValue, PeerError
from node.peers.rpc import Peers

METHOD = "deliver"
DELIVER_TIMEOUT_S = 5.0
WAITING_MAX = 10_000
WAITING_BYTES_MAX = 32 << 20
BATCH_BYTES_MAX = 4 << 20
LOCAL_BATCH_MAX = 32
REPLY_WAIT_S = 0.1
"""How long an answer waits for replies that are not durable yet. Later ones are sent by themselves."""

log = logs.get("outbox")
_decode = msgspec.msgpack.Decoder(list[bytes]).decode


class _Queue(msgspec.Struct):
    """The messages that wait for one node. When there are too many, the oldest are dropped.

    `draining`: it is being sent; `answering`: how many calls of that node are being answered, and can take it along.
    """

    messages: deque[bytes] = msgspec.field(default_factory=deque)
    size_bytes: int = 0
    draining: bool = False
    responding: int = 0

    def put(self, message: bytes) -> None:
        self.messages.append(message)
        self.size_bytes += len(message)
        while len(self.messages) > 1 and (len(self.messages) > WAITING_MAX or self.size_bytes > WAITING_BYTES_MAX):
            self.take()

    def take(self) -> bytes:
        message = self.messages.popleft()
        self.size_bytes -= len(message)
        return message

    def next_batch(self) -> Sequence[bytes]:
        batch: list[bytes] = []
        size_bytes = 0
        while self.messages and (not batch or size_bytes + len(self.messages[0]) <= BATCH_BYTES_MAX):
            batch.append(self.take())
            size_bytes += len(batch[-1])
        return batch


class MessageHandler(Protocol):
    """Takes what a node said at once, in order; returns what is set once there is its reply, None where none comes."""

    def __call__(self, sender: str, *messages: bytes) -> trio.Event | None: ...


class Outbox:
    """What this node's machine says to others, and the entrance for what others' machines say to it.

    `received` passes messages on to this node's machine; `wait_for_backlog` returns when more of them may come.
    """

    def __init__(
        self,
        peers: Peers,
        received: MessageHandler,
        wait_for_backlog: Callable[[], Awaitable[None]],
        nursery: trio.Nursery,
    ) -> None:
        self._peers = peers
        self._received = received
        self._wait_for_backlog = wait_for_backlog
        self._nursery = nursery
        self._queues: dict[str, _Queue] = {}
        self._local: list[bytes] = []
        peers.register(METHOD, self._deliver)

    def send(self, to: str, message: bytes) -> None:
        """Send soon; of what is too much for one node the oldest is dropped."""
        if to == self._peers.name:
            if not self._local:
                self._nursery.start_soon(self._deliver_local)
            self._local.append(message)
            return
        queue = self._queues.setdefault(to, _Queue())
        queue.put(message)
        self._start_sending(to, queue)

    async def _deliver_local(self) -> None:
        while self._local:
            batch, self._local = self._local[:LOCAL_BATCH_MAX], self._local[LOCAL_BATCH_MAX:]
            self._received(self._peers.name, *batch)
            if self._local:
                await trio.lowlevel.checkpoint()

    def _start_sending(self, to: str, queue: _Queue) -> None:
        """Send what no answer takes along; forget a bag that is of no use any more."""
        if queue.draining or queue.responding:
            return
        if queue.messages:
            queue.draining = True
            self._nursery.start_soon(self._drain, to, queue)
        else:
            del self._queues[to]

    async def _drain(self, to: str, queue: _Queue) -> None:
        while batch := queue.next_batch():
            try:
                response = await self._peers.call(to, METHOD, msgspec.msgpack.encode(batch), DELIVER_TIMEOUT_S)
                self._receive(to, response)
                await self._wait_for_backlog()
            except (PeerError, Busy, InvalidValue) as error:
                log.debug("messages not delivered", to=to, messages=len(batch), why=str(error))
        queue.draining = False
        self._start_sending(to, queue)

    def _receive(self, sender: str, payload: bytes) -> trio.Event | None:
        try:
            messages = _decode(payload)
        except msgspec.DecodeError as error:
            raise InvalidValue(METHOD, payload[:16], f"The payload must be a list of messages ({error}).") from None
        return self._received(sender, *messages) if messages else None

    async def _deliver(self, sender: str, payload: bytes) -> bytes:
        replied = self._receive(sender, payload)
        await self._wait_for_backlog()
        with self._responding(sender) as queue:
            if replied is not None:
                with trio.move_on_after(REPLY_WAIT_S):
                    await replied.wait()
            # While others are on their way to that node, in a call of ours, these wait for them: order is kept.
            return msgspec.msgpack.encode([] if queue.draining else queue.next_batch())

    @contextmanager
    def _responding(self, sender: str) -> Iterator[_Queue]:
        queue = self._queues.setdefault(sender, _Queue())
        queue.responding += 1
        try:
            yield queue
        finally:
            queue.responding -= 1
            self._start_sending(sender, queue)
