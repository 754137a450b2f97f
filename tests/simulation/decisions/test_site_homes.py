"""With default options, no two containers of a site write its home at once, whichever nodes control the site."""

from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from node.gateway.proxy.site_builder import build_site
from node.gateway.proxy.site_request import SiteRequest
from node.gateway.sites import calls
from scheduler.sites.rendezvous import controller_of
from tests.simulation.checks.attempts import overlapping_writers
from tests.simulation.cluster import HostSpec, Run
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.edges import guard
from tests.simulation.scenarios.actions import DIRECTORY

NODES = ("n1", "n2", "n3")
KEY = "b:u:ana:1"
CONTROLLER = controller_of(KEY, NODES)
OTHER, THIRD = (node for node in NODES if node != CONTROLLER)
RECOVERY_S_MAX = 45


@pytest.fixture
def host(tmp_path: Path, monkeypatch) -> HostSpec:
    monkeypatch.setattr(guard, "SHARED_DIRECTORIES", (str(tmp_path),))
    homes = tmp_path / "homes"
    homes.mkdir(mode=0o700)
    files = {"volumes": {"homes": f"{homes}:rw,create,owner-at=1"}}
    return HostSpec(config={"gateway": {"catalogue": str(DIRECTORY / "applications.toml")}, "files": files})


def users_of(controller: str, nodes: tuple[str, ...] = NODES) -> Iterator[str]:
    """Yield the users whose sites belong on a controller."""
    users = (f"user{number}" for number in count())
    return (user for user in users if controller_of(f"b:u:{user}:1", nodes) == controller)


def site_body(application: str, user: str, instance: int = 1, **fields) -> dict:
    body = {"backend": f"b:u:{user}:{instance}", "user": user, "application": application, "home": f"{user}/home"}
    return body | fields


def post(shell: Shell, application: str = "blog", user: str = "ana", wait_s: int = 20, **fields):
    body = site_body(application, user, **fields)
    return shell.call(shell.cluster.request, shell.node or "n1", "POST", f"/v1/sites?wait_s={wait_s}", json=body)


def awake(shell: Shell, application: str = "blog", user: str = "ana", **fields) -> dict:
    response = post(shell, application, user, **fields)
    assert response.json().get("phase") == "awake", response.text
    return response.json()


def start_on(shell: Shell, host: HostSpec, node: str, application: str = "blog", *, ha: bool = False) -> Shell:
    """Start ana's site on a node, and return a shell on a node that is neither that one nor the controller."""
    shell.start_cluster([host] * 3, ha=ha)
    others = [other for other in NODES if other != node]
    shell.ok("node", "cordon", *others)
    shell.advance(12)
    assert awake(shell, application)["node"] == node
    shell.ok("node", "uncordon", *others)
    shell.advance(12)
    return shell.at(THIRD)


def join(shell: Shell, host: HostSpec) -> None:
    shell.call(shell.call(add_host, shell, host).wait_ready)
    shell.advance(3)


async def add_host(shell: Shell, host: HostSpec):
    return shell.cluster.add_host(host)


def controllers(shell: Shell, key: str) -> list[str]:
    return [name for name, host in shell.cluster.hosts.items() if host.parts.driver.machine.controls_site(key)]


def runs(shell: Shell, name: str = "site-ana-1") -> list[Run]:
    named = (run for run in shell.cluster.runs() if run.allocation.spec.name == name)
    return sorted(named, key=lambda run: run.started_unix_s)


def have_overlapped(runs: list[Run]) -> bool:
    return any(overlapping_writers(runs, key=lambda run: run.allocation.spec.name))


def assert_took_turns(shell: Shell, containers: int, name: str = "site-ana-1") -> None:
    assert len(runs(shell, name)) == containers
    assert not have_overlapped(runs(shell, name))


def set_single_writer(shell: Shell, value: bool | None) -> None:
    for host in shell.cluster.hosts.values():
        catalogue = host.parts.sites.catalogue
        catalogue.replace_apps({"blog": replace(catalogue.get("blog"), single_writer=value)})


# --- Replacements


@with_shell
def test_restart_update_resize_and_drain_stop_the_container_first(shell: Shell, host: HostSpec) -> None:
    start_on(shell, host, OTHER)
    shell.ok("site", "restart", KEY)
    for fields in ({}, {"memory_mib": 200}):
        post(shell, "blog;mode=idle", **fields)
        shell.advance(20)
    shell.ok("node", "drain", runs(shell)[-1].host)
    shell.advance(10)
    assert_took_turns(shell, 5)


