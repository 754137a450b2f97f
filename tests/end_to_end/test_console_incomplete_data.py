"""The console shows all data or states what it omits, in a real browser against a lab."""

import json
import re
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.browser import BROWSER, Browser
from tests.end_to_end.command_line import eventually
from tests.end_to_end.test_console_in_browser import save_screenshot

pytestmark = pytest.mark.skipif(BROWSER is None or bool(lxc_problems()), reason="needs chromium and containers")
SMALL = ("--image", "busybox", "--cpu", "10m", "--memory", "16M", "--stop-grace", "0s")
SLEEPING, FAILED, STOPPED = ABSENT = ("n4", "n5", "n6")
REQUEST_MS = """(async () => {
  await new Promise((resolve) => setTimeout(resolve, 400)); // The samples span several refreshes of the pages.
  const start = performance.now();
  await fetch('/health/live');
  return performance.now() - start;
})()"""
CREATE_SITES = """import('./api.js').then(async ({ Api }) => {
  const api = new Api(sessionStorage.getItem((await import('./login_link.js')).TOKEN));
  for (let number = 0; number < 20; number += 1) {
    const user = `u${number}`;
    await api.send('POST', '/v1/sites?asleep=1', { backend: `b:u:${user}:1`, user, application: 'demo' });
  }
})"""


@pytest.fixture(scope="module")
def lab(fofoca):
    fofoca.ok("lab", "up", "--nodes", 6, "--power", "--ha")
    yield fofoca
    fofoca("lab", "down")


@pytest.fixture
def browser(lab, monkeypatch):
    for name in ("DISPLAY", "WAYLAND_DISPLAY"):  # The command would open the desktop's browser.
        monkeypatch.delenv(name, raising=False)
    link = lab.ok("lab", "console", "n1").out.strip()
    with Browser(host=urlsplit(link).hostname) as browser:
        browser.open(link)
        browser.until_text("Cluster", "h1")
        yield browser
        assert [error for error in browser.console_errors if "Failed to load resource" not in error] == []


def visit(browser: Browser, page: str) -> None:
    """Open a page, and wait until it has loaded or shows an error."""
    browser.run(f"""new Promise((resolve) => {{
      addEventListener('hashchange', resolve, {{ once: true }});
      history.replaceState(null, '', '#');
      location.hash = '#/{page}';
    }})""")
    browser.until("""document.getElementById('fresh').innerText.startsWith('as of')
      || !!document.querySelector('main [role=alert], main form textarea')""")


def enter(browser: Browser, action: str, value: str, event: str = "input") -> None:
    browser.run(f"""(field => {{
      field.value = {json.dumps(value)};
      field.dispatchEvent(new Event('{event}', {{ bubbles: true }}));
    }})(document.querySelector('[data-act={action}]'))""")


def save_screenshots(browser: Browser, name: str) -> None:
    for width in (390, 1280):
        browser.resize(width, 900)
        save_screenshot(browser, f"{name}-{width}")


def test_search_covers_the_whole_output_and_earlier_output_loads_on_request(lab, browser):
    job = lab.submit(*SMALL, "--", "sh", "-c", "echo 'Error: early'; seq 20000 | sed 's/$/ of the long output/'")
    lab.ok("wait", job)
    visit(browser, f"jobs/{job}")
    browser.until_text("complete", "#log-state")
    assert re.fullmatch(r"\d{4,5} of the long output", browser.text("#log").splitlines()[0])
    save_screenshots(browser, "long-output")

    enter(browser, "wanted", "error")
    browser.until_text("complete; 1 matching line", "#log-state")
    assert (browser.text("#log"), browser.text("#log-earlier")) == ("Error: early", "")

    enter(browser, "wanted", "long")
    browser.until_text("complete; the last ", "#log-state")

    enter(browser, "wanted", "")
    browser.until_text("complete", "#log-state")
    browser.click("[data-act=earlier]")
    browser.until_text("complete", "#log-state")
    assert (len(browser.text("#log").splitlines()), browser.text("#log-earlier")) == (20_001, "")


