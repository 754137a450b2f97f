"""The interface through which a subsystem or an optional feature attaches itself to the agent."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio

from cluster.problems.facts import Facts
from node.agent.edges import Edges
from node.api.framework.providers import Providers
from node.config.agent import AgentConfig
from node.driver.ingress import Ingress
from node.ledger.home_record import RecordLocator
from node.operations.runner import Send
from node.volumes.backups import Backups

type HostReasons = Callable[[], dict[str, str]]


@dataclass
class Wiring:
    nursery: trio.Nursery
    """Runs tasks until the agent has left the cluster."""
    config: AgentConfig
    edges: Edges
    location: RecordLocator
    """Determines where the ledgers of home nodes are stored."""
    send: Send
    """Sends a request to this node's API."""
    api: Providers = field(default_factory=Providers)
    host_tasks: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Supervised tasks that run while the agent serves requests. A failover agent does not run them."""
    copiers: list[Callable[[], Awaitable[int]]] = field(default_factory=list)
    """For each kind of content, the function that copies it to other hosts before this one sleeps."""
    needed_hosts: list[HostReasons] = field(default_factory=list)
    """The functions that return why hosts must be awake."""
    duties: list[HostReasons] = field(default_factory=list)
    """Like `needed_hosts`, but these reasons also forbid a sleep by hand."""
    fact_sources: list[Callable[[Facts], Facts]] = field(default_factory=list)
    """The functions that add to the facts from which the problems are derived."""
    backups: Backups = field(default_factory=Backups)
    ingress: Ingress = field(default_factory=Ingress)
