"""`fofoca sim overcommit`: recommend an overcommit ratio from a history of batch jobs."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import click

from fofoca_cli import output
from fofoca_cli.sim.agents_policy import settings_option
from fofoca_cli.sim.changes import replay_each
from fofoca_cli.sim.inputs import ANY_SIZE, findings_document, format_findings, print_findings, strict_option
from fofoca_cli.sim.overcommit import parse_ratios
from fofoca_cli.sim.period import period_options, select_period
from fofoca_cli.sim.progress import check_writable, open_result
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.sim.loader import load_description
lazy from fofoca_cli.sim.scenario_files import note_queue_assumptions
lazy from sim.planning.compare import Replay, compare_once
lazy from sim.planning.compare_report import Table, table_part
lazy from sim.planning.ratio_advice import Trials, choose_ratios, describe_advice
lazy from sim.planning.scenario import Scenario
lazy from sim.planning.verdict import verdict_of
lazy from sim.replay.overcommit import NO_OVERCOMMIT, Ratios
lazy from sim.results.lost_work import LostWork, cpu_use
lazy from sim.results.measures import format_wait
lazy from sim.results.report import page
lazy from sim.results.validation import GOOD, validate
lazy from sim.traces.batch import read_batch

AUTO = "auto"
CPU_RATIOS = "auto,1.5:1,2:1,4:1"
MEMORY_RATIOS = "1:1.5,1:2,auto:1.5,1.5,2"
"""The default candidates, the most cautious first. Memory is overcommitted only if the history has peaks."""
COLUMNS = ["CPU", "MEMORY", "TO FINISH", "WAIT", "SLOWED", "OVER LIMIT", "EVICTED", "LOST CORE-H", "REJECTED", ""]


@click.command(short_help="Recommend an overcommit ratio from a job history.")
@click.argument("history")
@click.argument("cluster")
@click.option(
    "--overcommit",
    "candidates",
    multiple=True,
    metavar="RATIO|CPU:MEMORY|auto,...",
    help=f"Ratios to compare with 1. Among equally good ones, the first is recommended.  [default: {CPU_RATIOS}, and "
    f"{MEMORY_RATIOS} if HISTORY has peak memory]",
)
@period_options
@settings_option
@click.option("--mapping", metavar="MAPPING.toml", help="Column mapping for a CSV file.")
@strict_option
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON.")
@click.option("--report", metavar="OUT.html", help="Write a self-contained HTML report.")
def overcommit(
    history: str,
    cluster: str,
    candidates: tuple[str, ...],
    since: str | None,
    until: str | None,
    settings: str | None,
    mapping: str | None,
    strict: bool,
    as_json: bool,
    report: str | None,
) -> None:
    """Replay HISTORY at several overcommit ratios, and recommend the one at which jobs finish soonest.

    CLUSTER is a cluster file, a snapshot or slurm.conf. Jobs use the CPU time and peak memory that HISTORY records, or
    else their full requests. A ratio is ruled out if more jobs fail, if 1% of the jobs or of the work exceeds its time
    limit, or if evictions lose 1% of the work. The recommended ratio must also pass a pessimistic replay, in which CPU
    demand comes in bursts, memory peaks last the whole run, and jobs with incomplete usage use their full requests.

    Replaying `auto` takes much longer than a fixed ratio. For a large cluster, select a few weeks with --since.

    \b
    fofoca sim overcommit jobs.txt slurm.conf
    """
    check_writable("--report", report)
    ratios = _parse_candidates(",".join(candidates)) if candidates else None
    description = load_description(cluster, settings=settings, as_operated=True)
    source = read_batch(history, ANY_SIZE, strict=strict, mapping=mapping, slurm=description.slurm)
    source = select_period(source, since, until)
    has_peaks = source.knows_memory and any(usage.memory for usage in source.workload.usage)
    ratios = ratios or _parse_candidates(f"{CPU_RATIOS},{MEMORY_RATIOS}" if has_peaks else CPU_RATIOS)
    recorded = description.scenario(source)
    note_queue_assumptions(recorded)
    futures = {pair: description.with_ratios(*pair).scenario(source) for pair in ratios}
    print_findings(source.bad, description.findings, rows="jobs")
    trials = _compare(recorded, futures)
    if not trials[ratios[0]].before.waits_s:
        raise CommandError(f"No job of {history} can run on {cluster}. Specify the cluster on which the jobs ran.")
    best, objections = choose_ratios(trials)
    answer = _headline(recorded, trials, best, describe_advice(trials, best, objections))
    remarks = {**objections, best: "safe" if best == ratios[0] and cpu_use(source.workload) is None else "recommended"}
    rows = {pair: _row(pair, trial.after, trial.lost, remarks[pair]) for pair, trial in trials.items()}
    table = Table("Ratios", COLUMNS, [[*_cells(pair, trials[pair].after), remarks[pair]] for pair in trials])
    findings = source.bad, description.findings
    if report is not None:
        parts = [{"kind": "headline", "title": answer, "text": ""}, table_part(table)]
        with open_result(report) as out:
            out.write(page("Overcommit", f"History: {history}.", parts, format_findings(*findings, rows="jobs")))
    if as_json:
        worst = trials[best].pessimistic
        document: dict[str, Any] = {"answer": answer, "recommended": rows[best], "ratios": list(rows.values())}
        document["pessimistic"] = worst and _row(best, worst.after, worst.lost, remark="")
        output.print_json(
            {**document, "validation": trials[best].validation.document(), **findings_document(*findings)}
        )
    else:
        print(answer, end="\n\n")
        output.print_table(COLUMNS, table.rows)


def _parse_candidates(text: str) -> list[Ratios]:
    """Return the distinct ratios, starting with 1."""
    ratios = parse_ratios(text)
    for pair in ratios:
        if isinstance(pair.memory, str) or any(ratio != AUTO and not _is_fixed(ratio) for ratio in pair):
            raise CommandError(
                f"--overcommit: {pair} is not valid for batch jobs. Use ratios of at least 1, or auto for CPU, as in "
                "1.5,2:1.2,auto."
            )
    return list(dict.fromkeys([NO_OVERCOMMIT, *ratios]))


def _is_fixed(ratio: float | str) -> bool:
    return not isinstance(ratio, str) and ratio >= 1


def _compare(recorded: Scenario, futures: dict[Ratios, Scenario]) -> Trials:
    """Compare each future with the ratio 1. Only the recorded cluster, which usually has that ratio, is validated."""
    schedules = dict(replay_each(futures))
    plain = schedules[NO_OVERCOMMIT]
    validation = validate(recorded.replay() if recorded.overcommits else plain)
    return {
        ratios: replace(compare_once(futures[NO_OVERCOMMIT], future, plain, schedules[ratios]), validation=validation)
        for ratios, future in futures.items()
    }


def _headline(recorded: Scenario, trials: Trials, best: Ratios, advice: Sequence[str]) -> str:
    verdict = verdict_of(trials[best])
    clauses = [trial.future.overcommit_assumption for trial in trials.values()]
    if recorded.overcommits:
        clauses.append("the recorded jobs got all the CPU that they needed, although the cluster overcommits")
    caveats = [*verdict.caveats, *(f"This assumes that {clause}." for clause in clauses if clause)]
    if trials[best].validation.verdict != GOOD:
        caveats.append(trials[best].validation.describe())
    return verdict._replace(finish=(), answer=advice, caveats=list(dict.fromkeys(caveats))).text


def _row(ratios: Ratios, replay: Replay, lost: LostWork, remark: str) -> dict[str, Any]:
    figures = {"mean_wait_s": replay.mean_wait_s, **replay.costs._asdict()}
    return {**ratios._asdict(), **figures, "remark": remark, "lost_work": lost._asdict()}


def _cells(ratios: Ratios, replay: Replay) -> list[str]:
    costs = replay.costs
    counts = costs.slowed, costs.overruns, costs.evictions, costs.lost_core_s / 3600, costs.rejected
    times_s = costs.mean_turnaround_s, replay.mean_wait_s
    return [*str(ratios).split(":"), *map(format_wait, times_s), *(f"{count:.0f}" for count in counts)]
