"""Tests for the queue leader: ranking, in-flight placements, epochs and holds.

The tests cover the pitfalls found with models of the protocol.
"""

import pytest

from scheduler.model.codec import encode
from scheduler.model.events import (
    GossipReceived,
    MemberDown,
    MemberFailed,
    MemberUp,
    MessagesReceived,
    ResourcesMeasured,
    SubmitJob,
)
from scheduler.model.gossip import LeaderStatus, encode_gossip
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.messages import (
    Admit,
    Admitted,
    DirectiveDeclined,
    DirectiveProcessed,
    HoldAck,
    HoldCapacity,
    Item,
    PendingJob,
    PendingJobStatus,
    PlaceGang,
    PlaceTasks,
    Refused,
    ReportAck,
    ReportUpdate,
    Reserved,
    Stop,
    SyncDone,
    SyncRequest,
)
from scheduler.model.report import ExpectedRelease, Report
from scheduler.model.resources import WHOLE, Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.task import AllocationId
from tests.scheduler.queue.leader_harness import CAPACITY, MIB, LeaderHarness, Worker, placements_in


def leader_of_full_cluster(**config: object) -> LeaderHarness:
    """Return a leader to which both nodes have reported that they are full."""
    lead = LeaderHarness(**config).begin()
    lead.report("n2", 1000)
    lead.report("n3", 1000)
    return lead


def test_pending_jobs_are_served_by_priority_then_age_across_homes():
    lead = leader_of_full_cluster()
    lead.report_pending("n2", 1002, since_s=5.0, clock_s=10.0)
    lead.report_pending("n3", 1003, since_s=105.0, clock_s=120.0)
    lead.report_pending("n2", 2002, since_s=9.0, clock_s=10.0, priority=1)
    served = []
    for _ in range(3):
        lead.now += 3
        (go,) = lead_go = placements_in(lead.report("n2", 0)) + placements_in(lead.report("n2", 1000))
        served.append(go.job)
        lead.report_pending("n3" if go.job == 1003 else "n2", go.job, wanted=0)
        assert len(lead_go) == 1
    assert served == [2002, 1003, 1002]


def test_fcfs_head_of_queue_blocks_later_jobs():
    lead = leader_of_full_cluster(queue_policy="fcfs")
    lead.report_pending("n2", 1002, cpu=1000)
    lead.report_pending("n3", 1003, cpu=100)
    assert placements_in(lead.report("n2", 500)) == []
    assert [go.job for go in placements_in(lead.report("n2", 0))] == [1002]


def test_infeasible_job_does_not_block_queue():
    lead = LeaderHarness().begin()
    assert lead.report_pending("n2", 1002, cpu=5000) == []
    assert lead.report_pending("n2", 2002, constraints=(Constraint("gpu"),)) == []
    assert [go.job for go in lead.report_pending("n3", 1003)] == [1003]
    assert lead.published[-1].waiting == 1
    assert [view.position for view in lead.machine.waiting() if view.job in (1002, 2002)] == [-1, -1]


def test_infeasible_job_is_placed_once_it_becomes_feasible():
    lead = LeaderHarness().begin()
    lead.report_pending("n2", 1002, constraints=(Constraint("gpu"),))
    assert [go.job for go in placements_in(lead.report("n3", 0, labels=(("gpu", "a"),)))] == [1002]


def test_capacity_of_in_flight_placement_is_not_assigned_twice():
    lead = leader_of_full_cluster()
    lead.report_pending("n2", 1002)
    lead.report_pending("n2", 2002)
    assert [go.job for go in placements_in(lead.report("n2", 0))] == [1002]
    assert placements_in(lead.report("n2", 0)) == []


def test_node_report_replaces_claim_once_placement_is_answered():
    lead = LeaderHarness().begin()
    (go,) = lead.report_pending("n2", 1002)
    lead.report(go.node, 0)
    lead.receive(go.node, DirectiveProcessed(go.epoch, go.directive_id, 1))
    lead.report_pending("n2", 1002, wanted=0, epoch=go.epoch, last_directive_id=go.directive_id)
    assert len(lead.report_pending("n3", 1003, wanted=2)) == 2


def test_placement_without_effect_times_out_and_is_reissued():
    lead = leader_of_full_cluster()
    lead.report_pending("n2", 1002)
    (lost,) = placements_in(lead.report("n2", 0))
    assert {go.directive_id for go in placements_in(lead.wait(0.1)) + placements_in(lead.wait(0.1))} == {
        lost.directive_id
    }
    again = placements_in(lead.wait(2.0))[-1]
    assert (again.job, again.node) == (1002, "n2")
    assert again.directive_id > lost.directive_id


