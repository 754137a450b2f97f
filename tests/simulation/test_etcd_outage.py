"""Nodes protect themselves and their services while etcd has no quorum and their writes are pending."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.simulation.cluster import IMAGE, HostSpec, simulated

GIB = 1 << 30


async def submit(cluster, node, command, **options):
    body = {"image": IMAGE, "argv": command.split(), "cpu_milli": 50, "constraints": [f"node={node}"], **options}
    response = await cluster.request(node, "POST", "/v1/jobs", user="ana", json=body)
    assert response.is_success, response.text
    await trio.sleep(1)
    return cluster.hosts[node].workloads.runs[-1]


@asynccontextmanager
async def outage(cluster):
    """Cut etcd's members off from each other. A job of each home then finishes, so that each has a pending write."""
    for node in cluster.hosts:
        await submit(cluster, node, "sleep 6", memory_bytes=16 << 20)
    cluster.network.blocks_etcd = True
    await trio.sleep(10)
    yield
    cluster.network.heal()
    await trio.sleep(40)


def record_backend_counts(cluster):
    """Return a dictionary that follows the number of instances to which each node routes the only service."""
    counts = {}
    for name, host in cluster.hosts.items():

        def update_services(routes, addresses, standby, name=name, update=host.base.network.update_services):
            counts[name] = sum(len(route.instances) for route in addresses.values())
            update(routes, addresses, standby)

        host.base.network.update_services = update_services
    return counts


@simulated
async def test_unhealthy_and_dead_instances_are_withdrawn(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    counts = record_backend_counts(cluster)
    body = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 50, "replicas": 3}
    body["life"] = {"health": {"command": ["exit", "0"], "interval_s": 1}}
    response = await cluster.request("n1", "PUT", "/v1/services/web", user="ana", json=body)
    assert response.is_success, response.text
    await trio.sleep(15)
    unhealthy, dead, survivor = cluster.runs()

    async with outage(cluster):
        assert counts == {"n1": 3, "n2": 3, "n3": 3}
        unhealthy.is_healthy = False
        await trio.sleep(6)
        assert counts == {"n1": 2, "n2": 2, "n3": 2}
        await trio.sleep(200)  # The waiting outcomes are merged meanwhile.
        host = cluster.hosts[dead.host]
        await host.call(host.base.runtime.stop, dead.name, 0.0)
        await trio.sleep(1)
        assert counts == {"n1": 1, "n2": 1, "n3": 1}

    assert counts == {"n1": 3, "n2": 3, "n3": 3}
    assert survivor.exit is None
    (event,) = (await cluster.request("n1", "GET", "/v1/events", params={"kind": "task.unhealthy"})).json()
    assert abs(event["unix_s"] - unhealthy.stopped_unix_s) < 1
    assert len([run for run in cluster.runs() if run.allocation.spec.service]) == 5


@pytest.mark.parametrize("crashes", [False, True])
@simulated
async def test_guard_raises_caps_and_evicts(cluster, crashes):
    await cluster.start([HostSpec()] * 3, ha=True)
    run = await submit(cluster, "n2", "idle", memory_bytes=GIB, limit={"memory_bytes": 8 * GIB})

    async with outage(cluster):
        first_cap_bytes = run.cap_bytes
        run.used_bytes = 4 * GIB
        await trio.sleep(0.5)
        assert run.cap_bytes > first_cap_bytes
        run.used_bytes = 8 * GIB - 1
        await trio.sleep(3)
        assert run.exit is not None
        if crashes:
            cluster.hosts["n2"].crash()
            await trio.sleep(1)
            cluster.hosts["n2"].start()

    job = await cluster.request("n1", "GET", f"/v1/jobs/{run.job}")
    assert "n2 ran out of memory" in job.text
    assert not (cluster.hosts["n2"].data_dir / "run" / "interventions").exists()


@simulated
async def test_events_carry_the_time_at_which_they_happened(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    async with outage(cluster):
        await trio.sleep(50)
        recovered_unix_s = cluster.clock.unix_s()

    events = (await cluster.request("n1", "GET", "/v1/events")).json()
    ended = {event["job"]: event["unix_s"] for event in events if event["kind"] == "task.ended"}
    assert ended == pytest.approx({run.job: run.ended_unix_s for run in cluster.runs()}, abs=1, rel=0)
    unfit = [event["unix_s"] for event in events if event["kind"] == "node.unfit"]
    assert max(unfit) < recovered_unix_s - 30


@pytest.mark.parametrize(("controller", "outage_s"), [("n1", 15), ("n1", 35), ("n3", 35)])
@simulated
async def test_instances_that_exited_are_spread_afterwards(cluster, controller, outage_s):
    await cluster.start([HostSpec()] * 3, ha=True)
    body = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 50, "replicas": 3}
    response = await cluster.request(controller, "PUT", "/v1/services/web", user="ana", json=body)
    assert response.is_success, response.text
    await trio.sleep(15)

    cluster.network.blocks_etcd = True
    for run in cluster.runs():
        if run.host != "n3":
            host = cluster.hosts[run.host]
            await host.call(host.base.runtime.stop, run.name, 0.0)
    await trio.sleep(outage_s)
    cluster.network.heal()
    await trio.sleep(10)

    assert sorted(run.host for run in cluster.runs() if run.exit is None) == ["n1", "n2", "n3"]
