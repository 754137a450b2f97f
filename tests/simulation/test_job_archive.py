"""Finished jobs move to the archive, and stay usable through crashes, failovers and the replacement of hosts."""

import base64
import io
import sqlite3
import zlib
from contextlib import closing

import pytest
import trio

from fofoca_cli.slurm.output.accounting import records
from node.features.backup import archive
from node.features.backup.merge import merge
from node.history.catalogue import Catalogue
from node.history.segment_file import digest_of
from scheduler.home.job_ids import stored_timelines
from scheduler.model.timeline import timeline_of
from tests.simulation.cluster import HostSpec, simulated
from tests.simulation.support.archives import HOST, QUICK, run_jobs, segment_files
from tests.simulation.support.batch_jobs import after, call, states, submit
from tests.simulation.support.persistent_data import ACCEPT_ALL

DAY_S = 86_400


async def listed(cluster, node, query="", user=None):
    return [job["id"] for job in await call(cluster, node, "GET", f"jobs?{query}", user=user)]


async def paged(cluster, node, order):
    ids = []
    query = {"limit": 7, "order": order}
    while True:
        response = await cluster.request(node, "GET", "/v1/jobs", params=query)
        ids += [job["id"] for job in response.json()]
        if "x-next-after" not in response.headers:
            return ids
        query["after"] = response.headers["x-next-after"]


async def exported(cluster, node, home):
    tasks = []
    cursor = (0, 0)
    while cursor:
        path = f"nodes/{home}/history?count=4&after={cursor[0]}.{cursor[1]}"
        page = await call(cluster, node, "GET", path, user=None)
        tasks += [(task["job"], task["index"]) for task in page["tasks"]]
        cursor = page["next"]
    return tasks


@simulated
async def test_archived_jobs_get_the_same_responses(cluster):
    await cluster.start([HOST] * 2)
    plain = await submit(cluster, "n1", "write {}")
    retried = await submit(cluster, "n1", "exit 3", retries=1)
    array = await submit(cluster, "n1", "sleep 1", array="0-8")
    cancelled = await submit(cluster, "n1", "sleep 1", array="0-3", queueing={"hold": True})
    await call(cluster, "n1", "DELETE", f"jobs/{cancelled}")
    await trio.sleep(30)
    element = array + 2000
    requests = [("GET", path) for path in ("jobs?tasks=all", f"jobs?ids={element}", "usage?by=job", "nodes/n1/history")]
    for job in (plain, retried, array, element, cancelled):
        requests += [("GET", f"jobs/{job}{suffix}") for suffix in ("", "?wait_s=5", "/explain", "/logs", "/steps")]
        requests.append(("GET", f"jobs/{job}/results"))
        requests += [("DELETE", f"jobs/{job}"), ("POST", f"jobs/{job}/requeue")]

    async def responses():
        results = {}
        for user in ("ana", "eve"):
            for method, path in requests:
                response = await cluster.request("n2", method, f"/v1/{path}", user=user)
                results[user, method, path] = (response.status_code, response.text)
        return results

    before = await responses()
    tasks = await exported(cluster, "n2", "n1")
    others = await run_jobs(cluster, "n1")
    assert await listed(cluster, "n2", "archived=0", "ana") == []
    changed = {key: (before[key], response) for key, response in (await responses()).items() if response != before[key]}
    assert not changed, str(changed)
    assert (await call(cluster, "n2", "GET", "nodes/n1/history"))["never_placed"] == 4
    assert (await call(cluster, "n2", "GET", "cluster?copies=1"))["archive_copies"] == 2
    everything = [plain, retried, array, cancelled, *others]
    assert await paged(cluster, "n2", "oldest") == everything
    assert await paged(cluster, "n2", "newest") == everything[::-1]
    assert await exported(cluster, "n2", "n1") == tasks + [(job, 0) for job in others]


