"""A change that waits in a paused agent is reported as unconfirmed, and cannot act after its deadline."""

import time

import pytest
import trio

import fofoca
from scheduler.model.events import CancelJob
from scheduler.sites.rendezvous import controller_of
from tests.simulation.cluster import IMAGE, HostSpec, simulated
from tests.simulation.commands.shell import with_shell
from tests.simulation.scenarios.actions import DIRECTORY

KEY = "b:u:ana:1"
NODES = ("n1", "n2", "n3")
CONTROLLER = controller_of(KEY, NODES)
OTHER, THIRD = (node for node in NODES if node != CONTROLLER)
HOST = HostSpec(config={"gateway": {"catalogue": str(DIRECTORY / "applications.toml")}})
JOB = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 100}


def outcome(response):
    return response.status_code, response.json().get("code")


async def start_job(cluster, node="n2"):
    """Start a job on a node, with the home node n2, and return its ID."""
    await cluster.start([HOST] * 3)
    response = await cluster.request("n2", "POST", "/v1/jobs", json=JOB | {"constraints": [f"node={node}"]})
    await trio.sleep(3)
    await cluster.request("n1", "GET", f"/v1/jobs/{response.json()['id']}")
    return response.json()["id"]


async def define(cluster, name, *, key=KEY, node=OTHER, query="asleep=1"):
    body = {"backend": key, "user": "ana", "application": "blog;mode=serve", "domains": [f"{name}.example"]}
    return await cluster.request(node, "POST", f"/v1/sites?{query}", role="gateway", user="proxy", json=body)


async def hosts_of_site(cluster):
    return (await cluster.request(OTHER, "GET", f"/v1/sites/{KEY}")).json()["hosts"]


async def wait_until_failed(cluster, name):
    while cluster.hosts[OTHER].parts.driver.machine.alive_nodes().count(name):
        await trio.sleep(0.2)
    await trio.sleep(1)


@pytest.mark.parametrize("clock_error_s", [0.0, -15.0, 15.0])
@pytest.mark.parametrize(
    ("method", "action", "body"),
    [("DELETE", "", None), ("POST", "/signal", {"signal": "USR1"}), ("POST", "/freeze", None)],
)
@simulated
async def test_change_of_a_job_does_not_act_after_its_timeout(cluster, method, action, body, clock_error_s):
    job = await start_job(cluster)
    cluster.hosts["n2"].clock_error_s = clock_error_s
    cluster.hosts["n2"].freeze()
    response = await cluster.request("n1", method, f"/v1/jobs/{job}{action}", json=body)
    cluster.hosts["n2"].start()
    await trio.sleep(10)
    (run,) = cluster.runs()
    assert (run.ended_unix_s, run.signals, run.freezes) == (None, [], [])
    assert outcome(response) == (504, "outcome-unknown")
    assert "retry-after" not in response.headers
    assert (await cluster.request("n1", method, f"/v1/jobs/{job}{action}", json=body)).is_success


@pytest.mark.parametrize("node", ["n1", "n2"])
@pytest.mark.parametrize(
    ("action", "body"), [("signal", {"signal": "USR1"}), ("freeze", None), ("exec", {"argv": ["true"]})]
)
@simulated
async def test_change_that_the_home_node_passes_to_a_paused_node_is_unconfirmed(cluster, action, body, node):
    job = await start_job(cluster, "n3")
    cluster.hosts["n3"].freeze()
    response = await cluster.request(node, "POST", f"/v1/jobs/{job}/{action}", json=body)
    await trio.sleep(1)
    cluster.hosts["n3"].start()
    await trio.sleep(5)
    assert (cluster.runs()[0].signals, cluster.runs()[0].freezes) == ([], [])
    assert outcome(response) == (504, "outcome-unknown")


@simulated
async def test_bulk_action_reports_the_outcome_of_each_home_node(cluster):
    job = await start_job(cluster)
    local = (await cluster.request("n1", "POST", "/v1/jobs", json=JOB)).json()["id"]
    cluster.hosts["n2"].freeze()
    body = {"action": "cancel", "jobs": [str(job), str(local), "999999001"]}
    unconfirmed, cancelled, missing = (await cluster.request("n1", "POST", "/v1/job-actions", json=body)).json()
    assert unconfirmed["problem"]["code"] == "outcome-unknown"
    assert "problem" not in cancelled
    assert missing["problem"]["status"] == 404


@pytest.mark.parametrize(
    ("method", "path"), [("GET", "/v1/jobs/{job}"), ("POST", "/v1/jobs?test_only=1&home=n2&key=k")]
)
@simulated
async def test_request_that_changes_nothing_is_unavailable(cluster, method, path):
    job = await start_job(cluster)
    cluster.hosts["n2"].freeze()
    response = await cluster.request("n1", method, path.format(job=job), json=JOB if method == "POST" else None)
    assert outcome(response) == (503, "node-unreachable")


