"""Which gangs the leader waits for, and how long."""

from __future__ import annotations

from scheduler.model.messages import GangMemberEnded
from scheduler.queue.ending_gangs import GIVEN_UP_MAX, EndingGangs


def test_a_gang_is_waited_for_until_all_its_members_were_heard_of():
    leaving = EndingGangs(0.1)
    assert not leaving.should_wait(0.0)
    for index in (0, 1, 1):
        leaving.member_ended(0.01 * index, GangMemberEnded(7, index, 3))
        assert leaving.should_wait(0.02)
    leaving.member_ended(0.03, GangMemberEnded(7, 2, 3))
    assert not leaving.should_wait(0.03)


def test_who_does_not_leave_in_time_is_waited_for_once():
    leaving = EndingGangs(0.1)
    leaving.member_ended(5.0, GangMemberEnded(7, 0, 3))
    assert leaving.should_wait(5.09)
    assert not leaving.should_wait(5.1)
    leaving.member_ended(6.0, GangMemberEnded(7, 1, 3))
    assert not leaving.should_wait(6.0)
    leaving.member_ended(6.0, GangMemberEnded(8, 0, 3))
    assert leaving.should_wait(6.0)


def test_when_most_have_left_the_rest_is_waited_for_longer_but_not_for_ever():
    leaving = EndingGangs(0.1)
    for index in range(3):
        leaving.member_ended(0.0, GangMemberEnded(7, index, 4))
    leaving.member_ended(0.0, GangMemberEnded(8, 0, 4))
    assert leaving.should_wait(0.1)
    leaving.member_ended(0.2, GangMemberEnded(8, 1, 4))
    assert leaving.should_wait(0.39)
    assert not leaving.should_wait(0.4)
    leaving.member_ended(0.5, GangMemberEnded(7, 3, 4))
    assert not leaving.should_wait(0.5)


def test_two_gangs_do_not_make_the_wait_longer():
    leaving = EndingGangs(0.1)
    leaving.member_ended(0.0, GangMemberEnded(7, 0, 3))
    leaving.member_ended(0.09, GangMemberEnded(8, 0, 3))
    assert leaving.until_s == 0.1
    assert not leaving.should_wait(0.1)


def test_what_is_remembered_of_those_given_up_has_a_bound():
    leaving = EndingGangs(0.1)
    for job in range(GIVEN_UP_MAX + 1):
        leaving.member_ended(float(job), GangMemberEnded(job, 0, 3))
        leaving.should_wait(job + 0.5)
    now = float(GIVEN_UP_MAX + 1)
    leaving.member_ended(now, GangMemberEnded(GIVEN_UP_MAX, 1, 3))
    assert not leaving.should_wait(now)
    leaving.member_ended(now, GangMemberEnded(0, 1, 3))
    assert leaving.should_wait(now)
