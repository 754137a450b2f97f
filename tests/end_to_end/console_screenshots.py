"""Pictures of each view of the console, light and dark, wide and narrow, with 4 and with 200 nodes (no test module)."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from pathlib import Path

from tests.end_to_end.browser import Browser
from tests.end_to_end.canned_cluster import LARGE, PreparedCluster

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
SHADES = ("light", "dark")
DOCS = Path(__file__).parents[2] / "docs"
MANUAL = {"console-cluster.png": "cluster", "console-job.png": f"jobs/{LARGE}"}
MANUAL_SIZE = (1280, 860)


def of_nodes(folder: Path, nodes: int) -> None:
    """Of a cluster of so many nodes, by prepared answers."""
    with PreparedCluster(nodes) as cluster:
        views = {
            "node": f"cluster/{cluster.answers.names[2]}",
            "job-failed": f"jobs/{LARGE}",
            "job-waits": "jobs/13001",
        }
        _take(folder, str(nodes), cluster.url, {**VIEWS, **views})


def of_the_manual() -> None:
    """The two that docs/console.md shows."""
    with PreparedCluster(200) as cluster, Browser() as browser:
        browser.resize(*MANUAL_SIZE)
        for name, view in MANUAL.items():
            _open(browser, f"{cluster.url}#/{view}")
            browser.screenshot(DOCS / name)


def _take(folder: Path, name: str, url: str, views: Mapping[str, str]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    with Browser() as browser:
        for view, address in views.items():
            _open(browser, f"{url}#/{address}")
            for width, height in WIDTHS.items():
                browser.resize(width, height)
                for shade in SHADES:
                    browser.shade(shade)
                    browser.screenshot(folder / f"{name}-{view}-{width}-{shade}.png")


def _open(browser: Browser, address: str) -> None:
    browser.open(address)
    browser.until("(document.getElementById('fresh')?.innerText ?? '') !== ''")


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools/screenshots", description=__doc__)
    parser.add_argument("folder", type=Path, nargs="?", help="where NODES-VIEW-WIDTH-SHADE.png are written")
    parser.add_argument("--manual", action="store_true", help="make the pictures of docs/console.md anew")
    chosen = parser.parse_args()
    if chosen.manual:
        of_the_manual()
    for nodes in (4, 200) if chosen.folder else ():
        of_nodes(chosen.folder, nodes)


if __name__ == "__main__":
    main()
