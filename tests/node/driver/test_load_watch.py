"""How full a cluster was is remembered by every node, within bounds, across restarts, gaps and wrong clocks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.driver.load_history import GOSSIP_KEY, LoadWatch
from node.driver.trends import SPANS, Load, Trend
from scheduler.model.job import ArrayRange
from tests.scheduler.test_whole_cluster import MIB, SPEC, Cluster

AT_S = 1_800_000_000.0


def test_a_step_sums_up_its_samples_and_the_next_begins_anew() -> None:
    trend = Trend()
    for second, used in ((0, 100), (15, 300), (60, 500)):
        trend.add(AT_S + second, Load(nodes=1, used_cpu_milli=used, ended=2))
    first, second = trend.steps("hours", AT_S + 60)
    assert (first.samples, first.sum.used_cpu_milli, first.sum.ended) == (2, 400, 4)
    assert (second.number, second.samples, second.sum.used_cpu_milli) == (first.number + 1, 1, 500)
    assert [step.samples for step in trend.steps("week", AT_S + 60)] == [3]


@given(st.lists(st.tuples(st.integers(-90_000, 90_000), st.integers(0, 9)), max_size=60))
def test_whatever_the_clock_does_steps_are_in_order_bounded_and_of_the_past(moves: list[tuple[int, int]]) -> None:
    trend, now_s = Trend(), AT_S
    for move_s, ended in moves:
        now_s += move_s
        trend.add(now_s, Load(ended=ended))
        for name, (step_s, count) in SPANS.items():
            numbers = [step.number for step in trend.steps(name, now_s)]
            assert numbers == sorted(set(numbers))
            assert numbers[-1] == now_s // step_s
            assert numbers[0] > now_s // step_s - count
    assert Trend(trend.dump()).dump() == trend.dump()


def test_a_week_of_samples_stays_small() -> None:
    trend = Trend()
    for minute in range(0, 8 * 1440, 5):
        trend.add(AT_S + 60 * minute, Load(*[1 << 40] * 12))
    kept = trend.dump()
    assert {name: len(steps) for name, steps in kept.items()} == {"hours": 180, "day": 96, "week": 168}
    assert sum(len(step) for steps in kept.values() for step in steps) < 60_000


class Heard:
    """What all nodes say by gossip, heard by all at once."""

    def __init__(self) -> None:
        self.said: dict[str, dict[str, bytes]] = defaultdict(dict)

    def of(self, name: str) -> Voice:
        return Voice(self, name)


class Voice:
    def __init__(self, heard: Heard, name: str) -> None:
        self._heard, self._name = heard, name

    def set_state(self, key: str, value: bytes | None, often: bool = False) -> None:
        assert value is not None
        self._heard.said[self._name][key] = value

    def state_of(self, name: str) -> Mapping[str, bytes]:
        return self._heard.said[name]


@pytest.fixture
def cluster() -> Cluster:
    return Cluster(run_mean_s=2.0)


async def test_every_node_remembers_all_of_them_and_itself_also_after_a_restart(
    cluster: Cluster, tmp_path: Path
) -> None:
    heard, names = Heard(), ("n1", "n2", "n3")
    watches = {name: LoadWatch(tmp_path / name, cluster.agent(name), heard.of(name), lambda: AT_S) for name in names}

    def look() -> None:
        for watch in watches.values():
            watch.sample()
            watch.tell()

    look()
    cluster.submit("n1", msgspec.structs.replace(SPEC, array=ArrayRange(0, 8)))
    cluster.run(0.5)
    look()
    cluster.run(60.0)
    look()  # each hears of the others' ends when they have told them
    look()
    for name, watch in watches.items():
        (all_of_them,) = watch.cluster.steps("hours", AT_S)
        assert (all_of_them.sum.nodes, all_of_them.sum.ended) == (4 * 3, 9), name
        assert all_of_them.sum.permitted_memory_bytes == 4 * 3 * 1024 * MIB
        assert all_of_them.sum.committed_cpu_milli > 0
    own = [watch.own.steps("hours", AT_S)[0].sum for watch in watches.values()]
    assert sum(load.ended for load in own) == 9
    watches["n1"].save()
    again = LoadWatch(tmp_path / "n1", cluster.agent("n1"), heard.of("n1"), lambda: AT_S)
    assert again.cluster.steps("week", AT_S) == watches["n1"].cluster.steps("week", AT_S)


async def test_a_damaged_file_and_strange_words_cost_nothing_but_what_they_told(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "load").write_bytes(b"\x92\x81\xa5hours\x91\xc4\x03abc\x80")
    heard = Heard()
    heard.said["n2"][GOSSIP_KEY] = b"what a later release may say"
    watch = LoadWatch(tmp_path / "load", cluster.agent("n1"), heard.of("n1"), lambda: AT_S)
    assert watch.own.steps("hours", AT_S) == []
    watch.sample()
    assert watch.cluster.steps("hours", AT_S)[0].sum.nodes == 3
