"""The interface through which a feature attaches itself to the agent."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio

from node.api.framework.providers import Providers


@dataclass(frozen=True)
class Wiring:
    nursery: trio.Nursery
    """Runs tasks until the agent has left the cluster."""
    api: Providers = field(default_factory=Providers)
    host_tasks: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Supervised tasks that run while the agent serves requests. A failover agent does not run them."""
    copiers: list[Callable[[], Awaitable[int]]] = field(default_factory=list)
    """For each kind of content, the function that copies it to other hosts before this one sleeps."""
