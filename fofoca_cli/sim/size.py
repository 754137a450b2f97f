"""`fofoca sim size`: plan the purchase of a whole cluster, with any metric as the target."""

import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import inf
from typing import Any, NamedTuple

import click

from fofoca_cli import output
from fofoca_cli.progress import progress_line
from fofoca_cli.sim.agents_policy import (
    applicable_settings,
    note_ignored_requests,
    note_split_jobs,
    read_settings,
    record_dropped_jobs,
    validate_recorded_cluster,
    without_nodes,
)
from fofoca_cli.sim.changes import Changes, Study, begin_study, change_options, read_node_type
from fofoca_cli.sim.cluster_files import ClusterFiles, cluster_options
from fofoca_cli.sim.inputs import (
    ANY_SIZE,
    filter_option,
    findings_document,
    json_option,
    mapping_option,
    print_findings,
    strict_option,
)
from fofoca_cli.sim.period import Selection, select_history, selection_options
from fofoca_cli.support import exit_codes
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.sim.description import Description
lazy from fofoca_cli.sim.loader import load_description
lazy from sim.errors import TargetsNotMet
lazy from sim.planning import sizing
lazy from sim.planning.cluster import Cluster, NodeType
lazy from sim.planning.compare import compare_once
lazy from sim.planning.fleet_search import Fleet
lazy from sim.planning.loads import covered_s
lazy from sim.planning.node_fit import describe_oversized, needs_larger_nodes
lazy from sim.planning.scenario import Scenario, default_policy
lazy from sim.planning.sweep import parallel_map
lazy from sim.planning.targets import Target, parse_target
lazy from sim.planning.trials import (
    BATCH_FIGURES,
    NODE_FIGURES,
    WORST,
    batch_figures,
    node_figures,
    resampled,
    worst_waits,
)
lazy from sim.planning.verdict import Verdict, ignored_demand, verdict_of
lazy from sim.purchase.useful_offers import ample_count
lazy from sim.replay.engines import PLANNER
lazy from sim.replay.job_resolver import Oversized
lazy from sim.replay.jobs import AGENTS, check_policy
lazy from sim.replay.policies import agents_policy
lazy from sim.replay.policies import check_policy as check_placement
lazy from sim.replay.tasks import Visit
lazy from sim.results.groups import groups_of
lazy from sim.text_files import Findings
lazy from sim.traces.batch import read_batch
lazy from sim.traces.batch_trace import BatchTrace
lazy from sim.traces.history import read_tasks

AMPLE = 1000
"""The fewest nodes of each type in a cluster that stands for one of unlimited size."""
PROCESSOR = "processor"


class _Problem(NamedTuple):
    """The input of a search."""

    judge: "sizing.Judge"
    start: int
    """The first number of nodes to try."""
    findings: "Findings"
    verdict_on: "Callable[[Fleet], tuple[Verdict, dict[str, Any]]]"
    """Returns the verdict on the result, and further fields for JSON."""
    has_groups: bool = False


@click.command(short_help="Find the fewest nodes that meet a target.")
@click.argument("trace", required=False, metavar="[TRACE]")
@cluster_options
@click.option("--target", "target_texts", multiple=True, required=True, metavar="METRIC<VALUE",
              help="Target to meet, such as 'p95_wait<10m' or 'refused<0.1%'. Can be repeated.")  # fmt: skip
@click.option("--node-type", "type_texts", multiple=True, metavar="NAME:KEY=VALUE,...",
    help="Available node type, such as big:cpu=64,memory=256G,price=3.2. The price is per node. Other keys are gpus, "
         "model and speed. Can be repeated.  [default: single processors]")  # fmt: skip
@click.option("--policy", metavar="NAME",
    help="Policy, as in `fofoca sim run`. For TRACE, only fofoca with --node-type counts memory and GPUs.  "
         "[default: fofoca if TRACE needs it, otherwise easy; best-fit for --pods]")  # fmt: skip
@change_options(without=["add", "remove", "failures", "share-gpus"])
@selection_options
@click.option("--pods", metavar="PODS.csv", help="Tasks with arrival and departure times, instead of a batch trace.")
@mapping_option
@click.option("--resamples", type=click.IntRange(0, 1000), default=10, show_default=True,
              help="Number of additional inputs, created by resampling the trace's days.")  # fmt: skip
