"""Tests for schedules in a simulated cluster: at most one run per scheduled time, despite node and network failures."""

import pytest
from msgspec.structs import replace

from scheduler.model.actions import Send
from scheduler.model.codec import decode, encode
from scheduler.model.errors import InvalidSpec, OperatorRequired, UnknownSchedule
from scheduler.model.events import ControlSchedule, MessagesReceived, ScheduleStep, SetAccepting, SetSchedule
from scheduler.model.job import JobKind, State
from scheduler.model.messages import VoteRequest, VoteResponse
from scheduler.model.schedule import Missed, Overlap, Schedule
from sim.faults.plan import Fault
from tests.scheduler.cluster import SPEC
from tests.scheduler.schedules.schedule_cluster import KEY, ScheduleCluster


def test_one_job_runs_per_scheduled_time_and_all_nodes_see_its_result():
    cluster = ScheduleCluster()
    first = cluster.set().next_unix_s
    cluster.run(35)
    assert cluster.run_times() == [first, first + 10, first + 20]
    for node in cluster.world.hosts:
        runs = cluster.show(node).schedule.runs
        assert [run.unix_s for run in runs] == cluster.run_times()
        assert {run.state for run in runs} == {State.SUCCEEDED}


def test_failed_controller_is_replaced_without_duplicate_runs():
    cluster = ScheduleCluster(lost_grace_s=5)
    controller = cluster.set(at="n2").schedule.keeper
    cluster.run(17)
    assert cluster.show("n1").schedule.runs[0].state == State.SUCCEEDED
    cluster.world.hosts[controller].lose_power()
    cluster.run(60)
    shown = cluster.show("n1").schedule
    assert shown.keeper != controller
    cluster.world.hosts[controller].power_on()
    cluster.run(30)
    run_times = cluster.run_times()
    assert len(set(run_times)) == len(run_times) >= 8
    assert {run.state for run in cluster.show("n2").schedule.runs} == {State.SUCCEEDED}
    assert run_times[-1] > cluster.world.hosts["n1"].unix() - 11


def test_only_majority_side_of_partition_runs_schedule():
    cluster = ScheduleCluster(lost_grace_s=5)
    cluster.set(at="n1")
    cluster.run(12)
    cluster.world.injector.inject(Fault(0, "partition", ("n1",), 100.0))
    cluster.run(60)
    alone = cluster.show("n1")
    others = cluster.show("n2")
    assert alone.schedule.keeper == "n1" != others.schedule.keeper
    assert "waiting until a majority of the nodes is reachable" in alone.doing
    assert len(alone.schedule.runs) == 1 < len(others.schedule.runs)
    cluster.run(80)
    assert cluster.show("n1").schedule == cluster.show("n2").schedule
    run_times = cluster.run_times()
    assert len(set(run_times)) == len(run_times) >= 12


@pytest.mark.parametrize(("missed", "made_up_for"), [(Missed.LAST, 1), (Missed.NONE, 0)])
@pytest.mark.slow
def test_missed_run_policy_catches_up_last_run_or_none_after_outage(missed, made_up_for):
    cluster = ScheduleCluster()
    first = cluster.set("1h", missed=missed).next_unix_s
    for host in cluster.world.hosts.values():
        host.lose_power()
    cluster.run(3 * 3600 + 600)
    for host in cluster.world.hosts.values():
        host.power_on()
    cluster.run(30)
    assert cluster.run_times() == [first + 7200] * made_up_for
    assert cluster.show().next_unix_s == first + 3 * 3600
    cluster.run(3600)
    assert cluster.run_times()[made_up_for:] == [first + 3 * 3600]


def test_runs_are_skipped_while_previous_run_is_active():
    cluster = ScheduleCluster(run_mean_s=1e9)
    cluster.set()
    cluster.run(35)
    first, *others = cluster.show().schedule.runs
    assert [(other.job, other.why) for other in others] == [(0, f"job {first.job} is still running")] * 2


def test_overlap_queue_keeps_one_run_pending_and_skips_others():
    cluster = ScheduleCluster(run_mean_s=1e9)
    cluster.set(overlap=Overlap.QUEUE)
    cluster.run(35)
    first, second, third = cluster.show().schedule.runs
    assert (third.job, third.why) == (0, f"job {second.job} is still pending")
    queued_job = cluster.agent("n1").job(second.job)
    assert queued_job.state is State.PENDING
    assert str(first.job) in queued_job.tasks[0].reason


def test_overlap_replace_cancels_previous_run_even_on_other_home():
    cluster = ScheduleCluster(run_mean_s=1e9, lost_grace_s=5)
    cluster.set(at="n1", overlap=Overlap.REPLACE)
    cluster.run(25)
    before, last = cluster.show().schedule.runs
    assert cluster.agent("n1").job_state(before.job) is State.CANCELLED
    assert cluster.agent("n1").job_state(last.job) is State.RUNNING
    cluster.world.injector.inject(Fault(0, "agent crash", ("n1",), 20.0, 0))
    cluster.run(40)
    assert cluster.show("n2").schedule.keeper != "n1"
    assert cluster.agent("n1").job_state(last.job) is State.CANCELLED


