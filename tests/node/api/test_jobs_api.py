"""Jobs over HTTP: submit, list, show, wait, cancel, explain; whose they are, and what bad input is told."""

from __future__ import annotations

from types import SimpleNamespace

import httpx
import pytest
import trio
from msgspec.structs import replace

from node.api.framework.job_list_cache import LastAnswers
from node.api.framework.parameters import Parameter, with_moments
from node.api.jobs import job_routes as jobs
from scheduler.job_list import JobFilter
from scheduler.model.job import JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.spec.user import GROUPS_MAX, HostUser
from scheduler.views import HeldTask, JobSummary, TaskView

JOB = {"name": "hello", "argv": ["echo", "hi"], "cpu_milli": 250, "memory_bytes": 64 << 20, "image": "busybox"}


def problem(response: httpx.Response, status: int, kind: str) -> dict:
    assert response.status_code == status, response.text
    assert response.headers["content-type"] == "application/problem+json"
    document = response.json()
    assert document["type"] == f"urn:fofoca:problem:{kind}"
    assert document["status"] == status
    assert document["title"]
    assert document["detail"]
    assert "Traceback" not in response.text
    return document


async def test_a_submitted_job_is_shown_by_every_node(cluster):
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


async def test_the_spec_is_what_was_asked_for(cluster):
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
    assert [(each.label, each.operator.value, each.values) for each in spec.constraints] == [
        ("disk", "in", ("ssd",)),
        ("gpu", "absent", ()),
        ("rack", "in", ("a", "b")),
    ]


async def test_a_network_left_to_the_home_is_never_the_hosts_for_who_is_nobody_there(cluster):
    async with cluster["n1"].client() as client:
        for network in ("auto", "bridge"):
            assert (await client.post("/v1/jobs", json={**JOB, "network": network})).status_code == 201
    assert {spec.network for _, spec in cluster["n1"].jobs.specs.values()} == {"bridge"}


async def test_a_list_of_jobs_gets_ids_in_its_order(cluster):
    async with cluster["n1"].client() as client:
        answer = await client.post("/v1/jobs", json=[{**JOB, "name": f"j{index}"} for index in range(20)])
    assert answer.status_code == 201
    names = [cluster["n1"].jobs.specs[job_id][1].name for job_id in answer.json()["ids"]]
    assert names == [f"j{index}" for index in range(20)]


async def test_a_list_with_one_bad_job_leaves_no_job_behind(cluster):
    async with cluster["n1"].client() as client:
        answer = await client.post("/v1/jobs", json=[JOB, {**JOB, "image": "nothing"}, JOB])
    document = problem(answer, 400, "invalid-value")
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
async def test_a_bad_value_is_refused_by_the_name_of_its_field(cluster, change, field):
    async with cluster["n1"].client() as client:
        document = problem(await client.post("/v1/jobs", json={**JOB, **change}), 400, "invalid-value")
    assert document["field"] == field
    assert document["expected"]
    assert cluster["n1"].jobs.specs == {}


async def test_a_missing_field_is_named(cluster):
    async with cluster["n1"].client() as client:
        assert problem(await client.post("/v1/jobs", json={}), 400, "invalid-value")["field"] == "argv"


@pytest.mark.parametrize(
    "body", [b"", b"{", b"nonsense", b"[", b"[]", b"3", b"null", b'"\xff"', b"[" * 100_000, b"{}x"]
)
async def test_what_is_no_submission_is_refused(cluster, body):
    async with cluster["n1"].client() as client:
        problem(await client.post("/v1/jobs", content=body), 400, "invalid-value")


async def test_half_a_surrogate_pair_is_refused(cluster):
    async with cluster["n1"].client() as client:
        problem(await client.post("/v1/jobs", content=b'{"argv": ["\\ud800"]}'), 400, "invalid-value")


async def test_an_unknown_image_is_told_apart(cluster):
    async with cluster["n1"].client() as client:
        document = problem(await client.post("/v1/jobs", json={**JOB, "image": "nothing"}), 400, "unknown-image")
    assert document["field"] == "image"


