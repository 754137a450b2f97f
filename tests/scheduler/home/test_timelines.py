"""An id is given out once, ever, and answers the ledger that gave it out alone."""

from __future__ import annotations

import random

import msgspec
import pytest

from node.base.notation.task_ranges import id_of_element
from scheduler import Scheduler
from scheduler.core.records import ALLOCATIONS, MAY_LACK_COMMITS, META
from scheduler.home.job_ids import last_sequence
from scheduler.model.actions import OrphansChanged, RemoveContainer, StartContainer, StopContainer
from scheduler.model.events import BeginTimeline, ContainerEnded, EndOrphans, MemberUp, ReleaseJob, SubmitJob, Timer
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
    answers_for,
    first_sequence,
    timeline_of,
)
from tests.scheduler.executor.test_executor_properties import Node, spec
from tests.scheduler.home.test_home_properties import Dispatcher

pytestmark = pytest.mark.slow

YEAR_S = 365 * 86_400
LATER = first_sequence(ZERO_UNIX_S + YEAR_S, 9)


def submit(node: Node, owner: str = "ana") -> int:
    outcome = node.machine.handle(node.now, SubmitJob(owner, spec(1), 0.0))
    node.take(outcome)
    assert isinstance(outcome.answer, int)
    return outcome.answer


def submit_array(node: Node, count: int, unix_s: float) -> list[int]:
    """The ids of an array and its elements, as far as these have any."""
    array = ArrayRange(0, count - 1)
    job = node.machine.handle(node.now, SubmitJob("ana", msgspec.structs.replace(spec(1), array=array), unix_s))
    node.take(job)
    taken = node.machine.spec(job.answer).array
    assert taken is not None
    return [id_of_element(job.answer, index, taken) for index in range(count if taken.elements_have_ids else 0)] or [
        job.answer
    ]


def test_the_first_id_of_a_new_node_is_small() -> None:
    node = Node()
    node.give(BeginTimeline("a"))
    assert submit(node) == 1009


@pytest.mark.parametrize("number", [9, 1234])
def test_no_id_comes_twice_whatever_happens_to_the_ledger(number: int) -> None:
    """Ledgers are emptied and replaced by older ones at random; the time goes on."""
    arrays = [0, 0]
    for seed in range(50):
        rng, node, now_s = random.Random(seed), Node(number=number), ZERO_UNIX_S + 86_400.0
        node.give(BeginTimeline("first"))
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
            node.give(BeginTimeline(f"t{turn}", first))
            assert max(given, default=0) < (2**53 if number == 9 else 10**18)
    assert min(arrays) > 10, "some elements have ids, and some have none"


@pytest.mark.parametrize(
    ("seen", "why"),
    [
        ({"empty": True}, ""),
        ({"empty": True, "never_started": True, "nobody_asked": True, "left_behind": "x"}, ""),
        ({"empty": True, "nobody_asked": True}, "no other node could be asked"),
        ({"empty": True, "left_behind": "containers run"}, "containers run"),
        ({"empty": True, "known": "n1 knows"}, "n1 knows"),
        ({"empty": True, "behind": True}, "older"),
        ({"empty": False}, ""),
        ({"empty": False, "nobody_asked": True, "left_behind": "x"}, ""),
        ({"empty": False, "behind": True}, "older"),
        ({"empty": False, "copied": "a copy"}, "a copy"),
        ({"empty": False, "renumbered": True}, "another number"),
        ({"empty": False, "lacks_commits": "restored"}, "restored"),
    ],
)
def test_what_makes_a_home_begin_another_timeline(seen: dict[str, object], why: str) -> None:
    reason = StartEvidence(**seen).why_new_timeline()
    assert why in reason
    assert bool(reason) == bool(why)


@pytest.mark.parametrize(("unix_s", "where"), [(0.0, "behind"), (ZERO_UNIX_S + 80 * YEAR_S, "ahead")])
def test_a_clock_that_is_years_off_gives_no_ids(unix_s: float, where: str) -> None:
    with pytest.raises(ClockUnset, match=f"years {where}"):
        first_sequence(unix_s, 9)


def test_a_home_answers_for_the_ids_that_its_ledger_gave_out() -> None:
    home = (Timeline("b", 500), Timeline("a", 1, 20))
    assert [timeline_of(home, sequence * 1000 + 9) for sequence in (1, 20, 21, 499, 500, 9999)] == [
        "a", "a", None, None, "b", "b",
    ]  # fmt: skip
    assert answers_for(home, "a", 20_009)
    assert not answers_for(home, "other", 20_009)
    assert answers_for(home, "", 20_009)
    assert not answers_for(home, "", 21_009)
    assert answers_for((), "a", 21_009), "a home of the first release says nothing"


