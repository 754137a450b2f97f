"""The console's states and dialogs agree with what the cluster does, in a real browser against a lab."""

from urllib.parse import urlsplit

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.browser import BROWSER, Browser
from tests.end_to_end.command_line import eventually

pytestmark = pytest.mark.skipif(BROWSER is None or bool(lxc_problems()), reason="needs chromium and containers")
SMALL = ("--image", "busybox", "--cpu", "10m", "--memory", "16M", "--stop-grace", "0s")
CHANGES = "[aria-label='Drains and releases']"


@pytest.fixture(scope="module")
def lab(fofoca):
    fofoca.ok("lab", "up", "--nodes", 3)
    yield fofoca
    fofoca("lab", "down")


@pytest.fixture(scope="module")
def browser(lab):
    with pytest.MonkeyPatch.context() as patch:
        for name in ("DISPLAY", "WAYLAND_DISPLAY"):  # The command would open the desktop's browser.
            patch.delenv(name, raising=False)
        link = lab.ok("lab", "console").out.strip()
    with Browser(host=urlsplit(link).hostname) as browser:
        browser.open(link)
        browser.until_text("Cluster", "h1")
        yield browser
        assert [error for error in browser.console_errors if "Failed to load resource" not in error] == []


def visit(browser: Browser, page: str) -> None:
    browser.run(f"location.hash = '#/{page}'")


def instances(lab, name: str) -> dict[str, int]:
    shown = lab.ok("service", "show", name, "--json").json
    return {instance["node"]: instance["job"] for instance in shown["instances"] if instance["ready"]}


def test_paused_release_is_shown_with_its_own_cause(lab, browser):
    assert lab("service", "deploy", "web", *SMALL, "--", "sh", "-c", "exit 3").code == 1
    visit(browser, "services/lab/web")
    browser.until_text("No healthy version yet")
    assert "Roll back" not in browser.text("main")
    lab.ok("service", "deploy", "web", *SMALL, "--", "sleep", 600)
    assert lab("service", "deploy", "web", "--", "sh", "-c", "exit 3").code == 1
    assert lab("service", "deploy", "web", "--failure-action", "pause", "--", "sh", "-c", "exit 4").code == 1
    browser.until_text("failed, paused", "h1")
    browser.until_text("version 4 failed: exit code 4", "[aria-label=Status]")
    assert "1 of 1 instances ready, 0 updated" in browser.text("main")
    visit(browser, "cluster")
    browser.until_text("exit code 4", ".problem[data-key^=service-]")
    visit(browser, "operations")
    browser.until_text("release 4 of lab/web", CHANGES)
    visit(browser, "services")
    browser.until_text("failed, paused", "table")
    lab.ok("service", "rm", "web")


def test_cordon_keeps_a_global_service_and_a_drain_ends(lab, browser):
    lab.ok("service", "deploy", "everywhere", *SMALL, "--global", "--", "sleep", 600)
    job = int(lab.ok("submit", *SMALL, "--constraint", "node=n3", "--", "sleep", 600).out)
    eventually("it runs", lambda: len(instances(lab, "everywhere")) == 3 and lab.job(job)["state"] == "running")
    before = instances(lab, "everywhere")
    visit(browser, "cluster/n2")
    browser.click("[data-act=cordon]")
    browser.until_text("Running tasks continue", "#dialog")
    browser.confirm()
    browser.until_text("alive, cordoned", "h1")

    visit(browser, "cluster/n3")
    browser.until_text("n3", "h1")
    browser.click("[data-act=drain]")
    browser.confirm("n3")
    browser.until_text("alive, draining", "h1")
    # The controller has counted the nodes since the cordon when it has noticed the later drain.
    eventually("it has left n3", lambda: lab.ok("service", "show", "everywhere", "--json").json["replicas"] < 3)
    assert instances(lab, "everywhere") == {node: before[node] for node in ("n1", "n2")}
    visit(browser, "operations")
    browser.until_text("drain of n3", CHANGES)
    assert "no task is left" not in browser.text(CHANGES)

    visit(browser, "cluster/n3")
    browser.click("[data-act=drain]")
    browser.until("(field => field && (field.value = '0'))(document.querySelector('#dialog[open] [name=minutes]'))")
    browser.confirm("n3")
    browser.until_text("alive, drained", "h1")
    visit(browser, "operations")
    browser.until_text("no task is left", CHANGES)
    lab.ok("job", "cancel", job)
    lab.ok("service", "rm", "everywhere")
    lab.ok("node", "uncordon", "n2", "n3")


def test_drain_warns_of_a_volume_and_moves_it(lab, browser):
    lab.ok("volume", "create", "data", "--node", "n2")
    lab.ok("service", "deploy", "db", *SMALL, "--volume", "data:/data", "--", "sleep", 600)
    visit(browser, "cluster/n2")
    browser.click("[data-act=drain]")
    browser.until_text("no other node can run them: lab/db", "#dialog")
    browser.click("[name=move]")
    browser.until_text("stopped meanwhile: lab's volume data", "#dialog")
    assert "go down" not in browser.text("#dialog")
    browser.confirm("n2")
    eventually("it has moved", lambda: set(instances(lab, "db")) - {"n2"})
    lab.ok("service", "rm", "db")


def test_failed_host_shows_where_its_tasks_went(lab, browser):
    lab.ok("node", "cordon", "n1", "n2")
    lab.ok("container", "create", "box", *SMALL, "--", "sleep", 600)
    lab.ok("container", "start", "box")
    job = int(lab.ok("submit", "--name", "moved", *SMALL, "--", "sleep", 600).out)
    eventually("it runs", lambda: lab.job(job)["state"] == "running")
    lab.ok("node", "uncordon", "n2")
    lab.ok("lab", "kill", "n3", "--host")
    eventually("it has moved", lambda: lab.job(job)["tasks"][0]["node"] == "n2", 120)
    visit(browser, "cluster/n3")
    browser.until_text("moved\trunning\tn2", "[aria-label='Lost tasks']")
    browser.click("[data-act=cordon]")
    browser.until_text("when the host returns", "#dialog")
    browser.confirm()
    browser.until_text("failed, cordoned", "h1")
    visit(browser, "timeline?window=300")
    browser.until("!!document.querySelector('[data-key=n3] g.is-lost')")
    browser.until_text("lost", ".legends")
    visit(browser, "services/lab/box")
    browser.until_text("box down", "h1")
