"""Host volumes, the gateway and the catalogue as cluster settings, and the program that creates homes."""

import dataclasses
import shutil
from pathlib import Path

import httpx
import pytest
import trio

from node.api.cluster.host_settings import NAME_CHARS_MAX
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.proxy.server import open_listeners
from node.gateway.proxy.site_builder import build_site
from node.gateway.proxy.site_request import SiteRequest
from node.store.maintenance import backed_up_records
from node.volumes.names import unoffered_volumes
from tests.simulation import host as simulated_host
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.decisions.test_host_volumes import CHECKED_S, KEY, directory
from tests.simulation.edges import guard
from tests.simulation.edges.http_client import send
from tests.simulation.edges.process import Unreachable

PLAIN = HostSpec(config={"files": {"own_volumes_bytes": 1 << 30}})
JOB = ("--image", "busybox", "--volume", "data:/data", "--", "sleep", "1000")
BLOG = '[app.blog]\n# A comment\nimage = "busybox"\nport = 80\ncommand = ["httpd"]\n'


@pytest.fixture(autouse=True)
def file_server(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(guard, "SHARED_DIRECTORIES", (str(tmp_path),))


def define(shell: Shell, name: str, path: Path, *fields: str, options: str = "rw,owner-at=1") -> None:
    shell.ok("settings", "set", f"host-volume/{name}", f"path={path}", f"options={options}", *fields)
    shell.advance(CHECKED_S)


async def post_site(shell: Shell, user: str = "ana", instance: int = 1, home: str = "", node: str = "n1") -> dict:
    body = {"backend": f"b:u:{user}:{instance}", "user": user, "application": "demo", "home": home or f"{user}/home"}
    return (await shell.cluster.request(node, "POST", "/v1/sites?wait_s=40", json=body)).json()


def site(shell: Shell, **fields) -> dict:
    return shell.call(post_site, shell, **fields)


def visit(shell: Shell, node: str, port: int = 8650) -> int | None:
    """Return the status of a request with an invalid site header, which only a trusted proxy gets as 400."""
    url = f"http://{shell.cluster.hosts[node].address}:{port}/"
    try:
        return shell.call(send, httpx.Request("GET", url, headers={"X-Backend": "x"}), 5).status_code
    except Unreachable:
        return None


@pytest.mark.parametrize("restriction", ["owners=ana", "by-owner", "owner-at=1"])
@with_shell
def test_removing_a_volumes_restriction_needs_consent(shell: Shell, tmp_path: Path, restriction: str) -> None:
    shell.start_cluster([PLAIN])
    define(shell, "data", tmp_path, options=restriction)
    change = ("settings", "set", "host-volume/data", "options=rw")
    assert "--accept-risk wider-access" in shell(*change).err
    define(shell, "data", tmp_path, options=f"rw,{restriction}")
    assert "--accept-risk wider-access" in shell("settings", "rm", "host-volume/data").err
    shell.ok(*change, "--accept-risk", "wider-access")


@pytest.mark.parametrize(("name", "old", "new"), [("homes", "rw", "rw,owners=a+b"), ("data", "by-owner", "owner-at=2")])
@with_shell
def test_option_that_gives_directories_to_other_users_needs_consent(shell: Shell, tmp_path, name, old, new) -> None:
    shell.start_cluster([PLAIN])
    define(shell, name, tmp_path, options=old)
    assert "--accept-risk wider-access" in shell("settings", "set", f"host-volume/{name}", f"options={new}").err


@with_shell
def test_running_and_new_hosts_follow_a_host_volume(shell: Shell, tmp_path: Path) -> None:
    shell.start_cluster([PLAIN] * 2)
    define(shell, "data", tmp_path / "data", "constraints=node!=n1", options="rw")
    first = shell.cluster.hosts["n1"]
    assert unoffered_volumes(first.parts.driver.machine, ["data"]) == ["data"]
    job = shell.submit(*JOB)
    directory(tmp_path / "data")
    assert shell.wait_for_task(job, "running")["node"] == "n2"
    assert unoffered_volumes(first.parts.driver.machine, ["data"]) == []

    shell.ok("node", "cordon", "n2")
    shell.cluster.add_host(PLAIN)
    shell.start_hosts("n3")
    shell.wait_for_task(shell.submit(*JOB), "running", node="n3")

    shell.ok("settings", "rm", "host-volume/data")
    shell.advance(CHECKED_S)
    assert unoffered_volumes(first.parts.driver.machine, ["data"]) == ["data"]


@with_shell
def test_volume_that_no_node_has_is_not_replaced_by_a_user_volume(shell: Shell, tmp_path: Path) -> None:
    shell.start_cluster([PLAIN])
    define(shell, "data", directory(tmp_path / "data"), "constraints=node=n9", options="rw")
    job = shell.submit(*JOB)
    assert "host-volume/homes" in site(shell)["reason"]
    shell.advance(CHECKED_S)
    assert shell.task(job)["state"] == "pending"
    assert shell.ok("volume", "ls", "--json").json == []
    assert not shell.cluster.runs()


@with_shell
def test_service_keeps_a_host_volume_that_has_lost_its_definition(shell: Shell, tmp_path: Path) -> None:
    shell.start_cluster([PLAIN])
    define(shell, "data", directory(tmp_path / "data"), options="rw")
    shell.ok("service", "deploy", "db", *JOB)
    shell.ok("settings", "rm", "host-volume/data")
    shell.advance(CHECKED_S)
    shell("service", "deploy", "db", "--detach", "--env", "A=1", *JOB)
    shell.advance(CHECKED_S)
    assert shell.ok("volume", "ls", "--json").json == []
    assert len(shell.cluster.runs()) == 1


@with_shell
def test_file_overrides_the_path_and_keeps_the_options(shell: Shell, tmp_path: Path) -> None:
    own = directory(tmp_path / "own", "ana", "ana/home")
    shell.start_cluster([HostSpec(config={"files": {"volumes": {"homes": str(own)}}})])
    result = shell.ok("settings", "set", "host-volume/homes", "path=/absent", "options=rw,owner-at=1")
    assert "overrides host-volume/homes there with files.volumes.homes" in result.err
    shell.advance(CHECKED_S)
    assert site(shell)["phase"] == "awake"
    assert "component 1 of the path must be bob" in site(shell, user="bob", home="ana/home")["reason"]


@with_shell
def test_job_cannot_wait_for_another_users_home(shell: Shell, tmp_path: Path) -> None:
    shell.start_cluster([PLAIN])
    define(shell, "homes", tmp_path / "absent", options="rw")
    result = shell.with_token("bob")("submit", "--image", "busybox", "--volume", "homes/ana:/h", "--", "true")
    assert "Use one of your own directories" in result.err


@with_shell
def test_gateways_follow_the_setting(shell: Shell) -> None:
    shell.start_cluster([PLAIN, PLAIN, HostSpec(config={"gateway": {"front_ends": []}})])
    assert visit(shell, "n1") is None
    shell.ok("settings", "set", "gateway/default", "port=8650", "hold_s=20s")
    shell.advance(1)
    assert [visit(shell, node) for node in ("n1", "n2", "n3")] == [404] * 3

    shell.ok("settings", "set", "gateway/default", "front_ends=0.0.0.0/0")
    shell.advance(1)
    assert [visit(shell, node) for node in ("n1", "n2", "n3")] == [400, 400, 404]

    shell.ok("settings", "set", "gateway/default", "port=8660", "constraints=node=n2", "sites_per_user_max=1")
    shell.advance(1)
    assert [visit(shell, "n2"), visit(shell, "n1", 8660), visit(shell, "n2", 8660)] == [None, None, 400]
    blocked_ports = shell.cluster.hosts["n2"].base.network.firewall._context.blocked_ports
    assert (8660 in blocked_ports, 8650 in blocked_ports) == (True, False), "a container could pose as a proxy"
    site(shell)
    assert "gateway.sites_per_user_max" in site(shell, instance=2)["detail"]
    assert "hold_s=20" in shell.ok("settings", "show", "gateway").out


@with_shell
def test_agent_survives_a_gateway_port_that_is_taken(shell: Shell) -> None:
    shell.start_cluster([PLAIN])
    host = shell.cluster.hosts["n1"]
    (other_program,) = shell.call(host.call, open_listeners, (host.address, 8650))
    shell.ok("settings", "set", "gateway/default", "port=8650")
    shell.advance(1)
    assert "cannot listen" in host.parts.sites.gateway.error
    other_program.socket.close()
    shell.advance(10)
    assert (visit(shell, "n1"), host.parts.sites.gateway.error) == (404, "")


@with_shell
def test_host_settings_need_cluster_version_11(shell: Shell, monkeypatch) -> None:
    shell.start_cluster([PLAIN])
    monkeypatch.setattr(shell.cluster.hosts["n1"].parts.driver.machine.version, "_number", 10)
    assert "needs cluster version 11" in shell("settings", "set", "gateway/default", "port=8650").err


@with_shell
def test_catalogue_reaches_all_nodes_and_a_file_overrides_it(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text(BLOG + BLOG.replace("blog", "shop"))
    (tmp_path / "own.toml").write_text(BLOG.replace("80", "81"))
    shell.start_cluster([PLAIN, HostSpec(config={"gateway": {"catalogue": str(tmp_path / "own.toml")}})])
    shell.ok("app", "load", tmp_path / "cluster.toml")
    for node, blog_port in (("n1", "80"), ("n2", "81")):
        ports = {app["name"]: app["port"] for app in shell.at(node).ok("app", "ls", "--json").json}
        assert ports == {"blog": blog_port, "demo": "{port}", "shop": "80"}
    assert shell.at("n2").ok("app", "dump").out == (tmp_path / "cluster.toml").read_text()

    (tmp_path / "all.json").write_text(shell.ok("settings", "ls", "--json").out)
    shell.ok("settings", "rm", "catalogue/default")
    assert "shop" not in shell.ok("app", "ls").out
    shell.ok("settings", "load", tmp_path / "all.json")
    assert "shop" in shell.ok("app", "ls").out


@with_shell
def test_only_administrators_read_or_change_host_settings(shell: Shell) -> None:
    shell.start_cluster([PLAIN] * 2)
    settings = {"host-volume/etc": {"path": "/etc"}, "gateway/default": {"port": 1}, "catalogue/default": {"text": ""}}
    for name, fields in settings.items():
        shell.api().put(f"/v1/settings/{name}", fields)
        kind, _, short_name = name.partition("/")
        several = {"changes": [{"kind": kind, "name": short_name, "fields": fields}]}
        requests = [(method, f"/{name}", fields) for method in ("PUT", "PATCH", "DELETE")]
        for role in ("user", "operator"):
            for method, path, body in (*requests, ("PATCH", "", several), ("GET", f"/{kind}", None)):
                options = {"user": "eve", "role": role, "json": body}
                assert (
                    shell.call(shell.cluster.request, "n2", method, f"/v1/settings{path}", **options).status_code == 403
                )
    operator = shell.with_token("olga", "operator")
    assert "/etc" not in operator.ok("settings", "ls").out
    assert "Only administrators" in operator("settings", "show", "gateway").err


@with_shell
def test_invalid_host_settings_are_refused(shell: Shell) -> None:
    shell.start_cluster([PLAIN])
    for words, expected in (
        ("host-volume/own path=/srv", "reserved"),
        ("host-volume/Data path=/srv", "lowercase"),
        ("host-volume/data path=srv", "absolute path"),
        ("host-volume/data path=/srv:rw", "without a colon"),
        ("host-volume/data path=/srv/../etc", "absolute path"),
        ("host-volume/data path=/srv options=rx", "The options are"),
        ("host-volume/data path=/srv create_program=/bin/true", "host-volume/homes"),
        ("host-volume/homes path=/srv create_program=true.sh", "absolute path"),
        ("host-volume/homes path=/srv create_timeout=1h", "Use 1 to"),
        ("gateway/other port=1", "gateway/default"),
        ("gateway/default port=70000", "65535"),
        ("gateway/default port=8642", "uses this port"),
        ("gateway/default mode=fast", "forward, answer"),
        ("gateway/default front_ends=proxy", "Use a network"),
        ("gateway/default listen=0.0.0.0:1", "no such field"),
        ("catalogue/default text=[app.a]", "required key"),
    ):
        assert expected in shell("settings", "set", *words.split()).err, words
    assert shell.ok("settings", "ls", "--json").json == []


@with_shell
def test_most_host_volumes_do_not_stop_an_agent(shell: Shell, tmp_path: Path) -> None:
    labels = {f"label-{number}": "v" * 20 for number in range(5)}
    shell.start_cluster([HostSpec(config={"node": {"labels": labels}})])
    data = directory(tmp_path / "data")
    fields = {"path": str(data), "options": ["rw"]}
    changes = [{"kind": "host-volume", "name": f"vol{number:04}", "fields": fields} for number in range(30)]
    response = shell.call(shell.cluster.request, "n1", "PATCH", "/v1/settings", json={"changes": changes})
    assert "names of all host volumes" in response.text
    shell.api().patch("/v1/settings", {"changes": changes[: NAME_CHARS_MAX // 8]})
    shell.advance(CHECKED_S)
    shell.wait_for_task(shell.submit("--image", "busybox", "--volume", "vol0001:/v", "--", "sleep", "9"), "running")
    assert "vol0015" in unoffered_volumes(shell.cluster.hosts["n1"].parts.driver.machine, ["vol0015"])
    shell.cluster.hosts["n1"].crash()
    shell.start_hosts("n1")


class Filer:
    """The operator's program. Simulated agents cannot start processes."""

    def __init__(self, root: Path) -> None:
        self.homes = directory(root / "homes")
        self.program = root / "new-home"
        self.program.touch(0o755)
        self.calls: list[list[str]] = []
        self.failure = ""

    async def run(self, command: list[str], _variables: dict[str, str], _timeout_s: float) -> str:
        self.calls.append(command[1:])
        await trio.sleep(5)
        if not self.failure:
            (self.homes / command[2]).mkdir(parents=True)
        return self.failure

    def set_up(self, shell: Shell, count: int = 1, options: str = "rw,owner-at=1") -> None:
        shell.start_cluster([PLAIN] * count)
        define(shell, "homes", self.homes, f"create_program={self.program}", options=options)


@pytest.fixture
def filer(tmp_path: Path, monkeypatch) -> Filer:
    filer = Filer(tmp_path)
    monkeypatch.setattr(simulated_host, "EDGES", dataclasses.replace(simulated_host.EDGES, run_home_program=filer.run))
    return filer


@with_shell
def test_program_runs_once_for_concurrent_requests(shell: Shell, filer: Filer) -> None:
    filer.set_up(shell, 3)
    spec = build_site(SiteRequest(backend=KEY, user="ana", application="demo", home="ana/home"), Catalogue()).container

    async def post_all() -> None:
        async with trio.open_nursery() as nursery:
            for name, host in shell.cluster.hosts.items():
                nursery.start_soon(post_site, shell, "ana", 1, "", name)
                nursery.start_soon(host.call, host.base.new_homes.provide, "ana", spec)

    shell.call(post_all)
    assert shell.ok("site", "show", KEY, "--json").json["phase"] == "awake"
    assert filer.calls == [["ana", "ana/home"]]


@with_shell
def test_failure_of_the_program_is_the_sites_reason(shell: Shell, filer: Filer) -> None:
    filer.set_up(shell)
    filer.failure = "the filer is full (exit code 3)"
    assert filer.failure in site(shell)["reason"]
    assert len(filer.calls) == 1
    filer.failure = ""
    shell.advance(120)
    assert site(shell)["phase"] == "awake"


@with_shell
def test_program_gets_only_plain_names_and_must_be_protected(shell: Shell, filer: Filer) -> None:
    filer.set_up(shell, options="rw,owner-at=2")
    assert "do not start with" in site(shell, home="-o/ana/home")["reason"]
    assert "must be bob" in site(shell, user="bob", home="pool/ana/home")["reason"]
    filer.program.chmod(0o777)
    assert "other users can change it" in site(shell, user="eve", home="pool/eve/home")["reason"]
    filer.program.chmod(0o755)
    shell.ok("settings", "set", "host-volume/homes", f"create_program={filer.program.copy_into(filer.homes)}")
    assert "jobs could change it" in site(shell, user="kim", home="pool/kim/home")["reason"]
    assert filer.calls == []


@pytest.mark.parametrize("options", ["rw,owner-at=1", "rw,create,owner-at=1"])
@with_shell
def test_home_that_has_existed_is_never_created(shell: Shell, filer: Filer, options: str) -> None:
    (filer.homes / "ana/home").mkdir(parents=True)
    (filer.homes / "bob/home").mkdir(parents=True)
    filer.set_up(shell, 2, options)
    assert site(shell)["phase"] == "awake"
    shell.ok("site", "rm", KEY)
    shell.api().post(
        "/v1/sites?asleep=1", {"backend": "b:u:bob:1", "user": "bob", "application": "demo", "home": "bob/home"}
    )
    shell.advance(130)
    for user in ("ana", "bob"):
        shutil.rmtree(filer.homes / user)
    (filer.homes / "eve").mkdir()

    for fields in ({}, {"user": "bob"}, {"instance": 2, "home": "ana/home/www"}):
        assert "has existed and is missing" in site(shell, **fields)["reason"]
    assert filer.calls == []
    assert not (filer.homes / "ana").exists()


@with_shell
def test_program_does_not_run_while_the_volume_is_unavailable(shell: Shell, filer: Filer) -> None:
    filer.set_up(shell)
    assert site(shell)["phase"] == "awake"
    shell.ok("site", "sleep", KEY)
    backed_up = {record.key for record in backed_up_records(shell.cluster.hosts["n1"].base.store)}
    assert backed_up >= {"host-settings/host-volume/homes", "known-homes/ana/home"}
    filer.homes.rename(filer.homes.with_name("hidden"))
    assert "No such file" in site(shell, user="bob")["reason"]

    directory(filer.homes)  # A mount point without its share, as on a restored host.
    shell.advance(CHECKED_S)
    assert site(shell, user="eve")["phase"] == "starting"
    assert "is empty, but had homes" in shell.ok("events", "--kind", "volume.unavailable").out
    assert filer.calls == [["ana", "ana/home"]]
