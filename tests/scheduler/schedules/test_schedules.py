"""Schedules on whole nodes in virtual time: one run a moment, whatever becomes of nodes and links."""

from __future__ import annotations

from dataclasses import replace as replace_plan

import pytest
from msgspec.structs import replace

from scheduler.model.actions import Send
from scheduler.model.codec import decode, encode
from scheduler.model.errors import ForOperators, InvalidSpec, UnknownSchedule
from scheduler.model.events import MessagesReceived, ScheduleStep, SetAccepting, SetSchedule, SteerSchedule
from scheduler.model.job import JobKind, State
from scheduler.model.messages import VoteAsked, Voted
from scheduler.model.schedule import Missed, Overlap, Schedule, ScheduleView, run_of
from sim.faults.plan import Fault, FaultKinds
from sim.faults.world import World
from tests.scheduler.test_whole_cluster import SPEC, Cluster, plan

KEY = "ana/tick"


class Scheduled(Cluster):
    """A cluster with a schedule of ana's, and all runs that any home ever took."""

    def __init__(self, nodes: int = 3, run_mean_s: float = 0.5, **config: object) -> None:
        self.world = World(replace_plan(plan(nodes, run_mean_s, **config), features=FaultKinds(wrong_clocks=True)))
        self.world.begin()
        self.run(10)

    def ask(self, event: object, at: str = "n1") -> ScheduleView:
        answers: list[object] = []
        self.world.hosts[at].ask(event, answers.append)
        self.run(0.1)
        (answer,) = answers
        assert isinstance(answer, ScheduleView)
        return answer

    def set(self, every: str = "10s", at: str = "n1", **more: object) -> ScheduleView:
        schedule = Schedule("ana", "tick", 0, "", replace(SPEC, name="tick"), every, "UTC", **more)
        return self.ask(SetSchedule(schedule, self.world.hosts[at].unix()), at)

    def steer(self, step: ScheduleStep, at: str = "n1") -> ScheduleView:
        return self.ask(SteerSchedule(KEY, step, self.world.hosts[at].unix()), at)

    def show(self, at: str = "n1") -> ScheduleView:
        return self.agent(at).parts.schedule_requests.view(KEY, self.world.hosts[at].unix())

    def moments(self) -> list[int]:
        """The moments of all runs in the homes' ledgers, also of homes that are away."""
        homes = (host.name for host in self.world.hosts.values())
        records = [self.world.checks.record(self.world.hosts[home], int(job)) for home in homes
                   for job in self.world.hosts[home].disk["jobs"]]  # fmt: skip
        return sorted(run_of(record.key)[1] for record in records if record is not None and run_of(record.key)[0])


def test_one_job_runs_at_each_moment_and_every_node_knows_what_became_of_it():
    cluster = Scheduled()
    first = cluster.set().next_unix_s
    cluster.run(35)
    assert cluster.moments() == [first, first + 10, first + 20]
    for node in cluster.world.hosts:
        runs = cluster.show(node).schedule.runs
        assert [each.unix_s for each in runs] == cluster.moments()
        assert {each.state for each in runs} == {State.SUCCEEDED}


def test_a_lost_keeper_is_replaced_and_no_moment_runs_twice():
    cluster = Scheduled(lost_grace_s=5)
    keeper = cluster.set(at="n2").schedule.keeper
    cluster.run(12)
    cluster.world.hosts[keeper].lose_power()
    cluster.run(60)
    shown = cluster.show("n1").schedule
    assert shown.keeper != keeper
    cluster.world.hosts[keeper].get_power()
    cluster.run(30)
    moments = cluster.moments()
    assert len(set(moments)) == len(moments) >= 8
    assert {each.state for each in cluster.show("n2").schedule.runs} == {State.SUCCEEDED}
    assert moments[-1] > cluster.world.hosts["n1"].unix() - 11


def test_of_a_parted_cluster_only_the_larger_side_runs_it():
    cluster = Scheduled(lost_grace_s=5)
    cluster.set(at="n1")
    cluster.run(12)
    cluster.world.strikes.strike(Fault(0, "partition", ("n1",), 100.0))
    cluster.run(60)
    alone, others = cluster.show("n1"), cluster.show("n2")
    assert alone.schedule.keeper == "n1" != others.schedule.keeper
    assert "waits until more than half of the nodes are in reach" in alone.doing
    assert len(alone.schedule.runs) == 1 < len(others.schedule.runs)
    cluster.run(80)
    assert cluster.show("n1").schedule == cluster.show("n2").schedule
    moments = cluster.moments()
    assert len(set(moments)) == len(moments) >= 12


