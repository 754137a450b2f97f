"""The Capacity page with its what-if form, and the GPUs on the pages of jobs and nodes, in a browser against a lab."""

import json
import re
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.browser import BROWSER, Browser
from tests.end_to_end.command_line import DEFAULT_LAB, CommandLine, eventually
from tests.end_to_end.stub_lab import stub_lab
from tests.end_to_end.test_console_in_browser import save_screenshot

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(BROWSER is None or bool(lxc_problems()), reason="needs chromium and containers"),
]
GIB = 1 << 30
SMALL = ("--memory=16M", "--stop-grace=0s", "--time=1h")


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CommandLine]:
    """One node whose 2 cores are committed 1.5 times, with a whole GPU and a part in use, and two waiting jobs."""
    lab = CommandLine(fofoca.lab, dict(DEFAULT_LAB))
    with stub_lab(lab, tmp_path_factory.mktemp("gpus"), 2, "--overcommit=2") as stub:
        stub.set(0, utilization=80, used=GIB)
        for name, options in {
            "whole": "--cpu=1996m --gpus=1",
            "tiny": "--cpu=4m --gpu-memory=8G",
            "plain": "--cpu=1",
        }.items():
            job = lab.submit(f"--name={name}", *SMALL, *options.split(), "--", "sleep", 3600)
            eventually("it runs", lambda job=job: lab.task(job)["state"] == "running")
        lab.submit("--name=next", *SMALL, "--cpu=2", "--", "sleep", 3600)
        lab.submit("--name=held", *SMALL, "--hold", "--", "true")
        yield lab


@pytest.fixture(scope="module")
def browser(lab: CommandLine) -> Iterator[Browser]:
    with pytest.MonkeyPatch.context() as patch:
        for name in ("DISPLAY", "WAYLAND_DISPLAY"):  # The command would open the desktop's browser.
            patch.delenv(name, raising=False)
        link = lab.ok("lab", "console").out.strip()
    with Browser(host=urlsplit(link).hostname) as browser:
        browser.open(link)
        browser.until_text("Cluster", "h1")
        yield browser
        assert [error for error in browser.console_errors if "Failed to load resource" not in error] == []


def show(browser: Browser, page: str, text: str) -> None:
    browser.run(f"location.hash = '#/{page}'")
    browser.until_text(text)


def cells(browser: Browser, row: str) -> dict[str, str]:
    browser.until(f"!!document.querySelector({json.dumps(row)})")
    pairs = f"[...document.querySelector({json.dumps(row)}).cells].map((cell) => [cell.dataset.label, cell.innerText])"
    return dict(browser.run(pairs))


def look(browser: Browser, name: str) -> None:
    for width, height in ((390, 3200), (1280, 1500)):
        browser.resize(width, height)
        assert browser.run("document.documentElement.scrollWidth <= innerWidth"), f"{name} scrolls sideways"
        save_screenshot(browser, f"{name}-{width}")


def forecast(browser: Browser, **values: object) -> None:
    browser.run(
        f"{{ const form = document.querySelector('.what-if'); form.reset();"
        f" for (const [name, value] of Object.entries({json.dumps(values)})) form.elements[name].value = value; }}"
    )
    browser.click(".what-if button")
    browser.until("!document.querySelector('.what-if button').disabled", timeout_s=70)


def job_id(lab: CommandLine, name: str) -> int:
    return next(int(job["id"]) for job in lab.ok("job", "ls", "--json").json if job["name"] == name)


def test_capacity_shows_ratios_waits_and_unused_requests(browser: Browser) -> None:
    show(browser, "capacity", "GPUs used")
    cpu = cells(browser, ".balance [data-key=cpu]")
    assert [cpu[name] for name in ("physical", "requested", "overcommit ratio", "permitted ratio")] == [
        "2",
        "3",
        "1.50",
        "2.00",
    ]
    gpus = cells(browser, ".balance [data-key=gpus]")
    assert (gpus["physical"], gpus["used"]) == ("2", "0.8")
    assert 1 < float(gpus["requested"]) < 2
    assert cells(browser, "[data-key='for cpu']")["jobs"] == cells(browser, "[data-key='for hold']")["jobs"] == "1"
    assert cells(browser, "[data-key='for cpu']")["waiting for"] == "CPU"
    unused = "[aria-label='Unused requests'] tbody tr"
    eventually("all tasks are measured", lambda: " of 3 (" in cells(browser, unused)["CPU cores used"])
    browser.click("[data-key='for cpu'] a")
    browser.until_text("1 job waiting")
    look(browser, "waiting")


