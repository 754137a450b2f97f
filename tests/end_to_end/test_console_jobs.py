"""The console's job pages, in a real browser that reaches real agents over TLS."""

import base64
import io
import json
import tarfile
from collections.abc import Iterator
from typing import Any

import pytest

from tests.end_to_end.agents import AgentProcess, Agents
from tests.end_to_end.browser import BROWSER, Browser
from tests.end_to_end.canned_cluster import CannedCluster
from tests.waiting import eventually

pytestmark = pytest.mark.skipif(BROWSER is None, reason="no chromium (on Debian: apt-get install chromium)")
RESULTS = "[aria-label=Results]"
LEDGER_JOBS = 10


@pytest.fixture(scope="module")
def n1(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentProcess]:
    resources = {"n2": 'cpu_milli = 1000\nmemory_bytes = "1G"\nextra = { gpu = "1" }'}
    agents = Agents(tmp_path_factory.mktemp("agents"), 2, resources=resources, fails_fast=False)
    with agents["n1"].config.open("a") as config:
        config.write(f"[scheduler]\nhistory_jobs_max = {LEDGER_JOBS}\n")
    try:
        agents.start()
        yield agents["n1"]
    finally:
        agents.end()


@pytest.fixture(scope="module")
def browser(n1: AgentProcess) -> Iterator[Browser]:
    with Browser() as browser:
        browser.call("Security.setIgnoreCertificateErrors", ignore=True)  # It lacks the cluster's authority.
        browser.open(n1.url.replace("http:", "https:") + "/console/")
        enter(browser, "#token", n1.token)
        browser.run("document.getElementById('token').form.requestSubmit()")
        browser.until("!!document.querySelector('.verdict')")
        assert browser.run("location.protocol") == "https:"
        yield browser
        assert [error for error in browser.console_errors if "Failed to load resource" not in error] == []


def visit(browser: Browser, view: str) -> None:
    browser.run(f"location.hash = {json.dumps(f'#/{view}')}")


def enter(browser: Browser, selector: str, value: str) -> None:
    field = f"document.querySelector({json.dumps(selector)})"
    browser.until(f"!!{field}")
    browser.run(f"{field}.value = {json.dumps(value)}")
    for event in ("input", "change"):
        browser.run(f"{field}.dispatchEvent(new Event('{event}', {{bubbles: true}}))")


def until_column(browser: Browser, within: str, name: str, *values: object) -> None:
    cells = f"[...document.querySelectorAll('{within} td')].filter(cell => cell.dataset.label === {json.dumps(name)})"
    browser.until(f"{cells}.map(cell => cell.innerText).join() === {json.dumps(','.join(map(str, values)))}")


def run(node: AgentProcess, script: str, **body: Any) -> int:
    job = node.submit(argv=["sh", "-c", script], **body)
    eventually("it finishes", lambda: node.get(f"/v1/jobs/{job}")["state"] not in ("pending", "running"))
    return job


def assert_fits_a_phone(browser: Browser) -> None:
    browser.resize(390, 900)
    assert browser.run("document.documentElement.scrollWidth <= innerWidth")
    browser.resize(1280, 900)