def test_progress_lines_appear_and_ten_job_pages_leave_connections_free(lab, browser):
    progress = r"printf 'step 1 of 2\rstep 2\r\nlong line\r\033[Kshort\n10%%\r20%%\r'; sleep 600"
    job = lab.submit(*SMALL, "--", "sh", "-c", progress)
    visit(browser, f"jobs/{job}")
    browser.until_text("20%", "#log")
    assert browser.text("#log") == "step 2 of 2\nshort\n20%"

    url = browser.run("location.href")
    with ExitStack() as tabs:
        for _ in range(9):
            tabs.enter_context(browser.tab(url))
            browser.call("Emulation.setFocusEmulationEnabled", enabled=True)  # The page stays visible, like a window.
            browser.until_text("following", "#log-state")
        times_ms = [browser.run(REQUEST_MS) for _ in range(9)]
    lab.ok("cancel", job)
    assert sorted(times_ms)[-2] < 1000


def test_usage_keeps_its_grouping_and_the_login_form_explains_a_bad_token(browser):
    visit(browser, "usage")
    enter(browser, "by", "job", "change")
    visit(browser, browser.run("location.hash.slice(2)"))
    assert browser.run("document.querySelector('[data-act=by]').value") == "job"

    browser.run("document.getElementById('status').textContent = 'Submitted job 1001.'")
    browser.click("[data-act=logOut]")
    assert browser.text("#status") == ""

    browser.run("document.getElementById('token').value = '\u201ctoken\u201d'")
    browser.click("form.login button")
    browser.until_text("typographic quote", "main [role=alert]")


def test_each_page_is_unchanged_or_names_the_absent_host(lab, browser):
    pages = browser.run("import('./routes.js').then(({ PAGES }) => Object.keys(PAGES))")
    pages.sort(key=lambda page: page != "sites")  # It loses rows only until the stopped agent has failed over.
    browser.run(CREATE_SITES)
    for host in ABSENT:
        lab.ok("volume", "create", f"data-{host}", "--node", host)
        job = lab.submit(*SMALL, "--constraint", f"node={host}", "--", "echo", "hello")
        lab.ok("wait", job)
        pages += [f"cluster/{host}", f"hours?node={host}", f"jobs/{job}"]

    def read(page: str) -> str:
        visit(browser, page)
        if page.startswith("jobs/"):
            browser.until("!['', 'reading'].includes(document.getElementById('log-state').innerText)")
        return browser.text("main")

    def words(text: str) -> set[str]:
        """Return a page's names and words, without the figures and units that change with time."""
        return set(re.findall(r"\b(?:n\d|[a-z]{4,})\b", text))

    before = {page: read(page) for page in pages}
    lab.ok("node", "sleep", SLEEPING, "--wait")
    lab.ok("lab", "kill", "--host", FAILED)
    eventually("the host has failed", lambda: lab.nodes()[FAILED]["state"] != "alive")
    lab.ok("lab", "kill", STOPPED)
    after = {page: read(page) for page in pages}

    for page, text in after.items():
        assert "Loading" not in text, page
        hosts = [host for host in ABSENT if host in before[page]]
        assert all(host in text for host in hosts), (page, text)
        assert words(before[page]) <= words(text) or any(host in text for host in ABSENT), (page, text)
    assert "20 sites" in after["sites"] or STOPPED in after["sites"].partition("\n")[0]
    for page in ("images", "volumes", "hours"):
        assert f"Asleep: {SLEEPING}." in after[page]
        assert f"No response from {FAILED}, {STOPPED}." in after[page]
    assert f"data-{SLEEPING}\tasleep" in after["volumes"]
    assert f"fofoca node wake {SLEEPING}" in after[f"hours?node={SLEEPING}"]
    for page in ("volumes", "hours", f"hours?node={SLEEPING}", "cluster"):
        visit(browser, page)
        save_screenshots(browser, f"absent-{page.replace('?', '-')}")

    lab.ok("lab", "start", STOPPED)
    visit(browser, "images")
    browser.until_text(f"No response from {FAILED}.", "#absent")
