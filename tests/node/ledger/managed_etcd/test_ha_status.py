"""Tests for deriving the unreachable hosts from all nodes' gossiped status, including hosts that another node has taken
over.
"""

from collections.abc import Mapping, Sequence

import msgspec

from cluster import Member, Status
from cluster.problems.facts import Facts, HaFacts
from cluster.problems.rules import find_problems
from cluster.replication.model import Fault, HaNodeStatus, LedgerLocation
from fofoca_cli.commands.cluster_status import describe_problems
from fofoca_cli.commands.protection import summary
from node.ledger.managed_etcd.ha_status import KEY, HaStatusTable, failover_status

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


def summary_of(members: Sequence[str], **nodes: HaNodeStatus) -> str:
    location = LedgerLocation().successor("e1", dict.fromkeys(members, "https://host"))
    statuses = HaStatusTable(Gossip(**{name: (Status.ALIVE, status) for name, status in nodes.items()}))
    status = statuses.status(location)
    problems = find_problems(Facts(ha=msgspec.convert(status, HaFacts, from_attributes=True)))
    lines = describe_problems(msgspec.to_builtins(problems))
    return "\n".join([summary({"name": "main", **msgspec.to_builtins(status)}), *lines])


HEALTHY = HaNodeStatus(LOCATION, record="e1", member_of="e1", serves=True, port=7947, etcd_version=(3, 5, 16))
SPARE = msgspec.structs.replace(HEALTHY, member_of="", serves=False)


def test_summary_names_a_broken_member_and_the_host_that_cannot_replace_it() -> None:
    full = msgspec.structs.replace(HEALTHY, serves=False, fault=Fault.DISK_FULL)
    old = msgspec.structs.replace(SPARE, etcd_version=(3, 4, 23))
    text = summary_of(["n1", "n2", "n3"], n1=HEALTHY, n2=HEALTHY, n3=full, n4=old)
    assert "the failure of one more etcd member would pause the cluster" in text
    assert "n3 has no disk space for etcd." in text
    assert "n4 cannot store job records: it has etcd 3.4.23, which cannot join members that run 3.5." in text


def test_summary_names_the_host_that_is_becoming_a_member() -> None:
    assert "Wait until n1 has been added" in summary_of(["n2", "n3"], n1=SPARE, n2=HEALTHY, n3=HEALTHY)


def test_member_that_gossip_has_never_seen_is_unreachable() -> None:
    assert "Cluster main: n1 is unreachable" in summary_of(["n1", "n2", "n3"], n2=HEALTHY, n3=HEALTHY)
