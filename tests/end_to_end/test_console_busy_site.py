"""The console answers ten everyday questions on a site with 20,000 waiting jobs, for an operator and for a user.

FOFOCA_TEST_BACKLOG selects a smaller backlog, which must be a multiple of 4 and at least 400.
"""

import json
import os
import re
from collections.abc import Iterator

import pytest

from tests.end_to_end.browser import BROWSER, Browser
from tests.end_to_end.busy_site import ACCOUNTS, MIB, OPERATOR, BusySite, busy_site, visit
from tests.waiting import HANG_S, eventually

pytestmark = pytest.mark.skipif(BROWSER is None, reason="no chromium (on Debian: apt-get install chromium)")
BACKLOG = int(os.environ.get("FOFOCA_TEST_BACKLOG", "20000"))
PER_USER = BACKLOG // len(ACCOUNTS)
WAITING = {OPERATOR: BACKLOG + 5, "ana": PER_USER + 4}
QUEUED_IN_BATCH = 3 * PER_USER + 2


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BusySite]:
    with busy_site(tmp_path_factory.mktemp("site"), BACKLOG) as site:
        yield site


@pytest.fixture(scope="module", params=[OPERATOR, "ana"], ids=["operator", "user"])
def user(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def browser(site: BusySite, user: str) -> Iterator[Browser]:
    with Browser() as browser:
        site.log_in(browser, user)
        yield browser
        assert [error for error in browser.console_errors if "Failed to load resource" not in error] == []


def rows(browser: Browser, within: str = "main") -> list[dict[str, str]]:
    """Return the text of each table row by column."""
    cells = "Object.fromEntries([...row.cells].map(cell => [cell.dataset.label, cell.innerText.trim()]))"
    return list(browser.run(f"[...document.querySelectorAll('{within} tbody tr')].map(row => {cells})"))


def column(browser: Browser, name: str) -> list[str]:
    return [row[name] for row in rows(browser)]


def tooltips(browser: Browser, selector: str) -> str:
    return str(browser.run(f"[...document.querySelectorAll('{selector} title')].map(tip => tip.textContent).join()"))


def fill(browser: Browser, **values: str) -> None:
    for name, value in values.items():
        browser.run(f"document.querySelector('[name={name}]').value = {json.dumps(value)}")


def test_head_of_the_queue_comes_first(browser, user):
    visit(browser, "queue")
    assert browser.text("caption") == f"{WAITING[user]:,} jobs waiting, in scheduling order"
    batch = [(row["name"], row["place"]) for row in rows(browser) if row["partition"] == "batch" and row["place"]]
    assert batch[:2] == [("next-in-line", f"1 of {QUEUED_IN_BATCH:,}"), ("runner-up", f"2 of {QUEUED_IN_BATCH:,}")]
    assert ("finetune" in column(browser, "name")) == (user == OPERATOR)
    assert browser.run("[...document.querySelectorAll('tbody tr')].every(row => row.offsetHeight < 40)")
    browser.click(".pager [data-key=Last]")
    browser.until_text(f"to {WAITING[user]:,} of {WAITING[user]:,}", ".pager")
    browser.click(".notice a")
    browser.until_text("1 job waiting", "caption")
    assert column(browser, "name") == ["too-large"]


def test_waiting_job_has_a_reason_and_an_expected_start(site, browser):
    visit(browser, f"jobs/{site.jobs['runner-up']}")
    explanation = browser.text("[aria-label=Explanation]")
    assert f"2 of {QUEUED_IN_BATCH:,}" in explanation
    assert "partition batch" in explanation
    assert "cpu" in explanation.lower()
    assert "constraint" not in explanation
    browser.until("document.body.innerText.includes('Expected start: in about')", 3 * HANG_S)
    visit(browser, "queue/waiting?filter=runner-up")
    browser.until_text("(", "td[data-label='expected start']")
    expected = r"in about \d.* \(\d.* (to \d.*|or later) by estimated run times.*\)"
    assert re.fullmatch(expected, column(browser, "expected start")[0])


def test_first_page_shows_who_uses_the_cluster(browser, user):
    visit(browser, "cluster")
    assert browser.text(".verdict") == "✓ The cluster is healthy"
    assert browser.text(".finding[data-key='job failed'] b") == "1"
    assert browser.text(".finding[data-key='job unschedulable'] b") == "1"
    assert browser.text(".finding[data-key='jobs waiting'] b") == f"{WAITING[user]:,}"
    batch, gpu, _ = rows(browser, "[aria-label=Partitions]")
    assert (batch["free cores"], gpu["free GPUs"]) == ("0 of 8", "0 of 4")
    users = {row["user"]: row for row in rows(browser, "[aria-label=Users]")}
    assert (users["ana"]["running"], users["ana"]["waiting"]) == ("2", f"{WAITING['ana']:,}")
    assert 0 < float(users["ana"]["fair share"]) <= 1
    if user == OPERATOR:
        assert (users["ben"]["cores"], users["carla"]["GPUs"], gpu["waiting"]) == ("8", "4", f"{PER_USER + 1:,}")
    else:
        assert list(users) == ["ana"]


def test_nodes_without_free_memory_or_gpus_look_busy(site, browser):
    eventually("n4 reports its use", lambda: site.agents["n2"].node("n4")["used"]["memory_bytes"] > 190 * MIB)
    visit(browser, "cluster?as=table&sort=-memory used")
    fullest = next(row for row in rows(browser) if "memory used" in row)
    assert fullest["node"] == "n4"
    assert 74 <= int(fullest["memory used"].split()[0]) <= 95
    visit(browser, "cluster")
    assert "gpu 4/4" in browser.text(".tile.heat-10[data-key=n3]")
    assert "n4" in browser.text(".tile:is(.heat-7, .heat-8, .heat-9) b")


def test_past_of_a_node_includes_array_tasks(browser, user):
    visit(browser, "queue/ended?node=n2&within=3600")
    assert column(browser, "name") == ["survey"]
    visit(browser, "queue/ended?node=n2&to=2020-01-01T00:00")
    assert "No matching jobs." in browser.text("main")
    visit(browser, "timeline")
    past = tooltips(browser, ".lane[data-key=n2] .is-succeeded")
    assert sum(map(int, re.findall(r"survey \(ana\): (\d+)", past))) == 20
    assert "sweep" in tooltips(browser, ".lane[data-key=n4] .is-failed")
    assert "next-in-line" in tooltips(browser, ".is-planned")
    assert ("climate" in tooltips(browser, ".is-running")) == (user == OPERATOR)
    visit(browser, "timeline?partition=gpu")
    assert browser.run("[...document.querySelectorAll('.lane a')].map(link => link.innerText)") == ["n3"]


def test_old_workflow_shows_its_progress(browser):
    visit(browser, "workflows?filter=align&state=running")
    assert column(browser, "progress") == ["1 of 3 steps succeeded"]
    browser.click("tbody a")
    browser.until("document.querySelector('.step.is-running')?.dataset.key === 'align'")
    browser.click("main a[href*='workflow=']")
    browser.until_text("3 jobs", "caption")


def test_failures_of_an_array_are_grouped_by_cause(site, browser):
    visit(browser, f"jobs/{site.jobs['sweep']}")
    causes = {row["last line"]: row["tasks"] for row in rows(browser, "[aria-label=Failures]")}
    assert causes == {"input file is missing": "3", "matrix is singular": "2"}
    for task, line in ((4, "matrix is singular"), (1, "input file is missing")):
        browser.click(f"[aria-label=Failures] [aria-label='Output of task {task}']")
        browser.until_text(line, "#log")


def test_failed_elements_are_rerun_with_more_memory(site, browser, user):
    site.sweep_fix.touch()
    visit(browser, f"jobs/{site.jobs['sweep']}")
    browser.click("[data-act=rerunFailed]")
    browser.until("document.getElementById('dialog').open")
    if user == OPERATOR:  # A rerun would leave no failures for the next user.
        browser.run("document.getElementById('dialog').close()")
        return
    fill(browser, memory="12")
    browser.confirm()
    browser.until_text("succeeded", "h1")
    assert rows(browser, "[aria-label=Runs]")[-1]["tasks"] == "5 succeeded"
    assert "12 MiB" in browser.text("[aria-label=Definition]")


def test_service_is_found_through_its_tab(browser):
    browser.click("#nav [data-key=services]")
    browser.click("tbody a[href*='services/ana/shop']")
    browser.until_text("1 of 1 instances ready")
    assert "n4" in browser.text("tbody")


def test_job_is_submitted_with_partition_account_and_gpu(site, browser, user):
    visit(browser, "submit")
    fill(browser, name="from-form", command="true", gpus="1", partition="gpu", account="physics")
    browser.click("form .primary")
    browser.until_text("pending", "h1")
    job = browser.run("location.hash").rpartition("/")[2]
    try:
        visit(browser, "queue/waiting?partition=gpu&account=physics")
        [row] = rows(browser)
        assert (row["job"], row["owner"], row["requests"]) == (job, user, "1 CPU, 256 MiB, 1 gpu")
    finally:
        site.request(user, "DELETE", f"/v1/jobs/{job}")


def test_search_and_sort_cover_all_jobs(site, browser):
    visit(browser, "queue/all?first=100")
    browser.press("/")
    browser.type("survey")
    browser.until("document.querySelector('caption')?.innerText === '1 job'")
    assert column(browser, "job") == [str(site.jobs["survey"])]
    assert browser.run("[location.hash, document.activeElement.id]") == ["#/queue/all?filter=survey", "filter"]
    visit(browser, "queue/all?sort=name")
    assert column(browser, "name")[0] == "align"
    visit(browser, "queue/all?owner=<b>no one")
    assert "<b>no one" in browser.text("main [role=alert]")
    assert "Clear the filters" in browser.text(".filters")
