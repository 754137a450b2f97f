"""`fofoca sim size`: find the fewest nodes, or the cheapest mix of nodes, that meet the targets."""

import sys
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

import click

from fofoca_cli import output
from fofoca_cli.progress import progress_line
from fofoca_cli.sim.agents_policy import (
    Settings,
    applicable_settings,
    note_ignored_requests,
    note_split_jobs,
    read_settings,
    record_rejected_jobs,
    settings_option,
    validate_recorded_cluster,
    without_nodes,
)
from fofoca_cli.sim.changes import Changes, Study, begin_study, change_options, read_node_type
from fofoca_cli.sim.inputs import ANY_SIZE, filter_option, findings_document, print_findings, strict_option
from fofoca_cli.sim.period import period_options, select_period
from fofoca_cli.support import exit_codes
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.sim.description import Description
lazy from sim.errors import BadValue, TargetsNotMet
lazy from sim.planning.cluster import Cluster, NodeType, warn_about_node_sizes
lazy from sim.planning.compare import compare_once
lazy from sim.planning.node_fit import describe_oversized, needs_larger_nodes
lazy from sim.planning.scenario import Scenario, default_policy
lazy from sim.planning.sizing import Judge, Sizing, Trial
lazy from sim.planning.sizing import size as search
lazy from sim.planning.sweep import parallel_map
lazy from sim.planning.targets import Target, parse_target
lazy from sim.planning.trials import BATCH_FIGURES, NODE_FIGURES, BatchInputs, NodeInputs
lazy from sim.planning.verdict import Verdict, describe_overload, gap_doubts, validation_doubts, verdict_of
lazy from sim.purchase.useful_offers import ample_count
lazy from sim.replay.agents_queue import AgentsQueue
lazy from sim.replay.engines import PLANNER
lazy from sim.replay.job_resolver import Oversized
lazy from sim.replay.jobs import AGENTS, check_policy
lazy from sim.results.lost_work import NO_LOSS, LostWork
lazy from sim.results.validation import Validation
lazy from sim.text_files import Findings
lazy from sim.traces.batch import read_batch
lazy from sim.traces.batch_trace import BatchTrace
lazy from sim.traces.history import read_tasks

RESAMPLES_MAX = 1000
AMPLE = 1000
"""The fewest nodes of each type in a cluster that stands for one of unlimited size."""
PROCESSOR = "processor"


@click.command(short_help="Find the fewest nodes that meet a target.")
@click.argument("trace", required=False, metavar="[TRACE]")
@click.option("--target", "target_texts", multiple=True, required=True, metavar="METRIC<VALUE",
              help="Target to meet, such as 'p95_wait<10m' or 'refused<0.1%'. Can be repeated.")  # fmt: skip
@click.option("--node-type", "type_texts", multiple=True, metavar="NAME:KEY=VALUE,...",
              help="Available node type, such as big:cpu=64,memory=256G,price=3.2. "
                   "The price is per node, either hourly "
                   "or for the purchase. Other keys are gpus, model and speed. "
                   "Can be repeated.  [default: single-processor nodes]")  # fmt: skip
@click.option(
    "--policy",
    default=None,
    metavar="NAME",
    help="Scheduling policy. See `fofoca sim run`. For TRACE, only the policy fofoca with --node-type counts memory "
    "and "
    "GPUs.  "
    "[default: fofoca with --node-type if TRACE has memory or GPUs, otherwise easy; best-fit for --pods]",
)
@change_options(without=["add", "remove", "failures"])
@period_options
@settings_option
@click.option("--pods", metavar="PODS.csv", help="Tasks with arrival and departure times, instead of a batch trace.")
@click.option(
    "--mapping", metavar="MAPPING.toml", help="Column mapping for a CSV file. See docs/reference/trace-formats.md."
)
@click.option("--resamples", type=click.IntRange(0, RESAMPLES_MAX), default=10, show_default=True,
              help="Number of additional inputs, created by resampling the trace's days.")  # fmt: skip
