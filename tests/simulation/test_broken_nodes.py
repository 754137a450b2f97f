"""Whole agents keep jobs away from a node on which their tasks cannot start or always fail."""

from dataclasses import replace

import pytest
import trio

from fofoca_cli.slurm.job_listing import lines
from node.containers.runtime.errors import StartError
from node.host.accounts import AccountMismatch
from tests.node.containers.runtime.fake_runtime import FakeRuntime
from tests.simulation.cluster import IMAGE, HostSpec, simulate
from tests.simulation.edges.runtime import SimulatedRuntime

SLOTS = 4
ON_N2 = "node=n2"


async def run_job(cluster, *argv, user="ana", within_s=300, **options):
    body = {"argv": argv, "image": IMAGE, "cpu_milli": 1000, **options}
    submitted = await cluster.request("n1", "POST", "/v1/jobs", user=user, json=body)
    assert submitted.is_success, submitted.text
    with trio.fail_after(within_s):
        while True:
            await trio.sleep(2)
            job = (await cluster.request("n1", "GET", f"/v1/jobs/{submitted.json()['id']}")).json()
            if job["state"] not in ("pending", "running"):
                return job


async def start(cluster, nodes):
    await cluster.start([HostSpec(cpus=SLOTS)] * nodes)
    await trio.sleep(5)


async def suspects(cluster):
    await trio.sleep(3)
    nodes = (await cluster.request("n1", "GET", "/v1/nodes")).json()
    return [node["name"] for node in nodes if node["suspect"]]


@pytest.fixture
def sleep_fails_on_n2(monkeypatch):
    run = FakeRuntime._run

    def run_or_fail(runtime, container, now_s):
        if runtime.host.machine.name == "n2" and container.spec.argv[0] == "sleep":
            container.spec = replace(container.spec, argv=("exit", "127"))
        run(runtime, container, now_s)

    monkeypatch.setattr(FakeRuntime, "_run", run_or_fail)


SIZES = [(3, 80), pytest.param(10, 1000, marks=pytest.mark.long)]


@pytest.mark.parametrize(("nodes", "elements"), SIZES)
def test_no_element_is_lost_to_a_failed_start(nodes, elements):
    async def scenario(cluster):
        await start(cluster, nodes)
        cluster.hosts["n2"].start_error = "mount failed"
        job = await run_job(cluster, "sleep", "1", array=f"1-{elements}", on_lost="fail")
        assert job["state"] == "succeeded"
        assert len(cluster.runs()) == elements
        assert await suspects(cluster) == ["n2"]

    simulate(1, scenario)


@pytest.mark.usefixtures("sleep_fails_on_n2")
@pytest.mark.parametrize("seconds", ["0.1", "1"])
@pytest.mark.parametrize(("nodes", "elements"), SIZES)
def test_array_avoids_node_where_its_command_fails_but_other_users_do_not(nodes, elements, seconds):
    async def scenario(cluster):
        await start(cluster, nodes)
        await run_job(cluster, "sleep", seconds, array=f"1-{elements}")
        lost = sum(run.host == "n2" for run in cluster.runs())
        print(f"{lost} of {elements} elements failed")
        assert 0 < lost <= 2 * SLOTS
        assert await suspects(cluster) == ["n2"]
        other = await run_job(cluster, "exit", "0", user="bob", constraints=[ON_N2], within_s=5)
        assert other["state"] == "succeeded"

    simulate(1, scenario)


def test_jobs_that_fail_everywhere_end_quickly_and_blame_no_node():
    async def scenario(cluster):
        await start(cluster, 3)
        await run_job(cluster, "exit", "1", retries=2)
        assert sorted(run.host for run in cluster.runs()) == ["n1", "n2", "n3"]
        await run_job(cluster, "exit", "1", array="1-100", within_s=15)
        for host in cluster.hosts.values():
            host.start_error = "mount failed"
        for options in ({}, {"array": "1-30"}, {"gang": {"nodes": 2}}):
            job = await run_job(cluster, "exit", "0", within_s=15, **options)
            assert job["state"] == "failed"
            assert "mount failed" in job["tasks"][0]["reason"]
        assert await suspects(cluster) == []

    simulate(1, scenario)


def test_gang_starts_no_member_until_all_nodes_are_ready(monkeypatch):
    prepare = SimulatedRuntime.prepare
    refused = []

    async def fail_slowly_on_n2(runtime, spec):
        if runtime.host.machine.name == "n2":
            await trio.sleep(2)
            refused.append(spec.name)
            raise StartError(spec.name, "no such account")
        await prepare(runtime, spec)

    async def scenario(cluster):
        await cluster.start([HostSpec(cpus=4), HostSpec(cpus=2), HostSpec(cpus=4)])  # Best fit prefers n2.
        await trio.sleep(5)
        job = await run_job(cluster, "sleep", "1", gang={"nodes": 2}, on_lost="fail")
        assert refused
        assert job["state"] == "succeeded"
        assert sorted(run.host for run in cluster.runs()) == ["n1", "n3"]

    monkeypatch.setattr(SimulatedRuntime, "prepare", fail_slowly_on_n2)
    simulate(1, scenario)


