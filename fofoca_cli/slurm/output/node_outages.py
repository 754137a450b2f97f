"""Derive the periods in which nodes were unavailable from the cluster's event log."""

from collections.abc import Sequence
from dataclasses import dataclass

from fofoca.documents import EventDocument
from scheduler.model.reason_tags import is_set_down, operators_reason, without_down_tag

DETECTION_S = 60.0
"""The two sides of a network partition report each other's failure within this time."""
_BEGINS = {
    "node.down": "DOWN*",
    "node.lost": "DOWN*",
    "node.left": "DOWN*",
    "node.unfit": "FAIL",
    "node.cordoned": "DRAIN",
    "node.draining": "DRAIN",
    "node.drained": "DRAIN",  # Release 0.10 emits it at the start of a drain.
}
_ENDS = {
    # An agent that restarts does not report the end of its predecessor's fault.
    "node.back": ("DOWN*", "FAIL"),
    "node.joined": ("DOWN*",),
    "node.fit": ("FAIL",),
    "node.uncordoned": ("DRAIN", "DOWN"),
}


@dataclass(slots=True)
class Outage:
    """A period in which a node was in one of Slurm's unavailable states. `end_unix_s` is 0 while it lasts."""

    node: str
    state: str
    reason: str
    user: str
    observer: str
    start_unix_s: float
    end_unix_s: float = 0.0


def outages(events: Sequence[EventDocument]) -> list[Outage]:
    """Return the outages in a list of node events, oldest first."""
    periods: list[Outage] = []
    ongoing: dict[tuple[str, str], Outage] = {}
    failures = [event for event in events if event["kind"] == "node.lost"]
    for event in events:
        node = event.get("node", "")
        if event["kind"] == "node.back" and (node, "DOWN*") in ongoing:
            _end_reported_during(ongoing[node, "DOWN*"], ongoing, event["unix_s"])
        for state in _ENDS.get(event["kind"], ()):
            if (node, state) in ongoing:
                ongoing.pop((node, state)).end_unix_s = event["unix_s"]
        if event["kind"] not in _BEGINS:
            continue
        if event["kind"] == "node.lost" and _is_from_isolated_node(event, failures):
            continue
        reason = operators_reason(event["text"]) or event["text"]
        state = "DOWN" if is_set_down(reason) else _BEGINS[event["kind"]]
        if (node, state) not in ongoing:
            periods.append(
                Outage(
                    node=node,
                    state=state,
                    reason=without_down_tag(reason),
                    user=event.get("by", ""),
                    observer=event["source"],
                    start_unix_s=event["unix_s"],
                )
            )
            ongoing[node, state] = periods[-1]
    return periods


def _end_reported_during(isolation: Outage, ongoing: dict[tuple[str, str], Outage], unix_s: float) -> None:
    """End the failures that an unreachable node has reported. Its agent may restart and never report their end."""
    for key, outage in list(ongoing.items()):
        is_reported = outage is not isolation and outage.state == "DOWN*" and outage.observer == isolation.node
        is_mutual = outage.node == isolation.observer
        if is_reported and (is_mutual or outage.start_unix_s >= isolation.start_unix_s):
            ongoing.pop(key).end_unix_s = unix_s


def _is_from_isolated_node(event: EventDocument, failures: Sequence[EventDocument]) -> bool:
    """Return whether a failure was reported from the smaller side of a partition, which loses more nodes."""
    lost_by: dict[str, set[str]] = {}
    for failure in failures:
        if abs(failure["unix_s"] - event["unix_s"]) <= DETECTION_S:
            lost_by.setdefault(failure["source"], set()).add(failure.get("node", ""))
    lost_nodes = lost_by[event["source"]]
    return any(event["source"] in lost_by.get(node, ()) and len(lost_by[node]) < len(lost_nodes) for node in lost_nodes)