async def test_a_huge_body_is_refused_whether_declared_or_not(new_cluster):
    node = new_cluster(1, body_bytes_max=1000)["n1"]

    async def pieces():
        for _ in range(20):
            yield b" " * 100

    async with node.client() as client:
        problem(await client.post("/v1/jobs", content=b" " * 2000), 413, "too-large")
        problem(await client.post("/v1/jobs", content=pieces()), 413, "too-large")


async def test_a_foreign_job_looks_like_an_unknown_one(cluster):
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


async def test_an_admin_sees_and_cancels_everybodys_jobs(cluster):
    async with cluster["n1"].client("ana") as client:
        await client.post("/v1/jobs", json=JOB)
    async with cluster["n3"].client("root", "admin") as client:
        assert [job["id"] for job in (await client.get("/v1/jobs")).json()] == [1001]
        answer = await client.delete("/v1/jobs/1001")
        assert (answer.status_code, answer.json()) == (202, {"id": 1001, "state": "cancelled"})


async def test_the_list_joins_all_homes_and_names_those_that_did_not_answer(cluster):
    for name, node in cluster.nodes.items():
        async with node.client() as client:
            await client.post("/v1/jobs", json={**JOB, "name": name})
    async with cluster["n1"].client() as client:
        answer = await client.get("/v1/jobs")
        assert sorted(job["home"] for job in answer.json()) == ["n1", "n2", "n3"]
        assert "x-fofoca-missing" not in answer.headers
        cluster.wire.cut.add("n2:8642")
        cluster["n1"].states["n3"] = "failed"
        answer = await client.get("/v1/jobs")
        assert [job["home"] for job in answer.json()] == ["n1"]
        assert answer.headers["x-fofoca-missing"] == "n2,n3"


async def test_a_whole_list_has_the_jobs_of_a_home_that_is_away_or_is_refused(cluster):
    """Slurm's clients take a job that is not listed for one that ended."""
    for node in ("n1", "n2", "n3"):
        async with cluster[node].client() as client:
            await client.post("/v1/jobs", json=JOB)

    async def homes(**more: object) -> list[str]:
        answer = await client.get("/v1/jobs", params={"whole": 1, "state": "pending,running", **more})
        assert answer.status_code == 200, answer.text
        away = "n2,n3" if cluster.wire.cut else None
        assert answer.headers.get("x-fofoca-missing") == away, "they may have taken more jobs than they told last"
        return sorted(job["home"] for job in answer.json())

    async with cluster["n1"].client() as client:
        assert await homes(tasks="live") == ["n1", "n2", "n3"]
        cluster.wire.cut.add("n2:8642")
        cluster["n1"].states["n3"] = "failed"
        assert await homes(tasks="live", active_since=1) == ["n1", "n2", "n3"]
        other = await client.get("/v1/jobs", params={"whole": 1, "tasks": "all"})
        assert problem(other, 503, "node-unreachable")["node"] == "n2"
        cluster["n1"].states["n2"] = "failed"
        assert await homes(tasks="all") == ["n1"], "what is lost and was never heard of keeps nobody from the others"
        assert [job["home"] for job in (await client.get("/v1/jobs")).json()] == ["n1"]
        problem(await client.get("/v1/jobs?whole=1&limit=5"), 400, "invalid-value")


async def test_a_job_whose_home_is_away_is_as_its_nodes_know_it_and_never_said_to_be_gone(cluster):
    async with cluster["n2"].client() as client:
        for _ in range(2):
            await client.post("/v1/jobs", json=JOB)
    for node, index in (("n1", 0), ("n3", 1)):
        task = TaskView(index, State.RUNNING, node, 1, None, "", started_unix_s=5.0)
        spec = cluster["n2"].jobs.specs[1002][1]
        seen = JobSummary(1002, "hello", "n2", State.RUNNING, "ana", 5.0, {State.RUNNING: 1}, spec=spec, tasks=(task,))
        cluster[node].jobs.held = [seen]
    cluster.wire.cut.add("n2:8642")
    async with cluster["n1"].client() as client:
        for state in ("alive", "failed"):
            cluster["n1"].states["n2"] = state
            (job,) = (await client.get("/v1/jobs?whole=1&ids=1002&state=running&tasks=all")).json()
            assert (job["state"], job["tasks"]) == ("running", {"running": 2})
            assert [(each["index"], each["node"]) for each in job["listed"]] == [(0, "n1"), (1, "n3")]
            waits = await client.get("/v1/jobs?whole=1&ids=2002&state=pending,running")
            assert problem(waits, 503, "node-unreachable")["node"] == "n2"
            assert (await client.get("/v1/jobs?whole=1&ids=1777")).json() == [], "no home ever had this number"
        everything = await client.get("/v1/jobs?whole=1")
        assert [each["id"] for each in everything.json()] == [1002]
        assert everything.headers["x-fofoca-missing"] == "n2"
    async with cluster["n1"].client("ben") as client:
        assert (await client.get("/v1/jobs?held=n2&owner=ana")).json() == []


