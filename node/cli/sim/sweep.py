"""`fofoca sim sweep`: run a grid of replays in parallel, with a result file that allows resuming."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from node.cli import output
from node.cli.sim.agents_policy import (
    applicable_settings,
    note_ignored_requests,
    note_unused_nodes,
    read_settings,
    record_rejected_jobs,
    settings_option,
    validate_recorded_cluster,
)
from node.cli.sim.inputs import filter_option, fingerprint, print_findings, strict_option
from node.cli.sim.overcommit import parse_ratios, read_usage
from node.cli.sim.progress import check_writable, progress_counter
from node.command_support import exit_codes
from node.command_support.exit_codes import CommandError

if TYPE_CHECKING:
    from sim.planning.cluster import Cluster
    from sim.planning.sweep import Parameters, Work
    from sim.planning.trials import BatchInputs
    from sim.results.validation import Validation
    from sim.text_files import Findings
    from sim.traces.batch_trace import BatchTrace

SHOWN_METRICS = {
    "batch": ("avg_bounded_slowdown", "mean_wait_s", "p95_wait_s", "utilisation", "fairness"),
    "nodes": ("refused", "allocated", "peak_allocated", "nodes_used"),
    "living": ("refused", "cpu_allocated", "memory_allocated", "oom_kills", "cpu_short", "cpu_used", "memory_used"),
}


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
def sweep(out: str, as_json: bool, processes: int, **options: Any) -> None:
    """Replay every combination of the given settings.

    Runs that are already in OUT are skipped, unless the contents of the input files have changed.

    \b
    fofoca sim sweep KTH-SP2.swf.gz --policy easy,sjbf --processors 100,110,120 --out sweep.jsonl
    fofoca sim sweep --cluster CLUSTER.toml --pods PODS.csv --policy best-fit,spread \\
        --overcommit 1,1.5,2 --nodes 50%,75%,100% --out overcommit.jsonl

    After Ctrl-C, completed runs are saved. Repeat the command to resume.
    """

    check_writable("--out", out)
    option_notes = _check_options(options)
    kind, runs, work, assumed, validation = _plan(**options)
    assumed = [*option_notes, *assumed]
    complete = _sweep(out, runs, work, processes)
    results = _results(out, runs)
    if as_json:
        metadata = {"assumed": assumed, "validation": validation and validation.document()}
        output.print_json([{"run": run, "figures": figures, **metadata} for run, figures in results])
    else:
        _print(kind, results)
    if not complete:
        raise CommandError(
            f"The sweep was interrupted. {len(results)} of {len(runs)} runs are saved in {out}. "
            "Repeat the command to resume.",
            exit_codes.INTERRUPTED,
        )


def _check_options(options: Mapping[str, Any]) -> list[str]:
    """Print and return a note for each option that is ignored or that the user may have misread."""
    from sim.text_files import Findings

    findings = Findings("options")
    requirements = {"processors": "trace", "clairvoyant": "trace", "overcommit": "pods", "usage": "pods"}
    for name, required in {**requirements, "nodes": "cluster"}.items():
        given = click.get_current_context().get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
        if given and options[required] is None:
            argument = "TRACE" if required == "trace" else f"--{required}"
            findings.assume(f"--{name} is ignored without {argument}")
    bare = [text for text in _split_list(options["nodes"]) if not text.endswith("%")]
    if bare and options["cluster"] is not None:
        findings.assume(f"--nodes takes percentages of --cluster, not node counts, so {bare[0]} means {bare[0]}%")
    print_findings(findings)
    return findings.assumed


def _scale(cluster: Cluster, share: float) -> Cluster:
    """Scale a cluster for --nodes. Raises CommandError if no node remains."""
    scaled = cluster.scaled(share)
    if not scaled.node_count:
        raise CommandError(
            f"--nodes: {share * 100:g}% of the {cluster.node_count} nodes in --cluster leaves no node. "
            "Use larger percentages, such as --nodes 100%,150%."
        )
    return scaled


def _plan(
    trace: str | None,
    policies: str | None,
    processors: str | None,
    clairvoyant: str,
    cluster: str | None,
    pods: str | None,
    nodes: str,
    overcommit: str,
    usage: str | None,
    mapping: str | None,
    resamples: int,
    strong: str,
    strict: bool,
    settings: str | None,
) -> tuple[str, list[Parameters], Work, list[str], Validation | None]:
    if (trace is None) == (pods is None):
        raise CommandError("Specify exactly one of TRACE and --pods.")
    inputs = list(range(resamples + 1))
    shares = [_number("--nodes", text.removesuffix("%")) / 100 for text in _split_list(nodes)]
    if trace is not None:
        if cluster is not None and processors is not None:
            raise CommandError(
                "--processors cannot be combined with --cluster. To vary the size, use --nodes, such as --nodes "
                "90%,100%."
            )
        machines = _ClusterSizes(processors, cluster, shares, settings)
        clairvoyant_values = {"no": [False], "yes": [True], "both": [False, True]}[clairvoyant]
        return _batch(
            trace,
            mapping,
            policies=_split_list(policies or ""),
            on=machines,
            clairvoyant_values=clairvoyant_values,
            inputs=inputs,
            strong=strong,
            strict=strict,
        )
    if strong == "strong" or settings is not None:
        raise CommandError(f"{'--settings' if settings else '--filter'} can only be used with TRACE.")
    if cluster is None:
        raise CommandError("--pods requires --cluster.")
    assert pods is not None
    return _node_wise(
        pods,
        cluster,
        mapping,
        policies=_split_list(policies or "best-fit"),
        shares=shares,
        overcommit=overcommit,
        usage=usage,
        inputs=inputs,
        strict=strict,
    )


class _ClusterSizes(NamedTuple):
    """The cluster sizes for a batch sweep: either processor counts, or fractions of a cluster file's nodes."""

    processors: str | None
    cluster: str | None
    shares: list[float]
    settings: str | None


