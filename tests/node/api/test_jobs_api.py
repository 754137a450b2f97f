"""Tests for the job routes (submit, list, show, wait, cancel and explain), including ownership and validation
errors.
"""

import pytest
import trio
from msgspec.structs import replace

from node.api.framework.job_list_cache import JobListCache
from node.api.framework.parameters import Parameter, with_unix_times
from node.api.jobs import admission
from scheduler.model.job import JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition
from scheduler.model.spec.user import GROUPS_MAX, HostUser
from scheduler.queries.job_list import JobFilter
from scheduler.queries.views import HeldTask, JobSummary, TaskView
from tests.node.api.samples import JOB, problem


async def test_submitted_job_is_visible_on_every_node(cluster):
    async with cluster["n2"].client() as client:
        accepted = await client.post("/v1/jobs", json=JOB)
    assert accepted.status_code == 201
    assert accepted.json() == {"id": 1002, "home": "n2"}
    for node in cluster.nodes.values():
        async with node.client() as client:
            job = (await client.get("/v1/jobs/1002")).json()
            assert (job["id"], job["name"], job["home"], job["owner"], job["state"]) == (
                1002, "hello", "n2", "ana", "pending",
            )  # fmt: skip
            (task,) = job["tasks"]
            known = {"index": 0, "state": "pending", "node": "", "attempt": 0, "exit_code": None, "reason": "new"}
            assert known.items() <= task.items()


async def test_request_body_is_converted_to_spec(cluster):
    body = {
        **JOB,
        "env": {"B": "2", "A": "1"},
        "array": "0-9%3",
        "time_limit_s": 60,
        "priority": 7,
        "constraints": ["disk=ssd", "!gpu", "rack in (a,b)"],
        "limit": {"memory_bytes": 128 << 20},
        "on_lost": "fail",
    }
    async with cluster["n1"].client() as client:
        assert (await client.post("/v1/jobs", json=body)).status_code == 201
    owner, spec = cluster["n1"].jobs.specs[1001]
    assert owner == "ana"
    assert spec.argv == ("echo", "hi")
    assert spec.env == (("A", "1"), ("B", "2"))
    assert list(spec.indices()) == list(range(10))
    assert spec.array.throttle == 3
    assert (spec.limit.cpu_milli, spec.limit.memory_bytes) == (0, 128 << 20)
    assert [(constraint.label, constraint.operator.value, constraint.values) for constraint in spec.constraints] == [
        ("disk", "in", ("ssd",)),
        ("gpu", "absent", ()),
        ("rack", "in", ("a", "b")),
    ]


async def test_auto_network_is_bridge_for_caller_without_host_account(cluster):
    async with cluster["n1"].client() as client:
        for network in ("auto", "bridge"):
            assert (await client.post("/v1/jobs", json={**JOB, "network": network})).status_code == 201
    assert {spec.network for _, spec in cluster["n1"].jobs.specs.values()} == {"bridge"}


async def test_job_list_gets_ids_in_order(cluster):
    async with cluster["n1"].client() as client:
        response = await client.post("/v1/jobs", json=[{**JOB, "name": f"j{index}"} for index in range(20)])
    assert response.status_code == 201
    names = [cluster["n1"].jobs.specs[job_id][1].name for job_id in response.json()["ids"]]
    assert names == [f"j{index}" for index in range(20)]


