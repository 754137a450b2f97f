"""Tests for the node, image and log routes."""

import json
from typing import Any

import httpx
import pytest
import trio

from scheduler.model.job import State
from scheduler.model.task import PreviousAttempt, Result


def problem(response, status: int, kind: str) -> dict:
    assert response.status_code == status, response.text
    assert response.json()["type"] == f"urn:fofoca:problem:{kind}"
    return response.json()


async def submit_job(cluster, home: str = "n1", **body: object) -> int:
    async with cluster[home].client() as client:
        return (await client.post("/v1/jobs", json={"argv": ["x"], **body})).json()["id"]


async def test_node_list_has_all_fields(cluster):
    cluster["n1"].states["n2"] = "suspect"
    async with cluster["n1"].client() as client:
        nodes = {node["name"]: node for node in (await client.get("/v1/nodes")).json()}
    assert nodes["n1"] == {
        "name": "n1",
        "number": 1,
        "state": "alive",
        "capacity": {"cpu_milli": 2000, "memory_bytes": 2 << 30},
        "allocatable": {"cpu_milli": 2000, "memory_bytes": 2 << 30},
        "committed": {"cpu_milli": 500, "memory_bytes": 1 << 30},
        "committed_gpus": {},
        "used": {"cpu_milli": 0, "memory_bytes": 0},
        "overcommit": {"cpu": 0.25, "memory": 0.5},
        "permitted": {"cpu": 1.0, "memory": 1.0},
        "containers": 0,
        "labels": {},
        "leader": True,
        "address": "n1:8642",
        "accepting": True,
        "draining": False,
        "condition": "",
        "gpu_load": None,
        "closed_for": "",
        "closed_by": "",
        "closed_unix_s": 0,
        "drain_deadline_unix_s": None,
        "trouble": "",
        "withdrawn": {},
        "withdrawals": [],
        "orphans": {},
        "headroom": {"cpu_milli": 1500, "memory_bytes": 1 << 30},
        "peak": None,
        "sure": 0.0,
        "learns": [],
        "pressure": {},
        "reservations": [],
        "stand_in": "",
        "suspect": "",
    }
    assert nodes["n2"]["state"] == "suspect"
    assert nodes["n3"]["capacity"] == {"cpu_milli": 0, "memory_bytes": 0}


async def test_version_and_members_reflect_local_node(cluster):
    cluster["n2"].states["n1"] = "alive"
    async with cluster["n2"].client() as client:
        version_info = (await client.get("/v1/version")).json()
        assert version_info == {"version": "0", "node": "n2", "cluster": "test", "user": "ana", "role": "user"}
        [member] = (await client.get("/v1/members")).json()
        assert (member["name"], member["state"]) == ("n1", "alive")


# --- Images


async def test_image_uploaded_to_one_node_is_listed_by_all(cluster):
    async with cluster["n2"].client("root", "admin") as client:
        stored = await client.put("/v1/images/busybox:1.36", content=b"tar" * 1000)
        assert stored.status_code == 201
        assert stored.json() == {
            "name": "busybox", "tag": "1.36", "digest": "sha256:3000", "size_bytes": 3000, "nodes": ["n2"],
            "copies": [
                {"node": "n2", "percent": 100, "imported_unix_s": 0, "last_used_unix_s": 0.0, "fetched": False,
                 "uses": 0, "used_by": []}
            ],
            "config": {}, "notes": [],
        }  # fmt: skip
    async with cluster["n1"].client("root", "admin") as client:
        await client.put("/v1/images/busybox:1.36", content=b"tar" * 1000)
        assert [(image["name"], image["nodes"]) for image in (await client.get("/v1/images")).json()] == [
            ("busybox", ["n1", "n2"])
        ]
        cluster.wire.cut.add("n2:8642")
        response = await client.get("/v1/images")
        assert response.json()[0]["nodes"] == ["n1"]
        assert response.headers["x-fofoca-missing"] == "n2"


async def test_image_is_exported_unchanged_and_can_be_deleted(cluster):
    async with cluster["n1"].client("root", "admin") as client:
        await client.put("/v1/images/library/web", content=b"tar")
        assert (await client.get("/v1/images/library/web:latest/export")).content == b"tar"
        assert (await client.delete("/v1/images/library/web")).status_code == 200
        problem(await client.get("/v1/images/library/web/export"), 404, "not-found")
        problem(await client.delete("/v1/images/library/web"), 404, "not-found")


