"""Remembers on disk all homes this node ever heard of, so that no job id is used twice.

Each is a name, the number that its ids end in, and the timeline that it began with them. A node that joins copies the
list from the others, so it is only lost with all nodes at once. `complete`: it has every home since the cluster's first
node; one that was begun in the middle may lack some. Does not choose numbers.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
import trio

from node.base import logs
from node.base.host.durable_file import write_durably
from node.base.host.set_aside import set_aside_if_damaged

HOMES_MAX = 30_000
RETRY_S = 10.0
WRITE_PAUSE_S_PER_HOME = 0.0002
"""Where thousands join at once, the list is not written for each of them."""

log = logs.get("members")


class RegisteredHome(msgspec.Struct, frozen=True, array_like=True):
    """A home, and when it was last heard of. `timeline` is empty for one of the first release."""

    name: str
    number: int
    timeline: str
    unix_s: int


class HomeList(msgspec.Struct, frozen=True, array_like=True):
    complete: bool = False
    homes: Annotated[tuple[RegisteredHome, ...], msgspec.Meta(max_length=HOMES_MAX)] = ()


decode = msgspec.msgpack.Decoder(HomeList).decode


class HomeRegistry:
    """In a file that is replaced as a whole; a broken one counts as none."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._changed = trio.Event()
        self.complete = False
        self._homes: dict[tuple[str, int, str], RegisteredHome] = {}
        if path is not None and path.exists():
            try:
                self.merge(decode(path.read_bytes()))
            except (OSError, msgspec.MsgspecError) as error:
                log.warning(
                    "cannot read the registry of home nodes; starting with an empty one", path=str(path), why=str(error)
                )
                set_aside_if_damaged(path, error)

    def merge(self, known: HomeList) -> None:
        self.complete = self.complete or known.complete
        for each in known.homes:
            self._note(each)

    def note(self, name: str, number: int, timeline: str, unix_s: float) -> None:
        self._note(RegisteredHome(name, number, timeline, int(unix_s)))

    def _note(self, home: RegisteredHome) -> None:
        """The longest silent ones go first."""
        key = (home.name, home.number, home.timeline)
        old = self._homes.get(key)
        if old is None:
            self._changed.set()
        if old is None or old.unix_s < home.unix_s:
            self._homes[key] = home
        if len(self._homes) > HOMES_MAX:
            del self._homes[min(self._homes, key=lambda each: self._homes[each].unix_s)]
            self.complete = False

    def numbers(self, me: str) -> list[int]:
        """Return the numbers that others have or had, the longest silent one first."""
        return [each.number for each in sorted(self._homes.values(), key=lambda each: each.unix_s) if each.name != me]

    def holder(self, number: int, except_timeline: str = "-") -> str:
        """Return the home that gave out job ids under this number in another timeline than `but`, "" for none."""
        names = (
            each.name for each in self._homes.values() if each.number == number and each.timeline != except_timeline
        )
        return next(names, "")

    def timelines(self, name: str) -> frozenset[str]:
        return frozenset(each.timeline for each in self._homes.values() if each.name == name and each.timeline)

    def encoded(self) -> bytes:
        return msgspec.msgpack.encode(HomeList(self.complete, tuple(self._homes.values())))

    async def persist_forever(self) -> None:
        """Write the list whenever a home is new, until cancelled. Failed writes are repeated."""
        while self._path is not None:
            await self._changed.wait()
            self._changed = trio.Event()
            try:
                await trio.to_thread.run_sync(write_durably, self._path, self.encoded(), 0o600)
                await trio.sleep(WRITE_PAUSE_S_PER_HOME * len(self._homes))
            except OSError as error:
                log.warning("cannot write the registry of home nodes", path=str(self._path), why=str(error))
                self._changed.set()
                await trio.sleep(RETRY_S)