def test_results_of_a_sweep_are_sorted_and_plotted(n1, browser):
    values = [["0.1", "adam", "10"], ["0.001", "sgd", "NaN"], ["0.01", "sgd", "9"], ["1", "<b>x", "-2.5e-1"]]
    script = """printf '{"loss": %s, "state": "a, b", "a|#b": 12345678901234567891}' $0"""
    values = [[*row, str(size)] for size, row in enumerate(values, 20)]
    rows = {"columns": ["rate", "method", "seen", "size"], "values": values, "resources": {"memory": "{size}M"}}
    job = n1.submit(name="grid", argv=["sh", "-c", script, "{seen}"], rows=rows)
    visit(browser, f"jobs/{job}")
    until_column(browser, RESULTS, "loss", "10", "NaN", "9", "-2.5e-1")
    until_column(browser, RESULTS, "result.state", *["a, b"] * 4)
    until_column(browser, RESULTS, "a|#b", *["12345678901234567891"] * 4)
    browser.click(f"{RESULTS} th a[href*='result.loss']")
    until_column(browser, RESULTS, "task", 1, 3, 4, 2)
    browser.click(f"{RESULTS} th a[href*='result.loss']")
    until_column(browser, RESULTS, "task", 4, 3, 1, 2)
    enter(browser, "[name=log]", "x")
    assert browser.run("document.querySelector('.points').getAttribute('d')") == "M150 0h0M0 10h0M300 100h0"
    assert browser.text(".scatter .x-axis").split() == ["0.01", "0.1", "1"]
    assert "omits 1 task" in browser.text(".scatter")
    assert_fits_a_phone(browser)
    enter(browser, "[name=x]", "parameter.method")
    assert browser.text(".scatter .x-axis").split() == ["<b>x", "adam", "sgd"]
    browser.click(f"{RESULTS} [aria-label='Output of task 4']")
    browser.until_text("of 23 MiB allocated", "[aria-label='Resource use']")


def test_results_of_100_000_tasks_are_paged(n1, browser):
    rows = {"columns": ["n"], "values": [[str(number * 7 % 100_000)] for number in range(100_000)]}
    job = n1.submit(argv=["true"], rows=rows, queueing={"hold": True})
    visit(browser, f"jobs/{job}?sort=-parameter.n")
    until_column(browser, RESULTS, "n", *range(99_999, 99_979, -1))
    browser.click(f"{RESULTS} .pager [data-key=Last]")
    until_column(browser, RESULTS, "n", *range(19, -1, -1))
    visit(browser, "submit")
    n1.cancel(job)


def test_reruns_are_one_history(n1, browser, tmp_path):
    script = f"echo job $FOFOCA_JOB_ID; [ -e {tmp_path}/fixed -o $FOFOCA_TASK_INDEX != 1 ] && echo '{{\"ok\": 1}}'"
    first = run(n1, script, array="0-2")
    (tmp_path / "fixed").touch()
    (second,) = n1.post(f"/v1/jobs/{first}/rerun", {"failed": True})["jobs"].values()
    visit(browser, f"jobs/{first}?task=1")
    browser.until_text(f"Job {first} succeeded", "h1")
    until_column(browser, "[aria-label=Runs]", "state", "failed", "succeeded")
    until_column(browser, RESULTS, "ok", 1, 1, 1)
    browser.until_text(f"job {second}", "#log")
    assert "Rerun failed" not in browser.text("main")
    assert_fits_a_phone(browser)

    enter(browser, "[data-act=task]", "2")
    browser.until_text(f"job {first}", "#log")
    assert browser.run("location.hash").endswith("task=2")
    browser.click("[aria-label=Tasks] [aria-label='Output of task 1']")
    browser.until_text(f"job {second}", "#log")
    assert browser.run("document.querySelector('[data-act=task]').value") == "1"

    browser.click(f"[aria-label='Only run {first}']")
    browser.until_text("failed", "h1")
    browser.until_text(f"job {first}", "#log")
    until_column(browser, RESULTS, "ok", 1, "", 1)


def test_cancelling_a_job_cancels_its_rerun(n1, browser, tmp_path):
    first = run(n1, f"[ -e {tmp_path}/again ] && sleep 600", name="twice")
    (tmp_path / "again").touch()
    (second,) = n1.post(f"/v1/jobs/{first}/rerun", {"failed": True})["jobs"].values()
    visit(browser, f"jobs/{first}")
    browser.until_text(f"Job {first} running", "h1")
    browser.click("[data-act=cancel]")
    browser.confirm("twice")
    assert n1.wait(second)["state"] == "cancelled"


