"""`fofoca sim overcommit`: compare several overcommit ratios, and recommend one."""

from typing import Any

import click

from fofoca_cli.sim.cluster_files import ClusterFiles, cluster_options
from fofoca_cli.sim.compare import compare_sides, present, read_history
from fofoca_cli.sim.inputs import json_option, mapping_option, report_option, strict_option
from fofoca_cli.sim.overcommit import parse_ratios
from fofoca_cli.sim.period import selection_options
from fofoca_cli.sim.progress import check_writable
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.sim.compare_sides import load_sides
lazy from node.base.notation.host_lists import compress_hosts
lazy from sim.planning.compare import ClusterComparison, Replay
lazy from sim.planning.compare_report import Advice, Table
lazy from sim.planning.ratio_advice import advise_ratios, choose_ratios
lazy from sim.replay.overcommit import NO_OVERCOMMIT, Ratios
lazy from sim.results.lost_work import cpu_use
lazy from sim.results.measures import format_wait

AUTO = "auto"
CPU_RATIOS = "auto,1.5:1,2:1,4:1"
MEMORY_RATIOS = "1:1.5,1:2,auto:1.5,1.5,2"
"""The default candidates, the most cautious first. Memory is overcommitted only if the history has peaks."""
COLUMNS = ["CPU", "MEMORY", "TO FINISH", "WAIT", "SLOWED", "OVER LIMIT", "EVICTED", "LOST CORE-H", "REJECTED", ""]


@click.command(short_help="Recommend an overcommit ratio from a job history.")
@click.argument("history")
@cluster_options
@click.option(
    "--overcommit",
    "candidates",
    multiple=True,
    metavar="RATIO|CPU:MEMORY|auto,...",
    help=f"Ratios to compare with 1. Among equally good ones, the first is recommended.  [default: {CPU_RATIOS}, and "
    f"{MEMORY_RATIOS} if HISTORY has peak memory]",
)
@selection_options
@mapping_option
@strict_option
@json_option
@report_option
def overcommit(
    files: ClusterFiles, candidates: tuple[str, ...], as_json: bool, report: str | None, **history: Any
) -> None:
    """Replay HISTORY at several overcommit ratios, and recommend the one at which jobs finish soonest.

    This is `fofoca sim compare` for a list of ratios. Jobs use the CPU time and peak memory that HISTORY records, or
    else their full requests. A ratio is ruled out if more jobs fail, if 1% of the jobs or of the work exceeds its time
    limit, or if evictions lose 1% of the work. The recommended ratio must also pass a pessimistic replay, in which CPU
    demand comes in bursts, memory peaks last the whole run, and jobs with incomplete usage use their full requests.

    Replaying `auto` takes much longer than a fixed ratio. For a large cluster, select a few weeks with --since.

    \b
    fofoca sim overcommit jobs.txt slurm.conf
    """
    check_writable("--report", report)
    ratios = _parse_candidates(",".join(candidates) or f"{CPU_RATIOS},{MEMORY_RATIOS}")
    sides = dict(zip(ratios, load_sides(files, None, [{"overcommit": str(pair)} for pair in ratios]), strict=True))
    source = read_history(sides[NO_OVERCOMMIT], **history)
    if not (candidates or (source.knows_memory and any(usage.memory for usage in source.workload.usage))):
        ratios = _parse_candidates(CPU_RATIOS)
    comparisons, findings = compare_sides([sides[pair] for pair in ratios], source, runs=1, engine="queue")
    plain = comparisons[0]
    if not plain.after.waits_s:
        raise CommandError(f"No job can run on {files.cluster}. Specify the cluster on which the jobs ran.")
    trials = {pair: comparison.relative_to(plain) for pair, comparison in zip(ratios, comparisons, strict=True)}
    best, objections = choose_ratios(trials)
    verdict, pools = advise_ratios(trials, best, compress_hosts)
    choice = "safe" if best == ratios[0] and cpu_use(source.workload) is None else "recommended"
    remarks = {**objections, best: "" if verdict.is_blocked and choice != "safe" else choice}
    clauses = [trial.future.overcommit_assumption for trial in trials.values()]
    if plain.past.overcommits:
        clauses.append("the recorded jobs got all the CPU that they needed, although the cluster overcommits")
    caveats = [*verdict.caveats, *(f"This assumes that {clause}." for clause in clauses if clause)]
    verdict = verdict._replace(caveats=list(dict.fromkeys(caveats)))
    rows = {pair: _row(pair, trial, remarks[pair]) for pair, trial in trials.items()}
    worst = trials[best].pessimistic
    document = {
        "answer": verdict.text,
        "recommended": None if verdict.is_blocked else rows[best],
        "partitions": [
            {"names": names, "nodes": nodes, **dict(zip(Ratios._fields, pair or (None, None), strict=True))}
            for names, nodes, pair in pools
        ],
        "ratios": list(rows.values()),
        "pessimistic": worst and _row(best, worst, remark=""),
        "validation": plain.validation.document(),
    }
    shown = {**remarks, best: "best for all nodes together"} if pools[1:] and not verdict.is_blocked else remarks
    table = Table("CPU", COLUMNS, [[*_cells(pair, trial.after), shown[pair]] for pair, trial in trials.items()])
    advice = Advice(trials[best], "Should this site overcommit?", verdict, [verdict.text], [table], document)
    present(advice, findings, as_json, report)


def _parse_candidates(text: str) -> list[Ratios]:
    """Return the distinct ratios, starting with 1."""
    ratios = parse_ratios(text)
    for pair in ratios:
        if isinstance(pair.memory, str) or any(
            ratio != AUTO and (isinstance(ratio, str) or ratio < 1) for ratio in pair
        ):
            raise CommandError(
                f"--overcommit: {pair} is not valid for batch jobs. Use ratios of at least 1, or auto for CPU, as in "
                "1.5,2:1.2,auto."
            )
    return list(dict.fromkeys([NO_OVERCOMMIT, *ratios]))


def _row(ratios: Ratios, trial: ClusterComparison, remark: str) -> dict[str, Any]:
    figures = {"mean_wait_s": trial.after.mean_wait_s, **trial.after.costs._asdict()}
    return {**ratios._asdict(), **figures, "remark": remark, "lost_work": trial.lost._asdict()}


def _cells(ratios: Ratios, replay: Replay) -> list[str]:
    costs = replay.costs
    counts = costs.slowed, costs.overruns, costs.evictions, costs.lost_core_s / 3600, costs.rejected
    times = map(format_wait, (costs.mean_turnaround_s, replay.mean_wait_s))
    return [*str(ratios).split(":"), *times, *(f"{count:.0f}" for count in counts)]