async def test_image_shows_copies_and_bounded_list_of_users(cluster):
    async with cluster["n1"].client("root", "admin") as client:
        await client.put("/v1/images/busy", content=b"tar")
        await client.put("/v1/images/quiet", content=b"tarball")
    async with cluster["n2"].client("root", "admin") as client:
        await client.put("/v1/images/busy", content=b"tar")
        shown = (await client.get("/v1/images/busy")).json()
        assert [image["name"] for image in shown] == ["busy"]
        assert [(copy["node"], copy["uses"], len(copy["used_by"])) for copy in shown[0]["copies"]] == [
            ("n1", 120, 100),
            ("n2", 120, 100),
        ]
        problem(await client.get("/v1/images/absent"), 404, "not-found")
        problem(await client.get("/v1/images/UPPER"), 400, "bad-image")


async def test_prune_queries_every_node_and_keeps_images_in_use(cluster):
    async with cluster["n1"].client("root", "admin") as client:
        for name in ("a", "busy", "c"):
            await client.put(f"/v1/images/{name}", content=name.encode())
        tried = (await client.delete("/v1/images?keep_last=1&dry_run=yes")).json()
        assert tried["names"] == ["c:latest"]
        assert sorted(copy["node"] for copy in tried["copies"]) == ["n1", "n2", "n3"]
        assert len(cluster["n1"].images.stored) == 3
        await client.delete("/v1/images?keep_last=1")
        assert sorted(name for name, _ in cluster["n1"].images.stored) == ["a", "busy"]
        assert (await client.delete("/v1/images?unused_for_s=100")).json() == {"names": [], "copies": []}
        problem(await client.delete("/v1/images?unused_for_s=-1"), 400, "invalid-value")
        problem(await client.delete("/v1/images?dry_run=perhaps"), 400, "invalid-value")
        cluster.wire.cut.add("n2:8642")
        response = await client.delete("/v1/images?keep_last=1")
        assert response.json()["names"] == [], "a node that can't be asked may use it"
        assert response.headers["x-fofoca-missing"] == "n2"


async def test_unknown_parameter_fails_write_and_is_reported_on_read(cluster):
    async with cluster["n1"].client("root", "admin") as client:
        await client.put("/v1/images/app", content=b"tar")
        refused = await client.delete("/v1/images?dry-run=yes")
        assert problem(refused, 400, "invalid-value")["field"] == "dry-run"
        assert "dry_run" in refused.json()["expected"]
        problem(await client.post("/v1/nodes/n2/drain?deadline=5"), 400, "invalid-value")
        problem(await client.post("/v1/nodes/n2/cordon?deadline_s=5"), 400, "invalid-value")
        assert not cluster["n2"].jobs.drained
        read = await client.get("/v1/images?stat=a&%0d%0aX-A:b=c")
        assert [row["name"] for row in read.json()] == ["app"]
        assert read.headers["x-fofoca-unknown-parameters"] == "stat, %0D%0AX-A%3Ab"
        assert "x-fofoca-unknown-parameters" not in (await client.get("/v1/jobs?state=failed")).headers


async def test_build_streams_progress_then_image_or_error(cluster):
    async with cluster["n1"].client("root", "admin") as client:
        response = await client.post("/v1/images/deb:1/build", json={"suite": "bookworm", "include": ["curl"]})
        steps = [json.loads(line) for line in response.text.splitlines()]
        assert steps[0] == {"progress": "I: building bookworm with curl"}
        assert (steps[1]["image"]["name"], steps[1]["image"]["nodes"]) == ("deb", ["n1"])
        response = await client.post("/v1/images/deb:2/build", json={"suite": "nowhere"})
        assert json.loads(response.text.splitlines()[-1])["problem"]["detail"] == "no such suite"


@pytest.mark.parametrize(
    ("field", "order"),
    [
        ("suite", {"suite": "--help"}),
        ("suite", {"suite": "book worm"}),
        ("suite", {"suite": "../x"}),
        ("include", {"suite": "bookworm", "include": ["-oDebug=1"]}),
        ("include", {"suite": "bookworm", "include": ["a,b"]}),
        ("include", {"suite": "bookworm", "include": ["./x.deb"]}),
        ("include", {"suite": "bookworm", "include": ["?essential"]}),
        ("include", {"suite": "bookworm", "include": ["ab"] * 501}),
        ("variant", {"suite": "bookworm", "variant": "custom"}),
        ("body", {"suite": "bookworm", "hooks": ["rm -rf /"]}),
        ("body", {}),
    ],
)
async def test_unsafe_build_arguments_are_rejected(cluster, field, order):
    async with cluster["n1"].client("root", "admin") as client:
        assert problem(await client.post("/v1/images/x/build", json=order), 400, "invalid-value")["field"] == field
    assert cluster["n1"].images.stored == {}