async def test_list_with_invalid_job_submits_nothing(cluster):
    async with cluster["n1"].client() as client:
        response = await client.post("/v1/jobs", json=[JOB, {**JOB, "image": "nothing"}, JOB])
    document = problem(response, 400, "invalid-value")
    assert document["field"] == "[1].image"
    jobs = cluster["n1"].jobs
    assert not jobs.specs
    assert not jobs.cancelled


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"cpu": 1}, "cpu"),
        ({"limit": {"disk": 1}}, "limit.disk"),
        ({"cpu_milli": "250m"}, "cpu_milli"),
        ({"cpu_milli": 0}, "cpu_milli"),
        ({"memory_bytes": -1}, "memory_bytes"),
        ({"memory_bytes": 2**70}, "memory_bytes"),
        ({"argv": [], "image": ""}, "argv"),
        ({"argv": [""]}, "argv"),
        ({"image": "a;;b"}, "image"),
        ({"image": "a;a"}, "image"),
        ({"argv": ["a\0b"]}, "argv"),
        ({"argv": ["true"], "gang": {"including": ["a\0b"]}}, "gang.including"),
        ({"argv": "echo"}, "argv"),
        ({"argv": ["x", 3]}, "argv[1]"),
        ({"env": {"A=B": "1"}}, "env"),
        ({"array": "9-0"}, "array"),
        ({"array": "0-99999999999"}, "array"),
        ({"array": "0-9%0"}, "array"),
        ({"array": 5}, "array"),
        ({"constraints": ["rack in a"]}, "constraints"),
        ({"kind": "daemon"}, "kind"),
        ({"on_lost": "shrug"}, "on_lost"),
        ({"network": "host"}, "network"),
        ({"time_limit_s": -1}, "time_limit_s"),
        ({"image": "../../etc"}, "image"),
        ({"name": "a b"}, "name"),
        ({"name": "../x"}, "name"),
        ({"limit": {"memory_bytes": 1}}, "limit.memory_bytes"),
    ],
)
async def test_invalid_value_is_rejected_with_field_name(cluster, change, field):
    async with cluster["n1"].client() as client:
        document = problem(await client.post("/v1/jobs", json={**JOB, **change}), 400, "invalid-value")
    assert document["field"] == field
    assert document["expected"]
    assert cluster["n1"].jobs.specs == {}


async def test_missing_field_is_named(cluster):
    async with cluster["n1"].client() as client:
        assert problem(await client.post("/v1/jobs", json={}), 400, "invalid-value")["field"] == "argv"


@pytest.mark.parametrize(
    "body", [b"", b"{", b"nonsense", b"[", b"[]", b"3", b"null", b'"\xff"', b"[" * 100_000, b"{}x"]
)
async def test_malformed_body_is_rejected(cluster, body):
    async with cluster["n1"].client() as client:
        problem(await client.post("/v1/jobs", content=body), 400, "invalid-value")


async def test_lone_surrogate_is_rejected(cluster):
    async with cluster["n1"].client() as client:
        problem(await client.post("/v1/jobs", content=b'{"argv": ["\\ud800"]}'), 400, "invalid-value")


async def test_unknown_image_has_own_problem_type(cluster):
    async with cluster["n1"].client() as client:
        document = problem(await client.post("/v1/jobs", json={**JOB, "image": "nothing"}), 400, "unknown-image")
        workflow = await client.post("/v1/workflows", json={"jobs": {"a": {"job": {**JOB, "image": "nothing"}}}})
    assert (workflow.json()["code"], workflow.json()["field"]) == ("unknown-image", "jobs.a.image")
    assert document["field"] == "image"


async def test_oversized_body_is_rejected_with_or_without_content_length(new_cluster):
    node = new_cluster(1, body_bytes_max=1000)["n1"]

    async def pieces():
        for _ in range(20):
            yield b" " * 100

    async with node.client() as client:
        problem(await client.post("/v1/jobs", content=b" " * 2000), 413, "too-large")
        problem(await client.post("/v1/jobs", content=pieces()), 413, "too-large")


async def test_other_users_job_is_indistinguishable_from_unknown_job(cluster):
    async with cluster["n1"].client("ana") as client:
        await client.post("/v1/jobs", json=JOB)
    for node in cluster.nodes.values():
        async with node.client("eve") as client:
            for method, path in [("GET", ""), ("DELETE", ""), ("GET", "/logs"), ("GET", "/explain")]:
                foreign = problem(await client.request(method, f"/v1/jobs/1001{path}"), 404, "unknown-job")
                unknown = problem(await client.request(method, f"/v1/jobs/9001{path}"), 404, "unknown-job")
                assert foreign["detail"].replace("1001", "N") == unknown["detail"].replace("9001", "N")
            assert (await client.get("/v1/jobs")).json() == []
            assert (await client.get("/v1/jobs?owner=ana")).json() == []
    assert cluster["n1"].jobs.cancelled == []


