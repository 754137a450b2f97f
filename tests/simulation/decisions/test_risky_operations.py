"""Risky operations ask on a terminal, and are refused in scripts unless these pass the risk's option."""

from collections.abc import Callable

import pytest

from fofoca.errors import Conflict
from tests.risks import with_named_options
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

QUESTION = "Continue? [y/N]"
HOSTS = [HostSpec(config={"files": {"own_volumes_bytes": 4 << 30}})] * 2


def run(shell: Shell, words: tuple[str, ...], *, answer: str = "") -> tuple[int, str]:
    """Return a command's exit code and stderr. With an `answer`, it runs on a terminal at which that is typed."""
    user = shell.on_terminal() if answer else shell
    result = user(*words, stdin=answer)
    return result.code, result.err


def check_all_modes(shell: Shell, *words: str, danger: str, has_effect: Callable[[], object]) -> None:
    code, err = run(shell, words, answer="n")
    assert (code, danger in err, QUESTION in err) == (2, True, True), err
    code, err = run(shell, words)
    assert (code, danger in err, QUESTION in err) == (2, True, False), err
    assert not has_effect()
    assert danger not in shell.ok(*with_named_options(words, err)).err
    assert has_effect()


def deploy(name: str, volume: str, *options: str) -> tuple[str, ...]:
    small = "--image", "busybox", "--cpu", "10m", "--memory", "16M", "--constraint", "node=n1", "--stop-grace", "0"
    return "service", "deploy", name, *small, "--volume", f"{volume}:/data", *options, "--", "sleep", "1000"


def replicas(shell: Shell) -> dict[str, int]:
    return {service["name"]: service["replicas"] for service in shell.ok("service", "ls", "--json").json}


def volumes(shell: Shell) -> dict[str, dict]:
    return {volume["name"]: volume for volume in shell.ok("volume", "ls", "--json").json}