def _note_missing_types(full_cluster: Cluster, scaled: Cluster, findings: Findings) -> None:
    """Record the node types of which a scaled cluster has no node left."""
    pairs = zip(full_cluster.types, scaled.types, strict=True)
    if missing := [new.name for old, new in pairs if old.count and not new.count]:
        findings.assume(f"at {scaled.node_count} nodes, the count of {', '.join(missing)} is rounded to 0")


def _scaled_clusters(full_cluster: Cluster, shares: Sequence[float], findings: Findings) -> dict[int, Cluster]:
    """Return the cluster at each share of its nodes, by its number of processors."""
    clusters = [_scale(full_cluster, share) for share in shares]
    for cluster in clusters:
        _note_missing_types(full_cluster, cluster, findings)
    return {cluster.processors: cluster for cluster in clusters}


def _batch(
    trace: str,
    mapping: str | None,
    policies: list[str],
    on: _ClusterSizes,
    clairvoyant_values: list[bool],
    inputs: list[int],
    strong: str,
    strict: bool,
) -> tuple[str, list[Parameters], Work, list[str], Validation | None]:
    from node.cli.sim.loader import included_files, load_description
    from sim.planning.scenario import Scenario
    from sim.planning.sweep import grid
    from sim.planning.trials import BatchInputs, batch_figures
    from sim.replay.jobs import AGENTS, check_policy
    from sim.text_files import Findings
    from sim.traces.batch import NO_RULES, read_batch

    for policy in policies:
        check_policy(policy)
    policies = policies or ([AGENTS] if on.settings is not None else [])
    description = None if on.cluster is None else load_description(on.cluster, settings=on.settings)
    sizes = [_integer("--processors", text) for text in _split_list(on.processors)] if on.processors else []
    clusters: dict[int, Cluster] = {}
    cluster_findings = Findings("")
    slurm = NO_RULES
    if description is not None:
        cluster_findings = description.findings
        slurm = description.slurm
        clusters = _scaled_clusters(description.batch_nodes(), on.shares, cluster_findings)
        sizes = list(clusters)
    source = read_batch(trace, max(sizes, default=0), strong == "strong", strict, mapping, slurm=slurm)
    sizes = sizes or [source.processors]
    if description is None:
        settings = applicable_settings(source, read_settings(on.settings), source.bad, on_nodes=False)
        recorded = Scenario(source, settings=settings)
    else:
        recorded = description.scenario(source)
        note_unused_nodes(recorded.with_size(clusters[max(sizes)]), cluster_findings)
    policies = policies or [recorded.default_policy()]
    scenarios = dict(zip(policies, recorded.with_policies(policies), strict=True))
    if description is None:
        note_ignored_requests(source, policies, "--cluster", on_nodes=False)
    for scenario in scenarios.values():
        scenario.note_omissions(source.bad)
    trials = BatchInputs(source, recorded.settings)
    if any(scenario.policy == AGENTS for scenario in scenarios.values()) and min(sizes) >= trials.largest:
        _note_rejected_jobs(trials, source, clusters, sizes)
    print_findings(source.bad, cluster_findings, rows="jobs")
    if min(sizes) < trials.largest:
        option = f"--nodes: a cluster of {min(sizes)} processors is" if clusters else f"--processors: {min(sizes)} is"
        raise CommandError(f"{option} not valid. The largest job requests {trials.largest}.")

    validation = validate_recorded_cluster(scenarios[policies[0]])

    def work(run: Parameters) -> Mapping[str, Any]:
        size: int = run["processors"]
        scenario = scenarios[run["policy"]].with_workload(trials.get(run["input"]))
        figures = batch_figures(scenario.with_size(clusters.get(size, size))._replace(clairvoyant=run["clairvoyant"]))
        return {**figures, "node_count": clusters[size].node_count} if clusters else figures

    axes: dict[str, Sequence[Any]] = {
        "policy": policies,
        "processors": sizes,
        "clairvoyant": clairvoyant_values,
        "input": inputs,
    }
    contents = fingerprint(trace, mapping, on.cluster, on.settings, *included_files(on.cluster))
    fixed = {"trace": [Path(trace).name], "contents": [contents], "filter": [strong]}
    return "batch", grid({**fixed, **axes}), work, source.bad.assumed + cluster_findings.assumed, validation


