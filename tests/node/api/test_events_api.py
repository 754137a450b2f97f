"""Tests for GET /v1/events: visibility per user, pagination and streaming."""

from contextlib import aclosing

import pytest
import trio
import trio.testing

from scheduler.model.notice import Notice, NoticeKind
from tests.waiting import until


async def emit(cluster, node: str, *notices: Notice) -> None:  # type: ignore[no-untyped-def]
    events = cluster[node].services.events.local
    events.emit(notices)
    await events.flush()


def ended(job: int, owner: str, **more: object) -> Notice:
    return Notice(NoticeKind.TASK_ENDED, "failed on n2: exit code 3", job=job, owner=owner, **more)  # type: ignore[arg-type]


async def test_users_see_own_events_and_operators_see_all(cluster) -> None:
    await emit(cluster, "n1", ended(1001, "ana", tasks=((0, 4),), exit_code=3, state="failed"))
    await emit(cluster, "n2", ended(1002, "bob"), Notice(NoticeKind.NODE_CORDONED, "cordoned", node="n2", by="root"))
    async with cluster["n3"].client("ana") as client:
        response = await client.get("/v1/events")
        [event] = response.json()
        assert event | {"id": "", "unix_s": 0} == {
            "id": "", "unix_s": 0, "kind": "task.ended", "text": "failed on n2: exit code 3", "source": "n1",
            "job": 1001, "tasks": "0-4", "exit_code": 3, "state": "failed", "owner": "ana",
        }  # fmt: skip
        assert (await client.get("/v1/events?owner=bob")).status_code == 403
    async with cluster["n3"].client("root", "operator") as client:
        for query, count in (("", 3), ("?job=1002", 1), ("?kind=node", 1), ("?node=n2", 1), ("?owner=bob", 1)):
            assert len((await client.get(f"/v1/events{query}")).json()) == count, query
        for query in ("?kind=task;x", "?after=yesterday", "?limit=0", "?job=x"):
            assert (await client.get(f"/v1/events{query}")).status_code == 400, query


async def test_page_has_next_cursor_and_lists_missing_nodes(cluster) -> None:
    async with cluster["n1"].client("ana") as client:
        start = (await client.get("/v1/events")).headers["x-next-after"]
        for job in range(1, 6):
            await emit(cluster, f"n{job % 2 + 1}", ended(job, "ana"))
        cluster.wire.cut.add("n3:8642")
        cluster["n1"].states["n3"] = "failed"
        first = await client.get("/v1/events", params={"after": start, "limit": 3})
        second = await client.get("/v1/events", params={"after": first.headers["x-next-after"]})
        assert [event["job"] for response in (first, second) for event in response.json()] == [1, 2, 3, 4, 5]
        assert first.headers["x-fofoca-missing"] == "n3"


async def test_long_poll_returns_when_event_arrives(cluster) -> None:
    async with trio.open_nursery() as nursery, cluster["n1"].client("ana") as client:
        for node in ("n1", "n2", "n3"):
            nursery.start_soon(cluster[node].services.events.run)
        start = (await client.get("/v1/events")).headers["x-next-after"]

        async def later() -> None:
            await until(lambda: cluster["n1"].services.events._feed._followers)
            await trio.testing.wait_all_tasks_blocked()
            await emit(cluster, "n2", ended(7, "bob"), ended(8, "ana"))

        nursery.start_soon(later)
        with trio.fail_after(10):
            response = await client.get("/v1/events", params={"after": start, "wait_s": 30})
        assert [event["job"] for event in response.json()] == [8]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("way", ["?follow=1", ""])
async def test_stream_resumes_after_last_event_id(cluster, way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    headers = {} if way else {"accept": "text/event-stream"}
    services = cluster["n1"].services
    async with trio.open_nursery() as nursery, cluster["n1"].client("ana") as client:
        nursery.start_soon(services.events.run)
        headers["last-event-id"] = (await client.get("/v1/events")).headers["x-next-after"]
        for job in (1, 2, 3):
            await emit(cluster, "n1", ended(job, "ana"))

        follow = services.events.follow
        last_sent = trio.Event()

        async def observed_follow(*arguments):
            async with aclosing(follow(*arguments)) as batches:
                async for batch in batches:
                    yield batch
                    if any(event.notice.job == 3 for event, _ in batch):
                        last_sent.set()

        async def end() -> None:
            await last_sent.wait()
            await trio.testing.wait_all_tasks_blocked()
            services.events.finish()

        monkeypatch.setattr(services.events, "follow", observed_follow)
        nursery.start_soon(end)
        with trio.fail_after(10):
            response = await client.get(f"/v1/events{way}", headers=headers)
        assert response.headers["content-type"].startswith("text/event-stream")
        parts = [part for part in response.text.split("\n\n") if part.startswith("id: ")]
        assert [f'"job":{job},' in part for job, part in enumerate(parts, 1)] == [True] * 3
        rest = await client.get("/v1/events", params={"after": parts[1].partition("\n")[0].removeprefix("id: ")})
        assert [event["job"] for event in rest.json()] == [3]
        nursery.cancel_scope.cancel()


async def test_node_with_unreadable_event_log_is_listed_as_missing(cluster):
    cluster["n1"].services.events.local._database.execute("DROP TABLE event")
    for entry_node in ("n1", "n2"):
        async with cluster[entry_node].client() as client:
            response = await client.get("/v1/events")
            assert (response.json(), response.headers["x-fofoca-missing"]) == ([], "n1")
