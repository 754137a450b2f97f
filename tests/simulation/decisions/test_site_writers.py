"""A site with a single writer never has two containers, and its replacement finishes the open requests."""

import math
from itertools import pairwise

import pytest
from msgspec.structs import replace

from node.base.errors import PeerUnreachable
from scheduler.sites.rendezvous import controller_of
from tests.simulation.cluster import HostSpec, Run
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.scenarios.actions import DIRECTORY

MIB = 1 << 20
KEY = "b:u:ana:1"
NODES = ("n1", "n2", "n3")
CONTROLLER = controller_of(KEY, NODES)
OTHER, THIRD = (node for node in NODES if node != CONTROLLER)
GATEWAY = {"catalogue": str(DIRECTORY / "applications.toml"), "drain_timeout_s": 100.0}
HOST = HostSpec(memory_bytes=512 * MIB, config={"gateway": GATEWAY})


def request(shell: Shell, application: str = "database", wait_s: int = 30, user: str = "ana", **fields) -> dict:
    body = {"backend": f"b:u:{user}:1", "user": user, "application": application, **fields}
    return shell.api().post_sites(body, wait_s=str(wait_s)).json()


def show(shell: Shell) -> dict:
    return shell.api().get_site(KEY).json()


def start_on(shell: Shell, node: str, *, ha: bool = True, application: str = "database", **fields) -> None:
    shell.start_cluster([HOST] * 3, ha=ha)
    others = [other for other in NODES if other != node]
    shell.ok("node", "cordon", *others)
    shell.advance(2)
    assert request(shell, application, **fields)["node"] == node
    shell.ok("node", "uncordon", *others)
    shell.advance(12)


def containers(shell: Shell) -> list[Run]:
    """Return the site's containers in the order of their starts, and assert that none overlap."""
    runs = [run for run in shell.cluster.runs() if run.allocation.spec.name == "site-ana-1"]
    runs.sort(key=lambda run: run.started_unix_s)
    for earlier, later in pairwise(runs):
        assert (earlier.ended_unix_s or math.inf) <= later.started_unix_s
    return runs


def open_request(shell: Shell):
    """Count a request as open at a gateway, and return the function that finishes it."""
    host = shell.cluster.hosts[OTHER]
    sites = host.parts.sites.directory

    async def start():
        view = await sites.show(KEY)
        sites.uses.request_started(view)
        return view

    async def finish():
        sites.uses.request_finished(view)

    view = shell.call(host.call, start)
    return lambda: shell.call(host.call, finish)


def phases(shell: Shell, seconds: int) -> list[str]:
    """Return the phase that a gateway has cached in each second. Only the controller's updates change it."""
    gateway = shell.cluster.hosts[OTHER]
    shell.call(gateway.call, gateway.parts.sites.directory.wake, KEY, 0.0)
    seen = []
    for _ in range(seconds):
        shell.advance(1)
        seen.append(gateway.parts.sites.directory.cached_phase(KEY))
    return seen


@with_shell
def test_restart_update_and_drain_stop_the_container_first(shell: Shell) -> None:
    start_on(shell, OTHER)
    shell.ok("site", "restart", KEY)
    assert show(shell)["phase"] == "awake"
    request(shell, "database;mode=idle")
    shell.advance(15)
    source = show(shell)["node"]
    shell.ok("node", "drain", source)
    shell.advance(10)
    site = show(shell)
    assert [run.spec.argv[0] for run in containers(shell)] == ["serve", "serve", "idle", "idle"]
    (incident,) = site["statistics"]["incidents"]
    assert incident["text"] == f"moved from {source} to {site['node']}: {source} was drained"


@with_shell
def test_site_that_grows_moves_with_one_writer(shell: Shell) -> None:
    start_on(shell, OTHER, memory_mib=400, always_on=True)
    neighbour = int(shell.output(f"fofoca submit --image busybox --constraint node={OTHER} --memory 200M -- serve"))
    shell.advance(2)
    shell.running(neighbour)[0].used_bytes = 200 * MIB
    (run,) = containers(shell)
    for size_mib in range(10, 240, 10):
        run.used_bytes = size_mib * MIB
        shell.advance(1)
    shell.advance(10)
    assert [run.host == OTHER for run in containers(shell)] == [True, False]
    assert (show(shell)["statistics"]["moves"], show(shell)["statistics"]["kills"]) == (1, 0)


@pytest.mark.parametrize(("before", "after"), [("blog", "database"), ("database", "blog")])
@with_shell
def test_change_of_the_field_stops_the_container_first(shell: Shell, before: str, after: str) -> None:
    start_on(shell, OTHER, application=before)
    request(shell, after)
    shell.advance(15)
    assert (len(containers(shell)), show(shell)["application"]) == (2, after)


@with_shell
def test_slow_request_finishes_while_the_site_stays_available(shell: Shell) -> None:
    start_on(shell, OTHER)
    finish = open_request(shell)
    shell.api().restart_site(KEY)
    seen = phases(shell, 60)
    assert 0 < seen.count("starting") < 20
    assert "starting " * 6 not in " ".join(seen)
    (run,) = containers(shell)
    assert run.stopped_unix_s == math.inf
    finish()
    assert phases(shell, 5)[-1] == "awake"
    assert len(containers(shell)) == 2