async def test_admin_sees_and_cancels_any_job(cluster):
    async with cluster["n1"].client("ana") as client:
        await client.post("/v1/jobs", json=JOB)
    async with cluster["n3"].client("root", "admin") as client:
        assert [job["id"] for job in (await client.get("/v1/jobs")).json()] == [1001]
        response = await client.delete("/v1/jobs/1001")
        assert (response.status_code, response.json()) == (202, {"id": 1001, "state": "cancelled"})


async def test_list_merges_all_homes_and_names_missing_ones(cluster):
    for name, node in cluster.nodes.items():
        async with node.client() as client:
            await client.post("/v1/jobs", json={**JOB, "name": name})
    async with cluster["n1"].client() as client:
        response = await client.get("/v1/jobs")
        assert sorted(job["home"] for job in response.json()) == ["n1", "n2", "n3"]
        assert "x-fofoca-missing" not in response.headers
        cluster.wire.cut.add("n2:8642")
        cluster["n1"].states["n3"] = "failed"
        response = await client.get("/v1/jobs")
        assert [job["home"] for job in response.json()] == ["n1"]
        assert response.headers["x-fofoca-missing"] == "n2,n3"


async def test_complete_job_list_uses_cached_jobs_of_unreachable_home_or_fails(cluster, autojump_clock):
    """Slurm clients assume that a job that is not listed has finished."""
    for node in ("n1", "n2", "n3"):
        async with cluster[node].client() as client:
            await client.post("/v1/jobs", json=JOB)

    async def homes(**more: object) -> list[str]:
        response = await client.get("/v1/jobs", params={"whole": 1, "state": "pending,running", **more})
        assert response.status_code == 200, response.text
        unreachable = "n2,n3" if cluster.wire.cut else None
        assert response.headers.get("x-fofoca-missing") == unreachable, (
            "they may have taken more jobs than they told last"
        )
        return sorted(job["home"] for job in response.json())

    async with cluster["n1"].client() as client:
        assert await homes(tasks="live") == ["n1", "n2", "n3"]
        cluster.wire.cut.add("n2:8642")
        cluster["n1"].states["n3"] = "failed"
        stale = await client.get("/v1/jobs?whole=1&state=pending,running&tasks=live")
        assert problem(stale, 503, "node-unreachable")["node"] == "n2"
        cluster["n1"].states["n2"] = "failed"
        assert await homes(tasks="live", active_since=1) == ["n1", "n2", "n3"]
        assert await homes(tasks="all") == ["n1"], "what is lost and was never heard of keeps nobody from the others"
        assert [job["home"] for job in (await client.get("/v1/jobs")).json()] == ["n1"]
        problem(await client.get("/v1/jobs?whole=1&limit=5"), 400, "invalid-value")


async def test_job_of_unreachable_home_is_listed_from_executing_nodes(cluster):
    async with cluster["n2"].client() as client:
        for _ in range(2):
            await client.post("/v1/jobs", json=JOB)
    for node, index in (("n1", 0), ("n3", 1)):
        task = TaskView(index, State.RUNNING, node, 1, None, "", started_unix_s=5.0)
        spec = cluster["n2"].jobs.specs[1002][1]
        seen = JobSummary(1002, "hello", "n2", State.RUNNING, "ana", 5.0, {State.RUNNING: 1}, spec=spec, tasks=(task,))
        cluster[node].jobs.held_summaries = [seen]
    cluster.wire.cut.add("n2:8642")
    async with cluster["n1"].client() as client:
        for state in ("alive", "failed"):
            cluster["n1"].states["n2"] = state
            (job,) = (await client.get("/v1/jobs?whole=1&ids=1002&state=running&tasks=all")).json()
            assert (job["state"], job["tasks"]) == ("running", {"running": 2})
            assert [(row["index"], row["node"]) for row in job["listed"]] == [(0, "n1"), (1, "n3")]
            waits = await client.get("/v1/jobs?whole=1&ids=2002&state=pending,running")
            assert problem(waits, 503, "node-unreachable")["node"] == "n2"
            assert (await client.get("/v1/jobs?whole=1&ids=1777")).json() == [], "no home ever had this number"
        everything = await client.get("/v1/jobs?whole=1")
        assert [row["id"] for row in everything.json()] == [1002]
        assert everything.headers["x-fofoca-missing"] == "n2"
    async with cluster["n1"].client("ben") as client:
        assert (await client.get("/v1/jobs?held=n2&owner=ana")).json() == []