@pytest.mark.parametrize(("fault", "delay_s"), [("crash", 0.1), ("power_cut", 12)])
@simulated
async def test_change_that_was_not_sent_is_unavailable(cluster, fault, delay_s):
    job = await start_job(cluster)
    getattr(cluster.hosts["n2"], fault)()
    await trio.sleep(delay_s)
    assert outcome(await cluster.request("n1", "DELETE", f"/v1/jobs/{job}")) == (503, "node-unreachable")


@simulated
async def test_change_that_waits_for_the_ledger_is_unconfirmed(cluster):
    job = await start_job(cluster)
    cluster.hosts["n2"].disk.delay_s = 20.0
    assert outcome(await cluster.request("n1", "DELETE", f"/v1/jobs/{job}")) == (504, "outcome-unknown")


@pytest.mark.parametrize("ha", [False, True])
@pytest.mark.parametrize("query", ["asleep=1", "wait_s=30"])
@simulated
async def test_late_update_of_a_site_does_not_replace_an_acknowledged_one(cluster, ha, query):
    """With `wait_s`, the gateway turns to another controller before the deadline of its first call."""
    await cluster.start([HOST] * 3, ha=ha)
    assert (await define(cluster, "first")).status_code == 201
    cluster.hosts[CONTROLLER].freeze()
    late = await define(cluster, "late", query=query)
    await wait_until_failed(cluster, CONTROLLER)
    acknowledged = await define(cluster, "acknowledged")
    cluster.hosts[CONTROLLER].start()
    await trio.sleep(30)
    assert await hosts_of_site(cluster) == ["acknowledged.example"]
    assert late.status_code == (504 if query == "asleep=1" else 200)
    assert acknowledged.status_code == 200


@simulated
async def test_new_site_is_reported_as_created_while_a_controller_is_absent(cluster):
    await cluster.start([HOST] * 3, ha=True)
    cluster.hosts[CONTROLLER].crash()
    await wait_until_failed(cluster, CONTROLLER)
    assert (await define(cluster, "new")).status_code == 201


@pytest.mark.parametrize(("method", "action"), [("POST", "/restart"), ("POST", "/sleep"), ("DELETE", "")])
@simulated
async def test_change_of_a_site_is_sent_once_and_is_unconfirmed(cluster, method, action):
    await cluster.start([HOST] * 3)
    await define(cluster, "first", query="wait_s=30")
    cluster.hosts[CONTROLLER].disk.delay_s = 7.0
    response = await cluster.request(OTHER, method, f"/v1/sites/{KEY}{action}")
    assert outcome(response) == (504, "outcome-unknown")


@pytest.mark.parametrize("action", ["", "/restart", "/sleep"])
@simulated
async def test_change_of_a_site_is_unavailable_without_etcd(cluster, action):
    await cluster.start([HOST] * 3, ha=True)
    await define(cluster, "first", query="wait_s=30")
    cluster.network.blocks_etcd = True
    await trio.sleep(20)
    if action:
        response = await cluster.request(OTHER, "POST", f"/v1/sites/{KEY}{action}")
    else:
        response = await define(cluster, "second")
    assert outcome(response) == (503, "ledger-away")


def pause_home_of_job(shell):
    job = shell.call(start_job, shell.cluster)
    shell.cluster.hosts["n2"].freeze()
    return job


@pytest.mark.parametrize("command", ["fofoca job cancel {job}", "fofoca job cancel 999001 {job}", "scancel {job}"])
@with_shell
def test_command_reports_an_unconfirmed_change(shell, command):
    result = shell.at("n1").run(command.format(job=pause_home_of_job(shell)))
    assert (result.code, "may or may not" in result.err) == (76, True), result


@with_shell
def test_client_reports_an_unconfirmed_change_although_its_retries_were_not_sent(shell):
    job = pause_home_of_job(shell)
    clock = shell.cluster.clock
    clock.call_at(clock.now_s + 5, shell.cluster.hosts["n2"].crash)
    with pytest.raises(fofoca.OutcomeUnknown):
        shell.at("n1").client(retry_timeout=20).job(job).cancel()


@simulated
async def test_scheduler_decides_nothing_after_the_deadline(cluster):
    job = await start_job(cluster)
    host = cluster.hosts["n2"]

    async def cancel_after_pause():
        with trio.move_on_after(1):
            cluster.clock.now_s += 2
            await host.parts.driver.request(CancelJob(job, time.time()))

    await host.call(cancel_after_pause)
    await trio.sleep(10)
    assert cluster.runs()[0].ended_unix_s is None


@simulated
async def test_change_expires_with_the_request_that_caused_it(cluster):
    job = await start_job(cluster, "n3")
    home, executor = cluster.hosts["n2"], cluster.hosts["n3"]
    home.freeze()
    executor.freeze()
    cluster.clock.call_at(cluster.clock.now_s + 1.5, home.start)
    await cluster.request("n1", "POST", f"/v1/jobs/{job}/signal", json={"signal": "USR1"})
    executor.start()
    await trio.sleep(5)
    assert cluster.runs()[0].signals == []
