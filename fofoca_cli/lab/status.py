"""Inspect a running lab: its agents, their view of the cluster and their logs."""

import os
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import cycle, islice
from pathlib import Path

from fofoca.documents import NodeDocument
from fofoca.transport.agents import Agents, parse_address
from fofoca_cli.lab import cleanup, state
from fofoca_cli.lab.errors import LabFailure, LabMisuse
from fofoca_cli.lab.state import Lab, LabNode
from node.base.errors import AgentUnreachable, ApiProblem

POLL_S = 0.1
POLL_PER_NODE_S = 0.005
CHECKS_PER_POLL = 4
POLLS_AT_ONCE = 8
REQUEST_TIMEOUT_S = 2.0
LOG_LINES_SHOWN = 8
EXITED_AFTER_S = 1.0
"""How long an agent must be missing before it counts as exited."""
Progress = Callable[[str], None]


def running() -> Lab:
    """Return the running lab. Raises LabMisuse if there is none."""
    lab = state.load()
    if lab is None:
        raise LabMisuse("No lab is running. Start one with `fofoca lab up`.")
    return lab


def node_of(lab: Lab, name: str) -> LabNode:
    node = lab.node(name)
    if node is None:
        raise LabMisuse(
            f"The lab has no node {name!r}. Its nodes are {', '.join(lab_node.name for lab_node in lab.nodes)}."
        )
    return node


def require_on(node: LabNode) -> None:
    if not state.is_on(node):
        raise LabMisuse(f"Node {node.name} is powered off. Start it with `fofoca lab start {node.name}`.")


def first_on(lab: Lab) -> LabNode:
    """Return the first node that is powered on. Raises LabMisuse if there is none."""
    for node in lab.nodes:
        if state.is_on(node):
            return node
    raise LabMisuse("All nodes are powered off. Start one with `fofoca lab start NODE`.")


def agents(lab: Lab) -> Agents:
    """Return a client for all nodes that are powered on, authenticated as the lab's administrator."""
    addresses = [parse_address(f"unix://{node.api_socket}") for node in lab.nodes if state.is_on(node)]
    return Agents(addresses, lab.token)


def agent_of(lab: Lab, node: LabNode) -> Agents:
    return Agents([parse_address(f"unix://{node.api_socket}")], lab.token)


def view_of(lab: Lab, node: LabNode) -> list[NodeDocument] | None:
    """Return the node list from one node's agent, or None if the agent does not respond."""
    try:
        response = agent_of(lab, node).list_nodes(read_timeout_s=REQUEST_TIMEOUT_S).json()
    except AgentUnreachable, ApiProblem, ValueError:
        return None
    return response if isinstance(response, list) else None


def agent_pid(node: LabNode) -> int:
    """Return the agent's PID in this machine's namespace, or 0 if it is not running."""
    config_path = os.fsencode(node.config)
    for pid in cleanup.children(node.keeper_pid):
        if config_path in cleanup.command_line(pid):
            return pid
    return 0


def last_log_lines(node: LabNode, count: int = LOG_LINES_SHOWN) -> list[str]:
    try:
        lines = Path(node.log).read_text(errors="replace").splitlines()
    except OSError:
        return []
    return lines[-count:]


def require_agents(nodes: Iterable[LabNode]) -> None:
    """Raise LabFailure, with the end of the log, if the agent of any of `nodes` has exited."""
    for node in nodes:
        if _has_exited(node):
            raise LabFailure(f"The agent of {node.name} exited. Its log {node.log} ends with:", last_log_lines(node))


def wait_until_joined(lab: Lab, timeout_s: float, progress: Progress) -> None:
    """Wait until every node sees all others as alive.

    On timeout, raise LabFailure with the log of a node that does not.
    """
    deadline = time.monotonic() + timeout_s
    waiting = list(lab.nodes)
    turns = cycle(lab.nodes)
    while True:
        # Poll only one node until it is ready, because polling all would use the CPU that they need to start.
        if _sees_all(lab, waiting[0]):
            with ThreadPoolExecutor(POLLS_AT_ONCE) as pool:
                ready = list(pool.map(partial(_sees_all, lab), waiting[1:]))
            waiting = [node for node, is_ready in zip(waiting[1:], ready, strict=True) if not is_ready]
        if not waiting:
            return
        # Finding an agent scans all processes, so a large lab's agents are checked in turns.
        require_agents(dict.fromkeys([waiting[0], *islice(turns, CHECKS_PER_POLL)]))
        if time.monotonic() > deadline:
            names = ", ".join(node.name for node in waiting if node is waiting[0] or not _sees_all(lab, node))
            raise LabFailure(
                f"After {timeout_s:g} s, {names} still did not see all nodes. The log of {waiting[0].name} ends with:",
                last_log_lines(waiting[0]),
            )
        progress(f"{len(lab.nodes) - len(waiting)} of {len(lab.nodes)} nodes see all others")
        time.sleep(max(POLL_S, len(waiting) * POLL_PER_NODE_S))


def wait_until_responsive(lab: Lab, node: LabNode, timeout_s: float) -> bool:
    """Wait for a started node to respond. Return False if its agent exits or the timeout expires."""
    deadline_s = time.monotonic() + timeout_s
    seen_s = time.monotonic()
    while view_of(lab, node) is None:
        now_s = time.monotonic()
        if agent_pid(node):
            seen_s = now_s
        if now_s > deadline_s or now_s - seen_s > EXITED_AFTER_S:
            return False
        time.sleep(POLL_S)
    return True


def _has_exited(node: LabNode) -> bool:
    if agent_pid(node):
        return False
    # A process briefly has no command line during exec.
    time.sleep(POLL_S)
    return not agent_pid(node)


def _sees_all(lab: Lab, node: LabNode) -> bool:
    view = view_of(lab, node)
    if view is None:
        return False
    alive = {str(other.get("name")) for other in view if other.get("state") == "alive" and other.get("accepting", True)}
    return {other.name for other in lab.nodes} <= alive