@pytest.mark.parametrize("fails", [False, True])
async def test_whole_list_waits_for_busy_home_until_it_fails(cluster, autojump_clock, monkeypatch, fails):
    async def slow_post(address, *rest, post=cluster.wire.post):
        if address == "n2:8642":
            await trio.sleep(5)
            if fails:
                cluster["n1"].states["n2"] = "failed"
                await trio.sleep_forever()
        return await post(address, *rest)

    async with cluster["n1"].client() as client:
        assert (await client.get("/v1/jobs?whole=1")).json() == [], "this response is cached"
    async with cluster["n2"].client() as client:
        await client.post("/v1/jobs", json=JOB)
    monkeypatch.setattr(cluster.wire, "post", slow_post)
    async with cluster["n1"].client() as client:
        assert (await client.get("/v1/jobs")).headers["x-fofoca-missing"] == "n2"
        assert trio.current_time() < 3
        listed = await client.get("/v1/jobs?whole=1")
    assert [row["id"] for row in listed.json()] == ([] if fails else [1002])
    assert listed.headers.get("x-fofoca-missing") == ("n2" if fails else None)
    assert trio.current_time() < 15


def test_response_cache_evicts_oldest_entry_of_heaviest_user():
    known = JobListCache(queries_bytes_max=100_000)
    known.store("n1", JobFilter(ids=frozenset({7})), b"[]", "ben")
    for job in range(1000):
        known.store("n1", JobFilter(ids=frozenset({job})), b"[]", "ana")
    recalled = [known.lookup("n1", JobFilter(ids=frozenset({job})), "ana") for job in range(1000)]
    assert recalled[-1] == known.lookup("n1", JobFilter(ids=frozenset({7})), "ben") == b"[]"
    assert 100 < recalled.count(b"[]") < 250


def test_response_cache_has_size_limit():
    known = JobListCache(bytes_max=10)
    known.store("n1", "a", b"12345")
    known.store("n1", "a", b"123456")
    known.store("n2", "a", b"1234")
    assert known.lookup("n1", "a") == b"123456"
    known.store("n3", "a", b"1")
    assert (known.lookup("n2", "a"), known.lookup("n1", "a")) == (None, b"123456")


async def test_hanging_home_does_not_block_list(cluster, autojump_clock):
    async def hang(*_: object) -> tuple[int, bytes]:
        await trio.sleep_forever()
        raise AssertionError

    cluster["n2"].peers.handle = hang
    async with cluster["n1"].client() as client:
        start = trio.current_time()
        response = await client.get("/v1/jobs")
        assert response.headers["x-fofoca-missing"] == "n2"
        assert trio.current_time() - start < 3


async def test_unreachable_home_is_named(cluster):
    async with cluster["n2"].client() as client:
        await client.post("/v1/jobs", json=JOB)
    cluster.wire.cut.add("n2:8642")
    async with cluster["n1"].client() as client:
        response = await client.get("/v1/jobs/1002")
        assert problem(response, 503, "node-unreachable")["node"] == "n2"
        assert response.headers["retry-after"]