@pytest.mark.parametrize(("missed", "made_up_for"), [(Missed.LAST, 1), (Missed.NONE, 0)])
def test_of_moments_missed_while_all_nodes_were_down_the_last_one_or_none_is_made_up_for(missed, made_up_for):
    cluster = Scheduled()
    first = cluster.set("1h", missed=missed).next_unix_s
    for host in cluster.world.hosts.values():
        host.lose_power()
    cluster.run(3 * 3600 + 600)
    for host in cluster.world.hosts.values():
        host.get_power()
    cluster.run(30)
    assert cluster.moments() == [first + 7200] * made_up_for
    assert cluster.show().next_unix_s == first + 3 * 3600
    cluster.run(3600)
    assert cluster.moments()[made_up_for:] == [first + 3 * 3600]


def test_a_run_that_still_goes_has_the_next_ones_skipped():
    cluster = Scheduled(run_mean_s=1e9)
    cluster.set()
    cluster.run(35)
    first, *others = cluster.show().schedule.runs
    assert [(each.job, each.why) for each in others] == [(0, f"job {first.job} still runs")] * 2


def test_one_run_waits_for_the_one_that_still_goes_and_further_ones_are_skipped():
    cluster = Scheduled(run_mean_s=1e9)
    cluster.set(overlap=Overlap.QUEUE)
    cluster.run(35)
    first, second, third = cluster.show().schedule.runs
    assert (third.job, third.why) == (0, f"job {second.job} still waits")
    waits = cluster.agent("n1").job(second.job)
    assert waits.state is State.PENDING
    assert str(first.job) in waits.tasks[0].reason


def test_a_run_replaces_the_one_that_still_goes_also_where_that_is_another_homes():
    cluster = Scheduled(run_mean_s=1e9, lost_grace_s=5)
    cluster.set(at="n1", overlap=Overlap.REPLACE)
    cluster.run(25)
    before, last = cluster.show().schedule.runs
    assert cluster.agent("n1").job_state(before.job) is State.CANCELLED
    assert cluster.agent("n1").job_state(last.job) is State.RUNNING
    cluster.world.strikes.strike(Fault(0, "agent crash", ("n1",), 20.0, 0))
    cluster.run(40)
    assert cluster.show("n2").schedule.keeper != "n1"
    assert cluster.agent("n1").job_state(last.job) is State.CANCELLED


def test_a_run_whose_home_is_away_is_not_overlooked_by_the_next_keeper():
    cluster = Scheduled(run_mean_s=1e9, lost_grace_s=5)
    cluster.world.hosts["n1"].post(SetAccepting(accepting=False))
    cluster.set(at="n1")
    cluster.run(12)
    (run,) = cluster.show().schedule.runs
    cluster.world.strikes.strike(Fault(0, "agent crash", ("n1",), 25.0, 0))
    cluster.run(60)
    shown = cluster.show("n2").schedule
    assert shown.keeper != "n1"
    assert shown.runs[-1].why == f"job {run.job} still runs"


def test_owners_pause_resume_run_and_remove():
    cluster = Scheduled()
    cluster.set("1h")
    assert cluster.steer(ScheduleStep.PAUSE).next_unix_s == 0
    cluster.run(4000)
    assert not cluster.moments()
    assert cluster.steer(ScheduleStep.RUN, at="n1").schedule.runs[-1].job
    assert cluster.steer(ScheduleStep.RESUME).next_unix_s
    cluster.run(10)
    assert len(cluster.moments()) == 1, "nothing that came while it was paused is made up for"
    cluster.steer(ScheduleStep.REMOVE)
    cluster.run(4000)
    assert len(cluster.moments()) == 1
    for node in cluster.world.hosts:
        with pytest.raises(UnknownSchedule, match="no schedule tick"):
            cluster.show(node)


def test_what_can_be_no_schedule_is_refused_by_field():
    cluster = Scheduled(nodes=1)

    def refused(every: str = "1h", timezone: str = "UTC", **spec: object) -> str:
        schedule = Schedule("ana", "tick", 0, "", replace(SPEC, name="tick", **spec), every, timezone)
        with pytest.raises(InvalidSpec) as refusal:
            cluster.agent("n1").handle(cluster.world.hosts["n1"].clock(), SetSchedule(schedule, 1e9))
        return refusal.value.field

    assert refused(every="4s") == refused(every="31 2") == refused(every="0 0 30 2 *") == "every"
    assert refused(every="1," * 5000 + "2 * * * *") == "every"
    assert refused(timezone="Mars/Olympus") == refused(timezone="../UTC") == refused(timezone="America") == "timezone"
    assert refused(kind=JobKind.SERVICE) == "kind"
    assert refused(env=(("A", "x" * (300 << 10)),)) == "spec"