def test_lost_placement_is_resent_before_timeout_even_to_slow_home():
    lead = LeaderHarness(go_timeout_s=2.0).begin()
    (placement,) = lead.report_pending("n2", 1002)
    lead.wait(0.6)
    lead.report_pending("n2", 1002, wanted=0, epoch=placement.epoch, last_directive_id=placement.directive_id)
    (lost,) = lead.report_pending("n2", 2002)
    assert lost in [again for _ in range(19) for again in placements_in(lead.wait(0.1))]


def test_pending_message_older_than_placement_causes_no_second_placement():
    lead = LeaderHarness().begin()
    assert len(lead.report_pending("n2", 1002, wanted=1, cpu=10)) == 1
    assert lead.report_pending("n2", 1002, wanted=1, cpu=10) == []
    seen = lead.machine.waiting()[0]
    assert seen.wanted == 1


def test_refused_task_is_placed_again():
    lead = LeaderHarness().begin()
    (go,) = lead.report_pending("n2", 1002, cpu=10)
    (again,) = lead.report_pending("n2", 1002, cpu=10, epoch=go.epoch, last_directive_id=go.directive_id)
    assert again.directive_id > go.directive_id


def test_outdated_pending_message_is_ignored():
    lead = leader_of_full_cluster()
    lead.report_pending("n2", 1002, version=7, wanted=0)
    lead.report_pending("n2", 1002, version=8, wanted=1)
    lead.report_pending("n2", 1002, version=6, wanted=0)
    assert [view.job for view in lead.machine.waiting()] == [1002]
    lead.report_pending("n2", 1002, boot_epoch=2, version=1, wanted=0)
    assert lead.machine.waiting() == []


def test_pending_job_is_acknowledged_with_version_and_queue_position():
    lead = leader_of_full_cluster()
    lead.report_pending("n2", 1002)
    sent = lead.receive("n3", PendingJob(1003, 1, 5, 1, 0, 0, 0, 0.0, 0.0, Resources(1000, MIB)))
    assert ("n3", PendingJobStatus(1003, 1, 5, 1, 2)) in sent


def test_declined_placement_frees_capacity_immediately():
    lead = LeaderHarness().begin()
    (go,) = lead.report_pending("n2", 1002)
    (other,) = lead.report_pending("n2", 2002)
    assert lead.report_pending("n3", 1003) == []
    lead.receive("n2", DirectiveDeclined(go.epoch, go.directive_id, 1))
    lead.report_pending("n2", 1002, wanted=0)
    assert {view.job for view in lead.machine.waiting()} == {2002, 1003}
    assert [item.node for item in placements_in(lead.report(go.node, 0))] in ([go.node], [])
    assert other.node != go.node


def test_new_leader_syncs_with_all_nodes_before_placing():
    lead = LeaderHarness()
    lead.wait(0.6)
    assert {to for to, item in lead.sent if isinstance(item, SyncRequest)} == {"n1", "n2", "n3"}
    assert lead.report_pending("n2", 1002) == []
    lead.receive("n1", SyncDone(lead.epoch))
    lead.receive("n2", SyncDone(lead.epoch))
    assert [go.job for go in placements_in(lead.receive("n3", SyncDone(lead.epoch)))] == [1002]


def test_new_leader_sync_times_out():
    lead = LeaderHarness()
    lead.wait(0.6)
    lead.report_pending("n2", 1002)
    assert [go.job for go in placements_in(lead.wait(1.1))] == [1002]


def test_leader_restarts_above_higher_epoch():
    lead = LeaderHarness().begin()
    lead.report_pending("n2", 1002)
    lead.handle(GossipReceived("n3", "leader", encode_gossip(LeaderStatus(10**12, 4))))
    assert lead.epoch > 10**12
    assert lead.machine.waiting() == []
    assert {to for to, item in lead.sent[-6:] if isinstance(item, SyncRequest)} == {"n1", "n2", "n3"}


def test_lowest_numbered_live_node_leads():
    second = LeaderHarness(number=4)
    assert second.machine.leader == "n2"
    second.wait(5)
    assert not second.published
    for name in ("n2", "n3"):
        second.handle(MemberFailed(name))
    second.wait(0.6)
    second.wait(1.1)
    first_epoch = second.published[-1].epoch
    assert first_epoch % 1000 == 4
    second.handle(MemberUp("n2", 2, 1))
    second.wait(5)
    assert second.machine.leader == "n2"
    assert second.report_pending("n3", 1003) == []
    second.handle(MemberDown("n2"))
    second.wait(0.6)
    second.wait(1.1)
    assert second.published[-1].epoch > first_epoch


