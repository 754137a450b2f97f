"""Choose an overcommit ratio for each partition from the replays of one history at several ratios."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from statistics import fmean
from typing import Any, NamedTuple

from sim.planning.compare import ClusterComparison, Replay
from sim.planning.loads import CPU, MEMORY, independent_groups
from sim.planning.verdict import (
    GAIN_MIN,
    Doubt,
    Verdict,
    describe_pessimistic,
    finish_changes,
    harm_of,
    pessimistic_harm_of,
    verdict_of,
)
from sim.replay.overcommit import NO_OVERCOMMIT, Ratios
from sim.results.lost_work import cpu_use, work_share
from sim.results.measures import format_wait

Trials = Mapping[Ratios, ClusterComparison]
"""The comparison of each candidate with the ratio 1, which is the first. The more cautious ones come earlier."""


class PoolAdvice(NamedTuple):
    """The ratios for partitions that share nodes. A ratio is a setting of a node, so they cannot differ."""

    partitions: Sequence[str]
    nodes: Sequence[str]
    ratios: Ratios | None
    """None if the history lacks the usage that would decide."""


@dataclass(frozen=True)
class _PoolComparison(ClusterComparison):
    """The part of a comparison that concerns some jobs. It shares the pessimistic replay of the whole."""

    whole: ClusterComparison = field(kw_only=True)
    jobs: set[int] = field(kw_only=True)

    @cached_property
    def pessimistic(self) -> ClusterComparison | None:
        return self.whole.pessimistic and _restricted(self.whole.pessimistic, self.jobs)


def _restricted(whole: ClusterComparison, jobs: set[int]) -> ClusterComparison:
    def part(run: Replay) -> Replay:
        columns: dict[str, Any] = {}
        for name in "waits_s", "finishes_s", "not_run", "lost", "evicted":
            columns[name] = {job: value for job, value in getattr(run, name).items() if job in jobs}
        own = run._replace(**columns)
        # A replay has only the sum of the evicted work.
        lost_core_s = run.costs.lost_core_s * work_share(whole.workload, own.evicted, run.evicted)
        return own._replace(costs=run.costs._replace(evictions=sum(own.evicted.values()), lost_core_s=lost_core_s))

    pairs = [(part(before), part(after)) for before, after in whole.pairs]
    return _PoolComparison(whole.past, whole.future, pairs, whole.validation, whole=whole, jobs=jobs)


def _relative_finish(trial: ClusterComparison) -> float:
    """Return the time to finish as a share of that before. All groups weigh the same, however long their queues."""
    return fmean(change.after / change.before if change.before else 1.0 for change in finish_changes(trial).values())


def choose_ratios(trials: Trials) -> tuple[Ratios, dict[Ratios, str]]:
    """Return the first harmless candidate that is nearly as fast as any other, and the objection to each candidate.

    Only a candidate that would be chosen gets the pessimistic replay, because replays are slow.
    """
    objections = {ratios: harm_of(trial) for ratios, trial in trials.items()}
    while True:
        finishes = {ratios: _relative_finish(trials[ratios]) for ratios in trials if not objections[ratios]}
        best = next(ratios for ratios in finishes if (1 - GAIN_MIN) * finishes[ratios] <= min(finishes.values()))
        objections[best] = pessimistic_harm_of(trials[best])
        if not objections[best]:
            return best, objections


def advise_ratios(
    trials: Trials, best: Ratios, format_nodes: Callable[[Iterable[str]], str]
) -> tuple[Verdict, list[PoolAdvice]]:
    """Return the verdict and the advice for each pool of nodes. `best` is the choice for all nodes together."""
    verdict = verdict_of(trials[best])
    past = trials[best].past
    work = past.source.workload
    pools = independent_groups(past)
    advice = []
    answer = []
    doubts = list(verdict.doubts)
    for jobs, hosts in pools:
        partitions = sorted({work.details_of(job).partition or past.default_partition for job in jobs} - {""})
        nodes = sorted(host.name for host in hosts)
        own = trials if len(pools) == 1 else {ratios: _restricted(trial, set(jobs)) for ratios, trial in trials.items()}
        subject = "this site" if len(pools) == 1 else f"partition {' and '.join(partitions)}"
        where = "" if len(nodes) >= len(past.hosts) else f" on {format_nodes(nodes)}"
        ratios, objections = choose_ratios(own)
        is_unknown = ratios == NO_OVERCOMMIT and _lacks_usage(own[ratios])
        advice.append(PoolAdvice(partitions, nodes, None if is_unknown else ratios))
        if is_unknown:
            reason = f"Cannot tell whether {subject} should overcommit, because the history lacks usage."
            doubts.append(Doubt(reason, ["usage"]))
        else:
            answer += _describe(own, ratios, objections, subject[0].upper() + subject[1:], where)
    # The other partitions keep their advice if one lacks usage. The figures of `best` would contradict theirs.
    caveats = verdict.caveats if len(pools) == 1 else [] if verdict.doubts or not doubts else answer
    return Verdict(doubts, verdict.overload, answer=answer, caveats=caveats), advice


def _setting(ratios: Ratios) -> str:
    """Return the lines of a node's configuration that select the ratios."""
    lines = ['overcommit = "auto"'] if "auto" in ratios else []
    for resource, ratio in ratios._asdict().items():
        if not isinstance(ratio, str) and ratio != 1:
            lines.append(f"overcommit_{resource} = {ratio:g}")
    return " and ".join(lines)