@pytest.mark.parametrize("name", ["..", "../x", "UPPER", "a b", "a:b:c", ".x", "x" * 300, "%00"])
async def test_invalid_image_name_is_rejected(cluster, name):
    async with cluster["n1"].client("root", "admin") as client:
        response = await client.put(f"/v1/images/{name}", content=b"tar")
    assert response.status_code in (400, 404)
    assert response.headers["content-type"] == "application/problem+json"
    assert cluster["n1"].images.stored == {}


async def test_image_size_is_limited(new_cluster):
    async with new_cluster(1, image_bytes_max=1000)["n1"].client("root", "admin") as client:
        problem(await client.put("/v1/images/x", content=b"y" * 1001), 413, "too-large")


# --- Logs


async def test_task_output_is_readable_through_any_node(cluster):
    job_id = await submit_job(cluster, "n2")
    cluster["n2"].jobs.move(job_id, State.SUCCEEDED, "n3", 2, 0)
    written = cluster["n3"].logs.written
    written[f"{job_id}.0.2", "stdout"] = b"out"
    written[f"{job_id}.0.2", "stderr"] = b"err"
    cluster["n3"].logs.ended.add(f"{job_id}.0.2")
    for node in cluster.nodes.values():
        async with node.client() as client:
            response = await client.get(f"/v1/jobs/{job_id}/logs?stream=stdout")
            assert (response.content, response.headers["x-next-offset"], response.headers["x-ended"]) == (
                b"out",
                "3",
                "1",
            )
            response = await client.get(f"/v1/jobs/{job_id}/logs")
            assert response.content == b"outerr"


async def test_both_streams_resume_from_single_offset(cluster):
    job_id = await submit_job(cluster)
    cluster["n1"].jobs.move(job_id, State.SUCCEEDED, "n2", 1, 0)
    name = f"{job_id}.0.1"
    cluster["n2"].logs.written |= {(name, "stdout"): b"a" * 10, (name, "stderr"): b"b" * 10}
    cluster["n2"].logs.ended.add(name)
    text = b""
    offset = "0"
    ended = "0"
    async with cluster["n3"].client() as client:
        for _ in range(100):
            response = await client.get(f"/v1/jobs/{job_id}/logs?limit=3&offset={offset}")
            text, offset, ended = (
                text + response.content,
                response.headers["x-next-offset"],
                response.headers["x-ended"],
            )
            assert len(response.content) <= 3
            if ended == "1":
                break
    assert sorted(text) == sorted(b"a" * 10 + b"b" * 10)
    assert ended == "1"


async def test_follow_waits_for_new_output(cluster, autojump_clock, nursery):
    job_id = await submit_job(cluster)
    start = trio.current_time()

    async def run() -> None:
        await trio.sleep(3)
        cluster["n1"].jobs.move(job_id, State.RUNNING, "n2", 1)
        await trio.sleep(3)
        cluster["n2"].logs.written[f"{job_id}.0.1", "stdout"] = b"hello"

    nursery.start_soon(run)
    async with cluster["n1"].client() as client:
        response = await client.get(f"/v1/jobs/{job_id}/logs?wait_s=20&stream=stdout")
        assert (response.content, response.headers["x-ended"]) == (b"hello", "0")
        assert 6 <= trio.current_time() - start < 7
        response = await client.get(f"/v1/jobs/{job_id}/logs?wait_s=5&stream=stdout&offset=5")
        assert (response.content, response.headers["x-next-offset"]) == (b"", "5")
        assert 11 <= trio.current_time() - start < 12.5