@click.option(
    "--confidence",
    type=float,
    default=0.9,
    show_default=True,
    help="Fraction of the inputs that must meet the targets.",
)
@filter_option
@strict_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def size(
    trace: str | None,
    target_texts: Sequence[str],
    type_texts: Sequence[str],
    policy: str | None,
    changes: Changes,
    since: str | None,
    until: str | None,
    pods: str | None,
    mapping: str | None,
    resamples: int,
    confidence: float,
    as_json: bool,
    strong: str,
    strict: bool,
    settings: str | None,
) -> None:
    """Find the fewest nodes that meet the targets, by bisection on the trace and on resamples of it.

    \b
    fofoca sim size KTH-SP2.swf.gz --target 'p95_wait<10h'
    fofoca sim size --pods PODS.csv --target 'refused<0.5%' \\
        --node-type big:cpu=64,memory=256G,price=3.2 --node-type small:cpu=16,memory=64G,price=0.9

    With several priced node types, the command searches for the cheapest mix. Ctrl-C stops the search and prints the
    sizes tried so far (exit code 130).
    """
    _check_options(trace, pods, changes, has_types=bool(type_texts), has_period=bool(since or until))
    figures = BATCH_FIGURES if trace is not None else NODE_FIGURES
    targets = [parse_target(text, figures) for text in target_texts]
    types, type_findings = _types(type_texts, pods is not None)
    inputs = range(resamples + 1)
    extra: dict[str, Any] = {}
    verdict = Verdict()
    is_lossy = False
    study = _study(read_settings(settings), changes, on_nodes=bool(type_texts))
    config = study.proposed.config
    enlarged = [node_type.overcommitted(config) for node_type in types]
    if trace is not None:
        source = select_period(read_batch(trace, ANY_SIZE, strong == "strong", strict, mapping), since, until)
        policy = policy or _default_policy(source, types, study, on_nodes=bool(type_texts))
        scenario = _scenario(source, policy, study)
        if len(set(scenario.source.workload.submit_s)) == 1:
            inputs = range(1)  # Every resample of one moment equals the trace.
        judge, start, unfit = _batch(scenario, enlarged, inputs, on_nodes=bool(type_texts))
        findings = source.bad
        validation = _validate(source, policy)
    else:
        assert pods is not None
        if strong == "strong":
            raise CommandError("--filter can only be used with TRACE.")
        judge, start, unfit, findings = _nodes(
            pods, mapping, policy or "best-fit", study.proposed.settings, enlarged, inputs, strict
        )
        if enlarged != types:
            verdict = Verdict(
                caveats=["This assumes that the tasks together use no more than the physical nodes have."]
            )
    sizing = _search(judge, types, targets, confidence, start, unfit, as_json, resamples)
    if trace is not None:
        nodes = _cluster_of(types, sizing.best.counts)
        lost, verdict = _judge_changes(study, source, scenario, nodes, on_nodes=bool(type_texts))
        verdict = verdict._replace(doubts=[*validation_doubts(validation), *verdict.doubts])
        extra = {"validation": validation.document(), **({"lost_work": lost._asdict()} if changes else {})}
        is_lossy = lost.is_material
    if as_json:
        extra |= {"caveats": verdict.sentences, **findings_document(findings, type_findings)}
        output.print_json({**_document(sizing, types, resamples), **extra})
    elif is_lossy:
        print(verdict.text)
    else:
        _print(sizing, types, targets, resamples, verdict)
    if is_lossy:
        raise CommandError("No size is recommended, because the replay loses work. Try a milder change, or none.")


def _search(
    judge: Judge,
    types: Sequence[NodeType],
    targets: Sequence[Target],
    confidence: float,
    start: int,
    unfit: Sequence[int],
    as_json: bool,
    resamples: int,
) -> Sizing:
    tried: list[Trial] = []
    try:
        with progress_line() as show:

            def evaluate(fleet: tuple[int, ...]) -> Sequence[Mapping[str, float]] | None:
                if not as_json:
                    show(f"trying {_format_fleet(types, fleet)}")  # A search can take minutes.
                return judge(fleet)

            return search(evaluate, types, targets, confidence, start, tried.append, unfit=unfit)
    except TargetsNotMet as error:
        _print_trials(tried, types, resamples, as_json)
        raise CommandError(str(error)) from None
    except KeyboardInterrupt:
        _print_trials(tried, types, resamples, as_json)
        raise CommandError(
            "The search was interrupted. The sizes tried so far are listed above.", exit_codes.INTERRUPTED
        ) from None


def _check_options(trace: str | None, pods: str | None, changes: Changes, *, has_types: bool, has_period: bool) -> None:
    if (trace is None) == (pods is None):
        raise CommandError("Specify exactly one of TRACE and --pods.")
    if "placement" in changes and (pods or not has_types):
        raise CommandError("--placement requires TRACE and --node-type. With --pods, use --policy.")
    if pods and (has_period or changes.keys() - {"overcommit"}):
        raise CommandError("With --pods, the only possible change is --overcommit, and no period can be selected.")


