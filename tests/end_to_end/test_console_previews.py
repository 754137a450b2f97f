"""The console's dialogs, lists and summaries neither promise nor hide too much, in a real browser against a lab."""

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.browser import BROWSER
from tests.end_to_end.command_line import eventually
from tests.end_to_end.test_console_states import SMALL, browser, lab, visit

__all__ = ["browser", "lab"]
pytestmark = pytest.mark.skipif(BROWSER is None or bool(lxc_problems()), reason="needs chromium and containers")


def test_rollback_is_not_offered_without_an_earlier_healthy_version(lab, browser):
    lab.ok("service", "deploy", "api", *SMALL, "--", "sleep", 600)
    assert lab("service", "deploy", "api", "--", "sh", "-c", "exit 3").code == 1
    visit(browser, "services/lab/api")
    browser.until_text("Version 1, 1 of 1")
    assert "Roll back" not in browser.text("main")
    lab.ok("service", "deploy", "api", "--", "sleep", 601)
    browser.until_text("Version 3, 1 of 1")
    browser.click("[data-act=rollback]")
    assert browser.until("document.querySelector('#dialog[open] select')?.value") == "1"
    browser.click("#dialog [type=button]")
    lab.ok("service", "rm", "api")


def test_dialogs_follow_the_update_order_and_the_mode(lab, browser):
    lab.ok("service", "deploy", "solo", *SMALL, "--stop-first", "--", "sleep", 600)
    visit(browser, "services/lab/solo")
    browser.click("[data-act=restart]")
    browser.until_text("so the service is down meanwhile", "#dialog")
    browser.click("#dialog [type=button]")
    lab.ok("service", "deploy", "everywhere", *SMALL, "--global", "--", "sleep", 600)
    visit(browser, "services/lab/everywhere")
    browser.until_text("everywhere", "h1")
    browser.click("[data-act=restart]")
    browser.until_text("those on cordoned nodes only stop", "#dialog")
    browser.click("#dialog [type=button]")
    browser.click("[data-act=scale]")
    browser.until_text("a global service runs one instance on each node", "body")
    for name in ("solo", "everywhere"):
        lab.ok("service", "rm", name)


def test_running_job_lists_only_its_current_nodes(lab, browser):
    job = lab.submit(*SMALL, "--array", "0-1", "--apart", "self", "--", "sleep", 600)
    eventually("both tasks run", lambda: lab.job(job)["counts"]["running"] == 2)
    kept = lab.task(job)["node"]
    lab.ok("job", "cancel", f"{job}.1")
    eventually("one task runs", lambda: lab.job(job)["counts"]["running"] == 1)
    visit(browser, "queue/running")
    cell = f"[data-key='{job}'] td[data-label=nodes]"
    browser.until_text(kept, cell)
    assert browser.text(cell) == kept
    browser.run(f"location.hash = '#/jobs/{job}'")
    browser.click("[data-act=cancel]")
    browser.until_text("Jobs that need its success will not start", "#dialog")
    browser.confirm(lab.job(job)["name"])
    eventually("it is cancelled", lambda: lab.job(job)["state"] == "cancelled")


def test_usage_of_brief_tasks_and_of_reruns(lab, browser):
    job = lab.submit(*SMALL, "--cpu", "500m", "--array", "0-1", "--", "sh", "-c", "exit $FOFOCA_TASK_INDEX")
    assert lab("wait", job).code == 1
    lab("wait", lab.ok("rerun", job, "--failed").out.strip())
    visit(browser, f"jobs/{job}?task=0")
    browser.until_text("Resource use of task 0")
    browser.until_text("too short to measure", "[data-key=usage]")
    browser.until_text(f"Run {job}.")
    assert browser.text("main").count("Mean use of") == 2


def test_drain_dialog_and_lists_with_a_dead_agent(lab, browser):
    lab.ok("node", "drain", "n3")
    lab.ok("service", "deploy", "web", *SMALL, "--replicas", 2, "--per-node", 1, "--", "sleep", 600)
    lab.ok("lab", "kill", "n2")
    eventually("it is noticed", lambda: lab.nodes()["n2"]["state"] not in ("alive", "suspect"))
    visit(browser, "cluster/n1")
    browser.click("[data-act=drain]")
    browser.until_text("Instances of these services stop and wait", "#dialog")
    assert "lab/web" in browser.text("#dialog")
    browser.click("#dialog [type=button]")
    visit(browser, "services")
    browser.until_text("1 unconfirmed on n2")
    assert browser.text("main .state-unconfirmed") == "unconfirmed"
    visit(browser, "queue/running")
    browser.until_text("run on n2, which did not respond")
