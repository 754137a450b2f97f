"""`fofoca sim compare`: replay a history before and after a change, and show who gains and who loses."""

import mmap
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from math import isfinite
from operator import itemgetter
from typing import Any

import click

from fofoca_cli.output import bar, duration, print_json, print_table
from fofoca_cli.progress import progress_line
from fofoca_cli.sim.agents_policy import note_split_jobs, note_unused_nodes, print_validation, record_dropped_jobs
from fofoca_cli.sim.changes import Changes, Study, change_options
from fofoca_cli.sim.cluster_files import ClusterFiles, cluster_options
from fofoca_cli.sim.inputs import (
    ANY_SIZE,
    findings_document,
    format_findings,
    json_option,
    mapping_option,
    print_findings,
    report_option,
    strict_option,
)
from fofoca_cli.sim.period import Selection, select_history, selection_options
from fofoca_cli.sim.plan import PROGRESS_S
from fofoca_cli.sim.progress import check_writable, open_result
from fofoca_cli.support import connect, exit_codes
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.sim.compare_sides import Sides, load_sides, with_recorded_accounts
lazy from fofoca_cli.sim.description import Description
lazy from scheduler.model.config import PLACEMENT_POLICIES
lazy from sim.planning.compare import ClusterComparison, compare_clusters, on_common_engine
lazy from sim.planning.compare_report import Advice, comparison_advice, describe_size, method, status_advice
lazy from sim.planning.ranking import rank_placements
lazy from sim.planning.scenario import Scenario
lazy from sim.planning.waste import waste_of
lazy from sim.purchase.offers import parse_offer
lazy from sim.replay.engines import AGENT_SIMULATION, FOFOCA_QUEUE
lazy from sim.text_files import Findings
lazy from sim.traces.batch import MEMORY_IGNORED, SlurmRules, read_batch
lazy from sim.traces.batch_trace import BatchTrace

REFRESH_S = 0.5


@click.command(short_help="Show who gains and loses from a change.")
@click.argument("history", metavar="TRACE")
@cluster_options
@click.argument("after", required=False, metavar="[AFTER]")
@change_options()
@click.option("--node-type", "type_texts", multiple=True, metavar="NAME:cpu=64,memory=256G",
    help="Define a node type for --add, with the keys of `fofoca sim plan`.")  # fmt: skip
@selection_options
@click.option("--runs", type=click.IntRange(2, 100), default=5, show_default=True,
    help="Number of replays on each side, with slightly different arrival times.")  # fmt: skip
@click.option("--engine", type=click.Choice(["auto", "queue", "agents"]), default="auto", show_default=True,
    help="The fastest engine that honours both sides, the Fofoca queue, or the agent simulation.")  # fmt: skip
@click.option("--node-hour-price", type=click.FloatRange(0), default=0, metavar="PRICE",
    help="Cost of keeping one node on for an hour. The result then states the cost or the saving.")  # fmt: skip
@click.option("--energy-price", type=click.FloatRange(0), nargs=2, default=(0, 0), metavar="PRICE WATTS",
    help="Price of a kWh and the power of an idle node, which add to --node-hour-price.")  # fmt: skip