@simulated
async def test_dependencies_reruns_and_keys_use_archived_jobs(cluster):
    await cluster.start([HOST] * 2)
    good = (await call(cluster, "n1", "POST", "jobs?key=once", QUICK))["id"]
    bad = await submit(cluster, "n1", "exit 1")
    await submit(cluster, "n1", "exit 0", queueing=after(bad, unmet="cancel"))
    steps = {"a": {"job": QUICK}, "b": {"job": {**QUICK, "argv": ["exit", "1"]}, "needs": ["a"]}}
    workflow = (await call(cluster, "n1", "POST", "workflows", {"jobs": steps}))["jobs"]
    await run_jobs(cluster, "n1")
    cluster.hosts["n1"].power_cut()
    cluster.hosts["n1"].start()
    await trio.sleep(15)
    assert await listed(cluster, "n2", "archived=0", "ana") == []

    assert (await call(cluster, "n1", "POST", "jobs?key=once", QUICK))["id"] == good
    conflict = await cluster.request("n1", "POST", "/v1/jobs?key=once", user="ana", json={**QUICK, "name": "other"})
    assert conflict.status_code == 409
    foreign = await cluster.request("n1", "POST", "/v1/jobs", user="eve", json={**QUICK, "queueing": after(good)})
    assert foreign.status_code == 400
    dependents = [
        await submit(cluster, "n2", "exit 0", queueing=after(bad, "afternotok")),
        await submit(cluster, "n1", "exit 0", queueing=after(workflow["a"])),
        await submit(cluster, "n2", "exit 0", queueing=after(workflow["b"], unmet="cancel")),
    ]
    await trio.sleep(3)
    assert await states(cluster, *dependents) == ["succeeded", "succeeded", "cancelled"]
    assert len((await call(cluster, "n2", "POST", f"jobs/{bad}/rerun", {"failed": True}))["dependents"]) == 1
    assert list((await call(cluster, "n2", "POST", f"jobs/{workflow['a']}/rerun", {"failed": True}))["jobs"]) == ["b"]


@simulated
async def test_sacct_has_the_exit_code_of_a_retried_attempt_but_not_of_a_stopped_one(cluster):
    await cluster.start([HOST])
    await submit(cluster, "n1", "exit 3", retries=2)
    requeued = await submit(cluster, "n1", "sleep 10")
    await trio.sleep(5)
    await call(cluster, "n1", "POST", f"jobs/{requeued}/requeue")
    await trio.sleep(30)
    jobs = await call(cluster, "n1", "GET", "jobs?tasks=all")
    rows = [f"{record.line.state} {record.line.exit_code}" for record in records(jobs, None, duplicates=True)]
    assert rows == ["REQUEUED 3:0", "REQUEUED 3:0", "FAILED 3:0", "REQUEUED 0:0", "COMPLETED 0:0"]


@simulated
async def test_secrets_are_not_archived(cluster):
    await cluster.start([HOST])
    secret = {"name": "password", "content": base64.b64encode(b"hunter2").decode()}
    jobs = (await call(cluster, "n1", "POST", "jobs", [{**QUICK, "files": {"secrets": [secret]}}] * 12))["ids"]
    await trio.sleep(12)
    with closing(sqlite3.Connection(segment_files(cluster, "n1")[0])) as database:
        stored = b"".join(zlib.decompress(data) for (data,) in database.execute("SELECT data FROM blocks"))
    assert b"password" in stored
    assert b"sealed" not in stored
    archived = min(set(jobs) - set(await listed(cluster, "n1", "archived=0")))
    refusal = await cluster.request("n1", "POST", f"/v1/jobs/{archived}/rerun", json={})
    assert "does not store its secrets" in refusal.text


@pytest.mark.parametrize("is_listed", [False, True], ids=["before the catalogue", "after the catalogue"])
@simulated
async def test_power_cut_during_a_move_loses_and_repeats_nothing(cluster, monkeypatch, is_listed):
    await cluster.start([HOST])
    add = Catalogue.add

    async def add_and_hang(*arguments):
        monkeypatch.setattr(Catalogue, "add", add)
        if is_listed:
            await add(*arguments)
        await trio.sleep_forever()

    monkeypatch.setattr(Catalogue, "add", add_and_hang)
    monkeypatch.setattr("node.driver.archiver.UNLISTED_S", 10)
    jobs = await run_jobs(cluster, "n1")
    assert await listed(cluster, "n1") == jobs
    cluster.hosts["n1"].power_cut()
    cluster.hosts["n1"].start()
    await trio.sleep(50)
    assert len(segment_files(cluster, "n1")) == 2
    assert await paged(cluster, "n1", "oldest") == jobs
    assert await exported(cluster, "n1", "n1") == [(job, 0) for job in jobs]
    assert [row["attempts"] for row in await call(cluster, "n1", "GET", "usage?by=job", user=None)] == [1] * len(jobs)


