"""A service on a lab of three nodes: its contract with programs, and no failed request whatever becomes of it."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.factory import lxc_obstacles
from tests.end_to_end.command_line import FOFOCA, PATIENCE, CommandLine, eventually
from tests.end_to_end.docker.images import archives
from tests.end_to_end.load import Load
from tests.end_to_end.transcript import follow

pytestmark = [pytest.mark.skipif(bool(lxc_obstacles()), reason="; ".join(lxc_obstacles())), pytest.mark.slow]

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


def test_a_service_changes_goes_back_drains_and_loses_its_keeper_without_a_failed_request(lab: CommandLine) -> None:
    assert deploy(lab, 1)[0] == 0
    first = show(lab)
    assert (first["name"], first["version"], first["state"]) == ("web", 1, "healthy")
    assert {each["node"] for each in first["instances"]} == {"n1", "n2", "n3"}
    assert {each["version"] for each in first["instances"]} == {1}

    with Load(lab, ("n1", "n2", "n3")) as load:
        assert deploy(lab, 2)[0] == 0
        assert {each["version"] for each in show(lab)["instances"]} == {2}
        code, why = deploy(lab, 3, "exit 3")
        assert (code, "exit code 3" in why, show(lab)["version"]) == (1, True, 2)
        lab.ok("service", "rollback", "web")
        assert show(lab)["version"] == 1

        keeper = first["keeper"]
        drained = next(node for node in ("n2", "n3") if node != keeper)
        lab.ok("drain", drained)
        eventually(
            "its instances are elsewhere",
            lambda: (
                drained not in {each["node"] for each in show(lab)["instances"]} and show(lab)["state"] == "healthy"
            ),
        )
        lab.ok("lab", "kill", keeper)
        eventually("another node keeps it", lambda: show(lab)["keeper"] != keeper)
        assert deploy(lab, 4)[0] == 0
        answers = load.end()
    assert (answers["bad"], answers["statuses"]) == ([], [200])
    assert answers["seen"] == ["version 1", "version 2", "version 4"]
    lab.ok("lab", "start", keeper)
    lab.ok("uncordon", drained)
    eventually("the former keeper follows", lambda: {each["version"] for each in show(lab)["instances"]} == {4}, 90)


def test_every_new_request_is_answered_when_the_keepers_host_is_lost(lab: CommandLine) -> None:
    lab("service", "rm", "web")
    assert deploy(lab, 5)[0] == 0
    keeper = show(lab)["keeper"]
    assert keeper in {each["node"] for each in show(lab)["instances"]}
    others = [node for node in ("n1", "n2", "n3") if node != keeper]
    with Load(lab, others) as load:
        lab.ok("lab", "kill", "--host", keeper)
        eventually("another keeps it", lambda: show(lab)["keeper"] != keeper and show(lab)["state"] == "healthy")
        answers = load.end()
    lab.ok("lab", "start", keeper)
    assert [each for each in answers["bad"] if each.startswith("connecting")] == []
    assert len(answers["bad"]) <= len(others), "only what was under way there"
    assert answers["statuses"] == [200]


def test_its_name_leads_to_its_instances_and_it_ends(lab: CommandLine) -> None:
    assert deploy(lab, 5)[0] == 0
    job = lab.submit(
        "--image", "busybox", "--cpu", "50m", "--memory", "16M", "--", "wget", "-qO-", "http://web.fofoca:8080/"
    )
    lab.ok("wait", job)
    assert lab.ok("logs", job).out.startswith("version ")
    jobs = [each["job"] for each in show(lab)["instances"]]
    lab.ok("service", "rm", "web")
    assert "no service web" in lab("service", "show", "web").err
    eventually("its instances end", lambda: {lab.job(each)["state"] for each in jobs} == {"cancelled"})


def test_a_service_has_the_port_of_names_at_every_node_and_containers_still_get_theirs(lab: CommandLine) -> None:
    serve = ("--image", "busybox", "--cpu", "50m", "--", "httpd", "-f", "-p", 53, "-h", "/etc")
    lab.ok("service", "deploy", "names", "--publish", 53, "--publish", "53/udp", *serve)
    ask = ("lab", "exec", "n2", "--", "curl", "-sm5", "--noproxy", "*", "http://10.78.0.1:53/hostname")
    assert eventually("it answers", lambda: lab(*ask).out).startswith("job")
    assert lab.ok("exec", "names", "--", "wget", "-qO-", "http://names:53/hostname").out.startswith("job")
    lab.ok("service", "rm", "names")


CHECKED = """
name: checked
services:
  db:
    image: checked
    command: [sh, -c, "touch /tmp/unwell; sleep 2; httpd -p 80 -h /srv; ${THEN:-rm /tmp/unwell}; exec sleep 999"]
    healthcheck: {interval: 300ms, start_period: 4s, retries: 1}
    ports: ["8089:81"]
  app:
    image: busybox
    command: [sh, -c, "wget -qO- http://db/hello; exec sleep 999"]
    depends_on: {db: {condition: service_healthy}}
