"""`fofoca sim run`: replay a trace under one or more policies and report the results.

This module handles options, progress, interruption and output files. The simulation is in the `sim` package, which is
imported only when the command runs.
"""

import os
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

import click

from fofoca_cli.output import print_json, print_table
from fofoca_cli.sim.agents_policy import (
    applicable_settings,
    note_ignored_requests,
    note_unused_nodes,
    print_validation,
    read_settings,
    record_dropped_jobs,
)
from fofoca_cli.sim.changes import Study, begin_study
from fofoca_cli.sim.cluster_files import ClusterFiles, cluster_options
from fofoca_cli.sim.inputs import (
    filter_option,
    findings_document,
    format_findings,
    json_option,
    mapping_option,
    print_findings,
    report_option,
    strict_option,
)
from fofoca_cli.sim.overcommit import PodOptions, read_scenario_failures
from fofoca_cli.sim.period import EVERYTHING, Selection, select_history, selection_options
from fofoca_cli.sim.progress import check_writable, open_result, watching
from fofoca_cli.support import exit_codes as failures
from fofoca_cli.support.exit_codes import CommandError
from scheduler.model.job_id import NODE_NUMBER_MAX
lazy from fofoca_cli.sim.loader import load_description
lazy from fofoca_cli.sim.nodes import place_on_nodes
lazy from sim.agents.many_homes import HA_HOSTS_MIN, ManyHomesConfig
lazy from sim.planning.compare import ClusterComparison, compare_once
lazy from sim.planning.scenario import Scenario
lazy from sim.planning.trials import batch_figures
lazy from sim.planning.verdict import verdict_of
lazy from sim.replay.engines import FOFOCA_QUEUE, format_features
lazy from sim.replay.jobs import AGENTS, Schedule, check_policy
lazy from sim.replay.policies import agents_policy
lazy from sim.results.measures import Summary, summarise, write_csv
lazy from sim.results.report import batch_report
lazy from sim.results.validation import Validation, validate
lazy from sim.results.waits import waits_columns, waits_table, warn_about_long_tail
lazy from sim.text_files import Findings
lazy from sim.traces.batch import read_batch
lazy from sim.traces.batch_trace import BatchTrace
lazy from sim.traces.swf import write_swf

# Options that apply to only one of the two kinds of trace.
HOMES_OPTIONS = ("gossip", "loss", "faster")
BATCH_OPTIONS = ("processors", "clairvoyant", "strong", "schedule", "homes", *HOMES_OPTIONS, *Selection._fields)
NODE_OPTIONS = ("arrivals", "seed", "seeds", "overcommit", "usage", "failures", "days")
GOSSIP_S_MAX = 3600.0
Placements = Sequence[dict[int, tuple[str, ...]]]
"""For each policy, the nodes of each job."""
SHARED_OPTIONS = ("seed", "failures", "overcommit")


@click.command(short_help="Replay a trace under a policy.")
@click.argument("trace", required=False, metavar="[TRACE]")
@cluster_options
@click.option("--processors", type=int, metavar="N", help="Number of processors.  [default: from the trace]")
@click.option("--policy", "policies", multiple=True, metavar="NAME",
              help="Policy. Repeat to compare several. For TRACE, it is the queue policy: easy (default), fcfs, sjbf, "
                   "conservative, or fofoca (the agents' queue, and the default with settings, or with a cluster if "
                   "TRACE has memory or GPUs). For pods, it is a published baseline: best-fit (default), spread, "
                   "dot-product, packing, clustering, fragmentation, first-fit or random.")  # fmt: skip
@click.option("--placement", "placements", metavar="NAME|MODULE:FUNCTION", multiple=True,
              help="The agents' placement policy. For pods, repeat it to compare several.")  # fmt: skip
