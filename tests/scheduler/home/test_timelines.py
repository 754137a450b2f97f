"""Tests that a job ID is never issued twice, and that nodes report on a job only to the ledger that issued its ID."""

import random

import msgspec
import pytest

from node.base.notation.task_ranges import id_of_element
from scheduler import Scheduler
from scheduler.core.records import ALLOCATIONS, MAY_LACK_COMMITS, META
from scheduler.home.job_ids import last_sequence
from scheduler.model.actions import OrphansChanged, RemoveContainer, StartContainer, StopContainer
from scheduler.model.events import BeginTimeline, ContainerEnded, MemberUp, ReleaseJob, StopOrphans, SubmitJob, Timer
from scheduler.model.job import ArrayRange, OnLost, State
from scheduler.model.messages import (
    MAY_HAVE_RUN,
    Admit,
    Admitted,
    AllocationStatus,
    Ended,
    EndedAck,
    Gone,
    PendingJob,
    Refused,
    Started,
    Stop,
    WatchedJobStatus,
    WatchJob,
)
from scheduler.model.spec.queueing import After, Dependency, Queueing
from scheduler.model.task import AllocationId, Result
from scheduler.model.timeline import (
    ZERO_UNIX_S,
    ClockUnset,
    StartEvidence,
    Timeline,
    first_sequence,
    is_responsible_for,
    timeline_of,
)
from tests.scheduler.executor.harness import Node, spec
from tests.scheduler.home.harness import Dispatcher

pytestmark = pytest.mark.slow

YEAR_S = 365 * 86_400
LATER = first_sequence(ZERO_UNIX_S + YEAR_S, 9)


def submit(node: Node, owner: str = "ana") -> int:
    outcome = node.machine.handle(node.now, SubmitJob(owner, spec(1), 0.0))
    node.apply_outcome(outcome)
    assert isinstance(outcome.answer, int)
    return outcome.answer


def submit_array(node: Node, count: int, unix_s: float) -> list[int]:
    """Submit an array, and return its elements' IDs, or only the array's ID if the elements have none."""
    array = ArrayRange(0, count - 1)
    job = node.machine.handle(node.now, SubmitJob("ana", msgspec.structs.replace(spec(1), array=array), unix_s))
    node.apply_outcome(job)
    taken = node.machine.spec(job.answer).array
    assert taken is not None
    return [id_of_element(job.answer, index, taken) for index in range(count if taken.elements_have_ids else 0)] or [
        job.answer
    ]


def test_first_job_id_of_new_node_is_small() -> None:
    node = Node()
    node.handle(BeginTimeline("a"))
    assert submit(node) == 1009


@pytest.mark.parametrize("number", [9, 1234])
def test_job_ids_are_never_reused_after_ledger_loss_or_restore(number: int) -> None:
    """Ledgers are randomly emptied or replaced by backups while time advances."""
    arrays = [0, 0]
    for seed in range(20):
        rng = random.Random(seed)
        node = Node(number=number)
        now_s = ZERO_UNIX_S + 86_400.0
        node.handle(BeginTimeline("first"))
        given: set[int] = set()
        backup = {table: dict(rows) for table, rows in node.disk.items()}
        for turn in range(30):
            now_s += rng.uniform(0.1, 100)
            match rng.choice(("submit", "array", "restart", "backup", "restore", "empty")):
                case "submit":
                    ids = [submit(node) for _ in range(rng.randint(1, 20))]
                    assert given.isdisjoint(ids), f"seed {seed}"
                    given.update(ids)
                    continue
                case "array":
                    ids = submit_array(node, rng.randint(1, 3000), now_s)
                    assert given.isdisjoint(ids), f"seed {seed}"
                    assert len(set(ids)) == len(ids)
                    given.update(ids)
                    arrays[len(ids) > 1] += 1
                    continue
                case "backup":
                    backup = {table: dict(rows) for table, rows in node.disk.items()}
                    continue
                case "restore":
                    node.disk = {table: dict(rows) for table, rows in backup.items()}
                case "empty":
                    node.disk = {table: {} for table in node.disk}
                case "restart":
                    node.boot()
                    continue
            node.boot()
            clock_s = now_s + rng.choice((0.0, 0.0, -3600.0, 3600.0))
            first = first_sequence(clock_s, number, last_sequence(node.disk), rng.random())
            node.handle(BeginTimeline(f"t{turn}", first))
            assert max(given, default=0) < (2**53 if number == 9 else 10**18)
    assert min(arrays) > 10, "some elements have ids, and some have none"


