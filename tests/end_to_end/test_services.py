"""Test a service on a lab of three nodes: the interface that programs rely on, and that changes and failures drop no
request.
"""

import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import DEFAULT_LAB, FOFOCA, TIMEOUT_FACTOR, CommandLine, eventually
from tests.end_to_end.docker import images
from tests.end_to_end.load import Load
from tests.end_to_end.transcript import run_transcript

pytestmark = [pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())), pytest.mark.slow]

SERVE = 'mkdir /tmp/www; echo "version $V $(hostname)" >/tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www'


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 3)
    yield fofoca
    fofoca("lab", "down")


def deploy(lab: CommandLine, version: int, command: str = SERVE) -> tuple[int, str]:
    ran = lab(
        *("service", "deploy", "web", "--image", "busybox", "--replicas", 3, "--publish", "8088:8080"),
        *("--cpu", "100m", "--memory", "32M", "--health-http", "8080/", "--env", f"V={version}"),
        *("--", "sh", "-c", command),
    )
    return ran.code, ran.err


def show(lab: CommandLine) -> dict[str, Any]:
    service: dict[str, Any] = lab.ok("service", "show", "web", "--json").json
    return service


def wait_for_routes(load: Load, nodes: set[str], version: int) -> None:
    """Nodes update their routes independently, so a fast rollout can end before a request reaches its version."""
    text = f"version {version}"
    eventually(f"{nodes} respond with {text}", lambda: all(load.latest_response(node) == text for node in nodes))


def test_concurrent_changes_through_different_nodes_all_take_effect(lab: CommandLine) -> None:
    def on_each_node(*words: str, last: list[str]) -> None:
        commands = [("lab", "exec", f"n{n}", "--", "fofoca", *words, argument) for n, argument in enumerate(last, 1)]
        with ThreadPoolExecutor() as threads:
            list(threads.map(lambda command: lab.ok(*command), commands))

    lab.ok("service", "deploy", "merged", "--image", "busybox", "--cpu", "10m", "--memory", "16M", "--", "sleep", "999")
    on_each_node("service", "deploy", "merged", "--detach", "--stop-grace=0", "--env", last=["A=1", "B=1", "C=1"])
    lab.ok("service", "deploy", "merged")
    assert lab.ok("exec", "merged", "--", "sh", "-c", "echo $A$B$C").out == "111\n"
    lab.ok("service", "rm", "merged")
    on_each_node("settings", "set", "user/merged", last=["shares=2", "tasks_max=3", "cpu_max=4"])
    (user,) = lab.ok("settings", "show", "--json").json
    assert (user["shares"], user["resources_max"]) == (2, {"tasks": 3, "cpu": 4})


def test_only_one_of_concurrent_deployments_gets_a_port(lab: CommandLine) -> None:
    def deploy_through(node: str) -> Any:
        options = ("--detach", "--image=busybox", "--cpu=10m", "--memory=16M", "--stop-grace=0", "--publish=8099:80")
        return lab("lab", "exec", node, "--", "fofoca", "service", "deploy", f"on-{node}", *options, "--", "sleep", 999)

    nodes = ("n1", "n2", "n3")
    with ThreadPoolExecutor() as threads:
        results = list(threads.map(deploy_through, nodes))
    for node, result in zip(nodes, results, strict=True):
        if result.code == 0:
            lab.ok("service", "rm", f"on-{node}")
    assert sum("already published" in result.err for result in results) == 2


