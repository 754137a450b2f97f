"""Guarantee 14 for every kind of work, and in every state of the host that runs it."""

import pytest
import trio

from tests.simulation.cluster import IMAGE, Cluster, HostSpec, simulated
from tests.simulation.edges.power import CONFIG
from tests.simulation.support.objects import site_request
from tests.simulation.support.persistent_data import ACCEPT_ALL

pytestmark = pytest.mark.slow

HOST = "n4"
OTHERS = ("n1", "n2", "n3")
SETTING = {"enabled": True, "idle_s": 5, "stop_timeout_s": 8}
TASK = {"argv": ["serve"], "image": IMAGE, "cpu_milli": 10, "memory_bytes": 16 << 20}
ON_HOST = TASK | {"constraints": [f"node={HOST}"]}
WORK = {
    "task": ("POST", "jobs", TASK),
    "leased task": ("POST", "jobs", TASK | {"on_lost": "single"}),
    "frozen task": ("POST", "jobs", TASK),
    "array": ("POST", "jobs", TASK | {"array": "0-2"}),
    "gang": ("POST", "jobs", TASK | {"gang": {"nodes": 1}}),
    "service": ("PUT", "services/web", TASK),
    "global service": ("PUT", "services/web", TASK | {"deploy": {"is_global": True}}),
    "system container": ("PUT", "containers/box", TASK),
    "site": ("POST", "sites", site_request("ana")[2]["json"]),
}


async def send(cluster: Cluster, method: str, path: str, body: dict | None = None) -> dict:
    response = await cluster.request("n1", method, f"/v1/{path}", json=body, headers=ACCEPT_ALL)
    assert response.is_success, response.text
    return response.json()


async def start(cluster: Cluster) -> None:
    cluster.power.boot_s = 10
    await cluster.start([HostSpec(config=CONFIG | {"files": {"own_volumes_bytes": 1 << 40}})] * 4, ha=True)
    await send(cluster, "PUT", "settings/power/default", {"stop_timeout_s": 8})


async def request_power(cluster: Cluster, request: str) -> None:
    await send(cluster, "POST", f"power/{request}", {"nodes": [HOST]})


async def wait_for_off_program(cluster: Cluster) -> None:
    with trio.fail_after(120):
        while ("off", HOST) not in cluster.power.calls:
            await trio.sleep(0.1)
    await trio.sleep(1)


@pytest.mark.parametrize("kind", WORK)
@simulated
async def test_host_is_switched_off_only_after_its_work_has_exited(cluster: Cluster, kind: str) -> None:
    await start(cluster)
    host = cluster.hosts[HOST]
    for node in OTHERS:
        await send(cluster, "POST", f"nodes/{node}/cordon")
    await trio.sleep(2)
    created = await send(cluster, *WORK[kind])
    if kind == "system container":
        await trio.sleep(10)
        await send(cluster, "POST", "containers/box/start", {})
    await trio.sleep(10)
    if kind == "frozen task":
        await send(cluster, "POST", f"jobs/{created['id']}/freeze")
    assert list(host.workloads.running())
    for node in OTHERS:
        await send(cluster, "POST", f"nodes/{node}/uncordon")

    await request_power(cluster, "sleep")
    await trio.sleep(40)
    assert cluster.power.killed == []

    if WORK[kind][1] == "jobs":
        assert host.is_powered
        await send(cluster, "DELETE", f"jobs/{created['id']}")
    elif kind == "system container":
        await send(cluster, "POST", "containers/box/stop", {})
    await wait_for_off_program(cluster)
    assert (cluster.power.killed, host.is_powered) == ([], False)


@pytest.mark.parametrize("request_", ["sleep", "reboot", "automatic sleep"])
@pytest.mark.parametrize("state", ["cordoned", "draining", "stopped agent", "taken over", "cut off", "removed"])
@simulated
async def test_host_with_a_task_stays_on(cluster: Cluster, state: str, request_: str) -> None:
    await start(cluster)
    host = cluster.hosts[HOST]
    # The host is the job's home, so that a failover agent has work and reports under the host's name.
    response = await cluster.request(HOST, "POST", "/v1/jobs", json=ON_HOST)
    assert response.is_success, response.text
    await send(cluster, "PUT", "settings/policy/default", {"batch_lost_grace_s": 3600})
    await trio.sleep(5)
    if state in ("cordoned", "draining"):
        await send(cluster, "POST", f"nodes/{HOST}/{'cordon' if state == 'cordoned' else 'drain'}")
    if request_ == "automatic sleep":
        await send(cluster, "PUT", "settings/power/default", SETTING)
    else:
        await request_power(cluster, request_)
    if state == "stopped agent":
        host.stop()
    elif state == "taken over":
        host.crash()
    elif state in ("cut off", "removed"):
        cluster.network.partition([HOST], OTHERS)
    await trio.sleep(40)
    if state == "removed":
        await send(cluster, "DELETE", f"nodes/{HOST}")
    await trio.sleep(30)
    assert (len(list(host.workloads.running())), cluster.power.calls) == (1, [])

    cluster.heal()  # The returning agent must adopt its containers before it confirms anything.
    await trio.sleep(30)
    assert cluster.power.killed == []


@pytest.mark.parametrize("state", ["stopping", "asleep", "starting", "failed"])
@simulated
async def test_host_that_boots_accepts_no_task_while_its_off_program_may_act(cluster: Cluster, state: str) -> None:
    await start(cluster)
    host = cluster.hosts[HOST]
    await send(cluster, "PUT", "settings/power/default", {"stop_timeout_s": 30})
    await request_power(cluster, "sleep")
    await wait_for_off_program(cluster)
    deadline_unix_s = cluster.clock.unix_s() + 28
    if state != "stopping":
        await trio.sleep(35)
    if state in ("starting", "failed"):
        cluster.power.faults["on", HOST] = "ignore" if state == "starting" else "fail"
        await request_power(cluster, "wake")
        await trio.sleep(5)
    assert [record["state"] for record in await send(cluster, "GET", "power") if record["name"] == HOST] == [state]

    await send(cluster, "POST", "jobs", ON_HOST)
    host.start()
    await trio.sleep(50)

    (run,) = cluster.runs()
    assert run.started_unix_s > deadline_unix_s
    assert (cluster.power.killed, len(list(host.workloads.running()))) == ([], 1)