@pytest.mark.parametrize(("single_writer", "home"), [(False, "ana/home"), (None, "")])
@with_shell
def test_site_starts_first_if_it_permits_that_or_has_no_home(
    shell: Shell, host: HostSpec, single_writer: bool | None, home: str
) -> None:
    shell.start_cluster([host])
    set_single_writer(shell, single_writer)
    awake(shell, home=home)
    shell.ok("site", "restart", KEY)
    assert have_overlapped(runs(shell))


@with_shell
def test_default_from_an_earlier_gateway_keeps_the_overlap(shell: Shell, host: HostSpec) -> None:
    shell.start_cluster([host])
    set_single_writer(shell, False)
    awake(shell)
    machine = shell.cluster.hosts["n1"].parts.driver.machine
    machine.version._number = 10
    set_single_writer(shell, None)
    awake(shell)
    assert machine.site_spec(KEY).spec.on_lost == "requeue"


@pytest.mark.parametrize("is_requested", [False, True])
@with_shell
def test_stored_site_gets_its_overlap_without_a_restart(shell: Shell, host: HostSpec, is_requested: bool) -> None:
    """Release 0.10 stored the same specification for `single_writer = false` as for the default."""
    start_on(shell, host, OTHER)
    set_single_writer(shell, False)
    if is_requested:
        awake(shell)
    shell.advance(30)
    assert len(runs(shell)) == 1
    shell.ok("site", "restart", KEY)
    assert have_overlapped(runs(shell))


@with_shell
def test_stored_site_loses_its_overlap_with_the_catalogue_field(shell: Shell, host: HostSpec) -> None:
    shell.start_cluster([host])
    set_single_writer(shell, False)
    awake(shell)
    set_single_writer(shell, None)
    shell.advance(30)
    assert [run.allocation.spec.on_lost for run in runs(shell)] == ["requeue", "auto"]
    assert_took_turns(shell, 2)


@with_shell
def test_second_instance_and_cron_share_the_home(shell: Shell, host: HostSpec) -> None:
    shell.start_cluster([host])
    awake(shell, "periodic")
    awake(shell, "periodic", instance=2)
    shell.advance(61)
    names = ("site-ana-1", "site-ana-2", "cron-ana-1")
    assert [run.ended_unix_s for name in names for run in runs(shell, name)] == [None] * 3


@pytest.mark.parametrize("command", ["sleep", "rm"])
@pytest.mark.parametrize("restarts_agent", [False, True])
@with_shell
def test_next_container_waits_for_one_that_is_stopping(
    shell: Shell, host: HostSpec, command: str, restarts_agent: bool
) -> None:
    shell = start_on(shell, host, OTHER, "stubborn")
    shell.ok("site", command, KEY)
    if restarts_agent:
        shell.cluster.hosts[CONTROLLER].crash()
        shell.start_hosts(CONTROLLER)
    awake(shell, "stubborn", wait_s=40)
    assert_took_turns(shell, 2)


# --- Other controllers


@pytest.mark.parametrize("command", ["sleep", "rm"])
@with_shell
def test_new_controller_waits_for_a_container_that_is_stopping(shell: Shell, host: HostSpec, command: str) -> None:
    user = next(users_of("n3"))
    key = f"b:u:{user}:1"
    shell.start_cluster([host] * 2)
    awake(shell, "stubborn", user)
    join(shell, host)
    shell.ok("site", command, key)
    shell.advance(5)
    awake(shell.at("n3"), "stubborn", user, wait_s=40)
    assert_took_turns(shell, 2, f"site-{user}-1")
    shell.ok("site", "sleep", key)
    shell.advance(40)
    assert controllers(shell, key) == ["n3"]


@pytest.mark.parametrize("command", ["sleep", "rm"])
@with_shell
def test_cron_run_never_overlaps_its_predecessor(shell: Shell, host: HostSpec, command: str) -> None:
    user = next(users_of("n3"))
    key = f"b:u:{user}:1"
    shell.start_cluster([host] * 2)
    awake(shell, "periodic", user)
    shell.advance(61)
    join(shell, host)
    shell.ok("site", command, key)
    shell.advance(5)
    awake(shell.at("n3"), "periodic", user)
    shell.advance(130)
    assert_took_turns(shell, 1, f"cron-{user}-1")


