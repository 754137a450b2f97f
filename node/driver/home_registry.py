"""Persist every home node that this node has ever seen, so that no job ID is issued twice.

Each entry has a name, the number that the node's job IDs end in, and the timeline that it used with that number. A
joining node copies the registry from the others, so it is lost only if all nodes are lost at once.

`complete` means that the registry covers every home node since the cluster's first. One that was started later may have
gaps. This module does not choose numbers.
"""

from pathlib import Path
from typing import Annotated

import msgspec
import trio

from node.base import logs
from node.host.durable_file import write_durably
from node.host.set_aside import set_aside_if_damaged

HOMES_MAX = 30_000
RETRY_S = 10.0
WRITE_PAUSE_S_PER_HOME = 0.0002
"""Pause after a write, per entry, so that thousands of simultaneous joins do not cause one write each."""

log = logs.get("members")


class RegisteredHome(msgspec.Struct, frozen=True, array_like=True):
    """A home node and the time it was last seen. `timeline` is empty in entries of the first release."""

    name: str
    number: int
    timeline: str
    unix_s: int


class HomeList(msgspec.Struct, frozen=True, array_like=True):
    complete: bool = False
    homes: Annotated[tuple[RegisteredHome, ...], msgspec.Meta(max_length=HOMES_MAX)] = ()


decode = msgspec.msgpack.Decoder(HomeList).decode


class HomeRegistry:
    """The registry of home nodes, stored in a file that is replaced atomically. A damaged file is ignored."""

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
        for home in known.homes:
            self._note(home)

    def note(self, name: str, number: int, timeline: str, unix_s: float) -> None:
        self._note(RegisteredHome(name, number, timeline, int(unix_s)))

    def _note(self, home: RegisteredHome) -> None:
        """Add or refresh a home node's entry. If the registry is full, the least recently seen entry is evicted."""
        key = (home.name, home.number, home.timeline)
        old = self._homes.get(key)
        if old is None:
            self._changed.set()
        if old is None or old.unix_s < home.unix_s:
            self._homes[key] = home
        if len(self._homes) > HOMES_MAX:
            oldest_key = min(self._homes, key=lambda home_key: self._homes[home_key].unix_s)
            del self._homes[oldest_key]
            self.complete = False

    def numbers(self, me: str) -> list[int]:
        """Return the node numbers that nodes other than `me` have or had, the least recently seen first."""
        oldest_first = sorted(self._homes.values(), key=lambda home: home.unix_s)
        return [home.number for home in oldest_first if home.name != me]

    def names(self) -> list[str]:
        """Return the names of the home nodes, the most recently seen first."""
        return [home.name for home in sorted(self._homes.values(), key=lambda registered: -registered.unix_s)]

    def holder(self, number: int, except_timeline: str = "-") -> str:
        """Return a home node that has issued job IDs with the node number `number`, or "".

        The timeline (span of job IDs) with the ID `except_timeline` is ignored.
        """
        for home in self._homes.values():
            if home.number == number and home.timeline != except_timeline:
                return home.name
        return ""

    def timelines(self, name: str) -> frozenset[str]:
        return frozenset(home.timeline for home in self._homes.values() if home.name == name and home.timeline)

    def listing(self) -> HomeList:
        return HomeList(self.complete, tuple(self._homes.values()))

    def encoded(self) -> bytes:
        return msgspec.msgpack.encode(self.listing())

    async def persist_forever(self) -> None:
        """Write the registry whenever an entry is added, until cancelled. Failed writes are retried."""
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
