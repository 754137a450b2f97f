"""Tests for which finishing gangs the queue leader waits for, and for how long."""

from scheduler.model.messages import GangMemberEnded
from scheduler.queue.ending_gangs import TIMED_OUT_MAX, EndingGangs


def test_leader_waits_until_all_gang_members_have_finished():
    gangs = EndingGangs(0.1)
    assert not gangs.should_wait(0.0)
    for index in (0, 1, 1):
        gangs.member_ended(0.01 * index, GangMemberEnded(7, index, 3))
        assert gangs.should_wait(0.02)
    gangs.member_ended(0.03, GangMemberEnded(7, 2, 3))
    assert not gangs.should_wait(0.03)


def test_slow_gang_is_waited_for_only_once():
    gangs = EndingGangs(0.1)
    gangs.member_ended(5.0, GangMemberEnded(7, 0, 3))
    assert gangs.should_wait(5.09)
    assert not gangs.should_wait(5.1)
    gangs.member_ended(6.0, GangMemberEnded(7, 1, 3))
    assert not gangs.should_wait(6.0)
    gangs.member_ended(6.0, GangMemberEnded(8, 0, 3))
    assert gangs.should_wait(6.0)


def test_wait_is_extended_but_bounded_when_most_members_have_finished():
    gangs = EndingGangs(0.1)
    for index in range(3):
        gangs.member_ended(0.0, GangMemberEnded(7, index, 4))
    gangs.member_ended(0.0, GangMemberEnded(8, 0, 4))
    assert gangs.should_wait(0.1)
    gangs.member_ended(0.2, GangMemberEnded(8, 1, 4))
    assert gangs.should_wait(0.39)
    assert not gangs.should_wait(0.4)
    gangs.member_ended(0.5, GangMemberEnded(7, 3, 4))
    assert not gangs.should_wait(0.5)


def test_second_gang_does_not_extend_wait():
    gangs = EndingGangs(0.1)
    gangs.member_ended(0.0, GangMemberEnded(7, 0, 3))
    gangs.member_ended(0.09, GangMemberEnded(8, 0, 3))
    assert gangs.until_s == 0.1
    assert not gangs.should_wait(0.1)


def test_set_of_timed_out_gangs_is_bounded():
    gangs = EndingGangs(0.1)
    for job in range(TIMED_OUT_MAX + 1):
        gangs.member_ended(float(job), GangMemberEnded(job, 0, 3))
        gangs.should_wait(job + 0.5)
    now = float(TIMED_OUT_MAX + 1)
    gangs.member_ended(now, GangMemberEnded(TIMED_OUT_MAX, 1, 3))
    assert not gangs.should_wait(now)
    gangs.member_ended(now, GangMemberEnded(0, 1, 3))
    assert gangs.should_wait(now)
