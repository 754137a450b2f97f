"""Hosts sleep in a replay. The expected times are computed by hand."""

import pytest

from scheduler.power.controller import KILL_MARGIN_S
from sim.planning.cluster import Cluster
from sim.replay.engines import FOFOCA_QUEUE
from sim.replay.fast_queue import JobCache
from tests.sim.engine_cases import ANA, NODE, changed, scenario_of
from tests.sim.test_engines import omissions, on_agents

FIVE_NODES = Cluster((NODE.with_count(5),))
WIDE = ANA._replace(nodes=4)


def sleeping(rows, **fields):
    return changed(scenario_of(rows, FIVE_NODES), "power/default", enabled=True, **fields)._replace(boot_s=100.0)


def test_job_waits_for_the_boot_of_the_only_host_that_it_needs() -> None:
    schedule = sleeping([(0, 1000, 1, ANA), (5000, 500, 16, WIDE)]).replay()
    assert schedule.starts_s == [0, 5100]
    asleep_from_s = 600 + 60 + KILL_MARGIN_S
    assert schedule.idle_time.asleep_s == pytest.approx(2 * (5000 - asleep_from_s))
    assert schedule.idle_time.total_s == pytest.approx(5 * 5000 - 1000)


@pytest.mark.parametrize("fields", [{"idle_s": 6000.0}, {"spare": {"nodes": 4}}, {"excluded_partitions": ("p",)}])
def test_setting_that_keeps_hosts_awake_removes_the_wait(fields) -> None:
    assert sleeping([(0, 10, 1, ANA), (5000, 500, 16, WIDE)], **fields).replay().starts_s == [0, 5000]


def test_hosts_boot_before_the_running_job_reaches_its_time_limit() -> None:
    rows = [(0, 5000, 4, ANA), (10, 500, 20, ANA._replace(nodes=5)), (6000, 1, 1, ANA)]
    schedule = sleeping(rows).replay()
    assert schedule.starts_s == [0, 5000, 6000]
    assert schedule.idle_time.asleep_s > 8000


def test_only_the_fofoca_queue_simulates_sleep() -> None:
    scenario = sleeping([(0, 10, 1, ANA)])
    assert scenario._replace(fast=JobCache()).engine is FOFOCA_QUEUE
    assert "ignores power.enabled" in omissions(on_agents(scenario))


def test_time_after_the_last_submission_saves_nothing() -> None:
    assert sleeping([(0, 10, 1, ANA), (10, 50_000, 1, ANA)]).replay().idle_time.asleep_s == 0
