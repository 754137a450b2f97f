"""The list of suspended users."""

import time
from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec

from node.store.kinds import VERSION_MAX, Kind, OwnVersion, tombstone_lifetime_s
from node.store.store import Store
from node.store.tables import Table
from scheduler.model.events import SuspensionsChanged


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


SUSPENSIONS = Kind(
    "suspensions",
    Suspension,
    OwnVersion(
        name_of=lambda entry: entry.user,
        decode_list=msgspec.msgpack.Decoder(list[Suspension]).decode,
        lifetime_s=lambda entry: tombstone_lifetime_s(is_tombstone=not entry.suspended),
        revision=lambda entry: int(entry.suspended),
    ),
)


class Suspensions:
    def __init__(self, store: Store) -> None:
        self._table = Table(store, SUSPENSIONS)
        self._active: dict[str, Suspension] = {}
        self._listener: Callable[[SuspensionsChanged], None] = lambda event: None
        self._table.subscribe(lambda _changes: self._refresh())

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

    async def change(self, user: str, by: str, *, suspended: bool) -> Sequence[str]:
        """Suspend or resume a user, and return the reachable nodes that did not confirm it. See `Store.commit`."""
        receipt = await self._table.put(Suspension(user, suspended, by, time.time()))
        return receipt.unconfirmed

    def _refresh(self) -> None:
        self._active = {suspension.user: suspension for suspension in self._table.entries() if suspension.suspended}
        self._listener(SuspensionsChanged(frozenset(self._active)))