def test_a_mark_of_a_backup_goes_with_the_timeline_that_follows_it() -> None:
    node = Node()
    node.disk[META][MAY_LACK_COMMITS] = b"{}"
    node.boot()
    node.give(BeginTimeline("b", LATER))
    assert MAY_LACK_COMMITS not in node.disk[META]
    assert last_sequence(node.disk) == LATER - 1


# --- what an executing node keeps for a home

ID = AllocationId(1001, 0, 1)


def ask(timeline: str = "a", owner: str = "ana", boot_epoch: int = 1) -> Admit:
    return Admit(ID.job, owner, spec(100), ((ID.index, ID.attempt),), boot_epoch, timeline=timeline)


@pytest.fixture
def holder() -> Node:
    """A node that runs a task of n1, whose ledger is timeline `a`."""
    node = Node(orphan_grace_s=100.0)
    node.give(MemberUp("n1", 1, 1, (Timeline("a"),)))
    node.hear("n1", ask())
    assert any(isinstance(action, StartContainer) for action in node.actions)
    return node


def orphaned(node: Node) -> list[object]:
    return node.give(MemberUp("n1", 1, 2, (Timeline("b", LATER),)))


@pytest.mark.parametrize("order", [ask(timeline="b"), ask(owner="ben"), ask(timeline="", owner="ben")])
def test_another_job_of_the_same_id_is_not_taken_for_the_one_that_is_here(holder: Node, order: Admit) -> None:
    answers = holder.said(holder.hear("n1", order), "n1")
    assert [type(each) for each in answers if isinstance(each, Admitted | Refused)] == [Refused]


def test_the_same_job_is_asked_for_again_without_harm(holder: Node) -> None:
    for order in (ask(), ask(timeline="")):
        answers = holder.said(holder.hear("n1", order), "n1")
        assert [type(each) for each in answers if isinstance(each, Admitted | Refused)] == [Admitted]


def test_a_task_whose_home_began_anew_is_named_and_ended_after_its_grace(holder: Node) -> None:
    actions = orphaned(holder)
    assert OrphansChanged("n1", (ID,), 100.0) in actions
    assert holder.machine.parts.executor.reporter.report().orphans == (("n1", 1),)
    holder.now += 50
    said = holder.said(holder.give(Timer()), "n1")
    assert not any(isinstance(each, AllocationStatus) for each in said), "it is none of the new ledger's business"
    assert not any(isinstance(each, StopContainer) for each in holder.hear("n1", Stop(ID, "not known")))
    holder.now += 51
    assert any(isinstance(each, StopContainer) for each in holder.give(Timer()))
    assert not any(isinstance(each, RemoveContainer) for each in holder.give(ContainerEnded(ID, Result(signal=15))))
    holder.now += 100
    assert RemoveContainer(ID) in holder.give(Timer())
    assert not holder.disk[ALLOCATIONS]


def test_a_task_whose_home_began_anew_is_listed_and_can_be_ended_at_once(holder: Node) -> None:
    assert holder.machine.held_tasks()[0].home_away == ""
    assert not any(isinstance(each, StopContainer) for each in holder.give(EndOrphans(ID.job)))
    orphaned(holder)
    assert holder.machine.held_tasks()[0].home_away == "n1 began anew without knowing it"
    assert not any(isinstance(each, StopContainer) for each in holder.give(EndOrphans(2002)))
    assert any(isinstance(each, StopContainer) for each in holder.give(EndOrphans(ID.job)))


def test_a_late_order_of_a_ledger_that_is_no_more_leaves_nothing_running_for_ever() -> None:
    """Its message was on its way when the home began anew; or two live under one name for a moment."""
    node = Node(orphan_grace_s=100.0)
    orphaned(node)
    node.hear("n1", ask())
    for wait_s in (11, 99, 2):
        assert not any(isinstance(action, StopContainer) for action in node.actions)
        node.now += wait_s
        node.give(Timer())
    assert any(isinstance(action, StopContainer) for action in node.actions)


def test_a_home_whose_card_is_late_loses_no_task() -> None:
    node = Node(orphan_grace_s=100.0)
    orphaned(node)
    node.hear("n1", ask(timeline="c"))
    node.give(MemberUp("n1", 1, 2, (Timeline("c"),)))
    node.now += 1000
    node.give(Timer())
    assert not any(isinstance(action, StopContainer | OrphansChanged) for action in node.actions)