@with_shell
def test_scaling_a_service_with_a_writable_volume(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok(*deploy("one", "one"))
    scale = "service", "scale", "one", "2"
    check_all_modes(shell, *scale, danger="write to the volume one", has_effect=lambda: replicas(shell)["one"] == 2)
    shell.ok("service", "scale", "one", 1)
    code, err = run(shell, scale, answer="y")
    assert (code, err.count(QUESTION), "warning" in err, replicas(shell)["one"]) == (0, 1, False, 2), err
    shell.ok("service", "scale", "one", 1)
    assert "shared-volume" in shell(*scale, "--accept-risk", "everything").err
    with pytest.raises(Conflict, match=r"use a client with `accept_risks=\['shared-volume'\]`"):
        shell.client(accept_risks=["in-use"]).scale("one", 2)
    assert shell.client(accept_risks=["in-use", "shared-volume"]).scale("one", 2).replicas == 2
    shell.ok("service", "scale", "one", 1)
    assert shell.client().scale("one", 2, shared_volumes=True).replicas == 2


@with_shell
def test_deploying_two_instances_with_a_writable_volume(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    words = deploy("two", "two", "--replicas", "2")
    check_all_modes(shell, *words, danger="write to the volume two", has_effect=lambda: "two" in volumes(shell))
    assert replicas(shell)["two"] == 2


@with_shell
def test_project_asks_once_before_it_deploys_anything(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    (shell.home / "compose.yaml").write_text(
        "x-s: &s {image: busybox, command: sleep 1000, cpus: 0.01, mem_limit: 16m, stop_grace_period: 0s}\n"
        "services: {a: *s, b: {<<: *s, depends_on: [a], deploy: {replicas: 2}, volumes: ['y:/y']}}\n"
        "volumes: {y: {}}\n"
    )
    compose = "compose", "-p", "asks", "-f", str(shell.home / "compose.yaml")
    code, err = run(shell, (*compose, "up", "--plan"), answer="n")
    assert (code, QUESTION in err, "add --shared-volumes" in err) == (2, False, True), err
    code, err = run(shell, (*compose, "up"), answer="n")
    assert (code, QUESTION in err, "asks-a" in replicas(shell), "asks_y" in volumes(shell)) == (
        2,
        True,
        False,
        False,
    ), err
    code, err = run(shell, (*compose, "up"), answer="y")
    assert (code, err.count(QUESTION), replicas(shell)["asks-b"]) == (0, 1, 2), err
    shell.ok(*compose, "down")


@with_shell
def test_setting_that_strands_a_service_names_it(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok(*deploy("stranded", "stranded"))
    changed = shell.ok("settings", "set", "partition/short", "time_limit_max=10m", "default=true")
    shell.ok("settings", "remove", "partition/short")
    assert "can no longer start or replace instances: " in changed.err
    assert "/stranded" in changed.err


@with_shell
def test_several_settings_that_strand_a_service_name_it(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok(*deploy("stranded", "stranded"))
    change = {"kind": "partition", "name": "short", "fields": {"time_limit_max_s": 600, "default": True}}
    response = shell.api().request("PATCH", "/v1/settings", {"changes": [change]})
    assert [setting["name"] for setting in response.json()] == ["short"]
    assert "/stranded" in response.risk_warnings()[0]


@with_shell
def test_jobs_max_of_an_account_is_enforced(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok("settings", "set", "account/physics", "jobs_max=1")
    submit = "sbatch -H -A physics --wrap true"
    ana = shell.login("ana")
    assert [ana.run(submit).code for _ in range(2)] == [0, 1]


@with_shell
def test_one_writer_can_become_three_readers(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok(*deploy("readers", "readers", "--stop-grace", "10"))
    shell.ok("service", "deploy", "readers", "--replicas", "3", "--volume", "readers:/data:ro")
    assert shell.ok("service", "show", "readers", "--json").json["ready"] == 3


@with_shell
def test_deploying_a_second_writer(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok(*deploy("first", "both"))
    words = deploy("second", "both")
    check_all_modes(
        shell, *words, danger="both write to the volume both", has_effect=lambda: "second" in replicas(shell)
    )


@with_shell
def test_removing_a_volume_that_a_held_job_mounts(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok("wait", shell.submit("--volume", "awaited:/data", "--", "exit", 0))
    job = shell.submit("--hold", "--image", "busybox", "--volume", "awaited:/data", "--", "true")
    words = ("volume", "rm", "awaited")
    danger = f"get an empty one: job {job}"
    check_all_modes(shell, *words, danger=danger, has_effect=lambda: "awaited" not in volumes(shell))


@with_shell
def test_project_is_kept_unless_its_volume_may_be_deleted(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    (shell.home / "compose.yaml").write_text(
        "x-s: &s {image: busybox, command: sleep 1000, cpus: 0.01, mem_limit: 16m, stop_grace_period: 0s}\n"
        "services: {a: {<<: *s, volumes: ['d:/d']}}\n"
        "volumes: {d: {}}\n"
    )
    compose = "compose", "-p", "kept", "-f", str(shell.home / "compose.yaml")
    shell.ok(*compose, "up")
    job = shell.submit("--hold", "--image", "busybox", "--volume", "kept_d:/data", "--", "true")
    danger = f"get an empty one: job {job}."
    check_all_modes(shell, *compose, "down", "-v", danger=danger, has_effect=lambda: "kept-a" not in replicas(shell))
    assert "kept_d" not in volumes(shell)


@with_shell
def test_project_is_kept_while_another_job_uses_its_volume(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    (shell.home / "compose.yaml").write_text(
        "services: {a: {image: busybox, command: sleep 1000, cpus: 0.01, stop_grace_period: 0s, volumes: ['d:/d']}}\n"
        "volumes: {d: {}}\n"
    )
    compose = "compose", "-p", "busy", "-f", str(shell.home / "compose.yaml")
    shell.ok(*compose, "up")
    job = shell.submit("--image", "busybox", "--cpu", "10m", "--volume", "busy_d:/data", "--", "sleep", "1000")
    eventually("both tasks run", lambda: len(volumes(shell)["busy_d"]["used_by"]) == 2)
    code, err = run(shell, (*compose, "down", "-v", "--force"))
    assert (code != 0, f"in use by {job}." in err, "busy-a" in replicas(shell)) == (True, True, True), err
    shell.ok("cancel", job)
    shell.ok(*compose, "down", "-v", "--force")
    assert "busy_d" not in volumes(shell)


@with_shell
def test_removing_a_container_is_not_risky(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok(
        "container", "create", "box", "--image", "busybox", "--cpu", "10m", "--memory", "16M", "--", "sleep", "1000"
    )
    assert "container.box" in volumes(shell)
    assert shell.ok("container", "rm", "box").err == ""
    assert "container.box" not in volumes(shell)


@with_shell
def test_project_is_checked_as_a_whole_against_the_limit_on_unfinished_jobs(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    file = shell.home / "compose.yaml"
    compose = ("compose", "-f", file, "-p", "limited")

    def write(names: str, seconds: int) -> None:
        service = f"image: busybox, mem_limit: 32m, stop_grace_period: 0s, command: sleep {seconds}"
        file.write_text("services:\n" + "".join(f"  {name}: {{{service}}}\n" for name in names))

    shell.ok("settings", "set", "qos/normal", "submitted_jobs_max=3")
    try:
        write("abcd", 998)
        assert "limited to 3 unfinished jobs" in shell(*compose, "up").err
        assert shell.ok("service", "ls", "--json").json == []
        shell.ok(*compose, "up", "a", "b")
        write("abc", 999)
        shell.ok(*compose, "up")
        for name in "abc":  # They have different controllers.
            assert "limited to 3 unfinished jobs" in shell("service", "scale", f"limited-{name}", 2).err
    finally:
        shell(*compose, "down")
        shell("settings", "remove", "qos/normal")


@with_shell
def test_update_keeps_the_old_instance_while_a_limit_forbids_the_new_one(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok("settings", "set", "account/physics", "shares=1")
    shell.ok(*deploy("writer", "data", "--account", "physics"))
    shell.ok("service", "deploy", "web", "--image", "busybox", "--account", "physics", "--", "sleep", "1000")
    changed = shell.ok("settings", "set", "account/physics", "job_resources_max=memory=8M")
    for name in ("web", "writer"):
        shell.api().request("POST", f"/v1/services/{name}/restart", {})
        shell.advance(20)
        status = shell.ok("service", "show", name)
        instances = shell.ok("service", "show", name, "--json").json["instances"]
        assert [instance["version"] for instance in instances if instance["state"] == "running"] == [1]
        assert "limit of account physics" in status.out
        assert f"/{name}" in changed.err

    shell.ok("settings", "set", "account/physics", "job_resources_max=memory=8G")
    shell.advance(30)
    for name in ("web", "writer"):
        assert "version 2, healthy" in shell.ok("service", "show", name).out


@with_shell
def test_name_of_both_a_host_volume_and_a_user_volume_gives_a_warning(shell: Shell) -> None:
    roots = {"data": "/usr", "absent": "/does/not/exist"}
    shell.start_cluster([HostSpec(config={"files": {"own_volumes_bytes": 4 << 30, "volumes": roots}})])

    def warnings(name: str) -> str:
        return shell.ok("submit", "--image", "busybox", "--volume", f"{name}:/d:ro", "--", "true").err

    assert not warnings("data")
    assert not warnings("own/data")
    assert "write own/data" in warnings("data")
    assert "host volume absent is unavailable on n1" in warnings("absent")
    assert not warnings("own/absent")
    for name in roots:
        options = "--plan", "--image", "busybox", "--volume", f"{name}:/d:ro"
        assert f"write own/{name}" in shell("service", "deploy", name, *options, "--", "sleep", "1000").err


@with_shell
def test_refusal_names_a_mistyped_default_account(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok("settings", "set", "account/physics", "shares=1")
    shell.ok("settings", "set", "user/ana", "account=phyiscs")
    assert "default account in the setting user/ana" in shell.login("ana").run("fofoca submit -- true").err


@with_shell
def test_scripts_for_the_previous_release_may_only_turn_the_refusal_on(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok("settings", "set", "safety/default", "refuse_risky=true")
    assert "refuse_risky" not in shell.ok("settings", "show", "safety/default", "--json").out
    assert "always need consent" in shell("settings", "set", "safety/default", "refuse_risky=false").err
    assert "no such field" in shell("settings", "set", "safety/default", "refuse=true").err


@pytest.mark.parametrize("command", ["submit", "workflow", "service"])
@with_shell
def test_missing_subdirectory_can_be_accepted(shell: Shell, command: str) -> None:
    shell.start_cluster(HOSTS)
    shell.ok("wait", shell.submit("--volume", "tree:/data", "--", "exit", 0))
    flow = shell.home / "flow.toml"
    flow.write_text('[jobs.a]\nimage = "busybox"\ncommand = "true"\nvolume = ["tree/typo:/v:ro"]\n')
    words = {
        "submit": ("submit", "--image", "busybox", "--volume", "tree/typo:/v:ro", "--", "true"),
        "workflow": ("submit", "--file", str(flow)),
        "service": deploy("reader", "other", "--volume", "tree/typo:/v:ro"),
    }[command]

    def is_submitted() -> bool:
        return len(shell.ok("jobs", "--json").json) > 1 or bool(replicas(shell))

    check_all_modes(shell, *words, danger="has no directory typo", has_effect=is_submitted)