@pytest.mark.parametrize("restarts_giver", [False, True])
@with_shell
def test_handover_without_a_response_leaves_one_writer(shell: Shell, host: HostSpec, restarts_giver: bool) -> None:
    user = next(users_of("n2", ("n1", "n2")))
    key = f"b:u:{user}:1"
    shell.start_cluster([host])
    awake(shell, user=user)
    join(shell, host)
    shell.ok("site", "sleep", key)
    while controllers(shell, key) == ["n1"]:
        shell.advance(0.0005)
    shell.cluster.network.partition(["n1"], ["n2"])
    shell.advance(1)
    if restarts_giver:
        shell.cluster.hosts["n1"].crash()
        shell.start_hosts("n1")
    shell.advance(20)
    assert controllers(shell, key) == ["n1", "n2"]
    assert post(shell.at("n1"), user=user, wait_s=1).status_code == 503
    shell.cluster.heal()
    shell.advance(30)
    assert controllers(shell, key) == ["n2"]


@pytest.mark.parametrize("absence_s", [20, 1000])
@pytest.mark.parametrize("fault", ["partition", "stop"])
@with_shell
def test_site_is_not_recreated_without_ha(shell: Shell, host: HostSpec, fault: str, absence_s: int) -> None:
    shell = start_on(shell, host, OTHER)
    if fault == "partition":
        shell.cluster.network.partition([CONTROLLER], [OTHER, THIRD])
    else:
        shell.cluster.hosts[CONTROLLER].stop()
    shell.advance(absence_s)
    response = post(shell, weight=2, wait_s=2)
    assert response.status_code == 503
    assert f"{CONTROLLER}: it is unreachable and might run site {KEY}" in response.text
    assert [run.host for run in runs(shell) if run.host != CONTROLLER] == [OTHER]
    awake(shell, user=next(users_of(CONTROLLER)), home="")

    shell.cluster.hosts[CONTROLLER].power_cut()
    shell.ok("node", "rm", CONTROLLER, "--accept-risk", "running-writers")
    shell.advance(5)
    awake(shell, user=next(users_of(CONTROLLER)), instance=2)


@pytest.mark.parametrize("application", ["blog", "database"])
@with_shell
def test_new_site_starts_without_ha_unless_the_failed_host_can_have_it(
    shell: Shell, host: HostSpec, application: str
) -> None:
    """The sites of two users are on n1 although they belong on n3. One is older than n3, and one was made later."""
    users = (user for user in users_of("n3") if controller_of(f"b:u:{user}:1", ("n1", "n2")) == "n1")
    earlier, later, new = next(users), next(users), next(users)
    shell.start_cluster([host] * 2)
    awake(shell, application, earlier)
    join(shell, host)
    shell.call(create_at, shell, "n1", application, later)
    shell.cluster.hosts["n1"].power_cut()
    shell.advance(15)
    shell = shell.at("n3")
    for user in (earlier, later, next(users_of("n1"))):
        assert post(shell, application, user, wait_s=1, weight=2).status_code == 503
    awake(shell, application, new)


@with_shell
def test_survey_expires_if_a_node_was_absent_with_ha(shell: Shell, host: HostSpec) -> None:
    """With HA, a node can take a site without querying the node that has precedence."""
    shell.start_cluster([host] * 3, ha=True)
    shell.cluster.hosts["n1"].stop()
    shell.advance(10)
    shell.start_hosts("n1")
    shell.advance(10)
    shell.call(shell.cluster.request, "n1", "POST", "/v1/cluster/protection", json={"protected": False})
    shell.advance(60)
    shell.cluster.hosts["n1"].power_cut()
    shell.advance(15)
    assert post(shell.at("n3"), user=next(users_of("n3")), wait_s=1).status_code == 503


async def create_at(shell: Shell, node: str, application: str, user: str, instance: int = 1):
    """Create a site at a controller, as a gateway with an outdated list of members would."""
    host = shell.cluster.hosts[node]
    site = build_site(SiteRequest(**site_body(application, user, instance)), host.parts.sites.catalogue)
    return await host.call(host.base.peers.call, node, calls.WANT, calls.EnsureRequest(site, 5.0), 10.0)