def test_no_request_fails_during_rollout_rollback_drain_and_controller_loss(lab: CommandLine) -> None:
    assert deploy(lab, 1)[0] == 0
    first = show(lab)
    assert (first["name"], first["version"], first["state"]) == ("web", 1, "healthy")
    nodes = {instance["node"] for instance in first["instances"]}
    assert nodes == {"n1", "n2", "n3"}
    assert {instance["version"] for instance in first["instances"]} == {1}

    with Load(lab, ("n1", "n2", "n3")) as load:
        assert deploy(lab, 2)[0] == 0
        wait_for_routes(load, nodes, 2)
        assert {instance["version"] for instance in show(lab)["instances"]} == {2}
        code, stderr = deploy(lab, 3, "exit 3")
        assert (code, "exit code 3" in stderr, show(lab)["version"]) == (1, True, 2)
        lab.ok("service", "rollback", "web")
        assert show(lab)["version"] == 1
        wait_for_routes(load, nodes, 1)

        controller = first["keeper"]
        drained = next(node for node in ("n2", "n3") if node != controller)
        lab.ok("drain", drained)
        eventually(
            "its instances are elsewhere",
            lambda: (
                drained not in {instance["node"] for instance in show(lab)["instances"]}
                and show(lab)["state"] == "healthy"
            ),
        )
        lab.ok("lab", "kill", controller)
        eventually("another node keeps it", lambda: show(lab)["keeper"] != controller)
        assert deploy(lab, 4)[0] == 0
        wait_for_routes(load, nodes - {controller}, 4)
        results = load.stop()
    assert (results["bad"], results["statuses"]) == ([], [200])
    assert results["seen"] == ["version 1", "version 2", "version 4"]
    lab.ok("lab", "start", controller)
    lab.ok("uncordon", drained)
    eventually("the former keeper follows", lambda: {instance["version"] for instance in show(lab)["instances"]} == {4})


def test_new_requests_succeed_when_controllers_host_fails(lab: CommandLine) -> None:
    lab("service", "rm", "web")
    assert deploy(lab, 5)[0] == 0
    controller = show(lab)["keeper"]
    assert controller in {instance["node"] for instance in show(lab)["instances"]}
    others = [node for node in ("n1", "n2", "n3") if node != controller]
    with Load(lab, others) as load:
        lab.ok("lab", "kill", "--host", controller)
        eventually("another keeps it", lambda: show(lab)["keeper"] != controller and show(lab)["state"] == "healthy")
        results = load.stop()
    lab.ok("lab", "start", controller)
    assert [error for error in results["bad"] if error.startswith("connecting")] == []
    assert len(results["bad"]) <= len(others), "only what was under way there"
    assert results["statuses"] == [200]


def test_service_name_resolves_to_instances_and_removal_stops_them(lab: CommandLine) -> None:
    assert deploy(lab, 5)[0] == 0
    job = lab.submit(
        "--image", "busybox", "--cpu", "50m", "--memory", "16M", "--", "wget", "-qO-", "http://web.fofoca:8080/"
    )
    lab.ok("wait", job)
    assert lab.ok("logs", job).out.startswith("version ")
    jobs = [instance["job"] for instance in show(lab)["instances"]]
    lab.ok("service", "rm", "web")
    assert "Service 'web' not found" in lab("service", "show", "web").err
    eventually("its instances end", lambda: {lab.job(job_id)["state"] for job_id in jobs} == {"cancelled"})


def test_service_can_publish_port_53_without_breaking_container_dns(lab: CommandLine) -> None:
    serve = ("--image", "busybox", "--cpu", "50m", "--", "httpd", "-f", "-p", 53, "-h", "/etc")
    lab.ok("service", "deploy", "names", "--publish", 53, "--publish", "53/udp", *serve)
    probe = ("lab", "exec", "n2", "--", "curl", "-sm5", "--noproxy", "*", "http://10.78.0.1:53/hostname")
    assert eventually("it answers", lambda: lab(*probe).out).startswith("job")
    assert lab.ok("exec", "names", "--", "wget", "-qO-", "http://names:53/hostname").out.startswith("job")
    lab.ok("service", "rm", "names")


