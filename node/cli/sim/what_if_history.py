"""`fofoca sim what-if --history`: show the effect of the changes on past jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from node.cli.output import print_table
from node.cli.progress import progress_line
from node.cli.sim.agents_policy import print_validation
from node.cli.sim.changes import Study
from node.cli.sim.inputs import print_findings
from node.cli.sim.period import select_period
from node.cli.sim.plan import PROGRESS_S
from node.cli.sim.scenario_files import ANY_SIZE, note_queue_assumptions

if TYPE_CHECKING:
    from sim.planning.live_snapshot import Live
    from sim.planning.scenario import Scenario
    from sim.planning.what_if import Changes, Moved
    from sim.purchase.comparison import HistoryComparison

NODE_CHANGES = ("add", "remove")
"""The forecast applies these changes itself, because it also determines where the displaced services go."""


def read_history(path: str, live: Live, since: str | None = None, until: str | None = None) -> Scenario:
    """Return the scenario of a batch trace on the snapshot's nodes and settings."""
    from node.cli.sim.loader import describe_live
    from sim.traces.batch import read_batch

    source = select_period(read_batch(path, ANY_SIZE), since, until)
    scenario = describe_live(live, source.bad).scenario(source)
    note_queue_assumptions(scenario)
    source.bad.check_share()
    return scenario


def replay_history(today: Scenario, study: Study, changes: Changes, moved: Sequence[Moved]) -> HistoryComparison:
    """Compare the history with and without the changes, and print the assumptions and the validation to stderr."""
    from sim.planning.compare import overcommit_caveats
    from sim.purchase.comparison import compare_history
    from sim.purchase.live import batch_capacity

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
        result = compare_history(today, changed, show)
    print_validation(result.validation)
    caveats = study.caveats(today, changed)
    if changed.overcommits or changed.slows_jobs:
        caveats += overcommit_caveats(changed, today.replay(), changed.replay())
    return result._replace(warnings=[*result.lost.sentences(), *caveats, *result.warnings])


def print_history(result: HistoryComparison) -> None:
    from sim.results.measures import format_wait

    print("\nWaits of the jobs in the history (now -> then):")
    rows = [
        [
            name,
            f"{format_wait(before.mean_wait_s)} -> {format_wait(after.mean_wait_s)}",
            f"{format_wait(before.p95_wait_s)} -> {format_wait(after.p95_wait_s)}",
            f"{before.not_started} -> {after.not_started}",
        ]
        for name, (before, after) in result.models.items()
    ]
    print_table(["MODEL", "MEAN", "95TH PERCENTILE", "CANNOT RUN"], rows)
