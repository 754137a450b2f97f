"""A drain that takes a service down needs consent, and so does the removal of a host that may still write."""

import pytest

from scheduler.sites.rendezvous import controller_of
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.scenarios.actions import DIRECTORY
from tests.waiting import eventually

HOST = HostSpec(
    config={
        "files": {"own_volumes_bytes": 1 << 30},
        "gateway": {"catalogue": str(DIRECTORY / "applications.toml")},
    }
)
WRITER = "--on-lost", "single"


def deploy(shell: Shell, name: str, nodes: str, *options: object) -> None:
    place = "--constraint", f"node in ({nodes})"
    shell.ok("service", "deploy", name, "--image", "busybox", "--cpu", "10m", *place, *options, "--", "serve")


def closed_nodes(shell: Shell) -> list[str]:
    shell.advance(5)
    return [node["name"] for node in shell.ok("node", "ls", "--json").json if not node["accepting"]]


def refusal(shell: Shell, *words: str) -> str:
    result = shell(*words)
    assert result.code, result.err
    return result.err


def fail(shell: Shell, name: str) -> None:
    shell.advance(5)
    shell.cluster.hosts[name].power_cut()
    eventually("it has failed", lambda: shell.ok("node", "show", name, "--json").json["state"] == "failed")


@with_shell
def test_drain_that_takes_a_service_down_needs_consent(shell: Shell) -> None:
    shell.start_cluster([HOST] * 3)
    deploy(shell, "pinned", "n2")
    deploy(shell, "free", "n2,n3", "--replicas", 2)
    error = refusal(shell, "node", "drain", "n2")
    assert ("/pinned" in error, "/free" in error, "add --accept-risk in-use" in error) == (True, False, True), error
    assert "Continue?" in shell.on_terminal()("node", "drain", "n2", stdin="n").err
    assert closed_nodes(shell) == []
    shell.ok("node", "drain", "n2", "--accept-risk", "in-use")
    assert closed_nodes(shell) == ["n2"]


@with_shell
def test_drain_is_no_risk_while_an_instance_stays_on_another_node(shell: Shell) -> None:
    shell.start_cluster([HOST] * 3)
    deploy(shell, "everywhere", "n2,n3", "--global")
    assert "everywhere" not in shell.ok("node", "drain", "n2").err
    assert "/everywhere" in refusal(shell, "node", "drain", "n3")


@pytest.mark.parametrize("options", [(), ("--move-volumes",)])
@with_shell
def test_nodes_of_one_drain_are_checked_together(shell: Shell, options: tuple[str, ...]) -> None:
    shell.start_cluster([HOST] * 3)
    deploy(shell, "pair", "n2,n3")
    words = "node", "drain", "n2", "n3", *options
    assert "/pair" in refusal(shell, *words)
    assert closed_nodes(shell) == []
    assert shell.on_terminal().ok(*words, stdin="y").err.count("Continue?") == 1
    assert closed_nodes(shell) == ["n2", "n3"]


@with_shell
def test_moving_the_volumes_of_a_service_needs_no_consent(shell: Shell) -> None:
    shell.start_cluster([HOST] * 2)
    shell.ok("volume", "create", "data", "--node", "n2")
    deploy(shell, "db", "n1,n2", "--volume", "data:/data")
    assert "--move-volumes" in refusal(shell, "node", "drain", "n2")
    shell.ok("node", "drain", "n2", "--move-volumes")


@with_shell
def test_scontrol_closes_a_node_without_taking_its_service_down(shell: Shell) -> None:
    shell.start_cluster([HOST] * 2)
    deploy(shell, "pinned", "n2")
    down = shell.run("scontrol update NodeName=n2 State=DOWN Reason=fan")
    assert (down.code, "fofoca node drain n2 --deadline 0` with --accept-risk in-use" in down.err) == (1, True)
    assert closed_nodes(shell) == []
    drain = shell.run("scontrol update NodeName=n2 State=DRAIN Reason=fan")
    assert (drain.code, "its services stay" in drain.err, closed_nodes(shell)) == (0, True, ["n2"]), drain.err
    assert shell.ok("service", "show", "pinned", "--json").json["ready"] == 1


@with_shell
def test_removal_without_high_availability_cannot_rule_out_writers(shell: Shell) -> None:
    shell.start_cluster([HOST] * 3)
    fail(shell, "n3")
    assert "add --accept-risk running-writers" in refusal(shell, "node", "rm", "n3")
    shell.ok("node", "rm", "n3", "--accept-risk", "running-writers")
    shell.ok("node", "rm", "n3")


@pytest.mark.parametrize("home", ["n1", "n2", "n3"])
@with_shell
def test_removal_names_a_writer_on_the_host(shell: Shell, home: str) -> None:
    shell.start_cluster([HOST] * 3, ha=True)
    job = shell.at(home).submit(*WRITER, "--constraint", "node=n3", "--", "sleep", 1000)
    shell.wait_for_task(job, "running")
    fail(shell, "n3")
    assert f"files: job {job}." in refusal(shell, "node", "rm", "n3")


@with_shell
def test_removal_needs_no_consent_for_private_files_and_writers_elsewhere(shell: Shell) -> None:
    shell.start_cluster([HOST] * 3, ha=True)
    for home, node, options in (("n1", "n3", ()), ("n3", "n3", ()), ("n1", "n2", WRITER)):
        job = shell.at(home).submit(*options, "--constraint", f"node={node}", "--", "sleep", 1000)
        shell.wait_for_task(job, "running")
    fail(shell, "n3")
    shell.ok("node", "rm", "n3")


@with_shell
def test_removal_names_the_writers_that_the_host_controls(shell: Shell) -> None:
    shell.start_cluster([HOST] * 3, ha=True)
    deploy(shell.at("n3"), "db", "n1", "--volume", "data:/data")
    service = shell.ok("service", "show", "db", "--json").json
    host = service["keeper"]
    keys = (f"b:u:user{number}:1" for number in range(100))
    key = next(key for key in keys if controller_of(key, ("n1", "n2", "n3")) == host)
    shell.api().post_sites({"backend": key, "user": key.split(":")[2], "application": "database"}, wait_s="30")
    shell = shell.at("n2" if host == "n1" else "n1")
    fail(shell, host)
    error = refusal(shell, "node", "rm", host)
    assert (f"service {service['owner']}/db" in error, f"site {key}" in error) == (True, True), error


@with_shell
def test_compose_service_without_a_restart_policy_survives_a_drain_and_a_host_failure(shell: Shell) -> None:
    def running_on() -> list[str]:
        instances = shell.ok("service", "show", "shop-worker", "--json").json["instances"]
        return [instance["node"] for instance in instances if instance["state"] == "running"]

    shell.start_cluster([HOST] * 4, ha=True)
    shell.ok("node", "cordon", "n1")
    shell.advance(2)
    (shell.home / "compose.yaml").write_text("services: {worker: {image: busybox, command: serve}}")
    shell.ok("compose", "-p", "shop", "-f", shell.home / "compose.yaml", "up")
    first = running_on()
    shell.ok("node", "drain", *first, "--wait")
    eventually("it has moved", lambda: running_on() not in ([], first))
    second = running_on()
    fail(shell, *second)
    eventually("it is replaced", lambda: running_on() not in ([], second), 180)
