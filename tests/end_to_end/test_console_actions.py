"""Diagnose and fix problems through the web console, in a real browser against a real agent."""

import json
import shlex
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest

from tests.end_to_end.agents import AgentProcess, Agents
from tests.end_to_end.browser import BROWSER, Browser
from tests.end_to_end.command_line import eventually

pytestmark = pytest.mark.skipif(BROWSER is None, reason="no chromium (on Debian: apt-get install chromium)")
SMALL = {"cpu_milli": 10, "memory_bytes": 1 << 20}


@pytest.fixture(scope="module")
def n1(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentProcess]:
    agents = Agents(tmp_path_factory.mktemp("agents"), 1)
    try:
        agents.start()
        yield agents["n1"]
    finally:
        agents.end()


@pytest.fixture(scope="module")
def browser(n1: AgentProcess) -> Iterator[Browser]:
    with Browser() as browser:
        browser.open(f"{n1.url}/console/")
        browser.until(f"(field => field && (field.value = '{n1.token}'))(document.getElementById('token'))")
        browser.run("document.getElementById('token').form.requestSubmit()")
        browser.until("!!document.querySelector('.verdict')")
        yield browser
        assert [error for error in browser.console_errors if "Failed to load resource" not in error] == []


def put(node: AgentProcess, path: str, **body: Any) -> None:
    request = urllib.request.Request(node.url + path, json.dumps({**SMALL, **body}).encode(), method="PUT")
    request.add_header("authorization", f"Bearer {node.token}")
    urllib.request.urlopen(request, timeout=30).close()


def visit(browser: Browser, view: str) -> None:
    browser.run(f"location.hash = '#/{view}'")


def fill(browser: Browser, name: str, value: str) -> None:
    browser.until(f"(field => field && (field.value = {json.dumps(value)}))(document.querySelector('[name={name}]'))")


def test_broken_service_is_diagnosed_and_rolled_back(n1, browser, tmp_path):
    def deploy(version: int, script: str) -> None:
        put(n1, "/v1/services/shop", argv=["sh", "-c", script])
        wanted = {"version": version, "state": "healthy", "ready": 1}
        eventually("the version runs", lambda: wanted.items() <= n1.get("/v1/services/shop").items())

    deploy(1, "exec sleep 600")
    deploy(2, f"until [ -e {tmp_path}/break ]; do sleep 0.1; done; echo cannot reach the database; exit 3")
    (tmp_path / "break").touch()
    eventually("the service is down", lambda: n1.get("/v1/services/shop")["state"] == "degraded")
    visit(browser, "cluster")
    browser.click(".problem[data-key^=service-] a")
    browser.until_text("exit code 3", "[aria-label='Last failure']")
    browser.until_text("cannot reach the database", "[aria-label='Last failure']")
    browser.click("[data-act=rollback]")
    browser.confirm()
    browser.until_text("Version 1, 1 of 1 instances ready")
    browser.until_text("healthy", "h1")
    browser.click("[data-act=stop]")
    browser.confirm("shop")
    browser.until_text("stopped", "h1")


def test_job_that_blocks_the_queue_is_found_and_cancelled(n1, browser):
    hog = n1.submit(name="hog", argv=["sleep", "600"], cpu_milli=900, time_limit_s=900)
    eventually("the first job runs", lambda: n1.task(hog)["state"] == "running")
    blocked = n1.submit(name="blocked", argv=["true"], cpu_milli=500)
    huge = n1.submit(name="huge", argv=["true"], cpu_milli=64_000)
    visit(browser, "queue")
    browser.until_text("requests 64 cores", f"tr[data-key='{huge}']")
    browser.until_text("1 unschedulable job", ".notice")
    browser.click(f"tr[data-key='{blocked}'] .why-link")
    browser.until_text("cpu", "[aria-label=Explanation]")
    browser.click("[aria-label=Explanation] a[href='#/scheduler']")
    browser.until_text("blocked", "[aria-label=Timeline]")
    browser.run("document.querySelector('g.is-running').dispatchEvent(new Event('click', {bubbles: true}))")
    browser.until_text(str(hog), "h1")
    browser.until_text("0.9 requested", "[aria-label='Resource use']")
    assert n1.get(f"/v1/jobs/{hog}/usage")[-1]["memory_bytes"] > 0
    browser.click("[data-act=cancel]")
    browser.until("!!document.querySelector('#dialog[open] [value=yes]:disabled')")
    browser.confirm("hog")
    assert n1.wait(blocked)["state"] == "succeeded"
    n1.cancel(huge)