def test_first_page_counts_parts_of_gpus(browser: Browser) -> None:
    show(browser, "cluster", "free GPUs")
    held = float(cells(browser, "[aria-label=Users] tbody tr")["GPUs"])
    free = float(cells(browser, "[aria-label=Partitions] tbody tr")["free GPUs"].removesuffix(" of 2"))
    assert (1 < held < 2, held + free) == (True, pytest.approx(2, abs=0.011))
    look(browser, "first-page")


@pytest.mark.parametrize(
    ("form", "options"), [({"count": 1}, "--add 1xn1"), ({"cpu": 3, "memory": 3}, "--overcommit 3")]
)
def test_forecast_agrees_with_the_command(
    lab: CommandLine, browser: Browser, form: dict[str, int], options: str
) -> None:
    show(browser, "capacity", "What if")
    forecast(browser, **form)
    printed = lab.ok("sim", "what-if", *options.split(), "--json").json
    now, then = (next(job for job in printed[side]["jobs"] if job["name"] == "next") for side in ("now", "then"))
    row = cells(browser, f"[data-key=forecast] [data-key='{now['job']}']")
    assert (then["last_s"] < 10, row["with the change"]) == (True, "immediately")
    assert int(row["today"].removeprefix("in ").partition("m")[0]) == pytest.approx(now["last_s"] // 60, abs=1)
    unstarted = str(sum(job["last_s"] is None for job in printed["then"]["jobs"]))
    assert cells(browser, "[data-key=unstarted_jobs]")["with the change"] == unstarted == "1"
    look(browser, "capacity")


def test_job_has_the_same_expected_start_on_all_pages(lab: CommandLine, browser: Browser) -> None:
    def minutes(selector: str) -> list[int]:
        browser.until_text("by estimated run times", selector)
        found = re.search(r"in about (?:1h|(\d+)m).*; (?:1h|(\d+)m) by time limits", browser.text(selector))
        return [int(number or 60) for number in found.groups()]

    job = job_id(lab, "next")
    show(browser, f"jobs/{job}", "Why is this pending?")
    on_its_page = minutes("[aria-label=Explanation]")
    look(browser, "waiting-job")
    show(browser, "queue/waiting", "in scheduling order")
    in_the_list = minutes(f".job-list [data-key='{job}']")
    show(browser, "capacity", "What if")
    forecast(browser, count=1)
    today = cells(browser, f"[data-key=forecast] [data-key='{job}']")["today"]
    assert in_the_list == pytest.approx(on_its_page, abs=1)
    assert int(today.removeprefix("in ").partition("m")[0]) == pytest.approx(on_its_page[1], abs=2)


def test_forecast_reports_bad_input_and_displaced_tasks(browser: Browser) -> None:
    show(browser, "capacity", "What if")
    forecast(browser, remove="<b>n9")
    assert browser.text("main [role=alert]") == "remove: <b>n9 is not valid. Use one of n1."
    forecast(browser, remove="n1")
    assert "displaces 3 running tasks, of which 3 would not restart" in browser.text("[data-key=forecast]")


def test_cluster_page_shows_the_committed_share_of_the_cores(browser: Browser) -> None:
    show(browser, "cluster", "permitted ratio: CPU 2, memory 2")
    assert "150 %" in browser.text(".tile .tile-row")
    look(browser, "map")
    show(browser, "cluster?as=table", "CPU committed")
    row = cells(browser, "tr[data-key=n1]")
    assert (row["CPU committed"], row["permitted ratio"]) == ("150 %", "CPU 2, memory 2")


def test_node_and_job_show_their_gpus(lab: CommandLine, browser: Browser) -> None:
    show(browser, "cluster/n1", "2 GPUs at the latest reading")
    part = cells(browser, "[aria-label=GPUs] [data-key='1']")
    assert (part["state"], part["busy"], part["jobs and parts"]) == (
        "allocated",
        "0 %",
        f"{job_id(lab, 'tiny')} (8 GiB)",
    )
    look(browser, "node")
    show(browser, f"jobs/{job_id(lab, 'whole')}", "GPU use over the run: 80 % busy, peak 1 GiB")
    assert "1 GPU at the latest reading" in browser.text("[data-key=usage]")
    show(browser, f"jobs/{job_id(lab, 'tiny')}", "0.004 requested")
    assert "8 GiB of GPU memory" in browser.text("[data-key=definition]")
    look(browser, "job")


def test_middle_of_an_axis_of_counts_is_a_whole_number(browser: Browser) -> None:
    maxima = browser.run(
        "import('/console/chart.js').then((chart) => [0, 1, 3, 5, 9, 25].map((n) => chart.axisMaximum(n)))"
    )
    assert maxima == [2, 2, 4, 6, 10, 30]
