"""Compose projects and their networks are isolated as in Docker."""

import pytest

from fofoca.errors import ApiProblem
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.simulation.task_network import address, resolve

SERVE = "image: busybox, command: serve"
SHOP = f"name: shop\nservices: {{db: {{{SERVE}}}, web: {{{SERVE}}}}}"
BLOG = f"name: blog\nservices: {{app: {{{SERVE}}}}}"


def start_cluster(shell):
    shell.start_cluster([HostSpec()])
    return shell.with_token("ana")


def up(shell, text):
    (shell.home / "compose.yaml").write_text(text)
    result = shell.ok("compose", "up")
    shell.advance(2)
    return result


def instance(shell, service):
    (run,) = shell.running(shell.api().get_service(service).json()["instances"][0]["job"])
    return run


def connects(shell, client, server):
    return not shell.cluster.hosts["n1"].firewall.separates(*(address(instance(shell, n)) for n in (client, server)))


def resolves(shell, client, name):
    return shell.call(resolve, shell.cluster, instance(shell, client), f"{name}.fofoca")


@with_shell
def test_projects_meet_only_on_an_external_network(shell):
    ana = start_cluster(shell)
    up(ana, SHOP.replace("db: {", "db: {container_name: store, "))
    up(ana, BLOG)
    assert connects(ana, "shop-web", "shop-db")
    assert not connects(ana, "blog-app", "shop-db")
    assert resolves(ana, "blog-app", "shop-db") == resolves(ana, "blog-app", "db") == []

    up(ana, f"{BLOG}\nnetworks: {{default: {{external: true, name: shop_default}}}}")
    assert connects(ana, "blog-app", "shop-db")
    database = [ana.api().get_service("shop-db").json()["address"]]
    assert [resolves(ana, "blog-app", name) for name in ("db", "store", "shop-db")] == [database] * 3
    assert resolves(ana, "blog-app", "cache") == []


@with_shell
def test_only_a_service_whose_networks_are_all_internal_loses_outside_access(shell):
    ana = start_cluster(shell)
    services = f"db: {{{SERVE}, networks: [back]}}, web: {{{SERVE}, networks: [default, back]}}"
    result = up(ana, f"name: shop\nservices: {{{services}}}\nnetworks: {{back: {{internal: true}}}}")
    assert "internal" not in result.err
    assert [instance(ana, name).allocation.spec.networking.internal for name in ("shop-db", "shop-web")] == [
        True,
        False,
    ]
    assert connects(ana, "shop-web", "shop-db")


@with_shell
def test_rerun_of_a_job_that_an_earlier_release_did_not_isolate_is_isolated(shell, monkeypatch):
    ana = start_cluster(shell)
    body = {"image": IMAGE, "argv": ["exit", "1"], "project": "old", "networking": {"isolated": False}}
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("node.api.jobs.admission._with_isolation", lambda _kind, change: change.new)
        job = ana.api().submit_job(body).json()["id"]
    ana("wait", job)
    ana("wait", ana.ok("job", "rerun", job).out.strip())
    assert [run.allocation.spec.networking.isolated for run in shell.cluster.runs()] == [False, True]


@with_shell
def test_project_of_an_earlier_release_is_isolated_by_its_next_deployment(shell, monkeypatch):
    ana = start_cluster(shell)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("node.api.jobs.admission._with_isolation", lambda _kind, change: change.new)
        earlier_release.setattr("fofoca_cli.compose.service.networks", lambda _file: {})
        up(ana, SHOP)
    ana.ok("service", "deploy", "outside", "--image", IMAGE, "--", "serve")
    ana.ok("service", "restart", "shop-web")
    ana.ok("service", "deploy", "shop-db", "--env", "A=b")
    assert connects(ana, "outside", "shop-db")
    assert resolves(ana, "outside", "db") == [ana.api().get_service("shop-db").json()["address"]]
    assert connects(ana, "outside", "shop-web")

    up(ana, SHOP)
    assert not connects(ana, "outside", "shop-db")
    assert not connects(ana, "outside", "shop-web")
    assert connects(ana, "shop-web", "shop-db")
    ana.api().patch("/v1/services/shop-web", {"networking": {"isolated": None}})
    shell.advance(30)
    assert not connects(ana, "outside", "shop-web")
    ana.ok("service", "deploy", "shop-db", "--anew", "--image", IMAGE, "--", "serve")
    assert not connects(ana, "outside", "shop-db")


@with_shell
def test_removed_switches_are_accepted_unless_they_disable_the_isolation(shell):
    ana = start_cluster(shell)
    up(ana, f"{SHOP}\nx-fofoca: {{isolate: true}}")
    (ana.home / "compose.yaml").write_text(f"{SHOP}\nx-fofoca: {{isolate: false}}")
    refused = ana("compose", "up")
    assert (refused.code != 0, "external: true" in refused.err) == (True, True), refused
    ana.ok("compose", "down")

    body = {"name": "db", "image": IMAGE, "argv": ["serve"], "project": "old"}
    with pytest.raises(ApiProblem, match="external: true"):
        ana.api().put("/v1/services/db", body | {"networking": {"isolated": False}})
    ana.api().put("/v1/services/db", body)  # as an earlier client does
    shell.advance(10)
    assert instance(ana, "old-db").allocation.spec.networking.isolated

    shell.ok("settings", "set", "policy/default", "bursting=false")
    assert "isolate" not in shell.ok("settings", "show", "policy/default").out
    shell.ok("settings", "set", "policy/default", "isolate_projects=true")
    assert "external: true" in shell("settings", "set", "policy/default", "isolate_projects=false").err
    assert "isolate" not in shell("settings", "set", "policy/default", "colour=red").err