def test_queue_listing_supports_count_and_owner_filters() -> None:
    lead = leader_of_full_cluster()
    for number in range(1, 6):
        lead.report_pending("n2", number * 1000 + 2, owner="ann" if number % 2 else "ben")
    machine = lead.machine
    assert [(entry.job, entry.position) for entry in machine.waiting(count=2)] == [(1002, 0), (2002, 1)]
    assert [(entry.job, entry.position) for entry in machine.waiting(owner="ben", count=9)] == [(2002, 1), (4002, 3)]
    assert machine.queue_length(lead.now)[:3] == (5, 5, 5)


def test_jobs_of_unreachable_home_do_not_block_queue():
    lead = leader_of_full_cluster()
    lead.report_pending("n2", 1002)
    lead.report_pending("n3", 1003)
    lead.handle(MemberFailed("n2"))
    assert [go.job for go in placements_in(lead.report("n3", 0))] == [1003]


def test_empty_queue_and_second_job_are_gossiped_immediately_and_length_as_load():
    lead = leader_of_full_cluster()
    assert lead.published[-1].waiting == 0
    lead.report_pending("n2", 1002)
    assert (lead.published[-1].waiting, lead.published[-1].sole_job) == (1, 1002)
    lead.report_pending("n2", 2002)
    lead.report_pending("n2", 3002)
    assert (lead.published[-1].waiting, lead.published[-1].sole_job) == (2, 0)
    lead.wait(1.1)
    assert lead.published[-1].waiting == 3
    for job in (1002, 2002, 3002):
        lead.report_pending("n2", job, wanted=0)
    assert lead.published[-1].waiting == 0
    assert [status.waiting for status in lead.published_as_load] == [3]


def test_long_queue_is_served_in_bounded_passes():
    lead = LeaderHarness(order_batch=10).begin()
    given = lead.report_pending("n2", 1002, wanted=500, cpu=1)
    assert sum(go.count for go in given) == 10
    assert lead.machine.next_timer() == lead.now
    for _ in range(3):
        given += placements_in(lead.wait(0.0))
    assert sum(go.count for go in given) == 40


def test_new_measurement_is_pushed_to_leader():
    lead = LeaderHarness(number=4)
    sent = lead.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources()))
    assert [to for to, item in sent if isinstance(item, ReportUpdate)] == ["n2"]


# --- Reservations and capacity holds on nodes


def holds(sent: list[tuple[str, Item]]) -> dict[tuple[str, int], HoldCapacity]:
    """Return the latest `HoldCapacity` for each node and job among the sent items."""
    return {(to, item.job): item for to, item in sent if isinstance(item, HoldCapacity)}


def gang_placements_in(sent: list[tuple[str, Item]]) -> list[PlaceGang]:
    """Return the `PlaceGang` commands among the sent items."""
    return [item for _, item in sent if isinstance(item, PlaceGang)]


def test_reservation_for_gang_counts_releases_of_in_flight_placements():
    lead = LeaderHarness().begin()
    assert (
        len(lead.report_pending("n2", 1002, estimate_s=100.0)) + len(lead.report_pending("n2", 2002, estimate_s=50.0))
        == 2
    )
    lead.report_pending("n3", 1003, nodes=2)
    reserved = holds(lead.sent)
    assert set(reserved) == {("n2", 1003), ("n3", 1003)}
    assert {hold.shadow_in_s for hold in reserved.values()} == {100.0}


