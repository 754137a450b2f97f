"""The rows of `sacctmgr show event` and `sacctmgr show transaction`, from the cluster's event log."""

from __future__ import annotations

from collections.abc import Iterator

from node.slurm.cluster_name import cluster_name
from node.slurm.commands.agent_client import AgentClient
from node.slurm.job_columns import format_timestamp

EVENTS_MAX = 1000
_BEGINS = {"down": "DOWN", "lost": "DOWN", "left": "DOWN", "unfit": "FAIL", "cordoned": "DRAIN"}
_ENDS = {"back": "DOWN", "joined": "DOWN", "fit": "FAIL", "uncordoned": "DRAIN"}


def event_rows(agent: AgentClient) -> Iterator[dict[str, str]]:
    """Return one row for each period in which a node was unavailable."""
    rows: list[dict[str, str]] = []
    ongoing: dict[tuple[str, str], dict[str, str]] = {}
    for event in agent.list_events(kind="node", limit=EVENTS_MAX):
        node, when, kind = event.get("node", ""), format_timestamp(event["unix_s"]), event["kind"].partition(".")[2]
        if (state := _BEGINS.get(kind)) and (node, state) not in ongoing:
            row = {"cluster": cluster_name(), "nodename": node, "timestart": when, "timeend": "Unknown", "state": state}
            rows.append(ongoing.setdefault((node, state), row | {"reason": event["text"], "user": event.get("by", "")}))
        elif ended := ongoing.pop((node, _ENDS.get(kind, "")), None):
            ended["timeend"] = when
    return iter(rows)


def transaction_rows(agent: AgentClient) -> Iterator[dict[str, str]]:
    for event in agent.list_events(kind="setting", limit=EVENTS_MAX):
        name, _, info = event["text"].partition(" ")
        action = "Remove" if event["kind"] == "setting.removed" else "Modify"
        when = format_timestamp(event["unix_s"])
        yield {"time": when, "action": action, "actor": event.get("by", ""), "where": name, "info": info}