def _note_rejected_jobs(
    trials: BatchInputs, source: BatchTrace, clusters: Mapping[int, Cluster], sizes: Sequence[int]
) -> None:
    """Record the jobs that the largest cluster rejects, and how many more each smaller one rejects."""
    queue = trials.queue(0, clusters.get(max(sizes), max(sizes)))
    record_rejected_jobs(queue, source, source.bad)
    for cluster in clusters.values():
        more = trials.queue(0, cluster).refusals(source.workload).total() - queue.refusals(source.workload).total()
        if more > 0:
            source.bad.assume(f"the results for {cluster.node_count} nodes exclude {more} jobs that do not fit there")


def _node_wise(
    pods: str,
    cluster: str,
    mapping: str | None,
    policies: list[str],
    shares: list[float],
    overcommit: str,
    usage: str | None,
    inputs: list[int],
    strict: bool,
) -> tuple[str, list[Parameters], Work, list[str], Validation | None]:
    from node.cli.sim.loader import included_files, load_nodes
    from scheduler.policy_loading import policy_file
    from sim.planning.sweep import grid
    from sim.planning.trials import NodeInputs
    from sim.replay.policies import check_policy
    from sim.traces.history import read_tasks

    for policy in policies:
        check_policy(policy)
    visits, findings = read_tasks(pods, mapping, strict)
    trials = NodeInputs(visits)
    full_cluster, cluster_findings = load_nodes(cluster)
    print_findings(findings, cluster_findings)
    clusters = {share: _scale(full_cluster, share) for share in shares}
    ratios = {str(ratios): ratios for ratios in parse_ratios(overcommit)}
    usage_source, usage_findings = read_usage(usage, seed=0, visits=visits)
    assumed = [
        assumption
        for source_findings in (findings, cluster_findings, *usage_findings)
        for assumption in source_findings.assumed
    ]

    def work(run: Parameters) -> Mapping[str, Any]:
        specs = clusters[run["nodes"]].specs
        figures = trials.run(run["input"], specs, run["policy"], ratios[run["overcommit"]], usage_source)
        return {**figures, "node_count": len(specs)}

    policy_files = [policy_file(policy, str(Path.cwd())) for policy in policies if ":" in policy]
    fixed: dict[str, Sequence[Any]] = {
        "pods": [Path(pods).name],
        "cluster": [Path(cluster).name],
        "usage": [usage],
        "contents": [fingerprint(pods, cluster, mapping, usage, *policy_files, *included_files(cluster))],
    }
    axes: dict[str, Sequence[Any]] = {"policy": policies, "nodes": shares, "overcommit": list(ratios), "input": inputs}
    kind = "living" if usage_source or len(ratios) > 1 else "nodes"
    return kind, grid({**fixed, **axes}), work, assumed, None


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
        with open(out, "a", encoding="utf-8") as file:
            for run, figures in sweep(todo, work, processes):
                write_result(file, run, figures)
                advance()
    except OSError as error:
        raise CommandError(f"--out: Cannot write {out}: {error.strerror}.") from None
    except KeyboardInterrupt:
        return False
    return True


def _results(out: str, runs: Sequence[Parameters]) -> list[tuple[Parameters, Mapping[str, Any]]]:
    from sim.planning.sweep import key, read_results

    stored = read_results(out)
    return [(run, stored[key(run)]) for run in runs if key(run) in stored]


def _print(kind: str, results: Sequence[tuple[Parameters, Mapping[str, Any]]]) -> None:
    """Print a table of the parameters that vary and the main metrics."""
    if not results:
        return
    first_run, _ = results[0]
    axes = []
    for name in first_run:
        values = {str(run[name]) for run, _ in results}
        if len(values) > 1:
            axes.append(name)
    rows = []
    for run, figures in results:
        parameters = [str(run[name]) for name in axes]
        metrics = [f"{figures.get(name, 0):.4f}" for name in SHOWN_METRICS[kind]]
        rows.append(parameters + metrics)
    head = [*(name.upper() for name in axes), *SHOWN_METRICS[kind]]
    if any("node_count" in figures for _, figures in results):  # Results of earlier versions lack the count.
        head.append("NODE_COUNT")
        rows = [[*row, str(figures.get("node_count", "-"))] for row, (_, figures) in zip(rows, results, strict=True)]
    output.print_table(head, rows)
