"""`fofoca sim plan` places the replicas of deployed services by their rules and by the overcommit ratios."""

import pytest

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

PLAN = ("sim", "plan", "--service-growth", "0%", "--node-type", "app:cpu=2,memory=2G,price=1000")


def deploy(shell: Shell, name: str, *options: object, cpu: str = "100m") -> None:
    size = ("--cpu", cpu, "--memory", "16M")
    shell.ok("service", "deploy", name, "--image", "busybox", *size, *options, "--", "sleep", 9000)


def nodes_to_buy(shell: Shell, *options: object) -> int:
    plan = shell.ok(*PLAN, *options, "--json").json
    return plan["recommendation"]["add"].get("app", 0)


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        (["--replicas 2"], 0),
        (["--replicas 2 --per-node 1"], 1),
        (["--replicas 3 --per-node 2"], 1),
        (["--constraint zone=a"], 1),
        (["", "--apart name:s0"], 1),
        (["", "--near name:s0"], 0),
    ],
)
@with_shell
def test_replicas_obey_their_rules_while_a_node_is_down(shell: Shell, services: list[str], expected: int) -> None:
    shell.start_cluster([HostSpec(cpus=2, config={"node": {"labels": {"zone": zone}}}) for zone in "ab"])
    for number, options in enumerate(services):
        deploy(shell, f"s{number}", *options.split())
    assert nodes_to_buy(shell) == 0
    assert nodes_to_buy(shell, "--down", 1) == expected
    assert nodes_to_buy(shell, "--failures", "every=30d,repair=4h") == expected


@with_shell
def test_overcommit_applies_to_existing_and_new_nodes(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=2, config={"resources": {"overcommit_cpu": 2.0}})] * 2)
    deploy(shell, "web", "--replicas", 8, cpu="900m")
    assert nodes_to_buy(shell, "--down", 1) == 1
    assert nodes_to_buy(shell, "--down", 2) == 2
    assert nodes_to_buy(shell, "--down", 1, "--overcommit", 4) == 0
    assert nodes_to_buy(shell, "--down", 1, "--overcommit", 1) == 3
    assert "use --down 1" in " ".join(shell.ok(*PLAN, "--spare", 1).out.split())


@with_shell
def test_pinned_service_gets_a_caution_instead_of_nodes(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=2)] * 2)
    deploy(shell, "db", "--constraint", "node=n2")
    text = " ".join(shell.ok(*PLAN, "--down", 1).out.split())
    assert "Buy nothing" in text
    assert "No purchase keeps such a service running" in text


@with_shell
def test_service_in_a_partition_of_one_node_needs_another_node_there(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=2)] * 2)
    shell.ok("settings", "set", "partition/apps", "constraints=node=n2")
    shell.ok("settings", "set", "partition/other", "constraints=node=n1")
    deploy(shell, "web", "--partition", "apps")
    assert nodes_to_buy(shell, "--down", 1) == 1
    assert nodes_to_buy(shell, "--down", 1, "--node-type", "cheap:cpu=2,memory=2G,price=1,partitions=other") == 1


@with_shell
def test_global_service_uses_new_nodes_and_does_not_fail_over(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=2)] * 2)
    deploy(shell, "monitor", "--global", cpu="900m")
    assert nodes_to_buy(shell, "--down", 1) == 0
    deploy(shell, "web", "--replicas", 2, cpu="900m")
    assert nodes_to_buy(shell, "--retire", "n[1-2]") == 2
