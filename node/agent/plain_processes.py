"""Decide whose tasks may run as plain processes, which have the agent's account and can read the cluster key."""

import os
import time

from node.agent.parts import BaseParts
from node.base import lab_hints
from node.config.agent import AgentConfig
from node.containers.allocations.resources.allowances import NotAllowed
from node.host.accounts import account_of
from node.security.tokens import Role
from scheduler.placement.requirements import PLAIN_PROCESSES


def restriction(config: AgentConfig, runtime_name: str) -> str:
    """Return the reason why this node runs only the tasks of administrators, with its fix, or ""."""
    if runtime_name != PLAIN_PROCESSES:
        return ""
    rule = f"Node {config.node_name} has no containers, so only administrators can run programs there"
    if os.geteuid() == 0:
        return f"{rule}: they would run as root. An operator can install LXC, or run the agent as a regular user."
    if config.runtime.kind != PLAIN_PROCESSES:
        return f'{rule}: they would have the agent\'s account. To accept that, set runtime.kind = "process".'
    return ""


def check_owner(config: AgentConfig, base: BaseParts, owner: str) -> None:
    """Raise NotAllowed if this node may not start a user's task.

    Admission refuses such work earlier, but not if it was stored or was submitted to another node.
    """
    reason = restriction(config, base.runtime.name)
    if reason and not _is_administrator(base, owner):
        raise NotAllowed(reason)


def _is_administrator(base: BaseParts, user: str) -> bool:
    own_account = account_of(os.geteuid())
    if user == "root" or (own_account is not None and user == own_account.name):
        return True
    if user == lab_hints.ADMINISTRATOR and lab_hints.AGENT_VARIABLE in os.environ:  # Its token is not registered.
        return True
    tokens = base.tokens.seen(time.time(), base.key_rotation.key_ids())
    return any(token.name == user and token.role is Role.ADMIN for token in tokens)
