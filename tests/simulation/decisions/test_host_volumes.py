"""Tasks wait for a host volume that is unavailable, and sites avoid a host that does not share `homes`."""

import shutil
from pathlib import Path

import pytest

from node.volumes import host_volumes
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.edges import guard

KEY = "b:u:ana:1"
CHECKED_S = 20


@pytest.fixture(autouse=True)
def file_server(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(guard, "SHARED_DIRECTORIES", (str(tmp_path),))


def host(path: Path, options: str = "", name: str = "homes") -> HostSpec:
    volumes = {name: f"{path}:rw,create,owner-at=1{options}"}
    return HostSpec(config={"files": {"own_volumes_bytes": 1 << 30, "volumes": volumes}})


def directory(path: Path, *entries: str) -> Path:
    path.mkdir(mode=0o700)
    for entry in entries:
        (path / entry).mkdir()
    return path


def wake_site(shell: Shell) -> None:
    body = {"backend": KEY, "user": "ana", "application": "demo;port=8080", "home": "ana/home"}
    shell.api().post("/v1/sites", body)
    shell("site", "wake", KEY)
    shell.advance(CHECKED_S)


def site_node(shell: Shell) -> str:
    return shell.ok("site", "show", KEY, "--json").json.get("node") or ""


def events(shell: Shell, kind: str) -> str:
    return shell.ok("events", "--kind", kind).out


@with_shell
def test_tasks_wait_for_an_unavailable_host_volume(shell: Shell, tmp_path: Path) -> None:
    shell.start_cluster([host(tmp_path / "homes"), HostSpec(config={"files": {"own_volumes_bytes": 1 << 30}})])
    options = ("--image", "busybox", "--volume", "homes/admin:/h")
    job = shell.submit(*options, "--", "sleep", "1000")
    shell.ok("service", "deploy", "web", "--detach", *options, "--", "sleep", "1000")
    wake_site(shell)
    for words in (("job", job), ("service", "show", "web"), ("site", "show", KEY)):
        assert f"the volume homes is unavailable: {tmp_path}/homes: No such file" in shell.ok(*words).out
    assert "homes" not in shell.ok("volume", "ls").out
    assert "host volume homes is unavailable" in events(shell, "volume.unavailable")

    directory(tmp_path / "homes")
    shell.wait_for_task(job, "running")
    wake_site(shell)
    assert site_node(shell) == "n1"
    assert "available again" in events(shell, "volume.available")


@pytest.mark.parametrize(("kind", "leftovers"), [("ext4", ()), ("nfs4", ("ana",))])
@with_shell
def test_mount_point_is_not_used_while_its_file_system_is_absent(
    shell: Shell, tmp_path: Path, monkeypatch, kind: str, leftovers: tuple[str, ...]
) -> None:
    data = directory(tmp_path / "data", *leftovers)
    mounts = {"/": "ext4", str(data): kind}
    monkeypatch.setattr(host_volumes, "mount_types", lambda: mounts)
    shell.start_cluster([host(data, name="data")])
    shell.advance(CHECKED_S)
    del mounts[str(data)]
    job = shell.submit("--image", "busybox", "--volume", "data/admin:/d", "--", "sleep", "1000")
    for _ in ("while the agent runs", "after its restart"):
        shell.advance(CHECKED_S)
        assert not shell.running(job)
        assert f"{data} ({kind}) is not mounted" in shell.ok("job", job).out
        shell.cluster.hosts["n1"].stop()
        shell.advance(CHECKED_S)
        shell.start_hosts("n1")
    mounts[str(data)] = kind
    shell.wait_for_task(job, "running")


@pytest.mark.parametrize(("sharing", "leftovers"), [(1, ()), (2, ("ana",))])
@with_shell
def test_host_with_other_homes_gets_jobs_but_no_sites(
    shell: Shell, tmp_path: Path, sharing: int, leftovers: tuple[str, ...]
) -> None:
    shared = directory(tmp_path / "shared", "ana")
    shell.start_cluster([host(directory(tmp_path / "other", *leftovers)), *[host(shared)] * sharing])
    shell.advance(CHECKED_S)
    assert shell.ok("nodes").out.count("homes-unshared") == 1
    assert "gets no sites" in events(shell, "volume.unshared")
    others = [f"n{number}" for number in range(2, 2 + sharing)]
    shell.ok("node", "cordon", *others)
    wake_site(shell)
    assert site_node(shell) == ""
    assert "the volume homes is not shared" in shell.ok("site", "show", KEY).out
    shell.wait_for_task(
        shell.submit("--image", "busybox", "--volume", "homes/admin:/h", "--", "sleep", "99"), "running"
    )

    shell.ok("node", "uncordon", *others)
    wake_site(shell)
    assert site_node(shell) in others
    for name in others:
        shell.cluster.hosts[name].power_cut()
    shell.advance(300)
    assert "homes-unshared" in shell.ok("nodes").out


@pytest.mark.parametrize(("options", "entries", "is_reported"), [("", ("ana",), True), (",local", (), False)])
@with_shell
def test_hosts_with_their_own_homes_keep_running_sites(
    shell: Shell, tmp_path: Path, options: str, entries: tuple[str, ...], is_reported: bool
) -> None:
    paths = directory(tmp_path / "one", *entries), directory(tmp_path / "two", "ana")
    shell.start_cluster([host(path, options) for path in paths])
    shell.advance(CHECKED_S)
    shell.ok("node", "cordon", "n2")
    wake_site(shell)
    assert site_node(shell) == "n1"
    assert ("serves sites from other files" in events(shell, "volume.unshared")) == is_reported


def restart_with(shell: Shell, homes: Path) -> None:
    first = shell.cluster.hosts["n1"]
    first.stop()
    shell.advance(CHECKED_S)
    first.spec = host(homes)
    first.config = first._configuration()
    shell.start_hosts("n1")
    shell.advance(CHECKED_S)


@with_shell
def test_host_with_a_copy_of_the_shared_homes_gets_no_sites(shell: Shell, tmp_path: Path) -> None:
    shared = directory(tmp_path / "shared", "ana")
    shell.start_cluster([host(shared)] * 2)
    shell.advance(CHECKED_S)
    assert "homes-unshared" not in shell.ok("nodes").out
    restart_with(shell, shutil.copytree(shared, tmp_path / "copy"))
    assert "gets no sites" in events(shell, "volume.unshared")
    wake_site(shell)
    assert site_node(shell) == "n2"


@with_shell
def test_homes_at_a_new_path_is_used_only_once_it_has_files(shell: Shell, tmp_path: Path) -> None:
    old, new = directory(tmp_path / "old", "ana"), directory(tmp_path / "new")
    shell.start_cluster([host(old)])
    shell.advance(CHECKED_S)
    restart_with(shell, new)
    wake_site(shell)
    assert site_node(shell) == ""
    assert f"is empty, but {old} had files" in events(shell, "volume.unavailable")
    shutil.copytree(old, new, dirs_exist_ok=True)
    shell.advance(CHECKED_S)
    wake_site(shell)
    assert site_node(shell) == "n1"