@click.option("--clairvoyant", is_flag=True, help="Plan with the true run times instead of the users' estimates.")
@filter_option
@selection_options
@click.option("--homes", type=click.IntRange(1, NODE_NUMBER_MAX), metavar="N",
              help="Simulate complete agents instead of a central planner, and submit jobs to N home nodes in "
                   "turn.")  # fmt: skip
@click.option("--gossip", default="1", show_default=True, metavar="SECONDS|real",
              help="With --homes: gossip delay in seconds, or `real` to run the gossip protocol on every node. "
                   "`real` is practical for hours of a trace, not for years.")  # fmt: skip
@click.option("--loss", default=0.0, show_default=True, type=click.FloatRange(0.0, 0.9), metavar="SHARE",
              help="With --homes: fraction of messages that are lost.")  # fmt: skip
@click.option("--faster", default=1.0, show_default=True, type=float, metavar="N",
              help="With --homes: divide the trace's times by N.")  # fmt: skip
@click.option("--nodes", metavar="NODES.csv", help="Node list with the columns sn,cpu_milli,memory_mib,gpu,model.")
@click.option(
    "--pods", metavar="PODS.csv", help="Pod list with the columns cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec."
)
@mapping_option
@click.option("--arrivals", default="130", show_default=True, metavar="PERCENT|trace",
              help="Total demand of pods that never leave, as a percentage of the nodes' GPUs (or CPU if they have "
                   "none). With `trace`, pods arrive and leave at the trace's times.")  # fmt: skip
@click.option("--overcommit", metavar="RATIO,...|auto",
    help="With --arrivals trace: overcommit ratios to compare, such as 1.5 or CPU:MEMORY. "
         "`auto` compares the learned ratio with other rules. With TRACE and --cluster: one fixed ratio.")  # fmt: skip
@click.option("--usage", metavar="FILE.csv|DIR|trace|mean=0.4,swing=0.5",
    help="With --arrivals trace: actual usage of tasks, from a file of series, a directory of PlanetLab or Bitbrains "
         "recordings, the trace's own columns, or a model.  [default: the full request]")  # fmt: skip
@click.option("--days", type=click.IntRange(1, 366), default=10, show_default=True,
    help="With --usage DIR and no --pods: number of days to keep the nodes full of recorded machines.")  # fmt: skip
@click.option("--failures", metavar="FILE.csv|every=30d,repair=2h",
    help="With TRACE or --arrivals trace: node failures, from a file or a rate per node. "
         "Without --cluster, each processor of TRACE is a node named n1, n2, ...")  # fmt: skip
@click.option(
    "--seed", type=int, default=0, show_default=True, help="Random seed for arrival order, message loss and failures."
)
@click.option("--seeds", type=int, default=1, show_default=True, metavar="N",
              help="With --pods: run N seeds and show the means. For TRACE, repeat with another --seed.")  # fmt: skip
@strict_option
@json_option
@click.option("--schedule", metavar="OUT.swf", help="Write every job with its wait, as SWF.")
@click.option("--csv", metavar="OUT.csv",
    help="Write every job with its user, times and nodes as CSV. "
         "With --pods, write every task of the first seed with its node.")  # fmt: skip
@report_option
@click.pass_context
def run(context: click.Context, /, trace: str | None, policies: tuple[str, ...], **options: Any) -> None:
    """Replay a batch trace on a pool of identical processors, or place pods on a list of nodes.

    TRACE is an SWF file, sacct output, or a CSV file with --mapping. It can be gzip-compressed.

    \b
    fofoca sim run KTH-SP2.swf.gz --processors 100 --policy easy --filter strong
    fofoca sim run KTH-SP2.swf.gz --policy easy --policy sjbf --report compare.html
    fofoca sim run --nodes NODES.csv --pods PODS.csv --policy best-fit --policy fragmentation --seeds 10

    Ctrl-C stops the replay and prints the partial results (exit code 130).
    """

    complete = _run(context, trace, policies, options)
    if not complete:
        raise CommandError("The replay was interrupted, so the results are partial.", failures.INTERRUPTED)


