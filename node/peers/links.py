"""Collect the nodes' reports about broken links on request. `cluster/gossip/links.py` makes the reports."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cluster.gossip.links import BrokenLink, LinkReport, broken_links
from node.base import logs
from node.base.errors import NodeError
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers, call_all

METHOD = Method("links", msgpack(str), msgpack(LinkReport))
"""Return the report of the named node. Any other node relays the call."""
TIMEOUT_S = 2.0

log = logs.get("gossip")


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
        try:
            report = await peers.call(receiver, METHOD, node, TIMEOUT_S)
        except NodeError as error:
            log.debug("cannot fetch a node's broken links", node=node, why=str(error))
        else:
            reports[node] = {peer: receives for peer, receives in report.items() if peer in hosts}

    await fetch(peers.name)
    cut_off = reports.get(peers.name, {})
    await call_all((node for node in others if node not in cut_off), fetch)
    await call_all(cut_off, fetch)
    return broken_links(reports)
