"""Fetch a snapshot of the live cluster for the simulator, page by page from each node."""

import sys
import time
from collections.abc import Callable, Sequence

from fofoca.documents import NodeDocument
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import ApiProblem, ClientError
lazy from scheduler.snapshot import NodeSnapshot
lazy from sim.planning.live_snapshot import Live, decode_page, merge_pages

PAGES_MAX = 100_000


def fetch_snapshot() -> Live:
    """Request a snapshot from every node. Unreachable nodes are listed in the snapshot's `missing` field and on stderr.

    Raises CommandError if the caller is not an operator.
    """
    agents = connect.agents()

    def fetch_page(name: str, after: int) -> bytes | None:
        try:
            return agents.get_node_snapshot(name, after=after, all_fields=1).body  # Release 0.10 needs it.
        except ClientError as error:
            if isinstance(error, ApiProblem) and error.status == 403:
                raise CommandError(f"Only operators can take a snapshot of the cluster: {error}") from None
            return None

    return assemble_snapshot(agents.list_nodes().json(), fetch_page)


def assemble_snapshot(nodes: Sequence[NodeDocument], fetch_page: Callable[[str, int], bytes | None]) -> Live:
    states = {node["name"]: node["state"] for node in nodes}
    taken_unix_s = time.time()
    snapshots = []
    missing = []
    ignored: set[str] = set()
    for name in sorted(states):
        pages: list[NodeSnapshot] = []
        after: int | None = 0
        while after is not None and len(pages) < PAGES_MAX and (body := fetch_page(name, after)):
            pages.append(decode_page(body, ignored))
            after = pages[-1].next
        if after is None:
            snapshots.append(merge_pages(pages))
        else:
            missing.append(name)
    asleep = {report.node: (report, leader) for leader in snapshots for report in leader.asleep}
    for name in sorted(asleep.keys() & missing):  # Planners must count these hosts, because work would wake them.
        report, leader = asleep[name]
        snapshots.append(NodeSnapshot(name, leader.unix_s, report=report, rules=leader.rules, settings=leader.settings))
        states[name] = "alive"
    taken_over = {node["name"] for node in nodes if node.get("stand_in")}
    missing = [name for name in missing if name not in asleep or name in taken_over]
    if ignored:
        raise CommandError(
            f"Cannot take a snapshot: it would omit these options and settings of a newer release: "
            f"{', '.join(sorted(ignored))}. Upgrade this command."
        )
    if missing:
        print(
            f"fofoca: no response from {', '.join(missing)}, so their jobs are missing from the snapshot",
            file=sys.stderr,
        )
    return Live(taken_unix_s=taken_unix_s, states=states, missing=tuple(missing), nodes=tuple(snapshots))
