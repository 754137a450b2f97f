"""`fofoca sim plan`: find the cheapest nodes to add to an existing cluster."""

import sys
import textwrap
from collections.abc import Sequence
from typing import Any

import click

from fofoca.warning_kinds import as_advice
from fofoca_cli.output import bar, print_json
from fofoca_cli.progress import progress_line
from fofoca_cli.sim.agents_policy import print_validation
from fofoca_cli.sim.changes import Changes, change_options, describe_changes, parse_growth, parse_nodes, parse_share
from fofoca_cli.sim.cluster_files import LIVE, ClusterFiles, cluster_options
from fofoca_cli.sim.inputs import findings_document, format_findings, mapping_option, print_findings, strict_option
from fofoca_cli.sim.period import selection_options
from fofoca_cli.sim.progress import check_writable, open_result
from fofoca_cli.sim.scenario_files import Inputs, read_inputs
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import print_warning
lazy from sim.planning.cluster import warn_about_node_sizes
lazy from sim.planning.loads import RESOURCE_LABELS
lazy from sim.purchase.live import TREND_DAYS_MIN, service_trend
lazy from sim.purchase.offers import parse_offer
lazy from sim.purchase.overview import Table, demand_lines, describe_demand, overview
lazy from sim.purchase.planner import plan_purchase
lazy from sim.purchase.report import purchase_report
lazy from sim.purchase.request import GROWTH_MAX, PurchaseRequest, parse_wait_target
lazy from sim.purchase.result import PurchasePlan
lazy from sim.purchase.summary import cautions, summary
lazy from sim.replay.jobs import rare_garbage_collection
lazy from sim.replay.outages import parse_rate
lazy from sim.results.validation import GOOD
lazy from sim.text_files import Findings

RECORDED = "recorded"
PROGRESS_S = 10.0
BAR_WIDTH = 20
TEXT_WIDTH = 110


@click.command(short_help="Find the cheapest nodes to add to a cluster.")
@click.argument("trace", required=False, metavar="[TRACE]")
@cluster_options
@click.option("--node-type", "type_texts", multiple=True, required=True, metavar="NAME:KEY=VALUE,...",
              help="Node type for sale, such as cpu:cpu=64,memory=256G,price=9000. Other keys are gpus, model, speed, "
                   "running (cost per year) and partitions (joined by +). Can be repeated.")  # fmt: skip
@click.option("--target", "target_texts", multiple=True, metavar="[PARTITION:]METRIC<TIME",
              help="Target to meet, such as 'p95_wait<2h' or 'gpu:mean_wait<30m'. Can be repeated.")  # fmt: skip
@click.option("--budget", type=float, metavar="AMOUNT", help="Highest total cost, including running costs.")
@click.option("--growth", "growth_texts", multiple=True, metavar="[ACCOUNT=]PERCENT",
              help="Growth in the number of jobs, such as 30% or physics=80%. Can be repeated.")  # fmt: skip
@click.option("--service-growth", metavar="PERCENT|recorded",
              help="Growth in the resources of services. `recorded` continues the live cluster's trend.")  # fmt: skip
@click.option("--remove", "--retire", "retire_texts", multiple=True, metavar="NODES",
              help="Nodes that leave the cluster, such as c[1-4], or a node type. Can be repeated.")  # fmt: skip
@click.option("--confidence", default="90%", show_default=True, metavar="PERCENT",
              help="Share of simulated periods that must meet the targets. With 0, only the history as a whole "
                   "counts.")  # fmt: skip
@click.option("--months", type=click.IntRange(1, 120), default=12, show_default=True,
              help="Time in which the load grows by --growth.")  # fmt: skip
@click.option("--years", type=float, default=5, show_default=True, help="Time for which running costs count.")
@click.option("--spare", type=click.IntRange(0, 1000), default=0, metavar="N",
              help="Add N spare nodes of each type that is bought.")  # fmt: skip
@click.option(
    "--failures", metavar="every=30d,repair=2h", help="Meet the targets although each node fails at this rate."
)
@click.option("--down", type=click.IntRange(0, 1000), default=0, metavar="N",
              help="Keep all service replicas running while N nodes are down.")  # fmt: skip
