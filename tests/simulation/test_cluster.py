"""The simulated cluster is repeatable, and each of its faults has the effect that it claims."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from node.host.durable_file import write_durably
from node.ledger.sqlite.ledger import SqliteLedger
from scheduler.model.actions import Put
from tests.simulation.cluster import IMAGE, HostSpec, Unreachable, simulated
from tests.simulation.edges.guard import MissingSubstitute
from tests.simulation.support.persistent_data import ACCEPT_ALL


async def submit(cluster, node, *argv, **options):
    return await cluster.request(node, "POST", "/v1/jobs", user="ana", json={"argv": argv, "image": IMAGE, **options})


async def state_of(cluster, node, submitted):
    return (await cluster.request(node, "GET", f"/v1/jobs/{submitted.json()['id']}")).json()["state"]


async def lone_host(cluster):
    await cluster.start([HostSpec()])
    return cluster.hosts["n1"]


def test_seed_gives_the_same_trace_in_every_process():
    def digests(*seeds):
        program = f"from tests.simulation.support.repeatability import digest_of; print(*map(digest_of, {seeds}))"
        environment = {**os.environ, "PYTHONHASHSEED": "0"}
        output = subprocess.check_output(
            [sys.executable, "-c", program], cwd=Path(__file__).parents[2], env=environment
        )
        return output.splitlines()[-1].split()

    other, after_other = digests(2, 1)
    assert digests(1) == [after_other]
    assert other != after_other


@simulated
async def test_container_outlives_a_crashed_agent(cluster):
    host = await lone_host(cluster)
    job = await submit(cluster, "n1", "sleep", "10")
    await trio.sleep(1)
    host.crash()
    with pytest.raises(Unreachable):
        await state_of(cluster, "n1", job)
    await trio.sleep(15)
    host.start()
    await trio.sleep(5)
    (run,) = cluster.runs()
    assert run.ended_unix_s - run.started_unix_s == pytest.approx(10)
    assert await state_of(cluster, "n1", job) == "succeeded"


@simulated
async def test_killed_process_does_not_clean_up(cluster):
    host = await lone_host(cluster)
    host.crash()
    await trio.sleep(10)
    assert (host.data_dir / "ledger.db-wal").exists()
    assert host.config.socket_path.exists()
    host.start()
    await host.wait_ready()
    host.stop()
    await trio.sleep(10)
    assert not (host.data_dir / "ledger.db-wal").exists()
    assert not host.config.socket_path.exists()


@pytest.mark.parametrize(("fault", "loses_writes"), [("crash", False), ("power_cut", True)])
@simulated
async def test_only_a_power_cut_loses_unsynced_writes(cluster, fault, loses_writes):
    host = await lone_host(cluster)
    root = host.disk.root
    unsynced = [root / f"unsynced{number}" for number in range(10)]

    async def write():
        write_durably(root / "synced", b"data")
        ledger = await SqliteLedger.open(root / "test.db", frozenset({"unsynced"}))
        for table in ("synced", "unsynced"):
            await ledger.commit([Put(table, "key", b"data")])
        for path in unsynced:
            path.write_bytes(b"data")
        (root / "synced").rename(root / "renamed")

    async def read_tables():
        return set(await (await SqliteLedger.open(root / "test.db")).load())

    await host.call(write)
    getattr(host, fault)()
    host.start()
    assert (root / ("synced" if loses_writes else "renamed")).read_bytes() == b"data"
    assert any(path.read_bytes() == b"" for path in unsynced) == loses_writes
    assert await host.call(read_tables) == ({"synced"} if loses_writes else {"synced", "unsynced"})


@simulated
async def test_slow_disk_delays_jobs_and_full_disk_refuses_them(cluster):
    host = await lone_host(cluster)
    host.disk.delay_s = 3.0
    started_s = trio.current_time()
    assert (await submit(cluster, "n1", "exit", "0")).is_success
    assert trio.current_time() - started_s >= 3.0
    host.disk.is_full = True
    await trio.sleep(10)
    host.crash()
    host.start()
    await trio.sleep(10)
    assert not cluster.exits, cluster.exits[0].traceback
    assert "disk" in (await submit(cluster, "n1", "exit", "0")).text
    cluster.heal()
    await trio.sleep(10)
    assert (await submit(cluster, "n1", "exit", "0")).is_success


@simulated
async def test_broken_host_starts_no_container(cluster):
    host = await lone_host(cluster)
    host.start_error = "cannot mount the root file system"
    await submit(cluster, "n1", "exit", "0")
    await trio.sleep(5)
    assert cluster.runs() == []
    assert any(host.start_error in line.message for line in cluster.logs)


@simulated
async def test_workers_of_ranges_run_each_task_once(cluster):
    await lone_host(cluster)
    job = await submit(cluster, "n1", "exit", "0", array="1-100")
    await trio.sleep(20)
    assert await state_of(cluster, "n1", job) == "succeeded"
    assert sorted(run.index for run in cluster.runs()) == list(range(1, 101))
    assert cluster.hosts["n1"].workloads.range_workers


@simulated
async def test_only_the_majority_side_of_a_partition_commits(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    cluster.network.partition(["n1"], ["n2", "n3"])
    for node, may_commit in (("n1", False), ("n2", True)):
        response = await cluster.request(node, "PUT", "/v1/secrets/key", json={"content": "eA=="})
        assert response.is_success == may_commit, response.text


@simulated
async def test_job_and_redundancy_survive_the_replacement_of_a_host(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    job = await submit(cluster, "n2", "sleep", "10")
    await trio.sleep(1)
    cluster.hosts["n2"].destroy()
    await trio.sleep(45)
    assert (await cluster.request("n1", "DELETE", "/v1/nodes/n2", headers=ACCEPT_ALL)).is_success
    cluster.add_host(HostSpec())
    await trio.sleep(60)
    assert await state_of(cluster, "n4", job) == "succeeded"
    members = (await cluster.request("n4", "GET", "/v1/cluster")).json()["members"]
    assert [member["node"] for member in members if member["well"]] == ["n1", "n3", "n4"]


@simulated
async def test_agent_reaches_neither_real_programs_nor_real_files(cluster, tmp_path):
    host = await lone_host(cluster)
    with pytest.raises(MissingSubstitute):
        await host.call(trio.to_thread.run_sync, subprocess.run, ["true"])
    with pytest.raises(MissingSubstitute):
        await host.call(trio.Path(tmp_path / "file").write_text, "text")


@simulated
async def test_crashed_background_task_is_recorded_and_the_agent_restarts(cluster):
    async def fail():
        raise KeyError("bug")

    async def start_task():
        trio.lowlevel.spawn_system_task(fail)

    host = await lone_host(cluster)
    await host.call(start_task)
    await trio.sleep(10)
    assert "KeyError: 'bug'" in cluster.crashes.pop().traceback
    assert host.is_ready