async def test_users_can_only_lower_priority_and_operators_can_raise_it(cluster):
    requested = (
        {"priority": 7},
        {"queueing": {"nice": -9}},
        {"priority": 9, "queueing": {"nice": 4}},
        {"priority": -3},
    )
    priorities = {}
    for user, role in (("ana", "user"), ("olga", "operator")):
        async with cluster["n1"].client(user, role) as client:
            responses = [(await client.post("/v1/jobs", json=JOB | fields)).json() for fields in requested]
        specs = [cluster["n1"].jobs.specs[response["id"]][1] for response in responses]
        priorities[user] = [spec.priority - spec.queueing.nice for spec in specs]
        codes = [response.get("warning_codes", []) for response in responses]
        assert codes == ([["operators-only"]] * 3 + [[]] if user == "ana" else [[]] * 4)
        assert [len(response.get("warnings", ())) for response in responses] == list(map(len, codes))
    assert priorities == {"ana": [0, 0, 0, -3], "olga": [7, 9, 5, -3]}
    async with cluster["n1"].client() as client:
        taken = (await client.post("/v1/jobs", json=[JOB | {"priority": 7}] * 50)).json()
    assert (len(taken["ids"]), taken["warning_codes"]) == (50, ["operators-only"])


async def test_error_for_unreachable_home_describes_tasks_on_other_nodes(cluster):
    async with cluster["n2"].client() as client:
        await client.post("/v1/jobs", json=JOB)
    there = HeldTask(1002, 0, 1, "job", "ana", "n2", True, 1_700_000_000.0, 100, 1, "", "its home, n2, is not in reach")
    foreign = replace(there, owner="eve", index=7)
    ended = replace(there, index=1, ended="exit code 3")
    cluster["n3"].jobs.held = [there, foreign, ended, replace(there, job=2002)]
    cluster.wire.cut.add("n2:8642")
    async with cluster["n1"].client() as client:
        seen = (await client.get("/v1/nodes/n3/tasks?job=1002")).json()
        for path in ("", "/explain"):
            detail = problem(await client.get(f"/v1/jobs/1002{path}"), 503, "node-unreachable")["detail"]
            first = "task 0 has been running on n3 since 2023-11-14 22:13:20 UTC"
            second = "task 1 finished on n3: exit code 3"
            assert detail.endswith(f"({first}; {second})")
        cluster["n3"].jobs.held = []
        detail = problem(await client.get("/v1/jobs/1002"), 503, "node-unreachable")["detail"]
    assert [task["index"] for task in seen] == [0, 1]
    assert detail.endswith("(none of its tasks is running on another node)")


async def test_owner_and_operator_can_stop_orphaned_tasks(cluster):
    lost = HeldTask(1002, 0, 1, "job", "ana", "n2", True, 1.7e9, 100, 1, "", "n2 restarted with no record of this task")
    cluster["n3"].jobs.held = [lost, replace(lost, job=2002), replace(lost, job=3002, home_away="")]
    path = "/v1/nodes/n3/tasks"
    async with cluster["n1"].client("eve") as eve, cluster["n1"].client("ops", "operator") as operator:
        problem(await eve.delete(f"{path}/1002"), 404, "not-found")
        async with cluster["n1"].client() as ana:
            response = await ana.delete(f"{path}/1002")
        assert (response.status_code, [task["job"] for task in response.json()]) == (202, [1002])
        assert (await operator.delete(f"{path}/2002")).status_code == 202
        problem(await operator.delete(f"{path}/3002"), 404, "not-found")
    assert [task.job for task in cluster["n3"].jobs.held] == [3002]


async def test_unreachable_home_is_named_after_its_address_is_forgotten(cluster):
    cluster["n1"].jobs.absent_homes[5] = "n5"
    async with cluster["n1"].client() as client:
        unreachable = problem(await client.get("/v1/jobs/12005"), 503, "node-unreachable")
    assert (unreachable["node"], "Job 12005" in unreachable["detail"]) == ("n5", True)


