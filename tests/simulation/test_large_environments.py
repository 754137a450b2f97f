"""Large environments reach their tasks, are stored once for each owner, and are deleted with their last job."""

import io
import random

import msgspec
import trio

from node.features.backup import archive
from node.features.backup.merge import merge
from node.ledger.row_check import find_bad_rows
from scheduler.core.records import ENVIRONMENTS, JOBS, read_jobs
from tests.simulation.cluster import HostSpec, simulated
from tests.simulation.support.archives import HOST, QUICK, run_jobs, segment_files
from tests.simulation.support.batch_jobs import call, submit

HELD = {"hold": True}


def variables(count, size_bytes):
    """Return an environment that does not compress well."""
    return {f"V{number}": random.Random(number).randbytes(size_bytes // 2).hex() for number in range(count)}


async def backed_up_ledger(cluster):
    recipient = archive.new_recipient("correct horse")
    body = {"public_key": recipient.public_key.hex(), "salt": recipient.salt.hex()}
    content = (await cluster.request("n1", "POST", "/v1/cluster/backup", json=body)).content
    return merge(list(archive.decrypt(io.BytesIO(content), "correct horse").ledgers.values()), 1, 0, "new")


def running_environments(cluster):
    running = [run for run in cluster.runs() if run.ended_unix_s is None]
    return [dict(cluster.hosts[run.host].containers[run.name].spec.env) for run in running]


@simulated
async def test_largest_environment_survives_a_failover(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    env = variables(16, 130_000)
    jobs = [await submit(cluster, "n1", "serve", env={**env, "X": value}, queueing=HELD) for value in "12"]
    cluster.hosts["n1"].destroy()
    await trio.sleep(90)
    for job in jobs:
        await call(cluster, "n2", "POST", f"jobs/{job}/release")
    await trio.sleep(10)
    received = running_environments(cluster)
    assert sorted(task["X"] for task in received) == ["1", "2"]
    assert all(env.items() <= task.items() for task in received)


@simulated
async def test_similar_environments_are_stored_once_until_their_last_job_is_archived(cluster):
    await cluster.start([HOST])
    env = variables(100, 1000)
    bodies = [{**QUICK, "env": {**env, "PWD": f"/{number}"}, "queueing": HELD} for number in range(20)]
    ids = (await call(cluster, "n1", "POST", "jobs", bodies))["ids"]
    await call(cluster, "n1", "POST", "jobs", bodies[0], user="eve")
    rows = await backed_up_ledger(cluster)
    assert len(rows[ENVIRONMENTS]) == 2, "one for each owner"
    assert len(msgspec.msgpack.encode(rows[JOBS])) < 20_000
    stored = {record.id: dict(record.spec.env) for record in read_jobs(rows)}
    assert [stored[job] for job in ids] == [body["env"] for body in bodies]
    assert {row.key for row in find_bad_rows({**rows, ENVIRONMENTS: {}})} == rows[JOBS].keys()

    for job in ids:
        await call(cluster, "n1", "DELETE", f"jobs/{job}")
    await run_jobs(cluster, "n1")
    assert len((await backed_up_ledger(cluster))[ENVIRONMENTS]) == 1
    assert sum(path.stat().st_size for path in segment_files(cluster, "n1")) < 300_000
    await call(cluster, "n1", "POST", f"jobs/{ids[7]}/rerun", {})
    await trio.sleep(0.8)
    (task,) = running_environments(cluster)
    assert bodies[7]["env"].items() <= task.items()


@simulated
async def test_largest_service_and_schedule_fit_into_etcd(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    for version in "1234":
        service = {**QUICK, "argv": ["serve"], "env": {**variables(2, 114_000), "X": version}}
        await call(cluster, "n1", "PUT", "services/web", service)
        await trio.sleep(20)
    assert [task["X"] for task in running_environments(cluster)] == ["4"]
    scheduled = {**QUICK, "argv": ["serve"], "env": variables(6, 114_000)}
    await call(cluster, "n1", "PUT", "schedules/report", {"every": "1m", **scheduled})
    await trio.sleep(70)
    assert any(scheduled["env"].items() <= task.items() for task in running_environments(cluster))
    refusal = await cluster.request("n1", "PUT", "/v1/services/web", json=scheduled, user="ana")
    assert "the largest part, the environment" in refusal.text
