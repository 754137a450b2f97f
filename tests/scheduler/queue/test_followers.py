"""The grace periods of the victims of several jobs run at the same time."""

import pytest

from scheduler.model.actions import StopContainer
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence
from scheduler.model.spec.queueing import Queueing
from tests.scheduler.executor.freezing_cluster import set_setting, spec, states
from tests.scheduler.executor.guest_cluster import NOTICE_S, SCRIPT, GuestCluster

QUARTER = Resources(250, 16 << 20)


def full_of_guests(nodes: int) -> GuestCluster:
    cluster = GuestCluster(nodes)
    for _ in range(4 * nodes):
        cluster.submit_low_tier(partition="guest", request=QUARTER, time_limit_s=3600.0, **SCRIPT)
    return cluster


@pytest.mark.parametrize(("nodes", "count"), [(1, 3), (2, 6)])
def test_owners_wait_for_one_notice_and_stop_one_guest_each(nodes: int, count: int) -> None:
    cluster = full_of_guests(nodes)
    owners = [cluster.submit("n1", spec("high", request=QUARTER)) for _ in range(count)]
    cluster.run(NOTICE_S + 15)
    assert states(cluster, *owners) == ["running"] * count
    assert len(cluster.signals()) == len({stop.id for stop in cluster.actions(StopContainer)}) == count


def test_job_does_not_preempt_if_the_jobs_ahead_will_exhaust_its_quota() -> None:
    cluster = full_of_guests(1)
    set_setting(cluster, "licence/solver", Licence(count=2))
    queueing = Queueing(partition="high", licences={"solver": 1})
    owners = [cluster.submit("n1", spec(request=QUARTER, queueing=queueing)) for _ in range(3)]
    cluster.run(NOTICE_S + 15)
    assert states(cluster, *owners) == ["running", "running", "pending"]
    assert len(cluster.signals()) == 2


@pytest.mark.parametrize("nodes", [1, 2])
def test_planned_start_of_a_preempting_job_is_the_end_of_the_notice(nodes: int) -> None:
    cluster = full_of_guests(nodes)
    owner = cluster.submit("n1", spec("high"))
    agent = cluster.agent("n1")
    cluster.run(0.1)
    assert agent.explain(owner, cluster.world.kernel.now).start_in_s < NOTICE_S + 5
    cluster.run(10)
    assert agent.explain(owner, cluster.world.kernel.now).start_in_s == pytest.approx(NOTICE_S - 10, abs=5)
