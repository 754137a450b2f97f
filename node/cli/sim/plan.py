"""`fofoca sim plan`: find the cheapest nodes to add to an existing cluster."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from node.cli.output import print_json
from node.cli.progress import progress_line
from node.cli.sim import snapshot_client
from node.cli.sim.agents_policy import (
    Settings,
    applicable_settings,
    note_split_jobs,
    print_validation,
    read_settings,
    record_rejected_jobs,
    to_settings,
)
from node.cli.sim.inputs import findings_document, format_findings, print_findings, strict_option
from node.cli.sim.progress import check_writable, open_result
from node.cli.sim.site import cluster_of, read_site, with_slurm_memory
from node.command_support import connect
from node.command_support.exit_codes import CommandError

if TYPE_CHECKING:
    from sim.planning.cluster import Cluster
    from sim.planning.scenario import Scenario
    from sim.text_files import Findings
    from sim.traces.batch_trace import BatchTrace

ANY_SIZE = 1 << 30
PROGRESS_S = 10.0
TEXT_WIDTH = 110


@click.command(short_help="Find the cheapest nodes to add to a cluster.")
@click.argument("trace", required=False, metavar="[TRACE]")
@click.option("--slurm-conf", metavar="FILE", help="The existing cluster, as a slurm.conf.")
@click.option("--assoc", metavar="FILE", help="With --slurm-conf: output of `sacctmgr --parsable2 show associations`.")
@click.option("--qos", metavar="FILE", help="With --slurm-conf: output of `sacctmgr --parsable2 show qos`.")
@click.option("--cluster", metavar="FILE",
              help="The existing cluster, as a cluster file or a snapshot.  [default: the live cluster]")  # fmt: skip
@click.option(
    "--settings", metavar="FILE.json", help="Partitions, accounts and limits. They replace the cluster's own."
)
@click.option("--node-type", "type_texts", multiple=True, required=True, metavar="NAME:KEY=VALUE,...",
              help="Node type for sale, such as cpu:cpu=64,memory=256G,price=9000. Other keys are gpus, model, speed, "
                   "running (cost per year) and partitions (joined by +). Can be repeated.")  # fmt: skip
@click.option("--target", "target_texts", multiple=True, metavar="[PARTITION:]METRIC<TIME",
              help="Target to meet, such as 'p95_wait<2h' or 'gpu:mean_wait<30m'. Can be repeated.")  # fmt: skip
@click.option("--budget", type=float, metavar="AMOUNT", help="Highest total cost, including running costs.")
@click.option("--growth", "growth_texts", multiple=True, metavar="[ACCOUNT=]PERCENT",
              help="Growth in the number of jobs, such as 30% or physics=80%. Can be repeated.")  # fmt: skip
@click.option("--months", type=click.IntRange(1, 120), default=12, show_default=True,
              help="Time in which the load grows by --growth.")  # fmt: skip
@click.option("--years", type=float, default=5, show_default=True, help="Time for which running costs count.")
@click.option("--spare", type=click.IntRange(0, 1000), default=0, metavar="N",
              help="Add N spare nodes of each type that is bought.")  # fmt: skip
@click.option(
    "--failures", metavar="every=30d,repair=2h", help="Meet the targets although each node fails at this rate."
)
@click.option("--model", type=click.Choice(["auto", "plain", "capacity", "calibrated"]), default="auto",
              show_default=True, help="Model of waiting on which to base the recommendation.")  # fmt: skip
@click.option("--replays", type=click.IntRange(1, 100_000), metavar="N",
              help="Stop refining the search after N replays.  [default: 12 to 400, fewer for longer "
                   "traces]")  # fmt: skip
@click.option("--exact", is_flag=True, help="Replay even a long trace with the agents' queue. This is much slower.")
@click.option("--mapping", metavar="MAPPING.toml", help="Column mapping for a CSV file.")
@strict_option
@click.option("--report", metavar="OUT.html", help="Write an HTML report for a budget holder.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def plan(
    type_texts: Sequence[str], target_texts: Sequence[str], growth_texts: Sequence[str], budget: float | None,
    months: int, years: float, spare: int, failures: str | None, model: str, replays: int | None, report: str | None,
    exact: bool, as_json: bool, **inputs: Any,
) -> None:  # fmt: skip
    """Find the cheapest nodes to add so that waits meet the targets, or the best use of a budget.

    TRACE is the cluster's job history, such as sacct output. The default is the history of the live cluster. The exit
    code is 2 if no purchase meets the targets.

    \b
    fofoca sim plan DUMP --slurm-conf slurm.conf --growth 30% --target 'p95_wait<2h' --report plan.html \\
        --node-type cpu:cpu=64,memory=256G,price=9000 --node-type gpu:cpu=32,memory=512G,gpus=4,price=60000
    """
    from sim.planning.cluster import warn_about_node_sizes
    from sim.purchase.offers import parse_offer
    from sim.purchase.planner import plan_purchase
    from sim.purchase.report import purchase_report, summary
    from sim.purchase.request import PurchaseRequest, parse_wait_target
    from sim.replay.outages import parse_rate
    from sim.text_files import Findings

    if not target_texts and budget is None:
        raise CommandError("There is nothing to plan for. Add --target, such as --target 'p95_wait<2h', or --budget.")
    check_writable("--report", report)
    offers, targets = list(map(parse_offer, type_texts)), list(map(parse_wait_target, target_texts))
    growth = _growth(growth_texts)
    request = PurchaseRequest(offers, targets, budget, growth, months, years, spare, model, replays or 0, exact)
    rate = None if failures is None else parse_rate(failures)
    scenario, name, findings = _scenario(**inputs)
    findings.append(Findings("--node-type"))
    warn_about_node_sizes([each.node for each in offers], findings[-1])
    print_findings(*findings, rows="jobs")
    with progress_line(PROGRESS_S) as show:
        result = plan_purchase(scenario, request, rate, show)
    print_validation(result.validation)
    for line in result.assumptions:
        print(f"assumed: {line}", file=sys.stderr)
    if report is not None:
        with open_result(report) as out:
            out.write(purchase_report(result, name, format_findings(*findings, rows="jobs")))
    if as_json:
        about = findings_document(*findings)
        print_json({**result.document(), **about, "assumed": [*result.assumptions, *about["assumed"]]})
    else:
        print("\n\n".join(f"{heading}\n{_indent(text)}" for heading, text in summary(result)))
    if not result.meets_targets:
        remedy = "Raise --budget" if budget is not None else "Offer other node types, change the settings"
        raise CommandError(f"No purchase was found that meets the targets. {remedy}, or relax a target.")


def _indent(text: str) -> str:
    return "\n".join(textwrap.indent(textwrap.fill(line, TEXT_WIDTH), "  ") for line in text.splitlines())


def _growth(texts: Sequence[str]) -> dict[str, float]:
    growth: dict[str, float] = {}
    for text in texts:
        account, _, percent = text.rpartition("=")
        if account in growth:
            raise CommandError(f"--growth is given twice for {account or 'all accounts'}. Remove one of the values.")
        if not percent.endswith("%") or not percent[:-1].lstrip("+-").replace(".", "", 1).isdecimal():
            raise CommandError(f"--growth: {text!r} is not valid. Use a percentage, such as 30% or physics=80%.")
        growth[account] = float(percent[:-1].lstrip("+-")) / (-100 if percent.startswith("-") else 100)
    return growth


def _scenario(
    trace: str | None, slurm_conf: str | None, assoc: str | None, cluster: str | None, settings: str | None,
    mapping: str | None, strict: bool, qos: str | None,
) -> tuple[Scenario, str, list[Findings]]:  # fmt: skip
    """Return the existing cluster with its history, a name for it, and the diagnostics of the inputs."""
    from sim.planning.scenario import Scenario, default_policy
    from sim.replay.jobs import AGENTS
    from sim.text_files import Findings
    from sim.traces.batch import read_batch

    if slurm_conf is not None and cluster is not None:
        raise CommandError("--slurm-conf cannot be combined with --cluster, because both describe the existing nodes.")
    if (assoc or qos) and slurm_conf is None:
        raise CommandError(f"{'--assoc' if assoc else '--qos'} can only be used with --slurm-conf.")
    if trace is None and (slurm_conf or mapping):
        raise CommandError("There are no jobs to replay. Specify a TRACE, such as the output of sacct.")
    findings = Findings(slurm_conf or cluster or "live cluster")
    site = None if slurm_conf is None else read_site(slurm_conf, assoc, qos)
    if site is None:
        nodes, rules = _nodes_and_settings(cluster, findings)
    else:
        nodes, rules = cluster_of(site), to_settings(site.settings, findings.path)
        for each in site.not_taken:
            findings.assume(f"not imported: {each}")
        if assoc is None and qos is None and settings is None:
            findings.assume("users and accounts have no limits (add --assoc and --qos to apply them)")
    source = _live_history(strict) if trace is None else read_batch(trace, ANY_SIZE, False, strict, mapping)
    rules = rules if settings is None else read_settings(settings, [AGENTS])
    rules = applicable_settings(source, rules, source.bad, on_nodes=True)
    if site is not None:
        source = with_slurm_memory(site, source, findings)
    fits_pool = max(source.workload.needs) <= nodes.processors and all(each.speed == 1 for each in nodes.types)
    policy = default_policy(source, on_nodes=True) if fits_pool and not rules else AGENTS
    scenario = Scenario(source, nodes, rules, policy)
    if policy == AGENTS:
        note_split_jobs(source, nodes.types)
        record_rejected_jobs(scenario.queue(), source, source.bad)
    return scenario, (site and site.name) or source.workload.name, [findings, source.bad]


def _nodes_and_settings(path: str | None, findings: Findings) -> tuple[Cluster, Settings]:
    from sim.planning.cluster import read_cluster
    from sim.planning.live_snapshot import SNAPSHOT_BYTES_MAX, read_live
    from sim.purchase.live import batch_capacity
    from sim.text_files import read_text

    if path is None:
        return batch_capacity(snapshot_client.fetch_snapshot(), findings)
    if read_text(path, SNAPSHOT_BYTES_MAX).lstrip().startswith("{"):
        return batch_capacity(read_live(path), findings)
    return read_cluster(path, findings), ()


def _live_history(strict: bool) -> BatchTrace:
    from node.cli.commands.history import fetch_finished_tasks
    from sim.traces.batch import read_batch
    from sim.traces.history import write_history

    agents, missing = connect.agents(), list[str]()
    tasks = list(fetch_finished_tasks(agents, [each["name"] for each in agents.list_nodes().json()], None, missing))
    if not any(each.kind == "batch" and each.started_unix_s for each in tasks):
        raise CommandError("The cluster's history has no finished batch jobs. Specify a TRACE to plan with.")
    with TemporaryDirectory() as directory:
        path = Path(directory, "history")
        with open_result(str(path)) as out:
            write_history(out, tasks)
        source = read_batch(path, ANY_SIZE, strict=strict)
    source.bad.path = "history"
    if missing:
        source.bad.assume(f"{', '.join(missing)} did not respond, so the jobs that were submitted there are missing")
    return source