async def test_unschedulable_job_gets_warning_or_is_refused_if_strict(cluster):
    cluster["n1"].jobs.would_wait = ["the job waits until the cluster changes: cpu is short"]
    async with cluster["n1"].client() as client:
        response = await client.post("/v1/jobs", json=JOB)
        assert (response.status_code, response.json()["warnings"]) == (201, cluster["n1"].jobs.would_wait)
        refused = problem(await client.post("/v1/jobs?strict=1", json=[JOB, JOB]), 409, "would-wait")
        assert refused["warnings"][1] == "[1]: the job waits until the cluster changes: cpu is short"
        cluster["n1"].jobs.would_wait = []
        assert "warnings" not in (await client.post("/v1/jobs?strict=1", json=JOB)).json()


async def test_dependency_on_unknown_job_of_other_home_gets_warning(cluster):
    async with cluster["n2"].client() as client:
        there = (await client.post("/v1/jobs", json=JOB)).json()["id"]
    for job, kind, expected_text in (
        (there, "afterok", None),
        (99002, "afterok", "can never be satisfied"),
        (99002, "afterany", "the dependency is ignored"),
    ):
        async with cluster["n1"].client() as client:
            body = {**JOB, "queueing": {"after": [{"job": job, "kind": kind}]}}
            (warning,) = (await client.post("/v1/jobs", json=body)).json().get("warnings", [None])
        assert warning is None if expected_text is None else expected_text in warning


def test_account_with_too_many_groups_gets_warning():
    for count, expected in ((GROUPS_MAX - 1, 0), (GROUPS_MAX, 1)):
        account = HostUser("ada", 1000, 1000, tuple(range(count)))
        spec = JobSpec(name="a", argv=("true",), request=Resources(), user=account)
        allowed, warnings = admission._with_allowed_groups(spec)
        assert (allowed.user.groups, len(warnings)) == (account.groups[:GROUPS_MAX], expected)
        assert all(f"first {GROUPS_MAX} groups" in warning for warning in warnings)


async def test_job_id_of_unknown_node_is_not_found(cluster):
    async with cluster["n1"].client() as client:
        problem(await client.get("/v1/jobs/12999"), 404, "unknown-job")


@pytest.mark.parametrize("text", ["abc", "0", "-1", "1.x", "9" * 19, "9" * 400, "%00", "٣"])
async def test_malformed_job_id_is_rejected(cluster, text):
    async with cluster["n1"].client() as client:
        problem(await client.get(f"/v1/jobs/{text}"), 400, "invalid-value")


async def test_long_poll_returns_when_job_finishes(cluster, autojump_clock, nursery):
    async with cluster["n2"].client() as client:
        await client.post("/v1/jobs", json=JOB)

    async def finish() -> None:
        await trio.sleep(5)
        from scheduler.model.job import State

        cluster["n2"].jobs.move(1002, State.SUCCEEDED, "n3", 1, 0)

    nursery.start_soon(finish)
    async with cluster["n1"].client() as client:
        start = trio.current_time()
        job = (await client.get("/v1/jobs/1002?wait_s=30")).json()
        assert job["state"] == "succeeded"
        assert 5 <= trio.current_time() - start < 6


async def test_long_poll_times_out(cluster, autojump_clock):
    async with cluster["n2"].client() as client:
        await client.post("/v1/jobs", json=JOB)
    async with cluster["n1"].client() as client:
        start = trio.current_time()
        assert (await client.get("/v1/jobs/1002?wait_s=20")).json()["state"] == "pending"
        assert 20 <= trio.current_time() - start < 21


async def test_one_user_cannot_take_all_long_poll_slots(cluster, autojump_clock, nursery):
    async with cluster["n1"].client() as ana, cluster["n1"].client("eve") as eve:
        for client in (ana, eve):
            await client.post("/v1/jobs", json=JOB)
        for _ in range(200):
            nursery.start_soon(eve.get, "/v1/jobs/2001?wait_s=30")
        await trio.sleep(1)
        response = await eve.get("/v1/jobs/2001?wait_s=30")
        problem(response, 503, "busy")
        assert response.headers["retry-after"]
        assert (await eve.get("/v1/jobs/2001")).status_code == 200
        assert (await ana.get("/v1/jobs/1001?wait_s=1")).status_code == 200
        await trio.sleep(60)
        assert (await eve.get("/v1/jobs/2001?wait_s=1")).status_code == 200


