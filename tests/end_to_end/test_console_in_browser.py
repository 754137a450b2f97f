"""Test the web console in a real browser, against real agents that run plain processes as tasks."""

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.end_to_end.agents import Agents
from tests.end_to_end.browser import BROWSER, Browser
from tests.end_to_end.canned_cluster import FAILED_TASKS, LARGE, CannedCluster
from tests.end_to_end.command_line import eventually

pytestmark = pytest.mark.skipif(BROWSER is None, reason="no chromium (on Debian: apt-get install chromium)")
MARKUP = "<img src=x onerror=\"document.title='taken over'\"><script>document.title='taken over'</script>"
HEADER_AFTER_REFUSAL = """import('./freshness.js').then(({ Freshness }) => {
  const fresh = new Freshness(document.createElement('span'), () => {});
  fresh.requestedMs = Date.now() - 60000;
  fresh.onRefusal();
  return fresh.element.textContent;
})"""
HEADER_DURING_LONG_LOAD = """import('./freshness.js').then(async ({ Freshness }) => {
  const { Api } = await import('./api.js');
  const fresh = new Freshness(document.createElement('span'), () => {});
  fresh.requestedMs = Date.now() - 60000;
  await new Api().get('/v1/version');
  fresh.show();
  return fresh.element.textContent;
})"""
LINK_WITHOUT_FORWARDING = """import('./other_nodes.js').then(({ OtherNodes }) => {
  const others = new OtherNodes(document.createElement('p'));
  others.remember([1, 2].map((n) => ({ name: `n${n}`, state: 'alive', address: `127.0.0.${n}:8642` })), 'n1');
  others.offer();
  return others.element.querySelector('a').href;
})"""
SCREENSHOT_DIR = os.environ.get("FOFOCA_TEST_PICTURES", "")
"""An optional directory in which the tests save screenshots for manual review."""


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    agents = Agents(tmp_path_factory.mktemp("agents"), 2, {"n1": "east", "n2": "west"})
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


@pytest.fixture(autouse=True)
def nothing_left(agents: Agents) -> Iterator[None]:
    """Cancel all jobs after each test.

    The nodes have capacity for only two jobs, so leftovers would fail the next test.
    """
    yield
    agents.cancel_all()


def save_screenshot(browser: Browser, name: str) -> None:
    if SCREENSHOT_DIR:
        browser.screenshot(Path(SCREENSHOT_DIR) / f"{name}.png")


def log_in(browser: Browser, agents: Agents, view: str = "") -> None:
    browser.open(agents["n1"].url + "/" + (f"console/#/{view}" if view else ""))
    browser.until("!!document.getElementById('token')")
    for _ in range(3):  # the request may be dropped when another test creates a bridge
        browser.run("document.getElementById('token').value = ''")
        browser.run("document.getElementById('token').focus()")
        browser.type(agents["n1"].token)
        browser.press("Enter")
        with suppress(AssertionError):
            browser.until("!document.getElementById('token')", 15.0)
            return
    pytest.fail(f"no log-in came through; the page says: {browser.text()}")


