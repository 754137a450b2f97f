"""Tests for the queue, usage and settings routes, dry runs and idempotency keys."""

import pytest

from scheduler.home.usage import UsageRow, UsageTotals
from scheduler.model.settings import Licence
from scheduler.queries.views import WaitingView

JOB = {"argv": ["true"]}


async def test_repeated_idempotency_key_returns_first_job_id(cluster):
    async with cluster["n1"].client() as user:
        first, second = [
            (await user.post("/v1/jobs", json=JOB, headers={"Idempotency-Key": "a b"})).json()["id"] for _ in range(2)
        ]
        third = (await user.post("/v1/jobs", json=JOB, headers={"Idempotency-Key": "c"})).json()["id"]
        several = [
            (await user.post("/v1/jobs", json=[JOB, JOB], headers={"Idempotency-Key": "d"})).json()["ids"]
            for _ in range(2)
        ]
    assert first == second != third
    assert several[0] == several[1]
    assert len(set(several[0])) == 2
    async with cluster["n1"].client("eve") as other:
        assert (await other.post("/v1/jobs", json=JOB, headers={"Idempotency-Key": "a b"})).json()["id"] != first
        bad = await other.post("/v1/jobs", json=JOB, headers={"Idempotency-Key": "x" * 201})
        assert (bad.status_code, bad.json()["field"]) == (400, "Idempotency-Key")


async def test_dry_run_submits_nothing(cluster):
    async with cluster["n1"].client() as user:
        response = await user.post("/v1/jobs?test_only=1", json=JOB)
        assert (response.status_code, response.json()["places"], response.json()["start_in_s"]) == (200, {"n1": 1}, 0.0)
        refused = await user.post("/v1/jobs?test_only=1", json=JOB | {"cpu_milli": 0})
        assert (refused.status_code, refused.json()["field"]) == (400, "cpu_milli")
        assert (await user.post("/v1/jobs?test_only=1", json=[JOB])).status_code == 400
    assert cluster["n1"].jobs.specs == {}


async def test_queue_comes_from_leader_and_users_see_only_own_jobs(cluster):
    cluster["n1"].jobs.queue = [
        WaitingView(1001, "n1", 2, 0, 0, "ana", "", 3.0),
        WaitingView(2002, "n2", 1, 0, -1, "eve", "", 2.0, "user/eve"),
    ]
    async with cluster["n3"].client("ops", "operator") as operator:
        response = (await operator.get("/v1/queue")).json()
        assert (response["leader"], response["waiting"]) == ("n1", 2)
        assert [(row["job"], row["position"], row["quota"]) for row in response["jobs"]] == [
            (1001, 1, ""),
            (2002, None, "user/eve"),
        ]
    async with cluster["n2"].client("ana") as user:
        response = (await user.get("/v1/queue")).json()
        assert ([row["job"] for row in response["jobs"]], response["waiting"]) == ([1001], 2)


async def test_usage_is_summed_across_homes_and_users_see_only_their_own(cluster):
    for name, count in (("n1", 2), ("n2", 3)):
        cluster[name].jobs.used = [
            UsageRow(0, "physics", "ana", UsageTotals(attempts=count, core_ms=10 * count)),
            UsageRow(1, "", "eve", UsageTotals(attempts=1)),
        ]
        cluster[name].states |= dict.fromkeys(("n1", "n2", "n3"), "alive")
    days = "first=1970-01-01&last=1970-01-02"
    async with cluster["n1"].client("ops", "operator") as operator:
        rows = (await operator.get(f"/v1/usage?{days}")).json()
        assert [(row["day"], row["user"], row["attempts"], row["core_ms"]) for row in rows] == [
            ("1970-01-01", "ana", 5, 50),
            ("1970-01-02", "eve", 2, 0),
        ]
        assert (await operator.get("/v1/usage?first=1970-01-02&last=1970-01-02")).json() == rows[1:]
        assert (await operator.get("/v1/usage?first=soon")).json()["field"] == "first"
    async with cluster["n2"].client("ana") as user:
        assert [row["user"] for row in (await user.get(f"/v1/usage?{days}")).json()] == ["ana"]
        job = (await user.post("/v1/jobs", json=JOB)).json()["id"]
        assert [row["job"] for row in (await user.get("/v1/usage?by=job")).json()] == [job]