def _types(texts: Sequence[str], needed: bool) -> tuple[list[NodeType], Findings]:
    if not texts and needed:
        raise CommandError("--pods requires --node-type, such as --node-type big:cpu=64,memory=256G.")
    parsed = list(map(read_node_type, texts))
    # A type without a price would count as free and always win.
    unpriced = [node_type.name for node_type, text in zip(parsed, texts, strict=True) if "price=" not in text]
    if unpriced and any(node_type.price for node_type in parsed):
        raise CommandError(
            f"--node-type {unpriced[0]} has no price, so it cannot be compared with the other types. "
            "Add price=NUMBER to every type."
        )
    if len({node_type.name for node_type in parsed}) < len(parsed):
        raise CommandError("Two --node-type options have the same name. Give each type its own name.")
    findings = Findings("--node-type")
    if any("count=" in text for text in texts):
        findings.assume("count is ignored, because the search determines the number of nodes")
    print_findings(findings)
    warn_about_node_sizes(parsed, findings)
    return parsed or [NodeType(PROCESSOR, cpu=1, memory="1M")], findings


def _validate(source: BatchTrace, policy: str) -> Validation:
    validation = validate_recorded_cluster(Scenario(source, policy="easy"))
    if source.workload.recorded_waits_s and policy == "fofoca":
        print(
            "validation: This check uses one pool of processors, without memory, GPUs or settings. To check the "
            "replay on your own nodes, use `fofoca sim run` with --cluster and --settings.",
            file=sys.stderr,
        )
    return validation


def _has_speeds(types: Sequence[NodeType]) -> bool:
    return any(node_type.speed != 1 for node_type in types)


def _default_policy(source: BatchTrace, types: Sequence[NodeType], study: Study, *, on_nodes: bool) -> str:
    has_rules = study.proposed.settings or study.changes.keys() - {"growth"}
    if has_rules or (on_nodes and (_has_speeds(types) or needs_larger_nodes(source, types))):
        return "fofoca"
    return default_policy(source, on_nodes=on_nodes)


def _study(settings: Settings, changes: Changes, *, on_nodes: bool) -> Study:
    """Return the study of a cluster that has no nodes yet."""
    study = begin_study(Description(Cluster(()), Findings("--set"), settings), changes)
    if not on_nodes and study.proposed.ratio_changes != study.recorded.ratio_changes:
        raise CommandError("Overcommit applies to nodes. Add --node-type, such as big:cpu=64,memory=256G.")
    study.require_fixed_ratios()
    print_findings(study.proposed.findings)
    return study


def _scenario(source: BatchTrace, policy: str, study: Study) -> Scenario:
    check_policy(policy)
    config = study.proposed.config
    if policy != AGENTS and ("placement" in study.changes or config != study.recorded.config):
        raise CommandError(f"A change to the scheduler requires the policy {AGENTS}. Remove --policy {policy}.")
    settings = study.proposed.settings
    return study.changed(Scenario(source, None, settings, policy, queue_policy=config.queue_policy, config=config))


def _judge_changes(
    study: Study, source: BatchTrace, future: Scenario, nodes: Cluster, *, on_nodes: bool
) -> tuple[LostWork, Verdict]:
    """Return the work that the changes lose, and the verdict of a comparison with the same nodes without them."""
    past = future._replace(cluster=nodes, settings=study.recorded.settings, config=study.recorded.config)
    gaps = gap_doubts(study.gaps(past, future))
    past, future = (side._replace(settings=without_nodes(side.settings, source.bad)) for side in (past, future))
    future = future.with_size(study.proposed._replace(nodes=nodes).batch_nodes() if on_nodes else nodes.processors)
    verdict = Verdict(gaps, describe_overload(future))
    if not study.changes.keys() - {"growth"}:
        return NO_LOSS, verdict
    replay = future.replay()
    if future.overcommits:
        costs = verdict_of(compare_once(past, future, after=replay))
        hint = ["To bound it, add a target such as mean_turnaround<2h."] if costs.finish else []
        verdict = verdict._replace(finish=[*costs.finish, *hint], caveats=costs.caveats)
    # The result has no room for the rejected jobs, so it would hide their loss if the past ran on the same nodes.
    past = past.with_workload(source.workload)
    ample = _cluster_of(nodes.types, [ample_count(past, kind, AMPLE) for kind in nodes.types])
    unlimited = past.with_size(ample if on_nodes else ample.processors)
    lost = compare_once(unlimited, future, after=replay).lost
    return lost, verdict._replace(loss=lost.sentences())