def test_a_node_that_lost_its_ledger_votes_on_no_moment_from_before():
    cluster = Scheduled(run_mean_s=0.5)
    cluster.set("1h")
    cluster.run(3601)
    host = cluster.world.hosts["n3"]
    host.lose_power()
    host.lose_disk()
    host.get_power()
    cluster.run(20)
    (run,) = cluster.show("n3").schedule.runs
    asked = MessagesReceived("n2", next(encode([VoteAsked(KEY, run.unix_s)])))
    outcome = cluster.agent("n3").handle(host.clock(), asked)
    (answer,) = (each for action in outcome.actions if isinstance(action, Send) for each in decode(action.message))
    assert answer == Voted(KEY, run.unix_s, granted=False)


def test_a_keeper_whose_clock_is_wrong_is_replaced():
    cluster = Scheduled(lost_grace_s=5)
    cluster.set(at="n1")
    cluster.run(12)
    cluster.world.strikes.strike(Fault(0, "wrong clock", ("n1",), 100.0, 1))
    cluster.run(60)
    assert cluster.show("n2").schedule.keeper != "n1"
    moments = cluster.moments()
    assert len(set(moments)) == len(moments) >= 5
    assert moments[-1] <= cluster.world.hosts["n2"].unix()
    cluster.run(100)
    assert cluster.moments()[-1] > cluster.world.hosts["n2"].unix() - 11


def test_a_clock_that_was_years_ahead_ends_no_schedule():
    cluster = Scheduled(nodes=1)
    host = cluster.world.hosts["n1"]
    cluster.set("1h")
    host.set_clock(3e8)
    cluster.run(100)
    (far,) = cluster.moments()
    host.set_clock(0.0)
    cluster.run(2 * 3600)
    assert len(cluster.moments()) == 3
    assert cluster.moments()[1] < far


def test_what_was_removed_on_the_other_side_of_a_partition_stays_removed():
    cluster = Scheduled(lost_grace_s=5)
    cluster.set("100s", at="n1", missed=Missed.NONE)
    cluster.run(95)
    cluster.world.strikes.strike(Fault(0, "partition", ("n1",), 100.0))
    cluster.run(15)
    cluster.steer(ScheduleStep.REMOVE, at="n2")
    cluster.run(80)
    assert cluster.show("n1").schedule.runs[-1].why == "no node could start it in time"
    cluster.run(50)
    for node in cluster.world.hosts:
        with pytest.raises(UnknownSchedule):
            cluster.show(node)


def test_owner_cannot_restart_a_schedule_that_an_operator_paused():
    cluster = Scheduled()
    cluster.set()
    host = cluster.world.hosts["n2"]
    cluster.ask(SteerSchedule(KEY, ScheduleStep.PAUSE, host.unix(), "olga", operator=True))
    cluster.steer(ScheduleStep.PAUSE)
    assert cluster.set("20s").schedule.paused
    for step in (ScheduleStep.RESUME, ScheduleStep.RUN):
        with pytest.raises(ForOperators):
            cluster.agent("n2").handle(host.clock(), SteerSchedule(KEY, step, host.unix(), "ana"))
    cluster.ask(SteerSchedule(KEY, ScheduleStep.RESUME, host.unix(), "olga", operator=True))
    cluster.steer(ScheduleStep.PAUSE)
    assert not cluster.steer(ScheduleStep.RESUME).schedule.paused


def test_manual_runs_in_the_same_second_get_a_job_each():
    cluster = Scheduled()
    assert cluster.set("monthly").schedule.every == "month"
    run = SteerSchedule(KEY, ScheduleStep.RUN, cluster.world.hosts["n1"].unix())
    cluster.ask(run)
    assert len({each.job for each in cluster.ask(run).schedule.runs}) == 2


def test_listing_continues_when_a_schedule_is_removed_meanwhile():
    cluster = Scheduled()
    cluster.set()
    views = cluster.agent("n1").parts.schedule_requests.views("ana", cluster.world.hosts["n1"].unix())
    cluster.steer(ScheduleStep.REMOVE)
    assert next(views).schedule.key == KEY
