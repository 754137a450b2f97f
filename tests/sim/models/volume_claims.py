"""Run concurrent claims of one volume under message loss, clock skew and a tombstone that some nodes have missed.

    violations = run_claims(seed=7)

The simulation checks these guarantees:

- Every claim finishes with a registry entry that names a node.
- All claimants whose arbiter responded get the same node, unless another claimant had to decide alone.
- The replicas agree after they have exchanged their entries.
"""

import random
from typing import NamedTuple

from scheduler.core.replicated_map import ReplicatedMap
from scheduler.volume_claims import Phase, VolumeClaim

KEY = "ana/data"
NODES = ("n1", "n2", "n3", "n4", "n5")
SKEW_MAX = 100


class Entry(NamedTuple):
    """A registry entry. An empty `node` is a tombstone."""

    version: int
    node: str


def _node_of(replica: ReplicatedMap[Entry]) -> str:
    return (replica.entry(KEY) or Entry(0, "")).node


def run_claims(seed: int) -> list[str]:
    """Run one simulation, and return the violations."""
    rng = random.Random(seed)
    loss = rng.choice((0.0, 0.0, 0.3))
    replicas = {name: ReplicatedMap[Entry](lambda _: KEY, lambda entry: entry, lambda _: 0.0) for name in NODES}
    for name in rng.sample(NODES, rng.randrange(len(NODES))):
        replicas[name].store_newer([Entry(SKEW_MAX // 2, "")])
    claims = {name: VolumeClaim(KEY, name, NODES) for name in rng.sample(NODES, 3)}
    broadcasts: list[tuple[str, Entry]] = []
    results = {}
    any_alone = False
    while claims:
        if broadcasts and rng.random() < 0.5:
            name, entry = broadcasts.pop(rng.randrange(len(broadcasts)))
            replicas[name].store_newer([entry])
            continue
        name, claim = rng.choice(sorted(claims.items()))
        any_alone = any_alone or claim.phase is Phase.DECIDE_ALONE
        own = replicas[name]
        arbiter = replicas[claim.recipient]
        proposal = Entry(max((own.entry(KEY) or Entry(0, "")).version + 1, rng.randrange(SKEW_MAX)), name)
        request_lost, response_lost = (own is not arbiter and rng.random() < loss for _ in range(2))
        if not request_lost and not _node_of(arbiter) and arbiter.store_newer([proposal]):
            broadcasts += [(other, proposal) for other in NODES if rng.random() >= loss]
        if request_lost or response_lost:
            claim.on_unreachable()
        else:
            own.store_newer(arbiter.entries())
            claim.on_response(_node_of(own))
        if not claim.recipient:
            results[name] = _node_of(own)
            del claims[name]
    everything = [entry for replica in replicas.values() for entry in replica.entries()]
    for replica in replicas.values():
        replica.store_newer(rng.sample(everything, len(everything)))
    checks = {
        f"a claim has no result: {results}": all(results.values()),
        f"the claimants disagree: {results}": any_alone or len(set(results.values())) == 1,
        "the replicas differ": len({replica.replica_digest for replica in replicas.values()}) == 1,
    }
    return [text for text, holds in checks.items() if not holds]
