"""A Compose file can state how its services are operated, and schedules and logs follow a project's services."""

from unittest.mock import AsyncMock, Mock, patch

import pytest

from node.containers.runtime.protocol import Exit
from node.images.registry.errors import RegistryUnavailable
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell


def up(shell: Shell, fields: str, *options: str, top: str = "", command: str = "serve"):
    file = shell.home / "compose.yaml"
    file.write_text(f"name: shop\n{top}\nservices:\n  web: {{image: busybox, command: {command}, {fields}}}\n")
    return shell("compose", "-f", file, "up", *options)


def web(shell: Shell) -> dict:
    return shell.ok("service", "show", "shop-web", "--json").json


@with_shell
def test_service_options_override_the_standard_keys(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    options = "{unhealthy: restart, monitor: 1s, failure_action: pause, stop-first: true, env: {B: 2}, alias: www}"
    fields = f"x-fofoca: {options}, healthcheck: {{test: [CMD, 'true'], interval: 1s}}, environment: [A=1], hostname: h"

    result = up(shell, f"{fields}, restart: always, pull_policy: missing")

    assert (result.code, "Ignoring" in result.err) == (0, False), result
    definition = web(shell)["definition"]
    assert definition["life"]["health"].get("unhealthy", "restart") == "restart"
    assert definition["env"] == {"A": "1", "B": "2"}
    assert definition["deploy"] == {
        "aliases": ["h", "www"], "stop_first": True, "monitor_s": 1, "failure_action": "pause", "pull": "missing",
    }  # fmt: skip
    for options, error in (
        ("{moniter: 1s}", "services.web.x-fofoca: moniter is not supported. Did you mean"),
        ("{replicas: 2}", "deploy.replicas"),
        ("{stop_first: perhaps}", "services.web.x-fofoca"),
        ("{env: {A: [1]}}", "single value"),
        ("{monitor: [1s]}", "monitor"),
        ("{memory: [1G]}", "memory"),
        ("{keep_scale: true}", "top-level `x-fofoca`"),
        ("{monitor: soon}", "compose.yaml: services.web: monitor"),
        ("{health-tcp: many}", "compose.yaml: services.web: "),
        ("{health-tcp: 80, health-http: 80/}", "--health-tcp and --health-http"),
        ("[monitor]", "services.web.x-fofoca"),
    ):
        result = up(shell, f"x-fofoca: {options}")
        assert (bool(result.code), error in result.err) == (True, True), result


@with_shell
def test_zero_amounts_and_a_pull_policy_replace_no_instance(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    limits = "deploy: {resources: {limits: {cpus: '0.0', memory: 0M, pids: 0}, reservations: {cpus: '0'}}}"
    for fields in ("", "cpus: '0', mem_limit: 0", limits, "pull_policy: never"):
        result = up(shell, fields)
        assert result.code == 0, result
    assert len(shell.cluster.runs()) == 1


@pytest.mark.parametrize(
    ("top", "fields", "replicas", "warns"),
    [
        ("", "", 1, True),
        ("x-fofoca: {keep_scale: true}", "", 3, False),
        ("x-fofoca: {keep_scale: true}", "scale: 2", 2, False),
    ],
)
@with_shell
def test_up_undoes_a_scaling_only_with_a_warning_or_a_number(shell: Shell, top, fields, replicas, warns) -> None:
    shell.start_cluster([HostSpec()])
    up(shell, fields, top=top)
    shell.ok("service", "scale", "shop-web", 3)

    result = up(shell, fields, top=top)

    assert (web(shell)["replicas"], "keep_scale" in result.err) == (replicas, warns)


@with_shell
def test_schedule_follows_the_healthy_version_of_its_service(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])

    def release(number: int, *options: str, command: str = "serve") -> None:
        top = f"secrets: {{key{number}: {{environment: PATH}}}}"
        up(shell, f"environment: [V={number}, MODE=web], secrets: [key{number}]", *options, top=top, command=command)

    def run() -> tuple:
        job = int(shell.ok("schedule", "run", "report").out)
        shell.ok("wait", job)
        (spec,) = (run.allocation.spec for run in shell.cluster.runs() if run.job == job)
        return spec.project, dict(spec.env), [secret.name for secret in spec.files.secrets]

    release(1)
    words = ("schedule", "create", "report", "--every", "1d", "--env", "MODE=cron", "--from-service")
    assert "not found" in shell(*words, "other", "--", "exit", 0).err
    assert "--image" in shell(*words, "web", "--image", "busybox", "--", "exit", 0).err
    shell.ok(*words, "web", "--", "exit", 0)
    release(2)
    release(3, "--detach", command="missing")
    assert run() == ("shop", {"V": "2", "MODE": "cron"}, ["key2"])

    shell.ok("service", "rm", "shop-web")
    shell.advance(20)
    assert "shop-web" in shell("schedule", "run", "report").err


@with_shell
def test_logs_show_why_the_previous_attempt_failed(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    up(shell, "restart: always", command="stubborn")
    assert "has no previous attempt" in shell.ok("logs", "--previous", "shop-web").err
    (container,) = shell.cluster.hosts["n1"].workloads.running()
    container.plan(shell.cluster.clock.now_s + 1, Exit(exit_code=3))
    shell.advance(20)

    result = shell.ok("compose", "-p", "shop", "logs")

    assert result.out.count("deaf") == 1
    assert "Attempt 1 failed: exit code 3" in result.err
    assert "deaf" in result.err
    assert "deaf" in shell.ok("compose", "-p", "shop", "logs", "--previous").out


@pytest.mark.parametrize("condition", ["service_started", "service_completed_successfully"])
@with_shell
def test_unreachable_registry_is_reported_and_fails_an_explicit_pull(shell: Shell, condition: str) -> None:
    shell.start_cluster([HostSpec()])
    images = shell.cluster.hosts["n1"].base.images
    known = Mock(registry_digest="sha256:" + "a" * 64)
    pulls = Mock(pin=AsyncMock(side_effect=RegistryUnavailable("Cannot reach the registry.")))
    resolve = images.digest_of

    async def resolve_without_registry(reference, *arguments, **options):
        if reference == "team/app":  # Simulated nodes cannot pull, so the service runs a stored image.
            with patch.object(images, "pulls", pulls), patch.object(images._names, "find", return_value=known):
                await resolve(reference, *arguments, **options)
        return await resolve("busybox", *arguments, **options)

    file = shell.home / "compose.yaml"
    command = "serve" if condition == "service_started" else "exit 0"
    file.write_text(
        f"services:\n  app: {{image: team/app, command: {command}, pull_policy: always}}\n"
        f"  web: {{image: busybox, command: serve, depends_on: {{app: {{condition: {condition}}}}}}}\n"
    )
    with patch.object(images, "digest_of", resolve_without_registry):
        refused = shell("compose", "-f", file, "up", "--pull", "always")
        assert (bool(refused.code), "Cannot reach the registry" in refused.err) == (True, True), refused
        assert not shell.cluster.runs()
        for options in (["--plan"], []):
            assert "last known image is used: Cannot reach" in shell.ok("compose", "-f", file, "up", *options).err


@pytest.mark.parametrize(("mode", "nodes", "warns"), [("nat", 2, True), ("nat", 1, False), ("routed", 2, False)])
@with_shell
def test_up_warns_about_a_dependency_that_other_nodes_cannot_reach(shell: Shell, mode, nodes, warns) -> None:
    shell.start_cluster([HostSpec(config={"network": {"mode": mode}})] * nodes)
    file = shell.home / "compose.yaml"

    def is_warned(store: str, *options: str, app: str = "") -> bool:
        common = "image: busybox, command: serve"
        file.write_text(f"services:\n  store: {{{common}, {store}}}\n  app: {{{common}, depends_on: [store], {app}}}\n")
        return "app cannot reach store from another node" in shell.ok("compose", "-f", file, "up", *options).err

    pinned = "deploy: {placement: {constraints: [node.hostname == n1]}}"
    assert not is_warned(pinned, "--plan", app=pinned)
    for reachable in ("ports: ['6379:6379']", "deploy: {mode: global}"):
        assert not is_warned(reachable, "--plan")
    for unreachable in ("", pinned, "ports: ['127.0.0.1:6379:6379']"):
        assert is_warned(unreachable, "--plan") == warns
    assert is_warned("") == warns
