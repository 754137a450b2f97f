"""`fofoca sim run --nodes --pods`: place tasks on a list of nodes, once for each policy and seed."""

import itertools
from collections.abc import Callable, Sequence
from operator import attrgetter
from statistics import fmean
from typing import Any

from fofoca_cli.output import print_json, print_table
from fofoca_cli.sim import overcommit
from fofoca_cli.sim.cluster_files import ClusterFiles
from fofoca_cli.sim.inputs import findings_document, format_findings, print_findings
from fofoca_cli.sim.overcommit import PodOptions
from fofoca_cli.sim.progress import check_writable, open_result, watching
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.sim.loader import load_nodes
lazy from sim.replay.nodes import NodeSpec
lazy from sim.replay.policies import check_policy
lazy from sim.replay.tasks import PlacementOutcome, inflate, place, visit, write_csv
lazy from sim.results.report import placement_report
lazy from sim.tables import first_lines
lazy from sim.text_files import Findings
lazy from sim.traces.history import matches_format, read_tasks
lazy from sim.traces.openb import read_nodes, read_pods

SEEDS_MAX = 1000
FIGURES = {
    "allocated_fraction": "allocated_fraction",
    "peak_allocated_fraction": "peak_fraction",
    **{f"{resource}_allocated_fraction": f"allocated.{resource}" for resource in ("gpu", "cpu", "memory")},
    **{name: name for name in ("fragmented_fraction", "arrived_fraction", "pods", "placed", "refused", "nodes_used")},
}
"""The field of an outcome for each figure of the results."""


def place_on_nodes(nodes: str | None, cluster: ClusterFiles, policies: Sequence[str], options: PodOptions) -> bool:
    """Run the replays, print the results and write the output files. Return False if a run was interrupted."""
    for policy in policies:
        check_policy(policy)
    if not 1 <= options.seeds <= SEEDS_MAX:
        raise CommandError(f"--seeds: {options.seeds} is not valid. Use a value from 1 to {SEEDS_MAX}.")
    check_writable("--report", options.report)
    check_writable("--csv", options.csv)
    specs, node_findings = _specs(nodes, cluster, options.strict)
    print_findings(node_findings)
    if options.pods is None or {options.overcommit, options.usage, options.failures} != {None}:
        return overcommit.play(specs, node_findings, policies, options)
    tasks_of, replay, pod_findings = _make_replay(options.pods, specs, options)
    print_findings(pod_findings)
    runs: dict[str, list[PlacementOutcome]] = {}
    for policy, seed in itertools.product(policies, range(options.seed, options.seed + options.seeds)):
        tasks = tasks_of(seed)
        with watching(f"{policy} {seed}", len(tasks)) as watch:
            outcome = replay(specs, tasks, policy, seed, watch, landed=bool(options.csv or options.report))
        runs.setdefault(policy, []).append(outcome)
        if not outcome.complete:
            break
    _write_files(runs, options, node_findings, pod_findings)
    input_counts = {"nodes": len(specs), "bad_lines": node_findings.count + pod_findings.count}
    summaries = [summarize_runs(policy, outcomes, input_counts) for policy, outcomes in runs.items()]
    _print(summaries, options.as_json, node_findings, pod_findings)
    return outcome.complete


def _write_files(runs: dict[str, list[PlacementOutcome]], options: PodOptions, *findings: Findings) -> None:
    if options.report:
        # As in the terminal, an interrupted run counts only if it is the first of its policy.
        shown = [run for outcomes in runs.values() for run in outcomes if run.complete or run is outcomes[0]]
        with open_result(options.report) as out:
            out.write(placement_report(shown, title="Placement", notes=format_findings(*findings)))
    if options.csv:
        for policy, outcomes in runs.items():
            with open_result(options.csv, policy if len(runs) > 1 else "") as out:
                write_csv(out, outcomes[0])


def _specs(nodes: str | None, cluster: ClusterFiles, strict: bool) -> tuple[list[NodeSpec], Findings]:
    if cluster.settings is not None:
        raise CommandError("--settings can only be used with TRACE.")
    if nodes is not None:
        return read_nodes(nodes, strict)
    described, findings = load_nodes(cluster)
    return described.specs, findings


def _make_replay(
    pods: str, specs: list[NodeSpec], options: PodOptions
) -> tuple[Callable[[int], Sequence[Any]], Callable[..., PlacementOutcome], Findings]:
    """Return a function that gives the tasks for a seed, the function that replays them, and the file's findings."""
    if options.arrivals == "trace":
        visits, findings = overcommit.read_visits(pods, options)
        return lambda _seed: visits, visit, findings
    try:
        percent = float(options.arrivals)
    except ValueError:
        raise CommandError(f"--arrivals: {options.arrivals!r} is not valid. Use a percentage or 'trace'.") from None
    if options.mapping is not None or matches_format(first_lines(pods)):
        tasks, findings = read_tasks(pods, options.mapping, options.strict)
        demands = [task.demand for task in tasks]
    else:
        demands, findings = read_pods(pods, options.strict)
    return lambda seed: inflate(demands, specs, percent, seed), place, findings


def summarize_runs(policy: str, outcomes: list[PlacementOutcome], input_counts: dict[str, int]) -> dict[str, Any]:
    """Return the metrics averaged over all seeds, and each seed's allocated fraction.

    An interrupted run is included only if it is the only run.
    """
    complete = outcomes[-1].complete
    if not complete and len(outcomes) > 1:
        outcomes = outcomes[:-1]
    means = {name: fmean(map(attrgetter(field), outcomes)) for name, field in FIGURES.items()}
    seeds = {str(outcome.seed): outcome.allocated_fraction for outcome in outcomes}
    return {"policy": policy, **input_counts, **means, "seeds": seeds, "complete": complete}


def _print(runs: list[dict[str, Any]], as_json: bool, *files: Findings) -> None:
    if as_json:
        document = runs[0] if len(runs) == 1 else {"runs": runs}
        print_json({**document, **findings_document(*files)})
        return
    names = [name for name in runs[0] if name not in ("policy", "seeds", "complete")]
    rows = [[name, *(_cell(name, run[name]) for run in runs)] for name in names]
    print_table(["", *(run["policy"] for run in runs)], rows)


def _cell(name: str, value: float) -> str:
    return f"{value:.4f}" if name.endswith("fraction") else f"{value:g}"
