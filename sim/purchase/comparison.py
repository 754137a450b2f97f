"""Replay a job history on today's cluster and on a changed one, in each model of waiting."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from sim.planning.scenario import Scenario
from sim.purchase.calibration import PLAIN, calibrate
from sim.replay.workload import Workload
from sim.results.lost_work import LostWork, newly_lost
from sim.results.measures import mean, percentile
from sim.results.validation import GOOD, Validation, compare_waits


class Waits(NamedTuple):
    """The waits of the jobs that started in one replay, and the number of jobs that cannot run."""

    mean_wait_s: float
    p95_wait_s: float
    not_started: int


class HistoryComparison(NamedTuple):
    """The effect of a change on past jobs."""

    validation: Validation
    """The plain replay on today's cluster, compared with the recorded waits."""
    models: dict[str, tuple[Waits, Waits]]
    """The waits without and with the change, by wait model."""
    warnings: list[str]
    lost: LostWork

    def document(self) -> dict[str, Any]:
        """Return the comparison as a JSON-compatible dictionary."""
        models = {
            name: {"now": now._asdict(), "then": changed._asdict()} for name, (now, changed) in self.models.items()
        }
        return {"validation": self.validation.document(), "models": models, "warnings": self.warnings}


def compare_history(
    today: Scenario, changed: Scenario, progress: Callable[[str], None] = lambda _text: None
) -> HistoryComparison:
    """Replay the scenario on both clusters. Calibrated models are added unless the plain replay is accurate."""
    work = today.source.workload
    future = changed.source.workload
    progress("replaying the history")
    replays = today.replay(), changed.replay()
    starts = replays[0].starts_s
    validation = compare_waits(work, starts)
    models = {PLAIN: (_waits(work, starts), _waits(future, replays[1].starts_s))}
    calibration = None if validation.verdict == GOOD else calibrate(today, starts, progress)
    if calibration:
        for model in calibration.models:
            if model.name not in models:
                progress(f"replaying the history in the {model.name} model")
                models[model.name] = _waits(work, model.starts(today)), _waits(future, model.starts(changed))
    warnings = calibration.warnings() if calibration else []
    before, after = models[PLAIN]
    lost = after.not_started - before.not_started
    if lost > 0:
        warnings.append(f"After the change, {lost} more of the {len(work)} jobs cannot run. The waits omit them.")
    return HistoryComparison(validation, models, warnings, newly_lost(future, *replays))


def _waits(work: Workload, starts_s: Sequence[float | None]) -> Waits:
    waits = sorted(at_s - work.submit_s[job] for job, at_s in enumerate(starts_s) if at_s is not None)
    return Waits(mean(waits), percentile(waits, 95), len(work) - len(waits))
