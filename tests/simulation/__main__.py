"""Run workloads and faults on simulated clusters of real agents. Exits with code 1 on a violation."""

import argparse
import fnmatch
import os
import sys
from collections import Counter, defaultdict
from contextlib import nullcontext

from sim.checks.guarantees import Violation
from tests.simulation import cluster, planted, statements, stored
from tests.simulation.purposeful.catalogue import PURPOSEFUL, WORKLOADS, fixed_seeds, plan_of
from tests.simulation.run import CHECK_NAMES, COUNTED, Outcome, run_plans
from tests.simulation.scenarios import player
from tests.simulation.shrink import RUNS_MAX, shrink
from tests.simulation.workload.commands import format_plan
from tests.simulation.workload.plan import RANDOM, Plan
from tests.simulation.workload.requests import USED_ROUTES


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    add = parser.add_argument
    add("--workload", nargs="+", metavar="NAME", help="names, patterns such as 'jobs/*', or all (default: random)")
    add("--fixed", action="store_true", help="run the fixed seeds, and fail if a check has judged nothing")
    add("--planted", nargs="*", metavar="FAULT", help="show that the fixed seeds find these planted faults, or all")
    add("--counts", action="store_true", help="print the number of situations that each check has judged")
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
    if options.fixed and (options.replay or (options.seed, options.seeds) != (0, 1)):
        parser.error("--fixed selects the seeds, so it cannot be combined with --seed, --seeds or --replay")
    if options.workload and (options.replay or (options.store and options.workload != [RANDOM])):
        parser.error("--replay and --store apply only to random plans, so omit --workload")
    if unknown := set(options.planted or ()) - planted.load().keys():
        parser.error(f"{planted.TABLE} has no fault named {', '.join(sorted(unknown))}")
    patterns = options.workload or ()
    options.workload = []
    for pattern in patterns:
        names = [*PURPOSEFUL, RANDOM] if pattern == "all" else fnmatch.filter(WORKLOADS, pattern)
        if not names:
            parser.error(f"no workload matches {pattern}. Choose from {', '.join(WORKLOADS)}")
        options.workload += names
    return options


def _seeds(options: argparse.Namespace) -> list[tuple[str, int]]:
    if options.fixed:
        return [(name, seed) for name, seed in fixed_seeds() if not options.workload or name in options.workload]
    names = options.workload or [options.replay or RANDOM]
    return [(name, seed) for seed in range(options.seed, options.seed + options.seeds) for name in names]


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
    judged = Counter()
    seeds = _seeds(options)
    plans = [plan_of(name, seed) for name, seed in seeds]
    for outcome in run_plans(plans, options.processes, traced=options.trace):
        plan = outcome.plan
        name, seed = seeds[plans.index(plan)]
        judged += outcome.judged
        unsuccessful_routes -= outcome.successful_routes
        if options.trace:
            print(format_plan(plan) if isinstance(plan, Plan) else name, *outcome.trace, sep="\n")
        violations = _reported(outcome, options)
        result = "FAILED" if violations else "passed"
        summary = f"{name} seed {seed} {result}: trace {outcome.digest[:12]}, {outcome.cpu_s:.1f} s of CPU time"
        print(summary, *violations, sep="\n", flush=True)
        for violation in violations:
            failed_seeds[violation.guarantee].append(f"{name} {seed}")
        if violations and not (options.keep_going or options.trace):
            option = "--workload" if name in WORKLOADS else "--replay"
            print(f"To see the details, run: python -m tests.simulation {option} {name} --seed {seed} --trace")
            if plan.workload == RANDOM and not options.fixed:
                _print_shrunk(plan, violations[0], options)
            break
    for guarantee, failed in failed_seeds.items():
        print(f"{guarantee} failed with the seeds {', '.join(failed)}")
    if options.coverage:
        print("Routes that never succeeded:", ", ".join(sorted(unsuccessful_routes)))
    if options.counts:
        print(*(f"{judged[name]:8}  {name}" for name in sorted(set(COUNTED))), sep="\n")
    idle = [name for name in COUNTED if not judged[name]]
    if idle and options.fixed and not (failed_seeds or options.workload):
        print(f"No fixed seed created a situation for {', '.join(idle)}. Add one to a purposeful workload.")
        return False
    return not failed_seeds


def _is_found(name: str, fault: planted.PlantedFault) -> bool:
    """Run a fault's recorded seed. Schedules change with the product, so the workload's other fixed seeds follow."""
    try:
        fault.changed_source()
    except planted.OutdatedFault as error:
        print(f"{name} is OUTDATED: {error}")
        return False
    seeds = [seed for workload, seed in fixed_seeds() if workload == fault.workload]
    others = []
    for seed in sorted(seeds, key=lambda seed: seed != fault.seed):
        (outcome,) = run_plans([plan_of(fault.workload, seed)], planted=fault)
        for violation in outcome.violations:
            if violation.guarantee == fault.check:
                print(f"{name} is found by {fault.workload} seed {seed}:\n{violation!s:.200}", flush=True)
                return True
            others.append(violation)
    print(f"{name} is MISSED by {fault.check}.", *others, sep="\n", flush=True)
    return False


def _run_planted(names: list[str]) -> bool:
    faults = planted.load()
    results = [_is_found(name, faults[name]) for name in names or faults]
    print(f"The fixed seeds found {sum(results)} of {len(results)} planted faults.")
    return all(results)


def main() -> int:
    options = _parse_options()
    player.preload()
    cluster.preload()
    if options.planted is not None:
        return 0 if _run_planted(options.planted) else 1
    with statements.measured() if options.coverage else nullcontext():
        return 0 if _run_seeds(options) else 1


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # The order of sets must be the same in every run.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    sys.exit(main())
