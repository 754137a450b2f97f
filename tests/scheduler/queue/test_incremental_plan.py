"""The incremental backfill plan gives the same starts as a plan that is rebuilt in every pass."""

from random import Random

import pytest

from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.equivalence import QueuedJob
from sim.replay import agents_queue
from sim.replay.job_resolver import Rules
from sim.replay.job_shapes import Host
from sim.replay.jobs import replay_jobs
from sim.replay.workload import Details, Job, Workload

HOSTS = [Host(f"n{number}", 16, (), 65536) for number in range(8)]


class RebuiltPlan(BackfillPlan):
    def may_start(self, now: float, queued: QueuedJob) -> bool:
        return True

    def reserve(self, now: float, jobs: list[QueuedJob]) -> None:
        self.clear()
        super().reserve(now, jobs)

    def take_opened(self) -> int:
        return self.scopes.set_of(self.free_nodes)


def starts_s(policy: str, seed: int) -> list[float | None]:
    """Replay a backlog of five users, whose fair shares keep reordering the queue."""
    rng = Random(seed)
    work = Workload("mixed")
    now_s = 0.0
    for number in range(150):
        now_s += rng.expovariate(1 / 130)
        nodes = rng.choice((1, 1, 1, 1, 1, 2, 3))
        cores = nodes * rng.choice((1, 2, 4, 8, 16))
        run_s = rng.uniform(100, 3000)
        user = rng.randrange(5)
        work.append(Job(number, now_s, run_s, 3000 if run_s > 600 else 600, cores, user))
        work.details.append(Details(f"u{user}", "", "", cores * rng.choice((1024, 4096)), 0, nodes))
    queue = agents_queue.AgentsQueue(HOSTS, Rules(work.details.__getitem__, [], policy))
    return list(replay_jobs(work, 128, "fofoca", planner=queue).starts_s)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("policy", ["easy", "conservative"])
def test_incremental_plan_equals_rebuilt_plan(policy: str, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    incremental = starts_s(policy, seed)
    monkeypatch.setattr(agents_queue, "BackfillPlan", RebuiltPlan)
    assert incremental == starts_s(policy, seed)