async def test_only_operators_change_settings_and_all_users_read_them(cluster):
    async with cluster["n1"].client("ops", "operator") as operator:
        response = await operator.put("/v1/settings/licence/matlab", json={"count": 5})
        assert (response.status_code, response.json()) == (200, {"kind": "licence", "name": "matlab", "count": 5})
        assert cluster["n1"].jobs.stored_settings == {"licence/matlab": Licence(count=5)}
        partition = {"constraints": ["rack in (a, b)", "!gpu"], "time_limit_max_s": 60}
        response = await operator.put("/v1/settings/partition/short", json=partition)
        assert (response.json()["constraints"], response.json()["open"]) == (["rack in (a, b)", "!gpu"], True)
    async with cluster["n1"].client() as user:
        assert [setting["name"] for setting in (await user.get("/v1/settings")).json()] == ["matlab", "short"]
        assert (await user.put("/v1/settings/licence/more", json={"count": 5})).status_code == 403
        assert (await user.delete("/v1/settings/licence/matlab")).status_code == 403
    async with cluster["n1"].client("ops", "operator") as operator:
        assert (await operator.delete("/v1/settings/licence/matlab")).status_code == 202
        assert (await operator.delete("/v1/settings/licence/matlab")).status_code == 404


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("thing/x", {}, "kind"),
        ("licence/x", {}, "count"),
        ("licence/x", {"count": "many"}, "count"),
        ("licence/x", {"count": -1}, "count"),
        ("licence/x", {"count": 1, "colour": 2}, "colour"),
        ("partition/x", {"constraints": ["=="]}, "constraints"),
        ("reservation/x", {"nodes": ["n1"], "start_unix_s": 2, "end_unix_s": 1, "users": ["a"]}, "end_unix_s"),
    ],
)
async def test_invalid_setting_is_rejected_with_field_name(cluster, path, body, field):
    async with cluster["n1"].client("ops", "operator") as operator:
        response = await operator.put(f"/v1/settings/{path}", json=body)
        assert (response.status_code, response.json()["field"]) == (400, field)


async def test_operator_pages_through_snapshot_of_any_node(cluster):
    async with cluster["n2"].client() as owner:
        jobs = [(await owner.post("/v1/jobs", json={"argv": ["true"]})).json()["id"] for _ in range(3)]
    async with cluster["n1"].client("ops", "operator") as operator:
        first = (await operator.get("/v1/nodes/n2/snapshot?count=2")).json()
        assert ([job["record"]["id"] for job in first["jobs"]], first["next"]) == (jobs[:2], jobs[1])
        last = (await operator.get(f"/v1/nodes/n2/snapshot?count=2&after={jobs[1]}")).json()
        assert ([job["record"]["id"] for job in last["jobs"]], last["next"]) == (jobs[2:], None)
        assert (await operator.get("/v1/nodes/n2/snapshot?count=0")).status_code == 400
        assert (await operator.get("/v1/nodes/nobody/snapshot")).status_code == 404
    async with cluster["n2"].client() as owner:
        assert (await owner.get("/v1/nodes/n2/snapshot")).status_code == 403


async def test_history_is_paginated_and_limited_to_own_tasks_except_for_operators(cluster):
    async with cluster["n1"].client() as owner, cluster["n1"].client("eve") as eve:
        mine = [(await owner.post("/v1/jobs", json={"argv": ["true"]})).json()["id"] for _ in range(3)]
        theirs = (await eve.post("/v1/jobs", json={"argv": ["true"]})).json()["id"]
    async with cluster["n2"].client() as owner:
        first = (await owner.get("/v1/nodes/n1/history?count=2")).json()
        assert ([task["job"] for task in first["tasks"]], first["next"]) == (mine[:2], [mine[1], 0])
        last = (await owner.get(f"/v1/nodes/n1/history?after={mine[1]}.0")).json()
        assert ([task["job"] for task in last["tasks"]], last["next"]) == (mine[2:], None)
        assert (await owner.get("/v1/nodes/n1/history?owner=eve")).json()["tasks"] == []
        assert (await owner.get("/v1/nodes/n1/history?after=x")).status_code == 400
    async with cluster["n2"].client("ops", "operator") as operator:
        all_tasks = (await operator.get("/v1/nodes/n1/history")).json()["tasks"]
        assert [task["job"] for task in all_tasks] == [*mine, theirs]
        only = (await operator.get("/v1/nodes/n1/history?owner=eve")).json()["tasks"]
        assert [task["job"] for task in only] == [theirs]


async def test_queue_includes_requested_spec_only_on_request(cluster):
    for name in ("n1", "n2", "n3"):
        cluster[name].states |= dict.fromkeys(("n1", "n2", "n3"), "alive")
    async with cluster["n2"].client("ana") as user:
        job = (await user.post("/v1/jobs", json=JOB)).json()["id"]
    cluster["n1"].jobs.queue = [WaitingView(job, "n2", 1, 0, 0, "ana"), WaitingView(9999, "n9", 1, 0, 1, "eve")]
    async with cluster["n3"].client("ops", "operator") as operator:
        rows = (await operator.get("/v1/queue?asked=1")).json()["jobs"]
        assert rows[0]["asked"]["command"] == JOB["argv"]
        assert rows[1]["asked"] is None
        assert all(row["asked"] is None for row in (await operator.get("/v1/queue")).json()["jobs"])
    cluster["n1"].jobs.queue = []
    async with cluster["n3"].client("ana") as user:
        assert (await user.get("/v1/queue?asked=1")).json()["jobs"] == []
