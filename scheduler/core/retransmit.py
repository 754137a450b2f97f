"""Retransmit messages to peers, with exponential backoff, until they are acknowledged or obsolete.

A `Retransmitter` tracks one kind of entry (such as admission requests, stop requests, results or pending jobs) for all
peers. It stores only keys. The `send_items` callback turns the keys into protocol items.

At most `window` entries are in flight to one peer, and each acknowledgement frees room for the next, so a slow peer is
never flooded. Nothing is sent to an unreachable peer. When the peer returns, all its entries are sent again.

The initial timeout adapts to the peer's recent response times, because spurious retransmissions would add load to an
already busy cluster.
"""

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from itertools import islice
from math import inf

from scheduler.core.effects import Effects
from scheduler.core.response_times import ResponseTimes
from scheduler.core.timers import Timers
from scheduler.model.config import SchedulerConfig

TIMEOUT_DECAY = 0.75
"""The factor by which a slow peer's timeout decays with each fast response."""

LOADED_WAIT_FACTOR = 2.0
LOADED_WAIT_MAX_S = 8.0
"""Under load, the timeout is this multiple of the typical response time, up to this limit."""


@dataclass(slots=True)
class _Peer[K: Hashable]:
    """The retransmission state of one peer."""

    wait_s: float
    unsent: dict[K, None] = field(default_factory=dict)
    """The entries that have not been sent yet."""
    sent: dict[K, tuple[int, float]] = field(default_factory=dict)
    """The timeout count and the time at which each entry was first sent.

    An entry that was sent after the last timeout is not overdue yet.
    """
    timeouts: int = 0
    acked_sent_s: float = inf
    """The earliest send time among the entries that were acknowledged during the current event."""


class Retransmitter[K: Hashable]:
    """Sends entries at the end of the current event, and resends them on a timer until they are acknowledged.

    `wait_s` is the initial timeout. For a slow peer, it grows up to `wait_max_s`. Both default to the configured
    `retry_s`.

    With `follows_load`, the timeout also grows for all peers, and beyond `wait_max_s`, while most responses are slow.
    This suits messages that are frequent and that the receiver acknowledges at once.
    """

    def __init__(
        self,
        kind: str,
        config: SchedulerConfig,
        timers: Timers,
        reachable: Callable[[str], bool],
        send_items: Callable[[Effects, str, list[K]], None],
        wait_s: float | None = None,
        wait_max_s: float | None = None,
        *,
        follows_load: bool = False,
    ) -> None:
        self.kind = kind
        self._wait_s = wait_s if wait_s is not None else config.retry_s
        self._wait_max_s = wait_max_s if wait_max_s is not None else config.retry_s
        self._config = config
        self._timers = timers
        self._reachable = reachable
        self._send_pending = send_items
        self._peers: dict[str, _Peer[K]] = {}
        self._slow: dict[str, float] = {}
        """The increased initial timeout of each slow peer."""
        self._follows_load = follows_load
        self.response_times = ResponseTimes()
        self._touched: dict[str, None] = {}
        timers.handle(**{kind: self.on_timeout})

    def send(self, peer: str, key: K) -> None:
        """Send the message for `key` at the end of the current event, and resend it until the peer acknowledges it."""
        state = self._peers.get(peer)
        if state is None:
            state = self._peers[peer] = _Peer(self._slow.get(peer, self._wait_s))
        state.sent.pop(key, None)
        state.unsent[key] = None
        self._touched[peer] = None

    def acknowledge(self, peer: str, key: K) -> None:
        """Stop resending the message for `key`, and reset the backoff because the peer is responsive."""
        state = self._peers.get(peer)
        if state is None:
            return
        sent = state.sent.pop(key, None)
        if sent is not None:
            _, sent_s = sent
            state.acked_sent_s = min(state.acked_sent_s, sent_s)
        state.unsent.pop(key, None)
        state.wait_s = self._slow.get(peer, self._wait_s)
        self._touched[peer] = None

    def is_pending(self, peer: str, key: K) -> bool:
        state = self._peers.get(peer)
        return state is not None and (key in state.sent or key in state.unsent)

    def awaits_reachable_peer(self) -> bool:
        """Return whether any reachable peer has unacknowledged messages."""
        return any((state.sent or state.unsent) and self._reachable(peer) for peer, state in self._peers.items())

    def resend_all(self, peer: str) -> None:
        """Resend all unacknowledged messages to a peer that has become reachable."""
        state = self._peers.get(peer)
        if state is not None:
            state.unsent = {**dict.fromkeys(state.sent), **state.unsent}
            state.sent = {}
            state.wait_s = self._wait_s
            self._timers.cancel((self.kind, peer))
            self._touched[peer] = None

    def forget(self, peer: str) -> None:
        """Discard the unacknowledged messages and the backoff state of a peer."""
        self._slow.pop(peer, None)
        self._drop(peer)

    def _drop(self, peer: str) -> None:
        self._peers.pop(peer, None)
        self._timers.cancel((self.kind, peer))

    def on_timeout(self, fx: Effects, peer: str) -> None:
        """Resend the messages that a peer has not acknowledged since its previous timeout, and double the timeout."""
        state = self._peers.get(peer)
        if state is None or not self._reachable(peer):
            return
        overdue = [key for key, (timeouts, _) in state.sent.items() if timeouts < state.timeouts]
        state.timeouts += 1
        if overdue:
            state.wait_s = min(2 * state.wait_s, self._config.retry_max_s)
            self._send_pending(fx, peer, overdue)
        self._touched[peer] = None

    def flush(self, fx: Effects) -> None:
        """Send new messages, up to each peer's limit of unacknowledged ones. Call this at the end of every event."""
        if self._touched:
            touched, self._touched = self._touched, {}
            for peer in touched:
                self._flush_peer(fx, peer)

    def _flush_peer(self, fx: Effects, peer: str) -> None:
        state = self._peers.get(peer)
        if state is None:
            return
        if state.acked_sent_s < inf:
            self._adapt_timeout(peer, fx.now - state.acked_sent_s)
            self.response_times.add(fx.now, fx.now - state.acked_sent_s)
            state.acked_sent_s = inf
        if not state.unsent and not state.sent:
            self._drop(peer)
            return
        if not self._reachable(peer):
            return
        free_slots = max(0, self._config.window - len(state.sent))
        keys = list(islice(state.unsent, free_slots))
        for key in keys:
            del state.unsent[key]
            state.sent[key] = state.timeouts, fx.now
        if keys:
            self._send_pending(fx, peer, keys)
        self._timers.set_if_unset((self.kind, peer), fx.now + max(state.wait_s, self._loaded_wait_s(fx.now)))

    def _loaded_wait_s(self, now: float) -> float:
        if not self._follows_load:
            return 0.0
        return min(LOADED_WAIT_FACTOR * self.response_times.typical_s(now), LOADED_WAIT_MAX_S)

    def _adapt_timeout(self, peer: str, took_s: float) -> None:
        """Adapt a peer's initial timeout to a response time.

        The time is measured from the entry's first transmission, even if it was resent, so that the timeout can grow.
        """
        decayed_s = TIMEOUT_DECAY * self._slow.get(peer, 0.0)
        wait_s = min(max(2 * took_s, decayed_s), self._wait_max_s)
        if wait_s > self._wait_s:
            self._slow[peer] = wait_s
        else:
            self._slow.pop(peer, None)