def test_remembered_answers_have_a_bound_and_the_user_with_most_loses_the_oldest():
    known = LastAnswers(questions_bytes_max=100_000)
    known.keep("n1", JobFilter(ids=frozenset({7})), b"[]", "ben")
    for job in range(1000):
        known.keep("n1", JobFilter(ids=frozenset({job})), b"[]", "ana")
    told = [known.recall("n1", JobFilter(ids=frozenset({job})), "ana") for job in range(1000)]
    assert told[-1] == known.recall("n1", JobFilter(ids=frozenset({7})), "ben") == b"[]"
    assert 100 < told.count(b"[]") < 250


def test_remembered_lists_have_a_bound():
    known = LastAnswers(bytes_max=10)
    known.keep("n1", "a", b"12345")
    known.keep("n1", "a", b"123456")
    known.keep("n2", "a", b"1234")
    assert known.recall("n1", "a") == b"123456"
    known.keep("n3", "a", b"1")
    assert (known.recall("n2", "a"), known.recall("n1", "a")) == (None, b"123456")


async def test_a_home_that_hangs_does_not_hold_up_the_list(cluster, autojump_clock):
    async def hang(*_: object) -> tuple[int, bytes]:
        await trio.sleep_forever()
        raise AssertionError

    cluster["n2"].peers.handle = hang
    async with cluster["n1"].client() as client:
        start = trio.current_time()
        answer = await client.get("/v1/jobs")
        assert answer.headers["x-fofoca-missing"] == "n2"
        assert trio.current_time() - start < 3


async def test_an_unreachable_home_is_named(cluster):
    async with cluster["n2"].client() as client:
        await client.post("/v1/jobs", json=JOB)
    cluster.wire.cut.add("n2:8642")
    async with cluster["n1"].client() as client:
        answer = await client.get("/v1/jobs/1002")
        assert problem(answer, 503, "node-unreachable")["node"] == "n2"
        assert answer.headers["retry-after"]


async def test_users_lower_their_priority_and_operators_raise_it(cluster):
    asked = ({"priority": 7}, {"queueing": {"nice": -9}}, {"priority": 9, "queueing": {"nice": 4}}, {"priority": -3})
    priorities = {}
    for user, role in (("ana", "user"), ("olga", "operator")):
        async with cluster["n1"].client(user, role) as client:
            answers = [(await client.post("/v1/jobs", json=JOB | each)).json() for each in asked]
        specs = [cluster["n1"].jobs.specs[each["id"]][1] for each in answers]
        priorities[user] = [spec.priority - spec.queueing.nice for spec in specs]
        codes = [answer.get("warning_codes", []) for answer in answers]
        assert codes == ([["operators-only"]] * 3 + [[]] if user == "ana" else [[]] * 4)
        assert [len(each.get("warnings", ())) for each in answers] == list(map(len, codes))
    assert priorities == {"ana": [0, 0, 0, -3], "olga": [7, 9, 5, -3]}
    async with cluster["n1"].client() as client:
        taken = (await client.post("/v1/jobs", json=[JOB | {"priority": 7}] * 50)).json()
    assert (len(taken["ids"]), taken["warning_codes"]) == (50, ["operators-only"])


