"""A preempted batch script continues for its partition's notice, with the signals that Slurm 22.05 sends."""

import pytest

from scheduler.model.actions import StopContainer
from scheduler.model.events import CancelJob, RequeueJob
from scheduler.model.job import ArrayRange
from scheduler.model.settings import Qos
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.life import Life
from scheduler.model.task import AllocationId, Result
from tests.scheduler.executor.freezing_cluster import set_setting, states
from tests.scheduler.executor.guest_cluster import NOTICE_S, SCRIPT, GuestCluster

TO_STEPS = ("CONT", "TERM"), "steps_only"


@pytest.mark.parametrize("nodes", [1, 2])
def test_steps_on_all_nodes_are_signalled_once_and_script_is_stopped_after_the_notice(nodes):
    cluster = GuestCluster(nodes)
    guest, owner = cluster.preempt(**SCRIPT, gang=Gang(nodes) if nodes > 1 else None)
    cluster.run(NOTICE_S - 7)
    assert cluster.signals() == [TO_STEPS] * nodes
    assert not cluster.actions(StopContainer)
    cluster.run(10)
    assert states(cluster, guest, owner) == ["pending", "running"]
    stops = {(stop.id.index, stop.grace_s) for stop in cluster.actions(StopContainer)}
    assert stops == {(index, 1.0) for index in range(nodes)}


@pytest.mark.parametrize(("exit_code", "state"), [(0, "succeeded"), (143, "pending")])
def test_script_that_exits_during_the_notice_runs_again_only_if_it_failed(exit_code, state):
    cluster = GuestCluster()
    guest, owner = cluster.preempt(**SCRIPT)
    cluster.host.runtime.end(AllocationId(guest, 0, 1), Result(exit_code=exit_code))
    cluster.run(3)
    assert states(cluster, guest, owner) == [state, "running"]
    cluster.run(NOTICE_S)
    assert not cluster.actions(StopContainer)


@pytest.mark.parametrize("nodes", [1, 2])
def test_script_that_requeues_itself_during_the_notice_runs_again_despite_exit_code_0(nodes):
    cluster = GuestCluster(nodes)
    guest, owner = cluster.preempt(**SCRIPT, gang=Gang(nodes) if nodes > 1 else None)
    cluster.host.request(RequeueJob(guest), lambda _: None)
    cluster.run(1)
    cluster.host.runtime.end(AllocationId(guest, 0, 1), Result(exit_code=0))
    cluster.run(5)
    assert states(cluster, guest, owner) == ["pending", "running"]


def test_cancellation_ends_the_notice():
    cluster = GuestCluster()
    guest, owner = cluster.preempt(**SCRIPT)
    cluster.run(30)
    cluster.host.request(CancelJob(guest, 0.0), lambda _: None)
    cluster.run(3)
    assert states(cluster, guest, owner) == ["cancelled", "running"]


def test_no_second_job_is_preempted_during_the_notice():
    cluster = GuestCluster(2)
    cluster.submit_low_tier(partition="guest", **SCRIPT)
    _, owner = cluster.preempt(**SCRIPT)
    cluster.run(NOTICE_S + 5)
    assert (cluster.signals(), states(cluster, owner)) == ([TO_STEPS], ["running"])


def test_plain_command_gets_its_stop_signal_as_the_notice():
    cluster = GuestCluster()
    cluster.preempt()
    assert (cluster.signals(), cluster.actions(StopContainer)[0].grace_s) == ([], NOTICE_S)


def test_script_without_a_notice_is_stopped_at_once():
    cluster = GuestCluster(grace_s=20.0)
    cluster.preempt("", **SCRIPT)
    assert (cluster.signals(), cluster.actions(StopContainer)[0].grace_s) == ([], 20.0)


def test_qos_gives_a_notice_too():
    cluster = GuestCluster()
    set_setting(cluster, "qos/normal", Qos(preempt_notice_s=NOTICE_S))
    cluster.preempt("", **SCRIPT)
    assert (cluster.signals(), cluster.actions(StopContainer)) == ([TO_STEPS], [])


@pytest.mark.parametrize(("warn_signal", "expected"), [(False, TO_STEPS), (True, (("CONT", "USR1"), "command"))])
def test_site_can_send_the_jobs_own_warning_signal(warn_signal, expected):
    cluster = GuestCluster(warn_signal=warn_signal)
    cluster.preempt(**SCRIPT, time_limit_s=3600.0, life=Life(warn_signal="USR1", warn_s=30.0, warn_alone=True))
    assert cluster.signals() == [expected]


def test_multi_node_array_element_is_warned_and_stopped_after_the_notice():
    cluster = GuestCluster(2, warn_signal=True)
    life = Life(warn_signal="USR1", warn_s=30.0, warn_alone=True)
    guest, owner = cluster.preempt(**SCRIPT, gang=Gang(2), array=ArrayRange(5, 5), time_limit_s=3600.0, life=life)
    cluster.run(NOTICE_S + 5)
    assert states(cluster, guest, owner) == ["pending", "running"]
    assert cluster.signals() == [(("CONT", "USR1"), "command")]