@change_options(without=["remove", "growth", "failures"])
@selection_options
@click.option("--model", type=click.Choice(["auto", "plain", "capacity", "calibrated"]), default="auto",
              show_default=True, help="Model of waiting. `auto` starts from the recorded waits.")  # fmt: skip
@click.option("--replays", type=click.IntRange(1, 100_000), metavar="N",
              help="Stop refining the search after N purchases.  [default: 12 to 400, fewer for longer "
                   "traces]")  # fmt: skip
@click.option("--seed", type=click.IntRange(0, 10**9), default=0, show_default=True,
              help="Seed for the added jobs and the failures with which the recommendation is checked.")  # fmt: skip
@click.option("--exact", is_flag=True, help="Replay even a long trace with the agents' queue. This is much slower.")
@mapping_option
@strict_option
@click.option("--report", metavar="OUT.html", help="Write an HTML report for a budget holder.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def plan(
    type_texts: Sequence[str],
    target_texts: Sequence[str],
    growth_texts: Sequence[str],
    budget: float | None,
    months: int,
    years: float,
    spare: int,
    failures: str | None,
    model: str,
    replays: int | None,
    report: str | None,
    exact: bool,
    as_json: bool,
    service_growth: str | None,
    retire_texts: Sequence[str],
    confidence: str,
    seed: int,
    down: int,
    changes: Changes,
    trace: str | None,
    files: ClusterFiles,
    **reading: Any,
) -> None:
    """Find the cheapest nodes to add so that waits meet the targets, or the best use of a budget.

    TRACE is the job history of CLUSTER, such as sacct output. The default of both is the live cluster. The plan
    uses the latest 26 weeks, and offers purchases with a 50%, 80% and 90% chance of meeting the targets. A target must
    hold in each partition and for each GPU model. The exit code is 2 if no purchase can be recommended.

    \b
    fofoca sim plan DUMP slurm.conf --growth 30% --target 'p95_wait<2h' --report plan.html \\
        --node-type cpu:cpu=64,memory=256G,price=9000 --node-type gpu:cpu=32,memory=512G,gpus=4,price=60000
    """
    no_goal = CommandError("There is nothing to plan for. Add --target, such as --target 'p95_wait<2h', or --budget.")
    if not target_texts and budget is None and trace:
        raise no_goal
    check_writable("--report", report)
    offers = list(map(parse_offer, type_texts))
    targets = list(map(parse_wait_target, target_texts))
    retire = parse_nodes(retire_texts)
    request = PurchaseRequest(
        offers=offers,
        targets=targets,
        budget=budget,
        growth=parse_growth(growth_texts),
        months=months,
        years=years,
        spare=spare,
        model=model,
        replays=replays or 0,
        exact=exact,
        confidence=_confidence(confidence),
        retire=retire,
        seed=seed,
        down=down,
        changes=describe_changes(changes),
    )
    rate = None if failures is None else parse_rate(failures)
    is_offline = bool(
        files.cluster not in (None, LIVE) and (down or changes)
    )  # A snapshot alone can answer these options.
    needs_trend = service_growth == RECORDED or (service_growth is None and not is_offline)
    needs_history = bool(target_texts) or budget is not None or needs_trend
    inputs = read_inputs(trace, files, **reading, needs_history=needs_history, changes=changes, offers=offers)
    scenario, name, findings, *_ = inputs
    if not target_texts and budget is None and len(scenario.source.workload):
        raise no_goal
    request = _with_service_growth(request, service_growth, inputs)
    findings.append(_check_offers(request))
    print_findings(*findings, rows="jobs")
    result = _plan_with_progress(inputs, request, rate)
    _write_results(result, name, findings, report, as_json)
    result.decision.require_answer()
    if as_json:
        is_plain = result.meets_targets and result.decision.sentences == result.decision.answer
        for warning in [*([] if is_plain else [result.decision.text]), *cautions(result)]:
            print_warning(as_advice(warning))


