"""Measure the web console on four real agents with partitions, GPUs, overcommit and a long queue.

    python -m benchmarks.site.console [--jobs 20000] [--seconds 30] [--screenshots DIRECTORY]

A page's load time runs from a reload in Chromium until its data is drawn, and includes the scripts. The CPU time is
that of all agents and their helper processes, first without consoles and then with ten. A short job is submitted every
two seconds in both periods, because events make some pages refresh sooner and outdate the agents' caches.

The expected starts are computed in bursts, minutes apart. Use `--seconds 600` to include their mean cost.
"""

import argparse
import io
import os
import re
import sys
import tempfile
import time
from contextlib import ExitStack, redirect_stdout
from pathlib import Path

from tests.end_to_end.browser import BROWSER, Browser
from tests.end_to_end.busy_site import IS_LOADED, OPERATOR, SMALL, BusySite, busy_site, visit

USERS = (OPERATOR, "ana")
BASELINE_S = 20.0
JOB_INTERVAL_S = 2.0
RECORD_LOAD_TIME = f"""new MutationObserver(() => {{
  if (!globalThis.loadedMs && {IS_LOADED}) globalThis.loadedMs = performance.now();
}}).observe(document, {{ subtree: true, childList: true }})"""


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its descendants, including those that have exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        children = " ".join(path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/children"))
    except FileNotFoundError, ProcessLookupError:
        return 0.0  # The process has exited, so its parent has its time.
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK") + sum(map(cpu_s, map(int, children.split())))


def agents_cpu_s(site: BusySite) -> float:
    return sum(cpu_s(agent.pid) for agent in site.agents.nodes.values())


def busy_cores(site: BusySite, seconds: float) -> float:
    job = {"name": "tick", "argv": ["true"], "queueing": {"partition": "shared"}, **SMALL}
    began_s = time.monotonic()
    cpu_before_s = agents_cpu_s(site)
    while time.monotonic() - began_s < seconds:
        site.request("dev", "POST", "/v1/jobs", job)
        time.sleep(JOB_INTERVAL_S)
    return (agents_cpu_s(site) - cpu_before_s) / (time.monotonic() - began_s)


def measure_pages(site: BusySite, user: str, screenshots: Path | None) -> None:
    with Browser() as browser:
        browser.resize(1280, 1000)
        browser.call("Page.addScriptToEvaluateOnNewDocument", source=RECORD_LOAD_TIME)
        site.log_in(browser, user)
        login_s = browser.run("loadedMs") / 1000
        print(f"{user:6} {'login, with empty caches':28} {login_s:6.2f}")
        for view in site.views():
            cpu_before_s = agents_cpu_s(site)
            browser.run(f"globalThis.isOld = true; history.replaceState(null, '', '#/{view}')")
            browser.call("Page.reload")
            load_s = browser.until("!globalThis.isOld && globalThis.loadedMs") / 1000
            print(f"{user:6} {view:28} {load_s:6.2f} {agents_cpu_s(site) - cpu_before_s:14.2f}", flush=True)
            if screenshots:
                name = re.sub(r"\W", "-", view)
                browser.screenshot(screenshots / f"{user}-{name}.png")


def measure_open_consoles(site: BusySite, seconds: float) -> None:
    """Give each console its own browser, because a background tab does not poll."""
    views = ("cluster", "queue/waiting", "timeline", "queue/all", f"jobs/{site.jobs['runner-up']}")
    with ExitStack() as browsers:
        for user in USERS:
            for view in views:
                browser = browsers.enter_context(Browser())
                site.log_in(browser, user)
                visit(browser, view)
        print(f"With {len(USERS) * len(views)} consoles, the agents use {busy_cores(site, seconds):.3f} cores")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=20_000, help="the number of waiting jobs")
    parser.add_argument("--seconds", type=float, default=30, help="how long the ten consoles stay open")
    parser.add_argument("--screenshots", type=Path, help="an existing directory for a screenshot of each page")
    options = parser.parse_args()
    if BROWSER is None:
        sys.exit("Cannot run the benchmark: Chromium is not installed. On Debian, run `apt-get install chromium`.")
    with tempfile.TemporaryDirectory(prefix="fofoca-console-") as directory, ExitStack() as stack:
        site = stack.enter_context(busy_site(Path(directory), options.jobs // 4 * 4))
        print(f"Without consoles, the agents use {busy_cores(site, min(BASELINE_S, options.seconds)):.3f} cores")
        print(f"{'user':6} {'page':28} load s  agents' CPU s")
        for user in USERS:
            measure_pages(site, user, options.screenshots)
        measure_open_consoles(site, options.seconds)
        with redirect_stdout(io.StringIO()):  # Stopping the agents prints their logs, which only explain failures.
            stack.close()


if __name__ == "__main__":
    main()
