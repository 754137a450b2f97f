"""Stopped system containers count when the next one is placed."""

import os
from collections import Counter
from pathlib import Path

import pytest

from node.containers.allocations.container_spec import allocation_of
from node.containers.allocations.resources import allowances
from node.volumes import directories
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

HOSTS = [HostSpec(config={"files": {"own_volumes_bytes": 4 << 30}})] * 3


def create(shell: Shell, name: str, *options: str) -> None:
    shell.ok("container", "create", name, "--image", "busybox", "--cpu", "100m", *options, "--", "sleep", "1000")


@with_shell
def test_stopped_containers_are_placed_so_that_all_can_start(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok("node", "cordon", "n3")
    for name in ("one", "two", "three", "four"):
        create(shell, name, "--memory", "5G")
    containers = {container["name"]: container["node"] for container in shell.ok("container", "ls", "--json").json}
    assert containers["one"] != containers["two"]
    assert Counter(containers.values()) == {"n1": 2, "n2": 2}, "a shortage is shared, and a cordoned node gets none"
    shell.ok("container", "start", "one", "two")


def lxc_directory(path: Path) -> Path:
    (path / "rootfs/sbin").mkdir(parents=True)
    (path / "rootfs/sbin/init").write_bytes(os.urandom(9 << 20))
    (path / "data").mkdir()
    (path / "config").write_text(
        f"lxc.rootfs.path = {path}/rootfs\nlxc.mount.entry = {path}/data mnt none bind 0 0\nlxc.start.auto = 1\n"
    )
    return path


@with_shell
def test_import_never_advises_deleting_the_volume_of_a_stopped_container(shell: Shell, tmp_path: Path) -> None:
    shell.start_cluster(HOSTS[:1])
    create(shell, "old", "--volume", "old_mnt:/mnt", "--volume", "new_mnt:/srv")
    lxc = lxc_directory(tmp_path)
    assert "already have a container" in shell("container", "create", "old", "--lxc-config", lxc).err
    refusal = shell("container", "create", "new", "--lxc-config", lxc).err
    assert "the volume new_mnt exists, and old uses it. Choose another name." in refusal
    assert shell.ok("volume", "ls").out.count("old (stopped)") == 3


@with_shell
def test_import_refuses_a_root_above_its_limit(shell: Shell, tmp_path: Path) -> None:
    shell.start_cluster(HOSTS[:1])
    refusal = shell("container", "create", "big", "--lxc-config", lxc_directory(tmp_path), "--root-size", "8M").err
    assert "and --root-size is 8M" in refusal
    assert "lxc.start.auto = 1. Not applied" in refusal
    assert shell.ok("container", "ls", "--json").json == []


@pytest.mark.parametrize(
    ("policy", "options", "amounts"),
    [
        ("bursting=true", (), (32, 512)),
        ("bursting=false", (), (512, 512)),
        ("bursting=true", ("--memory", "1G"), (1024, 1024)),
        ("bursting=true", ("--limit-memory", "16M"), (16, 16)),
    ],
)
@with_shell
def test_imported_memory_limit_reserves_little(shell: Shell, tmp_path: Path, policy, options, amounts) -> None:
    shell.start_cluster(HOSTS[:1])
    shell.ok("settings", "set", "policy/default", policy)
    lxc = lxc_directory(tmp_path)
    (lxc / "config").write_text(f"lxc.rootfs.path = {lxc}/rootfs\nlxc.cgroup2.memory.max = 512M\n")
    shell.ok("container", "create", "box", "--lxc-config", lxc, *options)
    shell.ok("container", "start", "box")
    (job,) = shell.ok("job", "ls", "--json").json
    (run,) = shell.running(job["id"])
    assert (allocation_of(run.spec).spec.request.memory_bytes >> 20, run.spec.memory_bytes >> 20) == amounts


@with_shell
def test_container_that_no_node_can_run_gets_the_reason(shell: Shell) -> None:
    shell.start_cluster(HOSTS[:1])
    options = ("--image", "busybox", "--rlimit", "nofile=99999999", "--", "sleep", "1000")
    refusal = shell("container", "create", "box", *options).err
    assert "nofile" in refusal or "resource limit" in refusal
    assert "quota" not in refusal
    assert shell.ok("container", "ls", "--json").json == []


@with_shell
def test_failure_of_one_container_does_not_skip_the_others(shell: Shell) -> None:
    shell.start_cluster(HOSTS[:1])
    create(shell, "good")
    create(shell, "idle")
    shell.ok("container", "start", "good")
    assert shell("container", "rm", "good", "idle").code == 1
    assert shell("container", "rm", "good").code == 2
    assert [container["name"] for container in shell.ok("container", "ls", "--json").json] == ["good"]


@with_shell
def test_root_above_its_limit_is_explained_once(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    async def size_of(_path: Path) -> int:
        return 218 << 20

    abilities = allowances._file_abilities
    monkeypatch.setattr(allowances, "_file_abilities", lambda features: [*abilities(features), "root-size"])
    shell.start_cluster(HOSTS[:1])
    create(shell, "big", "--root-size", "100M")
    create(shell, "good")
    monkeypatch.setattr(directories, "size_of", size_of)
    started = shell("container", "start", "big", "good")
    assert (started.code, started.out) == (1, "good: running\n")
    assert started.err.count("its limit is 100M") == 1
    shown = shell.ok("container", "show", "big").out
    assert f"root_limit_bytes: {100 << 20}" in shown
    assert "reason: its files take 218M, and its limit is 100M" in shown