def _plan_with_progress(inputs: Inputs, request: PurchaseRequest, rate: tuple[float, float] | None) -> PurchasePlan:
    with progress_line(PROGRESS_S) as show, rare_garbage_collection():
        shares: list[float] = []

        def show_step(text: str) -> None:
            show(f"{bar(shares[-1], BAR_WIDTH)} {shares[-1]:3.0%} {text}")

        return plan_purchase(
            inputs.scenario,
            request,
            rate,
            show_step,
            on_share=shares.append,
            proposed=inputs.proposed,
            gaps=inputs.gaps,
        )


def _check_offers(request: PurchaseRequest) -> Findings:
    findings = Findings("--node-type")
    warn_about_node_sizes([offer.node for offer in request.offers], findings)
    return findings


def _write_results(
    result: PurchasePlan, name: str, findings: Sequence[Findings], report: str | None, as_json: bool
) -> None:
    print_validation(result.validation)
    if result.recorded and result.recorded.is_used and result.validation.verdict != GOOD:
        print("validation: The plan therefore starts from the recorded waits.", file=sys.stderr)
    for line in result.assumptions:
        print(f"assumed: {line}", file=sys.stderr)
    if report is not None:
        with open_result(report) as out:
            out.write(purchase_report(result, name, format_findings(*findings, rows="jobs")))
    if as_json:
        metadata = findings_document(*findings)
        print_json(
            {
                **result.document(),
                **metadata,
                "assumed": [*result.assumptions, *metadata["assumed"]],
            }
        )
    else:
        _print_plan(result)


def _print_plan(result: PurchasePlan) -> None:
    def format_table(table: Table) -> str:
        return "\n".join([table.title, *(f"  {line}" for line in table.lines()), _indent(table.text)]).rstrip()

    recommendation, *appendix = (f"{heading}\n{_indent(text)}" for heading, text in summary(result))
    tables = list(map(format_table, overview(result)))
    if demand := result.demand:
        lines = [*demand_lines(demand), describe_demand(demand, result.request.months)]
        tables.insert(1, f"Weekly demand for {RESOURCE_LABELS[demand.resource]}\n" + _indent("\n".join(lines)))
    print("\n\n".join([recommendation, *tables, "Appendix\n--------", *appendix]))


def _indent(text: str) -> str:
    return "\n".join(textwrap.indent(textwrap.fill(line, TEXT_WIDTH), "  ") for line in text.splitlines())


def _confidence(text: str) -> float:
    """Parse a percentage, or a fraction as `sim size` takes it."""
    is_fraction = text.replace(".", "", 1).isdecimal() and float(text) <= 1
    return float(text) if is_fraction else parse_share("--confidence", text, "90%")


def _with_service_growth(request: PurchaseRequest, text: str | None, inputs: Inputs) -> PurchaseRequest:
    """Set the growth of services. Without batch jobs, it defaults to --growth, and then to the recorded trend."""
    if not len(inputs.scenario.source.workload):
        if inputs.live_history is None:
            inputs.findings[0].assume("batch jobs are not planned, because there is no TRACE, --target or --budget")
        if request.targets:
            inputs.findings[0].assume("--target has no effect, because the history has no batch jobs")
        if text is not None and request.growth:
            inputs.findings[0].assume("--growth has no effect, because the history has no batch jobs")
        growth = request.growth
        request = request._replace(targets=(), growth={})
        if text is None and growth:
            if list(growth) != [""]:  # The empty name stands for all accounts.
                raise CommandError("--growth: Services cannot grow by account. Use --service-growth, such as 30%.")
            return request._replace(service_growth=growth[""])
        if not text and inputs.live_history is not None:
            text = RECORDED
    if text != RECORDED:
        return request._replace(service_growth=parse_share("--service-growth", text or "0%", f"30%, or {RECORDED}"))
    if inputs.live_history is None:
        raise CommandError(
            "--service-growth recorded needs the live cluster's history. Omit TRACE, or use a percentage."
        )
    trend = service_trend(*inputs.live_history, request.months, min(request.confidence, 0.99))
    if trend is None:
        raise CommandError(
            f"Cannot estimate the growth of services from less than {TREND_DAYS_MIN} days of history. Specify it, "
            "as in --service-growth 30%."
        )
    inputs.findings[0].assume(f"services grow by {min(trend, GROWTH_MAX):.0%}, if their recorded trend continues")
    return request._replace(service_growth=min(trend, GROWTH_MAX))