def _cluster_of(types: Sequence[NodeType], fleet: Sequence[int]) -> Cluster:
    return Cluster(tuple(node_type.with_count(count) for node_type, count in zip(types, fleet, strict=True)))


def _batch(
    scenario: Scenario,
    types: Sequence[NodeType],
    inputs: Sequence[int],
    *,
    on_nodes: bool,
) -> tuple[Judge, int, list[int]]:
    """Return the evaluation function for a batch trace, the first size to try, and the types that are unfit alone.

    With `on_nodes`, the agents' queue places jobs on individual nodes instead of a processor pool.
    """
    source = scenario.source
    policy = scenario.policy
    settings = scenario.settings
    cores = [node_type.cpu_milli // 1000 for node_type in types]
    if not all(cores):
        raise BadValue(
            "node-type", types[cores.index(0)].name, "A node type for a batch trace needs at least one whole core."
        )
    scenario.note_omissions(source.bad)
    uses_agents_queue = policy == AGENTS or scenario.engine is not PLANNER
    if uses_agents_queue:
        settings = applicable_settings(source, without_nodes(settings, source.bad), source.bad, on_nodes=on_nodes)
    elif _has_speeds(types):
        source.bad.assume(f"--policy {policy} ignores the speed of the nodes (use --policy {AGENTS})")
    if not (uses_agents_queue and on_nodes):
        note_ignored_requests(source, [policy], "--node-type", on_nodes=on_nodes)
    trials = BatchInputs(source, settings, scenario.config)
    ample = [ample_count(scenario, node_type, AMPLE) for node_type in types]

    def machine(fleet: Sequence[int]) -> int | Cluster:
        cluster = _cluster_of(types, fleet)
        return cluster if uses_agents_queue and on_nodes else cluster.processors

    @cache
    def rejects_more(fleet: tuple[int, ...]) -> bool:
        return trials.queue(0, machine(fleet)).refusals(source.workload).total() > always_rejected

    unfit = []
    if uses_agents_queue:
        always_rejected = _count_rejected(source, trials.queue(0, machine(ample)), types, on_nodes=on_nodes)
    if uses_agents_queue and on_nodes:
        unfit = _unfit_types(source, trials, types, ample, always_rejected)
    print_findings(source.bad, rows="jobs")

    def judge(fleet: tuple[int, ...]) -> list[Mapping[str, float]] | None:
        if sum(count * node_cores for count, node_cores in zip(fleet, cores, strict=True)) < trials.largest:
            return None
        # The cached first check rules out node types that are too small without building ever larger clusters.
        unlimited = tuple(most if count else 0 for count, most in zip(fleet, ample, strict=True))
        if uses_agents_queue and (rejects_more(unlimited) or rejects_more(fleet)):
            return None
        return parallel_map(lambda number: trials.run(number, machine(fleet), policy), inputs)

    first_size = max(trials.largest, round(trials.mean_load)) // max(cores)
    return judge, first_size, unfit


def _count_rejected(source: BatchTrace, queue: AgentsQueue, types: Sequence[NodeType], *, on_nodes: bool) -> int:
    """Record and count the jobs that are rejected at any size. Raises CommandError if a size would be meaningless."""
    refused = queue.refusals(source.workload)
    too_large = sum(count for reason, count in refused.items() if isinstance(reason, Oversized))
    if too_large and on_nodes:
        raise CommandError(
            f"{too_large} of {len(source.workload)} jobs need more cores, memory or GPUs per node than any "
            f"--node-type has. {describe_oversized(source, types)} Add a larger node type, or remove these jobs "
            "from the trace."
        )
    record_rejected_jobs(queue, source, source.bad)
    if refused.total() == len(source.workload):
        print_findings(source.bad, rows="jobs")
        raise CommandError("Cannot size the cluster, because the settings reject every job. Change --settings.")
    return refused.total()


def _unfit_types(
    source: BatchTrace, trials: BatchInputs, types: Sequence[NodeType], ample: Sequence[int], always_rejected: int
) -> list[int]:
    """Print and return the indexes of the types on which some jobs cannot run, however many nodes there are."""
    note_split_jobs(source, types)
    unfit = []
    for index, node_type in enumerate(types):
        refusals = trials.queue(0, Cluster((node_type.with_count(ample[index]),))).refusals(source.workload)
        count = refusals.total() - always_rejected
        if count > 0:
            unfit.append(index)
            example = describe_oversized(source, [node_type])
            print(f"Node type {node_type.name} alone cannot run {count} jobs. {example}".strip(), file=sys.stderr)
    return unfit


def _nodes(
    pods: str,
    mapping: str | None,
    policy: str,
    settings: Settings,
    types: Sequence[NodeType],
    inputs: Sequence[int],
    strict: bool,
) -> tuple[Judge, int, list[int], Findings]:
    from sim.replay.policies import check_policy

    check_policy(policy)
    visits, findings = read_tasks(pods, mapping, strict)
    if settings:
        findings.assume("--settings is ignored, because pods have no queue, owners or partitions")
    print_findings(findings)
    trials = NodeInputs(visits)
    unplaced = [trials.never_placed(node_type.specs(1), policy) for node_type in types]
    always_unplaced = trials.never_placed([node_type.specs(1)[0] for node_type in types], policy)
    unfit = [index for index, count in enumerate(unplaced) if count > always_unplaced]
    for index in unfit:
        print(f"Node type {types[index].name} alone cannot run {unplaced[index]} tasks.", file=sys.stderr)

    def judge(fleet: tuple[int, ...]) -> list[Mapping[str, float]] | None:
        specs = [spec for node_type, count in zip(types, fleet, strict=True) for spec in node_type.specs(count)]
        return parallel_map(lambda number: trials.run(number, specs, policy), inputs)

    return judge, 1, unfit, findings


def _format_fleet(types: Sequence[NodeType], fleet: Sequence[int]) -> str:
    if [node_type.name for node_type in types] == [PROCESSOR] and fleet[0] > 1:
        return f"{fleet[0]} processors"
    parts = [f"{count} {node_type.name}" for node_type, count in zip(types, fleet, strict=True) if count]
    return " + ".join(parts) or "nothing"


def _document(sizing: Sizing, types: Sequence[NodeType], resamples: int) -> dict[str, Any]:
    return {
        "nodes": {node_type.name: count for node_type, count in zip(types, sizing.best.counts, strict=True)},
        "price": sizing.price,
        "share": sizing.best.share,
        "inputs": resamples + 1,
        "figures": dict(sizing.best.figures),
        "trials": _trials(sizing.trials),
        "missed": _trials(sizing.missed),
    }


def _print(
    sizing: Sizing, types: Sequence[NodeType], targets: Sequence[Target], resamples: int, verdict: Verdict
) -> None:
    priced = any(node_type.price for node_type in types)
    price = f", {sizing.price:.12g} in total" if priced else ""
    fleet = _format_fleet(types, sizing.best.counts)
    share = f"{sizing.best.share:.0%}"
    unfinished = round(sizing.best.figures.get("jobs_unfinished", 0))
    if unfinished:
        total = unfinished + round(sizing.best.figures["jobs"])
        print(f"\nThis result excludes {unfinished} of the {total} jobs, because the settings do not let them run.")
    answer = f"{fleet}{price}: enough. It meets the targets for {share} of the inputs."
    if verdict.warnings or verdict.finish:  # Scripts expect the answer at the start of a line.
        print("\n" + verdict._replace(caveats=()).text)
    print("\n" + " ".join([answer, *verdict.caveats, "Results on the trace:"]))
    output.print_table(
        ["METRIC", "VALUE"],
        [[name, _format_metric(value)] for name, value in sizing.best.figures.items()],
    )
    for trial in sizing.missed:
        values = ", ".join(f"{target.figure} {_format_metric(trial.figures[target.figure])}" for target in targets)
        print(
            f"\nA larger size misses the targets: {_format_fleet(types, trial.counts)} meets them for "
            f"{trial.share:.0%} of the inputs. On the trace: {values}"
        )
    print()
    _print_trials(sizing.trials, types, resamples)


def _format_metric(value: float) -> str:
    return f"{value:.0f}" if value >= 1e5 else f"{value:.6g}"


def _trials(trials: Sequence[Trial]) -> list[dict[str, Any]]:
    return [{"nodes": list(trial.counts), "share": trial.share, "figures": dict(trial.figures)} for trial in trials]


def _print_trials(trials: Sequence[Trial], types: Sequence[NodeType], resamples: int, as_json: bool = False) -> None:
    if as_json:
        output.print_json({"inputs": resamples + 1, "trials": _trials(trials)})
        return
    rows = [
        [_format_fleet(types, trial.counts), f"{trial.share:.0%}"]
        for trial in sorted(trials, key=lambda candidate: candidate.counts)
        if trial.figures or len(types) == 1  # Mixes that cannot run every job were not replayed.
    ]
    passed = f"INPUTS PASSED (OF {resamples + 1})"
    output.print_table(["NODES", passed], rows)
