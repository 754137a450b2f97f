"""Tests for deriving the unreachable hosts from all nodes' gossiped status, including hosts that another node has taken
over.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from cluster import Member, Status
from node.ledger.managed_etcd.ha_status import KEY, HaNodeStatus, HaStatusTable, failover_status
from node.ledger.managed_etcd.ledger_location import LedgerLocation

LOCATION = LedgerLocation().successor("e1", {"n1": "https://n1"})


class Gossip:
    def __init__(self, **nodes: tuple[Status, HaNodeStatus]) -> None:
        self._nodes = nodes

    def members(self) -> Sequence[Member]:
        return [Member(name, ("n", 1), status, 1, 1, 0.0) for name, (status, _) in self._nodes.items()]

    def state_of(self, name: str) -> Mapping[str, bytes]:
        return {KEY: msgspec.msgpack.encode(self._nodes[name][1])}

    def set_state(self, key: str, value: bytes | None, often: bool = False) -> None:
        raise AssertionError("nothing is told here")

    def subscribe(self, on_member: object, on_state: object) -> None:
        raise AssertionError("nothing is heard here")


def test_failed_and_taken_over_hosts_are_unreachable_but_departed_hosts_are_not() -> None:
    member_status = HaNodeStatus(LOCATION, record="e1", member_of="e1", serves=True, port=7947)
    statuses = HaStatusTable(
        Gossip(
            n1=(Status.ALIVE, member_status),
            n2=(Status.FAILED, member_status),
            n3=(Status.ALIVE, failover_status(LOCATION, "n1")),
            n4=(Status.DOWN, member_status),
            n5=(Status.LEFT, member_status),
        )
    )
    assert statuses.status(LOCATION).away == ("n2", "n3", "n4")