@pytest.mark.parametrize(
    ("seen", "why"),
    [
        ({"empty": True}, ""),
        ({"empty": True, "never_started": True, "peers_unavailable": True, "left_behind": "x"}, ""),
        ({"empty": True, "peers_unavailable": True}, "no other node could be queried"),
        ({"empty": True, "left_behind": "containers run"}, "containers run"),
        ({"empty": True, "seen_by_peers": "n1 knows"}, "n1 knows"),
        ({"empty": True, "behind": True}, "older"),
        ({"empty": False}, ""),
        ({"empty": False, "peers_unavailable": True, "left_behind": "x"}, ""),
        ({"empty": False, "behind": True}, "older"),
        ({"empty": False, "copied": "a copy"}, "a copy"),
        ({"empty": False, "renumbered": True}, "number has changed"),
        ({"empty": False, "lacks_commits": "restored"}, "restored"),
    ],
)
def test_signs_of_lost_or_restored_ledger_at_startup_begin_new_job_id_timeline(
    seen: dict[str, object], why: str
) -> None:
    reason = StartEvidence(**seen).new_timeline_reason()
    assert why in reason
    assert bool(reason) == bool(why)


@pytest.mark.parametrize(("unix_s", "where"), [(0.0, "behind"), (ZERO_UNIX_S + 80 * YEAR_S, "ahead")])
def test_no_job_ids_are_issued_when_clock_is_years_off(unix_s: float, where: str) -> None:
    with pytest.raises(ClockUnset, match=f"years {where}"):
        first_sequence(unix_s, 9)


def test_home_owns_only_ids_issued_by_its_ledger() -> None:
    home = (Timeline("b", 500), Timeline("a", 1, 20))
    assert [timeline_of(home, sequence * 1000 + 9) for sequence in (1, 20, 21, 499, 500, 9999)] == [
        "a", "a", None, None, "b", "b",
    ]  # fmt: skip
    assert is_responsible_for(home, "a", 20_009)
    assert not is_responsible_for(home, "other", 20_009)
    assert is_responsible_for(home, "", 20_009)
    assert not is_responsible_for(home, "", 21_009)
    assert is_responsible_for((), "a", 21_009), "a home of the first release says nothing"


def test_new_job_id_timeline_clears_restored_backup_marker() -> None:
    node = Node()
    node.disk[META][MAY_LACK_COMMITS] = b"{}"
    node.boot()
    node.handle(BeginTimeline("b", LATER))
    assert MAY_LACK_COMMITS not in node.disk[META]
    assert last_sequence(node.disk) == LATER - 1


# --- State that an executing node stores for a home

ID = AllocationId(1001, 0, 1)


def make_admit(timeline: str = "a", owner: str = "ana", boot_epoch: int = 1) -> Admit:
    return Admit(ID.job, owner, spec(100), ((ID.index, ID.attempt),), boot_epoch, timeline=timeline)


@pytest.fixture
def holder() -> Node:
    """A node that runs a task for n1, whose ledger is on timeline `a`."""
    node = Node(orphan_grace_s=100.0)
    node.handle(MemberUp("n1", 1, 1, (Timeline("a"),)))
    node.receive("n1", make_admit())
    assert any(isinstance(action, StartContainer) for action in node.actions)
    return node


def begin_new_timeline(node: Node) -> list[object]:
    return node.handle(MemberUp("n1", 1, 2, (Timeline("b", LATER),)))


