"""Take screenshots of each console view: light and dark, wide and narrow, with 4 and with 200 nodes."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from pathlib import Path

from tests.end_to_end.browser import Browser
from tests.end_to_end.canned_cluster import LARGE, CannedCluster

VIEWS = {
    "cluster": "cluster",
    "nodes-as-table": "cluster?as=table&sort=-CPU",
    "waiting": "queue/waiting",
    "ended": "queue/ended",
    "job-failed": f"jobs/{LARGE}",
    "job-waits": "jobs/13001",
    "images": "images",
    "usage": "usage",
}
WIDTHS = {1440: 900, 390: 844}
COLOR_SCHEMES = ("light", "dark")
DOCS = Path(__file__).parents[2] / "docs"
MANUAL = {"console-cluster.png": "cluster", "console-job.png": f"jobs/{LARGE}"}
MANUAL_SIZE = (1280, 860)


def capture_cluster(directory: Path, nodes: int) -> None:
    """Take screenshots of a fake cluster with this number of nodes."""
    with CannedCluster(nodes) as cluster:
        views = {
            "node": f"cluster/{cluster.responses.names[2]}",
            "job-failed": f"jobs/{LARGE}",
            "job-waits": "jobs/13001",
        }
        _capture_views(directory, str(nodes), cluster.url, {**VIEWS, **views})


def capture_for_manual() -> None:
    """Take the two screenshots that docs/operations/console.md shows."""
    with CannedCluster(200) as cluster, Browser() as browser:
        browser.resize(*MANUAL_SIZE)
        for name, view in MANUAL.items():
            _open(browser, f"{cluster.url}#/{view}")
            browser.screenshot(DOCS / name)


def _capture_views(directory: Path, name: str, url: str, views: Mapping[str, str]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    with Browser() as browser:
        for view, address in views.items():
            _open(browser, f"{url}#/{address}")
            for width, height in WIDTHS.items():
                browser.resize(width, height)
                for color_scheme in COLOR_SCHEMES:
                    browser.set_color_scheme(color_scheme)
                    browser.screenshot(directory / f"{name}-{view}-{width}-{color_scheme}.png")


def _open(browser: Browser, address: str) -> None:
    browser.open(address)
    browser.until("(document.getElementById('fresh')?.innerText ?? '') !== ''")


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools/screenshots", description=__doc__)
    parser.add_argument("directory", type=Path, nargs="?", help="where NODES-VIEW-WIDTH-SHADE.png are written")
    parser.add_argument(
        "--manual", action="store_true", help="regenerate the screenshots in docs/operations/console.md"
    )
    options = parser.parse_args()
    if options.manual:
        capture_for_manual()
    for nodes in (4, 200) if options.directory else ():
        capture_cluster(options.directory, nodes)


if __name__ == "__main__":
    main()