def _lacks_usage(baseline: ClusterComparison) -> bool:
    """Return whether jobs wait, and their CPU usage is mostly unknown, or their memory usage if memory is scarcer."""
    work = baseline.workload.select(list(baseline.before.waits_s))
    allocated = baseline.before.utilisation
    lacks_peaks = 2 * sum(usage.memory is not None for usage in work.usage) <= len(work)
    waits = baseline.figures["mean_wait_s"].before > GAIN_MIN * baseline.figures["mean_finish_s"].before
    return waits and (cpu_use(work) is None or (lacks_peaks and allocated[MEMORY] > allocated[CPU]))


def _describe(trials: Trials, best: Ratios, objections: Mapping[Ratios, str], subject: str, where: str) -> list[str]:
    """Return the advice and its reason, followed by the harm of the recommended or the fastest ratio."""
    plain = format_wait(trials[NO_OVERCOMMIT].figures["mean_finish_s"].after)

    def gain(ratios: Ratios) -> str:
        after = format_wait(trials[ratios].figures["mean_finish_s"].after)
        return f"the mean time from submission to finish from {plain} to {after}"

    if best != NO_OVERCOMMIT:
        advice = f"{subject} should use {_setting(best)}{where}, which shortens {gain(best)}."
        return [advice, *trials[best].lost.sentences("It")]
    tried = ", ".join(f"{cpu}:{memory}".replace(".0:", ":").removesuffix(".0") for cpu, memory in list(trials)[1:])
    fastest = min(trials, key=lambda ratios: _relative_finish(trials[ratios]))
    reason = f"none shortens the mean time from submission to finish ({plain}) by {GAIN_MIN:.0%}"
    if _relative_finish(trials[fastest]) < 1 - GAIN_MIN:
        reason = f"{objections[fastest]} at the fastest ratio, and no harmless one gains {GAIN_MIN:.0%}"
    advice = f"{subject} should not overcommit at the ratios tried ({tried}), because {reason}."
    for ratios in (fastest, *trials):
        if objections[ratios] and not harm_of(trials[ratios]):
            expected = f"With evenly spread usage, {_setting(ratios)} would shorten {gain(ratios)}."
            return [advice, expected, *describe_pessimistic(trials[ratios])]
    harmful = next((ratios for ratios in (fastest, *trials) if trials[ratios].lost.is_material), NO_OVERCOMMIT)
    return [advice, *trials[harmful].lost.sentences(f"Using {_setting(harmful)}")]