def _run(context: click.Context, trace: str | None, policies: tuple[str, ...], options: dict[str, Any]) -> bool:
    nodes = options.pop("nodes")
    pods = options.pop("pods")
    files = options.pop("files")
    cluster = files.cluster
    placements = options.pop("placements")
    places_pods = nodes is not None or pods is not None or (cluster is not None and trace is None)
    inapplicable: tuple[str, ...] = BATCH_OPTIONS if places_pods else NODE_OPTIONS
    if not places_pods:
        if options["overcommit"] is not None and cluster is None:
            raise CommandError("--overcommit requires a node list. Add --cluster CLUSTER.toml or --nodes NODES.csv.")
        inapplicable = tuple(name for name in inapplicable if name not in SHARED_OPTIONS)
    for name in inapplicable:
        if context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
            option = {"strong": "filter", "ignored": "ignore-resource"}.get(name, name)
            raise CommandError(f"--{option} can only be used with {'TRACE' if places_pods else '--nodes and --pods'}.")
        options.pop(name, None)
    if not places_pods and options["homes"] is None:
        _reject_homes_options(context, options)
    elif not places_pods and options["clairvoyant"]:
        raise CommandError("--clairvoyant cannot be combined with --homes, because agents only use estimates.")
    elif not places_pods and files.settings is not None and cluster is None:
        raise CommandError("--settings with --homes requires --cluster.")
    policies = tuple(dict.fromkeys(policies))
    if not places_pods:
        return _batch(trace, policies, files, placement=_one_placement(placements), **options)
    del options["selection"]
    policies += tuple(map(agents_policy, dict.fromkeys(placements)))
    if trace is not None or (nodes is None) == (cluster is None):
        raise CommandError("--pods requires exactly one of --nodes and --cluster, and cannot be combined with TRACE.")
    usage = options["usage"]
    if pods is None and not os.path.isdir(usage or ""):
        if usage is None:
            raise CommandError(
                "There are no tasks to place. Add --pods PODS.csv, or --usage with a directory of machine recordings."
            )
        raise CommandError(
            f"--usage: {usage!r} is not a directory of machine recordings. "
            "Specify such a directory, or add --pods PODS.csv."
        )
    return place_on_nodes(nodes, files, policies or ("best-fit",), PodOptions(pods, **options))


def _one_placement(policies: Sequence[str]) -> str | None:
    if len(policies) > 1:
        raise CommandError(f"TRACE takes one policy. Use `fofoca sim compare` with --placement {','.join(policies)}.")
    return policies[0] if policies else None


def _reject_homes_options(context: click.Context, options: dict[str, Any]) -> None:
    """Raise CommandError for an option that has no effect on a trace without --homes."""
    for name in HOMES_OPTIONS:
        if context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
            raise CommandError(f"--{name} can only be used with --homes.")
    has_seed = context.get_parameter_source("seed") is click.core.ParameterSource.COMMANDLINE
    if options["failures"] is None and has_seed:
        raise CommandError("--seed can only be used with --nodes and --pods, with --homes, or with --failures.")


