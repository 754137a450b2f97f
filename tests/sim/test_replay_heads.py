"""The simulator's queues protect each node for the best-ranked job that is waiting for it, as the agents do."""

from random import Random

import pytest

from scheduler.model.settings import Partition, Ranking
from sim.replay.agents_queue import AgentsQueue
from sim.replay.fast_queue import FastQueue, JobCache
from sim.replay.job_resolver import Rules
from sim.replay.job_shapes import Host
from sim.replay.jobs import replay_jobs
from sim.replay.workload import Details, Job, Workload
from tests.scheduler.queue.mixed_site import on_nodes

HOSTS = [Host(name, 4) for name in "abc"]
SETTINGS = [
    ("ranking/default", Ranking(share_s=0)),
    *((f"partition/{nodes}", Partition(constraints=on_nodes(*nodes))) for nodes in ("a", "b", "c", "ab", "bc")),
]
Row = tuple[float, str, int, float]
"""A job's submission time, partition, cores and run time."""

pytestmark = pytest.mark.parametrize("is_fast", [False, True], ids=["agents", "fast"])


def starts_s(rows: list[Row], is_fast: bool) -> dict[Row, float | None]:
    rows = sorted(rows)
    work = Workload("rows")
    for number, (at_s, _, cores, run_s) in enumerate(rows):
        work.append(Job(number, at_s, run_s, run_s, cores, 0))
    rules = Rules(lambda number: Details("ana", "", rows[number][1]), SETTINGS)
    planner = FastQueue(HOSTS, rules, JobCache()) if is_fast else AgentsQueue(HOSTS, rules)
    return dict(zip(rows, replay_jobs(work, 12, "fofoca", planner=planner).starts_s, strict=True))


@pytest.mark.parametrize("seed", range(3))
def test_disjoint_partitions_start_as_they_would_alone(is_fast: bool, seed: int) -> None:
    rng = Random(seed)
    first, second = (
        [(rng.uniform(0, 2000), partition, rng.randint(1, 4), rng.uniform(10, 300)) for _ in range(60)]
        for partition in "ac"
    )
    assert starts_s(first + second, is_fast) == starts_s(first, is_fast) | starts_s(second, is_fast)


@pytest.mark.parametrize(("run_s", "expected_s"), [(100, 100), (950, 1200)], ids=["before", "after"])
def test_head_is_planned_around_a_better_head_on_a_common_node(is_fast: bool, run_s: float, expected_s: float) -> None:
    first = (1, "ab", 8, 200)
    second = (2, "bc", 8, run_s)
    stream = [(at_s, "c", 1, 500) for at_s in range(3, 3000, 70)]
    starts = starts_s([(0, "a", 4, 1000), (0, "c", 1, 100), first, second, *stream], is_fast)
    assert (starts[first], starts[second]) == (1000, expected_s)
