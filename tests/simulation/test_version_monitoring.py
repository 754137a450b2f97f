"""A version is proved only after its monitoring period, and the last proved version stays available."""

import pytest
import trio

from tests.simulation.cluster import HostSpec, simulated
from tests.simulation.commands.shell import with_shell
from tests.simulation.support.deployments import SMALL, outcome, release, send

FILE = "name: shop\nservices:\n  web: {image: busybox, restart: always, command: %s, deploy: {update_config: {%s}}}\n"


async def deploy(cluster, command, wait_s, **fields):
    await send(cluster, "PUT", "services/web", SMALL | {"argv": command.split()} | fields)
    await trio.sleep(wait_s)
    return await send(cluster, "GET", "services/web")


def up(shell, command, *options, policy=""):
    file = shell.home / "compose.yaml"
    file.write_text(FILE % (command, policy))
    return shell("compose", "-f", file, "up", *options)


def command_of(shell):
    return " ".join(shell.ok("service", "show", "shop-web", "--json").json["command"])


@simulated
async def test_last_proved_version_outlasts_crashing_releases(cluster):
    await cluster.start([HostSpec()])
    assert (await deploy(cluster, "good", 10))["monitoring"] == "background"
    assert "monitoring" not in await deploy(cluster, "good", 30)

    for seconds in (8, 9, 10):
        status = await deploy(cluster, f"sleep {seconds}", 40)
        assert status["command"] == ["sleep", str(seconds)]
        assert status["update_failure"]
    versions = await send(cluster, "GET", "services/web/versions")
    assert [(version["number"], version["outcome"]) for version in versions if version["outcome"] != "failed"] == [
        (1, "healthy")
    ]

    status = await deploy(cluster, "exit 1", 30)
    assert (status["command"], status["state"]) == (["good"], "healthy")


@simulated
async def test_project_keeps_its_last_proved_version(cluster):
    await cluster.start([HostSpec()])
    for command in ("good", "sleep 8", "sleep 9", "sleep 10"):
        services = [{"name": "web", "definition": SMALL | {"argv": command.split()}}]
        assert (
            await outcome(cluster, await send(cluster, "PUT", "projects/shop", {"services": services})) == "succeeded"
        )
        await trio.sleep(35)

    await outcome(cluster, await send(cluster, "POST", "projects/shop/rollback", {}))

    assert await release(cluster) == "good"


@simulated
async def test_host_failure_does_not_fail_a_monitored_version(cluster):
    await cluster.start([HostSpec()] * 3)
    await deploy(cluster, "old", 35, replicas=3)
    status = await deploy(cluster, "new", 15, deploy={"monitor_s": 90})

    cluster.hosts["n2" if status["keeper"] == "n3" else "n3"].power_cut()
    await trio.sleep(120)

    status = await send(cluster, "GET", "services/web")
    assert (status["command"], status["state"], status.get("monitoring")) == (["new"], "healthy", None)


@pytest.mark.parametrize(
    ("options", "policy", "code", "command"),
    [
        ((), "", 0, "sleep 20"),
        (("--rollback-on-failure",), "", 1, "good"),
        ((), "monitor: 1m30s", 1, "good"),
        ((), "monitor: 10s", 0, "sleep 20"),
        ((), "monitor: 0s", 0, "sleep 20"),
        ((), "failure_action: rollback", 1, "good"),
        ((), "failure_action: pause", 1, "sleep 20"),
    ],
)
@with_shell
def test_compose_up_waits_for_the_monitoring_period_only_on_request(shell, options, policy, code, command):
    shell.start_cluster([HostSpec()])
    assert up(shell, "good", *options, policy=policy).code == 0

    result = up(shell, "sleep 20", *options, policy=policy)

    assert result.code == code, result
    assert command_of(shell) == command


@with_shell
def test_new_monitoring_period_replaces_no_instance(shell):
    shell.start_cluster([HostSpec()])
    assert up(shell, "good").code == 0

    assert up(shell, "good", policy="monitor: 5s").code == 0

    assert len(shell.cluster.runs()) == 1


@pytest.mark.parametrize(("action", "releases"), [("pause", {"new", "old"}), ("continue", {"new"})])
@simulated
async def test_failure_action_decides_whether_a_failed_update_proceeds(cluster, action, releases):
    await cluster.start([HostSpec()])
    health = {"health": {"command": ["true"], "interval_s": 1, "start_period_s": 1, "unhealthy": "report"}}
    await deploy(cluster, "serve old", 5, replicas=2)
    status = await deploy(cluster, "unhealthy new", 15, life=health, deploy={"failure_action": action})
    assert (status["version"], bool(status["update_failure"])) == (2, True)

    for _ in range(30):
        for run in cluster.runs():
            run.is_healthy = True
        await trio.sleep(1)

    running = {run.spec.argv[-1] for run in cluster.runs() if run.ended_unix_s is None}
    assert running == releases
