"""`fofoca sim run --nodes --pods`: arrivals placed on a list of nodes, one run for each policy and seed."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from node.cli.exit_codes import CommandError
from node.cli.sim.inputs import document, notes, tell, tell_span
from node.cli.sim.progress import check_writable, open_result, watching

if TYPE_CHECKING:
    from sim.replay.nodes import NodeSpec
    from sim.replay.tasks import Outcome
    from sim.text_files import Findings

SEEDS_MAX = 1000


def place_on_nodes(
    nodes: str | None, cluster: str | None, pods: str | None, policies: Sequence[str], arrivals: str, seed: int,
    seeds: int, strict: bool, as_json: bool, report: str | None, csv: str | None, mapping: str | None, days: int,
    **living: str | None,
) -> bool:  # fmt: skip
    """Run, print and write; return whether all runs came to their end."""
    from sim.replay.policies import check_policy

    for policy in policies:
        check_policy(policy)
    if not 1 <= seeds <= SEEDS_MAX:
        raise CommandError(f"--seeds: {seeds} is not valid. Use a value from 1 to {SEEDS_MAX}.")
    check_writable("--report", report)
    check_writable("--csv", csv)
    specs, said_nodes = _specs(nodes, cluster, strict)
    tell(said_nodes)
    if pods is None:
        from node.cli.sim import overcommit

        asked, folder = living["overcommit"], living["usage"] or ""
        return overcommit.fill(
            specs, folder, days, policies, [said_nodes], asked, seed, as_json, report=report, csv=csv
        )
    if any(value is not None for value in living.values()):
        living |= {"report": report, "csv": csv}
        return _living(pods, specs, said_nodes, policies, arrivals, seed, strict, as_json, mapping, living)
    play, said_pods = _player(pods, specs, arrivals, strict, mapping, landed=csv is not None or report is not None)
    tell(said_pods)
    runs: dict[str, list[Outcome]] = {}
    for policy, each in itertools.product(policies, range(seed, seed + seeds)):
        runs.setdefault(policy, []).append(play(policy, each))
        if not runs[policy][-1].complete:
            break
    if report:
        from sim.results.report import placement_report

        with open_result(report) as out:
            out.write(
                placement_report(
                    [outcomes[0] for outcomes in runs.values()], title="Placement", notes=notes(said_nodes, said_pods)
                )
            )
    if csv:
        from sim.replay.tasks import write_csv

        for policy, outcomes in runs.items():
            with open_result(csv, policy if len(runs) > 1 else "") as out:
                write_csv(out, outcomes[0])
    about = {"nodes": len(specs), "bad_lines": said_nodes.count + said_pods.count}
    _print([figures_of(policy, outcomes, about) for policy, outcomes in runs.items()], as_json, said_nodes, said_pods)
    return all(outcome.complete for outcomes in runs.values() for outcome in outcomes)


def _living(
    pods: str, specs: list[NodeSpec], said_nodes: Findings, policies: Sequence[str], arrivals: str, seed: int,
    strict: bool, as_json: bool, mapping: str | None, living: dict[str, str | None],
) -> bool:  # fmt: skip
    """Tasks that come and go, with what they use and nodes that fail."""
    from node.cli.sim import overcommit
    from sim.traces.history import read_tasks

    if arrivals != "trace":
        raise CommandError("--overcommit, --usage and --failures require --arrivals trace.")
    visits, said = read_tasks(pods, mapping, strict)
    tell_span(said, visits)
    tell(said)
    files = [said_nodes, said]
    return overcommit.play(specs, visits, policies, files, seed=seed, as_json=as_json, **living)


def _specs(nodes: str | None, cluster: str | None, strict: bool) -> tuple[list[NodeSpec], Findings]:
    from sim.planning.cluster import read_cluster
    from sim.text_files import Findings
    from sim.traces.openb import read_nodes

    if nodes is not None:
        return read_nodes(nodes, strict)
    assert cluster is not None
    said = Findings(cluster, strict)
    return read_cluster(cluster, said).specs, said


def _player(
    pods: str, specs: list[NodeSpec], arrivals: str, strict: bool, mapping: str | None, landed: bool
) -> tuple[Callable[[str, int], Outcome], Findings]:
    """Read the pods; return what plays them under a policy with a seed."""
    from sim.replay.tasks import inflate, place, visit
    from sim.tables import first_lines
    from sim.traces.history import looks_like, read_tasks
    from sim.traces.openb import read_pods

    if arrivals == "trace":
        visits, said = read_tasks(pods, mapping, strict)
        tell_span(said, visits)

        def come_and_go(policy: str, seed: int) -> Outcome:
            with watching(f"{policy} {seed}", len(visits)) as watch:
                return visit(specs, visits, policy, seed, watch, landed)

        return come_and_go, said
    try:
        percent = float(arrivals)
    except ValueError:
        raise CommandError(f"--arrivals: {arrivals!r} is not valid. Use a percentage or 'trace'.") from None
    if mapping is not None or looks_like(first_lines(pods)):
        stays, said = read_tasks(pods, mapping, strict)
        demands = [each.demand for each in stays]
    else:
        demands, said = read_pods(pods, strict)

    def come_and_stay(policy: str, seed: int) -> Outcome:
        arriving = inflate(demands, specs, percent, seed)
        with watching(f"{policy} {seed}", len(arriving)) as watch:
            return place(specs, arriving, policy, seed, watch, landed)

    return come_and_stay, said


def figures_of(policy: str, outcomes: list[Outcome], about: dict[str, int]) -> dict[str, Any]:
    """The means over the seeds, and the main figure of each seed; an interrupted one counts only where it is alone."""
    complete = outcomes[-1].complete
    if not complete and len(outcomes) > 1:
        outcomes = outcomes[:-1]

    def mean(values: Sequence[float]) -> float:
        return sum(values) / len(values)

    return {
        "policy": policy,
        **about,
        "allocated_fraction": mean([each.allocated_fraction for each in outcomes]),
        "peak_allocated_fraction": mean([each.peak_fraction for each in outcomes]),
        "gpu_allocated_fraction": mean([each.allocated.gpu for each in outcomes]),
        "cpu_allocated_fraction": mean([each.allocated.cpu for each in outcomes]),
        "memory_allocated_fraction": mean([each.allocated.memory for each in outcomes]),
        "fragmented_fraction": mean([each.fragmented_fraction for each in outcomes]),
        "arrived_fraction": mean([each.arrived_fraction for each in outcomes]),
        "pods": mean([each.pods for each in outcomes]),
        "placed": mean([each.placed for each in outcomes]),
        "refused": mean([each.refused for each in outcomes]),
        "nodes_used": mean([each.nodes_used for each in outcomes]),
        "seeds": {str(each.seed): each.allocated_fraction for each in outcomes},
        "complete": complete,
    }


def _print(runs: list[dict[str, Any]], as_json: bool, *files: Findings) -> None:
    from node.cli.output import print_json, print_table

    if as_json:
        print_json({**runs[0], **document(*files)} if len(runs) == 1 else {"runs": runs, **document(*files)})
        return
    names = [name for name in runs[0] if name not in ("policy", "seeds", "complete")]
    rows = [[name, *(_cell(name, run[name]) for run in runs)] for name in names]
    print_table(["", *(run["policy"] for run in runs)], rows)


def _cell(name: str, value: float) -> str:
    return f"{value:.4f}" if name.endswith("fraction") else f"{value:g}"