async def test_timestamps_return_complete_lines_from_offset_or_tail(cluster):
    job_id = await submit_job(cluster)
    cluster["n1"].jobs.move(job_id, State.RUNNING, "n2", 1)
    cluster["n2"].logs.written[f"{job_id}.0.1", "stdout"] = b"one\ntwo\nrest"
    async with cluster["n1"].client() as client:
        path = f"/v1/jobs/{job_id}/logs?stream=stdout&timestamps=1"
        response = await client.get(path)
        assert response.text == "1970-01-01T00:00:01.000Z one\n1970-01-01T00:01:01.000Z two\n"
        assert (response.headers["x-next-offset"], response.headers["x-ended"]) == ("8", "0")
        cluster["n1"].jobs.move(job_id, State.SUCCEEDED, "n2", 1, 0)
        cluster["n2"].logs.ended.add(f"{job_id}.0.1")
        assert (await client.get(f"{path}&offset=8")).text == "1970-01-01T00:01:01.000Z rest\n"
        lines = (await client.get(f"{path}&tail=2")).text.splitlines()
        assert [line.split()[1] for line in lines] == ["two", "rest"]
        assert (await client.get(f"{path}&tail=-1")).status_code == 400


async def test_finished_attempt_does_not_end_log_of_running_task(cluster):
    job_id = await submit_job(cluster)
    cluster["n1"].jobs.move(job_id, State.RUNNING, "n2", 1)
    cluster["n2"].logs.ended.add(f"{job_id}.0.1")
    async with cluster["n1"].client() as client:
        assert (await client.get(f"/v1/jobs/{job_id}/logs")).headers["x-ended"] == "0"


async def test_follow_waits_for_next_attempt_and_reads_it_from_start(cluster, autojump_clock, nursery):
    job_id = await submit_job(cluster)
    cluster["n1"].jobs.move(job_id, State.RUNNING, "n2", 1)
    cluster["n2"].logs.written[f"{job_id}.0.1", "stdout"] = b"first try"
    cluster["n2"].logs.ended.add(f"{job_id}.0.1")
    cluster["n3"].logs.written[f"{job_id}.0.2", "stdout"] = b"second"
    cluster["n3"].logs.ended.add(f"{job_id}.0.2")

    async def run() -> None:
        await trio.sleep(5)
        cluster["n1"].jobs.move(job_id, State.SUCCEEDED, "n3", 2, 0)

    async with cluster["n2"].client() as client:
        path = f"/v1/jobs/{job_id}/logs?wait_s=20&stream=stdout"
        response = await client.get(path)
        assert (response.content, response.headers["x-ended"], response.headers["x-attempt"]) == (
            b"first try",
            "0",
            "1",
        )
        start = trio.current_time()
        nursery.start_soon(run)
        response = await client.get(f"{path}&offset=9&attempt=1")
        assert 5 <= trio.current_time() - start < 6, "neither at once, again and again, nor too late"
        assert (response.content, response.headers["x-ended"], response.headers["x-attempt"]) == (b"second", "1", "2")
        response = await client.get(f"{path}&offset=6&attempt=2")
        assert (response.content, response.headers["x-ended"]) == (b"", "1")


def previous_attempt(attempt: int, node: str, *written: int) -> PreviousAttempt:
    return PreviousAttempt(attempt, node, "exit code 1", Result(exit_code=1, written=written or None))


def write(cluster, node: str, name: str, stdout: bytes) -> None:
    cluster[node].logs.written[name, "stdout"] = stdout
    cluster[node].logs.ended.add(name)


async def test_attempts_are_read_in_order_across_nodes(cluster):
    job_id = await submit_job(cluster)
    write(cluster, "n2", f"{job_id}.0.1", b"first")
    write(cluster, "n3", f"{job_id}.0.3", b"second")
    write(cluster, "n1", f"{job_id}.0.4", b"third")
    previous = (previous_attempt(1, "n2", 5, 0), previous_attempt(3, "n3", 6, 0))
    cluster["n1"].jobs.move(job_id, State.SUCCEEDED, "n1", 4, 0, previous=previous)
    read = []
    offset = "0"
    attempt = "1"
    ended = "0"
    async with cluster["n2"].client() as client:
        while ended == "0":
            response = await client.get(f"/v1/jobs/{job_id}/logs?offset={offset}&attempt={attempt}")
            offset, attempt, ended = (response.headers[f"x-{name}"] for name in ("next-offset", "attempt", "ended"))
            read.append((attempt, response.content))
            assert "x-gaps" not in response.headers
        assert read == [("1", b"first"), ("3", b"second"), ("4", b"third")]
        alone = await client.get(f"/v1/jobs/{job_id}/logs?attempt=3&alone=1")
        assert (alone.content, alone.headers["x-ended"]) == (b"second", "1")
        assert (await client.get(f"/v1/jobs/{job_id}/logs?attempt=previous")).content == b"second"
        detail = problem(await client.get(f"/v1/jobs/{job_id}/logs?attempt=2&alone=1"), 404, "not-found")["detail"]
        assert "Available attempts: 1, 3, 4" in detail


