"""Repeats messages to peers, with backoff, until they are answered or no longer matter.

Owns the bookkeeping for one kind of entry (asks, stops, ends, waiting jobs) towards all peers; the owner's `speak`
turns entries into items. At most `window` entries are on their way to one peer; answers let the next ones go, so a slow
peer is never flooded. Nothing is sent to a peer that can't be reached. When it is back, everything is sent again.

The first wait grows with a peer's recent answer times, because repeating everything would only load a busy cluster
more.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from itertools import islice
from math import inf
from typing import Generic, TypeVar

from scheduler.core.effects import Effects
from scheduler.core.timers import Timers
from scheduler.model.config import SchedulerConfig

TIMEOUT_DECAY = 0.75
"""How much of a slow peer's longer wait is left after each quick answer."""

K = TypeVar("K", bound=Hashable)


@dataclass(slots=True)
class _Peer(Generic[K]):
    """`sent` remembers at which ring an entry was first said: what was said since the last one is not late yet.

    With it the time; `answered_s` is the earliest such time of what was answered in this event.
    """

    wait_s: float
    unsent: dict[K, None] = field(default_factory=dict)
    sent: dict[K, tuple[int, float]] = field(default_factory=dict)
    timeouts: int = 0
    acked_sent_s: float = inf


class Retransmitter(Generic[K]):
    """Entries by peer: fresh (to be said at the end of this event) and sent (to be repeated when its alarm rings).

    `wait_s`: the first wait; for a slow peer it grows up to `wait_max_s`. Both are the config's retry_s if not given.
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
        """The first wait for peers that take longer to answer."""
        self._touched: dict[str, None] = {}
        timers.handle(**{kind: self.on_timeout})

    def send(self, peer: str, key: K) -> None:
        """Say this at the end of the event, and again until it is answered."""
        state = self._peers.get(peer)
        if state is None:
            state = self._peers[peer] = _Peer(self._slow.get(peer, self._wait_s))
        state.sent.pop(key, None)
        state.unsent[key] = None
        self._touched[peer] = None

    def acknowledge(self, peer: str, key: K) -> None:
        """Stop repeating; an answer shows that the peer is well, so the backoff starts anew at its next ring."""
        state = self._peers.get(peer)
        if state is None:
            return
        if (sent := state.sent.pop(key, None)) is not None:
            state.acked_sent_s = min(state.acked_sent_s, sent[1])
        state.unsent.pop(key, None)
        state.wait_s = self._slow.get(peer, self._wait_s)
        self._touched[peer] = None

    def is_pending(self, peer: str, key: K) -> bool:
        state = self._peers.get(peer)
        return state is not None and (key in state.sent or key in state.unsent)

    def resend_all(self, peer: str) -> None:
        """The peer can be reached (again): send everything anew."""
        state = self._peers.get(peer)
        if state is not None:
            state.unsent = {**dict.fromkeys(state.sent), **state.unsent}
            state.sent = {}
            state.wait_s = self._wait_s
            self._timers.cancel((self.kind, peer))
            self._touched[peer] = None

    def forget(self, peer: str) -> None:
        """Say nothing more to this peer."""
        self._slow.pop(peer, None)
        self._drop(peer)

    def _drop(self, peer: str) -> None:
        self._peers.pop(peer, None)
        self._timers.cancel((self.kind, peer))

    def on_timeout(self, fx: Effects, peer: str) -> None:
        """The alarm (kind, peer) rang: repeat what was unanswered at its last ring already."""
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
        """Send new entries, as far as the window allows. Called once at the end of every event."""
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
            state.acked_sent_s = inf
        if not state.unsent and not state.sent:
            self._drop(peer)
            return
        if not self._reachable(peer):
            return
        keys = list(islice(state.unsent, max(0, self._config.window - len(state.sent))))
        for key in keys:
            del state.unsent[key]
            state.sent[key] = state.timeouts, fx.now
        if keys:
            self._send_pending(fx, peer, keys)
        self._timers.set_if_unset((self.kind, peer), fx.now + state.wait_s)

    def _adapt_timeout(self, peer: str, took_s: float) -> None:
        """An answer to a repeated entry counts for the first time it was sent, so that the wait can grow."""
        wait_s = min(max(2 * took_s, TIMEOUT_DECAY * self._slow.get(peer, 0.0)), self._wait_max_s)
        if wait_s > self._wait_s:
            self._slow[peer] = wait_s
        else:
            self._slow.pop(peer, None)
