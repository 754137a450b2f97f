"""A pipeline undoes its own failed deployment, and never another pipeline's release."""

import pytest
import trio

from tests.simulation.cluster import HostSpec, simulated
from tests.simulation.commands.shell import with_shell
from tests.simulation.support.deployments import SMALL, deploy, outcome, release, send


async def up(cluster, commands, replicas=1, node="n1", **fields):
    services = []
    for name, command in commands.items():
        definition = SMALL | {"argv": command.split(), "replicas": replicas}
        services.append({"name": name, "definition": definition, "awaited": "service_healthy"})
    return await send(cluster, "PUT", "projects/shop", {"services": services, **fields}, node)


async def running(cluster):
    services = await send(cluster, "GET", "services")
    return {service["name"]: (service["command"][0], service["ready"]) for service in services}


@pytest.mark.parametrize("loses_agent", [False, True])
@simulated
async def test_failed_deployment_restores_the_state_in_which_its_turn_began(cluster, loses_agent):
    await cluster.start([HostSpec()] * 3, ha=True)
    await outcome(cluster, await up(cluster, {"web": "old", "orphan": "old"}))
    await up(cluster, {"web": "good"}, replicas=2)
    commands = {"web": "bad", "added": "bad", "broken": "exit 1"}
    failing = await up(cluster, commands, node="n2", remove=["shop-orphan"], rollback_on_failure=True)
    with trio.fail_after(200):
        while (await send(cluster, "GET", f"operations/{failing['id']}"))["state"] == "running":
            await trio.sleep(0.5)
    if loses_agent:
        cluster.hosts["n2"].power_cut()
    assert await outcome(cluster, failing) == "failed"
    await trio.sleep(60)
    assert await running(cluster) == {"shop-web": ("good", 2), "shop-orphan": ("old", 1)}


@simulated
async def test_queued_deployment_starts_after_the_rollback(cluster):
    await cluster.start([HostSpec()])
    await outcome(cluster, await up(cluster, {"web": "old", "orphan": "old"}))
    failing = await up(cluster, {"added": "bad", "web": "exit 1"}, rollback_on_failure=True)
    await trio.sleep(1)
    queued = await up(cluster, {"web": "good"}, remove=["shop-added", "shop-orphan"], rollback_on_failure=True)
    assert [await outcome(cluster, failing), await outcome(cluster, queued)] == ["failed", "succeeded"]
    assert await running(cluster) == {"shop-web": ("good", 1)}


@simulated
async def test_removal_supersedes_a_deployment_without_a_rollback(cluster):
    await cluster.start([HostSpec()])
    await outcome(cluster, await deploy(cluster, "old"))
    waiting = await deploy(cluster, "new", "sleep 100", rollback_on_failure=True)
    await trio.sleep(5)
    assert await outcome(cluster, await send(cluster, "POST", "projects/shop/remove", {})) == "succeeded"
    cancelled = await send(cluster, "GET", f"operations/{waiting['id']}")
    assert cancelled["state"] == "cancelled"
    assert "Rolling back" not in str(cancelled["lines"])


@pytest.mark.parametrize("delay_s", [0, 60])
@simulated
async def test_separate_rollback_spares_the_deployment_that_waited_for_the_failed_one(cluster, delay_s):
    await cluster.start([HostSpec()])
    await outcome(cluster, await deploy(cluster, "old"))
    failing = await deploy(cluster, "exit 1", "sleep 5")
    queued = await deploy(cluster, "good", "sleep 5")
    assert await outcome(cluster, failing) == "failed"
    await trio.sleep(delay_s)
    assert "Nothing was rolled back" in str(await send(cluster, "POST", "projects/shop/rollback", {}))
    assert await outcome(cluster, queued) == "succeeded"
    assert await release(cluster) == "good"
    await outcome(cluster, await send(cluster, "POST", "projects/shop/rollback", {}))
    assert await release(cluster) == "old"


@with_shell
def test_compose_up_reports_its_rollback_and_still_fails(shell):
    shell.start_cluster([HostSpec()])
    file = shell.home / "compose.yaml"
    web = "name: shop\nservices:\n  web: {image: busybox, command: [%s]}\n"
    command = ("compose", "-f", file, "up", "--rollback-on-failure")
    file.write_text(web % "good")
    shell.ok(*command)
    file.write_text(web % "bad" + "  broken: {image: busybox, command: [exit, '1'], restart: always}\n")
    assert shell(*command, "--detach").code == 2
    failed = shell(*command)
    assert failed.code == 1, failed
    assert "shop: rolled back" in failed.out
    assert [service["command"] for service in shell.ok("service", "ls", "--json").json] == [["good"]]


@pytest.mark.parametrize("awaited", ["", "service_healthy"])
@simulated
async def test_rollback_does_not_wait_for_the_monitoring_of_another_service(cluster, awaited):
    await cluster.start([HostSpec()])
    await outcome(cluster, await up(cluster, {"web": "old", "worker": "old"}))
    await trio.sleep(35)
    web = {"name": "web", "definition": SMALL | {"argv": ["new"], "deploy": {"monitor_s": 600}}, "awaited": awaited}
    worker = {"name": "worker", "definition": SMALL | {"argv": ["sleep", "15"]}}
    body = {"services": [worker, web] if awaited else [web, worker], "rollback_on_failure": True}

    with trio.fail_after(60):
        assert await outcome(cluster, await send(cluster, "PUT", "projects/shop", body)) == "failed"

    assert await running(cluster) == {"shop-web": ("old", 1), "shop-worker": ("old", 1)}
    versions = await send(cluster, "GET", "services/shop-worker/versions")
    assert [version["outcome"] for version in versions] == ["healthy", "failed"]