@simulated
async def test_jobs_stay_in_etcd_until_a_second_host_has_them(cluster):
    await cluster.start([HOST] * 3, ha=True)
    blockers = [cluster.hosts[name].data_dir / "history" for name in ("n2", "n3")]
    for blocker in blockers:
        blocker.touch()
    jobs = await run_jobs(cluster, "n1")
    assert await listed(cluster, "n1", "archived=0") == jobs
    blockers[0].unlink()
    await trio.sleep(20)
    assert len(await listed(cluster, "n1", "archived=0")) == 5


@simulated
async def test_history_survives_the_replacement_of_every_host(cluster, monkeypatch):
    monkeypatch.setattr("cluster.history.MERGED_SEGMENTS", 2)
    await cluster.start([HOST] * 3, ha=True)
    jobs = []
    for name in ("n1", "n2", "n3"):
        jobs += await run_jobs(cluster, name) + await run_jobs(cluster, name)
        during_failover = [{**QUICK, "argv": ["sleep", "5"], "constraints": [f"node!={name}"]}] * 8
        new = cluster.add_host(HOST)
        await new.wait_ready()
        jobs += (await call(cluster, name, "POST", "jobs", during_failover, user="bob"))["ids"]
        cluster.hosts[name].destroy()
        await trio.sleep(50)
        assert await listed(cluster, new.name) == jobs
        await call(cluster, new.name, "DELETE", f"nodes/{name}", user=None, headers=ACCEPT_ALL)
        await trio.sleep(40)
    assert await listed(cluster, "n4", "archived=0") == []
    assert await paged(cluster, "n4", "oldest") == jobs
    assert (await call(cluster, "n4", "GET", "nodes/n4/history"))["removed_hosts"] == ["n1", "n2", "n3"]
    assert [job for home in ("n1", "n2", "n3") for job, _ in await exported(cluster, "n5", home)] == jobs
    by_job, by_day = [await call(cluster, "n6", "GET", f"usage?by={by}", user=None) for by in ("job", "day")]
    assert sum(row["core_ms"] for row in by_job) == sum(row["core_ms"] for row in by_day) > 0
    dependent = await call(cluster, "n5", "POST", "jobs", {**QUICK, "queueing": after(jobs[0])}, user="bob")
    await trio.sleep(10)
    for job in (jobs[0], jobs[-1], dependent["id"]):
        assert (await call(cluster, "n6", "GET", f"jobs/{job}", user="bob"))["state"] == "succeeded"


@simulated
async def test_damaged_copy_is_replaced_and_a_lost_segment_is_reported(cluster):
    await cluster.start([HOST] * 2)
    jobs = await run_jobs(cluster, "n1")
    (path,) = segment_files(cluster, "n1")
    path.write_bytes(path.read_bytes().replace(b"bob", b"eve"))
    assert await listed(cluster, "n1", user="bob") == jobs
    await trio.sleep(20)
    assert digest_of(path.read_bytes()) == path.name
    for copy in (path, *segment_files(cluster, "n2")):
        copy.unlink()
    response = await cluster.request("n2", "GET", "/v1/jobs")
    assert "no reachable host has a copy" in response.headers["x-fofoca-history"]
    lost = min(set(jobs) - {job["id"] for job in response.json()})
    assert (await cluster.request("n2", "GET", f"/v1/jobs/{lost}")).status_code == 503
    cluster.hosts["n1"].destroy()
    await trio.sleep(20)
    assert "abandoned-history" in (await cluster.request("n2", "DELETE", "/v1/nodes/n1")).json()["warning_codes"]
    await call(cluster, "n2", "DELETE", "nodes/n1", user=None, headers=ACCEPT_ALL)


