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

TIMEOUT_S = 1.0
STRAGGLER_WAIT_S = 0.05
"""How long to wait for others after the first answer: answers rarely differ."""
CONTACTS_MAX = 16

T = TypeVar("T")


class NameInfo(msgspec.Struct, frozen=True):
    """What others know of a name: how many answered, its last start (0: none), the address of a living node with it,
    and what that start published."""

    response_count: int = 0
    boot_epoch: int = 0
    alive_at: Address | None = None
    state: Mapping[str, bytes] = msgspec.field(default_factory=dict)


class NameCheck:
    """The check at one node's start. `own`: the address where it will listen itself."""

    def __init__(self, config: GossipConfig, key_ring: KeyRing | None, local_address: Address) -> None:
        self._inquiry = Inquiry(config, key_ring, random.Random(secrets.randbits(256)))
        self._local_address = local_address

    async def query(self, name: str, contacts: Iterable[Address]) -> NameInfo:
        """Ask other nodes about the name, then check at the addresses they give whether a node of this name is
        there."""
        inquiry = self._inquiry
        targets = [each for each in dict.fromkeys(contacts) if each != self._local_address][:CONTACTS_MAX]
        responses = await _query_all(
            targets,
            lambda: inquiry.record_request(name),
            lambda question, reply: inquiry.read_record(question, reply, name),
        )
        records = sorted(
            (each for each in responses.values() if each is not None), key=lambda each: each.alive.boot_epoch
        )
        return NameInfo(
            response_count=len(responses),
            boot_epoch=records[-1].alive.boot_epoch if records else 0,
            alive_at=await self.find(name, {(each.alive.host, each.alive.port) for each in records}),
            state={entry.key: entry.value for each in records for entry in each.entries if entry.value is not None},
        )

    async def find(self, name: str, addresses: Iterable[Address]) -> Address | None:
        """Return the first of these addresses, except this node's own, where the node of this name answers."""
        inquiry = self._inquiry
        others = set(addresses) - {self._local_address}
        results = (
            await _query_all(others, lambda: inquiry.identity_request(name), inquiry.confirms_identity)
            if others
            else {}
        )
        return next((address for address, confirmed in results.items() if confirmed), None)


async def _query_all(
    contacts: Iterable[Address], make_request: Callable[[], bytes], read: Callable[[bytes, bytes], T]
) -> dict[Address, T]:
    """Return the answers that came in time, by the address that was asked."""
    responses: dict[Address, T] = {}

    async def query_one(contact: Address, timeout: trio.CancelScope) -> None:
        try:
            async with await connect(contact) as stream:
                request = make_request()
                await send_frame(stream, request)
                responses[contact] = read(request, await receive_frame(stream))
        except (OSError, trio.BrokenResourceError, BadPacket):
            return
        timeout.deadline = min(timeout.deadline, trio.current_time() + STRAGGLER_WAIT_S)

    with trio.move_on_after(TIMEOUT_S) as timeout:
        async with trio.open_nursery() as nursery:
            for contact in contacts:
                nursery.start_soon(query_one, contact, timeout)
    return responses