async def test_default_attempt_is_latest_with_output(cluster):
    job_id = await submit_job(cluster)
    write(cluster, "n2", f"{job_id}.0.1", b"older")
    write(cluster, "n2", f"{job_id}.0.2", b"FATAL")
    previous = (previous_attempt(1, "n2", 5, 0), previous_attempt(2, "n2", 5, 0), previous_attempt(3, "n2", 0, 0))
    async with cluster["n1"].client() as client:
        for state, node, attempt in ((State.PENDING, "", 3), (State.RUNNING, "n3", 4)):
            cluster["n1"].jobs.move(job_id, state, node, attempt, previous=previous)
            response = await client.get(f"/v1/jobs/{job_id}/logs")
            assert (response.content, response.headers["x-attempt"], response.headers["x-ended"]) == (
                b"FATAL",
                "2",
                "0",
            )
        cluster["n3"].logs.written[f"{job_id}.0.4", "stderr"] = b"up"
        assert (await client.get(f"/v1/jobs/{job_id}/logs")).content == b"up"


async def test_log_gaps_are_reported(cluster):
    job_id = await submit_job(cluster)
    write(cluster, "n2", f"{job_id}.0.1", b"0123456789")
    cluster["n2"].logs.dropped[f"{job_id}.0.1", "stdout"] = 3, 6
    result = Result(exit_code=0, written=(12, 4))
    cluster["n1"].jobs.move(job_id, State.SUCCEEDED, "n2", 1, 0, result=result)
    async with cluster["n3"].client() as client:
        path = f"/v1/jobs/{job_id}/logs?stream=stdout&whole=1"
        response = await client.get(path)
        assert (response.content, response.headers["x-size"]) == (b"012", "10")
        response = await client.get(f"{path}&offset=3&attempt=1")
        assert (response.content, response.headers["x-next-offset"], response.headers["x-ended"]) == (
            b"6789",
            "12",
            "1",
        )
        dropped, refused = response_gaps(response)
        assert (dropped["stream"], dropped["start"], dropped["end"], dropped["attempt"]) == ("stdout", 3, 6, 1)
        assert "runtime.log_bytes_max" in dropped["why"]
        assert (refused["start"], refused["end"]) == (10, 12)
        assert "disk" in refused["why"]
        (forgotten,) = response_gaps(await client.get(f"/v1/jobs/{job_id}/logs?stream=stderr"))
        assert (forgotten["start"], forgotten["end"]) == (0, 4)
        assert "retains only recent output" in forgotten["why"]
    assert cluster["n2"].logs.whole == {f"{job_id}.0.1"}


def response_gaps(response: httpx.Response) -> list[dict[str, Any]]:
    return json.loads(response.headers["x-gaps"])


async def test_output_on_failed_node_is_a_gap_and_next_attempt_follows(cluster):
    job_id = await submit_job(cluster)
    write(cluster, "n3", f"{job_id}.0.2", b"again")
    lost = PreviousAttempt(1, "n2", "n2 is lost")
    cluster["n1"].jobs.move(job_id, State.SUCCEEDED, "n3", 2, 0, previous=(lost,))
    cluster.wire.cut.add("n2:8642")
    async with cluster["n1"].client() as client:
        path = f"/v1/jobs/{job_id}/logs?stream=stdout&attempt=1&offset=7"
        assert problem(await client.get(path), 503, "node-unreachable")["node"] == "n2", "it may come back"
        cluster["n1"].states["n2"] = "failed"
        response = await client.get(path)
    (gap,) = response_gaps(response)
    assert (response.content, response.headers["x-attempt"]) == (b"again", "2")
    assert (gap["attempt"], gap["start"], gap["end"]) == (1, 7, None)
    assert gap["why"].startswith("node n2")


async def test_renamed_host_still_serves_its_logs(cluster):
    job_id = await submit_job(cluster)
    write(cluster, "n2", f"{job_id}.0.1", b"kept")
    cluster["n1"].jobs.move(job_id, State.SUCCEEDED, "old", 1, 0, result=Result(exit_code=0, written=(4, 0)))
    cluster["n1"].services.hosts.current_name = {"old": "n2", "n2": "n2"}.__getitem__
    async with cluster["n1"].client() as client:
        response = await client.get(f"/v1/jobs/{job_id}/logs")
    assert (response.content, response.headers["x-ended"], "x-gaps" in response.headers) == (b"kept", "1", False)


