"""Collect the nodes' reports about broken links on request. `cluster/gossip/links.py` makes the reports."""

from collections.abc import Callable, Sequence

from cluster.gossip.links import BrokenLink, LinkReport, broken_links
from node.peers.fan_out import fan_out
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers

METHOD = Method("links", msgpack(str), msgpack(LinkReport))
"""Return the report of the named node. Any other node relays the call."""
TIMEOUT_S = 2.0


def serve_link_reports(peers: Peers, local_report: Callable[[], LinkReport]) -> None:
    async def respond(_sender: str, node: str) -> LinkReport:
        if node == peers.name:
            return local_report()
        return await peers.call(node, METHOD, node, TIMEOUT_S)

    peers.register(METHOD, respond)


async def find_broken_links(peers: Peers, others: Sequence[str]) -> list[BrokenLink]:
    """Return the broken links among this node and `others`, with one call for each node."""
    reports: dict[str, LinkReport] = {}
    hosts = {peers.name, *others}

    async def fetch(node: str) -> None:
        receiver = node
        if node in reports.get(peers.name, {}):
            relays = (name for name, report in reports.items() if node not in report)
            receiver = next(relays, node)
        report = await peers.call(receiver, METHOD, node, TIMEOUT_S)
        reports[node] = {peer: receives for peer, receives in report.items() if peer in hosts}

    await fan_out([peers.name], fetch)
    cut_off = reports.get(peers.name, {})
    await fan_out((node for node in others if node not in cut_off), fetch)
    await fan_out(cut_off, fetch)
    return broken_links(reports)
