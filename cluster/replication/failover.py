"""Decide when this node tries to take over the ledger of another home node.

A ledger needs a failover node if gossip reports that its host has failed. It also needs one if it has unfinished jobs
and no owner, and gossip has no record of its host. That happens after a power failure of all hosts, and after gossip
has forgotten a node that left. The ledger of a removed host needs one only while it has work.

etcd's lock decides which node gets a ledger. Nodes try one after another only to avoid useless attempts.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence

from cluster.hosts import Host

STAGGER_S = 3.0
DISCOVERY_S = 10.0
"""The additional delay for a host that gossip has no record of. It may be starting at the same time as this one."""


def failover_states(
    states: Mapping[str, str],
    removed: Mapping[str, Host],
    waiting: Collection[str],
    stopped: Collection[str] = (),
    asleep: Mapping[str, bool] = {},
) -> dict[str, str]:
    """Return the gossip `states` as the planner must see them.

    A removed host counts as failed while its ledger has work. Other removed hosts are omitted, and so are the agents
    that are `waiting` for their ledger. Their ledgers are then taken over only if a search finds work.

    `stopped` are the homes whose failover agent is down. They count as failed, because nothing restarts that agent.

    `asleep` states for each sleeping host whether its ledger has work. These hosts are treated like removed ones.
    """
    states = {**states, **dict.fromkeys(stopped, "failed")}
    has_work = {**asleep, **{name: host.has_work for name, host in removed.items()}}
    gone = {name for name in has_work if states.get(name) not in ("alive", "suspect")}
    present = {name: state for name, state in states.items() if name not in gone and name not in waiting}
    return present | {name: "failed" for name in sorted(gone) if has_work[name]}


class FailoverPlanner:
    """The failover decisions of node `name`. A home node must have been failed for `after_s`."""

    def __init__(self, name: str, after_s: float) -> None:
        self._name = name
        self._after_s = after_s
        self._due_s: dict[str, float] = {}
        self._taken_over: set[str] = set()
        self._not_replicated: set[str] = set()
        """Failed home nodes whose ledger exists only on their own host."""

    def due_homes(self, now_s: float, states: Mapping[str, str], unowned: Collection[str] = ()) -> list[str]:
        """Return the home nodes that this node should try to take over now.

        `states` are the gossip states by node. `unowned` are the homes with work and no holder in etcd.
        """
        if not (unowned or self._due_s or self._not_replicated or "failed" in states.values()):
            return []
        delays_s = {name: self._after_s + DISCOVERY_S for name in unowned if name not in states}
        delays_s |= {name: self._after_s for name, state in states.items() if state == "failed"}
        delays_s.pop(self._name, None)
        self._not_replicated &= delays_s.keys()
        self._due_s = {
            name: self._due_s.get(name, now_s + delay_s)
            for name, delay_s in delays_s.items()
            if name not in self._not_replicated
        }
        alive = sorted({self._name, *(name for name, state in states.items() if state == "alive")})
        return [
            name
            for name, due_s in sorted(self._due_s.items())
            if name not in self._taken_over and now_s >= due_s + STAGGER_S * _position(name, self._name, alive)
        ]

    def on_started(self, home: str) -> None:
        self._taken_over.add(home)

    def on_finished(self, home: str, *, is_replicated: bool = True) -> None:
        """Record that a takeover has finished or failed. The delay starts again."""
        self._taken_over.discard(home)
        self._due_s.pop(home, None)
        if not is_replicated:
            self._not_replicated.add(home)


def _position(home: str, node_name: str, alive: Sequence[str]) -> int:
    """Return how many live nodes try to take over `home` before this node. The order differs for each home node."""
    return sorted(alive, key=lambda name: hashlib.blake2b(f"{home} {name}".encode()).digest()).index(node_name)
