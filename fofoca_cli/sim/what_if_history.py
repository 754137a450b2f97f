"""`fofoca sim what-if --history`: show the effect of the changes on past jobs."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from fofoca_cli.output import print_table
from fofoca_cli.progress import progress_line
from fofoca_cli.sim.agents_policy import print_validation
from fofoca_cli.sim.changes import Study
from fofoca_cli.sim.inputs import ANY_SIZE, findings_document, print_findings
from fofoca_cli.sim.period import EVERYTHING, Selection, select_history
from fofoca_cli.sim.plan import PROGRESS_S
from fofoca_cli.sim.scenario_files import note_queue_assumptions
lazy from fofoca_cli.sim.loader import describe_live
lazy from sim.planning.compare import compare_once
lazy from sim.planning.live_snapshot import Live
lazy from sim.planning.scenario import Scenario
lazy from sim.planning.verdict import Verdict, verdict_of
lazy from sim.planning.what_if import Changes, Moved
lazy from sim.purchase.calibration import PLAIN, calibrate
lazy from sim.purchase.live import batch_capacity
lazy from sim.results.measures import format_wait, mean, percentile
lazy from sim.results.validation import GOOD
lazy from sim.traces.batch import read_batch

NODE_CHANGES = ("add", "remove")
"""The forecast applies these changes itself, because it also determines where the displaced services go."""


class PastJobs(NamedTuple):
    verdict: "Verdict"
    document: dict[str, Any]


def read_history(path: str, live: Live, selection: Selection = EVERYTHING) -> Scenario:
    """Return the scenario of a batch trace on the snapshot's nodes and settings."""
    source = select_history(read_batch(path, ANY_SIZE), selection)
    scenario = describe_live(live, source.bad).scenario(source)
    note_queue_assumptions(scenario)
    source.bad.check_share()
    return scenario


def replay_history(today: Scenario, study: Study, changes: Changes, moved: Sequence[Moved]) -> PastJobs:
    """Compare the history with and without the changes, and print the assumptions and the validation to stderr."""
    findings = today.source.bad
    proposed = study.proposed.with_ratios(changes.cpu_ratio, changes.memory_ratio)._replace(findings=findings)
    assert proposed.live is not None
    nodes, _ = batch_capacity(proposed.live, findings, changes, moved)
    others = {name: value for name, value in study.changes.items() if name not in NODE_CHANGES}
    changed = study._replace(changes=others).changed(proposed.scenario(today.source).with_size(nodes))
    changed.note_omissions(findings)
    if changes.jobs:
        findings.assume("the replay of the history does not include the jobs of --job")
    print_findings(findings, rows="jobs")
    with progress_line(PROGRESS_S) as show:
        show("replaying the history")
        before = today.replay()
        after = changed.replay()
        comparison = replace(compare_once(today, changed, before, after), not_simulated=study.gaps(today, changed))
        verdict = verdict_of(comparison)
        models = {PLAIN: {"now": _waits(today, before.starts_s), "then": _waits(changed, after.starts_s)}}
        if comparison.validation.verdict != GOOD and (calibration := calibrate(today, before.starts_s, show)):
            verdict = verdict._replace(caveats=[*verdict.caveats, *calibration.warnings()])
            for model in calibration.models[1:]:
                now = _waits(today, calibration.starts_s[model.name])
                models[model.name] = {"now": now, "then": _waits(changed, model.starts(changed))}
    print_validation(comparison.validation)
    warnings = [*verdict.warnings, *verdict.finish, *verdict.caveats]
    if lost := len(comparison.newly_unfinished):
        warnings.append(f"After the change, {lost} more of the jobs cannot run. The waits omit them.")
    document = {"validation": comparison.validation.document(), "models": models, "warnings": warnings}
    return PastJobs(verdict, {**document, **findings_document(findings)})


def _waits(scenario: Scenario, starts_s: Sequence[float | None]) -> dict[str, float]:
    submit_s = scenario.source.workload.submit_s
    waits_s = sorted(at_s - submit_s[job] for job, at_s in enumerate(starts_s) if at_s is not None)
    return {"mean_wait_s": mean(waits_s), "p95_wait_s": percentile(waits_s, 95), "not_started": starts_s.count(None)}


def print_history(past: PastJobs) -> None:
    print("\nWaits of the jobs in the history (now -> then):")
    columns: dict[str, Callable[[float], str]] = {
        "mean_wait_s": format_wait,
        "p95_wait_s": format_wait,
        "not_started": str,
    }
    rows = []
    for name, model in past.document["models"].items():
        rows.append(
            [name, *(f"{text(model['now'][key])} -> {text(model['then'][key])}" for key, text in columns.items())]
        )
    print_table(["MODEL", "MEAN", "95TH PERCENTILE", "CANNOT RUN"], rows)
