"""`fofoca sim sweep`: compare a grid of policies, sizes and ratios, with a result file that allows resuming."""

import sys
from collections.abc import Mapping, Sequence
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
    record_rejected_jobs,
    validate_recorded_cluster,
)
from fofoca_cli.sim.changes import begin_study
from fofoca_cli.sim.cluster_files import LIVE, ClusterFiles, cluster_options
from fofoca_cli.sim.inputs import (
    filter_option,
    findings_document,
    fingerprint,
    json_option,
    mapping_option,
    print_findings,
    strict_option,
)
from fofoca_cli.sim.overcommit import parse_ratios, read_usage
from fofoca_cli.sim.period import select_history, selection_options
from fofoca_cli.sim.progress import check_writable, with_count
from fofoca_cli.support import exit_codes
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.sim.loader import included_files, load_description, load_nodes
lazy from scheduler.policy_loading import policy_file
lazy from sim.planning import sweep as grids
lazy from sim.planning.cluster import Cluster
lazy from sim.planning.compare import compare_once
lazy from sim.planning.scenario import Scenario
lazy from sim.planning.trials import batch_figures, node_figures, resampled
lazy from sim.planning.verdict import Verdict, ignored_demand, ratio_objections, validation_doubts
lazy from sim.replay.jobs import AGENTS, check_policy
lazy from sim.replay.policies import check_policy as check_placement
lazy from sim.text_files import Findings
lazy from sim.traces.batch import NO_RULES, read_batch
lazy from sim.traces.history import read_tasks

BATCH_METRICS = ("avg_bounded_slowdown", "mean_wait_s", "p95_wait_s", "utilisation", "fairness")
POD_METRICS = ("refused", "allocated", "peak_allocated", "nodes_used")
USAGE_METRICS = ("refused", "cpu_allocated", "memory_allocated", "oom_kills", "cpu_short", "cpu_used", "memory_used")


class _Grid(NamedTuple):
    axes: Mapping[str, Sequence[Any]]
    """The values of each parameter."""
    work: "grids.Work"
    metrics: Sequence[str]
    """The figures that the table shows."""
    verdict: "Verdict"
    findings: "Sequence[Findings]"
    validation: Mapping[str, Any] | None = None


@click.command(short_help="Replay a grid of settings in parallel.")
@click.argument("trace", required=False, metavar="[TRACE]")
@cluster_options
@click.option("--out", required=True, metavar="OUT.jsonl",
    help="Result file, with one JSON object per line. An existing file is resumed.")  # fmt: skip
@click.option("--policy", "policies", default="", metavar="NAME,...", help="Policies, as in `fofoca sim run`.")
@click.option("--processors", default="", metavar="N,...", help="Processor counts for a batch trace.")
@click.option("--clairvoyant", type=click.Choice(["no", "yes", "both"]), default="no", show_default=True,
    help="Plan with the true run times.")  # fmt: skip
@click.option("--pods", metavar="PODS.csv", help="Tasks with arrival and departure times, instead of a batch trace.")
@click.option("--nodes", default="100%", show_default=True, metavar="PERCENT,...",
    help="Cluster sizes, as percentages of the node counts in --cluster.")  # fmt: skip
@click.option("--overcommit", default="1", show_default=True, metavar="RATIO,...",
    help="Overcommit ratios, such as 1.5 or CPU:MEMORY.")  # fmt: skip
@click.option("--usage", metavar="FILE.csv|mean=0.4,...", help="Actual usage of tasks, as fractions of their requests.")
@mapping_option
@click.option("--resamples", type=click.IntRange(0, 1000), default=0, show_default=True,
    help="Number of additional inputs, created by resampling the trace's days.")  # fmt: skip
@selection_options
@filter_option
@strict_option
@click.option(
    "--processes", type=click.IntRange(0, 1024), default=0, help="Number of parallel runs.  [default: all cores]"
)
@json_option
def sweep(out: str, as_json: bool, processes: int, resamples: int, **options: Any) -> None:
    """Replay every combination of the given settings.

    Runs that are already in OUT are skipped, unless the contents of the input files have changed.

    \b
    fofoca sim sweep KTH-SP2.swf.gz --policy easy,sjbf --processors 100,110,120 --out sweep.jsonl
    fofoca sim sweep --cluster CLUSTER.toml --pods PODS.csv --policy best-fit,spread \\
        --overcommit 1,1.5,2 --nodes 50%,75%,100% --out overcommit.jsonl

    After Ctrl-C, completed runs are saved. Repeat the command to resume.
    """
    check_writable("--out", out)
    notes = _check_options(options)
    grid = (_pods if options["pods"] else _batch)(**options)
    runs = grids.grid({**grid.axes, "input": range(resamples + 1)})
    complete = _sweep(out, runs, grid.work, processes)
    stored = grids.read_results(out)
    results = [(run, stored[grids.key(run)]) for run in runs if grids.key(run) in stored]
    if as_json:
        assumed = findings_document(notes, *grid.findings)["assumed"]
        metadata = {"assumed": assumed, "validation": grid.validation, **grid.verdict.document()}
        output.print_json([{"run": run, "figures": figures, **metadata} for run, figures in results])
    elif results:
        _print(grid.metrics, results)
    if not complete:
        raise CommandError(
            f"The sweep was interrupted. {len(results)} of {len(runs)} runs are saved in {out}. "
            "Repeat the command to resume.",
            exit_codes.INTERRUPTED,
        )
    grid.verdict.require_answer()