def test_new_controller_sees_active_run_of_unreachable_home():
    cluster = ScheduleCluster(run_mean_s=1e9, lost_grace_s=5)
    cluster.world.hosts["n1"].post(SetAccepting(accepting=False))
    cluster.set(at="n1")
    cluster.run(12)
    (run,) = cluster.show().schedule.runs
    cluster.world.injector.inject(Fault(0, "agent crash", ("n1",), 25.0, 0))
    cluster.run(60)
    shown = cluster.show("n2").schedule
    assert shown.keeper != "n1"
    assert shown.runs[-1].why == f"job {run.job} is still running"


@pytest.mark.slow
def test_schedule_can_be_paused_resumed_run_and_removed():
    cluster = ScheduleCluster()
    cluster.set("1h")
    assert cluster.control(ScheduleStep.PAUSE).next_unix_s == 0
    cluster.run(4000)
    assert not cluster.run_times()
    assert cluster.control(ScheduleStep.RUN, at="n1").schedule.runs[-1].job
    assert cluster.control(ScheduleStep.RESUME).next_unix_s
    cluster.run(10)
    assert len(cluster.run_times()) == 1, "nothing that came while it was paused is made up for"
    cluster.control(ScheduleStep.REMOVE)
    cluster.run(4000)
    assert len(cluster.run_times()) == 1
    for node in cluster.world.hosts:
        with pytest.raises(UnknownSchedule, match="Schedule 'tick' not found"):
            cluster.show(node)


def test_invalid_schedule_is_rejected_with_field_name():
    cluster = ScheduleCluster(nodes=1)

    def refused(every: str = "1h", timezone: str = "UTC", **spec: object) -> str:
        schedule = Schedule("ana", "tick", 0, "", replace(SPEC, name="tick", **spec), every, timezone)
        with pytest.raises(InvalidSpec) as refusal:
            cluster.agent("n1").handle(cluster.world.hosts["n1"].clock(), SetSchedule(schedule, 1e9))
        return refusal.value.field

    assert refused(every="4s") == refused(every="31 2") == refused(every="0 0 30 2 *") == "every"
    assert refused(every="1," * 5000 + "2 * * * *") == "every"
    assert refused(timezone="Mars/Olympus") == refused(timezone="../UTC") == refused(timezone="America") == "timezone"
    assert refused(kind=JobKind.SERVICE) == "kind"
    assert refused(env=(("A", "x" * (300 << 10)),)) == "env"


def test_node_that_lost_its_ledger_denies_votes_for_past_times():
    cluster = ScheduleCluster(run_mean_s=0.5)
    cluster.set("1h")
    cluster.run(3601)
    host = cluster.world.hosts["n3"]
    host.lose_power()
    host.lose_disk()
    host.power_on()
    cluster.run(20)
    (run,) = cluster.show("n3").schedule.runs
    vote_request = MessagesReceived("n2", next(encode([VoteRequest(KEY, run.unix_s)])))
    outcome = cluster.agent("n3").handle(host.clock(), vote_request)
    (response,) = (
        message for action in outcome.actions if isinstance(action, Send) for message in decode(action.message)
    )
    assert response == VoteResponse(KEY, run.unix_s, granted=False)


def test_controller_with_wrong_clock_is_replaced():
    cluster = ScheduleCluster(lost_grace_s=5)
    cluster.set(at="n1")
    cluster.run(12)
    cluster.world.injector.inject(Fault(0, "wrong clock", ("n1",), 100.0, 1))
    cluster.run(60)
    assert cluster.show("n2").schedule.keeper != "n1"
    run_times = cluster.run_times()
    assert len(set(run_times)) == len(run_times) >= 5
    assert run_times[-1] <= cluster.world.hosts["n2"].unix()
    cluster.run(100)
    assert cluster.run_times()[-1] > cluster.world.hosts["n2"].unix() - 11


@pytest.mark.parametrize("wrong", [("n1",), ("n1", "n2", "n3")])
def test_schedule_continues_after_clocks_were_two_hours_ahead(wrong):
    cluster = ScheduleCluster()
    cluster.set(at="n1")
    cluster.run(12)
    for offset_s, duration_s in ((7200.0, 25), (0.0, 60)):
        for name in wrong:
            cluster.world.hosts[name].set_clock(offset_s)
        cluster.run(duration_s)
    now = cluster.world.hosts["n2"].unix()
    run_times = cluster.run_times()
    assert len(set(run_times)) == len(run_times)
    assert len([run_time for run_time in run_times if now - 31 < run_time <= now]) >= 3
    assert (run_times[-1] > now) == (len(wrong) == 3)


