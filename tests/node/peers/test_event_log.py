"""A node's events: what is told is there again, also for the next agent, within bounds."""

from __future__ import annotations

import random
import sqlite3
from functools import partial
from pathlib import Path

import pytest
import trio

from node.peers.events import log as event_log
from node.peers.events.condense import condense
from node.peers.events.event import EventFilter, EventQuery
from node.peers.events.log import EventLog, EventsUnreadable
from scheduler.model.notice import Notice, NoticeKind


def ended(job: int, index: int = 0, node: str = "n1", **more: object) -> Notice:
    return Notice(NoticeKind.TASK_ENDED, "succeeded", node=node, job=job, tasks=((index, index),), **more)  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_log, "GATHER_S", 0.0)


async def test_events_survive_the_agent_and_go_on_behind_the_old_ones(tmp_path: Path) -> None:
    for job in (1001, 2001):
        events = EventLog(tmp_path / "events")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(events.run)
            events.tell([ended(job)])
            page = await events.read(EventQuery(after=0, wait_s=5))
            assert page.events
            nursery.cancel_scope.cancel()
    again = EventLog(tmp_path / "events")
    page = await again.read(EventQuery())
    assert [event.notice.job for event in page.events] == [1001, 2001]
    assert page.events[0].position < page.events[1].position <= page.until


async def test_what_was_told_just_before_the_end_is_written(tmp_path: Path) -> None:
    events = EventLog(tmp_path / "events")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(events.run)
        await trio.testing.wait_all_tasks_blocked()
        events.tell([ended(1)])
        nursery.cancel_scope.cancel()
    assert len((await EventLog(tmp_path / "events").read(EventQuery())).events) == 1


async def test_what_somebody_else_keeps_is_only_there() -> None:
    elsewhere = EventLog(None)
    stand_in = EventLog(None, kept_by=elsewhere.tell)
    stand_in.tell([ended(7)])
    for log, jobs in ((stand_in, []), (elsewhere, [7])):
        await log.flush()
        assert [event.notice.job for event in (await log.read(EventQuery())).events] == jobs


async def test_a_damaged_file_is_begun_anew(tmp_path: Path) -> None:
    (tmp_path / "events").write_bytes(b"no database at all, whatever its name says" * 100)
    events = EventLog(tmp_path / "events")
    assert (await events.read(EventQuery())).events == []
    events.tell([ended(1)])
    events._write(events._take())
    events._database.close()
    assert sqlite3.connect(tmp_path / "events").execute("SELECT count(*) FROM event").fetchone() == (2,), (
        "and an event that says so"
    )


async def test_nothing_stands_before_a_position_that_was_said_to_be_all(
    tmp_path: Path,
) -> None:
    now = [2_000_000_000.0]
    events = EventLog(None, clock=lambda: now[0])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(events.run)
        until = (await events.read(EventQuery())).until
        now[0] = 1_000_000.0  # the clock is set back by decades
        events.tell([ended(1)])
        page = await events.read(EventQuery(after=until, wait_s=5))
        assert [event.notice.job for event in page.events] == [1]
        nursery.cancel_scope.cancel()


async def test_the_oldest_go_first_and_events_of_no_job_stay_when_jobs_are_many() -> None:
    events = EventLog(None, events_max=50)
    events.tell([Notice(NoticeKind.NODE_LOST, "lost", node="n3")])
    events.tell([ended(job) for job in range(1, 201)])
    events._write(events._take())
    events._tidy()
    selected = events._select(EventQuery(), 1 << 62)
    assert [event.notice.job for event in selected] == [0, *range(151, 201)]


def test_the_file_and_the_filter_agree_on_what_is_wanted() -> None:
    chance = random.Random(7)
    events = EventLog(None)
    kinds = [NoticeKind.TASK_ENDED, NoticeKind.TASK_STARTED, NoticeKind.NODE_LOST, "tasks.other"]
    for _ in range(200):
        notice = Notice(
            chance.choice(kinds), "x", node=chance.choice(["", "a", "b"]), job=chance.choice([0, 1, 2]),
            owner=chance.choice(["", "ana"]), service=chance.choice(["", "web"]),
        )  # fmt: skip
        events.tell([notice])
    events._write(events._take())
    everything = events._select(EventQuery(), 1 << 62)
    assert len(everything) == 200
    middle = everything[100].unix_s
    for _ in range(100):
        wanted = EventFilter(
            owner=chance.choice(["", "ana"]), job=chance.choice([0, 1]), node=chance.choice(["", "a"]),
            service=chance.choice(["", "web"]), since_unix_s=chance.choice([0.0, middle]),
            kinds=chance.choice([(), ("task",), ("task.ended", "node")]),
        )  # fmt: skip
        assert events._select(EventQuery(wanted), 1 << 62) == [each for each in everything if wanted.takes(each)]


def test_tasks_of_an_array_that_fare_alike_are_one_event() -> None:
    def told(kind: str, index: int, **more: object) -> tuple[float, Notice]:
        return 1.0, Notice(kind, kind, job=7, tasks=((index, index),), **more)  # type: ignore[arg-type]

    started = [told(NoticeKind.TASK_STARTED, index) for index in range(100)]
    over = [told(NoticeKind.TASK_ENDED, index, state="succeeded" if index == 99 else "") for index in range(100)]
    first, second = condense([*started, *over])
    assert (first[1].kind, first[1].tasks) == (NoticeKind.TASK_STARTED, ((0, 99),))
    assert (second[1].kind, second[1].tasks, second[1].state) == (NoticeKind.TASK_ENDED, ((0, 99),), "succeeded")


def test_joining_events_keeps_the_order_of_each_tasks_own() -> None:
    chance = random.Random(3)
    kinds = [NoticeKind.TASK_PLACED, NoticeKind.TASK_STARTED, NoticeKind.TASK_ENDED]
    for _ in range(200):
        lives = {index: list(kinds) for index in range(6)}
        told = []
        while any(lives.values()):
            index = chance.choice([each for each, left in lives.items() if left])
            told.append((1.0, Notice(lives[index].pop(0), "x", job=1, tasks=((index, index),))))
            if chance.random() < 0.1:
                told.append((1.0, Notice(NoticeKind.JOB_HELD, "held", job=1)))
        notices = [notice for _, notice in condense(told)]
        for index in range(6):
            own = [each.kind for each in notices if any(a <= index <= b for a, b in each.tasks)]
            assert own == kinds
        assert sum(each.kind == NoticeKind.JOB_HELD for each in notices) == sum(
            each.kind == NoticeKind.JOB_HELD for _, each in told
        )


async def test_a_file_that_another_program_holds_is_left_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "events"
    first = EventLog(path)
    first.tell([ended(1001)])
    await first.flush()
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, timeout=0.1))
    second = EventLog(path)
    assert (await second.read(EventQuery())).events == []
    first._database.close()
    (event,) = (await EventLog(path).read(EventQuery())).events
    assert event.notice.job == 1001


async def test_a_damaged_file_is_no_empty_list(tmp_path: Path) -> None:
    path = tmp_path / "events"
    path.write_bytes(b"no database" * 1000)
    begun_anew = EventLog(path, node="n1")
    await begun_anew.flush()
    (event,) = (await begun_anew.read(EventQuery())).events
    assert (event.notice.kind, event.notice.node) == ("events.lost", "n1")
    assert "not a database" in event.notice.text
    begun_anew._database.execute("DROP TABLE event")
    with pytest.raises(EventsUnreadable):
        await begun_anew.read(EventQuery())