def test_console_shows_cluster_and_controls_jobs(agents: Agents) -> None:
    n1 = agents["n1"]
    writes = "while :; do echo a line of output; echo '" + MARKUP + "'; sleep 0.2; done"
    runs = n1.submit(name="runs", argv=["sh", "-c", writes], cpu_milli=800)
    runs_too = n1.submit(name="fills", argv=["sleep", "600"], cpu_milli=800)
    eventually("both run", lambda: all(n1.task(job)["state"] == "running" for job in (runs, runs_too)))
    waits = n1.submit(name="waits", argv=["true"], cpu_milli=500, env={"X": MARKUP})
    ended = n1.submit(name="ended", argv=["sh", "-c", "echo FATAL; exit 7"], cpu_milli=10)
    eventually("one ended", lambda: n1.task(ended)["state"] == "failed")
    with Browser() as browser:
        log_in(browser, agents)
        browser.until_text("2 nodes, 2 alive")
        assert browser.run("sessionStorage.length") == 1
        assert n1.token not in browser.run("location.href + document.cookie + JSON.stringify(localStorage)")
        assert browser.run("document.querySelectorAll('.tile').length") == 2
        assert browser.run("document.querySelectorAll('.tile.heat-8').length") == 2
        browser.click("a.tile[data-key=n2]")
        browser.until_text("part=west", ".card")
        save_screenshot(browser, "cluster")

        browser.run("location.hash = '#/queue'")
        browser.until_text("resources", ".why-link")
        assert "waits" in browser.text("main")
        save_screenshot(browser, "queue")
        browser.press("/")
        browser.type("no such job")
        browser.until_text("No matching jobs.")

        browser.run(f"location.hash = '#/jobs/{runs}'")
        browser.until_text("a line of output", "#log")
        browser.until_text("<img src=x onerror=", "#log")
        save_screenshot(browser, "job")
        browser.run(f"location.hash = '#/jobs/{ended}'")
        browser.until("document.querySelector('tbody')?.innerText.includes('7')")
        browser.until_text("exit code 7", "[aria-label='Last failure']")
        browser.until_text("FATAL", "[aria-label='Last failure'] pre")

        browser.run(f"location.hash = '#/jobs/{waits}'")
        browser.click("[data-act=hold]")
        browser.until("document.getElementById('dialog').open")
        browser.press("Escape")
        browser.until("!document.getElementById('dialog').open")
        assert not any(reason["kind"] == "hold" for reason in n1.get(f"/v1/jobs/{waits}/explain")["reasons"])
        browser.click("[data-act=hold]")
        browser.until("document.getElementById('dialog').open")
        browser.press("Tab")
        browser.press("Enter")
        browser.click("[data-act=release]")
        browser.click("#dialog[open] [value=yes]")
        browser.until("!!document.querySelector('[data-act=hold]')")
        browser.click("[data-act=cancel]")
        browser.confirm("waits")
        browser.until_text("cancelled", "h1")
        assert n1.task(waits)["state"] == "cancelled"

        large = n1.submit(name="large", argv=["true"], array="0-11999", queueing={"hold": True})
        browser.run(f"location.hash = '#/jobs/{large}'")
        browser.until("!!document.querySelector('[data-act=first]')")
        browser.run("(f => { f.value = 11990; f.dispatchEvent(new Event('change', {bubbles: true})) })"
                    "(document.querySelector('[data-act=first]'))")  # fmt: skip
        browser.until_text("11999", "tbody")

        n1.cancel(f"{large}.5,7")
        cancelled = n1.get(f"/v1/jobs/{large}?state=cancelled,failed&count=10")["tasks"]
        assert [task["index"] for task in cancelled] == [5, 7]
        assert n1.get(f"/v1/jobs/{large}?state=pending&first=5&count=1")["tasks"][0]["index"] == 6

        for view in ("volumes", "images", "cluster", "usage"):
            browser.click(f"nav a[href='#/{view}']")
            browser.until(f"document.querySelector('h1')?.innerText.toLowerCase() === '{view}'")
        browser.until_text("total")
        save_screenshot(browser, "usage")
        with browser.tab(f"{n1.url}/console/#/cluster"):  # shares the login, and logging out affects both tabs
            browser.until_text("2 nodes, 2 alive")
            browser.click("[data-act=logOut]")
            browser.until("!!document.getElementById('token')")
        browser.until("!!document.getElementById('token')")
        assert browser.run("sessionStorage.length") == 0
        assert not browser.run("!!document.querySelector('.login [role=alert]')"), "logging out is not an error"

        browser.run(f"location.hash = '#login={n1.token}'")  # the URL that `fofoca lab console` uses
        browser.until_text("2 nodes, 2 alive")
        assert n1.token not in browser.run("location.href")
        assert set(browser.console_errors) == {  # whenever a tab loads without a token
            f"Failed to load resource: the server responded with a status of 401 () {n1.url}/v1/version"
        }
    for job in (runs, runs_too):
        n1.cancel(job)


def test_a_new_tab_logs_in_when_the_other_tab_responds_late(agents: Agents) -> None:
    with Browser() as browser:
        browser.open(agents["n1"].url + "/console/#/cluster")
        browser.until("!!document.getElementById('token')")
        browser.run(f"new BroadcastChannel('fofoca').postMessage({json.dumps({'token': agents['n1'].token})})")
        browser.until_text("2 nodes, 2 alive")


