"""Choose an overcommit ratio from the replays of one history at several ratios."""

from collections.abc import Mapping

from sim.planning.compare import ClusterComparison
from sim.planning.loads import CPU, MEMORY
from sim.planning.verdict import describe_pessimistic
from sim.replay.overcommit import NO_OVERCOMMIT, Ratios
from sim.results.lost_work import EXPORT_USAGE, HARM_MAX, cpu_use
from sim.results.measures import format_wait

GAIN_MIN = 0.05
"""The fraction by which a ratio must shorten the mean time to finish, to be preferred to an earlier one."""

Trials = Mapping[Ratios, ClusterComparison]
"""The comparison of each candidate with the ratio 1, which is the first. The more cautious ones come earlier."""


def _objection(trial: ClusterComparison) -> str:
    """Return the harm that rules out a ratio however fast it is, or ""."""
    before = trial.before.costs
    after = trial.after.costs
    work = trial.workload
    if after.rejected > before.rejected:
        return "more jobs fail"
    if trial.lost.is_material:
        return "jobs exceed their time limits"
    core_s = sum(map(work.core_s, trial.before.waits_s))
    return "evictions lose work" if after.lost_core_s - before.lost_core_s > HARM_MAX * core_s else ""


def _pessimistic_objection(trial: ClusterComparison) -> str:
    worst = trial.pessimistic
    if worst is None:
        return ""
    is_slower = _finish_s(worst) > (1 + GAIN_MIN) * worst.before.costs.mean_turnaround_s
    return _objection(worst) or ("jobs finish later" if is_slower else "")


def _finish_s(trial: ClusterComparison) -> float:
    return trial.after.costs.mean_turnaround_s


def _gains(trial: ClusterComparison) -> bool:
    return _finish_s(trial) < (1 - GAIN_MIN) * trial.before.costs.mean_turnaround_s


def is_advisable(trial: ClusterComparison) -> bool:
    """Return whether `choose_ratios` would prefer this change to none."""
    return _gains(trial) and not (_objection(trial) or _pessimistic_objection(trial))


def choose_ratios(trials: Trials) -> tuple[Ratios, dict[Ratios, str]]:
    """Return the first harmless candidate that is nearly as fast as any other, and the objection to each candidate.

    Only a candidate that would be chosen gets the pessimistic replay, because replays are slow.
    """
    objections = {ratios: _objection(trial) for ratios, trial in trials.items()}
    while True:
        finishes_s = {ratios: _finish_s(trials[ratios]) for ratios in trials if not objections[ratios]}
        best = next(ratios for ratios in finishes_s if (1 - GAIN_MIN) * finishes_s[ratios] <= min(finishes_s.values()))
        objection = _pessimistic_objection(trials[best])
        if not objection:
            return best, objections
        objections[best] = f"{objection} in the pessimistic replay"


def _setting(ratios: Ratios) -> str:
    """Return the lines of a node's configuration that select the ratios."""
    lines = ['overcommit = "auto"'] if "auto" in ratios else []
    for resource, ratio in ratios._asdict().items():
        if not isinstance(ratio, str) and ratio != 1:
            lines.append(f"overcommit_{resource} = {ratio:g}")
    return " and ".join(lines)


def _lacks_usage(baseline: ClusterComparison) -> bool:
    """Return whether the CPU usage is mostly unknown, or the memory usage if memory is the scarcer resource."""
    work = baseline.workload
    utilisation = baseline.before.utilisation
    lacks_peaks = 2 * sum(usage.memory is not None for usage in work.usage) <= len(work)
    return cpu_use(work) is None or (lacks_peaks and utilisation[MEMORY] > utilisation[CPU])


def describe_advice(trials: Trials, best: Ratios, objections: Mapping[Ratios, str]) -> list[str]:
    """Return the advice and its reason, followed by the harm of the recommended or the fastest ratio."""
    baseline = trials[NO_OVERCOMMIT]
    plain = format_wait(_finish_s(baseline))

    def gain(ratios: Ratios) -> str:
        return f"the mean time from submission to finish from {plain} to {format_wait(_finish_s(trials[ratios]))}"

    if best != NO_OVERCOMMIT:
        return [
            f"This site should use {_setting(best)}, which shortens {gain(best)}.",
            *trials[best].lost.sentences("It"),
        ]
    if _lacks_usage(baseline) and baseline.figures["mean_wait_s"].before > GAIN_MIN * _finish_s(baseline):
        return ["Cannot tell whether this site should overcommit, because the history lacks usage.", EXPORT_USAGE]
    tried = ", ".join(f"{cpu}:{memory}".replace(".0:", ":").removesuffix(".0") for cpu, memory in list(trials)[1:])
    refusal = f"This site should not overcommit at the ratios tried ({tried}), because"
    fastest = min(trials, key=lambda ratios: _finish_s(trials[ratios]))
    if not _gains(trials[fastest]):
        advice = [f"{refusal} none shortens the mean time from submission to finish ({plain}) by {GAIN_MIN:.0%}."]
    else:
        advice = [f"{refusal} {objections[fastest]} at the fastest ratio, and no harmless one gains {GAIN_MIN:.0%}."]
    risky = next(
        (ratios for ratios in (fastest, *trials) if objections[ratios] and not _objection(trials[ratios])), None
    )
    if risky is not None:
        expected = f"With evenly spread usage, {_setting(risky)} would shorten {gain(risky)}."
        return [*advice, expected, *describe_pessimistic(trials[risky])]
    harmful = next((ratios for ratios in (fastest, *trials) if trials[ratios].lost.is_material), NO_OVERCOMMIT)
    return [*advice, *trials[harmful].lost.sentences(f"Using {_setting(harmful)}")]
