"""Tests for a node's event log: persistence across agent restarts, retention limits and filtering."""

import random
import sqlite3
from functools import partial
from pathlib import Path

import pytest
import trio

from node.peers.events import log as event_log
from node.peers.events.event import EventFilter, EventQuery
from node.peers.events.log import EventLog, EventsUnreadable, condense
from scheduler.model.notice import Notice, NoticeKind


def ended(job: int, index: int = 0, node: str = "n1", **more: object) -> Notice:
    return Notice(NoticeKind.TASK_ENDED, "succeeded", node=node, job=job, tasks=((index, index),), **more)  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_log, "GATHER_S", 0.0)


async def test_events_survive_restart_and_new_events_are_appended(tmp_path: Path) -> None:
    for job in (1001, 2001):
        events = EventLog(tmp_path / "events")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(events.run)
            events.emit([ended(job)])
            page = await events.read(EventQuery(after=0, wait_s=5))
            assert page.events
            nursery.cancel_scope.cancel()
    again = EventLog(tmp_path / "events")
    page = await again.read(EventQuery())
    assert [event.notice.job for event in page.events] == [1001, 2001]
    assert page.events[0].position < page.events[1].position <= page.until


async def test_pending_events_are_flushed_on_shutdown(tmp_path: Path) -> None:
    events = EventLog(tmp_path / "events")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(events.run)
        await trio.testing.wait_all_tasks_blocked()
        events.emit([ended(1)])
        nursery.cancel_scope.cancel()
    assert len((await EventLog(tmp_path / "events").read(EventQuery())).events) == 1


async def test_events_of_failover_node_are_stored_only_in_the_log_they_are_forwarded_to() -> None:
    elsewhere = EventLog(None)
    failover_log = EventLog(None, forward_to=elsewhere.emit)
    failover_log.emit([ended(7)])
    for log, jobs in ((failover_log, []), (elsewhere, [7])):
        await log.flush()
        assert [event.notice.job for event in (await log.read(EventQuery())).events] == jobs


async def test_corrupt_file_is_recreated(tmp_path: Path) -> None:
    (tmp_path / "events").write_bytes(b"no database at all, whatever its name says" * 100)
    events = EventLog(tmp_path / "events")
    assert (await events.read(EventQuery())).events == []
    events.emit([ended(1)])
    events._write(events._take_pending())
    events._database.close()
    assert sqlite3.connect(tmp_path / "events").execute("SELECT count(*) FROM event").fetchone() == (2,), (
        "and an event that says so"
    )


async def test_reader_misses_no_event_after_clock_jumps_back(
    tmp_path: Path,
) -> None:
    now = [2_000_000_000.0]
    events = EventLog(None, clock=lambda: now[0])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(events.run)
        until = (await events.read(EventQuery())).until
        now[0] = 1_000_000.0  # The clock jumps back by decades.
        events.emit([ended(1)])
        page = await events.read(EventQuery(after=until, wait_s=5))
        assert [event.notice.job for event in page.events] == [1]
        nursery.cancel_scope.cancel()


async def test_oldest_job_events_are_pruned_without_evicting_node_events() -> None:
    events = EventLog(None, events_max=50)
    events.emit([Notice(NoticeKind.NODE_LOST, "lost", node="n3")])
    events.emit([ended(job) for job in range(1, 201)])
    events._write(events._take_pending())
    events._prune()
    selected = events._select(EventQuery(), 1 << 62)
    assert [event.notice.job for event in selected] == [0, *range(151, 201)]


def test_sql_query_and_in_memory_filter_agree() -> None:
    rng = random.Random(7)
    events = EventLog(None)
    kinds = [NoticeKind.TASK_ENDED, NoticeKind.TASK_STARTED, NoticeKind.NODE_LOST, "tasks.other"]
    for _ in range(200):
        notice = Notice(
            rng.choice(kinds), "x", node=rng.choice(["", "a", "b"]), job=rng.choice([0, 1, 2]),
            owner=rng.choice(["", "ana"]), service=rng.choice(["", "web"]),
        )  # fmt: skip
        events.emit([notice])
    events._write(events._take_pending())
    everything = events._select(EventQuery(), 1 << 62)
    assert len(everything) == 200
    middle = everything[100].unix_s
    for _ in range(100):
        wanted = EventFilter(
            owner=rng.choice(["", "ana"]), job=rng.choice([0, 1]), node=rng.choice(["", "a"]),
            service=rng.choice(["", "web"]), since_unix_s=rng.choice([0.0, middle]),
            kinds=rng.choice([(), ("task",), ("task.ended", "node")]),
        )  # fmt: skip
        assert events._select(EventQuery(wanted), 1 << 62) == [event for event in everything if wanted.matches(event)]


def test_similar_events_of_array_tasks_are_merged() -> None:
    def timed_notice(kind: str, index: int, **more: object) -> tuple[float, Notice]:
        return 1.0, Notice(kind, kind, job=7, tasks=((index, index),), **more)  # type: ignore[arg-type]

    started = [timed_notice(NoticeKind.TASK_STARTED, index) for index in range(100)]
    over = [
        timed_notice(NoticeKind.TASK_ENDED, index, state="succeeded" if index == 99 else "") for index in range(100)
    ]
    first, second = condense([*started, *over])
    assert (first[1].kind, first[1].tasks) == (NoticeKind.TASK_STARTED, ((0, 99),))
    assert (second[1].kind, second[1].tasks, second[1].state) == (NoticeKind.TASK_ENDED, ((0, 99),), "succeeded")


def test_merging_preserves_event_order_of_each_task() -> None:
    rng = random.Random(3)
    kinds = [NoticeKind.TASK_PLACED, NoticeKind.TASK_STARTED, NoticeKind.TASK_ENDED]
    for _ in range(200):
        lives = {index: list(kinds) for index in range(6)}
        emitted = []
        while any(lives.values()):
            index = rng.choice([task_index for task_index, left in lives.items() if left])
            emitted.append((1.0, Notice(lives[index].pop(0), "x", job=1, tasks=((index, index),))))
            if rng.random() < 0.1:
                emitted.append((1.0, Notice(NoticeKind.JOB_HELD, "held", job=1)))
        notices = [notice for _, notice in condense(emitted)]
        for index in range(6):
            task_kinds = [notice.kind for notice in notices if any(a <= index <= b for a, b in notice.tasks)]
            assert task_kinds == kinds
        assert sum(notice.kind == NoticeKind.JOB_HELD for notice in notices) == sum(
            notice.kind == NoticeKind.JOB_HELD for _, notice in emitted
        )


async def test_file_locked_by_another_process_is_not_modified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "events"
    first = EventLog(path)
    first.emit([ended(1001)])
    await first.flush()
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, timeout=0.1))
    second = EventLog(path)
    assert (await second.read(EventQuery())).events == []
    first._database.close()
    (event,) = (await EventLog(path).read(EventQuery())).events
    assert event.notice.job == 1001


async def test_corrupt_file_is_reported_instead_of_appearing_empty(tmp_path: Path) -> None:
    path = tmp_path / "events"
    path.write_bytes(b"no database" * 1000)
    recreated = EventLog(path, node="n1")
    await recreated.flush()
    (event,) = (await recreated.read(EventQuery())).events
    assert (event.notice.kind, event.notice.node) == ("events.lost", "n1")
    assert "not a database" in event.notice.text
    recreated._database.execute("DROP TABLE event")
    with pytest.raises(EventsUnreadable):
        await recreated.read(EventQuery())