def test_an_end_is_kept_for_the_ledger_that_knows_the_task(holder: Node) -> None:
    orphaned(holder)
    actions = holder.give(ContainerEnded(ID, Result(exit_code=0)))
    assert not any(isinstance(each, Ended) for each in holder.said(actions, "n1"))
    assert not any(isinstance(each, RemoveContainer) for each in holder.hear("n1", EndedAck((ID,))))
    back = holder.give(MemberUp("n1", 1, 3, (Timeline("c", LATER + 1), Timeline("a", 1, 1))))
    assert Ended(ID, Result(exit_code=0)) in holder.said(back, "n1")


def test_an_end_that_nobody_claims_goes_after_the_same_grace(holder: Node) -> None:
    holder.give(ContainerEnded(ID, Result(exit_code=0)))
    orphaned(holder)
    holder.now += 101
    assert RemoveContainer(ID) in holder.give(Timer())


def test_a_home_that_returns_knows_its_task_again(holder: Node) -> None:
    orphaned(holder)
    holder.give(MemberUp("n1", 1, 3, (Timeline("c", LATER + 1), Timeline("a", 1, 1))))
    assert OrphansChanged("n1", (ID,), None) in holder.actions
    holder.now += 1000
    holder.actions.clear()
    said = holder.said(holder.give(Timer()), "n1")
    assert any(isinstance(each, AllocationStatus) and ID in each.ids for each in said)
    assert not any(isinstance(each, StopContainer) for each in holder.actions)


def test_who_waits_for_a_job_of_a_lost_ledger_is_not_told_that_it_is_over_while_it_may_run() -> None:
    home = Dispatcher(orphan_grace_s=100.0)
    home.give(BeginTimeline("b", LATER))
    for after_s, told in ((50, []), (150, [WatchedJobStatus(1009, False, owner="user")])):
        home.machine.parts.clock.sync(home.now, ZERO_UNIX_S + YEAR_S + after_s)
        said = [item for _, item in home.hear("n1", WatchJob(1009, "user", False, -1))]
        assert [each for each in said if isinstance(each, WatchedJobStatus)] == told
    asker = Dispatcher()
    asker.give(MemberUp("n2", 2, 2, (Timeline("b", LATER),)))
    waits = asker.submit(queueing=Queueing(after=(Dependency(After.ANY, 5002),)))
    assert "its home, n2, began anew without knowing it, and it may still run" in asker.machine.explain(waits).summary


def test_a_home_leaves_alone_what_another_ledger_of_its_name_has_running() -> None:
    home = Node()
    home.give(BeginTimeline("b", LATER))
    strange = AllocationId(1009, 0, 1)
    told = home.hear("n1", AllocationStatus((strange,), (True,)), Ended(strange, Result(exit_code=0)))
    assert not any(isinstance(each, Stop | EndedAck) for each in home.said(told, "n1"))


def test_the_row_that_keeps_ids_unique_is_one_that_the_first_release_reads(holder: Node) -> None:
    holder.give(BeginTimeline("b", LATER))
    assert int(holder.disk[META]["sequence"]) == LATER - 1


def test_a_single_job_of_a_ledger_from_another_machine_waits_for_a_word_that_this_one_is_off() -> None:
    home = Dispatcher()
    job = home.submit(on_lost=OnLost.SINGLE)
    ((node, id_),) = home.asked()
    home.hear(node, Admitted(job, ((0, 1),)), Started(id_))
    home.boot()
    home.give(BeginTimeline("b", LATER, elsewhere=True))
    home.hear(node, Refused(job, ((0, 1),), MAY_HAVE_RUN[0]))
    home.wait(10_000.0)
    assert {each.attempt for _, each in home.asked()} == {1}
    assert "maybe from another machine that still runs it" in str(home.machine.explain(job))
    home.said.clear()
    home.give(ReleaseJob(job))
    assert any(isinstance(item, PendingJob | Admit) for _, item in home.said)


def test_what_must_not_start_twice_is_lost_when_a_restored_ledger_does_not_know_its_end() -> None:
    home = Dispatcher()
    job = home.submit(on_lost=OnLost.FAIL)
    ((node, id_),) = home.asked()
    home.boot_epoch += 1
    home.machine = Scheduler(home.config, "n9", 9, home.boot_epoch, 0)
    home.take(home.machine.restore(home.now, home.now, home.disk))
    home.up(node)
    home.give(BeginTimeline("b", LATER))
    home.hear(node, Refused(job, ((0, 1),), "an attempt as new or newer was answered here"), Gone((id_,)))
    assert home.machine.job_state(job) is State.LOST