def test_time_that_ran_while_the_clock_was_ahead_is_skipped_later():
    cluster = ScheduleCluster(nodes=1)
    first = cluster.set("100s").next_unix_s
    cluster.world.hosts["n1"].set_clock(310.0)
    cluster.run(70)
    cluster.world.hosts["n1"].set_clock(0.0)
    cluster.run(350)
    assert cluster.run_times() == [first + 100 * number for number in range(4)]
    assert [run.unix_s for run in cluster.show().schedule.runs if "clocks were ahead" in run.why] == [first + 200]


@pytest.mark.parametrize("overlap", list(Overlap))
def test_runs_are_skipped_for_ten_minutes_if_an_earlier_run_and_its_home_are_unreachable(overlap):
    cluster = ScheduleCluster(run_mean_s=1e9, lost_grace_s=5)
    for name in ("n2", "n3"):
        cluster.world.hosts[name].post(SetAccepting(accepting=False))
    cluster.set(at="n1", overlap=overlap)
    cluster.run(12)
    (run,) = cluster.show().schedule.runs
    cluster.world.injector.inject(Fault(0, "partition", ("n1",), 1e4))
    cluster.run(150)  # More runs are skipped than the history holds.
    assert cluster.run_times() == [run.unix_s]
    reason = cluster.show("n2").schedule.runs[-1].why
    assert reason == f"job {run.job} may still be running, and its home node n1 is unreachable"
    cluster.run(500)
    assert len(cluster.run_times()) > 1


def test_schedule_continues_after_clock_was_years_ahead():
    cluster = ScheduleCluster(nodes=1)
    host = cluster.world.hosts["n1"]
    cluster.set("1h")
    host.set_clock(3e8)
    cluster.run(100)
    (far,) = cluster.run_times()
    host.set_clock(0.0)
    cluster.run(2 * 3600)
    assert len(cluster.run_times()) == 3
    assert cluster.run_times()[1] < far


def test_schedule_removed_during_network_partition_stays_removed():
    cluster = ScheduleCluster(lost_grace_s=5)
    cluster.set("100s", at="n1", missed=Missed.NONE)
    cluster.run(95)
    cluster.world.injector.inject(Fault(0, "partition", ("n1",), 100.0))
    cluster.run(15)
    cluster.control(ScheduleStep.REMOVE, at="n2")
    cluster.run(80)
    assert cluster.show("n1").schedule.runs[-1].why == "no node could start it in time"
    cluster.run(50)
    for node in cluster.world.hosts:
        with pytest.raises(UnknownSchedule):
            cluster.show(node)


def test_owner_cannot_restart_a_schedule_that_an_operator_paused():
    cluster = ScheduleCluster()
    cluster.set()
    host = cluster.world.hosts["n2"]
    cluster.request(ControlSchedule(KEY, ScheduleStep.PAUSE, host.unix(), "olga", operator=True))
    cluster.control(ScheduleStep.PAUSE)
    assert cluster.set("20s").schedule.paused
    for step in (ScheduleStep.RESUME, ScheduleStep.RUN):
        with pytest.raises(OperatorRequired):
            cluster.agent("n2").handle(host.clock(), ControlSchedule(KEY, step, host.unix(), "ana"))
    cluster.request(ControlSchedule(KEY, ScheduleStep.RESUME, host.unix(), "olga", operator=True))
    cluster.control(ScheduleStep.PAUSE)
    assert not cluster.control(ScheduleStep.RESUME).schedule.paused


def test_other_spelling_of_the_same_times_does_not_restart_a_schedule():
    cluster = ScheduleCluster()
    stored = cluster.set("sat,sun@9:00")
    cluster.run(5)
    respelled = cluster.set("sat-sun@9:00")
    assert (respelled.schedule.every, respelled.schedule.born) == ("sat-sun@9:00", stored.schedule.born)
    assert respelled.next_unix_s == stored.next_unix_s


def test_manual_runs_in_the_same_second_get_a_job_each():
    cluster = ScheduleCluster()
    assert cluster.set("monthly").schedule.every == "monthly"
    run = ControlSchedule(KEY, ScheduleStep.RUN, cluster.world.hosts["n1"].unix())
    cluster.request(run)
    assert len({entry.job for entry in cluster.request(run).schedule.runs}) == 2


def test_listing_continues_when_a_schedule_is_removed_meanwhile():
    cluster = ScheduleCluster()
    cluster.set()
    views = cluster.agent("n1")._parts.schedule_requests.views("ana", cluster.world.hosts["n1"].unix())
    cluster.control(ScheduleStep.REMOVE)
    assert next(views).schedule.key == KEY
