"""The part of `fofoca cluster` that lists the data which the loss of one host would destroy."""

from fofoca.documents import ClusterDocument, SingleCopyDocument
from node.base.errors import ApiProblem
from scheduler.model.formatting import abbreviate_list
lazy from fofoca.transport.agents import Agents

NAMES_SHOWN_MAX = 10
KIND_TEXTS = {"files": "uploads or artifacts of", "history": "archived jobs of"}


def fetch(agents: Agents) -> list[SingleCopyDocument] | None:
    """Return the volumes, images and files that have only one copy, or None if the agent cannot list them.

    An agent cannot list them while it is starting.
    """
    try:
        return list(agents.list_cluster_single_copies().json())
    except ApiProblem:
        return None


def describe_archive(status: ClusterDocument) -> list[str]:
    if "archive_copies" not in status:
        return []
    copies = status["archive_copies"]
    shortages = {0: "Some have no copy on a reachable host", 1: "Some have only one copy"}
    state = shortages.get(copies, f"Each has {copies} or more copies")
    return [f"The job archive has {status['archived_jobs']:,} finished jobs. {state}."]


def describe(copies: list[SingleCopyDocument] | None) -> list[str]:
    """Return the lines that list this data by host."""
    if copies is None:
        return []
    by_node: dict[str, list[str]] = {}
    for copy in copies:
        if copy.get("lost") or copy.get("backup_unix_s"):
            continue
        kind = KIND_TEXTS.get(copy["kind"], copy["kind"])
        by_node.setdefault(copy["node"], []).append(f"{kind} {copy['name']}")
    lines = ["Losing a host's disk loses the task logs and events that are stored there."]
    if by_node:
        lines.append("It also loses this data, which has no second copy:")
    lines += (f"  {node}: {abbreviate_list(names, NAMES_SHOWN_MAX)}" for node, names in sorted(by_node.items()))
    return lines
