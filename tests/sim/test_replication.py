"""The state machines of the managed etcd keep their guarantees under faults, and the simulation detects violations."""

from collections import Counter

import pytest

from cluster.replication import planner, reconciler
from scheduler import volume_claims
from scheduler.volume_claims import Phase, Response
from tests.sim.models.replication import ReplicationWorld
from tests.sim.models.volume_claims import run_claims

SEEDS = range(25)


@pytest.mark.slow
def test_etcd_loses_nothing_and_returns_to_full_redundancy() -> None:
    counts = Counter[str]()
    for seed in SEEDS:
        world = ReplicationWorld(seed)
        assert world.run() == [], f"seed {seed}"
        counts += world.counts
    assert {"move", "reinstall", "damage", "retire", "cut_power_and_destroy", "downgrade"} <= counts.keys()


@pytest.mark.parametrize(
    ("module", "name", "replacement"),
    [(reconciler, "_has_data", lambda *_: False), (planner, "LOST_S", 1e9)],
    ids=["addresses are not updated", "lost members are not rebuilt"],
)
def test_simulation_detects_a_broken_rule(
    monkeypatch: pytest.MonkeyPatch, module: object, name: str, replacement: object
) -> None:
    monkeypatch.setattr(module, name, replacement)
    assert any(ReplicationWorld(seed).run() for seed in SEEDS)


def test_concurrent_volume_claims_agree_and_need_the_retry_after_a_tombstone(monkeypatch: pytest.MonkeyPatch) -> None:
    assert [(seed, found) for seed in range(500) if (found := run_claims(seed))] == []
    monkeypatch.setitem(volume_claims.TRANSITIONS[Phase.ASK_ARBITER], Response.OUTDATED, Phase.DONE)
    assert any(run_claims(seed) for seed in range(500))