async def test_of_a_job_whose_home_is_away_other_nodes_tell_what_they_run(cluster):
    async with cluster["n2"].client() as client:
        await client.post("/v1/jobs", json=JOB)
    there = HeldTask(1002, 0, 1, "job", "ana", "n2", True, 1_700_000_000.0, 100, 1, "", "its home, n2, is not in reach")
    foreign, ended = replace(there, owner="eve", index=7), replace(there, index=1, ended="exit code 3")
    cluster["n3"].jobs.held = [there, foreign, ended, replace(there, job=2002)]
    cluster.wire.cut.add("n2:8642")
    async with cluster["n1"].client() as client:
        seen = (await client.get("/v1/nodes/n3/tasks?job=1002")).json()
        for path in ("", "/explain"):
            detail = problem(await client.get(f"/v1/jobs/1002{path}"), 503, "node-unreachable")["detail"]
            first, second = (
                "its task 0 runs on n3 since 2023-11-14 22:13:20 UTC",
                "its task 1 has ended on n3: exit code 3",
            )
            assert detail.endswith(f"{first}; {second}")
        cluster["n3"].jobs.held = []
        detail = problem(await client.get("/v1/jobs/1002"), 503, "node-unreachable")["detail"]
    assert [task["index"] for task in seen] == [0, 1]
    assert detail.endswith("no other node runs any of it")


async def test_owners_and_operators_end_what_runs_of_a_job_whose_record_is_lost(cluster):
    lost = HeldTask(1002, 0, 1, "job", "ana", "n2", True, 1.7e9, 100, 1, "", "n2 began anew without knowing it")
    cluster["n3"].jobs.held = [lost, replace(lost, job=2002), replace(lost, job=3002, home_away="")]
    path = "/v1/nodes/n3/tasks"
    async with cluster["n1"].client("eve") as eve, cluster["n1"].client("ops", "operator") as operator:
        problem(await eve.delete(f"{path}/1002"), 404, "not-found")
        async with cluster["n1"].client() as ana:
            answer = await ana.delete(f"{path}/1002")
        assert (answer.status_code, [each["job"] for each in answer.json()]) == (202, [1002])
        assert (await operator.delete(f"{path}/2002")).status_code == 202
        problem(await operator.delete(f"{path}/3002"), 404, "not-found")
    assert [each.job for each in cluster["n3"].jobs.held] == [3002]


async def test_the_home_of_a_job_is_named_when_it_is_away_and_its_address_long_forgotten(cluster):
    cluster["n1"].jobs.absent_homes[5] = "n5"
    async with cluster["n1"].client() as client:
        away = problem(await client.get("/v1/jobs/12005"), 503, "node-unreachable")
    assert (away["node"], "job 12005" in away["detail"]) == ("n5", True)


async def test_what_a_job_would_wait_for_is_told_or_refused(cluster):
    cluster["n1"].jobs.would_wait = ["it waits until the cluster changes: cpu is short"]
    async with cluster["n1"].client() as client:
        answer = await client.post("/v1/jobs", json=JOB)
        assert (answer.status_code, answer.json()["warnings"]) == (201, cluster["n1"].jobs.would_wait)
        refused = problem(await client.post("/v1/jobs?strict=1", json=[JOB, JOB]), 409, "would-wait")
        assert refused["warnings"][1] == "[1]: it waits until the cluster changes: cpu is short"
        cluster["n1"].jobs.would_wait = []
        assert "warnings" not in (await client.post("/v1/jobs?strict=1", json=JOB)).json()


async def test_a_job_of_another_home_that_never_was_is_not_waited_for_unnoticed(cluster):
    async with cluster["n2"].client() as client:
        there = (await client.post("/v1/jobs", json=JOB)).json()["id"]
    for job, kind, words in (
        (there, "afterok", None),
        (99002, "afterok", "can never be met"),
        (99002, "afterany", "not waited for"),
    ):
        async with cluster["n1"].client() as client:
            body = {**JOB, "queueing": {"after": [{"job": job, "kind": kind}]}}
            (warning,) = (await client.post("/v1/jobs", json=body)).json().get("warnings", [None])
        assert warning is None if words is None else words in warning


@pytest.mark.parametrize("operator", [True, False])
def test_whose_account_has_more_groups_than_a_job_can_have_is_told(operator):
    caller = SimpleNamespace(principal=SimpleNamespace(operator=operator, name="ada"), services=None)
    for count, told in ((GROUPS_MAX - 1, 0), (GROUPS_MAX, 1)):
        account = HostUser("ada", 1000, 1000, tuple(range(count)))
        spec = JobSpec(name="a", argv=("true",), request=Resources(), user=account)
        work, warnings = jobs.permitted(caller, [spec, spec])
        assert (work, len(warnings)) == ([spec, spec], told)
        assert all(f"first {GROUPS_MAX} groups" in each for each in warnings)


