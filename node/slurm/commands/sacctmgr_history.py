"""The rows of `sacctmgr show event` and `sacctmgr show transaction`, from the cluster's event log."""

from __future__ import annotations

from collections.abc import Iterator

from node.slurm.agent_client import AgentClient
from node.slurm.cluster_name import cluster_name
from node.slurm.output.job_columns import format_timestamp
from node.slurm.output.node_outages import outages


def event_rows(agent: AgentClient) -> Iterator[dict[str, str]]:
    """Yield one row for each period in which a node was unavailable."""
    for outage in outages(agent.events("node")):
        yield {
            "cluster": cluster_name(),
            "nodename": outage.node,
            "timestart": format_timestamp(outage.start_unix_s),
            "timeend": format_timestamp(outage.end_unix_s, "Unknown"),
            "state": outage.state,
            "reason": outage.reason,
            "user": outage.user,
        }


def transaction_rows(agent: AgentClient) -> Iterator[dict[str, str]]:
    for event in agent.events("setting"):
        name, _, info = event["text"].partition(" ")
        action = "Remove" if event["kind"] == "setting.removed" else "Modify"
        when = format_timestamp(event["unix_s"])
        yield {"time": when, "action": action, "actor": event.get("by", ""), "where": name, "info": info}
