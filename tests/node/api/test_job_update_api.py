"""Tests for updating a job over HTTP: omitted fields, validation errors and ownership."""

import pytest
from msgspec.structs import replace

from scheduler.model.errors import JobBusy
from scheduler.model.resources import Resources
from scheduler.model.spec.health import Health
from scheduler.model.spec.life import Life, Restart
from scheduler.model.spec.limits import Limits, Rlimit
from tests.node.api.samples import JOB, problem

LIMITS = {"cpu_weight": 50, "rlimits": [{"name": "nofile", "soft": 100}]}


async def submit_job(cluster, **changes: object) -> int:
    async with cluster["n1"].client() as client:
        response = await client.post("/v1/jobs", json={**JOB, "limits": LIMITS, **changes})
    assert response.status_code == 201, response.text
    return response.json()["id"]


@pytest.mark.parametrize("via_node", ["n1", "n3"])
async def test_omitted_fields_are_unchanged_through_any_node(cluster, via_node):
    job = await submit_job(cluster, limit={"cpu_milli": 900})
    body = {"memory_bytes": 128 << 20, "pids_max": 9, "limits": {"memory_soft_bytes": 1 << 20}}
    async with cluster[via_node].client() as client:
        response = await client.patch(f"/v1/jobs/{job}", json=body)
    assert (response.status_code, response.json()) == (200, {"id": job, "tasks": 1})
    ((_, spec, tasks),) = cluster["n1"].jobs.amended
    assert tasks == ()
    assert (spec.request, spec.limit) == (Resources(250, 128 << 20), Resources(900))
    assert spec.pids_max == 9
    rlimits = (Rlimit(name="nofile", soft=100),)
    assert spec.limits == Limits(cpu_weight=50, memory_soft_bytes=1 << 20, rlimits=rlimits)


async def test_time_limit_priority_and_array_throttle_can_be_updated(cluster):
    job = await submit_job(cluster, array="0-9%2", time_limit_s=60)
    alone = await submit_job(cluster)
    async with cluster["n1"].client() as client:
        await client.patch(f"/v1/jobs/{job}", json={"time_limit_s": None, "priority": -5, "at_once": 4})
        response = await client.patch(f"/v1/jobs/{alone}", json={"at_once": 4})
    assert problem(response, 400, "invalid-value")["field"] == "at_once"
    ((_, spec, _),) = cluster["n1"].jobs.amended
    assert (spec.time_limit_s, spec.priority, spec.array.throttle) == (None, -5, 4)


async def test_begin_time_can_be_updated_but_hold_cannot(cluster):
    job = await submit_job(cluster, queueing={"begin_unix_s": 4e9, "nice": 5})
    async with cluster["n1"].client() as client:
        response = await client.patch(f"/v1/jobs/{job}", json={"queueing": {"begin_unix_s": 7}})
        refused = await client.patch(f"/v1/jobs/{job}", json={"queueing": {"hold": True}})
    assert (response.status_code, refused.status_code) == (200, 400)
    ((_, spec, _),) = cluster["n1"].jobs.amended
    assert (spec.queueing.begin_unix_s, spec.queueing.nice) == (7, 5)


async def test_update_waits_for_another_update_and_keeps_its_change(cluster, monkeypatch):
    job = await submit_job(cluster)
    jobs = cluster["n1"].jobs

    async def finish_other_update(_change):
        monkeypatch.undo()
        owner, spec = jobs.specs[job]
        jobs.specs[job] = owner, replace(spec, pids_max=9)
        raise JobBusy("Another update is in progress.")

    monkeypatch.setattr(jobs, "update_job", finish_other_update)
    async with cluster["n2"].client() as client:
        response = await client.patch(f"/v1/jobs/{job}", json={"time_limit_s": 60})
    assert response.status_code == 200
    ((_, spec, _),) = jobs.amended
    assert (spec.time_limit_s, spec.pids_max) == (60, 9)