@pytest.mark.parametrize("node", [CONTROLLER, OTHER])
@pytest.mark.parametrize("victim", [CONTROLLER, OTHER])
@pytest.mark.parametrize("fault", ["partition", "power cut"])
@with_shell
def test_site_recovers_with_ha(shell: Shell, host: HostSpec, node: str, victim: str, fault: str) -> None:
    shell = start_on(shell, host, node, ha=True)
    if fault == "partition":
        shell.cluster.network.partition([victim], set(NODES) - {victim})
    else:
        shell.cluster.hosts[victim].power_cut()
    deadline_unix_s = shell.cluster.clock.unix_s() + RECOVERY_S_MAX
    for weight in count(2):  # A changed definition bypasses the gateway's cache.
        if shell.cluster.clock.unix_s() > deadline_unix_s:
            break
        post(shell, wait_s=0, weight=weight)
        shell.advance(1)
    assert awake(shell, wait_s=0)["node"] != victim
    assert runs(shell)[-1].started_unix_s < deadline_unix_s
    shell.cluster.heal()
    shell.advance(30)
    assert_took_turns(shell, 2 if node == victim else 1)


@pytest.mark.parametrize("command", ["", "restart", "sleep", "rm"])
@with_shell
def test_next_container_waits_for_one_that_is_cut_off(shell: Shell, host: HostSpec, command: str) -> None:
    shell = start_on(shell, host, OTHER)
    shell.cluster.network.partition([OTHER], [CONTROLLER, THIRD])
    if command == "restart":  # The command would wait for the new container.
        shell.api().restart_site(KEY)
    elif command:
        shell.ok("site", command, KEY)
    for weight in range(2, RECOVERY_S_MAX):
        post(shell, wait_s=0, weight=weight)
        shell.advance(1)
    assert awake(shell, wait_s=0)["node"] != OTHER
    shell.cluster.heal()
    shell.advance(30)
    assert_took_turns(shell, 2)


@with_shell
def test_new_site_starts_with_ha_before_a_failover(shell: Shell, host: HostSpec) -> None:
    shell = start_on(shell, host, OTHER, ha=True)
    shell.cluster.hosts[CONTROLLER].crash()
    shell.advance(10)
    users = users_of(CONTROLLER)
    awake(shell, "blog", next(users), wait_s=2)
    awake(shell, "database", next(users), wait_s=2)
    assert post(shell, weight=2, wait_s=1).status_code == 503
    assert_took_turns(shell, 1)


@with_shell
def test_sleeping_site_of_a_stopped_agent_gets_a_failover(shell: Shell, host: HostSpec) -> None:
    shell = start_on(shell, host, OTHER, ha=True)
    shell.ok("site", "sleep", KEY)
    shell.advance(5)
    shell.cluster.hosts[CONTROLLER].stop()
    shell.advance(700)
    awake(shell)


@with_shell
def test_cold_start_does_not_wait_for_a_host_that_has_just_failed(shell: Shell, host: HostSpec) -> None:
    shell = start_on(shell, host, THIRD)
    shell.ok("site", "sleep", KEY)
    shell.ok("node", "cordon", OTHER)
    shell.advance(5)
    shell.cluster.hosts[OTHER].power_cut()
    started_unix_s = shell.cluster.clock.unix_s()
    awake(shell)
    assert runs(shell)[-1].started_unix_s - started_unix_s < 0.5


# --- Claims on a home


@pytest.mark.parametrize("ha", [False, True])
@with_shell
def test_claim_on_a_home_holds_after_a_join_and_an_agent_restart(shell: Shell, host: HostSpec, ha: bool) -> None:
    user = next(users_of("n4", (*NODES, "n4")))
    shell.start_cluster([host] * 3, ha=ha)
    awake(shell, "database", user)
    join(shell, host)
    shell = shell.at("n4")
    response = post(shell, "database", user, instance=2)
    assert (response.status_code, f"b:u:{user}:1 still uses" in response.text) == (409, True)

    (controller,) = controllers(shell, f"b:u:{user}:1")
    shell.cluster.hosts[controller].crash()
    shell.advance(12)
    assert post(shell, "database", user, instance=2, wait_s=1).status_code == 503
    shell.start_hosts(controller)
    assert post(shell, "database", user, instance=2).status_code == 409

    awake(shell, "database", user, instance=2, home=f"{user}/other")
    site = awake(shell, "database", user, instance=2)
    assert (site["update_failed"], "still uses" in site["reason"]) == (True, True)


@with_shell
def test_two_controllers_cannot_claim_a_home_at_once(shell: Shell, host: HostSpec) -> None:
    async def create_both() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(create_at, shell, "n1", "database", "ana", 1)
            nursery.start_soon(create_at, shell, "n2", "database", "ana", 2)

    shell.start_cluster([host] * 3)
    shell.call(create_both)
    assert len(shell.cluster.runs()) <= 1
    assert sorted(post(shell, "database", instance=number).is_success for number in (1, 2)) == [False, True]
