"""Take screenshots of each console view: light and dark, wide and narrow, with 4 and with 200 nodes."""

import argparse
import re
from collections.abc import Mapping
from pathlib import Path

from tests.end_to_end.browser import Browser
from tests.end_to_end.canned_cluster import LARGE, VIEWS, CannedCluster

WIDTHS = {1440: 900, 390: 844}
COLOR_SCHEMES = ("light", "dark")
DOCS = Path(__file__).parents[2] / "docs"
MANUAL = {
    "console-cluster.png": ("cluster", 200, 1280),
    "console-job.png": (f"jobs/{LARGE}", 200, 1100),
    "console-timeline.png": ("timeline", 12, 790),
}
"""The view, the number of nodes and the height of each screenshot in the manual."""


def capture_cluster(directory: Path, nodes: int) -> None:
    """Take screenshots of a fake cluster with this number of nodes."""
    with CannedCluster(nodes) as cluster:
        names = dict(zip(("cluster/n1", "cluster/n3"), cluster.responses.names[0:3:2], strict=True))
        views = {re.sub(r"\W", "-", view): f"cluster/{names[view]}" if view in names else view for view in VIEWS}
        _capture_views(directory, str(nodes), cluster.url, views)


def capture_for_manual() -> None:
    """Take the screenshots that docs/operations/monitoring.md shows."""
    for name, (view, nodes, height) in MANUAL.items():
        with CannedCluster(nodes) as cluster, Browser() as browser:
            browser.resize(1280, height)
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
        "--manual", action="store_true", help="regenerate the screenshots in docs/operations/monitoring.md"
    )
    options = parser.parse_args()
    if options.manual:
        capture_for_manual()
    for nodes in (4, 200) if options.directory else ():
        capture_cluster(options.directory, nodes)


if __name__ == "__main__":
    main()
