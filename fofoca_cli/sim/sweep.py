"""`fofoca sim sweep`: run a grid of replays in parallel, with a result file that allows resuming."""

import sys
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import click

from fofoca_cli import output
from fofoca_cli.sim.agents_policy import (
    applicable_settings,
    note_ignored_requests,
    note_unused_nodes,
    read_settings,
    record_dropped_jobs,
    settings_option,
    validate_recorded_cluster,
)
from fofoca_cli.sim.changes import begin_study
from fofoca_cli.sim.inputs import filter_option, findings_document, fingerprint, print_findings, strict_option
from fofoca_cli.sim.overcommit import parse_ratios, read_usage
from fofoca_cli.sim.progress import check_writable, progress_counter
from fofoca_cli.support import exit_codes
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.sim.description import Description
lazy from fofoca_cli.sim.loader import included_files, load_description, load_nodes
lazy from scheduler.policy_loading import policy_file
lazy from sim.planning.cluster import Cluster
lazy from sim.planning.scenario import Scenario
lazy from sim.planning.sweep import Parameters, Work, grid, key, read_results
lazy from sim.planning.trials import BatchInputs, NodeInputs, batch_figures
lazy from sim.replay.jobs import AGENTS, check_policy
lazy from sim.text_files import Findings
lazy from sim.traces.batch import read_batch
lazy from sim.traces.history import read_tasks

type Futures = dict[tuple[str, int, str], Scenario]
"""The scenarios to replay, by policy, number of processors and overcommit ratio."""
type Sizes = Mapping[int, int | Cluster]
"""The pools or clusters to try, by their number of processors."""

BATCH_METRICS = ("avg_bounded_slowdown", "mean_wait_s", "p95_wait_s", "utilisation", "fairness")
POD_METRICS = ("refused", "allocated", "peak_allocated", "nodes_used")
USAGE_METRICS = ("refused", "cpu_allocated", "memory_allocated", "oom_kills", "cpu_short", "cpu_used", "memory_used")


class _Options(NamedTuple):
    """The options of `sweep` that select the inputs and the grid, as the user typed them."""

    trace: str | None
    policies: str | None
    processors: str | None
    clairvoyant: str
    cluster: str | None
    settings: str | None
    pods: str | None
    nodes: str
    overcommit: str
    usage: str | None
    mapping: str | None
    resamples: int
    strong: str
    strict: bool


class _Plan(NamedTuple):
    """The values of each parameter of a sweep, and the function that replays one combination of them."""

    axes: Mapping[str, Sequence[Any]]
    work: "Work"
    metrics: Sequence[str]
    """The figures that the table shows."""
    assumed: Sequence[str]
    validation: Mapping[str, Any] | None = None


@click.command(short_help="Replay a grid of settings in parallel.")
@click.argument("trace", required=False, metavar="[TRACE]")
@click.option(
    "--out",
    required=True,
    metavar="OUT.jsonl",
    help="Result file, with one JSON object per line. An existing file is resumed.",
)
@click.option(
    "--policy", "policies", default=None, metavar="NAME,...", help="Scheduling policies. See `fofoca sim run`."
)
@click.option("--processors", default=None, metavar="N,...", help="Processor counts for a batch trace.")
@click.option("--clairvoyant", type=click.Choice(["no", "yes", "both"]), default="no", show_default=True,
              help="Plan with the true run times.")  # fmt: skip
@click.option("--cluster", metavar="CLUSTER.toml", help="Cluster file, snapshot or slurm.conf.")
@settings_option
@click.option(
    "--pods", metavar="PODS.csv", help="Tasks with arrival and departure times, to place on the cluster's nodes."
)
@click.option(
    "--nodes",
    default="100%",
    show_default=True,
    metavar="PERCENT,...",
    help="Cluster sizes, as percentages of the node counts in --cluster.",
)
@click.option("--overcommit", default="1", show_default=True, metavar="RATIO,...",
              help="Overcommit ratios, such as 1.5 or CPU:MEMORY.")  # fmt: skip
@click.option("--usage", metavar="FILE.csv|mean=0.4,...", help="Actual usage of tasks, as fractions of their requests.")
@click.option(
    "--mapping", metavar="MAPPING.toml", help="Column mapping for a CSV file. See docs/reference/trace-formats.md."
)
@click.option("--resamples", type=click.IntRange(0, 1000), default=0, show_default=True,
              help="Number of additional inputs, created by resampling the trace's days.")  # fmt: skip
