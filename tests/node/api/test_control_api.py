"""Tests for hold, release, requeue, cordon and drain over HTTP: permissions, routing to the right node, and errors."""

import pytest

JOB = {"argv": ["true"]}


async def test_owner_controls_job_from_any_node_and_other_user_gets_404(cluster):
    async with cluster["n1"].client() as owner:
        job = (await owner.post("/v1/jobs", json=JOB)).json()["id"]
    async with cluster["n2"].client() as owner:
        for verb in ("hold", "requeue"):
            response = await owner.post(f"/v1/jobs/{job}/{verb}", json={})
            assert (response.status_code, response.json()["id"]) == (202, job)
        refused = await owner.post(f"/v1/jobs/{job}/release", json={})
        assert (refused.status_code, refused.json()["type"]) == (409, "urn:fofoca:problem:not-possible")
    async with cluster["n2"].client("eve") as stranger:
        assert (await stranger.post(f"/v1/jobs/{job}/hold", json={})).status_code == 404
    assert cluster["n1"].jobs.control_calls == [("hold", job, False), ("requeue", job, False)]


@pytest.mark.parametrize("via_node", ["n1", "n2"])
async def test_tasks_are_selected_by_query_or_id_suffix(cluster, via_node):
    async with cluster["n1"].client() as owner:
        job = (await owner.post("/v1/jobs", json=JOB)).json()["id"]
    async with cluster[via_node].client() as owner:
        assert (await owner.delete(f"/v1/jobs/{job}?tasks=0-24,30")).status_code == 202
        assert (await owner.post(f"/v1/jobs/{job}.3/hold", json={})).status_code == 202
        assert (await owner.post(f"/v1/jobs/{job}/requeue?tasks=7,5-6", json={})).status_code == 202
        refused = await owner.delete(f"/v1/jobs/{job}?tasks=3-1")
        assert (refused.status_code, refused.json()["field"]) == (400, "tasks")
        # Routes for whole jobs reject a task suffix instead of ignoring it, as in the first release.
        assert (await owner.get(f"/v1/jobs/{job}.3/logs")).status_code == 400
    assert cluster["n1"].jobs.control_calls == [
        ("cancel", job, False, (0, 24), (30, 30)),
        ("hold", job, False, (3, 3)),
        ("requeue", job, False, (5, 7)),
    ]
    assert cluster["n1"].jobs.cancelled == []


@pytest.mark.parametrize("role", ["operator", "admin"])
async def test_operator_hold_on_other_users_job_is_marked_as_operator_hold(cluster, role):
    async with cluster["n1"].client() as owner:
        job = (await owner.post("/v1/jobs", json=JOB)).json()["id"]
    async with cluster["n3"].client("ops", role) as operator:
        assert (await operator.post(f"/v1/jobs/{job}/hold", json={})).status_code == 202
        assert (await operator.post(f"/v1/jobs/{job}/release", json={})).status_code == 202
        assert [row["id"] for row in (await operator.get("/v1/jobs")).json()] == [job]
    assert cluster["n1"].jobs.control_calls == [("hold", job, True), ("release", job, True)]


async def test_node_is_cordoned_and_drained_through_any_node(cluster):
    async with cluster["n1"].client("ops", "operator") as operator:
        operator.headers["x-fofoca-consent"] = "in-use"
        response = await operator.post("/v1/nodes/n2/cordon", json={})
        assert (response.status_code, response.json()["node"]) == (202, "n2")
        assert (cluster["n1"].jobs.accepting, cluster["n2"].jobs.accepting) == (True, False)
        await operator.post("/v1/nodes/n2/uncordon", json={})
        assert cluster["n2"].jobs.accepting
        assert (await operator.post("/v1/nodes/n3/drain?deadline_s=90", json={})).status_code == 202
        assert (await operator.post("/v1/nodes/n3/drain", json={})).status_code == 202
        async with cluster["n3"].client() as ana:
            await ana.post("/v1/jobs", json={"name": "web", "argv": ["x"], "kind": "service"})
        warnings = (await operator.post("/v1/nodes/n3/drain", json={})).json()["warnings"]
        assert warnings == [
            "no other node has capacity for ana's web (1 to move), so it will stop and wait for capacity"
        ]
    assert cluster["n3"].jobs.drained == [90.0, None, None]


async def test_node_can_be_removed_only_after_it_has_failed(cluster):
    async with cluster["n1"].client("ops", "operator") as operator:
        for state in ("alive", "suspect", "down"):
            cluster["n1"].states["n3"] = state
            refused = await operator.delete("/v1/nodes/n3")
            assert refused.status_code == 409, state
            assert f"Cannot remove n3: it is {state}" in refused.json()["detail"]
        cluster["n1"].states["n3"] = "failed"
        removed = await operator.delete("/v1/nodes/n3", headers={"x-fofoca-consent": "running-writers"})
        assert (removed.status_code, removed.json()["state"]) == (202, "left")
        assert (await operator.delete("/v1/nodes/n9")).status_code == 404
    async with cluster["n1"].client("ana") as user:
        assert (await user.delete("/v1/nodes/n3")).status_code == 403


@pytest.mark.parametrize("verb", ["cordon", "uncordon", "drain"])
async def test_node_commands_require_operator(cluster, verb):
    async with cluster["n1"].client() as user:
        assert (await user.post(f"/v1/nodes/n2/{verb}", json={})).status_code == 403


async def test_unknown_node_and_invalid_deadline_are_rejected(cluster):
    async with cluster["n1"].client("ops", "operator") as operator:
        assert (await operator.post("/v1/nodes/n9/cordon", json={})).status_code == 404
        for text in ("soon", "-1", "nan", "1e99"):
            response = await operator.post(f"/v1/nodes/n1/drain?deadline_s={text}", json={})
            assert (response.status_code, response.json()["field"]) == (400, "deadline_s")


async def test_operator_is_not_admin(cluster):
    async with cluster["n1"].client("ops", "operator") as operator:
        assert (await operator.get("/v1/keys")).status_code == 403
