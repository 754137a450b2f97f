"""The queue's leader: rank order, in-flight orders, epochs, holds; each pitfall that the protocol's models met."""

from __future__ import annotations

import pytest

from scheduler import Scheduler, SchedulerConfig
from scheduler.model.actions import Outcome, Publish, Send, StartContainer
from scheduler.model.codec import decode, encode
from scheduler.model.events import (
    GossipReceived,
    MemberDown,
    MemberFailed,
    MemberUp,
    MessagesReceived,
    ResourcesMeasured,
    SubmitJob,
    Timer,
)
from scheduler.model.gossip import Leads, decode_gossip, encode_gossip
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.messages import (
    Admit,
    Admitted,
    HoldAck,
    HoldCapacity,
    Item,
    OrderAnswered,
    OrderDeclined,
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

CAPACITY = Resources(1000, 1 << 30)
MIB = 1 << 20


class Lead:
    """The machine of n1, which leads; n2 and n3 are homes and nodes in the test's hands. n1 itself takes nothing."""

    def __init__(self, number: int = 1, nodes: tuple[str, ...] = ("n2", "n3"), **config: object) -> None:
        self.machine = Scheduler(SchedulerConfig(**{"gather_s": 0, **config}), f"n{number}", number, 1, 0)
        self.now = 0.0
        self.said: list[tuple[str, Item]] = []
        self.published: list[Leads] = []
        self.published_as_load: list[Leads] = []
        self.nodes = nodes
        self.sequences: dict[str, int] = {}
        self.versions: dict[int, int] = {}
        self.take(self.machine.restore(0.0, 0.0, {}))
        for name in nodes:
            self.give(MemberUp(name, int(name[1:]), 1))
            self.report(name)

    def begin(self) -> Lead:
        """Let n1 take the role and both homes tell that nothing waits."""
        self.wait(0.6)
        epoch = self.epoch
        for name in self.nodes:
            self.hear(name, SyncDone(epoch))
        self.hear("n1", SyncDone(epoch))
        return self

    @property
    def epoch(self) -> int:
        return [item.epoch for _, item in self.said if isinstance(item, SyncRequest)][-1]

    def give(self, event: object) -> list[tuple[str, Item]]:
        return self.take(self.machine.handle(self.now, event))

    def take(self, outcome: Outcome) -> list[tuple[str, Item]]:
        before = len(self.said)
        for action in outcome.actions:
            if isinstance(action, Send):
                self.said += [(action.to, item) for item in decode(action.message, 1 << 20)]
            elif isinstance(action, Publish) and action.key == "leader":
                self.published.append(decode_gossip(action.value, Leads))
                self.published_as_load += self.published[-1:] if action.load else []
        return self.said[before:]

    def hear(self, sender: str, *items: Item) -> list[tuple[str, Item]]:
        (message,) = encode(items, 1 << 20)
        return self.give(MessagesReceived(sender, message))

    def wait(self, seconds: float) -> list[tuple[str, Item]]:
        self.now += seconds
        return self.give(Timer())

    def report(self, name: str, cpu: int = 0, **facts: object) -> list[tuple[str, Item]]:
        """The node pushes its report, with so much CPU committed."""
        self.sequences[name] = self.sequences.get(name, 0) + 1
        clock_ms = round(self.now * 1000)
        values = {"capacity": CAPACITY, "allocatable": CAPACITY, "committed": Resources(cpu, 0), "clock_ms": clock_ms}
        values.update(facts)
        return self.hear(name, ReportUpdate(Report(name, int(name[1:]), 1, self.sequences[name], **values)))

    def waits(self, home: str, job: int, wanted: int = 1, cpu: int = 1000, **facts: object) -> list[PlaceTasks]:
        """A home tells what waits; the orders that follow are returned."""
        self.versions[job] = self.versions.get(job, 0) + 1
        values = {
            "boot_epoch": 1,
            "version": self.versions[job],
            "wanted": wanted,
            "epoch": 0,
            "go_seen": 0,
            "priority": 0,
            "since_s": self.now,
            "clock_s": self.now,
            "request": Resources(cpu, MIB),
            **facts,
        }
        return orders(self.hear(home, PendingJob(job, **values)))


def orders(said: list[tuple[str, Item]]) -> list[PlaceTasks]:
    """The orders among what was said."""
    return [item for _, item in said if isinstance(item, PlaceTasks)]


def full(**config: object) -> Lead:
    """A leader that knows both nodes to be full."""
    lead = Lead(**config).begin()
    lead.report("n2", 1000)
    lead.report("n3", 1000)
    return lead


def test_waiting_jobs_are_served_by_priority_and_then_by_age_whatever_their_home():
    lead = full()
    lead.waits("n2", 1002, since_s=5.0, clock_s=10.0)
    lead.waits("n3", 1003, since_s=105.0, clock_s=120.0)
    lead.waits("n2", 2002, since_s=9.0, clock_s=10.0, priority=1)
    served = []
    for _ in range(3):
        lead.now += 3
        (go,) = lead_go = orders(lead.report("n2", 0)) + orders(lead.report("n2", 1000))
        served.append(go.job)
        lead.waits("n3" if go.job == 1003 else "n2", go.job, wanted=0)
        assert len(lead_go) == 1
    assert served == [2002, 1003, 1002]


def test_the_first_that_finds_no_room_holds_up_those_behind_it_without_backfilling():
    lead = full(queue_policy="fcfs")
    lead.waits("n2", 1002, cpu=1000)
    lead.waits("n3", 1003, cpu=100)
    assert orders(lead.report("n2", 500)) == []
    assert [go.job for go in orders(lead.report("n2", 0))] == [1002]


def test_a_job_that_no_node_could_take_holds_up_nobody():
    lead = Lead().begin()
    assert lead.waits("n2", 1002, cpu=5000) == []
    assert lead.waits("n2", 2002, constraints=(Constraint("gpu"),)) == []
    assert [go.job for go in lead.waits("n3", 1003)] == [1003]
    assert lead.published[-1].waiting == 1
    assert [view.position for view in lead.machine.waiting() if view.job in (1002, 2002)] == [-1, -1]


def test_a_job_set_aside_is_served_when_the_cluster_can_take_it():
    lead = Lead().begin()
    lead.waits("n2", 1002, constraints=(Constraint("gpu"),))
    assert [go.job for go in orders(lead.report("n3", 0, labels=(("gpu", "a"),)))] == [1002]


def test_space_that_was_ordered_but_is_in_no_report_yet_is_not_ordered_twice():
    lead = full()
    lead.waits("n2", 1002)
    lead.waits("n2", 2002)
    assert [go.job for go in orders(lead.report("n2", 0))] == [1002]
    assert orders(lead.report("n2", 0)) == []


def test_a_node_that_answered_speaks_for_itself_from_then_on():
    lead = Lead().begin()
    (go,) = lead.waits("n2", 1002)
    lead.report(go.node, 0)
    lead.hear(go.node, OrderAnswered(go.epoch, go.go, 1))
    lead.waits("n2", 1002, wanted=0, epoch=go.epoch, go_seen=go.go)
    assert len(lead.waits("n3", 1003, wanted=2)) == 2


def test_an_order_without_any_effect_is_given_up_and_its_space_offered_again():
    lead = full()
    lead.waits("n2", 1002)
    (lost,) = orders(lead.report("n2", 0))
    assert {go.go for go in orders(lead.wait(0.1)) + orders(lead.wait(0.1))} == {lost.go}
    again = orders(lead.wait(2.0))[-1]
    assert (again.job, again.node) == (1002, "n2")
    assert again.go > lost.go


def test_an_order_that_got_lost_is_given_again_in_time_also_to_a_home_that_answers_slowly():
    lead = Lead(go_timeout_s=2.0).begin()
    (order,) = lead.waits("n2", 1002)
    lead.wait(0.6)
    lead.waits("n2", 1002, wanted=0, epoch=order.epoch, go_seen=order.go)
    (lost,) = lead.waits("n2", 2002)
    assert lost in [again for _ in range(19) for again in orders(lead.wait(0.1))]


def test_a_message_sent_before_an_order_does_not_cause_another():
    lead = Lead().begin()
    assert len(lead.waits("n2", 1002, wanted=1, cpu=10)) == 1
    assert lead.waits("n2", 1002, wanted=1, cpu=10) == []
    seen = lead.machine.waiting()[0]
    assert seen.wanted == 1


def test_a_refused_task_is_ordered_anew():
    lead = Lead().begin()
    (go,) = lead.waits("n2", 1002, cpu=10)
    (again,) = lead.waits("n2", 1002, cpu=10, epoch=go.epoch, go_seen=go.go)
    assert again.go > go.go


def test_an_outdated_message_of_a_home_changes_nothing():
    lead = full()
    lead.waits("n2", 1002, version=7, wanted=0)
    lead.waits("n2", 1002, version=8, wanted=1)
    lead.waits("n2", 1002, version=6, wanted=0)
    assert [view.job for view in lead.machine.waiting()] == [1002]
    lead.waits("n2", 1002, boot_epoch=2, version=1, wanted=0)
    assert lead.machine.waiting() == []


def test_a_pending_job_is_acknowledged_with_its_version_and_place_in_the_queue():
    lead = full()
    lead.waits("n2", 1002)
    said = lead.hear("n3", PendingJob(1003, 1, 5, 1, 0, 0, 0, 0.0, 0.0, Resources(1000, MIB)))
    assert ("n3", PendingJobStatus(1003, 1, 5, 1, 2)) in said


def test_a_declined_order_frees_its_space_at_once():
    lead = Lead().begin()
    (go,) = lead.waits("n2", 1002)
    (other,) = lead.waits("n2", 2002)
    assert lead.waits("n3", 1003) == []
    lead.hear("n2", OrderDeclined(go.epoch, go.go, 1))
    lead.waits("n2", 1002, wanted=0)
    assert {view.job for view in lead.machine.waiting()} == {2002, 1003}
    assert [item.node for item in orders(lead.report(go.node, 0))] in ([go.node], [])
    assert other.node != go.node


def test_a_new_leader_asks_everyone_and_waits_for_their_answers_before_it_orders():
    lead = Lead()
    lead.wait(0.6)
    assert {to for to, item in lead.said if isinstance(item, SyncRequest)} == {"n1", "n2", "n3"}
    assert lead.waits("n2", 1002) == []
    lead.hear("n1", SyncDone(lead.epoch))
    lead.hear("n2", SyncDone(lead.epoch))
    assert [go.job for go in orders(lead.hear("n3", SyncDone(lead.epoch)))] == [1002]


def test_a_new_leader_does_not_wait_for_ever():
    lead = Lead()
    lead.wait(0.6)
    lead.waits("n2", 1002)
    assert [go.job for go in orders(lead.wait(1.1))] == [1002]


def test_a_leader_that_hears_of_a_higher_epoch_begins_anew_above_it():
    lead = Lead().begin()
    lead.waits("n2", 1002)
    lead.give(GossipReceived("n3", "leader", encode_gossip(Leads(10**12, 4))))
    assert lead.epoch > 10**12
    assert lead.machine.waiting() == []
    assert {to for to, item in lead.said[-6:] if isinstance(item, SyncRequest)} == {"n1", "n2", "n3"}


def test_a_leader_steps_down_when_a_lower_node_is_alive_and_takes_over_when_it_is_not():
    second = Lead(number=4)
    assert second.machine.leader == "n2"
    second.wait(5)
    assert not second.published
    for name in ("n2", "n3"):
        second.give(MemberFailed(name))
    second.wait(0.6)
    second.wait(1.1)
    first_epoch = second.published[-1].epoch
    assert first_epoch % 1000 == 4
    second.give(MemberUp("n2", 2, 1))
    second.wait(5)
    assert second.machine.leader == "n2"
    assert second.waits("n3", 1003) == []
    second.give(MemberDown("n2"))
    second.wait(0.6)
    second.wait(1.1)
    assert second.published[-1].epoch > first_epoch


def test_the_first_of_a_long_queue_are_told_without_a_look_at_the_others() -> None:
    lead = full()
    for number in range(1, 6):
        lead.waits("n2", number * 1000 + 2, owner="ann" if number % 2 else "ben")
    machine = lead.machine
    assert [(each.job, each.position) for each in machine.waiting(count=2)] == [(1002, 0), (2002, 1)]
    assert [(each.job, each.position) for each in machine.waiting(owner="ben", count=9)] == [(2002, 1), (4002, 3)]
    assert machine.queue_length(lead.now)[:3] == (5, 5, 5)


def test_jobs_of_a_home_out_of_reach_hold_up_nobody():
    lead = full()
    lead.waits("n2", 1002)
    lead.waits("n3", 1003)
    lead.give(MemberFailed("n2"))
    assert [go.job for go in orders(lead.report("n3", 0))] == [1003]


def test_whether_anybody_waits_is_gossiped_at_once_and_how_many_as_a_load():
    lead = full()
    assert lead.published[-1].waiting == 0
    lead.waits("n2", 1002)
    assert lead.published[-1].waiting == 1
    lead.waits("n2", 2002)
    assert lead.published[-1].waiting == 1
    lead.wait(1.1)
    assert lead.published[-1].waiting == 2
    lead.waits("n2", 1002, wanted=0)
    lead.waits("n2", 2002, wanted=0)
    assert lead.published[-1].waiting == 0
    assert [each.waiting for each in lead.published_as_load] == [2]


def test_a_long_line_is_served_in_passes_of_bounded_length():
    lead = Lead(order_batch=10).begin()
    given = lead.waits("n2", 1002, wanted=500, cpu=1)
    assert sum(go.count for go in given) == 10
    assert lead.machine.next_timer() == lead.now
    for _ in range(3):
        given += orders(lead.wait(0.0))
    assert sum(go.count for go in given) == 40


def test_a_node_that_measured_itself_anew_is_pushed_to_its_leader():
    lead = Lead(number=4)
    said = lead.give(ResourcesMeasured(CAPACITY, CAPACITY, Resources()))
    assert [to for to, item in said if isinstance(item, ReportUpdate)] == ["n2"]


# --- reservations, and holds on nodes


def holds(said: list[tuple[str, Item]]) -> dict[tuple[str, int], HoldCapacity]:
    """The holds among what was said, by node and job; the last word on each."""
    return {(to, item.job): item for to, item in said if isinstance(item, HoldCapacity)}


def musters(said: list[tuple[str, Item]]) -> list[PlaceGang]:
    """The orders of gangs among what was said."""
    return [item for _, item in said if isinstance(item, PlaceGang)]


def test_in_flight_placements_count_in_what_comes_free_so_that_a_wide_head_has_a_reservation():
    lead = Lead().begin()
    assert len(lead.waits("n2", 1002, estimate_s=100.0)) + len(lead.waits("n2", 2002, estimate_s=50.0)) == 2
    lead.waits("n3", 1003, nodes=2)
    reserved = holds(lead.said)
    assert set(reserved) == {("n2", 1003), ("n3", 1003)}
    assert {hold.shadow_in_s for hold in reserved.values()} == {100.0}


def test_a_started_jobs_holds_don_t_keep_others_back_in_the_same_pass():
    lead = full()
    lead.waits("n2", 1002, cpu=500, nodes=2)
    lead.report("n2", 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.report("n3", 1000, ends=(ExpectedRelease(60_000, Resources(1000, 0)),))
    assert set(holds(lead.said)) == {("n2", 1002), ("n3", 1002)}
    lead.waits("n3", 1003, cpu=500, estimate_s=1e6)
    lead.report("n2", 1000)
    before = len(lead.said)
    lead.report("n2", 500)
    lead.report("n3", 0)
    said = lead.said[before:]
    assert [muster.job for muster in musters(said)] == [1002]
    assert [go.job for go in orders(said)] == [1003]


def test_an_aborted_reservation_is_no_start_and_the_others_defer_again():
    lead = Lead().begin()
    lead.waits("n2", 1002, nodes=2, attempt=1)
    (muster,) = musters(lead.said)
    for name in ("n2", "n3"):
        lead.report(name, 1000, ends=(ExpectedRelease(100_000, Resources(1000, 0)),))
        lead.hear(name, OrderAnswered(muster.epoch, muster.go, 1))
    lead.waits("n2", 1002, wanted=0, epoch=muster.epoch, go_seen=muster.go)
    lead.report("n2", 0)
    lead.waits("n2", 1002, nodes=2, epoch=muster.epoch, go_seen=muster.go, attempt=2)
    assert {hold.attempt for (_, job), hold in holds(lead.said).items() if job == 1002} == {2}
    assert lead.waits("n3", 1003, estimate_s=1000.0) == []
    assert [go.node for go in lead.waits("n3", 2003, estimate_s=50.0)] == ["n2"]


def test_holds_go_on_the_nodes_that_free_latest_and_long_jobs_take_the_others():
    lead = Lead(nodes=("n2", "n3", "n4", "n5")).begin()
    for name in ("n4", "n5"):
        lead.report(name, 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.waits("n2", 1002, nodes=3)
    held = {node for node, _ in holds(lead.said)}
    assert len(held) == 3
    assert held > {"n4", "n5"}
    assert [go.node for go in lead.waits("n3", 1003, estimate_s=1e6)] == list({"n2", "n3"} - held)
    assert lead.waits("n3", 2003, estimate_s=1e6) == []


def test_who_waits_with_a_reservation_is_told_when_it_begins_and_the_others_are_told_nothing():
    lead = Lead().begin()
    lead.report("n2", 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.report("n3", 1000)
    lead.waits("n2", 1002)
    lead.waits("n3", 1003)
    told = {view.job: view.start_in_s for view in lead.machine.waiting(lead.now + 10)}
    assert told == {1002: pytest.approx(50 - lead.now - 10), 1003: None}


def test_short_jobs_take_held_nodes_first():
    lead = Lead(nodes=("n2", "n3", "n4", "n5")).begin()
    for name in ("n4", "n5"):
        lead.report(name, 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.waits("n2", 1002, nodes=3)
    held = {node for node, _ in holds(lead.said)}
    (go,) = lead.waits("n3", 1003, estimate_s=40.0)
    assert go.node in held


def test_changed_holds_are_said_before_the_orders_that_count_on_them():
    lead = Lead(nodes=("n2", "n3", "n4")).begin()
    lead.report("n2", 1000)
    lead.waits("n2", 1002, wanted=0)
    lead.report("n4", 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.waits("n3", 1003, estimate_s=40.0, wanted=1, cpu=2000)
    before = len(lead.said)
    lead.waits("n2", 2002, nodes=2, priority=1)
    lead.waits("n3", 2003, estimate_s=40.0)
    kinds = [type(item) for _, item in lead.said[before:] if isinstance(item, HoldCapacity | PlaceTasks)]
    assert kinds == [HoldCapacity, HoldCapacity, PlaceTasks]


def test_a_head_that_would_never_get_room_by_the_estimates_holds_nothing_and_nobody_up():
    lead = Lead().begin()
    lead.report("n2", 1000)
    lead.waits("n2", 1002, nodes=2)
    assert holds(lead.said) == {}
    assert [go.node for go in lead.waits("n3", 1003, estimate_s=1e6)] == ["n3"]


def test_a_gang_larger_than_the_cluster_is_set_aside_until_it_is_not():
    lead = Lead().begin()
    lead.waits("n2", 1002, nodes=3)
    assert lead.published[-1].waiting == 0
    lead.give(MemberUp("n4", 4, 1))
    lead.report("n4")
    assert [muster.job for muster in musters(lead.said)] == [1002]


def test_the_line_counts_the_tasks_of_a_gang():
    lead = Lead().begin()
    lead.waits("n2", 1002, nodes=3, per_node=2)
    assert [view.wanted for view in lead.machine.waiting()] == [6]


def test_holds_are_withdrawn_when_their_job_no_longer_waits():
    lead = Lead().begin()
    lead.report("n2", 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.waits("n2", 1002, nodes=2)
    lead.waits("n2", 1002, wanted=0)
    assert {hold.amount for hold in holds(lead.said).values()} == {Resources()}


def test_holds_are_renewed_while_their_job_waits():
    lead = Lead(hold_ttl_s=9.0).begin()
    lead.report("n2", 1000, ends=(ExpectedRelease(500_000, Resources(1000, 0)),))
    lead.waits("n2", 1002, nodes=2)
    first = holds(lead.said)
    again = holds(lead.wait(3.0))
    assert set(again) == set(first)
    assert all(again[key].sequence > first[key].sequence for key in first)


def test_conservative_gives_the_first_of_the_line_a_reservation_each():
    easy, conservative = (Lead(queue_policy=policy).begin() for policy in ("easy", "conservative"))
    for lead in (easy, conservative):
        lead.report("n2", 1000, ends=(ExpectedRelease(100_000, Resources(1000, 0)),))
        lead.report("n3", 500, ends=(ExpectedRelease(200_000, Resources(500, 0)),))
        lead.waits("n2", 1002, cpu=1000, estimate_s=1000.0)
        lead.waits("n2", 2002, cpu=1000, estimate_s=1000.0)
    assert {(node, job) for node, job in holds(easy.said)} == {("n2", 1002)}
    assert {(node, job) for node, job in holds(conservative.said)} == {("n2", 1002), ("n3", 2002)}
    assert [go.job for go in easy.waits("n3", 3003, cpu=500, estimate_s=1e6)] == [3003]
    assert conservative.waits("n3", 3003, cpu=500, estimate_s=1e6) == []


class Worker:
    """The machine of n3 as an executing node; homes and the leader (n1) are in the test's hands."""

    def __init__(self, **config: object) -> None:
        self.machine = Scheduler(SchedulerConfig(**config), "n3", 3, 1, 0)
        self.now = 0.0
        self.started: list[AllocationId] = []
        self.take(self.machine.restore(0.0, 0.0, {}))
        self.give(ResourcesMeasured(CAPACITY, CAPACITY, Resources()))
        for number in (1, 2, 4):
            self.give(MemberUp(f"n{number}", number, 1))

    def give(self, event: object) -> list[Item]:
        return self.take(self.machine.handle(self.now, event))

    def take(self, outcome: Outcome) -> list[Item]:
        self.started += [action.allocation.id for action in outcome.actions if isinstance(action, StartContainer)]
        sends = [action for action in outcome.actions if isinstance(action, Send)]
        return [item for send in sends for item in decode(send.message, 1 << 20)]

    def hear(self, sender: str, *items: Item) -> list[Item]:
        (message,) = encode(items, 1 << 20)
        return self.give(MessagesReceived(sender, message))

    def wait(self, seconds: float) -> list[Item]:
        self.now += seconds
        return self.give(Timer())

    def admit(self, home: str, job: int, attempt: int = 1, limit_s: float = 100.0, cpu: int = 1000, **facts: object):
        """Ask for task 0; return the answer."""
        spec = JobSpec("job", ("true",), Resources(cpu, MIB), time_limit_s=limit_s)
        said = self.hear(home, Admit(job, "user", spec, ((0, attempt),), 1, **facts))
        return next(item for item in said if isinstance(item, Admitted | Reserved | Refused))

    def hold(self, job: int, shadow_in_s: float = 50.0, sequence: int = 1, **facts: object) -> None:
        """The leader holds the whole node for a job of n4."""
        values = {"epoch": 1001, "owner": "n4", "attempt": 1, "rank": (0.0, 1.0), "amount": CAPACITY, **facts}
        self.hear("n1", HoldCapacity(sequence=sequence, job=job, shadow_in_s=shadow_in_s, **values))

    @property
    def committed(self) -> int:
        report = next(node.report for node in self.machine.nodes() if node.name == "n3")
        assert report is not None
        return report.committed.cpu_milli


def test_a_late_release_of_an_older_attempt_does_not_free_the_newer_ones_room():
    worker = Worker()
    assert isinstance(worker.admit("n2", 1002, 1, reserve_s=1.0), Reserved)
    assert isinstance(worker.admit("n2", 1002, 2, reserve_s=1.0), Reserved)
    assert worker.committed == 1000
    worker.hear("n2", Stop(AllocationId(1002, 0, 1), "released"))
    assert worker.committed == 1000
    assert isinstance(worker.admit("n2", 1002, 2), Admitted)
    assert worker.started == [AllocationId(1002, 0, 2)]


def test_a_hold_is_enforced_against_others_and_never_against_its_owner_or_its_own_job():
    assert worker_with_hold().admit("n2", 1002).cause == "held for job 1004"
    assert isinstance(worker_with_hold().admit("n4", 2004), Admitted)
    assert isinstance(worker_with_hold().admit("n2", 1004), Admitted)


def test_a_hold_binds_neither_the_better_ranked_nor_those_who_end_in_time_with_five_milliseconds_of_slack():
    assert isinstance(worker_with_hold().admit("n2", 1002, rank=(-1.0, 9.0), epoch=1001), Admitted)
    assert isinstance(worker_with_hold().admit("n2", 1002, limit_s=50.004), Admitted)
    assert isinstance(worker_with_hold().admit("n2", 1002, limit_s=50.006), Refused)


def test_who_fits_beside_a_hold_is_admitted():
    worker = Worker()
    worker.hold(1004, amount=Resources(600, 0))
    assert isinstance(worker.admit("n2", 1002, cpu=400), Admitted)
    assert isinstance(worker.admit("n2", 2002, cpu=100), Refused)


def test_a_late_word_on_a_hold_leaves_no_orphan():
    worker = Worker()
    worker.hold(1004, sequence=7, amount=Resources())
    worker.hold(1004, sequence=6)
    assert isinstance(worker.admit("n2", 1002), Admitted)


def test_a_hold_that_is_not_renewed_ends():
    worker = Worker(hold_ttl_s=10.0)
    worker.hold(1004)
    worker.now += 9.9
    assert isinstance(worker.admit("n2", 1002), Refused)
    worker.now += 0.2
    assert isinstance(worker.admit("n2", 1002, 2), Admitted)


def test_a_hold_ends_with_its_jobs_start_and_a_word_from_before_it_comes_too_late():
    worker = worker_with_hold()
    assert isinstance(worker.admit("n4", 1004, 1, cpu=500), Admitted)
    worker.hold(1004, sequence=2)
    assert isinstance(worker.admit("n2", 1002, cpu=500), Admitted)


def test_a_hold_ends_with_its_owners_death():
    worker = worker_with_hold()
    worker.give(MemberFailed("n4"))
    assert isinstance(worker.admit("n2", 1002), Admitted)


def test_a_hold_of_an_older_leader_is_not_taken_and_those_taken_end_soon_after_a_new_one_begins():
    worker = worker_with_hold()
    worker.hear("n1", SyncRequest(2001))
    worker.hold(2004, sequence=9, epoch=1001)
    worker.now += 1.1
    assert isinstance(worker.admit("n2", 1002), Admitted)


def test_a_gangs_room_is_kept_for_a_moment_only():
    worker = Worker(reserve_s=1.0)
    worker.admit("n2", 1002, reserve_s=1.0)
    assert isinstance(worker.admit("n4", 1004), Refused)
    worker.wait(1.1)
    assert worker.committed == 0
    assert isinstance(worker.admit("n4", 1004, 2), Admitted)
    assert worker.started == [AllocationId(1004, 0, 2)]


def worker_with_hold() -> Worker:
    """A node that is held whole for job 1004, from 50 s on."""
    worker = Worker()
    worker.hold(1004)
    return worker


def test_the_new_leader_hears_from_every_node_what_ends_when():
    worker = Worker()
    worker.admit("n2", 1002, limit_s=100.0)
    worker.now += 5
    (fresh,) = [item for item in worker.hear("n1", SyncRequest(2001)) if isinstance(item, ReportUpdate)]
    assert fresh.report.ends == (ExpectedRelease(100_000, Resources(1000, MIB) + WHOLE),)
    assert fresh.report.clock_ms == 5000


def test_a_hold_does_not_bind_an_order_that_its_leader_gave_knowing_it():
    worker = Worker()
    worker.hold(1004, sequence=5)
    assert isinstance(worker.admit("n2", 1002, epoch=1001, go=4), Refused)
    assert isinstance(worker.admit("n2", 1002, 2, epoch=1001, go=6), Admitted)


def test_holds_are_sent_again_soon_until_they_are_acknowledged():
    lead = Lead().begin()
    lead.report("n2", 1000, ends=(ExpectedRelease(50_000, Resources(1000, 0)),))
    lead.waits("n2", 1002, nodes=2)
    first = holds(lead.said)
    again = holds(lead.wait(0.06)) | holds(lead.wait(0.06))
    assert {key: hold.sequence for key, hold in again.items()} == {key: hold.sequence for key, hold in first.items()}
    for (node, job), hold in first.items():
        lead.hear(node, HoldAck(hold.epoch, hold.sequence, job))
    assert holds(lead.wait(0.2)) == {}


def test_nodes_that_answer_slowly_are_asked_again_for_a_gang_while_there_is_time():
    home = Lead(reserve_s=1.0).begin()
    spec = JobSpec("gang", ("true",), Resources(100, MIB), gang=Gang(nodes=2))
    asked = [(node, item) for node, item in home.give(SubmitJob("user", spec, 0.0)) if isinstance(item, Admit)]
    home.wait(0.2)
    for node, item in asked:
        home.hear(node, Reserved(item.job, item.tasks))
    home.give(SubmitJob("user", spec, 0.0))
    said = [pair for _ in range(45) for pair in home.wait(0.01)]
    assert {node for node, item in said if isinstance(item, Admit) and item.reserve_s} == {"n2", "n3"}


def test_a_push_is_repeated_until_the_leader_has_noted_it():
    worker = Worker()
    worker.admit("n2", 1002)
    pushes = [item for item in worker.wait(0.06) + worker.wait(0.06) if isinstance(item, ReportUpdate) and item.push]
    assert pushes[-1].report.committed.cpu_milli == 1000
    worker.hear("n1", ReportAck(1, pushes[-1].report.sequence))
    assert not [item for item in worker.wait(0.2) + worker.wait(0.2) if isinstance(item, ReportUpdate)]


def test_of_reports_that_come_together_the_newest_is_taken_and_acknowledged():
    lead = Lead().begin()
    first, newest = (
        ReportUpdate(Report("n2", 2, 1, 90 + turn, CAPACITY, CAPACITY, Resources(1000 * turn, 0)), push=turn == 1)
        for turn in (1, 2)
    )
    messages = [*encode((first,), 1 << 20), *encode((newest,), 1 << 20)]
    said = lead.give(MessagesReceived("n2", messages[0], (messages[1],)))
    assert [item.sequence for _, item in said if isinstance(item, ReportAck)] == [92]
    assert lead.machine.node_status("n2").report.committed.cpu_milli == 2000