@filter_option
@strict_option
@click.option(
    "--processes", type=click.IntRange(0, 1024), default=0, help="Number of parallel runs.  [default: all cores]"
)
@click.option("--json", "as_json", is_flag=True, help="Print all results as one JSON document.")
def sweep(out: str, as_json: bool, processes: int, **values: Any) -> None:
    """Replay every combination of the given settings.

    Runs that are already in OUT are skipped, unless the contents of the input files have changed.

    \b
    fofoca sim sweep KTH-SP2.swf.gz --policy easy,sjbf --processors 100,110,120 --out sweep.jsonl
    fofoca sim sweep --cluster CLUSTER.toml --pods PODS.csv --policy best-fit,spread \\
        --overcommit 1,1.5,2 --nodes 50%,75%,100% --out overcommit.jsonl

    After Ctrl-C, completed runs are saved. Repeat the command to resume.
    """
    check_writable("--out", out)
    options = _Options(**values)
    option_notes = _check_options(options)
    if options.trace is not None:
        plan = _batch(options.trace, options)
    else:
        assert options.pods is not None
        plan = _pods(options.pods, options)
    runs = grid({**plan.axes, "input": range(options.resamples + 1)})
    complete = _sweep(out, runs, plan.work, processes)
    stored = read_results(out)
    results = [(run, stored[key(run)]) for run in runs if key(run) in stored]
    if as_json:
        metadata = {"assumed": [*option_notes, *plan.assumed], "validation": plan.validation}
        output.print_json([{"run": run, "figures": figures, **metadata} for run, figures in results])
    elif results:
        _print(plan.metrics, results)
    if not complete:
        raise CommandError(
            f"The sweep was interrupted. {len(results)} of {len(runs)} runs are saved in {out}. "
            "Repeat the command to resume.",
            exit_codes.INTERRUPTED,
        )


def _check_options(options: _Options) -> list[str]:
    """Print and return a note for each option that is ignored or that the user may have misread."""
    if (options.trace is None) == (options.pods is None):
        raise CommandError("Specify exactly one of TRACE and --pods.")
    findings = Findings("options")
    for name, required in {"processors": "trace", "clairvoyant": "trace", "usage": "pods", "nodes": "cluster"}.items():
        given = click.get_current_context().get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
        if given and getattr(options, required) is None:
            argument = "TRACE" if required == "trace" else f"--{required}"
            findings.assume(f"--{name} is ignored without {argument}")
    if options.overcommit != "1" and options.pods is None and options.cluster is None:
        findings.assume("--overcommit is ignored without --pods or --cluster")
    bare = [text for text in _split_list(options.nodes) if not text.endswith("%")]
    if bare and options.cluster is not None:
        findings.assume(f"--nodes takes percentages of --cluster, not node counts, so {bare[0]} means {bare[0]}%")
    print_findings(findings)
    return findings.assumed


def _scaled_clusters(cluster: Cluster, percentages: str, findings: Findings) -> dict[float, Cluster]:
    """Return the cluster at each share of --nodes. Raises CommandError if no node remains."""
    clusters = {}
    for text in _split_list(percentages):
        share = _number("--nodes", text.removesuffix("%")) / 100
        scaled = clusters[share] = cluster.scaled(share)
        if not scaled.node_count:
            raise CommandError(
                f"--nodes: {share * 100:g}% of the {cluster.node_count} nodes in --cluster leaves no node. "
                "Use larger percentages, such as --nodes 100%,150%."
            )
        pairs = zip(cluster.types, scaled.types, strict=True)
        if missing := [new.name for old, new in pairs if old.count and not new.count]:
            findings.assume(f"at {scaled.node_count} nodes, the count of {', '.join(missing)} is rounded to 0")
    return clusters