@mapping_option
@strict_option
@json_option
@report_option
@connect.connection_options
def compare(
    files: ClusterFiles,
    after: str | None,
    changes: Changes,
    type_texts: Sequence[str],
    node_hour_price: float,
    energy_price: tuple[float, float],
    as_json: bool,
    report: str | None,
    runs: int,
    engine: str,
    **history: Any,
) -> None:
    """Replay the jobs of TRACE before and after a change, and show which users and jobs gain or lose.

    CLUSTER ran the jobs. AFTER is a second cluster in the same form, and uses the files of CLUSTER that it does not
    replace. The options change only AFTER. With --placement all, or with several policies after commas, the command
    ranks the placement policies. Without any change, it shows the waits, the load and the waste. The exit code is 2 if
    the replay cannot tell, or if an overcommit ratio is not safe.

    \b
    fofoca sim compare DUMP today.conf proposed.conf --report change.html
    fofoca sim compare DUMP nodes.toml,today.json proposed.json
    fofoca sim compare DUMP live --set user/ana resources_max=cpu=64
    fofoca sim compare DUMP slurm.conf --growth 30% --add 4xc1 --since 90d
    fofoca sim compare DUMP slurm.conf --placement all
    """
    if type_texts and "add" not in changes:
        raise CommandError("--node-type has no effect without --add. Add nodes of this type with --add COUNTxTYPE.")
    kwh_price, watts = energy_price
    hourly_price = node_hour_price + kwh_price * watts / 1000
    if not isfinite(hourly_price):
        raise CommandError("A price is not a finite number. Use values such as --energy-price 0.25 150.")
    check_writable("--report", report)
    placement = changes.get("placement", "")
    names = PLACEMENT_POLICIES if placement == "all" else list(dict.fromkeys(placement.split(",")))
    others = {name: value for name, value in changes.items() if name != "placement"}
    alternatives = [others, *(others | {"placement": name} for name in names)] if names[1:] else [changes]
    sides = load_sides(files, after, alternatives, [parse_offer(text, needs_price=False) for text in type_texts])
    comparisons, findings = compare_sides(sides, read_history(sides[0], **history), runs, engine)
    comparison = replace(comparisons[0], node_hour_price=hourly_price, new_nodes=_prices(sides[0].study))
    old, new = (
        f"{files} ({describe_size(comparison.past)})",
        f"{sides[0].after} ({describe_size(comparison.future)})",
    )
    if names[1:]:
        advice = rank_placements(comparison, dict(zip(names, comparisons[1:], strict=True)))
    elif not sides[0].after:
        advice = status_advice(comparison, old)
    else:
        advice = comparison_advice(comparison, old, new)
    advice.document.update(
        before=str(files), after=sides[0].after or str(files), waste=waste_of(comparison.past).document()
    )
    present(advice, findings, as_json, report)


def read_history(sides: Sides, history: str, selection: Selection, **options: Any) -> BatchTrace:
    recorded = sides.study.recorded.slurm
    rules = SlurmRules(recorded.cluster_name, shards_per_gpu=recorded.shards_per_gpu)
    return select_history(read_batch(history, ANY_SIZE, slurm=rules, **options), selection)


def compare_sides(
    sides: Sequence[Sides], source: BatchTrace, runs: int, engine: str
) -> tuple[list[ClusterComparison], list[Findings]]:
    """Compare each future with the recorded cluster. Print and return the diagnostics."""
    studies = [side.study for side in sides]
    descriptions = [studies[0].recorded, *(study.proposed for study in studies)]
    scenarios = _scenarios(source, descriptions, studies, engine)
    cores = [side.physical_cores(scenario) for side, scenario in zip(descriptions, scenarios, strict=True)]
    replays = runs * len({scenarios.index(scenario) for scenario in scenarios})
    try:
        with _progress(replays, len(source.workload)) as progress:
            comparisons = compare_clusters(scenarios, runs, progress, cores)
    except KeyboardInterrupt:
        raise CommandError("The comparison was interrupted. --since makes it faster.", exit_codes.INTERRUPTED) from None
    findings = [source.bad, *(description.findings for description in descriptions[: 2 if sides[0].after else 1])]
    record_dropped_jobs(comparisons[0].rejected_by_both, source.bad)
    print_findings(*findings, rows="jobs")
    print_validation(comparisons[0].validation)
    return [
        replace(comparison, change=side.change, not_simulated=side.study.gaps(comparison.past, comparison.future))
        for side, comparison in zip(sides, comparisons, strict=True)
    ], findings


