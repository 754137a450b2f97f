"""Test the real rules and packet queue between two nodes, one of which has a single container address."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.network_owners import NETWORK_MARKS, SERVE, Owners

pytestmark = NETWORK_MARKS
REUSED = "10.77.1.2"
COUNT = "table inet count { chain syns { type filter hook forward priority PRIORITY; tcp flags == syn counter; }; }"


@pytest.fixture(scope="module")
def owners(fofoca: CommandLine) -> Iterator[Owners]:
    owners = Owners(fofoca)
    fofoca.ok("lab", "kill", "n1")
    config = Path(f"/run/fofoca-lab-{fofoca.lab}/n1.toml")
    config.write_text(config.read_text().replace("10.77.1.0/24", "10.77.1.0/30"))
    owners.host("n1", "ip", "-4", "address", "flush", "dev", "br0")
    fofoca.ok("lab", "start", "n1")
    eventually("n2 has the new route", lambda: "10.77.1.0/30" in owners.host("n2", "ip", "route").stdout)
    yield owners
    fofoca("lab", "down")


def test_first_packet_arrives_and_next_owner_of_its_address_is_isolated(owners: Owners) -> None:
    def elements(node: str, name: str) -> str:
        rules = owners.host(node, "nft", "list", "sets", "inet").stdout
        return "".join(re.findall(rf"set {name} {{[^}}]*", rules))

    def connects(user: str, target: str) -> bool:
        return owners.outcome(user, "n1", f"nc -w 3 {target} 80 </dev/null | grep served") == 0

    def attempts(node: str) -> int:
        return int(re.findall(r"packets (\d+)", owners.host(node, "nft", "list", "table", "inet", "count").stdout)[0])

    owners.host("n1", "nft", COUNT.replace("PRIORITY", "-100"))
    owners.host("n2", "nft", COUNT.replace("PRIORITY", "100"))
    anns, bobs = (
        owners.wait_until_running(owners.run(user, "n2", SERVE), user)["addresses"][0] for user in ("ann", "bob")
    )
    # The client runs until n2's agent is dead, so that n2 cannot receive the withdrawal of its address.
    client = owners.run("ann", "n1", f"nc -w 3 {anns} 80 </dev/null; exec sleep 600", "--stop-grace", "0s")
    eventually("Ann reaches her own container", lambda: "served" in owners.output(client, "ann"))
    assert attempts("n1") == attempts("n2") > 0, "no packet was dropped"
    for node in ("n1", "n2"):
        owners.host(node, "nft", "delete table inet count")
    owners.lab.ok("lab", "kill", "n2")
    owners.ann.ok("cancel", client)
    assert not connects("bob", anns)
    assert REUSED in elements("n2", "peers4"), "n2 still attributes the address to Ann"
    assert REUSED in elements("n1", "fenced4")
    owners.lab.ok("lab", "start", "n2")
    eventually("Bob reaches his own container", lambda: connects("bob", bobs))
    assert not connects("bob", anns)


def test_reused_address_keeps_its_mac_address(owners: Owners) -> None:
    run = ("run", "--image", "busybox", "--constraint", "node=n1", "--", "cat", "/sys/class/net/eth0/address")
    first = owners.lab.ok(*run).out
    assert first.count(":") == 5
    assert owners.lab.ok(*run).out == first