def _batch(trace: str, options: _Options) -> _Plan:
    policies = _split_list(options.policies or "") or ([AGENTS] if options.settings is not None else [])
    for policy in policies:
        check_policy(policy)
    recorded, sizes, description = _read_batch_inputs(trace, options)
    source = recorded.source
    findings = [source.bad, description.findings] if description else [source.bad]
    ratios = _split_list(options.overcommit) if description and options.overcommit != "1" else []
    policies = policies or [AGENTS if ratios else recorded.default_policy()]
    scenarios = dict(zip(policies, recorded.with_policies(policies), strict=True))
    if description is None:
        note_ignored_requests(source, policies, "--cluster", on_nodes=False)
    for scenario in scenarios.values():
        scenario.note_omissions(source.bad)
    trials = BatchInputs(source)
    if min(sizes) < trials.largest:
        print_findings(*findings, rows="jobs")
        option = f"--nodes: a cluster of {min(sizes)} processors" if description else f"--processors: {min(sizes)}"
        raise CommandError(f"{option} is not valid. The largest job requests {trials.largest}.")
    if any(scenario.policy == AGENTS for scenario in scenarios.values()):
        _note_rejected_jobs(recorded, sizes)
    if description and ratios:
        futures = _overcommitted(description, scenarios, options.nodes, ratios)
    else:
        futures = {(name, size, ""): scenarios[name].with_size(sizes[size]) for name, size in product(policies, sizes)}
    print_findings(*findings, rows="jobs")
    validation = validate_recorded_cluster(scenarios[policies[0]])

    def work(run: Parameters) -> Mapping[str, Any]:
        future = futures[run["policy"], run["processors"], run.get("overcommit", "")]
        figures = batch_figures(future.with_workload(trials.get(run["input"]))._replace(clairvoyant=run["clairvoyant"]))
        figures = {"physical_utilisation": figures["utilisation"], **figures} if ratios else figures
        return {**figures, "node_count": future.cluster.node_count} if future.cluster else figures

    files = options.mapping, options.cluster, options.settings, *included_files(options.cluster)
    axes: dict[str, Sequence[Any]] = {
        "trace": [Path(trace).name],
        "contents": [fingerprint(trace, *files)],
        "filter": [options.strong],
        "policy": policies,
        "processors": list(sizes),
        "clairvoyant": {"no": [False], "yes": [True], "both": [False, True]}[options.clairvoyant],
    }
    metrics: Sequence[str] = BATCH_METRICS
    if ratios:  # Other sweeps keep their parameters, so that their result files resume.
        axes["overcommit"] = ratios
        shown = ["physical_utilisation" if name == "utilisation" else name for name in metrics]
        metrics = ("overruns", "evictions", "lost_core_hours", "mean_turnaround_s", *shown)
    return _Plan(axes, work, metrics, findings_document(*findings)["assumed"], validation.document())


def _overcommitted(
    description: Description, scenarios: Mapping[str, Scenario], percentages: str, ratios: Sequence[str]
) -> Futures:
    """Return each policy's scenario at each size and ratio. The ratios are part of the nodes' description."""
    futures = {}
    source = next(iter(scenarios.values())).source
    for ratio in ratios:
        study = begin_study(description, {"overcommit": ratio})
        config = study.future(source).config
        clusters = _scaled_clusters(study.proposed.batch_nodes(), percentages, description.findings)
        for (policy, scenario), (share, cluster) in product(scenarios.items(), clusters.items()):
            future = scenario._replace(cluster=cluster, config=config)
            future.require_contention()
            futures[policy, description.batch_nodes().scaled(share).processors, ratio] = future
    return futures


def _read_batch_inputs(trace: str, options: _Options) -> tuple[Scenario, Sizes, Description | None]:
    """Return the recorded scenario, the sizes to try, and the cluster unless it is a pool of processors."""
    read_trace = partial(
        read_batch, trace, strong=options.strong == "strong", strict=options.strict, mapping=options.mapping
    )
    if options.cluster is None:
        counts = [_integer("--processors", text) for text in _split_list(options.processors or "")]
        source = read_trace(max(counts, default=0))
        settings = applicable_settings(source, read_settings(options.settings), source.bad, on_nodes=False)
        return Scenario(source, settings=settings), {count: count for count in counts or [source.processors]}, None
    if options.processors is not None:
        raise CommandError(
            "--processors cannot be combined with --cluster. To vary the size, use --nodes, such as --nodes 90%,100%."
        )
    description = load_description(options.cluster, settings=options.settings)
    clusters = _scaled_clusters(description.batch_nodes(), options.nodes, description.findings).values()
    sizes = {cluster.processors: cluster for cluster in clusters}
    recorded = description.scenario(read_trace(max(sizes), slurm=description.slurm))
    note_unused_nodes(recorded.with_size(sizes[max(sizes)]), description.findings)
    return recorded, sizes, description


def _note_rejected_jobs(recorded: Scenario, sizes: Sizes) -> None:
    """Record the jobs that the largest cluster rejects, and how many more each smaller one rejects."""
    source = recorded.source
    refusals = {size: recorded.with_size(sizes[size]).queue().refusals(source.workload) for size in sizes}
    record_dropped_jobs(refusals[max(sizes)], source.bad)
    for size, cluster in sizes.items():
        more = refusals[size].total() - refusals[max(sizes)].total()
        if more > 0 and not isinstance(cluster, int):
            source.bad.assume(f"the results for {cluster.node_count} nodes exclude {more} jobs that do not fit there")