async def test_a_job_of_no_known_node_is_unknown(cluster):
    async with cluster["n1"].client() as client:
        problem(await client.get("/v1/jobs/12999"), 404, "unknown-job")


@pytest.mark.parametrize("text", ["abc", "0", "-1", "1.x", "9" * 19, "9" * 400, "%00", "٣"])
async def test_what_is_no_id_is_refused(cluster, text):
    async with cluster["n1"].client() as client:
        problem(await client.get(f"/v1/jobs/{text}"), 400, "invalid-value")


async def test_waiting_answers_when_the_job_is_final(cluster, autojump_clock, nursery):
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


async def test_waiting_ends_after_its_time(cluster, autojump_clock):
    async with cluster["n2"].client() as client:
        await client.post("/v1/jobs", json=JOB)
    async with cluster["n1"].client() as client:
        start = trio.current_time()
        assert (await client.get("/v1/jobs/1002?wait_s=20")).json()["state"] == "pending"
        assert 20 <= trio.current_time() - start < 21


async def test_one_user_can_not_take_all_long_polls(cluster, autojump_clock, nursery):
    async with cluster["n1"].client() as ana, cluster["n1"].client("eve") as eve:
        for client in (ana, eve):
            await client.post("/v1/jobs", json=JOB)
        for _ in range(200):
            nursery.start_soon(eve.get, "/v1/jobs/2001?wait_s=30")
        await trio.sleep(1)
        answer = await eve.get("/v1/jobs/2001?wait_s=30")
        problem(answer, 503, "busy")
        assert answer.headers["retry-after"]
        assert (await eve.get("/v1/jobs/2001")).status_code == 200
        assert (await ana.get("/v1/jobs/1001?wait_s=1")).status_code == 200
        await trio.sleep(60)
        assert (await eve.get("/v1/jobs/2001?wait_s=1")).status_code == 200


async def test_those_who_wait_at_a_far_home_do_not_keep_others_from_it(cluster, autojump_clock, nursery):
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
async def test_a_senseless_wait_is_refused(cluster, wait):
    async with cluster["n1"].client() as client:
        assert problem(await client.get(f"/v1/jobs/1001?wait_s={wait}"), 400, "invalid-value")["field"] == "wait_s"


async def test_the_tasks_of_a_large_job_are_shown_in_windows(cluster):
    async with cluster["n1"].client() as client:
        await client.post("/v1/jobs", json={**JOB, "array": "0-19999"})
        job = (await client.get("/v1/jobs/1001")).json()
        assert len(job["tasks"]) == 10_000
        assert job["counts"] == {"pending": 20_000}
        job = (await client.get("/v1/jobs/1001?first=15000&count=2")).json()
        assert [task["index"] for task in job["tasks"]] == [15_000, 15_001]


async def test_an_explanation_has_words_and_parts(cluster):
    async with cluster["n2"].client() as client:
        await client.post("/v1/jobs", json=JOB)
    async with cluster["n3"].client() as client:
        explained = (await client.get("/v1/jobs/1002/explain")).json()
    assert (explained["id"], explained["state"], explained["summary"]) == (1002, "pending", "it waits")
    assert explained["position"] == 1
    assert explained["reasons"][0]["dimension"] == "memory"
    assert "memory is short on 1 of 1 nodes" in explained["reasons"][0]["text"]


async def test_our_own_bug_tells_nobody_how(cluster, caplog):
    cluster["n1"].jobs.fail_with = RuntimeError("secret detail")
    async with cluster["n1"].client() as client:
        answer = await client.post("/v1/jobs", json=JOB)
    document = problem(answer, 500, "internal")
    assert "secret" not in answer.text
    assert document["detail"].split()[-1] in str(caplog.records[-1].fofoca_fields)


