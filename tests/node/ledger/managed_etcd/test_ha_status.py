"""What all nodes' cards say together: which hosts are away, also where another node stands in for one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from cluster import Member, Status
from node.ledger.managed_etcd.ha_status import KEY, Card, Cards, card_of_lost_home
from node.ledger.managed_etcd.ledger_location import Place

PLACE = Place().after("e1", {"n1": "https://n1"})


class Gossip:
    def __init__(self, **nodes: tuple[Status, Card]) -> None:
        self._nodes = nodes

    def members(self) -> Sequence[Member]:
        return [Member(name, ("n", 1), status, 1, 1, 0.0) for name, (status, _) in self._nodes.items()]

    def state_of(self, name: str) -> Mapping[str, bytes]:
        return {KEY: msgspec.msgpack.encode(self._nodes[name][1])}

    def set_state(self, key: str, value: bytes | None, often: bool = False) -> None:
        raise AssertionError("nothing is told here")

    def subscribe(self, on_member: object, on_state: object) -> None:
        raise AssertionError("nothing is heard here")


def test_hosts_are_away_that_are_lost_or_stood_in_for_and_not_those_that_said_goodbye() -> None:
    own = Card(PLACE, record="e1", member_of="e1", serves=True, port=7947)
    cards = Cards(
        Gossip(
            n1=(Status.ALIVE, own),
            n2=(Status.FAILED, own),
            n3=(Status.ALIVE, card_of_lost_home(PLACE, "n1")),
            n4=(Status.DOWN, own),
            n5=(Status.LEFT, own),
        )
    )
    assert cards.status(PLACE).away == ("n2", "n3", "n4")