@pytest.fixture
def without_account(monkeypatch):
    prepare = SimulatedRuntime.prepare
    nodes = {"n2"}

    async def check_account(runtime, spec):
        if runtime.host.machine.name in nodes:
            await trio.sleep(1)
            raise AccountMismatch("no account")
        await prepare(runtime, spec)

    monkeypatch.setattr(SimulatedRuntime, "prepare", check_account)
    return nodes


@pytest.mark.usefixtures("without_account")
def test_job_that_cannot_start_on_healthy_nodes_does_not_wait_for_a_faulty_one():
    async def scenario(cluster):
        await start(cluster, 3)
        for host in cluster.hosts.values():
            host.start_error = "mount failed"
        for options in ({}, {"array": "0-3"}, {"array": "1-30"}, {"gang": {"nodes": 2}}):
            job = await run_job(cluster, "exit", "0", within_s=120, **options)
            assert job["state"] == "failed"
            assert any("mount failed" in task["reason"] for task in job["tasks"])

    simulate(1, scenario)


def test_job_that_needs_a_faulty_node_shows_the_cause_until_it_is_repaired(without_account):
    async def scenario(cluster):
        await start(cluster, 3)
        for options in ({"constraints": [ON_N2]}, {"gang": {"nodes": 3}}):
            body = {"argv": ["exit", "0"], "image": IMAGE, **options}
            await cluster.request("n1", "POST", "/v1/jobs", user="ana", json=body)
        await trio.sleep(3)
        for _ in range(20):
            await trio.sleep(0.5)
            jobs = (await cluster.request("n1", "GET", "/v1/jobs?tasks=live")).json()
            assert [row.reason for job in jobs for row in lines(job)] == ["launch failed on n2: no account"] * 2
        without_account.clear()
        await trio.sleep(30)
        assert {job["state"] for job in (await cluster.request("n1", "GET", "/v1/jobs")).json()} == {"succeeded"}

    simulate(1, scenario)


@pytest.mark.parametrize(("nodes", "state"), [(3, "failed"), (4, "succeeded")])
def test_job_waits_for_busy_nodes_unless_it_cannot_start_on_most_nodes(nodes, state):
    async def scenario(cluster):
        await start(cluster, nodes)
        for name, host in cluster.hosts.items():
            if name in ("n1", "n2"):
                host.start_error = "mount failed"
                continue
            body = {"argv": ["sleep", "120"], "image": IMAGE, "cpu_milli": 3500, "constraints": [f"node={name}"]}
            await cluster.request("n1", "POST", "/v1/jobs", user="ben", json=body)
        await trio.sleep(3)
        assert (await run_job(cluster, "exit", "0"))["state"] == state

    simulate(1, scenario)


async def submit_separately(cluster, count, *argv, pause_s=0.1):
    for _ in range(count):
        body = {"argv": argv, "image": IMAGE, "cpu_milli": 1000}
        response = await cluster.request("n1", "POST", "/v1/jobs", user="ana", json=body)
        assert response.is_success, response.text
        await trio.sleep(pause_s)


@pytest.mark.usefixtures("sleep_fails_on_n2")
@pytest.mark.parametrize(("run_s", "pause_s"), [("10", 0.1), ("1", 2)], ids=["backlog", "one at a time"])
def test_separate_jobs_avoid_node_where_they_fail_unless_they_need_it(run_s, pause_s):
    async def scenario(cluster):
        await cluster.start([HostSpec(cpus=6), HostSpec(cpus=SLOTS), HostSpec(cpus=8)], ha=True)
        await trio.sleep(5)
        await submit_separately(cluster, 40, "sleep", run_s, pause_s=pause_s)
        await trio.sleep(40)
        assert len(cluster.runs()) == 40
        assert 0 < sum(run.host == "n2" for run in cluster.runs()) <= SLOTS + 1
        other = await run_job(cluster, "exit", "0", user="bob", within_s=5)
        assert other["tasks"][0]["node"] == "n2"
        pinned = await run_job(cluster, "exit", "0", constraints=[ON_N2], within_s=5)
        assert pinned["state"] == "succeeded"
        assert not cluster.errors()

    simulate(1, scenario)


def test_waiting_jobs_return_to_a_repaired_node(monkeypatch, sleep_fails_on_n2):
    async def scenario(cluster):
        await start(cluster, 2)
        await submit_separately(cluster, 20, "sleep", "3000")
        monkeypatch.undo()
        await trio.sleep(10)
        assert not [run for run in cluster.runs() if run.host == "n2" and run.exit is None]
        await run_job(cluster, "exit", "0", constraints=[ON_N2], within_s=5)
        await trio.sleep(10)
        assert len([run for run in cluster.runs() if run.host == "n2" and run.exit is None]) >= SLOTS - 1

    simulate(1, scenario)


def test_separate_jobs_that_fail_everywhere_are_not_delayed():
    async def scenario(cluster):
        await start(cluster, 3)
        await submit_separately(cluster, 5, "sleep", "2")
        await submit_separately(cluster, 40, "exit", "1")
        await trio.sleep(3)
        assert len(cluster.runs()) == 45
        assert await suspects(cluster) == []

    simulate(1, scenario)