def _pods(pods: str, options: _Options) -> _Plan:
    from sim.replay.policies import check_policy

    if options.strong == "strong" or options.settings is not None:
        raise CommandError(f"{'--settings' if options.settings else '--filter'} can only be used with TRACE.")
    if options.cluster is None:
        raise CommandError("--pods requires --cluster.")
    policies = _split_list(options.policies or "best-fit")
    for policy in policies:
        check_policy(policy)
    visits, findings = read_tasks(pods, options.mapping, options.strict)
    trials = NodeInputs(visits)
    full_cluster, cluster_findings = load_nodes(options.cluster)
    clusters = _scaled_clusters(full_cluster, options.nodes, cluster_findings)
    print_findings(findings, cluster_findings)
    ratios = {str(ratios): ratios for ratios in parse_ratios(options.overcommit)}
    usage, usage_findings = read_usage(options.usage, seed=0, visits=visits)

    def work(run: Parameters) -> Mapping[str, Any]:
        specs = clusters[run["nodes"]].specs
        figures = trials.run(run["input"], specs, run["policy"], ratios[run["overcommit"]], usage)
        return {**figures, "node_count": len(specs)}

    policy_files = [policy_file(policy, str(Path.cwd())) for policy in policies if ":" in policy]
    files = pods, options.cluster, options.mapping, options.usage, *policy_files
    axes: dict[str, Sequence[Any]] = {
        "pods": [Path(pods).name],
        "cluster": [Path(options.cluster).name],
        "usage": [options.usage],
        "contents": [fingerprint(*files, *included_files(options.cluster))],
        "policy": policies,
        "nodes": list(clusters),
        "overcommit": list(ratios),
    }
    metrics = USAGE_METRICS if usage or len(ratios) > 1 else POD_METRICS
    return _Plan(axes, work, metrics, findings_document(findings, cluster_findings, *usage_findings)["assumed"])


def _split_list(text: str) -> list[str]:
    return [word.strip() for word in text.split(",") if word.strip()]


def _number(option: str, text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = 0.0
    if not 0 < value <= 1e9:
        raise CommandError(f"{option}: {text!r} is not valid. Use comma-separated numbers greater than 0.")
    return value


def _integer(option: str, text: str) -> int:
    value = _number(option, text)
    if value != int(value):
        raise CommandError(f"{option}: {text!r} is not valid. Use comma-separated integers greater than 0.")
    return int(value)


def _sweep(out: str, runs: list[Parameters], work: Work, processes: int) -> bool:
    """Execute the runs that are not yet in the result file. Return False if interrupted."""
    from sim.planning.sweep import key, read_results, sweep, truncate_partial_line, write_result

    stored = read_results(out)
    truncate_partial_line(out)
    todo = [run for run in runs if key(run) not in stored]
    if len(todo) < len(runs):
        print(f"Reusing {len(runs) - len(todo)} of {len(runs)} results from {out}.", file=sys.stderr)
    advance = progress_counter(len(runs), len(runs) - len(todo))
    try:
        with open(out, "a", encoding="utf-8", newline="\n") as file:
            for run, figures in sweep(todo, work, processes):
                write_result(file, run, figures)
                advance()
    except OSError as error:
        raise CommandError(f"--out: Cannot write {out}: {error.strerror}.") from None
    except KeyboardInterrupt:
        return False
    return True


def _print(metrics: Sequence[str], results: Sequence[tuple[Parameters, Mapping[str, Any]]]) -> None:
    """Print a table of the parameters that vary and the main metrics."""
    first_run, _ = results[0]
    axes = [name for name in first_run if len({str(run[name]) for run, _ in results}) > 1]
    head = [*(name.upper() for name in axes), *metrics]
    rows = [
        [*(str(run[name]) for name in axes), *(f"{figures.get(name, 0):.4f}" for name in metrics)]
        for run, figures in results
    ]
    # Results of earlier versions lack the number of nodes. The waits omit unfinished jobs.
    for name, default in {"node_count": "-", "jobs_unfinished": 0}.items():
        if any(figures.get(name) for _, figures in results):
            head.append(name.upper())
            for row, (_, figures) in zip(rows, results, strict=True):
                row.append(str(figures.get(name, default)))
    output.print_table(head, rows)