@pytest.mark.parametrize(
    "order", [make_admit(timeline="b"), make_admit(owner="ben"), make_admit(timeline="", owner="ben")]
)
def test_different_job_with_same_id_is_refused(holder: Node, order: Admit) -> None:
    responses = holder.sent_items(holder.receive("n1", order), "n1")
    assert [type(response) for response in responses if isinstance(response, Admitted | Refused)] == [Refused]


def test_repeated_admission_of_same_job_is_idempotent(holder: Node) -> None:
    for order in (make_admit(), make_admit(timeline="")):
        responses = holder.sent_items(holder.receive("n1", order), "n1")
        assert [type(response) for response in responses if isinstance(response, Admitted | Refused)] == [Admitted]


def test_orphaned_task_is_reported_and_stopped_after_grace_period(holder: Node) -> None:
    actions = begin_new_timeline(holder)
    assert OrphansChanged("n1", (ID,), 100.0) in actions
    assert holder.machine._parts.executor.reporter.report().orphans == (("n1", 1),)
    holder.now += 50
    sent = holder.sent_items(holder.handle(Timer()), "n1")
    assert not any(isinstance(message, AllocationStatus) for message in sent), "it is none of the new ledger's business"
    assert not any(isinstance(action, StopContainer) for action in holder.receive("n1", Stop(ID, "not known")))
    holder.now += 51
    assert any(isinstance(action, StopContainer) for action in holder.handle(Timer()))
    assert not any(
        isinstance(action, RemoveContainer) for action in holder.handle(ContainerEnded(ID, Result(signal=15)))
    )
    holder.now += 100
    assert RemoveContainer(ID) in holder.handle(Timer())
    assert not holder.disk[ALLOCATIONS]


def test_orphaned_task_is_listed_and_can_be_stopped_immediately(holder: Node) -> None:
    assert holder.machine.held_tasks()[0].home_away == ""
    assert not any(isinstance(action, StopContainer) for action in holder.handle(StopOrphans(ID.job)))
    begin_new_timeline(holder)
    assert holder.machine.held_tasks()[0].home_away == "n1 restarted with no record of this task"
    assert not any(isinstance(action, StopContainer) for action in holder.handle(StopOrphans(2002)))
    assert any(isinstance(action, StopContainer) for action in holder.handle(StopOrphans(ID.job)))


def test_late_admission_from_lost_ledger_is_eventually_stopped() -> None:
    """The message was in flight when the home began a new timeline, or two nodes briefly had the same name."""
    node = Node(orphan_grace_s=100.0)
    begin_new_timeline(node)
    node.receive("n1", make_admit())
    for wait_s in (11, 99, 2):
        assert not any(isinstance(action, StopContainer) for action in node.actions)
        node.now += wait_s
        node.handle(Timer())
    assert any(isinstance(action, StopContainer) for action in node.actions)


def test_late_gossip_about_replaced_ledger_orphans_no_task() -> None:
    node = Node(orphan_grace_s=100.0)
    begin_new_timeline(node)
    node.receive("n1", make_admit(timeline="c"))
    node.handle(MemberUp("n1", 1, 2, (Timeline("c"),)))
    node.now += 1000
    node.handle(Timer())
    assert not any(isinstance(action, StopContainer | OrphansChanged) for action in node.actions)


def test_result_is_retained_for_ledger_that_issued_the_job(holder: Node) -> None:
    begin_new_timeline(holder)
    actions = holder.handle(ContainerEnded(ID, Result(exit_code=0)))
    assert not any(isinstance(message, Ended) for message in holder.sent_items(actions, "n1"))
    assert not any(isinstance(action, RemoveContainer) for action in holder.receive("n1", EndedAck((ID,))))
    back = holder.handle(MemberUp("n1", 1, 3, (Timeline("c", LATER + 1), Timeline("a", 1, 1))))
    assert Ended(ID, Result(exit_code=0)) in holder.sent_items(back, "n1")