def test_leaving_a_held_job_declines_its_open_dialog(n1, browser):
    job = n1.submit(name="later", argv=["true"], queueing={"begin_unix_s": 4e9})
    n1.post(f"/v1/jobs/{job}/hold", {})
    visit(browser, f"jobs/{job}")
    browser.until_text("held by", "[aria-label=Explanation]")
    assert "occupy the nodes" not in browser.text("[aria-label=Explanation]")
    browser.click("[data-act=cancel]")
    browser.until("document.getElementById('dialog').open")
    visit(browser, "cluster")
    browser.until("!document.getElementById('dialog').open")
    assert n1.get(f"/v1/jobs/{job}")["state"] == "pending"
    n1.cancel(job)


def test_submitted_array_is_rerun_with_only_its_failed_tasks(n1, browser, tmp_path):
    script = f"echo 'a  b' >/dev/null; [ -e {tmp_path}/fixed ] || [ $FOFOCA_TASK_INDEX != 1 ] # {'long ' * 30}"
    visit(browser, "submit")
    for name, value in {"name": "sweep", "command": script, "cpu": "0.1", "array": "three"}.items():
        fill(browser, name, value)
    browser.click("form .primary")
    browser.until_text("array", "form [role=alert]")
    fill(browser, "array", "0-2")
    browser.click("form .primary")
    browser.until("!!document.querySelector('[data-act=rerunFailed]')")
    assert shlex.split(browser.text(".command code")) == ["sh", "-c", script]
    (tmp_path / "fixed").touch()
    browser.click("[data-act=rerunFailed]")
    browser.confirm()
    browser.until_text("succeeded", "h1")
    rerun = n1.get("/v1/jobs/" + browser.run("location.hash").rpartition("/")[2])
    assert [task["index"] for task in rerun["tasks"]] == [1]


def test_workflow_graph_shows_rerun_of_failed_step(n1, browser, tmp_path):
    steps = {
        "build": {"job": {**SMALL, "argv": ["sh", "-c", "echo 1 > out"], "files": {"artifacts": ["out"]}}},
        "check": {"job": {**SMALL, "argv": ["test", "-e", f"{tmp_path}/fixed"]}, "needs": ["build"]},
    }
    jobs = n1.post("/v1/workflows", {"jobs": steps})["jobs"]
    assert n1.wait(jobs["check"])["state"] == "failed"
    (tmp_path / "fixed").touch()
    visit(browser, "workflows")
    browser.click("tbody a[href*='workflows/']")
    browser.click("[data-act=rerunFailed]")
    browser.confirm()
    browser.until_text("2 of 2 steps succeeded")
    assert browser.run("['.step', '.edge'].map(each => document.querySelectorAll(each).length)") == [2, 1]
    visit(browser, f"jobs/{jobs['build']}")
    browser.run("HTMLAnchorElement.prototype.click = async function () { globalThis.saved = this.download }; 0")
    browser.click("[data-act=artifacts]")
    assert browser.until("globalThis.saved") == f"job-{jobs['build']}-task-0.tar"
    browser.run("delete HTMLAnchorElement.prototype.click")


def test_schedule_is_run_now_and_removed(n1, browser):
    put(n1, "/v1/schedules/report", argv=["true"], every="0 0 1 1 *")
    visit(browser, "schedules")
    browser.click("[data-act=run]")
    browser.confirm()
    browser.until_text("succeeded", "tbody")
    browser.click("[data-act=remove]")
    browser.confirm("report")
    browser.until_text("There are no schedules.")
