"""The member table, the valid state transitions and the probe ring.

A statement about a member carries (boot epoch, incarnation, status). It wins if that tuple is lexicographically greater
than the one in the table. Two tables that have received the same statements therefore agree, regardless of order.

This follows SWIM (Das, Gupta, Motivala 2002). Fofoca adds the boot epoch and the `down` state. The module has no access
to packets, timers or probes.
"""

import bisect
import hashlib
import random
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

import msgspec

from cluster.gossip import wire
from cluster.gossip.config import MEMBERS_MAX, PROTOCOL_MAX, PROTOCOL_MIN
from cluster.gossip.errors import IllegalTransition
from cluster.gossip.suspicion import Suspicion
from cluster.gossip.wire import Status

Address = tuple[str, int]

_REFUSED: Final = "refuses this node and two others"
# Every valid transition and its cause. Within one boot and incarnation, the status only increases. Returning to alive
# takes a newer incarnation or boot, which only the member itself can create.
TRANSITIONS: Final[dict[tuple[Status | None, Status | None], str]] = {
    (None, Status.ALIVE): "is announced",
    (None, Status.DOWN): "is learned by anti-entropy",
    (None, Status.FAILED): "is learned by anti-entropy",
    (None, Status.LEFT): "is learned by anti-entropy",
    (Status.ALIVE, Status.SUSPECT): "no response",
    (Status.ALIVE, Status.DOWN): _REFUSED,
    (Status.ALIVE, Status.FAILED): "timeout on another node",
    (Status.ALIVE, Status.LEFT): "leaves",
    (Status.SUSPECT, Status.ALIVE): "refutes",
    (Status.SUSPECT, Status.DOWN): _REFUSED,
    (Status.SUSPECT, Status.FAILED): "timeout",
    (Status.SUSPECT, Status.LEFT): "leaves",
    (Status.DOWN, Status.ALIVE): "restarts, or refutes",
    (Status.DOWN, Status.FAILED): "timeout, two others confirm",
    (Status.DOWN, Status.LEFT): "retired, or its leave message arrives late",
    (Status.FAILED, Status.ALIVE): "restarts, or refutes",
    (Status.FAILED, Status.LEFT): "removed, or its leave message arrives late",
    (Status.LEFT, Status.ALIVE): "restarts",
    (Status.DOWN, None): "forgotten",
    (Status.FAILED, None): "forgotten",
    (Status.LEFT, None): "forgotten",
}


class Identity(msgspec.Struct, frozen=True):
    """A node's identity: its permanent name, its address, its boot epoch, and its incarnation."""

    name: str
    address: Address
    boot_epoch: int
    incarnation: int = 0


class Member(msgspec.Struct, frozen=True):
    """This node's view of a member. `since_s` is the state machine's time of the last state change."""

    name: str
    address: Address
    state: Status
    incarnation: int
    boot_epoch: int
    since_s: float = 0.0
    protocol_min: int = PROTOCOL_MIN
    protocol_max: int = PROTOCOL_MAX


def member_of(alive: wire.Alive, status: Status, since_s: float = 0.0) -> Member:
    address = (alive.host, alive.port)
    protocols = (alive.protocol_min, alive.protocol_max)
    return Member(alive.name, address, status, alive.incarnation, alive.boot_epoch, since_s, *protocols)


@lru_cache(MEMBERS_MAX)
def short_id(name: str) -> int:
    """Return the 32-bit ID that represents a node name on the wire."""
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=4).digest(), "big")


@lru_cache(MEMBERS_MAX)
def _digest(name: str, boot_epoch: int, incarnation: int, status: int) -> int:
    text = f"{name} {boot_epoch} {incarnation} {status}".encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "big") >> 1


class MemberEntry:
    """A row of the member table. Only `MemberTable` modifies it, in place."""

    __slots__ = ("alive", "digest", "position", "ring_key", "short_id", "since_s", "status", "suspicion")

    def __init__(self, alive: wire.Alive, status: Status, since_s: float) -> None:
        self.alive = alive
        self.status = status
        self.since_s = since_s
        self.short_id = short_id(alive.name)
        self.ring_key = (self.short_id, alive.name)
        self.suspicion: Suspicion | None = None
        self.position = -1  # The index in `MemberTable.live`, or -1 if the member is not in that list.
        self.digest = 0

    @property
    def name(self) -> str:
        return self.alive.name

    @property
    def address(self) -> Address:
        return (self.alive.host, self.alive.port)

    @property
    def live(self) -> bool:
        return self.status <= Status.SUSPECT

    def snapshot(self) -> Member:
        return member_of(self.alive, self.status, self.since_s)

    def compute_digest(self) -> int:
        """Return a 63-bit digest of the row. Suspect counts as alive, so a temporary suspicion does not change it."""
        alive = self.alive
        settled = Status.ALIVE if self.status == Status.SUSPECT else self.status
        return _digest(alive.name, alive.boot_epoch, alive.incarnation, settled)


