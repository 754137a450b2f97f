"""Batch jobs survive short outages and protected partitions, and continue after a rerun of their dependencies."""

from urllib.parse import quote

import pytest
import trio

from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.output.node_outages import outages
from scheduler.model.reasons import SET_DOWN
from tests.simulation.cluster import HostSpec, simulate, simulated
from tests.simulation.support.batch_jobs import after, call, states, submit


async def configure(cluster, name, **fields):
    await call(cluster, "n1", "PUT", f"settings/{name}", fields, user=None)


@pytest.mark.parametrize("homes", [["n1"], ["n1", "n3"]], ids=["compute node", "home node that is taken over"])
def test_batch_tasks_wait_for_an_unreachable_host(homes):
    async def scenario(cluster):
        await cluster.start([HostSpec()] * 3, ha=True)
        await configure(cluster, "policy/default", batch_lost_grace_s=120)
        options = {"constraints": ["node=n3"], "on_lost": "fail"}
        jobs = [await submit(cluster, home, "sleep 900", **options) for home in homes]
        await trio.sleep(5)
        cluster.network.partition(["n1", "n2"], ["n3"])
        await trio.sleep(70)
        assert set(await states(cluster, *jobs)) == {"running"}
        listed = await call(cluster, "n1", "GET", "jobs?tasks=live")
        assert {(row.state, row.node_list) for job in listed for row in lines(job)} == {("RUNNING", "n3")}
        starts_unix_s = [task.get("started_unix_s") for job in listed for task in job["listed"]]
        assert starts_unix_s == pytest.approx([run.started_unix_s for run in cluster.runs()], abs=2)
        cluster.network.heal()
        await trio.sleep(90)
        assert set(await states(cluster, *jobs)) == {"running"}
        assert [run.ended_unix_s for run in cluster.runs()] == [None] * len(jobs)

        events = await call(cluster, "n1", "GET", "events?kind=node", user=None)
        assert {(outage.node, outage.end_unix_s > 0) for outage in outages(events)} == {("n3", True)}, events

        cluster.hosts["n3"].power_cut()
        await trio.sleep(170)
        assert set(await states(cluster, *jobs)) == {"lost"}

    simulate(1, scenario)


@simulated
async def test_protected_partition_is_not_preempted(cluster):
    await cluster.start([HostSpec(cpus=4)])
    await configure(cluster, "preemption/default", mode="requeue", run_min_s=0)
    await configure(cluster, "partition/main", preemptible=False)
    await configure(cluster, "partition/quick", tier=1)
    low = await submit(cluster, "n1", "sleep 900", cpu_milli=3000, queueing={"partition": "main"})
    high = await submit(cluster, "n1", "sleep 900", cpu_milli=3000, queueing={"partition": "quick"})
    await trio.sleep(20)
    assert await states(cluster, low, high) == ["running", "pending"]
    await configure(cluster, "partition/main")
    await trio.sleep(20)
    assert await states(cluster, low, high) == ["pending", "running"]