async def test_only_operator_can_raise_priority(cluster):
    job = await submit_job(cluster)
    async with cluster["n2"].client() as client:
        response = await client.patch(f"/v1/jobs/{job}", json={"priority": 1})
        assert "The priority of job" in problem(response, 403, "not-permitted")["detail"]
    async with cluster["n2"].client("olga", "operator") as client:
        assert (await client.patch(f"/v1/jobs/{job}", json={"priority": 1})).status_code == 200


async def test_restart_policy_and_health_check_can_be_updated_but_signals_cannot(cluster):
    life = {"stop_signal": "QUIT", "health": {"tcp": 80}}
    job = await submit_job(cluster, life=life)
    async with cluster["n2"].client() as client:
        await client.patch(f"/v1/jobs/{job}", json={"life": {"health": {"tcp": 81, "interval_s": 5.0}}})
        await client.patch(f"/v1/jobs/{job}", json={"life": {"restart": "never", "health": None}})
        response = await client.patch(f"/v1/jobs/{job}", json={"life": {"stop_signal": "TERM"}})
    document = problem(response, 400, "invalid-value")
    assert document["field"] == "life.stop_signal"
    assert "Valid fields: restart, backoff_s, backoff_max_s, health" in document["detail"]
    first, second = (spec.life for _, spec, _ in cluster["n1"].jobs.amended)
    assert first == Life(stop_signal="QUIT", health=Health(tcp=81, interval_s=5.0))
    assert second == Life(stop_signal="QUIT", restart=Restart.NEVER)


async def test_task_parameter_selects_single_task(cluster):
    job = await submit_job(cluster, array="0-3")
    async with cluster["n2"].client() as client:
        await client.patch(f"/v1/jobs/{job}?task=3", json={"pids_max": 9})
    assert cluster["n1"].jobs.amended[0][2] == ((3, 3),)


async def test_update_refused_by_node_is_reported_with_node_name(cluster):
    job = await submit_job(cluster)
    cluster["n1"].jobs.amend_refusals = ("task 0 on n2: memory: needs 9 more, free 5",)
    async with cluster["n2"].client() as client:
        document = problem(await client.patch(f"/v1/jobs/{job}", json={"memory_bytes": 1 << 40}), 409, "not-possible")
    assert document["detail"] == f"Cannot update job {job}: task 0 on n2: memory: needs 9 more, free 5."
    assert document["node"] == "n2"


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"cpu_milli": 0}, "cpu_milli"),
        ({"memory_bytes": "much"}, "memory_bytes"),
        ({"argv": ["x"]}, "argv"),
        ({"limits": {"devices": ["fuse"]}}, "limits.devices"),
        ({"limits": {"exclusive_cores": 1}}, "limits.exclusive_cores"),
        ({"limits": {"swappyness": 5}}, "limits.swappyness"),
        ({"life": {"health": {}}}, "life.health"),
        ({"life": {"health": {"tcp": 80, "interval_s": 0}}}, "life.health.interval_s"),
        ({"limits": {"swappiness": 500}}, "limits.swappiness"),
        ({"limits": {"rlimits": [{"name": "nosuch", "soft": 5}]}}, "limits.rlimits.name"),
    ],
)
async def test_invalid_update_names_field_and_changes_nothing(cluster, body, field):
    job = await submit_job(cluster)
    async with cluster["n1"].client() as client:
        document = problem(await client.patch(f"/v1/jobs/{job}", json=body), 400, "invalid-value")
    assert document["field"] == field
    assert cluster["n1"].jobs.amended == []


async def test_other_users_job_is_not_found(cluster):
    job = await submit_job(cluster)
    async with cluster["n2"].client("bob") as client:
        problem(await client.patch(f"/v1/jobs/{job}", json={"pids_max": 9}), 404, "unknown-job")
    assert cluster["n1"].jobs.amended == []
