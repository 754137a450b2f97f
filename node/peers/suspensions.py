"""The list of suspended users, stored in a file on every node and replicated between nodes.

It is not one of the cluster's settings because released nodes reject a settings message that has an unknown field.
Released nodes do not have this module's RPC method, so they keep working but do not enforce suspensions.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from node.base.errors import DiskFull
from node.peers.rpc import Peers
from node.peers.shared_map import VERSION_MAX, MapExchange, SharedMap
from scheduler.model.events import SuspensionsChanged

METHOD = "users.suspended"


class Suspension(msgspec.Struct, frozen=True):
    """The latest decision about a user. It stays after a resumption, so that an older copy cannot suspend them again.

    `by`: the operator who made the change.
    `unix_s`: the time of the change.
    """

    user: str
    suspended: bool
    by: str
    unix_s: float
    version: Annotated[int, msgspec.Meta(ge=0, le=VERSION_MAX)] = 0


_decode = msgspec.msgpack.Decoder(list[Suspension]).decode


class Suspensions:
    """One node's copy of the list. The constructor raises HostError if the file is damaged.

    `alive` returns the names of the other reachable nodes.
    """

    def __init__(self, path: Path, peers: Peers, alive: Callable[[], Sequence[str]]) -> None:
        self._map = SharedMap(
            path,
            _decode,
            lambda each: each.user,
            lambda each: (each.version, each.suspended),
            lambda each: not each.suspended,
        )
        self._exchange = MapExchange(self._map, METHOD, peers, alive, self._on_entry)
        self.sync = self._exchange.sync_with
        self.retry = self._exchange.retry_forever
        self._active: dict[str, Suspension] = {}
        self._listener: Callable[[SuspensionsChanged], None] = lambda event: None
        self._refresh()

    def get(self, user: str) -> Suspension | None:
        """Return a user's suspension, or None if the user is not suspended."""
        return self._active.get(user)

    def active(self) -> list[Suspension]:
        """Return the current suspensions, sorted by user."""
        return [self._active[user] for user in sorted(self._active)]

    def follow(self, listener: Callable[[SuspensionsChanged], None]) -> None:
        """Call `listener` with the suspended users now and after every change."""
        self._listener = listener
        self._refresh()

    async def change(self, user: str, by: str, *, suspended: bool) -> list[str]:
        """Suspend or resume a user on all nodes, and return the reachable nodes that did not confirm it.

        Raises DiskFull, with nothing changed, if this node cannot store the change.
        """
        try:
            await self._map.put(Suspension(user, suspended, by, time.time()))
        except OSError as error:
            raise DiskFull(
                f"Cannot store the suspension change on this node ({error.strerror}). Try another node."
            ) from None
        finally:
            self._refresh()
        confirmed = await self._exchange.sync_with_all()
        return sorted(node for node in confirmed if not confirmed[node])

    async def _on_entry(self, _former: Suspension | None, _entry: Suspension) -> None:
        self._refresh()

    def _refresh(self) -> None:
        self._active = {each.user: each for each in self._map.entries() if each.suspended}
        self._listener(SuspensionsChanged(frozenset(self._active)))