async def test_forwarded_long_polls_do_not_block_other_requests(cluster, autojump_clock, nursery):
    async with cluster["n2"].client("root", "admin") as client:
        await client.post("/v1/jobs", json=JOB)
    waiting = [cluster["n1"].client(f"u{number}", "admin") for number in range(2)]
    for client in waiting:
        for _ in range(200):
            nursery.start_soon(client.get, "/v1/jobs/1002?wait_s=30")
    await trio.sleep(1)
    assert (await waiting[0].get("/v1/jobs/1002")).status_code == 200
    problem(await waiting[0].get("/v1/jobs/1002?wait_s=3"), 503, "busy")


@pytest.mark.parametrize("wait", ["x", "-1", "nan", ""])
async def test_invalid_wait_is_rejected(cluster, wait):
    async with cluster["n1"].client() as client:
        assert problem(await client.get(f"/v1/jobs/1001?wait_s={wait}"), 400, "invalid-value")["field"] == "wait_s"


async def test_tasks_of_large_job_are_paginated(cluster):
    async with cluster["n1"].client() as client:
        await client.post("/v1/jobs", json={**JOB, "array": "0-19999"})
        job = (await client.get("/v1/jobs/1001")).json()
        assert len(job["tasks"]) == 10_000
        assert job["counts"] == {"pending": 20_000}
        job = (await client.get("/v1/jobs/1001?first=15000&count=2")).json()
        assert [task["index"] for task in job["tasks"]] == [15_000, 15_001]


async def test_explanation_has_summary_and_structured_reasons(cluster):
    async with cluster["n2"].client() as client:
        await client.post("/v1/jobs", json=JOB)
    async with cluster["n3"].client() as client:
        explained = (await client.get("/v1/jobs/1002/explain")).json()
    assert (explained["id"], explained["state"], explained["summary"]) == (1002, "pending", "it waits")
    assert explained["position"] == 1
    assert explained["reasons"][0]["dimension"] == "memory"
    assert "insufficient memory on 1 of 1 nodes" in explained["reasons"][0]["text"]


async def test_internal_error_is_logged_without_leaking_details(cluster, caplog):
    cluster["n1"].jobs.fail_with = RuntimeError("secret detail")
    async with cluster["n1"].client() as client:
        response = await client.post("/v1/jobs", json=JOB)
    document = problem(response, 500, "internal")
    assert "secret" not in response.text
    assert document["detail"].split()[-1].rstrip(".") in str(caplog.records[-1].fofoca_fields)


async def test_requested_spec_is_in_list_and_detail_and_bad_filter_is_named(cluster):
    settings = cluster["n1"].jobs.cluster_settings
    settings.merge([settings.new_entry("partition/long", Partition(), 1, 1.0)], 1.0)
    async with cluster["n1"].client() as client:
        await client.post("/v1/jobs", json={**JOB, "array": "0-9%3", "queueing": {"partition": "long"}})
        (line,) = (await client.get("/v1/jobs?limit=1&order=newest&tasks=all")).json()
        job = (await client.get(f"/v1/jobs/{line['id']}")).json()
        requested = {"command": ["echo", "hi"], "image": "busybox", "array": "0-9%3", "partition": "long"}
        assert requested.items() <= line["asked"].items()
        assert line["asked"] == job["asked"]
        for query, field in (("state=done", "state"), ("ids=x", "ids"), ("after=1", "after"), ("limit=-1", "limit")):
            assert problem(await client.get(f"/v1/jobs?{query}"), 400, "invalid-value")["field"] == field


async def test_time_filters_accept_human_formats(cluster):
    async with cluster["n1"].client() as client:
        for since in ("1.5", "1h", "yesterday", "2026-01-31T16:30"):
            assert (await client.get("/v1/jobs", params={"since": since})).status_code == 200
        problem(await client.get("/v1/jobs?active_since=soon"), 400, "invalid-value")


