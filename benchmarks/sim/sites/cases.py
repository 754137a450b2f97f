"""Compute a site's true answers and the planner's estimates, and cache them so that a run can resume."""

import json
import pickle
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from benchmarks.sim.sites.generator import Recipe, generate
from benchmarks.sim.sites.site import Site
from fofoca_cli.sim.cluster_files import parse_files
from fofoca_cli.sim.plan import plan
from fofoca_cli.sim.scenario_files import read_inputs
from sim.purchase.estimate import Estimate
from sim.purchase.offers import parse_offer
from sim.purchase.planner import estimate_need
from sim.purchase.request import PurchaseRequest, parse_wait_target


class Case:
    """A site and its directory in the cache. `label` names the version of the planner whose estimates are stored."""

    def __init__(self, recipe: Recipe, cache: Path, label: str) -> None:
        self.recipe = recipe
        self._label = label
        self._directory = cache / recipe.name
        self._directory.mkdir(parents=True, exist_ok=True)

    @cached_property
    def site(self) -> Site:
        return self._cached("site", lambda: generate(self.recipe))

    @cached_property
    def nodes_needed(self) -> int | None:
        return self._cached("needed", self.site.nodes_needed)

    def meets_target(self, purchase: Sequence[int]) -> bool:
        counts = "-".join(map(str, purchase))
        return self._cached(f"meets-{counts}", lambda: self.site.meets_target(purchase))

    def estimate(self, weeks: int) -> Estimate | None:
        return self._cached(f"estimate-{self._label}-{weeks}", lambda: self._estimate(weeks))

    def run_command(self, weeks: int) -> dict[str, Any]:
        """Return the output of `fofoca sim plan --json` with default settings. It is never cached."""
        arguments = self.site.write_files(self._directory, weeks)
        command = [sys.executable, "-m", "fofoca_cli", "sim", "plan", "--json", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if not done.stdout:
            sys.exit(f"The plan for {self._directory} failed:\n{done.stderr}")
        return json.loads(done.stdout)

    def _estimate(self, weeks: int) -> Estimate | None:
        """Run the command's search without the replays for its report."""
        print(f"Planning {self.recipe.name} from {weeks} weeks", file=sys.stderr)
        options = plan.make_context("plan", self.site.write_files(self._directory, weeks)).params
        files = parse_files(options["cluster"], **{name: options[name] for name in ("settings", "assoc", "qos")})
        inputs = read_inputs(options["trace"], files)
        offers = list(map(parse_offer, options["type_texts"]))
        targets = list(map(parse_wait_target, options["target_texts"]))
        request = PurchaseRequest(offers, targets, growth={"": self.site.growth_percent / 100})
        return estimate_need(inputs.scenario, request)

    def _cached[Value](self, name: str, compute: Callable[[], Value]) -> Value:
        path = self._directory / f"{name}.pickle"
        if not path.exists():
            partial = path.with_suffix(".partial")
            partial.write_bytes(pickle.dumps(compute()))
            partial.replace(path)
        return pickle.loads(path.read_bytes())