class MemberTable:
    """All members except this node, with constant-time sampling of live members and a ring ordered by hash."""

    def __init__(self, local_name: str) -> None:
        self._local_key = (short_id(local_name), local_name)
        self._entries: dict[str, MemberEntry] = {}
        self.live: list[MemberEntry] = []
        """The alive and suspect members, in arbitrary order. Callers must not modify this or `failed`."""
        self.failed: dict[str, MemberEntry] = {}
        self._ring: list[tuple[int, str]] = []
        self._by_session: dict[bytes, MemberEntry] = {}
        self._by_id: dict[int, str] = {}
        self._by_address: dict[Address, MemberEntry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[MemberEntry]:
        return iter(self._entries.values())

    def get(self, name: str) -> MemberEntry | None:
        return self._entries.get(name)

    def by_session(self, session: bytes) -> MemberEntry | None:
        return self._by_session.get(session)

    def by_short_id(self, number: int) -> MemberEntry | None:
        name = self._by_id.get(number)
        return None if name is None else self._entries.get(name)

    def by_address(self, address: Address) -> MemberEntry | None:
        return self._by_address.get(address)

    def put(self, entry: MemberEntry) -> None:
        self._entries[entry.name] = entry
        self._by_session[entry.alive.session] = entry
        self._by_id[entry.short_id] = entry.name
        self._by_address[entry.address] = entry
        bisect.insort(self._ring, entry.ring_key)
        if entry.live:
            self._add_live(entry)
        elif entry.status == Status.FAILED:
            self.failed[entry.name] = entry

    def change(self, entry: MemberEntry, status: Status, since_s: float, alive: wire.Alive | None = None) -> None:
        """Change a row's status, and its identity if `alive` is given.

        Raises IllegalTransition for an invalid change.
        """
        if status != entry.status and (entry.status, status) not in TRANSITIONS:
            raise IllegalTransition(f"Member {entry.name} cannot change from {entry.status.name} to {status.name}.")
        if alive is not None and alive is not entry.alive:
            if alive.session != entry.alive.session:
                self._by_session.pop(entry.alive.session, None)
                self._by_session[alive.session] = entry
            self._unindex_address(entry)
            entry.alive = alive
            self._by_address[entry.address] = entry
        was_live = entry.live
        if status != entry.status:
            entry.status = status
            entry.since_s = since_s
            if status == Status.FAILED:
                self.failed[entry.name] = entry
            else:
                self.failed.pop(entry.name, None)
        if was_live and not entry.live:
            self._remove_live(entry)
        elif not was_live and entry.live:
            self._add_live(entry)

    def forget(self, entry: MemberEntry) -> None:
        if entry.live:
            self._remove_live(entry)
        del self._entries[entry.name]
        self.failed.pop(entry.name, None)
        self._by_session.pop(entry.alive.session, None)
        self._by_id.pop(entry.short_id, None)
        self._unindex_address(entry)
        del self._ring[bisect.bisect_left(self._ring, entry.ring_key)]

    def sample(self, rng: random.Random, count: int, without: str = "") -> list[MemberEntry]:
        """Return up to `count` distinct live members, chosen uniformly at random."""
        live = self.live
        if count + 1 >= len(live):
            chosen = [entry for entry in live if entry.name != without]
            rng.shuffle(chosen)
            return chosen[:count]
        chosen = []
        while len(chosen) < count:
            entry = live[int(rng.random() * len(live))]
            if entry.name != without and entry not in chosen:
                chosen.append(entry)
        return chosen

    def ring_targets(self, down_max: int) -> list[MemberEntry]:
        """Return the members that this node monitors: the next live member on the ring, and down members before it."""
        start = bisect.bisect(self._ring, self._local_key)
        targets: list[MemberEntry] = []
        for step in range(len(self._ring)):
            _, name = self._ring[(start + step) % len(self._ring)]
            entry = self._entries[name]
            if entry.live:
                return [*targets, entry]
            if entry.status == Status.DOWN and len(targets) < down_max:
                targets.append(entry)
        return targets

    def _unindex_address(self, entry: MemberEntry) -> None:
        if self._by_address.get(entry.address) is entry:
            del self._by_address[entry.address]

    def _add_live(self, entry: MemberEntry) -> None:
        entry.position = len(self.live)
        self.live.append(entry)

    def _remove_live(self, entry: MemberEntry) -> None:
        # Filling the gap with the last entry takes constant time.
        last = self.live.pop()
        if last is not entry:
            self.live[entry.position] = last
            last.position = entry.position
        entry.position = -1
