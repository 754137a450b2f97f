"""`fofoca sim plan`: find the cheapest nodes to add to an existing cluster."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Sequence
from typing import Any

import click

from node.cli.output import print_json
from node.cli.progress import progress_line
from node.cli.sim.agents_policy import (
    print_validation,
)
from node.cli.sim.inputs import findings_document, format_findings, print_findings, strict_option
from node.cli.sim.progress import check_writable, open_result
from node.cli.sim.scenario_files import read_inputs
from node.command_support import connect
from node.command_support.exit_codes import CommandError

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
    scenario, name, findings = read_inputs(**inputs)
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
