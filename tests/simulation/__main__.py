"""Run random workloads and faults on simulated clusters of real agents. Exits with code 1 on a violation."""

from __future__ import annotations

import argparse
import os
import sys
from collections import defaultdict
from contextlib import nullcontext

from msgspec.structs import replace

from sim.checks.guarantees import Violation
from tests.simulation import cluster, statements, stored
from tests.simulation.run import CHECK_NAMES, Outcome, run_plans
from tests.simulation.shrink import RUNS_MAX, shrink
from tests.simulation.workload.commands import format_plan
from tests.simulation.workload.generate import generate
from tests.simulation.workload.plan import Plan
from tests.simulation.workload.requests import USED_ROUTES


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=0, help="the first seed")
    add("--seeds", type=int, default=1, help="the number of seeds")
    add("--processes", type=int, default=1, help="the number of simulations to run at once")
    add("--keep-going", action="store_true", help="run all seeds, instead of shrinking the first failure")
    add("--shrink-runs", type=int, default=RUNS_MAX, metavar="N", help="the most simulations for shrinking")
    add("--store", metavar="NAME", help="store the shrunk plan as a regression test")
    add("--replay", metavar="NAME", choices=stored.names(), help="run a stored plan, with the seeds added to its own")
    add("--trace", action="store_true", help="print the plan and all requests, containers and logs, and do not shrink")
    add("--check", metavar="NAME", choices=CHECK_NAMES, help="report only this check")
    add("--coverage", action="store_true", help="print the share of statements that the seeds executed")
    options = parser.parse_args()
    if options.seeds < 1 or options.processes < 1:
        parser.error("--seeds and --processes must be at least 1")
    if options.store and (options.keep_going or options.trace):
        parser.error("--store needs a shrunk plan, so it cannot be combined with --keep-going or --trace")
    return options


def _plan(seed: int, options: argparse.Namespace) -> Plan:
    if not options.replay:
        return generate(seed)
    plan = stored.load(options.replay)
    return replace(plan, seed=plan.seed + seed)


def _reported(outcome: Outcome, options: argparse.Namespace) -> list[Violation]:
    if options.check:
        return [violation for violation in outcome.violations if violation.guarantee == options.check]
    return outcome.violations


def _print_shrunk(plan: Plan, violation: Violation, options: argparse.Namespace) -> None:
    violations = [violation]

    def fails(candidate: Plan) -> bool:
        (outcome,) = run_plans([candidate])
        same = [other for other in outcome.violations if other.guarantee == violation.guarantee]
        violations.extend(same)
        print("F" if same else ".", end="", flush=True)
        return bool(same)

    print(f"Shrinking {len(plan.steps)} steps in at most {options.shrink_runs} simulations:", flush=True)
    shrunk = shrink(plan, fails, options.shrink_runs)
    print(f"\n{format_plan(shrunk)}\n{violations[-1]}")
    if options.store:
        stored.store(options.store, shrunk)
        print(f"Stored the plan in {stored.DIRECTORY}. Run it with --replay {options.store}.")


def _run_seeds(options: argparse.Namespace) -> bool:
    """Return whether all seeds passed."""
    failed_seeds = defaultdict(list)
    unsuccessful_routes = set(USED_ROUTES)
    plans = (_plan(seed, options) for seed in range(options.seed, options.seed + options.seeds))
    for outcome in run_plans(plans, options.processes, traced=options.trace):
        plan = outcome.plan
        unsuccessful_routes -= outcome.successful_routes
        if options.trace:
            print(format_plan(plan), *outcome.trace, sep="\n")
        violations = _reported(outcome, options)
        result = "FAILED" if violations else "passed"
        summary = f"seed {plan.seed} {result}: trace {outcome.digest[:12]}, {outcome.cpu_s:.1f} s of CPU time"
        print(summary, *violations, sep="\n", flush=True)
        for violation in violations:
            failed_seeds[violation.guarantee].append(plan.seed)
        if violations and not (options.keep_going or options.trace):
            _print_shrunk(plan, violations[0], options)
            break
    for guarantee, seeds in failed_seeds.items():
        print(f"{guarantee} failed with the seeds {seeds}")
    if options.coverage:
        print("Routes that never succeeded:", ", ".join(sorted(unsuccessful_routes)))
    return not failed_seeds


def main() -> int:
    options = _parse_options()
    cluster.preload()
    with statements.measured() if options.coverage else nullcontext():
        return 0 if _run_seeds(options) else 1


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # The order of sets must be the same in every run.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    sys.exit(main())