def _check_options(options: Mapping[str, Any]) -> Findings:
    """Print and return a note for each option that is ignored or that the user may have misread."""
    if (options["trace"] is None) == (options["pods"] is None):
        raise CommandError("Specify exactly one of TRACE and --pods.")
    if options["pods"] and any(options["selection"]):
        raise CommandError("--since, --until and --ignore-resource apply only to a TRACE. Remove them.")
    if options["files"].cluster == LIVE:
        raise CommandError("A sweep cannot resume on a cluster that changes. Use a file from `fofoca sim snapshot`.")
    findings = Findings("options")
    has = {"TRACE": options["trace"], "--pods": options["pods"], "--cluster": options["files"].cluster}
    needs = {
        "processors": "TRACE",
        "clairvoyant": "TRACE",
        "usage": "--pods",
        "nodes": "--cluster",
        "overcommit": "--cluster",
    }
    for name, needed in needs.items():
        source = click.get_current_context().get_parameter_source(name)
        if source is click.core.ParameterSource.COMMANDLINE and not has[needed]:
            findings.assume(f"--{name} is ignored without {needed}")
    bare = [text for text in _split_list(options["nodes"]) if not text.endswith("%")]
    if bare and has["--cluster"]:
        findings.assume(f"--nodes takes percentages of --cluster, not node counts, so {bare[0]} means {bare[0]}%")
    print_findings(findings)
    return findings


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


def _batch(
    trace: str, files: ClusterFiles, policies: str, processors: str, nodes: str, overcommit: str, **options: Any
) -> _Grid:
    if processors and files.cluster:
        raise CommandError("--processors cannot be combined with --cluster. Vary the size with --nodes 90%,100%.")
    side = load_description(files) if files.cluster else None
    sizes: dict[int, Any] = {count: count for count in map(_integer, _split_list(processors))}
    if side:
        sizes = {
            cluster.processors: share
            for share, cluster in _scaled_clusters(side.batch_nodes(), nodes, side.findings).items()
        }
    reading = options["strong"] == "strong", options["strict"], options["mapping"]
    source = read_batch(trace, max(sizes, default=0), *reading, slurm=side.slurm if side else NO_RULES)
    source = select_history(source, options["selection"])
    sizes = sizes or {source.processors: source.processors}
    findings = [source.bad, side.findings] if side else [source.bad]
    if side:
        recorded = side.scenario(source)
    else:
        settings = applicable_settings(source, read_settings(files.settings), source.bad, on_nodes=False)
        recorded = Scenario(source, settings=settings)
    ratios = _split_list(overcommit) if side and overcommit != "1" else []
    names = _split_list(policies) or [AGENTS if ratios or files.settings else recorded.default_policy()]
    for name in names:
        check_policy(name)
    scenarios = dict(zip(names, recorded.with_policies(names), strict=True))
    futures = {}
    for (name, scenario), size, ratio in product(scenarios.items(), sizes, ["", *ratios]):
        future = scenario.with_size(size)
        if side:
            changed = begin_study(side, {"overcommit": ratio} if ratio else {}).future(source)
            future = scenario._replace(
                cluster=changed.cluster and changed.cluster.scaled(sizes[size]), config=changed.config
            )
        future.note_omissions(source.bad)
        futures[name, size, ratio] = future
    _note_requests(futures[names[0], max(sizes), ""], findings, min(sizes))
    validation = validate_recorded_cluster(scenarios[names[0]])
    doubts = [doubt for scenario in scenarios.values() for doubt in ignored_demand(scenario)]

    def work(run: grids.Parameters) -> Mapping[str, Any]:
        past, future = (
            resampled(futures[run["policy"], run["processors"], ratio], run["input"])._replace(
                clairvoyant=run["clairvoyant"]
            )
            for ratio in ("", run.get("overcommit", ""))
        )
        return _figures(past, future, has_ratios=bool(ratios))

    axes: dict[str, Sequence[Any]] = {
        "trace": [Path(trace).name],
        "contents": [fingerprint(trace, options["mapping"], *files, *included_files(files.cluster))],
        "filter": [options["strong"]],
        "policy": names,
        "processors": list(sizes),
        "clairvoyant": {"no": [False], "yes": [True], "both": [False, True]}[options["clairvoyant"]],
    }
    axes |= {name: [value] for name in ("since", "until") if (value := getattr(options["selection"], name))}
    metrics: Sequence[str] = BATCH_METRICS
    if ratios:  # Other sweeps keep their parameters, so that their result files resume.
        axes["overcommit"] = ratios
        shown = ["physical_utilisation" if name == "utilisation" else name for name in metrics]
        metrics = ("overruns", "evictions", "lost_core_hours", "mean_turnaround_s", *shown)
    return _Grid(
        axes, work, metrics, Verdict(doubts[:1] or validation_doubts(validation)), findings, validation.document()
    )