@with_shell
def test_endless_request_delays_the_replacement_until_the_drain_timeout(shell: Shell) -> None:
    start_on(shell, OTHER)
    open_request(shell)
    shell.api().restart_site(KEY)
    shell.advance(50)
    shell.cluster.hosts[CONTROLLER].crash()  # The next agent must continue, and learn of the request again.
    shell.start_hosts(CONTROLLER)
    shell.advance(35)
    assert len(containers(shell)) == 1
    shell.advance(25)
    assert len(containers(shell)) == 2


@with_shell
def test_container_keeps_running_until_another_node_has_capacity(shell: Shell) -> None:
    start_on(shell, OTHER)
    shell.ok("node", "cordon", CONTROLLER, THIRD)
    shell.ok("node", "drain", OTHER)
    assert set(phases(shell, 20)) == {"awake"}
    assert "no node has capacity" in show(shell)["reason"]
    shell.ok("node", "uncordon", THIRD)
    shell.advance(10)
    assert [run.host for run in containers(shell)] == [OTHER, THIRD]
    assert show(shell)["reason"] == ""


@with_shell
def test_failed_update_returns_to_the_previous_container(shell: Shell) -> None:
    start_on(shell, OTHER)
    request(shell, "database;mode=unhealthy")
    shell.advance(40)
    site = request(shell, "database;mode=unhealthy")
    assert (site["phase"], site["update_failed"], site["application"]) == ("awake", True, "database")
    assert "the new container is unhealthy" in site["reason"]
    assert [run.spec.argv[0] for run in containers(shell)] == ["serve", "unhealthy", "serve"]


@pytest.mark.parametrize("victim", [CONTROLLER, OTHER])
@pytest.mark.parametrize("command", ["", "restart", "sleep", "rm"])
@with_shell
def test_partition_leaves_one_writer(shell: Shell, victim: str, command: str) -> None:
    start_on(shell, victim)
    shell = shell.at(THIRD)
    shell.cluster.network.partition([victim], set(NODES) - {victim})
    shell.advance(3)
    for step in range(60):
        if command and step in (0, 10):
            shell("site", command, KEY)
        body = {"backend": KEY, "user": "ana", "application": "database"}
        shell.call(shell.cluster.request, THIRD, "POST", "/v1/sites", json=body)
        shell.advance(2)
    assert show(shell)["phase"] == "awake"
    assert containers(shell)[-1].host != victim


@with_shell
def test_site_is_not_recreated_without_ha_while_its_controller_is_unreachable(shell: Shell) -> None:
    start_on(shell, CONTROLLER, ha=False)
    shell = shell.at(THIRD)
    shell.cluster.network.partition([CONTROLLER], [OTHER, THIRD])
    shell.advance(100)
    body = {"backend": KEY, "user": "ana", "application": "database"}
    response = shell.call(shell.cluster.request, THIRD, "POST", "/v1/sites", json=body)
    assert response.status_code == 503
    assert f"{CONTROLLER}: it is unreachable and might run site {KEY}" in response.text
    assert request(shell, "blog", user="bob")["phase"] == "awake"
    assert len(containers(shell)) == 1


@with_shell
def test_stored_site_follows_the_catalogue(shell: Shell) -> None:
    start_on(shell, OTHER, application="blog")
    catalogue = shell.cluster.hosts[CONTROLLER].parts.sites.catalogue
    catalogue.replace_apps({"blog": replace(catalogue.get("blog"), single_writer=True)})
    shell.advance(15)
    shell.ok("site", "restart", KEY)
    assert [run.allocation.spec.on_lost for run in containers(shell)] == ["auto", "single", "single"]


@with_shell
def test_copy_does_not_become_a_single_writer_during_a_partition(shell: Shell) -> None:
    start_on(shell, CONTROLLER, ha=False, application="blog")
    shell = shell.at(THIRD)
    shell.cluster.network.partition([CONTROLLER], [OTHER, THIRD])
    shell.advance(30)
    request(shell, "blog")
    site = request(shell)
    assert (site["update_failed"], site["next_application"]) == (True, "")
    assert f"{CONTROLLER}: it is unreachable" in site["reason"]


@with_shell
def test_site_of_an_unreachable_controller_is_not_reported_as_missing(shell: Shell) -> None:
    start_on(shell, OTHER, ha=False, domains=["ana.example"])
    shell.cluster.hosts[CONTROLLER].crash()
    gateway = shell.cluster.hosts[THIRD]
    for _ in range(2):  # before and after the failure is detected
        with pytest.raises(PeerUnreachable):
            shell.call(gateway.call, gateway.parts.sites.directory.find, "ana.example")
        assert shell.call(shell.cluster.request, THIRD, "DELETE", f"/v1/sites/{KEY}").status_code == 503
        shell.advance(30)
    shell.cluster.hosts[CONTROLLER].start()
    while (status := shell.call(shell.cluster.request, THIRD, "GET", f"/v1/sites/{KEY}").status_code) == 503:
        shell.advance(0.002)
    assert status == 200


@with_shell
def test_update_that_exits_falls_back_before_requests_fail(shell: Shell) -> None:
    start_on(shell, OTHER)
    request(shell, "database;mode=unhealthy")
    for _ in range(2):
        while not (runs := [run for run in containers(shell)[1:] if run.ended_unix_s is None]):
            shell.advance(0.01)
        shell.finish(runs[0].job, 1)
    shell.advance(5)
    assert [run.spec.argv[0] for run in containers(shell)] == ["serve", "unhealthy", "unhealthy", "serve"]
