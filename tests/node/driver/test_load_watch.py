"""Tests for the cluster load history that every node stores.

It stays bounded and tolerates restarts, gaps and clock jumps.
"""

from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.driver.load_history import GOSSIP_KEY, LoadHistory
from node.driver.trends import SPANS, LoadSample, Trend
from scheduler.model.job import ArrayRange
from tests.scheduler.cluster import MIB, SPEC, Cluster

AT_S = 1_800_000_000.0


def test_load_history_interval_sums_its_samples_and_next_interval_starts_empty() -> None:
    trend = Trend()
    for second, used in ((0, 100), (15, 300), (60, 500)):
        trend.add(AT_S + second, LoadSample(nodes=1, used_cpu_milli=used, ended=2))
    first, second = trend.steps("hours", AT_S + 60)
    assert (first.samples, first.sum.used_cpu_milli, first.sum.ended) == (2, 400, 4)
    assert (second.number, second.samples, second.sum.used_cpu_milli) == (first.number + 1, 1, 500)
    assert [step.samples for step in trend.steps("week", AT_S + 60)] == [3]


@given(st.lists(st.tuples(st.integers(-90_000, 90_000), st.integers(0, 9)), max_size=60))
def test_load_history_stays_ordered_and_bounded_despite_clock_jumps(moves: list[tuple[int, int]]) -> None:
    trend = Trend()
    now_s = AT_S
    for move_s, ended in moves:
        now_s += move_s
        trend.add(now_s, LoadSample(ended=ended))
        for name, (step_s, count) in SPANS.items():
            numbers = [step.number for step in trend.steps(name, now_s)]
            assert numbers == sorted(set(numbers))
            assert numbers[-1] == now_s // step_s
            assert numbers[0] > now_s // step_s - count
    assert Trend(trend.dump()).dump() == trend.dump()


def test_week_of_samples_stays_small() -> None:
    trend = Trend()
    for minute in range(0, 8 * 1440, 5):
        trend.add(AT_S + 60 * minute, LoadSample(*[1 << 40] * 12))
    dumped = trend.dump()
    assert {name: len(steps) for name, steps in dumped.items()} == {"hours": 180, "day": 96, "week": 168}
    assert sum(len(step) for steps in dumped.values() for step in steps) < 60_000


class SharedGossip:
    """The gossiped state of all nodes. Every update is immediately visible to every node."""

    def __init__(self) -> None:
        self.states: dict[str, dict[str, bytes]] = defaultdict(dict)

    def of(self, name: str) -> NodeGossip:
        return NodeGossip(self, name)


class NodeGossip:
    def __init__(self, gossip: SharedGossip, name: str) -> None:
        self._gossip = gossip
        self._name = name

    def set_state(self, key: str, value: bytes | None, often: bool = False) -> None:
        assert value is not None
        self._gossip.states[self._name][key] = value

    def state_of(self, name: str) -> Mapping[str, bytes]:
        return self._gossip.states[name]


@pytest.fixture
def cluster() -> Cluster:
    return Cluster(run_mean_s=2.0)


async def test_every_node_stores_cluster_and_local_load_across_restart(cluster: Cluster, tmp_path: Path) -> None:
    gossip = SharedGossip()
    names = ("n1", "n2", "n3")
    watches = {name: LoadHistory(tmp_path / name, cluster.agent(name), gossip.of(name), lambda: AT_S) for name in names}

    def sample_all() -> None:
        for watch in watches.values():
            watch.sample()
            watch.publish()

    sample_all()
    cluster.submit("n1", msgspec.structs.replace(SPEC, array=ArrayRange(0, 8)))
    cluster.run(0.5)
    sample_all()
    cluster.run(60.0)
    sample_all()  # Other nodes' completions arrive one round later.
    sample_all()
    for name, watch in watches.items():
        (cluster_step,) = watch.cluster.steps("hours", AT_S)
        assert (cluster_step.sum.nodes, cluster_step.sum.ended) == (4 * 3, 9), name
        assert cluster_step.sum.permitted_memory_bytes == 4 * 3 * 1024 * MIB
        assert cluster_step.sum.committed_cpu_milli > 0
    local_loads = [watch.local.steps("hours", AT_S)[0].sum for watch in watches.values()]
    assert sum(load.ended for load in local_loads) == 9
    watches["n1"].save()
    again = LoadHistory(tmp_path / "n1", cluster.agent("n1"), gossip.of("n1"), lambda: AT_S)
    assert again.cluster.steps("week", AT_S) == watches["n1"].cluster.steps("week", AT_S)


async def test_corrupt_file_and_unknown_gossip_format_are_ignored(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "load").write_bytes(b"\x92\x81\xa5hours\x91\xc4\x03abc\x80")
    gossip = SharedGossip()
    gossip.states["n2"][GOSSIP_KEY] = b"what a later release may say"
    watch = LoadHistory(tmp_path / "load", cluster.agent("n1"), gossip.of("n1"), lambda: AT_S)
    assert watch.local.steps("hours", AT_S) == []
    watch.sample()
    assert watch.cluster.steps("hours", AT_S)[0].sum.nodes == 3