def test_capacity_holds_of_started_job_do_not_block_others_in_same_pass():
    lead = leader_of_full_cluster()
    lead.report_pending("n2", 1002, cpu=500, nodes=2)
    lead.report("n2", 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.report("n3", 1000, ends=(ExpectedRelease(60_000, Resources(1000, 0)),))
    assert set(holds(lead.sent)) == {("n2", 1002), ("n3", 1002)}
    lead.report_pending("n3", 1003, cpu=500, estimate_s=1e6)
    lead.report("n2", 1000)
    before = len(lead.sent)
    lead.report("n2", 500)
    lead.report("n3", 0)
    sent = lead.sent[before:]
    assert [gang_placement.job for gang_placement in gang_placements_in(sent)] == [1002]
    assert [go.job for go in placements_in(sent)] == [1003]


def test_gang_gets_new_capacity_holds_after_aborted_reservation():
    lead = LeaderHarness().begin()
    lead.report_pending("n2", 1002, nodes=2, attempt=1)
    (gang_placement,) = gang_placements_in(lead.sent)
    for name in ("n2", "n3"):
        lead.report(name, 1000, ends=(ExpectedRelease(100_000, Resources(1000, 0)),))
        lead.receive(name, DirectiveProcessed(gang_placement.epoch, gang_placement.directive_id, 1))
    lead.report_pending("n2", 1002, wanted=0, epoch=gang_placement.epoch, last_directive_id=gang_placement.directive_id)
    lead.report("n2", 0)
    lead.report_pending(
        "n2", 1002, nodes=2, epoch=gang_placement.epoch, last_directive_id=gang_placement.directive_id, attempt=2
    )
    assert {hold.attempt for (_, job), hold in holds(lead.sent).items() if job == 1002} == {2}
    assert lead.report_pending("n3", 1003, estimate_s=1000.0) == []
    assert [go.node for go in lead.report_pending("n3", 2003, estimate_s=50.0)] == ["n2"]


def test_backfill_reserves_nodes_that_free_up_last_and_long_jobs_use_the_rest():
    lead = LeaderHarness(nodes=("n2", "n3", "n4", "n5")).begin()
    for name in ("n4", "n5"):
        lead.report(name, 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.report_pending("n2", 1002, nodes=3)
    held = {node for node, _ in holds(lead.sent)}
    assert len(held) == 3
    assert held > {"n4", "n5"}
    assert [go.node for go in lead.report_pending("n3", 1003, estimate_s=1e6)] == list({"n2", "n3"} - held)
    assert lead.report_pending("n3", 2003, estimate_s=1e6) == []


def test_only_job_with_reservation_gets_expected_start():
    lead = LeaderHarness().begin()
    lead.report("n2", 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.report("n3", 1000)
    lead.report_pending("n2", 1002)
    lead.report_pending("n3", 1003)
    starts = {view.job: view.start_in_s for view in lead.machine.waiting(lead.now + 10)}
    assert starts == {1002: pytest.approx(50 - lead.now - 10), 1003: None}


def test_short_jobs_are_backfilled_on_reserved_nodes_first():
    lead = LeaderHarness(nodes=("n2", "n3", "n4", "n5")).begin()
    for name in ("n4", "n5"):
        lead.report(name, 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.report_pending("n2", 1002, nodes=3)
    held = {node for node, _ in holds(lead.sent)}
    (go,) = lead.report_pending("n3", 1003, estimate_s=40.0)
    assert go.node in held


def test_changed_capacity_holds_are_sent_before_dependent_placements():
    lead = LeaderHarness(nodes=("n2", "n3", "n4")).begin()
    lead.report("n2", 1000)
    lead.report_pending("n2", 1002, wanted=0)
    lead.report("n4", 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.report_pending("n3", 1003, estimate_s=40.0, wanted=1, cpu=2000)
    before = len(lead.sent)
    lead.report_pending("n2", 2002, nodes=2, priority=1)
    lead.report_pending("n3", 2003, estimate_s=40.0)
    kinds = [type(item) for _, item in lead.sent[before:] if isinstance(item, HoldCapacity | PlaceTasks)]
    assert kinds == [HoldCapacity, HoldCapacity, PlaceTasks]


def test_first_job_without_expected_start_reserves_nothing_and_blocks_nothing():
    lead = LeaderHarness().begin()
    lead.report("n2", 1000)
    lead.report_pending("n2", 1002, nodes=2)
    assert holds(lead.sent) == {}
    assert [go.node for go in lead.report_pending("n3", 1003, estimate_s=1e6)] == ["n3"]


def test_gang_larger_than_cluster_is_skipped_until_cluster_grows():
    lead = LeaderHarness().begin()
    lead.report_pending("n2", 1002, nodes=3)
    assert lead.published[-1].waiting == 0
    lead.handle(MemberUp("n4", 4, 1))
    lead.report("n4")
    assert [gang_placement.job for gang_placement in gang_placements_in(lead.sent)] == [1002]


def test_queue_counts_all_tasks_of_gang():
    lead = LeaderHarness().begin()
    lead.report_pending("n2", 1002, nodes=3, per_node=2)
    assert [view.wanted for view in lead.machine.waiting()] == [6]


def test_capacity_holds_are_withdrawn_when_job_is_no_longer_pending():
    lead = LeaderHarness().begin()
    lead.report("n2", 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.report_pending("n2", 1002, nodes=2)
    lead.report_pending("n2", 1002, wanted=0)
    assert {hold.amount for hold in holds(lead.sent).values()} == {Resources()}


def test_capacity_holds_are_renewed_while_job_is_pending():
    lead = LeaderHarness(hold_ttl_s=9.0).begin()
    lead.report("n2", 1000, ends=(ExpectedRelease(500_000, Resources(1000, 0)),))
    lead.report_pending("n2", 1002, nodes=2)
    first = holds(lead.sent)
    again = holds(lead.wait(3.0))
    assert set(again) == set(first)
    assert all(again[key].sequence > first[key].sequence for key in first)


def test_conservative_backfill_reserves_for_each_leading_job():
    easy, conservative = (LeaderHarness(queue_policy=policy).begin() for policy in ("easy", "conservative"))
    for lead in (easy, conservative):
        lead.report("n2", 1000, ends=(ExpectedRelease(100_000, Resources(1000, 0)),))
        lead.report("n3", 500, ends=(ExpectedRelease(200_000, Resources(500, 0)),))
        lead.report_pending("n2", 1002, cpu=1000, estimate_s=1000.0)
        lead.report_pending("n2", 2002, cpu=1000, estimate_s=1000.0)
    assert {(node, job) for node, job in holds(easy.sent)} == {("n2", 1002)}
    assert {(node, job) for node, job in holds(conservative.sent)} == {("n2", 1002), ("n3", 2002)}
    assert [go.job for go in easy.report_pending("n3", 3003, cpu=500, estimate_s=1e6)] == [3003]
    assert conservative.report_pending("n3", 3003, cpu=500, estimate_s=1e6) == []


def test_late_release_of_older_attempt_keeps_newer_reservation():
    worker = Worker()
    assert isinstance(worker.admit("n2", 1002, 1, reserve_s=1.0), Reserved)
    assert isinstance(worker.admit("n2", 1002, 2, reserve_s=1.0), Reserved)
    assert worker.committed == 1000
    worker.receive("n2", Stop(AllocationId(1002, 0, 1), "released"))
    assert worker.committed == 1000
    assert isinstance(worker.admit("n2", 1002, 2), Admitted)
    assert worker.started == [AllocationId(1002, 0, 2)]


def test_capacity_hold_applies_to_others_but_not_to_its_home_or_job():
    assert worker_with_hold().admit("n2", 1002).cause == "held for job 1004"
    assert isinstance(worker_with_hold().admit("n4", 2004), Admitted)
    assert isinstance(worker_with_hold().admit("n2", 1004), Admitted)


def test_capacity_hold_exempts_better_ranked_jobs_and_jobs_finishing_within_5_ms_slack():
    assert isinstance(worker_with_hold().admit("n2", 1002, rank=(-1.0, 9.0), epoch=1001), Admitted)
    assert isinstance(worker_with_hold().admit("n2", 1002, limit_s=50.004), Admitted)
    assert isinstance(worker_with_hold().admit("n2", 1002, limit_s=50.006), Refused)


def test_task_that_fits_beside_capacity_hold_is_admitted():
    worker = Worker()
    worker.hold(1004, amount=Resources(600, 0))
    assert isinstance(worker.admit("n2", 1002, cpu=400), Admitted)
    assert isinstance(worker.admit("n2", 2002, cpu=100), Refused)


def test_late_message_does_not_revive_released_capacity_hold():
    worker = Worker()
    worker.hold(1004, sequence=7, amount=Resources())
    worker.hold(1004, sequence=6)
    assert isinstance(worker.admit("n2", 1002), Admitted)


def test_capacity_hold_expires_unless_renewed():
    worker = Worker(hold_ttl_s=10.0)
    worker.hold(1004)
    worker.now += 9.9
    assert isinstance(worker.admit("n2", 1002), Refused)
    worker.now += 0.2
    assert isinstance(worker.admit("n2", 1002, 2), Admitted)


def test_capacity_hold_is_released_when_job_starts_and_late_renewal_is_ignored():
    worker = worker_with_hold()
    assert isinstance(worker.admit("n4", 1004, 1, cpu=500), Admitted)
    worker.hold(1004, sequence=2)
    assert isinstance(worker.admit("n2", 1002, cpu=500), Admitted)


def test_capacity_hold_is_released_when_its_home_fails():
    worker = worker_with_hold()
    worker.handle(MemberFailed("n4"))
    assert isinstance(worker.admit("n2", 1002), Admitted)


def test_new_leader_expires_old_capacity_holds_and_fences_old_epoch():
    worker = worker_with_hold()
    worker.receive("n1", SyncRequest(2001))
    worker.hold(2004, sequence=9, epoch=1001)
    worker.now += 1.1
    assert isinstance(worker.admit("n2", 1002), Admitted)


def test_gang_reservation_expires_quickly():
    worker = Worker(reserve_s=1.0)
    worker.admit("n2", 1002, reserve_s=1.0)
    assert isinstance(worker.admit("n4", 1004), Refused)
    worker.wait(1.1)
    assert worker.committed == 0
    assert isinstance(worker.admit("n4", 1004, 2), Admitted)
    assert worker.started == [AllocationId(1004, 0, 2)]


def worker_with_hold() -> Worker:
    """Return a node that is held entirely for job 1004, starting in 50 s."""
    worker = Worker()
    worker.hold(1004)
    return worker


def test_node_reports_expected_releases_to_new_leader():
    worker = Worker()
    worker.admit("n2", 1002, limit_s=100.0)
    worker.now += 5
    (fresh,) = [item for item in worker.receive("n1", SyncRequest(2001)) if isinstance(item, ReportUpdate)]
    assert fresh.report.ends == (ExpectedRelease(100_000, Resources(1000, MIB) + WHOLE),)
    assert fresh.report.clock_ms == 5000


def test_capacity_hold_does_not_block_placement_issued_after_it():
    worker = Worker()
    worker.hold(1004, sequence=5)
    assert isinstance(worker.admit("n2", 1002, epoch=1001, directive_id=4), Refused)
    assert isinstance(worker.admit("n2", 1002, 2, epoch=1001, directive_id=6), Admitted)


def test_capacity_holds_are_resent_until_acknowledged():
    lead = LeaderHarness().begin()
    lead.report("n2", 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.report_pending("n2", 1002, nodes=2)
    first = holds(lead.sent)
    again = holds(lead.wait(0.06)) | holds(lead.wait(0.06))
    assert {key: hold.sequence for key, hold in again.items()} == {key: hold.sequence for key, hold in first.items()}
    for (node, job), hold in first.items():
        lead.receive(node, HoldAck(hold.epoch, hold.sequence, job))
    assert holds(lead.wait(0.2)) == {}


def test_home_resends_gang_reservation_to_slow_nodes_before_timeout():
    home = LeaderHarness(reserve_s=1.0).begin()
    spec = JobSpec("gang", ("true",), Resources(100, MIB), gang=Gang(nodes=2))
    requests = [(node, item) for node, item in home.handle(SubmitJob("user", spec, 0.0)) if isinstance(item, Admit)]
    home.wait(0.2)
    for node, item in requests:
        home.receive(node, Reserved(item.job, item.tasks))
    home.handle(SubmitJob("user", spec, 0.0))
    sent = [pair for _ in range(45) for pair in home.wait(0.01)]
    assert {node for node, item in sent if isinstance(item, Admit) and item.reserve_s} == {"n2", "n3"}


def test_pushed_report_is_resent_until_acknowledged():
    worker = Worker()
    worker.admit("n2", 1002)
    pushes = [item for item in worker.wait(0.06) + worker.wait(0.06) if isinstance(item, ReportUpdate) and item.push]
    assert pushes[-1].report.committed.cpu_milli == 1000
    worker.receive("n1", ReportAck(1, pushes[-1].report.sequence))
    assert not [item for item in worker.wait(0.2) + worker.wait(0.2) if isinstance(item, ReportUpdate)]


def test_newest_of_batched_reports_is_applied_and_acknowledged():
    lead = LeaderHarness().begin()
    first, newest = (
        ReportUpdate(Report("n2", 2, 1, 90 + turn, CAPACITY, CAPACITY, Resources(1000 * turn, 0)), push=turn == 1)
        for turn in (1, 2)
    )
    messages = [*encode((first,), 1 << 20), *encode((newest,), 1 << 20)]
    sent = lead.handle(MessagesReceived("n2", messages[0], (messages[1],)))
    assert [item.sequence for _, item in sent if isinstance(item, ReportAck)] == [92]
    assert lead.machine.node_status("n2").report.committed.cpu_milli == 2000
