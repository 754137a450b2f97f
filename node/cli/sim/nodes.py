"""`fofoca sim run --nodes --pods`: place tasks on a list of nodes, once for each policy and seed."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from node.cli.output import print_json, print_table
from node.cli.sim.inputs import findings_document, format_findings, note_averaging_period, print_findings
from node.cli.sim.progress import check_writable, open_result, watching
from node.command_support.exit_codes import CommandError

if TYPE_CHECKING:
    from sim.replay.nodes import NodeSpec
    from sim.replay.tasks import PlacementOutcome
    from sim.text_files import Findings

SEEDS_MAX = 1000


def place_on_nodes(
    nodes: str | None,
    cluster: str | None,
    pods: str | None,
    policies: Sequence[str],
    arrivals: str,
    seed: int,
    seeds: int,
    strict: bool,
    as_json: bool,
    report: str | None,
    csv: str | None,
    mapping: str | None,
    days: int,
    **overcommit_options: str | None,
) -> bool:
    """Run the replays, print the results and write the output files. Return False if a run was interrupted."""
    from sim.replay.policies import check_policy

    for policy in policies:
        check_policy(policy)
    if not 1 <= seeds <= SEEDS_MAX:
        raise CommandError(f"--seeds: {seeds} is not valid. Use a value from 1 to {SEEDS_MAX}.")
    check_writable("--report", report)
    check_writable("--csv", csv)
    specs, node_findings = _specs(nodes, cluster, strict)
    print_findings(node_findings)
    if pods is None:
        from node.cli.sim import overcommit

        ratios = overcommit_options["overcommit"]
        directory = overcommit_options["usage"] or ""
        return overcommit.fill(
            specs,
            directory,
            days,
            policies,
            files=[node_findings],
            overcommit=ratios,
            seed=seed,
            as_json=as_json,
            report=report,
            csv=csv,
        )
    if any(value is not None for value in overcommit_options.values()):
        overcommit_options |= {"report": report, "csv": csv}
        return _run_overcommit(
            pods,
            specs,
            node_findings,
            policies=policies,
            arrivals=arrivals,
            seed=seed,
            strict=strict,
            as_json=as_json,
            mapping=mapping,
            overcommit_options=overcommit_options,
        )
    play, pod_findings = _make_replay(
        pods, specs, arrivals, strict, mapping, landed=csv is not None or report is not None
    )
    print_findings(pod_findings)
    runs = _play_all(play, policies, range(seed, seed + seeds))
    if report:
        _write_report(report, runs, node_findings, pod_findings)
    if csv:
        _write_csv(csv, runs)
    input_counts = {"nodes": len(specs), "bad_lines": node_findings.count + pod_findings.count}
    summaries = [summarize_runs(policy, outcomes, input_counts) for policy, outcomes in runs.items()]
    _print(summaries, as_json, node_findings, pod_findings)
    return all(outcome.complete for outcomes in runs.values() for outcome in outcomes)


def _play_all(
    play: Callable[[str, int], PlacementOutcome], policies: Sequence[str], seeds: range
) -> dict[str, list[PlacementOutcome]]:
    """Replay each policy with each seed, until a run is interrupted."""
    runs: dict[str, list[PlacementOutcome]] = {}
    for policy, run_seed in itertools.product(policies, seeds):
        outcome = play(policy, run_seed)
        runs.setdefault(policy, []).append(outcome)
        if not outcome.complete:
            break
    return runs


def _write_csv(csv: str, runs: dict[str, list[PlacementOutcome]]) -> None:
    from sim.replay.tasks import write_csv

    for policy, outcomes in runs.items():
        with open_result(csv, policy if len(runs) > 1 else "") as out:
            write_csv(out, outcomes[0])


def _write_report(path: str, runs: dict[str, list[PlacementOutcome]], *findings: Findings) -> None:
    from sim.results.report import placement_report

    # As in the terminal, an interrupted run counts only if it is the first of its policy.
    shown = [run for outcomes in runs.values() for run in outcomes if run.complete or run is outcomes[0]]
    with open_result(path) as out:
        out.write(placement_report(shown, title="Placement", notes=format_findings(*findings)))


def _run_overcommit(
    pods: str,
    specs: list[NodeSpec],
    node_findings: Findings,
    policies: Sequence[str],
    arrivals: str,
    seed: int,
    strict: bool,
    as_json: bool,
    mapping: str | None,
    overcommit_options: dict[str, str | None],
) -> bool:
    """Replay arriving and departing tasks with overcommit, usage or node failures."""
    from node.cli.sim import overcommit
    from sim.traces.history import read_tasks

    if arrivals != "trace":
        raise CommandError("--overcommit, --usage and --failures require --arrivals trace.")
    visits, findings = read_tasks(pods, mapping, strict)
    note_averaging_period(findings, visits)
    print_findings(findings)
    files = [node_findings, findings]
    return overcommit.play(specs, visits, policies, files, seed=seed, as_json=as_json, **overcommit_options)


def _specs(nodes: str | None, cluster: str | None, strict: bool) -> tuple[list[NodeSpec], Findings]:
    from node.cli.sim.loader import load_nodes
    from sim.traces.openb import read_nodes

    if nodes is not None:
        return read_nodes(nodes, strict)
    assert cluster is not None
    described, findings = load_nodes(cluster)
    return described.specs, findings


def _make_replay(
    pods: str, specs: list[NodeSpec], arrivals: str, strict: bool, mapping: str | None, landed: bool
) -> tuple[Callable[[str, int], PlacementOutcome], Findings]:
    """Read the pods, and return a function that replays them for a policy and seed, together with the file's
    findings.
    """
    from sim.replay.tasks import inflate, place, visit
    from sim.tables import first_lines
    from sim.traces.history import matches_format, read_tasks
    from sim.traces.openb import read_pods

    if arrivals == "trace":
        visits, findings = read_tasks(pods, mapping, strict)
        note_averaging_period(findings, visits)

        def replay_visits(policy: str, seed: int) -> PlacementOutcome:
            with watching(f"{policy} {seed}", len(visits)) as watch:
                return visit(specs, visits, policy, seed, watch, landed)

        return replay_visits, findings
    try:
        percent = float(arrivals)
    except ValueError:
        raise CommandError(f"--arrivals: {arrivals!r} is not valid. Use a percentage or 'trace'.") from None
    if mapping is not None or matches_format(first_lines(pods)):
        tasks, findings = read_tasks(pods, mapping, strict)
        demands = [task.demand for task in tasks]
    else:
        demands, findings = read_pods(pods, strict)

    def replay_arrivals(policy: str, seed: int) -> PlacementOutcome:
        arriving = inflate(demands, specs, percent, seed)
        with watching(f"{policy} {seed}", len(arriving)) as watch:
            return place(specs, arriving, policy, seed, watch, landed)

    return replay_arrivals, findings


def summarize_runs(policy: str, outcomes: list[PlacementOutcome], input_counts: dict[str, int]) -> dict[str, Any]:
    """Return the metrics averaged over all seeds, and each seed's allocated fraction.

    An interrupted run is included only if it is the only run.
    """
    complete = outcomes[-1].complete
    if not complete and len(outcomes) > 1:
        outcomes = outcomes[:-1]

    def mean(values: Sequence[float]) -> float:
        return sum(values) / len(values)

    return {
        "policy": policy,
        **input_counts,
        "allocated_fraction": mean([outcome.allocated_fraction for outcome in outcomes]),
        "peak_allocated_fraction": mean([outcome.peak_fraction for outcome in outcomes]),
        "gpu_allocated_fraction": mean([outcome.allocated.gpu for outcome in outcomes]),
        "cpu_allocated_fraction": mean([outcome.allocated.cpu for outcome in outcomes]),
        "memory_allocated_fraction": mean([outcome.allocated.memory for outcome in outcomes]),
        "fragmented_fraction": mean([outcome.fragmented_fraction for outcome in outcomes]),
        "arrived_fraction": mean([outcome.arrived_fraction for outcome in outcomes]),
        "pods": mean([outcome.pods for outcome in outcomes]),
        "placed": mean([outcome.placed for outcome in outcomes]),
        "refused": mean([outcome.refused for outcome in outcomes]),
        "nodes_used": mean([outcome.nodes_used for outcome in outcomes]),
        "seeds": {str(outcome.seed): outcome.allocated_fraction for outcome in outcomes},
        "complete": complete,
    }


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