@simulated
async def test_rerun_of_failed_elements_lets_dependent_jobs_continue(cluster):
    await cluster.start([HostSpec()] * 2)
    array = await submit(cluster, "n1", "sleep 10", array="0-2")
    waiting = await submit(cluster, "n2", "exit 0", queueing=after(array))
    paired = await submit(cluster, "n2", "exit 0", array="0-2", queueing=after(array, "aftercorr"))
    second = await submit(cluster, "n1", "exit 0", queueing=after(array, unmet="cancel"))
    third = await submit(cluster, "n1", "exit 0", queueing=after(second, unmet="cancel"))
    unwanted = await submit(cluster, "n1", "exit 0", queueing=after(array, unmet="cancel"))
    await call(cluster, "n1", "DELETE", f"jobs/{unwanted}")
    await call(cluster, "n1", "DELETE", f"jobs/{array}.1-2")
    await trio.sleep(25)
    assert await states(cluster, waiting, second, third) == ["pending", "cancelled", "cancelled"]
    for job in (waiting, paired):
        assert f"rerun {array} --failed" in (await call(cluster, "n1", "GET", f"jobs/{job}/explain"))["summary"]

    await call(cluster, "n2", "POST", f"jobs/{array}/rerun", {"tasks": "1"})
    await trio.sleep(20)
    assert await states(cluster, waiting) == ["pending"]

    rerun = await call(cluster, "n2", "POST", f"jobs/{array}/rerun", {"failed": True})
    for host in cluster.hosts.values():
        host.crash()
    await trio.sleep(1)
    cluster.heal()
    await trio.sleep(40)
    assert await states(cluster, waiting, paired, *rerun["dependents"]) == ["succeeded"] * 4
    assert [run.index for run in cluster.runs() if run.job in rerun["jobs"].values()] == [2]
    again = await call(cluster, "n1", "POST", f"jobs/{second}/rerun", {"failed": True})
    assert list(again["jobs"].values()) == rerun["dependents"][:1]
    repaired = await call(cluster, "n1", "POST", f"jobs/{array}/rerun", {"failed": True})
    assert repaired["jobs"] == rerun["jobs"]
    assert "nothing was submitted" in repaired["warnings"][0]


@simulated
async def test_setting_a_failed_host_down_ends_the_grace_period(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    await configure(cluster, "policy/default", batch_lost_grace_s=300)
    jobs = [await submit(cluster, home, "sleep 900", constraints=["node=n3"]) for home in ("n1", "n2", "n3")]
    await trio.sleep(5)
    cluster.hosts["n3"].power_cut()
    await trio.sleep(60)
    for reason, state in (("repair", "running"), (f"{SET_DOWN}dead", "pending")):
        await call(cluster, "n1", "POST", f"nodes/n3/drain?reason={quote(reason)}", {}, user=None)
        await trio.sleep(5)
        assert await states(cluster, *jobs) == [state] * 3


@simulated
async def test_explanation_names_the_reservation_of_free_capacity(cluster):
    await cluster.start([HostSpec(cpus=4)])
    for cpu_milli in (1000, 4000, 1000):
        job = await submit(cluster, "n1", "sleep 900", cpu_milli=cpu_milli)
        await trio.sleep(5)
    assert "reserved for jobs ahead" in (await call(cluster, "n1", "GET", f"jobs/{job}/explain"))["summary"]


@simulated
async def test_repeated_rerun_returns_the_unfinished_one(cluster):
    await cluster.start([HostSpec()])
    job = await submit(cluster, "n1", "sleep 5 1", array="0-1")
    reruns = []
    for pause_s in (20, 1, 20):
        await trio.sleep(pause_s)
        reruns.append((await call(cluster, "n1", "POST", f"jobs/{job}/rerun", {"failed": True}))["jobs"])
    assert reruns[0] == reruns[1] != reruns[2]


@pytest.mark.parametrize("ha", [False, True])
@pytest.mark.parametrize("order", ["cordon", "drain"])
def test_reinstalled_host_stays_cordoned(order, ha):
    async def scenario(cluster):
        await cluster.start([HostSpec()] * 3, ha=ha)
        await trio.sleep(30)
        await call(cluster, "n1", "POST", f"nodes/n2/{order}?reason=new-disk", user=None)
        job = await submit(cluster, "n1", "sleep 1", constraints=["node=n2"])
        await trio.sleep(1)
        host = cluster.hosts["n2"]
        host.destroy()
        await trio.sleep(60)
        cluster.add_host(host.spec, host.name)
        await trio.sleep(60)
        assert await states(cluster, job) == ["pending"]
        assert "new-disk" in str(await call(cluster, "n1", "GET", "nodes/n2", user=None))
        await call(cluster, "n1", "POST", "nodes/n2/uncordon", user=None)
        await trio.sleep(10)
        assert await states(cluster, job) == ["succeeded"]

    simulate(1, scenario)