def test_user_input_is_escaped_and_injected_script_does_not_run(agents: Agents) -> None:
    """The API rejects job names that contain markup, so the test replaces `fetch` with a fake that returns such
    names.
    """
    malicious_job = {
        "id": 1001,
        "name": MARKUP,
        "home": MARKUP,
        "owner": MARKUP,
        "state": MARKUP,
        "submitted_unix_s": 1.0,
        "asked": {},
    }
    job = {**malicious_job, "state": "running", "counts": {"running": 1}, "tasks": [{
        "index": 0, "state": "running", "node": MARKUP, "attempt": 1, "exit_code": None, "reason": MARKUP,
        "addresses": [MARKUP], "ports": [], "result": None}], "last_failure": {"task": 0, "attempt": 1, "node": MARKUP,
        "reason": MARKUP, "unix_s": 1.0, "exit_code": 1, "signal": None, "last_lines": MARKUP}}  # fmt: skip
    explanation = {"summary": MARKUP, "reasons": [{"kind": "short", "text": MARKUP}], "tasks": [], "position": None}
    bar = {**job, "job": 1001, "node": MARKUP, "tasks": 1, "start_unix_s": 1, "end_unix_s": None, "share": 1}
    timeline = {"now_unix_s": 60, "window_s": 60, "total": 1, "nodes": [MARKUP], "bars": [bar]}
    responses = {
        "/v1/nodes": [],
        "/v1/timeline?count=250&cache=renew": timeline,
        "/v1/version": {"user": MARKUP, "role": "admin", "node": MARKUP, "cluster": MARKUP},
        "/v1/search?state=running&sort=submitted&reverse=1&count=100&cache=renew": {
            "total": {"jobs": 1},
            "jobs": [{**malicious_job, "tasks": {"running": 1}, "partition": MARKUP, "used_nodes": [MARKUP]}],
        },
        "/v1/settings": [{"kind": "partition", "name": MARKUP}],
        "/v1/jobs/1001": job,
        "/v1/jobs/1001/explain": explanation,
    }
    script = f"""
        const answers = {json.dumps(responses)};
        const written = () => new Response({json.dumps(MARKUP)}, {{headers: {{'x-ended': '1'}}}});
        globalThis.fetch = async (path) => {{
            const answer = answers[path] ?? answers[path.split('?')[0]];
            return answer ? new Response(JSON.stringify(answer)) : written();
        }};
    """
    with Browser(width=380, height=700, dark=True) as browser:
        browser.call("Page.addScriptToEvaluateOnNewDocument", source=script)
        browser.open(agents["n1"].url + "/console/#/queue/running")
        browser.until_text("<img src=x")
        save_screenshot(browser, "narrow")
        assert browser.run("document.documentElement.scrollWidth <= innerWidth"), "a narrow screen scrolls sideways"
        browser.run("location.hash = '#/timeline'")
        assert MARKUP in browser.until("document.querySelector('.lane title')?.textContent")
        browser.run("location.hash = '#/jobs/1001'")
        browser.until_text("<img src=x", "#log")
        browser.until_text("<img src=x", ".card")
        assert browser.run("document.querySelectorAll('img').length") == 1  # the icon in the page header
        assert "taken over" not in browser.run("document.title").replace(MARKUP, "")
        # The Content Security Policy is the second defense. It blocks injected markup and external URLs.
        assert browser.run("try { document.body.innerHTML = '<b>x</b>'; 'taken' } catch { 'refused' }") == "refused"
        broken = "const s = document.createElement('script'); s.textContent = 'x'; document.body.append(s)"
        assert browser.run(f"try {{ {broken}; 'taken' }} catch {{ 'refused' }}") == "refused"


HEAT_MAP_CONTRASTS = """(() => {
  const pixel = new OffscreenCanvas(1, 1).getContext('2d');
  const luminance = (fillStyle) => {
    Object.assign(pixel, { fillStyle }).fillRect(0, 0, 1, 1);
    const [r, g, b] = [...pixel.getImageData(0, 0, 1, 1).data].map(each => ((each / 255 + 0.055) / 1.055) ** 2.4);
    return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
  };
  const style = (selector, part) => getComputedStyle(document.querySelector(selector), part);
  const [empty, full, page] = ['.scale .heat-0', '.scale .heat-10', 'body'].map(each => style(each).backgroundColor);
  const [bar, edge] = [style('.tile.is-full', '::after').backgroundColor, style('.tile.is-full').borderTopColor];
  return [[empty, full], [bar, empty], [bar, full], [edge, page]]
    .map(pair => pair.map(luminance)).map(([a, b]) => Math.max(a / b, b / a));
})()"""
"""The contrast ratios between the colours that a reader of the heat map must distinguish."""