def _batch(
    trace: str | None,
    policies: Sequence[str],
    cluster: ClusterFiles,
    processors: int | None,
    clairvoyant: bool,
    strong: str,
    strict: bool,
    as_json: bool,
    mapping: str | None,
    homes: int | None,
    gossip: str,
    loss: float,
    faster: float,
    seed: int = 0,
    failures: str | None = None,
    overcommit: str | None = None,
    placement: str | None = None,
    selection: Selection = EVERYTHING,
    **files: str | None,
) -> bool:
    if trace is None:
        raise CommandError("There is nothing to replay. Specify a TRACE, such as an SWF file.")
    for policy in policies:
        check_policy(policy)
    for name, path in files.items():
        check_writable(f"--{name}", path)
    settings = cluster.settings
    study = _study(cluster, processors, overcommit, placement)
    description = study and study.proposed
    read_trace = partial(read_batch, trace, strong=strong == "strong", strict=strict, mapping=mapping)
    queue_findings = Findings(settings or trace) if description is None else description.findings
    if description is None:
        rules = read_settings(settings)
        source = select_history(read_trace(processors or 0), selection)
        scenario = Scenario(source, settings=applicable_settings(source, rules, queue_findings, on_nodes=False))
    else:
        source = read_trace(description.batch_nodes().processors, slurm=description.slurm)
        source = select_history(source, selection)
        scenario = description.scenario(source)
    print_findings(source.bad, rows="jobs")
    outages, failure_findings = read_scenario_failures(scenario, failures, seed)
    scenario = scenario._replace(outages=outages, clairvoyant=clairvoyant, drops_jobs=True)
    note_unused_nodes(scenario, queue_findings)
    if homes is not None:
        scenario = _through_agents(scenario, queue_findings, gossip, homes=homes, loss=loss, seed=seed, faster=faster)
    default_policy = scenario.default_policy() if settings is None and placement is None else AGENTS
    scenarios = scenario.with_policies(policies or [default_policy])
    placements: Placements = [{} for _ in scenarios]
    schedules = _play_all(scenarios, queue_findings, placements if files["csv"] else None)
    warn_about_long_tail(schedules[0], queue_findings)
    print_findings(queue_findings, rows="jobs")
    comparison = _compare_with_recorded(schedules[0], scenarios[0], study) if study and overcommit else None
    validation = comparison.validation if comparison else validate(schedules[0], source.left_out)
    print_validation(validation)
    findings = [source.bad, *failure_findings, queue_findings]
    _write_files(schedules, source, findings, files, validation, placements)
    _print(schedules, scenarios, findings, as_json, strong, validation, comparison)
    return schedules[-1].complete


def _compare_with_recorded(schedule: Schedule, scenario: Scenario, study: Study) -> ClusterComparison | None:
    if not schedule.complete:
        return None
    recorded = study.past(scenario.source)
    return compare_once(scenario._replace(cluster=recorded.cluster, config=recorded.config), scenario, after=schedule)


def _play_all(scenarios: Sequence[Scenario], findings: Findings, placements: Placements | None) -> list[Schedule]:
    """Replay each scenario until one is interrupted, and record the omitted features and the dropped jobs."""
    schedules: list[Schedule] = []
    dropped: Counter[str] = Counter()
    for index, scenario in enumerate(scenarios):
        on_start = placements[index].__setitem__ if placements and scenario.cluster else None
        scenario.note_omissions(findings)
        if scenario.cluster is None:
            note_ignored_requests(scenario, "--cluster", findings)
        with watching(scenario.policy_name, len(scenario.source.workload)) as watch:
            schedules.append(scenario.replay(watch, on_start))
        dropped |= Counter(schedules[-1].dropped.values())
        if not schedules[-1].complete:
            break
    record_dropped_jobs(dropped, findings)
    return schedules


def _study(files: ClusterFiles, processors: int | None, overcommit: str | None, placement: str | None) -> Study | None:
    """Return the study that the options describe, or None for a pool of processors."""
    if processors is not None and processors < 1:
        raise CommandError(f"--processors: {processors} is not valid. The value must be at least 1.")
    if files.cluster is None and placement is not None:
        raise CommandError("--placement chooses among nodes, so it requires --cluster.")
    if files.cluster is None:
        return None
    if processors is not None:
        raise CommandError("--processors cannot be combined with --cluster, which determines the number of processors.")
    changes = {
        name: value for name, value in (("overcommit", overcommit), ("placement", placement)) if value is not None
    }
    return begin_study(load_description(files), changes)


