"""Limits how often this node gossips: the first value of a key is sent at once, later ones at intervals, and only the
newest.

A busy node's report changes with every task, and every change costs every node some packets. Nodes that need it at once
(a task's home, the queue's leader) are told directly. For all others a view that is a second old is good enough. Rare
changes that affect what other nodes do are sent sooner.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import msgspec
import trio

INTERVAL_S = 0.25
LOAD_INTERVAL_S = 1.0


class _Cooldown(msgspec.Struct):
    """The interval after a value was sent: the value to send at its end, and whether that may wait longer."""

    sent_s: float = -inf
    value: bytes | None = None
    load: bool = True
    scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)

    def end_s(self) -> float:
        return self.sent_s + (LOAD_INTERVAL_S if self.load else INTERVAL_S)


class GossipThrottle:
    """Passes published values on to gossip."""

    def __init__(self, send: Callable[[str, bytes, bool], None], nursery: trio.Nursery) -> None:
        self._send = send
        self._nursery = nursery
        self._cooldowns: dict[str, _Cooldown] = {}

    def publish(self, key: str, value: bytes, load: bool = False) -> None:
        """Send a value now or after the key's interval, unless a newer one comes before. `load` has a longer
        interval."""
        cooldown = self._cooldowns.get(key)
        if cooldown is None:
            cooldown = self._cooldowns[key] = _Cooldown()
            self._nursery.start_soon(self._run_cooldown, key, cooldown)
        cooldown.value, cooldown.load = value, cooldown.load and load
        self._send_if_due(key, cooldown)
        cooldown.scope.deadline = cooldown.end_s()

    async def _run_cooldown(self, key: str, cooldown: _Cooldown) -> None:
        while trio.current_time() < cooldown.end_s():
            with trio.CancelScope(deadline=cooldown.end_s()) as cooldown.scope:
                await trio.sleep_forever()
            self._send_if_due(key, cooldown)
        del self._cooldowns[key]

    def _send_if_due(self, key: str, cooldown: _Cooldown) -> None:
        """Send the waiting value at the end of the interval; then another interval begins."""
        if cooldown.value is not None and trio.current_time() >= cooldown.end_s():
            value, load = cooldown.value, cooldown.load
            cooldown.value, cooldown.load, cooldown.sent_s = None, True, trio.current_time()
            self._send(key, value, load)