async def test_what_a_job_asked_for_is_in_every_view_of_it_and_a_bad_filter_is_named(cluster):
    async with cluster["n1"].client() as client:
        await client.post("/v1/jobs", json={**JOB, "array": "0-9%3", "queueing": {"partition": "long"}})
        (line,) = (await client.get("/v1/jobs?limit=1&order=newest&tasks=all")).json()
        job = (await client.get(f"/v1/jobs/{line['id']}")).json()
        asked = {"command": ["echo", "hi"], "image": "busybox", "array": "0-9%3", "partition": "long"}
        assert asked.items() <= line["asked"].items()
        assert line["asked"] == job["asked"]
        for query, field in (("state=done", "state"), ("ids=x", "ids"), ("after=1", "after"), ("limit=-1", "limit")):
            assert problem(await client.get(f"/v1/jobs?{query}"), 400, "invalid-value")["field"] == field


async def test_moments_are_taken_as_people_write_them(cluster):
    async with cluster["n1"].client() as client:
        for since in ("1.5", "1h", "yesterday", "2026-01-31T16:30"):
            assert (await client.get("/v1/jobs", params={"since": since})).status_code == 200
        problem(await client.get("/v1/jobs?active_since=soon"), 400, "invalid-value")


def test_other_nodes_read_moments_as_seconds():
    known = (Parameter("since", "moment", ""), Parameter("name", "string", ""))
    assert with_moments(b"name=10m&since=10m", known, 1_000.0) == b"name=10m&since=400.000"
    assert with_moments(b"name=a%20b&since=5", known, 1_000.0) == b"name=a%20b&since=5"


async def test_users_mount_their_own_folders_of_homes_that_are_not_parted(cluster):
    def with_home(folder: str) -> dict:
        return {**JOB, "files": {"volumes": [{"name": "homes", "folder": folder, "target": "/home"}]}}

    cluster["n1"].jobs.labels = (("volumes", "data,homes,homes:shared"),)
    async with cluster["n1"].client("ana") as ana, cluster["n1"].client("olga", "operator") as olga:
        for folder in ("", "bo", "pool/bo/home", "anabel"):
            for body in (with_home(folder), [JOB, with_home(folder)]):
                refused = problem(await ana.post("/v1/jobs", json=body), 400, "invalid-value")
                assert (refused["field"], refused["value"]) == ("files.volumes.folder", folder)
            assert (await olga.post("/v1/jobs", json=with_home(folder))).status_code == 201
        assert (await ana.post("/v1/jobs", json=with_home("pool/ana/home"))).status_code == 201
        cluster["n1"].jobs.labels = (("volumes", "data,homes"),)
        assert (await ana.post("/v1/jobs", json=with_home("data"))).status_code == 201, "it is below ana's own"


async def test_a_task_whose_node_is_away_can_be_entered_later(cluster):
    async with cluster["n1"].client() as client:
        job = (await client.post("/v1/jobs", json=JOB)).json()["id"]
    cluster["n1"].jobs.move(job, State.RUNNING, "n3", 1)
    cluster.wire.cut.add("n3:8642")
    for near in ("n1", "n2"):
        async with cluster[near].client() as client:
            for request, body in (("exec", {"argv": ["true"]}), ("freeze", {})):
                answer = await client.post(f"/v1/jobs/{job}/{request}", json=body)
                assert problem(answer, 503, "node-unreachable")["node"] == "n3"
                assert answer.headers["retry-after"] == "1"


async def test_nodes_that_do_not_tell_a_jobs_steps_are_named(cluster):
    async with cluster["n1"].client() as client:
        job = (await client.post("/v1/jobs", json=JOB)).json()["id"]
    view, spec = TaskView(0, State.RUNNING, "n3", 1, None, ""), cluster["n1"].jobs.specs[job][1]
    summary = JobSummary(job, "hello", "n1", State.RUNNING, "ana", 5.0, {State.RUNNING: 1}, spec=spec, tasks=(view,))
    cluster["n1"].jobs.jobs = lambda wanted: [summary]
    for near in ("n1", "n2"):
        async with cluster[near].client() as client:
            there = await client.get(f"/v1/jobs/{job}/steps")
            assert (there.json(), "x-fofoca-missing" in there.headers) == ([], False), "a release without steps"
            cluster.wire.cut.add("n3:8642")
            away = await client.get(f"/v1/jobs/{job}/steps")
            assert (away.json(), away.headers["x-fofoca-missing"]) == ([], "n3")
            cluster.wire.cut.clear()