def _gossip_s(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds <= GOSSIP_S_MAX:
        raise CommandError(f"--gossip: {text!r} is not valid. Use 0 to {GOSSIP_S_MAX:g} seconds, or 'real'.")
    return seconds


def _through_agents(scenario: Scenario, findings: Findings, gossip: str, **options: Any) -> Scenario:
    """Return the scenario for the agent simulation, and record its assumptions."""
    if gossip == "real":
        config = ManyHomesConfig(real_gossip=True, **options)
    else:
        config = ManyHomesConfig(gossip_s=_gossip_s(gossip), **options)
    if scenario.outages and len(scenario.hosts) < HA_HOSTS_MIN:
        findings.assume("fewer than three hosts have no failover, so jobs wait while their home node is down")
    if scenario.settings and config.faster != 1:
        findings.assume("--faster does not divide the times in the settings, such as limits and reservations")
    return scenario._replace(homes=config)


def _write_files(
    schedules: list[Schedule],
    source: BatchTrace,
    findings: Sequence[Findings],
    files: dict[str, str | None],
    validation: Validation,
    placements: Placements,
) -> None:
    for schedule, nodes in zip(schedules, placements, strict=False):
        label = schedule.policy if len(schedules) > 1 else ""
        if files["schedule"]:
            with open_result(files["schedule"], label) as out:
                write_swf(out, schedule.workload, schedule.processors, schedule.starts_s)
        if files["csv"]:
            with open_result(files["csv"], label) as out:
                write_csv(out, schedule, nodes)
    if files["report"]:
        with open_result(files["report"]) as out:
            columns = waits_columns(schedules)
            note_lines = format_findings(*findings, rows="jobs")
            note_lines = [*validation.lines(), *note_lines]
            waits = [waits_table(columns, columns[schedules[0].policy])]
            out.write(batch_report(schedules, source.workload.name, note_lines, waits, source.begin_unix_s))


def _print(
    schedules: list[Schedule],
    scenarios: Sequence[Scenario],
    findings: Sequence[Findings],
    as_json: bool,
    strong: str,
    validation: Validation,
    comparison: ClusterComparison | None,
) -> None:
    summaries = [summarise(schedule) for schedule in schedules]
    engines = [scenario.engine.name for scenario in scenarios[: len(schedules)]]
    if as_json:
        metadata = {
            "trace": scenarios[0].source.workload.name,
            "filter": strong,
            "complete": schedules[-1].complete,
            "validation": validation.document(),
            **({"lost_work": comparison.lost._asdict()} if comparison and comparison.lost.jobs else {}),
            **findings_document(*findings),
        }
        runs = [
            {**summary._asdict(), "engine": scenario.engine.name, **batch_figures(scenario, schedule)}
            for summary, scenario, schedule in zip(summaries, scenarios, schedules, strict=False)
        ]
        print_json({**runs[0], **metadata} if len(runs) == 1 else {**metadata, "runs": runs})
        return
    if comparison and (comparison.lost.jobs or comparison.figures["evictions"].difference > 0):
        print(verdict_of(comparison).text, end="\n\n")
    rows = [[name, *(_cell(name, getattr(summary, name)) for summary in summaries)] for name in Summary._fields[1:]]
    print_table(["", *(summary.policy for summary in summaries)], [*rows, ["engine", *engines]])
    if (ratio := scenarios[0].config.cpu_ratio_permille / 1000) > 1:
        physical = f"Jobs request {summaries[0].utilisation * ratio:.1%} of the physical cores"
        print(f"{physical}. The rows processors and utilisation count each core {ratio:g} times.")
    honoured = {feature for scenario in scenarios for feature in scenario.rule_features & scenario.engine.honours}
    for scenario in scenarios:
        ignored = honoured - scenario.engine.honours
        if scenario.overcommits and scenario.engine is not FOFOCA_QUEUE:
            ignored.add("the slowdowns and evictions of overcommit")
        if ignored:
            print(
                f"The column {scenario.policy_name} is not comparable, because it ignores {format_features(ignored)}."
            )


def _cell(name: str, value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int) or (name.endswith("_s") and float(value).is_integer()):
        return str(int(value))
    return f"{value:.4f}"
