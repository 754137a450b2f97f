"""The nodes that a site prefers."""

from scheduler.model.report import Report, SiteLoad
from scheduler.model.resources import Resources
from scheduler.placement.node import Node
from scheduler.placement.site_room import move_target, preferred_nodes

MIB = 1 << 20


def node(name: str, size_mib: int = 1000, used_mib: int = 0, **sites: int) -> Node:
    size = Resources(1000, size_mib * MIB)
    load = SiteLoad(
        sites.get("growth", 0) * MIB, 0, sites.get("dormant", 0) * MIB, lacks_addresses="lacks_addresses" in sites
    )
    result = Node(name)
    result.set_report(Report(name, 1, 1, 1, size, size, spare=(1000, (size_mib - used_mib) * MIB), sites=load))
    return result


def preferred(*nodes: Node) -> list[str]:
    return [each.name for each in preferred_nodes(nodes, 100 * MIB)]


def test_site_avoids_dormant_demand_and_scarce_addresses() -> None:
    assert preferred(node("a", dormant=700), node("b", lacks_addresses=1), node("c"), node("d")) == ["c", "d"]
    assert preferred(node("a", dormant=700), node("b", lacks_addresses=1)) == ["a"]


def test_memory_outweighs_addresses() -> None:
    assert preferred(node("a", growth=700), node("b", lacks_addresses=1)) == ["b"]


def test_sites_are_distributed_in_proportion_if_no_node_has_room() -> None:
    assert preferred(node("small", 500, growth=1000), node("large", 2000, growth=4000)) == ["large"]


def test_move_needs_unused_memory_but_ignores_expected_growth() -> None:
    nodes = [node("used", used_mib=600), node("waking", growth=3000)]
    assert move_target(nodes, 100 * MIB, {}) == "waking"
    assert move_target(nodes, 100 * MIB, {"waking": 600 * MIB}) == ""
