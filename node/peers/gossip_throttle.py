"""Rate-limit this node's gossip. The first value of a key is sent at once, and then only the latest per interval.

A busy node's report changes with every task, and each change costs every node some packets. The nodes that need it
immediately, a task's home node and the queue leader, get it directly. The others can work with a view that is a second
old. Rare changes that affect other nodes' behaviour use a shorter interval.
"""

from collections.abc import Callable
from math import inf

import msgspec
import trio

INTERVAL_S = 0.25
LOAD_INTERVAL_S = 1.0


class _Cooldown(msgspec.Struct):
    """The interval after a key was sent. `value` is sent when it ends, and `load` selects the longer interval."""

    sent_s: float = -inf
    value: bytes | None = None
    load: bool = True
    scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)

    def end_s(self) -> float:
        return self.sent_s + (LOAD_INTERVAL_S if self.load else INTERVAL_S)


class GossipThrottle:
    """Forwards published values to gossip at a limited rate."""

    def __init__(self, send: Callable[[str, bytes, bool], None], nursery: trio.Nursery) -> None:
        self._send = send
        self._nursery = nursery
        self._cooldowns: dict[str, _Cooldown] = {}

    def publish(self, key: str, value: bytes, load: bool = False) -> None:
        """Send a value now or after the key's interval, unless a newer one replaces it.

        `load` selects the longer interval.
        """
        cooldown = self._cooldowns.get(key)
        if cooldown is None:
            cooldown = self._cooldowns[key] = _Cooldown()
            self._nursery.start_soon(self._run_cooldown, key, cooldown)
        cooldown.value = value
        cooldown.load = cooldown.load and load
        self._send_if_due(key, cooldown)
        cooldown.scope.deadline = cooldown.end_s()

    async def _run_cooldown(self, key: str, cooldown: _Cooldown) -> None:
        while trio.current_time() < cooldown.end_s():
            with trio.CancelScope(deadline=cooldown.end_s()) as cooldown.scope:
                await trio.sleep_forever()
            self._send_if_due(key, cooldown)
        del self._cooldowns[key]

    def _send_if_due(self, key: str, cooldown: _Cooldown) -> None:
        """Send the pending value if the interval has ended, and start a new interval."""
        if cooldown.value is not None and trio.current_time() >= cooldown.end_s():
            value = cooldown.value
            load = cooldown.load
            cooldown.value = None
            cooldown.load = True
            cooldown.sent_s = trio.current_time()
            self._send(key, value, load)