def present(advice: Advice, findings: Sequence[Findings], as_json: bool, report: str | None) -> None:
    """Print the advice and write its report. Raises SimulationError afterwards if its verdict is not an answer."""
    if report is not None:
        with open_result(report) as out:
            out.write(advice.page(format_findings(*findings, rows="jobs")))
    if as_json:
        print_json({**advice.document, **advice.verdict.document(), **findings_document(*findings)})
    else:
        print("\n".join(advice.lines))
        for table in advice.tables:
            print()
            if table.rows:
                print_table([column.upper() for column in (table.title, *table.columns[1:])], table.rows)
            else:
                print(f"{table.title}: none exceeds the noise.")
        print(f"\n{method(advice.comparison)}")
    advice.verdict.require_answer()


def _prices(study: Study) -> list[tuple[float, float]]:
    prices = {offer.node.name: (offer.node.price, offer.running) for offer in study.offers}
    additions = (text.partition("x") for text in study.changes.get("add", ()))
    return [prices[name] for count, _, name in additions if name in prices for _ in range(int(count))]


def _scenarios(
    source: BatchTrace, descriptions: Sequence[Description], studies: Sequence[Study], engine: str
) -> list[Scenario]:
    """Return the history on each cluster, and record the assumptions."""
    source.bad.check_share()
    source.bad.assume("the nodes are empty before the first job, and no user has any past fair-share usage")
    descriptions = with_recorded_accounts(descriptions, source)
    scenarios = []
    for description in descriptions:
        scenario = description.scenario(source)
        if source.knows_memory and not description.slurm.counts_memory:
            description.findings.assume(MEMORY_IGNORED)
            scenario = scenario._replace(source=source.without_memory())
        scenarios.append(scenario)
    scenarios[1:] = map(Study.changed, studies, scenarios[1:])
    past, *futures = (side._replace(settings=sorted(side.settings, key=itemgetter(0))) for side in scenarios)
    if futures == [past]:
        descriptions[1].findings.assume("the simulated nodes and settings are the same as before")
    for description, scenario in zip(descriptions, scenarios, strict=True):
        assert scenario.cluster is not None
        note_split_jobs(scenarios[0].source, scenario.cluster.types)
        note_unused_nodes(scenario, description.findings)
        waiting = sum(not replica.node for replica in scenario.services)
        if waiting:
            description.findings.assume(f"{waiting} service replicas are waiting for a node, and use no resources")
    scenarios = on_common_engine(scenarios, {"queue": FOFOCA_QUEUE, "agents": AGENT_SIMULATION}.get(engine))
    for description, scenario in zip(descriptions, scenarios, strict=True):
        scenario.note_omissions(description.findings)
    return scenarios


class _Counters:
    """Integers that worker processes share. Forked ones inherit the mapping, and those on Windows open it by name."""

    def __init__(self, count: int, name: str) -> None:
        self._name = name
        if sys.platform == "win32":
            shared = mmap.mmap(-1, 8 * count, tagname=name)
        else:
            shared = mmap.mmap(-1, 8 * count)
        self.values = memoryview(shared).cast("q")

    def __reduce__(self) -> tuple[type[_Counters], tuple[int, str]]:
        return _Counters, (len(self.values), self._name)

    def store(self, index: int, value: int) -> None:
        self.values[index] = value


@contextmanager
def _progress(replays: int, jobs: int) -> Iterator[Callable[[int, int], None]]:
    """Yield a function with which worker processes report their submitted jobs, and display the total."""
    submitted = _Counters(replays, f"fofoca-{os.getpid()}")
    finished = threading.Event()
    began = time.monotonic()

    def display(show: Callable[[str], None]) -> None:
        while not finished.wait(REFRESH_S):
            share = sum(submitted.values) / (replays * jobs)
            if share:
                left_s = (time.monotonic() - began) * (1 - share) / share
                show(f"{replays} replays {bar(share, 20)} {share:.0%}, about {duration(left_s)} left")

    with progress_line(PROGRESS_S) as show:
        thread = threading.Thread(target=display, args=(show,))
        thread.start()
        try:
            yield submitted.store
        finally:
            finished.set()
            thread.join()
