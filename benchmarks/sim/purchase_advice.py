"""Score the purchases of `fofoca sim plan` and of a spreadsheet on sites whose best purchase is known.

    python -m benchmarks.sim.purchase_advice [--half held-out] [--checkout OTHER_RELEASE] [--only kth]

The planner receives a site's history, nodes, growth and target, but not its rules. The spreadsheet grows the cluster
in proportion to demand. A purchase succeeds if it is at least the smallest one with which the true site meets the
target. The method is described in docs/reference/benchmarks.md, and the public logs in sites/workloads.py.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from itertools import count
from math import ceil
from pathlib import Path
from statistics import fmean, median
from typing import Any

from benchmarks.sim.sites.generator import Recipe, Site, generate, recipes
from benchmarks.sim.sites.true_queue import HOUR_S, NODE_CORES, NODE_MEMORY_GIB
from benchmarks.sim.sites.workloads import HALVES
from sim.results.measures import percentile

ROOT = Path(__file__).resolve().parents[2]
ANSWERS = ("buy", "buy_nothing", "low_confidence")
"""The verdicts that recommend a purchase. The others decline, or state that no purchase helps."""
HEADER = """
| Advice | Sites answered | Answers that meet the target | Excess: median | 95th percentile | Mean | Futile purchases |
|---|---|---|---|---|---|---|"""

Advice = tuple[Site, int | None]
"""A site and the recommended total of nodes, which is None without a recommendation."""


def generator_digest() -> str:
    """Return a digest of the code that generates sites, so that a change to it invalidates the cache."""
    sources = sorted((ROOT / "benchmarks/sim/sites").glob("*.py"))
    return hashlib.sha256(b"".join(path.read_bytes() for path in sources)).hexdigest()[:8]


def load_site(recipe: Recipe, directory: Path) -> Site:
    """Return a site, and write its files unless they exist."""
    truth = directory / "truth.json"
    if truth.exists():
        return Site(**json.loads(truth.read_text()))
    site, history = generate(recipe)
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "history.txt").write_text(history)
    (directory / "cluster.toml").write_text(
        f'[[node]]\nname = "old"\ncount = {site.nodes}\ncpu = {NODE_CORES}\nmemory = "{NODE_MEMORY_GIB}G"\n'
        f"gpus = {site.gpus_per_node}\n"
    )
    truth.write_text(json.dumps(site._asdict()))
    return site


def run_planner(site: Site, directory: Path, checkout: Path, label: str | None) -> dict[str, Any]:
    """Return the plan of a checkout's command, or the plan that is stored under the label."""
    stored = directory / f"plan-{label}.json"
    if label and stored.exists():
        return json.loads(stored.read_text())
    command = [
        sys.executable, "-m", "node.cli", "sim", "plan", directory / "history.txt", "--json",
        "--cluster", directory / "cluster.toml",
        "--node-type", f"new:cpu={NODE_CORES},memory={NODE_MEMORY_GIB}G,gpus={site.gpus_per_node},price=1000",
        "--growth", f"{site.growth_percent}%",
        "--target", f"{site.metric}<{site.target_s}s",
    ]  # fmt: skip
    done = subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)
    if not done.stdout:
        sys.exit(f"The plan for {directory} failed:\n{done.stderr}")
    if label:
        stored.write_text(done.stdout)
    return json.loads(done.stdout)


def spreadsheet(sites: Sequence[Site], margin_percent: int) -> list[Advice]:
    """Return the advice to grow each cluster in proportion to its demand, plus a margin."""
    return [(site, ceil(site.nodes * (100 + site.growth_percent) * (100 + margin_percent) / 10_000)) for site in sites]


def excesses(advice: Sequence[Advice]) -> list[float]:
    """Return each answer's capacity above the true minimum as a share of it. It is negative if the answer fails."""
    return sorted(nodes / site.nodes_needed - 1 for site, nodes in advice if nodes and site.nodes_needed)


def successes(advice: Sequence[Advice]) -> int:
    return sum(excess >= 0 for excess in excesses(advice))


def table_row(name: str, advice: Sequence[Advice]) -> str:
    """Return one adviser's scores. An insufficient purchase has no excess, and does not offset that of the others."""
    wasted = [max(0.0, excess) for excess in excesses(advice)]
    futile = [(nodes or 0) > site.nodes for site, nodes in advice if not site.nodes_needed]
    cells = [name, format_share(len(wasted), len(advice) - len(futile)), format_share(successes(advice), len(wasted))]
    if wasted:
        cells += [f"{median(wasted):.0%}", f"{percentile(wasted, 95):.0%}", f"{fmean(wasted):.0%}"]
    else:
        cells += ["", "", ""]
    return f"| {' | '.join(cells)} | {sum(futile)} of {len(futile)} |"


def format_share(part: int, whole: int) -> str:
    return f"{part} of {whole} ({part / whole:.0%})" if whole else "none"


def print_table(sites: Sequence[Site], planned: Sequence[Advice]) -> None:
    print(HEADER)
    print(table_row("Spreadsheet", spreadsheet(sites, 0)))
    if not planned:
        return
    print(table_row("Planner", planned))
    comparable = [site for site, nodes in planned if nodes or not site.nodes_needed]
    margin = next(margin for margin in count() if successes(spreadsheet(comparable, margin)) >= successes(planned))
    print(table_row(f"Spreadsheet plus {margin}%, on the answered sites", spreadsheet(comparable, margin)))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--half", choices=HALVES, default="development")
    parser.add_argument("--repeats", type=int, default=4, help="The number of sites for each workload and kind.")
    parser.add_argument("--only", nargs="+", default=[""], help="Select the sites whose names contain such a text.")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="The checkout whose planner is scored.")
    parser.add_argument("--cache", type=Path, default=ROOT / ".scratch/sites", help="The directory for the sites.")
    parser.add_argument("--label", help="Store the plans under this name, and reuse those that are already stored.")
    parser.add_argument("--no-planner", action="store_true", help="Score only the spreadsheet.")
    options = parser.parse_args()
    if not (options.checkout / "node/cli").is_dir():
        parser.error(f"{options.checkout} is not a checkout of Fofoca")
    return options


def main() -> None:
    options = parse_options()
    cache = options.cache.resolve() / generator_digest() / options.half
    sites = []
    planned: list[Advice] = []
    for recipe in recipes(options.half, options.repeats):
        if not any(text in recipe.name for text in options.only):
            continue
        site = load_site(recipe, cache / recipe.name)
        sites.append(site)
        line = (
            f"{recipe.name:27} load {site.load:.0%} +{site.growth_percent}%, {site.metric} "
            f"{site.recorded_s / HOUR_S:.1f}h, target {site.target_s / HOUR_S:g}h, "
            f"has {site.nodes}, needs {site.nodes_needed}"
        )
        if not options.no_planner:
            plan = run_planner(site, cache / recipe.name, options.checkout, options.label)
            nodes = site.nodes + sum(plan["recommendation"]["add"].values())
            planned.append((site, nodes if plan["verdict"] in ANSWERS else None))
            line += f", planned {nodes} ({plan['verdict']})"
        print(line, flush=True)
    print_table(sites, planned)
    print(f"\nThe plans took {os.times().children_user:.0f} CPU seconds. The sites are in {cache}.")


if __name__ == "__main__":
    main()
