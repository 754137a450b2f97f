"""What each node gossips of the protected ledger, and what follows from all nodes' cards together.

Nodes of versions that know no such key pass it on without reading it, and have no card of their own.
"""

from __future__ import annotations

import msgspec

from cluster import InvalidState, Status
from node.base import logs
from node.ledger.managed_etcd.ledger_location import Place
from node.ledger.managed_etcd.member_planner import Host, spare
from node.peers.gossip import GossipService
from scheduler.model.errors import BadMessage
from scheduler.model.gossip import REPORT_KEY, decode_gossip
from scheduler.model.report import Report

KEY = "protection"
OPERATORS = "operator's"
"""The record of a home whose configuration names an etcd."""

log = logs.get("protection")


class Card(msgspec.Struct, frozen=True, array_like=True):
    """A node's own. `record`: the id of the etcd that its record is in, "" for its file, None while it moves."""

    place: Place = Place()
    record: str | None = None
    member_of: str = ""
    """The id of the etcd that it is a member of."""
    serves: bool = False
    """Whether that member is well."""
    port: int = 0
    """Where its member serves, or would."""
    rack: str = ""
    obstacle: str = ""
    """Why it can't be a member."""


_decode = msgspec.msgpack.Decoder(Card).decode


def read_card(told: bytes | None) -> Card | None:
    """Return a node's card; None for one of an older version, or never heard of."""
    try:
        return None if told is None else _decode(told)
    except msgspec.DecodeError:
        return None


def card_of_lost_home(place: Place, node: str) -> Card:
    """Return what a node says of a home that it stands in for."""
    return Card(place, record=place.etcd, obstacle=f"is lost, and {node} has taken over its jobs")


class MemberStatus(msgspec.Struct, frozen=True):
    """A host that keeps the records. `well`: they can be read and written there; it may be `away` itself."""

    node: str
    well: bool
    away: bool


class ProtectionStatus(msgspec.Struct, frozen=True):
    """How many hosts may be lost without losing a job, as far as this node knows. `unprotected`: homes whose jobs would
    be lost with their host; `moving`: those whose record is on its way to where it belongs; `own_etcd`: those whose
    record is in an etcd that their configuration names; `away`: hosts that are lost, or whose agent is off, also where
    another node carries on their jobs.
    """

    protected: bool
    hosts_that_may_be_lost: int
    members: tuple[MemberStatus, ...]
    unprotected: tuple[str, ...]
    moving: tuple[str, ...]
    own_etcd: tuple[str, ...]
    away: tuple[str, ...]


class Cards:
    """All nodes' cards, as this one's gossip has them just now."""

    def __init__(self, gossip: GossipService) -> None:
        self._gossip = gossip

    def tell(self, card: Card) -> None:
        """Publish this node's."""
        try:
            self._gossip.set_state(KEY, msgspec.msgpack.encode(card))
        except InvalidState as error:
            log.error("cannot publish this node's high availability status", why=str(error))

    def of(self, name: str) -> Card | None:
        """Return a node's card; see read_card."""
        return read_card(self._gossip.state_of(name).get(KEY))

    def all(self) -> dict[str, Card | None]:
        """Return every known node's, that of lost ones included."""
        return {member.name: self.of(member.name) for member in self._gossip.members()}

    def alive(self) -> set[str]:
        """Return the nodes whose own agent can be asked, and not one that stands in for it."""
        alive = {member.name for member in self._gossip.members() if member.state in (Status.ALIVE, Status.SUSPECT)}
        return {name for name in alive if (card := self.of(name)) is None or card.port}

    def away(self) -> list[str]:
        """Return all others."""
        return sorted(self.all().keys() - self.alive())

    def address_of(self, name: str) -> str:
        """Return the address of a node's host."""
        return next(member.address[0] for member in self._gossip.members() if member.name == name)

    def hosts(self) -> list[Host]:
        """Return the hosts that can run a member."""
        alive = self.alive()
        return [
            Host(name, card.rack, name in alive, self._is_draining(name))
            for name, card in self.all().items()
            if card is not None and not card.obstacle
        ]

    def _is_draining(self, name: str) -> bool:
        try:
            return decode_gossip(self._gossip.state_of(name)[REPORT_KEY], Report).draining
        except (KeyError, BadMessage):
            return False

    def status(self, place: Place) -> ProtectionStatus:
        """Return what all cards mean together."""
        alive, cards = self.alive(), self.all()
        members = [
            MemberStatus(
                name, name in alive and (card := cards.get(name)) is not None and card.serves, name not in alive
            )
            for name, _ in (place.members if place.etcd else ())
        ]
        safe = {place.etcd, OPERATORS} - {""}
        unprotected = [name for name, card in cards.items() if card is None or card.record not in safe]
        moving = [name for name in alive if (card := cards[name]) and card.record not in (place.etcd, OPERATORS)]
        to_lose = spare(len(members), sum(member.well for member in members)) if members and not unprotected else 0
        here = {member.name for member in self._gossip.members() if member.state is not Status.LEFT}
        own_etcd = [name for name, card in cards.items() if card and card.record == OPERATORS]
        return ProtectionStatus(
            protected=bool(place.etcd),
            hosts_that_may_be_lost=max(0, to_lose),
            members=tuple(members),
            unprotected=tuple(sorted(unprotected)),
            moving=tuple(sorted(moving)),
            own_etcd=tuple(sorted(own_etcd)),
            away=tuple(sorted(here - alive)),
        )
