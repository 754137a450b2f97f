"""Deliver the scheduler's messages to other nodes, and receive theirs.

Each node has at most one batch in flight. Messages that arrive meanwhile form the next batch, up to a limit in count
and bytes. Undeliverable messages are dropped, because the scheduler retransmits the ones that still matter. A batch is
acknowledged only when this node's backlog is small, so a slow disk applies backpressure to the senders.

Messages to this node itself, which are the majority in a small cluster, are delivered together after the scheduler's
current output. Each event has a fixed cost, because the scheduler checks all possible consequences.

Replies to a batch's sender are piggybacked on the response once they are durable. Otherwise half of all calls would
carry only replies. The acknowledgement of a report also waits briefly for another call or response to carry it.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Protocol

import msgspec
import trio

from node.base import logs
from node.base.errors import Busy, PeerError
from node.peers.method import Codec, Method, msgpack
from node.peers.rpc import Peers
from scheduler.model.codec import split_items
from scheduler.model.messages import ReportAck

_BATCH: Codec[Sequence[bytes]] = msgpack(list[bytes])
METHOD = Method("deliver", _BATCH, _BATCH)
DELIVER_TIMEOUT_S = 5.0
DELIVER_TIMEOUT_MAX_S = 20.0
SLOW_FACTOR = 4.0
"""After a slow call, the next timeout is this multiple of its duration.

An overloaded node still executes the calls that have timed out. Their replies are lost, and the next batch adds to its
backlog.
"""
WAITING_MAX = 10_000
WAITING_BYTES_MAX = 32 << 20
BATCH_BYTES_MAX = 4 << 20
LOCAL_BATCH_MAX = 32
LARGE_BATCH_BYTES = 2048
"""Larger batches are handled one per turn of the event loop.

The results of a hundred nodes take seconds to record. If they shared one turn, every step of an API request would wait
for all of them.
"""
REPLY_WAIT_S = 0.1
"""How long a response waits for replies to become durable. Later replies are sent separately."""
REPORT_ACK_WAIT_S = 0.02
"""How long the acknowledgement of a report can wait. Twice this time must not reach the sender's QUICK_RETRY_S."""
REPORT_ACK_BYTES_MAX = 32

log = logs.get("outbox")


class _Queue(msgspec.Struct):
    """The pending messages for one node. The oldest are dropped if there are too many.

    `draining` is true while a task is sending them. `responding` counts that node's open calls, whose responses can
    carry them.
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


def _is_report_ack(message: bytes) -> bool:
    if len(message) > REPORT_ACK_BYTES_MAX:
        return False
    _, others = split_items(message, (ReportAck,))
    return not others


class MessageHandler(Protocol):
    """Handles a batch of messages from one node, in order.

    It returns an event that is set when the reply is ready, or None if there is no reply.
    """

    def __call__(self, sender: str, *messages: bytes) -> trio.Event | None: ...


@dataclass(eq=False)
class Outbox:
    """The message transport between this node's scheduler and those of other nodes.

    `received` passes messages to the local scheduler. `wait_for_backlog` returns when it can take more.
    """

    peers: Peers
    received: MessageHandler
    wait_for_backlog: Callable[[], Awaitable[None]]
    nursery: trio.Nursery

    def __post_init__(self) -> None:
        self._queues: dict[str, _Queue] = {}
        self._long_timeouts_s: dict[str, float] = {}
        self._local: list[bytes] = []
        self._large_batch_turn = trio.Lock()
        self.peers.register(METHOD, self._deliver)

    def send(self, to: str, message: bytes) -> None:
        """Queue a message. If too many are pending for one node, the oldest is dropped."""
        if to == self.peers.name:
            if not self._local:
                self.nursery.start_soon(self._deliver_local)
            self._local.append(message)
            return
        queue = self._queues.setdefault(to, _Queue())
        queue.put(message)
        if not _is_report_ack(message):
            self._start_sending(to, queue)
        elif len(queue.messages) == 1 and not queue.draining and not queue.responding:
            self.nursery.start_soon(self._send_later, to, queue)

    async def _send_later(self, to: str, queue: _Queue) -> None:
        await trio.sleep(REPORT_ACK_WAIT_S)
        if queue.messages:
            self._start_sending(to, queue)

    async def _deliver_local(self) -> None:
        while self._local:
            batch = self._local[:LOCAL_BATCH_MAX]
            self._local = self._local[LOCAL_BATCH_MAX:]
            self.received(self.peers.name, *batch)
            if self._local:
                await trio.lowlevel.checkpoint()

    def _start_sending(self, to: str, queue: _Queue) -> None:
        """Start sending a node's queued messages, unless a pending response will carry them. Delete an empty queue."""
        if queue.draining or queue.responding:
            return
        if queue.messages:
            queue.draining = True
            self.nursery.start_soon(self._drain, to, queue)
        else:
            del self._queues[to]

    async def _drain(self, to: str, queue: _Queue) -> None:
        while batch := queue.next_batch():
            try:
                self._receive(to, await self._call(to, batch))
                await self.wait_for_backlog()
            except (PeerError, Busy) as error:
                log.debug("messages not delivered", to=to, messages=len(batch), why=str(error))
        queue.draining = False
        self._start_sending(to, queue)

    async def _call(self, to: str, batch: Sequence[bytes]) -> Sequence[bytes]:
        began_s = trio.current_time()
        timeout_s = self._long_timeouts_s.pop(to, DELIVER_TIMEOUT_S)
        try:
            return await self.peers.call(to, METHOD, batch, timeout_s)
        finally:
            next_timeout_s = SLOW_FACTOR * (trio.current_time() - began_s)
            if next_timeout_s > DELIVER_TIMEOUT_S:
                self._long_timeouts_s[to] = min(next_timeout_s, DELIVER_TIMEOUT_MAX_S)

    def _receive(self, sender: str, messages: Sequence[bytes]) -> trio.Event | None:
        return self.received(sender, *messages) if messages else None

    async def _deliver(self, sender: str, messages: Sequence[bytes]) -> Sequence[bytes]:
        is_large = sum(map(len, messages)) >= LARGE_BATCH_BYTES
        turn = self._large_batch_turn if is_large else nullcontext()
        async with turn:
            replied = self._receive(sender, messages)
        await self.wait_for_backlog()
        with self._responding(sender) as queue:
            if replied is not None:
                with trio.move_on_after(REPLY_WAIT_S):
                    await replied.wait()
            # To preserve the order, do not piggyback messages while an outgoing call to that node is in flight.
            return [] if queue.draining else queue.next_batch()

    @contextmanager
    def _responding(self, sender: str) -> Iterator[_Queue]:
        queue = self._queues.setdefault(sender, _Queue())
        queue.responding += 1
        try:
            yield queue
        finally:
            queue.responding -= 1
            self._start_sending(sender, queue)
