"""`fofoca cluster` and `fofoca events` show which part of the network has failed."""

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import with_shell


@with_shell
def test_cluster_reports_broken_links_on_every_node(shell):
    shell.start_cluster([HostSpec()] * 3)
    shell.cluster.network._cut.add(("n2", "n1"))
    shell.advance(50)
    for node in shell.cluster.hosts:
        assert "Packets from n2 do not reach n1" in shell.at(node).ok("cluster").out

    shell.cluster.network.partition(["n1"], ["n2"])
    shell.advance(15)
    assert shell.ok("cluster", "--json").json["broken_links"] == [{"source": "n1", "target": "n2", "direction": "both"}]

    shell.cluster.heal()
    shell.advance(3)
    assert "broken_links" not in shell.ok("cluster", "--json").json


@with_shell
def test_claims_of_an_isolated_node_are_shown_as_its_own(shell):
    shell.start_cluster([HostSpec()] * 4)
    shell.cluster.network.partition(["n3"], ["n1", "n2", "n4"])
    shell.advance(90)
    shell.cluster.heal()
    shell.advance(40)

    output = shell.ok("events", "--kind", "node").out
    events = [line.split(maxsplit=3)[2:] for line in output.splitlines()]
    assert [node for node, text in events if "failed" in text or text == "back"] == ["n3", "n3"], output
    assert {node for node, text in events if text.startswith("unreachable from n3")} == {"n1", "n2", "n4"}, output