@click.option("--confidence", default=0.9, show_default=True, help="Fraction of the inputs that must meet the targets.")
@filter_option
@strict_option
@json_option
def size(
    trace: str | None,
    target_texts: Sequence[str],
    type_texts: Sequence[str],
    policy: str | None,
    changes: Changes,
    selection: Selection,
    pods: str | None,
    mapping: str | None,
    resamples: int,
    confidence: float,
    as_json: bool,
    strong: str,
    strict: bool,
    files: ClusterFiles,
) -> None:
    """Find the fewest nodes that meet the targets, on the trace and on resamples of it.

    This is the search of `fofoca sim plan` from no nodes. CLUSTER provides the settings, and validates the replay.

    \b
    fofoca sim size KTH-SP2.swf.gz --target 'p95_wait<10h'
    fofoca sim size --pods PODS.csv --target 'refused<0.5%' \\
        --node-type big:cpu=64,memory=256G,price=3.2 --node-type small:cpu=16,memory=64G,price=0.9

    With several priced node types, the command searches for the cheapest mix. Ctrl-C stops the search and prints the
    sizes tried so far (exit code 130).
    """
    if (trace is None) == (pods is None):
        raise CommandError("Specify exactly one of TRACE and --pods.")
    targets = [parse_target(text, NODE_FIGURES if pods else BATCH_FIGURES) for text in target_texts]
    types = _types(type_texts)
    today = (
        load_description(files)
        if files.cluster
        else Description(Cluster(()), Findings("--set"), read_settings(files.settings))
    )
    study = begin_study(today, changes)
    study.require_fixed_ratios()
    if not type_texts and (pods or study.proposed.config != today.config or "placement" in changes):
        raise CommandError("Pods, overcommit and placement need nodes. Add --node-type, such as a:cpu=64,memory=256G.")
    if pods:
        if any(selection) or changes.keys() - {"overcommit", "placement"}:
            raise CommandError("With --pods, you can change only overcommit and placement, and select no period.")
        if strong == "strong":
            raise CommandError("--filter can only be used with TRACE.")
        if policy and "placement" in changes:
            raise CommandError("With --pods, both --policy and --placement select the placement. Remove one of them.")
        policy = agents_policy(changes["placement"]) if "placement" in changes else policy or "best-fit"
        problem = _pods(study, *read_tasks(pods, mapping, strict), policy, types, resamples)
    else:
        source = read_batch(trace or "", ANY_SIZE, strong == "strong", strict, mapping, slurm=today.slurm)
        problem = _batch(study, select_history(source, selection), policy, types, resamples, targets)
    if problem.has_groups:
        targets = [target._replace(figure=WORST.get(target.figure, target.figure)) for target in targets]
    result = _search(problem, types, targets, confidence, resamples + 1, as_json)
    verdict, fields = problem.verdict_on(result.best.counts)
    if as_json:
        nodes = {kind.name: count for kind, count in zip(types, result.best.counts, strict=True)}
        document = {"nodes": nodes, "price": result.price, "share": result.best.share, "inputs": resamples + 1}
        lists = {"trials": _documents(result.trials), "missed": _documents(result.missed), "caveats": verdict.sentences}
        verdict = verdict._replace(answer=[_answer(result, types)])
        notes = findings_document(problem.findings, today.findings)
        output.print_json(
            {**document, "figures": result.best.figures, **lists, **fields, **verdict.document(), **notes}
        )
    else:
        _print(result, types, resamples + 1, verdict)
    verdict.require_answer()


def _types(texts: Sequence[str]) -> list[NodeType]:
    types = list(map(read_node_type, texts))
    # A type without a price would count as free and always win.
    unpriced = [kind.name for kind, text in zip(types, texts, strict=True) if "price=" not in text]
    if unpriced and any(kind.price for kind in types):
        raise CommandError(f"--node-type {unpriced[0]} has no price to compare. Add price=NUMBER to every type.")
    if len({kind.name for kind in types}) < len(types):
        raise CommandError("Two --node-type options have the same name. Give each type its own name.")
    if any("count=" in text for text in texts):
        print("assumed: --node-type: count is ignored, because the search determines it", file=sys.stderr)
    return types or [NodeType(PROCESSOR, cpu=1, memory="1M")]


def _cluster(types: Sequence[NodeType], fleet: Sequence[int], side: Description) -> Cluster:
    return Cluster(
        tuple(kind.with_count(count).overcommitted(side.config) for kind, count in zip(types, fleet, strict=True))
    )