async def test_output_of_departed_node_is_a_gap_even_if_its_address_is_reused(cluster):
    job_id = await submit_job(cluster)
    cluster["n1"].jobs.move(job_id, State.SUCCEEDED, "old", 1, 0, result=Result(exit_code=0, written=(4, 0)))
    cluster["n1"].peers.set_member("old", 9, "n2:8642")
    cluster["n1"].states["old"] = "left"
    async with cluster["n1"].client() as client:
        (gap,) = response_gaps(await client.get(f"/v1/jobs/{job_id}/logs"))
    assert (gap["end"], gap["why"].startswith("node old")) == (4, True)


async def test_log_of_lost_task_is_marked_ended(cluster):
    job_id = await submit_job(cluster)
    cluster["n1"].jobs.move(job_id, State.LOST, "", 2)
    async with cluster["n1"].client() as client:
        response = await client.get(f"/v1/jobs/{job_id}/logs?wait_s=20&offset=7&attempt=1")
    assert (response.content, response.headers["x-ended"]) == (b"", "1")


async def test_task_that_never_ran_has_empty_ended_log(cluster):
    job_id = await submit_job(cluster)
    async with cluster["n1"].client() as client:
        await client.delete(f"/v1/jobs/{job_id}")
        response = await client.get(f"/v1/jobs/{job_id}/logs?wait_s=20")
    assert (response.content, response.headers["x-ended"]) == (b"", "1")


async def test_unreachable_task_node_is_named(cluster):
    job_id = await submit_job(cluster)
    cluster["n1"].jobs.move(job_id, State.RUNNING, "n2", 1)
    cluster.wire.cut.add("n2:8642")
    async with cluster["n1"].client() as client:
        assert problem(await client.get(f"/v1/jobs/{job_id}/logs"), 503, "node-unreachable")["node"] == "n2"


@pytest.mark.parametrize(
    "query",
    [
        "task=x",
        "task=-1",
        "offset=x",
        "offset=-1",
        "limit=0",
        "limit=99999999",
        "stream=all",
        "wait_s=x",
        "offset=" + "9" * 40,
    ],
)
async def test_invalid_log_parameter_is_named(cluster, query):
    job_id = await submit_job(cluster)
    async with cluster["n1"].client() as client:
        document = problem(await client.get(f"/v1/jobs/{job_id}/logs?{query}"), 400, "invalid-value")
    assert document["field"] == query.partition("=")[0]


async def test_array_has_logs_only_for_its_indices(cluster):
    job_id = await submit_job(cluster, array="10-20:5")
    cluster["n1"].jobs.move(job_id, State.RUNNING, "n1", 1)
    cluster["n1"].logs.written[f"{job_id}.15.1", "stdout"] = b"fifteen"
    async with cluster["n2"].client() as client:
        assert (await client.get(f"/v1/jobs/{job_id}/logs?task=15")).content == b"fifteen"
        problem(await client.get(f"/v1/jobs/{job_id}/logs?task=11"), 404, "not-found")


async def test_prune_keeps_image_names_while_a_node_is_unreachable(cluster):
    for name in ("n1", "n2", "n3"):
        cluster["n1"].states[name] = "alive"
    async with cluster["n1"].client("root", "admin") as client:
        for tag in ("1", "2", "3"):
            await client.put(f"/v1/images/app:{tag}", content=tag.encode())
        cluster["n1"].states["n3"] = "left"  # agent upgrade: its containers keep running
        pruned = await client.delete("/v1/images?keep_last=1")
        assert (pruned.json()["names"], pruned.headers["x-fofoca-missing"]) == ([], "n3")
        assert (await client.get("/v1/images")).headers["x-fofoca-missing"] == "n3"
        cluster["n1"].states["n3"] = "alive"
        assert len((await client.delete("/v1/images?keep_last=1")).json()["names"]) == 2


async def test_image_users_exclude_other_users_tasks(cluster):
    async with cluster["n1"].client("root", "admin") as root, cluster["n1"].client("eve") as eve:
        await root.put("/v1/images/busy", content=b"x")
        [seen], [admin_view] = [(await client.get("/v1/images")).json() for client in (eve, root)]
        assert (seen["copies"][0]["used_by"], seen["copies"][0]["uses"]) == ([], 120)
        assert len(admin_view["copies"][0]["used_by"]) == 100