def test_result_of_orphaned_task_expires_after_grace_period(holder: Node) -> None:
    holder.handle(ContainerEnded(ID, Result(exit_code=0)))
    begin_new_timeline(holder)
    holder.now += 101
    assert RemoveContainer(ID) in holder.handle(Timer())


def test_returning_home_readopts_orphaned_task(holder: Node) -> None:
    begin_new_timeline(holder)
    holder.handle(MemberUp("n1", 1, 3, (Timeline("c", LATER + 1), Timeline("a", 1, 1))))
    assert OrphansChanged("n1", (ID,), None) in holder.actions
    holder.now += 1000
    holder.actions.clear()
    sent = holder.sent_items(holder.handle(Timer()), "n1")
    assert any(isinstance(message, AllocationStatus) and ID in message.ids for message in sent)
    assert not any(isinstance(action, StopContainer) for action in holder.actions)


def test_job_of_lost_ledger_is_not_reported_finished_while_it_may_run() -> None:
    home = Dispatcher(orphan_grace_s=100.0)
    home.handle(BeginTimeline("b", LATER))
    for after_s, expected in ((50, []), (150, [WatchedJobStatus(1009, False, owner="user")])):
        home.machine._parts.clock.sync(home.now, ZERO_UNIX_S + YEAR_S + after_s)
        sent = [item for _, item in home.receive("n1", WatchJob(1009, "user", False, -1))]
        assert [message for message in sent if isinstance(message, WatchedJobStatus)] == expected
    dependent_home = Dispatcher()
    dependent_home.handle(MemberUp("n2", 2, 2, (Timeline("b", LATER),)))
    pending_job = dependent_home.submit(queueing=Queueing(after=(Dependency(After.ANY, 5002),)))
    assert (
        "its home node, n2, lost the record of that job, which may still be running"
        in dependent_home.machine.explain(pending_job).summary
    )


def test_home_ignores_tasks_of_other_ledger_with_same_name() -> None:
    home = Node()
    home.handle(BeginTimeline("b", LATER))
    foreign_id = AllocationId(1009, 0, 1)
    actions = home.receive("n1", AllocationStatus((foreign_id,), (True,)), Ended(foreign_id, Result(exit_code=0)))
    assert not any(isinstance(message, Stop | EndedAck) for message in home.sent_items(actions, "n1"))


def test_stored_job_sequence_is_readable_by_first_release(holder: Node) -> None:
    holder.handle(BeginTimeline("b", LATER))
    assert int(holder.disk[META]["sequence"]) == LATER - 1


def test_at_most_once_job_restored_from_other_machine_waits_for_manual_release() -> None:
    home = Dispatcher()
    job = home.submit(on_lost=OnLost.SINGLE)
    ((node, id_),) = home.requested_attempts()
    home.receive(node, Admitted(job, ((0, 1),)), Started(id_))
    home.boot()
    home.handle(BeginTimeline("b", LATER, from_other_host=True))
    home.receive(node, Refused(job, ((0, 1),), MAY_HAVE_RUN[0]))
    home.wait(10_000.0)
    assert {allocation_id.attempt for _, allocation_id in home.requested_attempts()} == {1}
    assert "possibly from another host that still runs the job" in str(home.machine.explain(job))
    home.sent.clear()
    home.handle(ReleaseJob(job))
    assert any(isinstance(item, PendingJob | Admit) for _, item in home.sent)


def test_non_restartable_task_is_lost_if_restored_ledger_lacks_its_result() -> None:
    home = Dispatcher()
    job = home.submit(on_lost=OnLost.FAIL)
    ((node, id_),) = home.requested_attempts()
    home.boot_epoch += 1
    home.machine = Scheduler(home.config, "n9", 9, home.boot_epoch, 0)
    home.apply_outcome(home.machine.restore(home.now, home.now, home.disk))
    home.up(node)
    home.handle(BeginTimeline("b", LATER))
    home.receive(node, Refused(job, ((0, 1),), "an attempt as new or newer was answered here"), Gone((id_,)))
    assert home.machine.job_state(job) is State.LOST
