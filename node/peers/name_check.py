"""Check at startup whether this node's name is in use, and find the last boot epoch of that name.

A name belongs to the live node that responds to it. A host that has changed its address can reuse its name, because
nothing responds at the old address.
"""

import random
import secrets
from collections.abc import Callable, Iterable, Mapping

import msgspec
import trio

from cluster import BadPacket
from cluster.gossip.encryption import KeyRing
from cluster.gossip.inquiry import Inquiry
from cluster.gossip.membership import Address
from node.peers.gossip_sockets import connect, receive_frame, send_frame

TIMEOUT_S = 1.0
STRAGGLER_WAIT_S = 0.05
"""Time to wait for further responses after the first. Responses rarely differ."""
CONTACTS_MAX = 16


class NameInfo(msgspec.Struct, frozen=True):
    """The peers' information about a node name."""

    response_count: int = 0
    """The number of peers that responded."""
    boot_epoch: int = 0
    """The name's latest boot epoch, or 0 if it is unknown."""
    alive_at: Address | None = None
    """The address of a live node with this name."""
    state: Mapping[str, bytes] = msgspec.field(default_factory=dict)
    """The gossip state that was published under this name."""
    latest_keys: frozenset[str] = frozenset()
    """The keys of `state` that the name's latest boot has published."""


class NameCheck:
    """The name check of one agent start. `local_address` is the address that this node will listen on."""

    def __init__(self, key_ring: KeyRing, local_address: Address) -> None:
        self._inquiry = Inquiry(key_ring, random.Random(secrets.randbits(256)))
        self._local_address = local_address

    async def query(self, name: str, contacts: Iterable[Address]) -> NameInfo:
        """Query the contacts about `name`, then check whether such a node responds at any address that they report."""
        inquiry = self._inquiry
        targets = [contact for contact in dict.fromkeys(contacts) if contact != self._local_address][:CONTACTS_MAX]
        responses = await _query_all(
            targets,
            lambda: inquiry.record_request(name),
            lambda question, reply: inquiry.read_record(question, reply, name),
        )
        records = sorted(
            (record for record in responses.values() if record is not None), key=lambda record: record.alive.boot_epoch
        )
        latest_entries = records[-1].entries if records else ()
        return NameInfo(
            response_count=len(responses),
            boot_epoch=records[-1].alive.boot_epoch if records else 0,
            alive_at=await self.find(name, {(record.alive.host, record.alive.port) for record in records}),
            state={entry.key: entry.value for record in records for entry in record.entries if entry.value is not None},
            latest_keys=frozenset(entry.key for entry in latest_entries if entry.value),
        )

    async def find(self, name: str, addresses: Iterable[Address]) -> Address | None:
        """Return the first of `addresses` at which the node `name` responds, skipping this node's own address."""
        inquiry = self._inquiry
        contacts = set(addresses) - {self._local_address}
        if not contacts:
            return None
        results = await _query_all(contacts, lambda: inquiry.identity_request(name), inquiry.confirms_identity)
        return next((address for address, confirmed in results.items() if confirmed), None)


async def _query_all[T](
    contacts: Iterable[Address], make_request: Callable[[], bytes], read: Callable[[bytes, bytes], T]
) -> dict[Address, T]:
    """Query all contacts concurrently, and return the responses that arrive in time, by address."""
    responses: dict[Address, T] = {}

    async def query_one(contact: Address, timeout: trio.CancelScope) -> None:
        try:
            async with await connect(contact) as stream:
                request = make_request()
                await send_frame(stream, request)
                responses[contact] = read(request, await receive_frame(stream))
        except OSError, trio.BrokenResourceError, BadPacket:
            return
        timeout.deadline = min(timeout.deadline, trio.current_time() + STRAGGLER_WAIT_S)

    with trio.move_on_after(TIMEOUT_S) as timeout:
        async with trio.open_nursery() as nursery:
            for contact in contacts:
                nursery.start_soon(query_one, contact, timeout)
    return responses