def test_relative_times_are_forwarded_as_unix_seconds():
    known = (Parameter("since", "timestamp", ""), Parameter("name", "string", ""))
    assert with_unix_times(b"name=10m&since=10m", known, 1_000.0) == b"name=10m&since=400.000"
    assert with_unix_times(b"name=a%20b&since=5", known, 1_000.0) == b"name=a%20b&since=5"


async def test_user_can_mount_only_own_directory_of_shared_homes_volume(cluster):
    def with_home(directory: str) -> dict:
        return {**JOB, "files": {"volumes": [{"name": "homes", "folder": directory, "target": "/home"}]}}

    cluster["n1"].jobs.labels = (("volumes", "data,homes,homes:shared"),)
    async with cluster["n1"].client("ana") as ana, cluster["n1"].client("olga", "operator") as olga:
        for directory in ("", "bo", "pool/bo/home", "anabel"):
            for body in (with_home(directory), [JOB, with_home(directory)]):
                refused = problem(await ana.post("/v1/jobs", json=body), 400, "invalid-value")
                assert (refused["field"], refused["value"]) == ("files.volumes.folder", directory)
            assert (await olga.post("/v1/jobs", json=with_home(directory))).status_code == 201
        assert (await ana.post("/v1/jobs", json=with_home("pool/ana/home"))).status_code == 201
        cluster["n1"].jobs.labels = (("volumes", "data,homes"),)
        assert (await ana.post("/v1/jobs", json=with_home("data"))).status_code == 201, "it is below ana's own"


async def test_exec_and_freeze_on_unreachable_node_are_retryable(cluster):
    async with cluster["n1"].client() as client:
        job = (await client.post("/v1/jobs", json=JOB)).json()["id"]
    cluster["n1"].jobs.move(job, State.RUNNING, "n3", 1)
    cluster.wire.cut.add("n3:8642")
    for entry_node in ("n1", "n2"):
        async with cluster[entry_node].client() as client:
            for request, body in (("exec", {"argv": ["true"]}), ("freeze", {})):
                response = await client.post(f"/v1/jobs/{job}/{request}", json=body)
                assert problem(response, 503, "node-unreachable")["node"] == "n3"
                assert response.headers["retry-after"] == "1"


async def test_step_list_names_missing_nodes(cluster):
    async with cluster["n1"].client() as client:
        job = (await client.post("/v1/jobs", json=JOB)).json()["id"]
    cluster["n1"].jobs.tasks[job] = [TaskView(0, State.RUNNING, "n3", 1, None, "")]
    for entry_node in ("n1", "n2"):
        async with cluster[entry_node].client() as client:
            there = await client.get(f"/v1/jobs/{job}/steps")
            assert (there.json(), "x-fofoca-missing" in there.headers) == ([], False)
            cluster.wire.cut.add("n3:8642")
            unreachable = await client.get(f"/v1/jobs/{job}/steps")
            assert (unreachable.json(), unreachable.headers["x-fofoca-missing"]) == ([], "n3")
            cluster.wire.cut.clear()


async def test_unknown_field_of_a_workflow_step_is_named(cluster) -> None:
    async with cluster["n1"].client() as client:
        steps = {"a": {"job": JOB}, "b": {"job": JOB | {"memory": 1}}}
        refused = (await client.post("/v1/workflows", json={"jobs": steps})).json()
    assert refused["field"] == "jobs.b.job.memory"
    assert "memory_bytes" in refused["expected"]


async def test_one_cause_has_one_code_and_names_the_workflow_step(cluster) -> None:
    async with cluster["n1"].client() as client:
        assert (await client.get("/v1/images/nothing")).json()["code"] == "unknown-image"
        steps = {"a": {"job": JOB}, "b": {"job": JOB | {"queueing": {"partition": "nothing"}}}}
        refused = (await client.post("/v1/workflows", json={"jobs": steps})).json()
    assert refused["field"] == "jobs.b.queueing.partition"
