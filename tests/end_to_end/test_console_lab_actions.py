"""Click the console's actions on objects that need containers, in a real browser against a lab."""

import shutil
from urllib.parse import urlsplit

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.browser import BROWSER, Browser
from tests.end_to_end.command_line import eventually

pytestmark = pytest.mark.skipif(BROWSER is None or bool(lxc_problems()), reason="needs chromium and containers")
SMALL = ("--image", "busybox", "--cpu", "10m", "--memory", "16M", "--stop-grace", "0s")
PROJECT = "name: shop\nservices: {{web: {{image: busybox, command: sleep {}, stop_grace_period: 0s, restart: always}}}}"


@pytest.fixture(scope="module")
def lab(fofoca):
    fofoca.ok("lab", "up", "--nodes", 2)
    fofoca.ok("node", "cordon", "n2")  # It only stores backups.
    yield fofoca
    fofoca("lab", "down")


@pytest.fixture(scope="module")
def act(lab):
    """Return a function that clicks an action on a page, confirms it, and waits until the cluster has accepted it."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("DISPLAY", "WAYLAND_DISPLAY"):  # The command would open the desktop's browser.
            patch.delenv(name, raising=False)
        link = lab.ok("lab", "console").out.strip()
    with Browser(host=urlsplit(link).hostname) as browser:
        browser.open(link)

        def click(page: str, action: str, name: str = "", *, within: str = "") -> None:
            browser.run("location.hash = '#/images'")  # A page loads at once only when it is opened.
            browser.until_text("Images", "h1")
            browser.run(f"location.hash = '#/{page}'")
            browser.click(f"{within} [data-act={action}]")
            browser.confirm(name)

        browser.until_text("Cluster", "h1")
        yield click
        assert [error for error in browser.console_errors if "Failed to load resource" not in error] == []


def listed_by(lab, noun: str) -> list:
    return lab.ok(noun, "ls", "--json").json


def until(lab, noun: str, **wanted) -> None:
    """Wait until the last object in a list has the wanted fields. Without any, wait until the list is empty."""

    def matches() -> bool:
        listed = listed_by(lab, noun)
        return bool(listed) and wanted.items() <= listed[-1].items() if wanted else not listed

    eventually(f"{noun}: {wanted}", matches)


def test_project_actions(lab, act, tmp_path):
    for seconds in (600, 700):
        (tmp_path / "compose.yaml").write_text(PROJECT.format(seconds))
        lab.ok("compose", "-f", tmp_path / "compose.yaml", "up")
    for action, name, wanted in [
        ("rollback", "", {"command": ["sleep", "600"], "state": "healthy"}),
        ("stop", "shop", {"replicas": 0}),
        ("start", "", {"ready": 1}),
        ("remove", "shop", {}),
    ]:
        act("projects", action, name)
        until(lab, "service", **wanted)
        until(lab, "operation", state="succeeded")


def test_service_and_volume_actions(lab, act):
    lab.ok("service", "deploy", "web", *SMALL, "--volume", "data:/data", "--", "sleep", 600)
    for action, name, wanted in [
        ("restart", "", {"version": 2, "state": "healthy"}),
        ("stop", "web", {"replicas": 0}),
        ("scale", "", {"ready": 1}),
        ("stop", "web", {"replicas": 0}),
        ("start", "", {"ready": 1}),
        ("remove", "web", {}),
    ]:
        act("services/lab/web", action, name)
        until(lab, "service", **wanted)
    until(lab, "volume", used_by=[])
    act("volumes", "remove", "data")
    until(lab, "volume")


def test_container_node_and_operation_actions(lab, act):
    lab.ok("container", "create", "box", *SMALL, "--", "sleep", 600)
    for action, name in [("start", ""), ("snapshot", ""), ("restart", ""), ("stop", "box")]:
        act("containers", action, name)
        until(lab, "operation", kind=action, state="succeeded")
    act("cluster/n1", "cordon")
    eventually("it is cordoned", lambda: not lab.nodes()["n1"]["accepting"])
    act("containers", "start")
    until(lab, "operation", kind="start", state="running")
    act("operations", "cancel")
    until(lab, "operation", state="cancelled")
    act("cluster/n1", "drain", "n1")
    eventually("it is drained", lambda: lab.nodes()["n1"]["draining"])
    act("cluster/n1", "uncordon")
    until(lab, "container", state="running")


def test_job_and_schedule_actions(lab, act):
    job = int(lab.ok("submit", "--name", "once", *SMALL, "--", "sleep", 600).out)
    until(lab, "job", id=job, state="running")
    act(f"jobs/{job}", "requeue", "once")
    eventually("it runs again", lambda: lab.job(job)["tasks"][0]["attempt"] == 2)
    lab.ok("job", "cancel", "once")
    until(lab, "job", id=job, state="cancelled")
    act(f"jobs/{job}", "rerun")
    until(lab, "job", name="once", state="running")
    lab.ok("schedule", "create", "--every", "0 0 1 1 *", "--name", "yearly", *SMALL, "--", "true")
    for action in ("pause", "resume"):
        act("schedules", action)
        until(lab, "schedule", paused=action == "pause")


def test_site_actions(lab, act):
    headers = ("Host: a.example", "X-User: ana", "X-Backend: b:u:ana:1", "X-Application: demo;port=8080")
    request = f"curl -sf {' '.join(f'-H {header!r}' for header in headers)} $FOFOCA_DOOR/"
    lab.ok("lab", "exec", "n1", "--", "sh", "-c", request)
    (first,) = listed_by(lab, "site")
    act("sites", "restart")
    eventually("it is replaced", lambda: listed_by(lab, "site")[0]["job"] != first["job"])
    for action, phase in [("sleep", "asleep"), ("wake", "awake")]:
        act("sites", action)
        until(lab, "site", phase=phase)
    act("sites", "remove", first["key"])
    until(lab, "site")


@pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic")
def test_ingress_and_backup_actions(lab, act):
    lab.ok("service", "deploy", "idle", *SMALL, "--replicas", 0, "--ingress", "idle.example:80", "--", "true")
    lab.ok("service", "rm", "idle")
    act("ingress", "release", "idle.example")
    until(lab, "ingress")
    lab.ok("run", *SMALL, "--volume", "saved:/d", "--", "touch", "/d/file")
    lab.ok("volume", "backup", "set", "saved", "--every", "never")
    lab.ok("volume", "backup", "create", "saved")
    act("backups", "restore", "saved", within="tr[data-key='lab/saved']")  # Automatic backups can add rows.
    until(lab, "operation", kind="restore", state="succeeded")