def test_overview_of_200_nodes_shows_and_links_to_problems() -> None:
    with CannedCluster(200) as cluster, Browser(width=1440) as browser:
        browser.open(cluster.url)
        browser.until_text("as of ", "#fresh")
        assert browser.text(".verdict") == "✕ The cluster has 5 critical problems"
        problems = browser.run("[...document.querySelectorAll('.problem')].map(each => each.dataset.key.split(' ')[0])")
        assert problems == ["host-unreachable"] * 3 + ["node-unfit", "service-down", "schedule-failing"]
        assert "its disk is full" in browser.text(".problem[data-key^=node-unfit]")
        assert browser.text(".problem[data-key^=service-down] code") == "fofoca service show crash-loop --owner ana"
        findings = browser.run("Object.fromEntries([...document.querySelectorAll('.finding')].map("
                            "each => [each.dataset.key, each.querySelector('b').innerText]))")  # fmt: skip
        assert findings == {
            "jobs failed": "3", "job restarting": "1", "job unschedulable": "1",
            "nodes cordoned": "3", "jobs waiting": "5", "nodes full": "35",
        }  # fmt: skip
        assert "1 for a dependency" in browser.text(".finding[data-key='jobs waiting']")
        assert "7 times" in browser.text(".finding[data-key='job restarting']")  # one of them is a node failure
        colours = "[...document.querySelectorAll('.tile.is-{}')].map(each => getComputedStyle(each).backgroundColor)"
        lost, full = (set(browser.run(colours.format(state))) for state in ("lost", "full"))
        assert len(lost) == 1
        assert not lost & full, "a full node looks like a lost one"
        for color_scheme in ("dark", "light"):
            browser.set_color_scheme(color_scheme)
            assert min(browser.run(HEAT_MAP_CONTRASTS)) >= 3, color_scheme
        cut = browser.run("[...document.querySelectorAll('.tile b')].filter(b => b.scrollWidth > b.clientWidth).length")
        shown = browser.run("[...document.querySelectorAll('.tile b')].map(each => each.innerText)")
        assert (cut, len(set(shown))) == (0, 200), "names that can't be told apart"
        browser.click(".problem[data-key^=host-unreachable] a")
        browser.until("document.querySelectorAll('.tile').length === 3")
        browser.run("location.hash = '#/cluster?as=table&sort=-CPU'")
        browser.until("!!document.querySelector('th[aria-sort=descending]')")
        shares = browser.run(
            "[...document.querySelectorAll('td[data-label^=\"CPU c\"]')].map(each => parseInt(each.innerText))"
        )
        assert shares == sorted(shares, reverse=True) != sorted(shares)
        browser.click(".finding[data-key='job restarting']")
        browser.until_text("crash-loop", "tbody")
        for title in ("job restarting", "job unschedulable", "jobs waiting", "jobs failed"):
            browser.run("location.hash = '#/cluster'")
            browser.click(f".finding[data-key='{title}']")
            rows = "document.querySelectorAll('tbody tr').length"
            browser.until(f"!document.querySelector('.finding') && {rows} === {findings[title]}")
        assert browser.console_errors == []


def test_pending_job_has_one_place_and_its_forecast_has_an_age() -> None:
    summary = "1 task waiting: insufficient CPU; position 479 of 2923 in the queue of leader n1"
    why = {"summary": summary, "pending_tasks": 1, "place": 453, "competing": 2740, "tasks": [], "reasons": []}
    why["start_in_s"] = 500
    forecast = {"age_s": 720, "jobs": [{"start_in_s": 60, "earliest_in_s": 30, "latest_in_s": 90, "note": ""}]}
    arguments = json.dumps([{"state": "pending"}, why, forecast])
    with CannedCluster(4) as cluster, Browser() as browser:
        browser.open(cluster.url)
        text = browser.run(
            f"import('./views/job_explanation.js').then(view => view.explanationCard(...{arguments}).textContent)"
        )
    assert "Number 453 of 2,740" in text
    assert "479" not in text
    assert "calculated 12m ago" in text
    assert text.count("in about") == 1


