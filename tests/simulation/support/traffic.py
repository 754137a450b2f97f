"""Count the messages between simulated agents."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

from cluster import Gossip
from node.peers.method import Method
from node.peers.rpc import Peers


@dataclass
class Traffic:
    calls: Counter[str] = field(default_factory=Counter)
    """The calls between agents, by method."""
    updates: Counter[str] = field(default_factory=Counter)
    """The changes of gossiped state, by key. Each one reaches all nodes."""


@contextmanager
def counting_traffic() -> Iterator[Traffic]:
    traffic = Traffic()
    call = Peers.call
    set_state = Gossip.set_state

    def counted_call(peers: Peers, node: str, method: Method, *arguments: Any, **options: Any) -> Any:
        traffic.calls[method.name] += 1
        return call(peers, node, method, *arguments, **options)

    def counted_update(gossip: Gossip, now: float, key: str, value: bytes | None, often: bool = False) -> Any:
        if gossip.state_of(gossip.identity.name).get(key) != value:
            traffic.updates[key] += 1
        return set_state(gossip, now, key, value, often)

    with patch.object(Peers, "call", counted_call), patch.object(Gossip, "set_state", counted_update):
        yield traffic
