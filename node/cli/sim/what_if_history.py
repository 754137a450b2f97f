"""`fofoca sim what-if --history`: show the effect of the changes on past jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from node.cli.output import print_table
from node.cli.progress import progress_line
from node.cli.sim.agents_policy import print_validation
from node.cli.sim.inputs import print_findings
from node.cli.sim.plan import PROGRESS_S
from node.cli.sim.scenario_files import ANY_SIZE, note_queue_assumptions

if TYPE_CHECKING:
    from sim.planning.live_snapshot import Live
    from sim.planning.scenario import Scenario
    from sim.planning.what_if import Changes, Moved
    from sim.purchase.comparison import HistoryComparison


def read_history(path: str, live: Live) -> Scenario:
    """Return the scenario of a batch trace on the snapshot's nodes and settings."""
    from node.cli.sim.loader import describe_live
    from sim.traces.batch import read_batch

    source = read_batch(path, ANY_SIZE)
    scenario = describe_live(live, source.bad).scenario(source)
    note_queue_assumptions(scenario)
    source.bad.check_share()
    return scenario


def replay_history(today: Scenario, live: Live, changes: Changes, moved: Sequence[Moved]) -> HistoryComparison:
    """Compare the history with and without the changes, and print the assumptions and the validation to stderr."""
    from sim.purchase.comparison import compare_history
    from sim.purchase.live import batch_capacity

    findings = today.source.bad
    changed, _ = batch_capacity(live, findings, changes, moved)
    if changes.placement:
        findings.assume("the replay of the history does not apply --placement (use `fofoca sim run --placement`)")
    if changes.jobs:
        findings.assume("the replay of the history does not include the jobs of --job")
    print_findings(findings, rows="jobs")
    with progress_line(PROGRESS_S) as show:
        result = compare_history(today, changed, show)
    print_validation(result.validation)
    return result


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
    for warning in result.warnings:
        print(warning)