def test_committed_and_used_resources_are_shown_in_total_and_per_node() -> None:
    rows = '[aria-label="4 nodes"] tbody tr'
    cells = f"[...document.querySelectorAll('{rows}')[{{}}].cells].map(each => each.innerText)"
    with CannedCluster(4) as cluster, Browser(width=1440) as browser:
        browser.open(f"{cluster.url}#/cluster?as=promises&sort=-peak")
        browser.until_text("carla", "[data-key=overview]")
        assert browser.run(f"document.querySelectorAll('{rows}').length") == 10
        name, of, *_, permitted, allocatable, waiting = browser.run(cells.format(0))
        alive = [node for node in cluster.responses.nodes if node["state"] == "alive"]
        has = sum(node["allocatable"]["cpu_milli"] for node in alive) // 1000
        max_pressure = max(node["pressure"]["cpu"] for node in alive)
        assert (name, of, permitted, allocatable) == ("all live nodes", "CPU", f"{has * 3 // 2} (learned)", f"{has}")
        assert waiting == f"{max_pressure:.0%}".replace("%", " %")
        highest = max(cluster.responses.nodes, key=lambda node: node["peak"]["cpu_milli"])
        assert browser.run(cells.format(2))[0] == highest["name"]
        browser.click(f"{rows} a")
        browser.until_text("learned", "table.amounts")
        heads = browser.run("[...document.querySelectorAll('.amounts th[scope=col]')].map(each => each.innerText)")
        assert heads == ["used", "predicted peak", "committed", "permitted", "allocatable", "pressure", "capacity"]
        browser.until_text("physical", ".trends")
        save_screenshot(browser, "physical")
        browser.run("location.hash = '#/usage'")
        browser.until_text("7.50", "td[data-label='GPU hours']")
        assert browser.console_errors == []


def test_user_sees_not_found_errors_and_no_release_button_for_operator_hold() -> None:
    with CannedCluster(4) as cluster, Browser() as browser:
        cluster.responses.role = "user"
        cluster.responses.not_found.update(("/v1/jobs/14001", "/v1/workflows/14001"))
        cluster.responses.reason = {"kind": "hold", "text": "held by its owner"}
        browser.open(f"{cluster.url}#/jobs/13001")
        browser.until("!!document.querySelector('[data-act=release]')")
        cluster.responses.reason = {"kind": "hold", "text": "held by an operator"}
        browser.run("location.hash = '#/jobs/16001'")
        browser.until_text("Job 16001", "h1")
        assert browser.text("[data-key=actions]").split() == ["Cancel"]

        for view in ("job", "workflow"):
            browser.run(f"location.hash = '#/{view}s/14001'")
            browser.until_text(f"{view.title()} 14001", "h1")
            browser.until_text("Not found.", "main [role=alert]")
        assert browser.run(HEADER_AFTER_REFUSAL) == ""

        browser.run("location.hash = '#/services/web'")
        browser.until("document.getElementById('filter')?.value === 'web'")