@simulated
async def test_lost_segment_that_an_operator_puts_back_is_used(cluster):
    await cluster.start([HOST])
    jobs = await run_jobs(cluster, "n1")
    (path,) = segment_files(cluster, "n1")
    content = path.read_bytes()
    path.unlink()
    assert "x-fofoca-history" in (await cluster.request("n1", "GET", "/v1/jobs")).headers
    path.write_bytes(content)
    await trio.sleep(20)
    assert await listed(cluster, "n1", user="bob") == jobs


@simulated
async def test_expired_jobs_are_reported_and_their_files_deleted(cluster, monkeypatch):
    monkeypatch.setattr("node.driver.archiver.UNLISTED_S", 10)
    await cluster.start([HostSpec()])
    jobs = await run_jobs(cluster, "n1", 3)
    cluster.jump_wall_clock(730 * DAY_S)
    recent = await run_jobs(cluster, "n1", 1)
    await trio.sleep(20)
    assert await listed(cluster, "n1", "archived=0") == recent
    assert await listed(cluster, "n1") == jobs + recent
    cluster.jump_wall_clock(2 * DAY_S)
    await trio.sleep(50)
    assert await listed(cluster, "n1") == recent
    assert not segment_files(cluster, "n1")
    refusal = await cluster.request("n1", "GET", f"/v1/jobs/{jobs[0]}")
    assert "has expired: the job history no longer has the jobs of home node n1 " in refusal.text
    for path in ("jobs", f"jobs?ids={jobs[0]}", "nodes/n1/history", "usage?by=job", "usage?first=2001-01-01"):
        assert "expired" in (await cluster.request("n1", "GET", f"/v1/{path}")).headers["x-fofoca-history"], path
    assert "x-fofoca-history" not in (await cluster.request("n1", "GET", "/v1/jobs?active_since=now")).headers


@simulated
async def test_backup_has_the_archive(cluster):
    await cluster.start([HOST])
    first = await submit(cluster, "n1", "exit 0")
    await run_jobs(cluster, "n1")
    recipient = archive.new_recipient("correct horse")
    body = {"public_key": recipient.public_key.hex(), "salt": recipient.salt.hex()}
    content = (await cluster.request("n1", "POST", "/v1/cluster/backup", json=body)).content
    backup = archive.decrypt(io.BytesIO(content), "correct horse")
    assert backup.archived_jobs + len(backup.ledgers["n1"]["jobs"]) == 13
    assert timeline_of(stored_timelines(merge(list(backup.ledgers.values()), 1, 0, "new")), first) == "new"
    file = cluster.hosts["n1"].data_dir / "backup"
    file.write_bytes(content)
    assert list(archive.read_segments(file, "correct horse")) == [segment_files(cluster, "n1")[0].read_bytes()]
    without_last_message = content[:-20]
    with pytest.raises(archive.BackupError, match="incomplete"):
        archive.decrypt(io.BytesIO(without_last_message), "correct horse")


@simulated
async def test_archived_job_is_accepted_as_an_input(cluster):
    await cluster.start([HOST] * 2)
    producer = await submit(cluster, "n1", "exit 0")
    await run_jobs(cluster, "n1")
    consumer = await submit(cluster, "n2", "exit 0", files={"inputs": [{"job": producer}]})
    await trio.sleep(10)
    assert await states(cluster, consumer) == ["succeeded"]


@simulated
async def test_large_array_is_read_and_copied_in_pieces(cluster, monkeypatch):
    for module in ("segment_file", "segments"):
        monkeypatch.setattr(f"node.history.{module}.PIECE_BYTES", 1024)
    monkeypatch.setattr("scheduler.home.job_records.PACKED_TASKS_MIN", 10)
    monkeypatch.setattr("scheduler.home.retention.ENDED_TASKS_MAX", 100)
    monkeypatch.setattr("node.history.archive.CACHED_TASKS_MIN", 10)
    await cluster.start([HOST] * 2)
    array = await submit(cluster, "n1", "sleep 0.01", array="0-119")
    await trio.sleep(30)
    cluster.hosts["n1"].power_cut()
    await trio.sleep(20)
    job = await call(cluster, "n2", "GET", f"jobs/{array}")
    assert [task["state"] for task in job["tasks"]] == ["succeeded"] * 120
    page = await call(cluster, "n2", "GET", f"nodes/n1/history?after={array}.99")
    assert [task["index"] for task in page["tasks"]] == list(range(100, 120))