def test_output_follows_a_retry(n1, browser, tmp_path):
    job = n1.submit(argv=["sh", "-c", f"[ -e {tmp_path}/fixed ] && echo works || ! echo broken"], retries=100)
    eventually("it backs off", lambda: (task := n1.task(job))["attempt"] > 1 and task["state"] == "pending")
    visit(browser, f"jobs/{job}")
    browser.until_text("broken", "#log")
    (tmp_path / "fixed").touch()
    browser.until_text("succeeded", "h1")
    browser.until("document.getElementById('log').innerText.trim() === 'works'")


def test_exclusive_gang_shows_its_members_and_their_allocation(n1, browser):
    job = run(n1, "echo on $FOFOCA_NODE; sleep 1", gang={"nodes": 2}, queueing={"exclusive": True})
    nodes = [task["node"] for task in n1.get(f"/v1/jobs/{job}")["tasks"]]
    visit(browser, f"jobs/{job}?task=1")
    until_column(browser, "[aria-label=Tasks]", "node", *nodes)
    browser.until_text(f"on {nodes[1]}", "#log")
    browser.until_text("of 1 allocated", "[aria-label='Resource use']")


def test_form_requests_gpu_memory(n1, browser):
    visit(browser, "submit")
    enter(browser, "[name=gpuMemory]", "512")
    enter(browser, "[name=command]", "true")
    browser.click("form .primary")
    browser.until_text("512 MiB", "[aria-label=Definition]")
    n1.cancel(browser.run("location.hash").rpartition("/")[2])


def test_shared_period_is_the_same_in_another_time_zone(browser):
    browser.call("Emulation.setTimezoneOverride", timezoneId="Asia/Tokyo")
    visit(browser, "queue/all?within=range")
    enter(browser, "[name=to]", "2020-01-01T09:00")
    browser.until_text("No matching jobs")
    shared = browser.run("location.hash").removeprefix("#/")
    visit(browser, "submit")
    browser.until_text("Submit a job", "h1")
    browser.call("Emulation.setTimezoneOverride", timezoneId="America/New_York")
    visit(browser, shared)
    assert browser.until("document.querySelector('[name=to]')?.value") == "2019-12-31T19:00"
    enter(browser, "[name=within]", "")
    browser.until("!document.querySelector('[name=to]')")
    assert browser.run("location.hash") == "#/queue/all"


def test_filter_finds_a_state_that_only_the_page_shows():
    with CannedCluster(4) as cluster, Browser() as browser:
        browser.open(f"{cluster.url}#/volumes?filter=Unused")
        until_column(browser, "main", "state", "unused")


def test_archived_job_is_found_and_has_its_artifacts(n1, browser):
    job = run(n1, "echo kept | tee out", name="ancient", files={"artifacts": ["out"]})
    for _ in range(3 * LEDGER_JOBS):
        n1.cancel(n1.submit(argv=["true"], queueing={"hold": True}))
    eventually("it is archived", lambda: job not in [each["id"] for each in n1.get("/v1/jobs?archived=0")])
    visit(browser, "queue")
    browser.until_text("Waiting", "[aria-current=page]:is(.tabs *)")
    enter(browser, "#filter", str(job))
    browser.until_text("ancient", "[data-key=exact]")
    browser.until_text("ancient", "tbody")
    browser.click("[data-key=exact] a")
    browser.until_text("kept", "#log")

    browser.run(
        "HTMLAnchorElement.prototype.click = () => {}; URL.createObjectURL = blob => (globalThis.saved = blob, '')"
    )
    browser.click("[data-act=artifacts]")
    browser.until("!!globalThis.saved")
    archive = base64.b64decode(browser.run("saved.bytes().then(bytes => btoa(String.fromCharCode(...bytes)))"))
    browser.run("delete HTMLAnchorElement.prototype.click")
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        assert files.extractfile("out").read() == b"kept\n"

    browser.click(".skip")
    assert browser.run("[location.hash, document.activeElement.id]") == [f"#/jobs/{job}", "main"]
    browser.click("main a[href*=queue]")
    assert browser.until("document.getElementById('filter')?.value") == str(job)