def _note_requests(largest: Scenario, findings: Sequence[Findings], processors_min: int) -> None:
    """Print the requests that even the largest cluster omits. Raises CommandError if the smallest is too small."""
    source = largest.source
    note_ignored_requests(largest, "--cluster", source.bad)
    note_unused_nodes(largest, findings[-1])
    if largest.policy == AGENTS:
        record_rejected_jobs(largest.queue(), source, source.bad)
    print_findings(*findings, rows="jobs")
    if processors_min < (needed := max(source.workload.needs)):
        raise CommandError(f"{processors_min} processors are too few. The largest job requests {needed}.")


def _figures(plain: Scenario, future: Scenario, *, has_ratios: bool) -> Mapping[str, Any]:
    schedule = future.replay()
    figures = batch_figures(future, schedule) | ({"node_count": future.cluster.node_count} if future.cluster else {})
    if not has_ratios:
        return figures
    objections = ratio_objections(compare_once(plain, future, after=schedule)) if future.overcommits else []
    reasons = " ".join(objection.reason for objection in objections)
    return {"physical_utilisation": figures["utilisation"], **figures, "objection": reasons}


def _pods(
    pods: str, files: ClusterFiles, policies: str, nodes: str, overcommit: str, usage: str | None, **options: Any
) -> _Grid:
    if options["strong"] == "strong" or files.settings is not None:
        raise CommandError(f"{'--settings' if files.settings else '--filter'} can only be used with TRACE.")
    if files.cluster is None:
        raise CommandError("--pods requires --cluster.")
    names = _split_list(policies or "best-fit")
    for name in names:
        check_placement(name)
    visits, findings = read_tasks(pods, options["mapping"], options["strict"])
    full_cluster, cluster_findings = load_nodes(files)
    clusters = _scaled_clusters(full_cluster, nodes, cluster_findings)
    print_findings(findings, cluster_findings)
    ratios = {str(ratios): ratios for ratios in parse_ratios(overcommit)}
    use, usage_findings = read_usage(usage, seed=0, visits=visits)

    def work(run: grids.Parameters) -> Mapping[str, Any]:
        specs = clusters[run["nodes"]].specs
        figures = node_figures(visits, run["input"], specs, run["policy"], ratios[run["overcommit"]], use)
        return {**figures, "node_count": len(specs)}

    code = [policy_file(name, str(Path.cwd())) for name in names if ":" in name]
    axes: dict[str, Sequence[Any]] = {
        "pods": [Path(pods).name],
        "cluster": [Path(files.cluster).name],
        "usage": [usage],
        "contents": [
            fingerprint(pods, files.cluster, options["mapping"], usage, *code, *included_files(files.cluster))
        ],
        "policy": names,
        "nodes": list(clusters),
        "overcommit": list(ratios),
    }
    metrics = USAGE_METRICS if use or len(ratios) > 1 else POD_METRICS
    return _Grid(axes, work, metrics, Verdict(), [findings, cluster_findings, *usage_findings])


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


def _integer(text: str) -> int:
    if not text.isdecimal():
        raise CommandError(f"--processors: {text!r} is not valid. Use comma-separated integers greater than 0.")
    return int(_number("--processors", text))


def _sweep(out: str, runs: list[grids.Parameters], work: grids.Work, processes: int) -> bool:
    """Execute the runs that are not yet in the result file. Return False if interrupted."""
    stored = grids.read_results(out)
    grids.truncate_partial_line(out)
    todo = [run for run in runs if grids.key(run) not in stored]
    if len(todo) < len(runs):
        print(f"Reusing {len(runs) - len(todo)} of {len(runs)} results from {out}.", file=sys.stderr)
    try:
        with open(out, "a", encoding="utf-8", newline="\n") as file:
            for run, figures in with_count(grids.sweep(todo, work, processes), len(todo)):
                grids.write_result(file, run, figures)
    except OSError as error:
        raise CommandError(f"--out: Cannot write {out}: {error.strerror}.") from None
    except KeyboardInterrupt:
        return False
    return True


def _print(metrics: Sequence[str], results: Sequence[tuple[grids.Parameters, Mapping[str, Any]]]) -> None:
    """Print a table of the parameters that vary and the main metrics."""
    first_run, _ = results[0]
    axes = [name for name in first_run if len({str(run[name]) for run, _ in results}) > 1]
    head = [*(name.upper() for name in axes), *metrics]
    rows = [
        [*(str(run[name]) for name in axes), *(f"{figures.get(name, 0):.4f}" for name in metrics)]
        for run, figures in results
    ]
    # Results of earlier versions lack the number of nodes. The waits omit unfinished jobs.
    for name, default in {"node_count": "-", "jobs_unfinished": 0, "objection": "unknown"}.items():
        if any(figures.get(name) for _, figures in results):
            head.append(name.upper())
            for row, (_, figures) in zip(rows, results, strict=True):
                row.append(str(figures.get(name, default)))
    output.print_table(head, rows)