def _batch(
    study: Study,
    source: BatchTrace,
    policy: str | None,
    types: Sequence[NodeType],
    resamples: int,
    targets: Sequence[Target],
) -> _Problem:
    on_nodes = types[0].name != PROCESSOR
    policy = _policy(study, source, policy, types)

    def on(side: Description, scenario: Scenario, fleet: Sequence[int]) -> Scenario:
        nodes = _cluster(types, fleet, side)
        return scenario.with_size(nodes if on_nodes else nodes.processors)

    def without_fleet(side: Description) -> Scenario:
        settings = applicable_settings(source, without_nodes(side.settings, source.bad), source.bad, on_nodes=on_nodes)
        return Scenario(source, None, settings, policy, queue_policy=side.config.queue_policy, config=side.config)

    past = without_fleet(study.recorded).succeeding(study.recorded.nodes)
    future = study.changed(without_fleet(study.proposed))
    work = future.source.workload
    ample = [ample_count(future, kind, AMPLE) for kind in types]
    refused = _check_ample(on(study.proposed, future, ample), types)
    print_findings(study.proposed.findings, source.bad, rows="jobs")
    recorded = study.past(source) if study.recorded.nodes.types else Scenario(source, policy="easy")
    validation = validate_recorded_cluster(recorded)
    bound_s = min((target.bound for target in targets if target.figure in WORST), default=inf)
    major = groups_of(source.workload, wait_s=bound_s)
    validation = validation._replace(groups=tuple(pair for pair in validation.groups if pair[0] in major))
    # Every resample of one moment equals the trace.
    inputs = [resampled(future, number) for number in range(resamples + 1 if len(set(work.submit_s)) > 1 else 1)]

    def figures_of(scenario: Scenario) -> sizing.Figures:
        schedule = scenario.replay()
        return batch_figures(scenario, schedule) | (worst_waits(schedule) if has_groups else {})

    def judge(fleet: Fleet) -> list[sizing.Figures] | None:
        sized = on(study.proposed, future, fleet)
        if sized.processors < max(work.needs) or _refusals(sized).total() > refused:
            return None
        return parallel_map(lambda scenario: figures_of(on(study.proposed, scenario, fleet)), inputs)

    def verdict_on(fleet: Fleet) -> tuple[Verdict, dict[str, Any]]:
        before = on(study.recorded, past, fleet)
        with_all_jobs = on(study.recorded, past, ample)
        if before.processors < max(source.workload.needs) or _refusals(before) != _refusals(with_all_jobs):
            before = (
                with_all_jobs  # The result has no room for the jobs that the change rejects, which hides their loss.
            )
        after = on(study.proposed, future, fleet)
        gaps = study.gaps(*(side._replace(cluster=_cluster(types, fleet, study.proposed)) for side in (before, after)))
        comparison = replace(compare_once(before, after), validation=validation, not_simulated=gaps)
        verdict = verdict_of(comparison).forbidding(comparison.lost)
        fields = {"validation": validation.document(), "lost_work": comparison.lost._asdict()}
        return verdict._replace(groups=(), answer=()), fields

    has_groups = bool(groups_of(work, with_minor=True))
    mean_cores = sum(map(work.core_s, range(len(work)))) / max(covered_s(work), *work.run_s, 1.0)
    start = max(*work.needs, round(mean_cores)) * 1000 // max(kind.cpu_milli for kind in types)
    return _Problem(judge, start, source.bad, verdict_on, has_groups)


def _policy(study: Study, source: BatchTrace, policy: str | None, types: Sequence[NodeType]) -> str:
    on_nodes = types[0].name != PROCESSOR
    if any(kind.cpu_milli < 1000 for kind in types):
        raise CommandError("A --node-type for a batch trace needs at least one whole core.")
    has_rules = study.proposed.settings or study.changes.keys() - {"growth"} or any(kind.speed != 1 for kind in types)
    needs_agents = has_rules or (on_nodes and needs_larger_nodes(source, types))
    policy = policy or (AGENTS if needs_agents else default_policy(source, on_nodes=on_nodes))
    check_policy(policy)
    if policy != AGENTS and ("placement" in study.changes or study.proposed.config != study.recorded.config):
        raise CommandError(f"A change to the scheduler requires the policy {AGENTS}. Remove --policy {policy}.")
    return policy


def _check_ample(ample: Scenario, types: Sequence[NodeType]) -> int:
    """Record and count the jobs that are rejected at any size. Raises an error if a size would be meaningless."""
    source = ample.source
    ample.note_omissions(source.bad)
    note_ignored_requests(ample, "--node-type", source.bad)
    Verdict(ignored_demand(ample)).require_answer()
    refused = _refusals(ample)
    if too_large := sum(count for reason, count in refused.items() if isinstance(reason, Oversized)):
        raise CommandError(
            f"{too_large} of {len(source.workload)} jobs need more cores, memory or GPUs per node than any --node-type "
            f"has. {describe_oversized(source, types)} Add a larger node type, or remove these jobs from the trace."
        )
    if refused.total() == len(source.workload):
        raise CommandError(f"Cannot size the cluster, because the settings reject every job. {next(iter(refused))}")
    record_dropped_jobs(refused, source.bad)
    if ample.cluster and ample.engine is not PLANNER:
        note_split_jobs(source, types)
    return refused.total()