"""


def test_an_images_own_check_says_when_others_start_and_ends_nothing(lab: CommandLine, tmp_path: Path) -> None:
    def db() -> dict[str, Any]:
        (instance,) = lab.ok("service", "show", "db", "--json").json["instances"]
        return dict(instance)

    lab.ok("image", "import", "checked", dict(archives(tmp_path, "checked"))["checked"])
    (file := tmp_path / "compose.yaml").write_text(CHECKED)
    lab.ok("service", "deploy", "--file", file, "--detach")
    first = db()
    assert first["ready"], "though nothing listens at its published port"
    assert eventually("it has asked", lambda: lab("logs", "app").out).endswith("hello\n")

    never_well = CommandLine(lab.lab, {"THEN": "true"})
    ran = never_well("service", "deploy", "--file", file)
    assert (ran.code, "given up: exit code 1; version 1 runs on" in ran.err) == (1, True), ran.err

    lab.ok("exec", first["job"], "--", "touch", "/tmp/unwell")
    eventually("it is unhealthy", lambda: lab.ok("service", "show", "db", "--json").json["instances"][0]["unhealthy"])
    assert lab.ok("exec", "app", "--", "wget", "-qO-", "http://db/hello").out == "hello\n"
    assert lab.task(first["job"])["previous"] == []

    ran = never_well("service", "deploy", "--file", file, "--project", "other", "--publish", "8090:81")
    assert (ran.code, "other-db is unhealthy, and runs on: exit code 1" in ran.err) == (1, True), ran.err
    assert "other-app" not in lab.ok("service", "ls").out
    lab.ok("service", "rm", "checked-db", "checked-app", "other-db")


@pytest.fixture
def type_line(fofoca: CommandLine, tmp_path: Path) -> Iterator[Callable[[str], str]]:
    """Types a newcomer's lines in a checkout, with a lab of his own, and returns what each prints.

    What goes on in the background prints to the file `behind`.
    """
    (tmp_path / ".venv").mkdir()
    (tmp_path / ".venv/bin").symlink_to(Path(FOFOCA).parent)
    environment = {**fofoca.full_environment(), "FOFOCA_LAB": f"{fofoca.lab}t"}

    def run(line: str) -> str:
        line = f"({line.removesuffix('&')}) >behind 2>&1 &" if line.endswith("&") else line
        ran = subprocess.run(
            ["bash", "-c", f"PATH=$PWD/.venv/bin:$PATH; {line}"], env=environment, cwd=tmp_path, capture_output=True,
            text=True, check=False, timeout=120 * PATIENCE,
        )  # fmt: skip
        assert ran.returncode == 0, (line, ran.stderr)
        return ran.stdout

    yield run
    subprocess.run([FOFOCA, "lab", "down"], env=environment, capture_output=True, check=False)


def test_the_ten_minutes_of_the_manual_are_as_it_says(type_line: Callable[[str], str], tmp_path: Path) -> None:
    def run(line: str) -> str:
        if line.startswith("fofoca service rm"):
            assert (tmp_path / "behind").read_text() == "", "no request failed until then"
        return type_line(line)

    assert follow("docs/services.md", run, lambda name, text: None) == 16


def test_the_readmes_ten_minutes_are_as_it_says(type_line: Callable[[str], str]) -> None:
    def run(line: str) -> str:
        said = type_line(line)
        if "--host" in line:
            eventually("its instance is elsewhere", lambda: "n2 is lost" in type_line("fofoca service show web"))
            eventually("all is well", lambda: "healthy" in type_line("fofoca service show web"))
        return said

    assert follow("README.md", run, lambda name, text: None) == 11
