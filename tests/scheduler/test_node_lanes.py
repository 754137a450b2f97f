"""A lane of the timeline has a bounded number of bars, however many tasks it stands for."""

import random

import pytest

from scheduler.model.resources import Resources
from scheduler.queries.node_lanes import BARS_MAX, LANES_MAX, Bar, LaneQuery, Lanes


@pytest.mark.parametrize("longest_s", [1, 100, 3000])
def test_merged_bars_keep_all_tasks_and_their_load(longest_s):
    rng = random.Random(longest_s)
    nodes = {f"n{number}": Resources() for number in range(LANES_MAX)}
    query = LaneQuery(from_unix_s=0, now_unix_s=3600, to_unix_s=7200, nodes=nodes)
    bars = []
    for job in range(1, 2001):
        start_s = rng.uniform(0, 3600 - longest_s)
        span = {"start_unix_s": start_s, "end_unix_s": start_s + rng.uniform(0, longest_s)}
        state = "succeeded" if job > 1 else "failed"
        bars.append(Bar(node="n1", job=job, name="step", owner="ana", state=state, share=0.01, **span))
    lanes = Lanes(query)
    lanes.add(bars)
    merged = lanes.bars()
    assert len(merged) <= BARS_MAX // LANES_MAX
    assert sum(bar.tasks for bar in merged) == len(bars)
    assert sum(map(query.area, merged)) == pytest.approx(sum(map(query.area, bars)), rel=0.02)
    assert [bar.job for bar in merged if bar.state == "failed"] == [1]
    assert {bar.job for bar in merged if bar.tasks > 1} == {0}