def _refusals(scenario: Scenario) -> Counter[str]:
    return Counter() if scenario.engine is PLANNER else scenario.queue().refusals(scenario.source.workload)


def _pods(
    study: Study, visits: Sequence[Visit], findings: Findings, policy: str, types: Sequence[NodeType], resamples: int
) -> _Problem:
    check_placement(policy)
    if study.proposed.settings:
        findings.assume("--settings is ignored, because pods have no queue, owners or partitions")
    print_findings(findings)

    def judge(fleet: Fleet) -> list[sizing.Figures]:
        specs = _cluster(types, fleet, study.proposed).specs
        return parallel_map(lambda number: node_figures(visits, number, specs, policy), range(resamples + 1))

    caveat = "This assumes that the tasks together use no more than the physical nodes have."
    verdict = Verdict(
        caveats=[caveat] if any(kind.overcommitted(study.proposed.config) != kind for kind in types) else []
    )
    return _Problem(judge, 1, findings, lambda _fleet: (verdict, {}))


def _search(
    problem: _Problem,
    types: Sequence[NodeType],
    targets: Sequence[Target],
    confidence: float,
    inputs: int,
    as_json: bool,
) -> sizing.Sizing:
    tried: list[sizing.Trial] = []
    try:
        with progress_line() as show:

            def evaluate(fleet: Fleet) -> Sequence[sizing.Figures] | None:
                show(f"trying {_format_fleet(types, fleet)}")  # A search can take minutes.
                return problem.judge(fleet)

            return sizing.size(evaluate, types, targets, confidence, problem.start, tried.append)
    except (TargetsNotMet, KeyboardInterrupt) as error:
        if as_json:
            output.print_json({"inputs": inputs, "trials": _documents(tried)})
        else:
            _print_trials(tried, types, inputs)
        if isinstance(error, TargetsNotMet):
            raise CommandError(str(error)) from None
        message = "The search was interrupted. The sizes tried so far are listed above."
        raise CommandError(message, exit_codes.INTERRUPTED) from None


def _format_fleet(types: Sequence[NodeType], fleet: Fleet) -> str:
    if types[0].name == PROCESSOR and fleet[0] > 1:
        return f"{fleet[0]} processors"
    return " + ".join(f"{count} {kind.name}" for kind, count in zip(types, fleet, strict=True) if count)


def _answer(result: sizing.Sizing, types: Sequence[NodeType]) -> str:
    price = f", {result.price:.12g} in total" if result.price else ""
    share = f"It meets the targets for {result.best.share:.0%} of the inputs."
    return f"{_format_fleet(types, result.best.counts)}{price}: enough. {share}"


def _print(result: sizing.Sizing, types: Sequence[NodeType], inputs: int, verdict: Verdict) -> None:
    if verdict.is_blocked:
        print(verdict.text)
        return
    if verdict.warnings or verdict.finish:  # Scripts expect the answer at the start of a line.
        print("\n" + verdict._replace(caveats=()).text)
    print("\n" + " ".join([_answer(result, types), *verdict.caveats, "Results on the trace:"]))
    rows = [[name, f"{value:.0f}" if value >= 1e5 else f"{value:.6g}"] for name, value in result.best.figures.items()]
    output.print_table(["METRIC", "VALUE"], rows)
    for trial in result.missed:
        fleet = _format_fleet(types, trial.counts)
        print(f"\nA larger size misses the targets: {fleet} meets them for {trial.share:.0%} of the inputs.")
    print()
    _print_trials(result.trials, types, inputs)


def _documents(trials: Sequence[sizing.Trial]) -> list[dict[str, Any]]:
    return [{"nodes": trial.counts, "share": trial.share, "figures": trial.figures} for trial in trials]


def _print_trials(trials: Sequence[sizing.Trial], types: Sequence[NodeType], inputs: int) -> None:
    replayed = [trial for trial in sorted(trials) if trial.figures or len(types) == 1]
    rows = [[_format_fleet(types, trial.counts), f"{trial.share:.0%}"] for trial in replayed]
    output.print_table(["NODES", f"INPUTS PASSED (OF {inputs})"], rows)
