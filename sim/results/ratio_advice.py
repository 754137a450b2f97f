"""Choose an overcommit ratio from the replays of one history at several ratios."""

from __future__ import annotations

from collections.abc import Sequence
from math import fsum
from typing import NamedTuple

from sim.replay.jobs import Schedule
from sim.results.lost_work import EXPORT_USAGE, HARM_MAX, NO_LOSS, LostWork
from sim.results.measures import Costs, costs_of, format_wait, mean, outcomes

GAIN_MIN = 0.05
"""The fraction by which a ratio must shorten the mean time to finish, to be preferred to an earlier one."""


class Trial(NamedTuple):
    """The results at one pair of ratios. `cpu` and `memory` are each a number or `auto`."""

    cpu: float | str
    memory: float | str
    jobs: int
    core_s: float
    mean_wait_s: float
    costs: Costs
    lost: LostWork = NO_LOSS

    @property
    def setting(self) -> str:
        """The lines of a node's configuration that select the ratios."""
        lines = ['overcommit = "auto"'] if "auto" in (self.cpu, self.memory) else []
        for resource, ratio in (("cpu", self.cpu), ("memory", self.memory)):
            if not isinstance(ratio, str) and ratio != 1:
                lines.append(f"overcommit_{resource} = {ratio:g}")
        return " and ".join(lines)


def trial_of(cpu: float | str, memory: float | str, schedule: Schedule) -> Trial:
    finished = list(outcomes(schedule))
    core_s = fsum(outcome.need * outcome.run_s for outcome in finished)
    return Trial(cpu, memory, len(finished), core_s, mean([job.wait_s for job in finished]), costs_of(schedule))


def objection(trial: Trial, baseline: Trial) -> str:
    """Return the harm that rules out a ratio however fast it is, or "". The baseline has no overcommit."""
    if trial.costs.rejected > baseline.costs.rejected:
        return "more jobs fail"
    if trial.lost.is_material:
        return "jobs exceed their time limits"
    if trial.costs.lost_core_s - baseline.costs.lost_core_s > HARM_MAX * baseline.core_s:
        return "evictions lose work"
    return ""


def best_trial(trials: Sequence[Trial]) -> Trial:
    """Return the first acceptable trial that is nearly as fast as any other. The first trial is the baseline."""
    acceptable = [trial for trial in trials if not objection(trial, trials[0])]
    fastest_s = min(trial.costs.mean_turnaround_s for trial in acceptable)
    return next(trial for trial in acceptable if (1 - GAIN_MIN) * trial.costs.mean_turnaround_s <= fastest_s)


def describe_advice(trials: Sequence[Trial], *, knows_usage: bool) -> str:
    """Return the advice and its reason, followed by the jobs that the recommended or the fastest ratio loses."""
    baseline = trials[0]
    best = best_trial(trials)
    plain_s = baseline.costs.mean_turnaround_s
    if best is not baseline:
        advice = (
            f"This site should use {best.setting}, which shortens the mean time from submission to finish from "
            f"{format_wait(plain_s)} to {format_wait(best.costs.mean_turnaround_s)}."
        )
        return " ".join([advice, *best.lost.sentences("It")])
    if not knows_usage and baseline.mean_wait_s > GAIN_MIN * plain_s:
        return f"Cannot tell whether this site should overcommit, because the history lacks usage. {EXPORT_USAGE}"
    fastest = min(trials, key=lambda trial: trial.costs.mean_turnaround_s)
    if fastest.costs.mean_turnaround_s < (1 - GAIN_MIN) * plain_s:
        reason = f"{objection(fastest, baseline)} at the fastest ratio, and no harmless one gains {GAIN_MIN:.0%}"
    else:
        reason = f"none shortens the mean time from submission to finish ({format_wait(plain_s)}) by {GAIN_MIN:.0%}"
    harmful = next((trial for trial in (fastest, *trials) if trial.lost.is_material), baseline)
    loss = harmful.lost.sentences(f"Using {harmful.setting}")
    tried = ", ".join(f"{trial.cpu}:{trial.memory}".replace(".0:", ":").removesuffix(".0") for trial in trials[1:])
    return " ".join([f"This site should not overcommit at the ratios tried ({tried}), because {reason}.", *loss])
