"""A gossiped report neither erases nor duplicates the data with which the queue leader plans."""

from msgspec.structs import replace

from scheduler.model.report import ExpectedRelease, PreemptibleCapacity
from scheduler.model.resources import Resources
from tests.scheduler.placement.views import CAPACITY, report, view_of

TASK = Resources(300, 300)
BUSY = report(
    "n2", 1, TASK, containers=1, ends=(ExpectedRelease(9000, TASK),), tiers=(PreemptibleCapacity(0, CAPACITY),)
)
BUSIER = report("n2", 2, TASK * 2, containers=2, ends=(ExpectedRelease(9000, TASK * 2),))


def test_partial_report_keeps_releases_and_preemptible_capacity():
    view = view_of(BUSY)
    view.update_gossiped_report(replace(BUSY, sequence=2, ends=(), tiers=()), is_planning=False)
    assert view.get("n2").report == replace(BUSY, sequence=2)


def test_direct_report_completes_the_gossip_that_overtook_it():
    view = view_of(BUSY)
    view.update_gossiped_report(replace(BUSIER, ends=()), is_planning=False)
    view.update_report(BUSIER)
    assert view.get("n2").report == BUSIER


def test_leader_does_not_plan_with_a_partial_report():
    view = view_of(BUSY)
    view.update_gossiped_report(replace(BUSIER, ends=()), is_planning=True)
    assert view.get("n2").report == BUSY


def test_leader_does_not_count_a_task_in_flight_twice():
    view = view_of(BUSY)
    view.claim("directive", "n2", TASK)
    view.update_gossiped_report(BUSIER, is_planning=True)
    assert view.get("n2").free.cpu_milli == 400
