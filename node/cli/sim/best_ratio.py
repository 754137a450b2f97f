"""`fofoca sim overcommit`: recommend an overcommit ratio from a history of batch jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from node.cli import output
from node.cli.sim.agents_policy import settings_option
from node.cli.sim.inputs import findings_document, print_findings, strict_option
from node.cli.sim.overcommit import parse_ratios
from node.cli.sim.period import period_options, select_period
from node.cli.sim.progress import progress_counter
from node.command_support.exit_codes import CommandError

if TYPE_CHECKING:
    from sim.planning.scenario import Scenario
    from sim.replay.overcommit import Ratios
    from sim.results.ratio_advice import Trial
    from sim.results.validation import Validation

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
) -> None:
    """Replay HISTORY at several overcommit ratios, and recommend the one at which jobs finish soonest.

    CLUSTER is a cluster file, a snapshot or slurm.conf. Jobs use the CPU time and peak memory that HISTORY records, or
    else their full requests. A ratio is ruled out if more jobs fail, if 1% of the jobs or of the work exceeds its time
    limit, or if evictions lose 1% of the work.

    Replaying `auto` takes much longer than a fixed ratio. For a large cluster, select a few weeks with --since.

    \b
    fofoca sim overcommit jobs.txt slurm.conf
    """
    from node.cli.sim.loader import load_description
    from node.cli.sim.scenario_files import ANY_SIZE, note_queue_assumptions
    from sim.results.lost_work import cpu_use
    from sim.results.ratio_advice import best_trial, describe_advice, objection
    from sim.traces.batch import read_batch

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
    trials, validation = _replay(recorded, futures)
    if not trials[0].jobs:
        raise CommandError(f"No job of {history} can run on {cluster}. Specify the cluster on which the jobs ran.")
    knows_usage = cpu_use(source.workload) is not None
    advice = describe_advice(trials, knows_usage=knows_usage)
    answer = " ".join([advice, *_caveats(recorded, list(futures.values()), validation)])
    best = best_trial(trials)
    label = "recommended" if knows_usage or best is not trials[0] else "safe"
    remarks = [label if trial is best else objection(trial, trials[0]) for trial in trials]
    if not as_json:
        print(answer, end="\n\n")
        output.print_table(COLUMNS, [[*_cells(trial), remark] for trial, remark in zip(trials, remarks, strict=True)])
        return
    rows = [
        {"cpu": trial.cpu, "memory": trial.memory, "mean_wait_s": trial.mean_wait_s, "remark": remark}
        | {"lost_work": trial.lost._asdict()}
        | trial.costs._asdict()
        for trial, remark in zip(trials, remarks, strict=True)
    ]
    document = {"answer": answer, "recommended": rows[trials.index(best)], "ratios": rows}
    output.print_json(
        {**document, "validation": validation.document(), **findings_document(source.bad, description.findings)}
    )


def _parse_candidates(text: str) -> list[Ratios]:
    """Return the distinct ratios, starting with 1."""
    from sim.replay.overcommit import NO_OVERCOMMIT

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


def _replay(recorded: Scenario, futures: dict[Ratios, Scenario]) -> tuple[list[Trial], Validation]:
    """Replay the futures in parallel, and validate the recorded cluster, which is usually one of them."""
    from sim.planning.sweep import sweep
    from sim.results.lost_work import lost_jobs, lost_work
    from sim.results.ratio_advice import trial_of
    from sim.results.validation import validate

    def replay(run: dict[str, Ratios]) -> dict[str, Any]:
        schedule = futures[run["ratios"]].replay()
        trial = trial_of(*run["ratios"], schedule)
        return {"trial": trial, "lost": lost_jobs(schedule), "validation": validate(schedule)}

    results = {}
    advance = progress_counter(len(futures))
    for run, result in sweep([{"ratios": ratios} for ratios in futures], replay):
        results[run["ratios"]] = result
        advance()
    validation = validate(recorded.replay()) if recorded.overcommits else results[1.0, 1.0]["validation"]
    trials = []
    for ratios in futures:
        lost = lost_work(recorded.source.workload, results[1.0, 1.0]["lost"], results[ratios]["lost"])
        trials.append(results[ratios]["trial"]._replace(lost=lost))
    return trials, validation


def _caveats(recorded: Scenario, futures: Sequence[Scenario], validation: Validation) -> list[str]:
    """Return a sentence for each fact that could reverse the advice."""
    from sim.results.validation import GOOD

    clauses = list(dict.fromkeys(filter(None, (future.overcommit_assumption for future in futures))))
    if recorded.overcommits:
        clauses.append("the recorded jobs got all the CPU that they needed, although the cluster overcommits")
    sentences = [f"This assumes that {clause}." for clause in clauses]
    return sentences if validation.verdict == GOOD else [*sentences, validation.describe()]


def _cells(trial: Trial) -> list[str]:
    from sim.results.measures import format_wait

    costs = trial.costs
    return [
        *(ratio if isinstance(ratio, str) else f"{ratio:g}" for ratio in (trial.cpu, trial.memory)),
        format_wait(costs.mean_turnaround_s),
        format_wait(trial.mean_wait_s),
        *(f"{count:.0f}" for count in (costs.slowed, costs.overruns, costs.evictions, costs.lost_core_s / 3600)),
        str(costs.rejected),
    ]
