"""Checks at a node's start whether its name is taken, and when a node of that name was last started.

A name belongs to the node that is alive. If a host has moved, the name is known at a new address, and nothing answers
at the old one.
"""

from __future__ import annotations

import random
import secrets
from collections.abc import Callable, Iterable, Mapping
from typing import TypeVar

import msgspec
import trio

from cluster import BadPacket
from cluster.config import GossipConfig
from cluster.encryption import KeyRing
from cluster.inquiry import Inquiry
from cluster.membership import Address
from node.peers.gossip_sockets import connect, receive_frame, send_frame

ANSWER_S = 1.0
OTHERS_S = 0.05
"""How long to wait for others after the first answer: answers rarely differ."""
ASKED_AT_ONCE_MAX = 16

T = TypeVar("T")


class KnownName(msgspec.Struct, frozen=True):
    """What others know of a name: how many answered, its last start (0: none), the address of a living node with it,
    and what that start published."""

    answered: int = 0
    boot_epoch: int = 0
    alive_at: Address | None = None
    state: Mapping[str, bytes] = msgspec.field(default_factory=dict)


class NameCheck:
    """The check at one node's start. `own`: the address where it will listen itself."""

    def __init__(self, config: GossipConfig, key_ring: KeyRing | None, own: Address) -> None:
        self._inquiry = Inquiry(config, key_ring, random.Random(secrets.randbits(256)))
        self._own = own

    async def ask(self, name: str, contacts: Iterable[Address]) -> KnownName:
        """Ask other nodes about the name, then check at the addresses they give whether a node of this name is
        there."""
        inquiry = self._inquiry
        asked = [each for each in dict.fromkeys(contacts) if each != self._own][:ASKED_AT_ONCE_MAX]
        answers = await _ask_all(
            asked,
            lambda: inquiry.what_is_known(name),
            lambda question, reply: inquiry.record(question, reply, name),
        )
        known = sorted((each for each in answers.values() if each is not None), key=lambda each: each.alive.boot_epoch)
        return KnownName(
            answered=len(answers),
            boot_epoch=known[-1].alive.boot_epoch if known else 0,
            alive_at=await self.find(name, {(each.alive.host, each.alive.port) for each in known}),
            state={entry.key: entry.value for each in known for entry in each.entries if entry.value is not None},
        )

    async def find(self, name: str, places: Iterable[Address]) -> Address | None:
        """Return the first of these addresses, except this node's own, where the node of this name answers."""
        inquiry = self._inquiry
        others = set(places) - {self._own}
        there = await _ask_all(others, lambda: inquiry.are_you(name), inquiry.is_it) if others else {}
        return next((place for place, is_it in there.items() if is_it), None)


async def _ask_all(
    contacts: Iterable[Address], question: Callable[[], bytes], read: Callable[[bytes, bytes], T]
) -> dict[Address, T]:
    """Return the answers that came in time, by the address that was asked."""
    answers: dict[Address, T] = {}

    async def ask(contact: Address, patience: trio.CancelScope) -> None:
        try:
            async with await connect(contact) as stream:
                asked = question()
                await send_frame(stream, asked)
                answers[contact] = read(asked, await receive_frame(stream))
        except (OSError, trio.BrokenResourceError, BadPacket):
            return
        patience.deadline = min(patience.deadline, trio.current_time() + OTHERS_S)

    with trio.move_on_after(ANSWER_S) as patience:
        async with trio.open_nursery() as nursery:
            for contact in contacts:
                nursery.start_soon(ask, contact, patience)
    return answers