CHECKED = """
name: checked
services:
  db:
    image: checked
    command: [sh, -c, "sleep 2; httpd -p 80 -h /srv; ${THEN:-rm /tmp/unwell}; exec sleep 999"]
    healthcheck: {interval: 300ms, start_period: "${START:-60s}", retries: 1}
    ports: ["8089:81"]
  app:
    image: busybox
    command: [sh, -c, "wget -qO- http://db/hello; exec sleep 999"]
    depends_on: {db: {condition: service_healthy}}
"""


def test_image_health_check_gates_dependents_and_stops_nothing(
    lab: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def db() -> dict[str, Any]:
        (instance,) = lab.ok("service", "show", "db", "--json").json["instances"]
        return dict(instance)

    # The first check can run before the command's first step, so the image itself must make that check fail.
    entries = (images.directory("tmp", mode=0o1777), images.file("tmp/unwell", user=1000))
    monkeypatch.setitem(images.IMAGES, "checked", images.IMAGES["checked"]._replace(entries=entries))
    lab.ok("image", "import", "checked", dict(images.archives(tmp_path, "checked"))["checked"])
    (file := tmp_path / "compose.yaml").write_text(CHECKED)
    lab.ok("service", "deploy", "--file", file, "--detach")
    first = db()
    assert first["ready"], "though nothing listens at its published port"
    assert eventually("it has asked", lambda: lab("logs", "app").out).endswith("hello\n")

    never_healthy = CommandLine(lab.lab, {"THEN": "true", "START": "4s"})
    ran = never_healthy("service", "deploy", "--file", file)
    assert (ran.code, "failed: exit code 1. It was rolled back to version 1" in ran.err) == (1, True), ran.err

    lab.ok("exec", first["job"], "--", "touch", "/tmp/unwell")
    eventually("it is unhealthy", lambda: lab.ok("service", "show", "db", "--json").json["instances"][0]["unhealthy"])
    assert lab.ok("exec", "app", "--", "wget", "-qO-", "http://db/hello").out == "hello\n"
    assert lab.task(first["job"])["previous"] == []

    file.write_text(CHECKED.replace("8089:81", "8090:81"))
    ran = never_healthy("service", "deploy", "--file", file, "--project", "other")
    assert (ran.code, "other-db is unhealthy but still running: exit code 1" in ran.err) == (1, True), ran.err
    assert "other-app" not in lab.ok("service", "ls").out
    lab.ok("service", "rm", "checked-db", "checked-app", "other-db")


@pytest.fixture
def type_line(fofoca: CommandLine, tmp_path: Path) -> Iterator[Callable[[str], str]]:
    """Yield a function that runs a new user's shell command in a checkout with a separate lab, and returns its output.

    Background commands write their output to the file `behind`.
    """
    (tmp_path / ".venv").mkdir()
    (tmp_path / ".venv/bin").symlink_to(Path(FOFOCA).parent)
    environment = {**fofoca.full_environment(), **DEFAULT_LAB, "FOFOCA_LAB": f"{fofoca.lab}t"}

    def run(line: str) -> str:
        line = f"({line.removesuffix('&')}) >behind 2>&1 &" if line.endswith("&") else line
        ran = subprocess.run(
            ["bash", "-c", f"PATH=$PWD/.venv/bin:$PATH; {line}"], env=environment, cwd=tmp_path, capture_output=True,
            text=True, check=False, timeout=120 * TIMEOUT_FACTOR,
        )  # fmt: skip
        assert ran.returncode == 0, (line, ran.stderr)
        return ran.stdout

    yield run
    subprocess.run([FOFOCA, "lab", "down"], env=environment, capture_output=True, check=False)


def test_manuals_service_tutorial_works_as_documented(type_line: Callable[[str], str], tmp_path: Path) -> None:
    def run(line: str) -> str:
        if line.startswith("fofoca service rm"):
            assert (tmp_path / "behind").read_text() == "", "no request failed until then"
        return type_line(line)

    assert run_transcript("docs/guides/services.md", run, lambda name, text: None) == 16