def test_node_with_many_tasks_lists_its_busiest_jobs() -> None:
    with CannedCluster(4) as cluster, Browser(width=1440) as browser:
        template = cluster.responses._tasks_on(cluster.responses.names[0])[0]
        tasks = [{**template, "job": 1 + index // 10, "index": index, "used_cpu_milli": index} for index in range(1000)]
        cluster.responses._tasks_on = lambda _: tasks
        browser.open(f"{cluster.url}#/cluster/{cluster.responses.names[0]}")
        browser.until_text("1,000 tasks of 100 jobs", "caption")
        assert browser.text("td[data-label=job]") == "100"
        browser.until_text("70 more jobs", "main")
        assert browser.console_errors == []


def test_failed_array_shows_failed_tasks_and_their_output_first() -> None:
    with CannedCluster(4) as cluster, Browser(width=1440) as browser:
        browser.resize(1440, 900)
        browser.open(f"{cluster.url}#/jobs/{LARGE}")
        browser.until_text("FAILED", "#log .colour-1")
        browser.until_text("3 tasks", "[aria-label=Tasks] caption")
        shown = browser.run("[...document.querySelectorAll('td[data-label=task]')].map(each => Number(each.innerText))")
        assert shown == list(FAILED_TASKS)
        browser.until_text("Mean use of 12 tasks: 1.2 CPU", "[data-key=summary]")
        order = browser.run(
            "[...document.querySelectorAll('main section')].map(each => each.getAttribute('aria-label'))"
        )
        assert order == ["Failures", "Task output", "Resource use", "Definition", "Tasks"]
        assert "memory per core\n2 GiB" in browser.text("[aria-label=Definition]")
        assert browser.run("document.getElementById('log').getBoundingClientRect().bottom < innerHeight")
        browser.run("(f => { f.value = 'all'; f.dispatchEvent(new Event('change', {bubbles: true})) })"
                    "(document.querySelector('[data-act=only]'))")  # fmt: skip
        browser.until_text("1 to 100 of 100,000 tasks", "[aria-label=Tasks] caption")
        browser.click("[data-act=page]")
        browser.until_text("101 to 200 of 100,000 tasks", "[aria-label=Tasks] caption")
        assert "first=100" in browser.run("location.hash")
        browser.run("(f => { f.value = 'collecting'; f.dispatchEvent(new Event('input', {bubbles: true})) })"
                    "(document.querySelector('[data-act=wanted]'))")  # fmt: skip
        assert browser.text("#log") == "collecting 17 tests"
        assert browser.console_errors == []


def test_hanging_node_and_age_of_data_are_shown() -> None:
    with CannedCluster(4) as cluster, Browser() as browser:
        browser.open(cluster.url)
        browser.until_text("as of ", "#fresh")
        cluster.responses.silent.set()
        browser.until_text("no response for ", "#fresh")
        browser.until_text("The node is not responding. The data was last updated at ", "#status")
        assert "fofoca lab console n2" in browser.text("#elsewhere")  # The browser uses a forwarded port.
        assert browser.run(LINK_WITHOUT_FORWARDING) == "http://127.0.0.2:8642/console/#/cluster"
        cluster.responses.silent.clear()
        browser.until_text("as of ", "#fresh")
        browser.until("document.getElementById('status').innerText === ''")


def test_node_page_marks_stale_figures_and_offers_actions_only_to_operators() -> None:
    with CannedCluster(4) as cluster, Browser() as browser:
        cluster.responses.role = "user"
        browser.open(f"{cluster.url}#/cluster/n3")
        browser.until_text("Stale figures.")
        assert "x86_64" not in browser.text("main")
        browser.run("location.hash = '#/cluster/n1'")
        browser.until("!!document.querySelector('.segment')")
        assert not browser.run("!!document.querySelector('[data-act=drain], [data-act=cordon]')")


def test_timeline_of_200_nodes_has_a_named_lane_for_each() -> None:
    with CannedCluster(200) as cluster, Browser() as browser:
        now = cluster.responses.now
        cluster.responses.nodes[0]["reservations"] = [{"name": "course", "start_unix_s": now, "end_unix_s": now + 900}]
        browser.open(f"{cluster.url}#/scheduler")
        assert browser.until("document.querySelector('.reserved text')?.textContent") == "reserved: course"
        browser.until("document.querySelectorAll('.lane:has(g)').length === 200")
        assert browser.run("[...document.querySelectorAll('.lane a')].every(a => a.scrollWidth <= a.clientWidth)")
        assert browser.run("scrollTo(0, 2000); document.querySelector('.axis').getBoundingClientRect().top") == 0
        browser.click(".lane[data-key=gpu-rack02-033] a")
        browser.until("document.querySelectorAll('.lane:has(g)').length === 1")
        assert browser.console_errors == []


def test_slow_load_raises_no_alarm_while_the_node_responds() -> None:
    with CannedCluster(4) as cluster, Browser() as browser:
        browser.open(cluster.url)
        assert browser.run(HEADER_DURING_LONG_LOAD) == ""


def test_pages_of_1000_nodes_need_no_request_per_node() -> None:
    with CannedCluster(1000) as cluster, Browser() as browser:
        browser.open(f"{cluster.url}#/timeline")
        browser.until_text("1 to 250 of 1,000", ".pager")
        browser.run("location.hash = '#/capacity'")
        browser.until("!!document.querySelector('.segment .filled')")
        assert len(set(cluster.responses.requests)) < 20
        browser.run("location.hash = '#/queue/all'")
        eventually(
            "a refresh uses the stored responses",
            lambda: any(query.get("cache") == "use" for _, query in cluster.responses.queries),
        )
        assert all("cache" in query for path, query in cluster.responses.queries if path == "/v1/search")


def test_pending_job_is_shown_as_card_with_reason_on_phone() -> None:
    with CannedCluster(200) as cluster, Browser() as browser:
        browser.resize(390, 844)
        for view in ("cluster", "cluster?as=table", "queue/waiting", "queue/ended", f"jobs/{LARGE}", "usage"):
            browser.open(f"{cluster.url}#/{view}")
            browser.until("!!document.querySelector('h1')")
            assert browser.run("document.documentElement.scrollWidth <= innerWidth"), f"{view} scrolls sideways"
        browser.run("location.hash = '#/queue/waiting?why=hold'")
        browser.until_text("release", "tbody tr")
        assert browser.run("document.querySelectorAll('tbody tr').length") == 1
        assert browser.run("document.querySelector('tbody tr').getBoundingClientRect().bottom < innerHeight")
