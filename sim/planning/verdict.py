"""Write the headline of every command that judges a change, so that the commands cannot contradict each other."""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import chain
from math import inf
from operator import attrgetter
from typing import NamedTuple

from scheduler.model.formatting import pluralize
from sim.planning.compare import HARMS, Change, ClusterComparison
from sim.planning.loads import RESOURCE_LABELS, Demand
from sim.planning.scenario import Scenario
from sim.replay.engines import FOFOCA_QUEUE
from sim.replay.workload import PartialUsage
from sim.results.measures import format_wait, mean
from sim.results.validation import NOT_RUN_GOOD_MAX, UNRELIABLE, Validation

GAPS_NAMED = 3


class Verdict(NamedTuple):
    """The sentences of a headline. Each field can reverse the conclusion of the later ones, so it comes first."""

    doubts: Sequence[str] = ()
    """The failed validation, and the changes that were not simulated."""
    overload: Sequence[str] = ()
    loss: Sequence[str] = ()
    groups: Sequence[str] = ()
    finish: Sequence[str] = ()
    """The time to finish, if run times change. A shorter wait is then not necessarily a gain."""
    answer: Sequence[str] = ()
    """The mean wait. A command that recommends something replaces it with its recommendation."""
    caveats: Sequence[str] = ()

    @property
    def text(self) -> str:
        return " ".join(chain(*self))

    @property
    def warnings(self) -> list[str]:
        """The sentences that come before any result."""
        return [*self.doubts, *self.overload, *self.loss]


def verdict_of(comparison: ClusterComparison) -> Verdict:
    gaps = comparison.not_simulated
    if gaps and comparison.before == comparison.after:
        return Verdict([*_unreliability(comparison), *describe_gaps(gaps, "The effect is unknown")])
    lost = comparison.lost
    loss = [*lost.sentences()] if lost.is_material or comparison.after.added_lost else []
    caveats = [
        f"The {_describe(measure.label, comparison.figures[name], measure.format)}."
        for name, measure in HARMS.items()
        if comparison.figures[name].is_clear
    ]
    added_s = comparison.after.added_waits_s
    if None in added_s:
        loss.insert(0, f"{added_s.count(None):,} of the {count_jobs(len(added_s))} that the change adds cannot run.")
    caveats += _savings(comparison)
    if not lost.is_material:
        caveats += describe_pessimistic(comparison)
    assumptions = dict.fromkeys(side.overcommit_assumption for side in (comparison.past, comparison.future))
    doubts = [*_unreliability(comparison), *describe_gaps(gaps)]
    finish = f"The {_describe('mean time from submission to finish', comparison.figures['mean_finish_s'])}."
    return Verdict(
        doubts=doubts,
        overload=describe_overload(comparison.future),
        loss=loss,
        groups=_most_affected(comparison),
        finish=[finish] if comparison.changes_run_times else [],
        answer=_waits(comparison),
        caveats=[*caveats, *(f"This assumes that {assumption}." for assumption in assumptions if assumption)],
    )


def count_jobs(jobs: int) -> str:
    return f"{jobs:,} {pluralize('job', jobs)}"


def describe_gaps(gaps: Sequence[str], consequence: str = "The result is incomplete") -> list[str]:
    names = "; ".join(gaps[:GAPS_NAMED])
    if len(gaps) > GAPS_NAMED:
        names += f"; and {len(gaps) - GAPS_NAMED} more, which `fofoca sim compare --json` lists"
    return [f"{consequence}, because these changes were not simulated: {names}."] if gaps else []


def _unreliability(comparison: ClusterComparison) -> list[str]:
    not_run = comparison.before.not_run
    jobs = len(comparison.workload)
    if len(not_run) <= NOT_RUN_GOOD_MAX * jobs:
        return describe_failed_validation(comparison.validation)
    ((reason, _),) = Counter(not_run.values()).most_common(1)
    cause = f"{len(not_run):,} of the {count_jobs(jobs)} do not run even before the change"
    return [f"The result is unreliable, because {cause} ({reason.removesuffix('.')})."]


def describe_failed_validation(validation: Validation) -> list[str]:
    recorded = format_wait(validation.recorded_mean_wait_s)
    sentence = f"The result is unreliable, because the replay does not reproduce the recorded mean wait of {recorded}."
    return [sentence] if validation.verdict == UNRELIABLE else []


def describe_overload(scenario: Scenario) -> list[str]:
    """Return a sentence if the demand exceeds the capacity. The waits then depend on the length of the history."""
    loads = Demand(scenario, last_period_s=inf).loads(scenario, growth={}) if scenario.cluster else []
    load = max(loads, key=attrgetter("share"), default=None)
    if load is None or load.share <= 1:
        return []
    where = f"partition {load.partition}" if load.partition else "the cluster"
    demand = f"jobs need {load.share:.0%} of the {RESOURCE_LABELS[load.resource]} of {where}"
    return [f"The cluster cannot keep up, because {demand}, so waits grow for as long as this load lasts."]


def _most_affected(comparison: ClusterComparison) -> list[str]:
    """Return a sentence about the partition or account that loses most, and the one that gains most."""
    figure_of = comparison.figure_of
    jobs = len(comparison.before.waits_s.keys() & comparison.after.waits_s.keys())
    groups = [group for kind in ("partition", "account") for group in comparison.groups if group.kind == kind]
    groups = [group for group in groups if group.jobs < jobs and figure_of(group).is_clear]
    losing_jobs = {(loss.kind, loss.name) for loss in comparison.losses}
    losers = [group for group in groups if figure_of(group).difference > 0]
    winners = [group for group in groups if group not in losers and (group.kind, group.name) not in losing_jobs]
    label = "mean time to finish" if comparison.changes_run_times else "mean wait"
    clauses = []
    for candidates in filter(None, (losers, winners)):
        group = max(candidates, key=lambda group: abs(figure_of(group).difference))
        clauses.append(f"{group.kind} {group.name}, the {_describe(label, figure_of(group))}")
    return [f"For {', and for '.join(clauses)}."] if clauses else []


def _waits(comparison: ClusterComparison) -> list[str]:
    if not comparison.before.waits_s.keys() & comparison.after.waits_s.keys():
        return ["No job runs on both sides, so their waits cannot be compared."]
    sentence = f"The {_describe('mean wait', comparison.figures['mean_wait_s'])}"
    if comparison.newly_rejected:
        sentence += f", and {count_jobs(len(comparison.newly_rejected))} would no longer run"
    if comparison.newly_killed:
        sentence += f", and preemption would kill {count_jobs(len(comparison.newly_killed))}"
    added_s = [wait_s for wait_s in comparison.after.added_waits_s if wait_s is not None]
    if not added_s:
        return [f"{sentence}."]
    of_all_runs_s = [wait_s for _, run in comparison.pairs for wait_s in run.added_waits_s if wait_s is not None]
    return [
        f"With the added jobs, the {_describe('mean wait', comparison.figures['mean_wait_of_all_s'])}.",
        f"For the recorded jobs alone, t{sentence[1:]}.",
        f"The change adds {count_jobs(len(added_s))} with a mean wait of {format_wait(mean(of_all_runs_s))}.",
    ]


def _savings(comparison: ClusterComparison) -> list[str]:
    """Describe the time for which hosts sleep, and the running costs."""
    figures = comparison.figures
    period = format_wait(comparison.period_s)
    sentences = []
    if (comparison.past.sleeps or comparison.future.sleeps) and comparison.future.engine is FOFOCA_QUEUE:
        hours = figures["host_hours_saved"]
        share = figures["host_time_asleep"]
        asleep = f"Hosts sleep for {hours.after:,.0f} h, which is {share.after:.1%} of all host time in {period}"
        sentences.append(f"{asleep}, instead of {share.before:.1%}." if hours.before else f"{asleep}.")
    if comparison.node_hour_price and not comparison.period_s:
        sentences.append("The running costs are unknown, because all jobs arrive at once.")
    elif (cost := figures.get("running_cost")) and not cost.difference:
        sentences.append(f"In {period}, running all nodes costs {cost.after:,.2f} with or without the change.")
    elif cost:
        effect = f"costs {cost.difference:,.2f} more" if cost.difference > 0 else f"saves {abs(cost.difference):,.2f}"
        totals = f"running all nodes costs {cost.after:,.2f} instead of {cost.before:,.2f}"
        sentences.append(f"In {period}, the change {effect}, because {totals}.")
    if any(map(any, comparison.new_nodes)):
        price, running = map(sum, zip(*comparison.new_nodes, strict=True))
        yearly = f" and {running:,.0f} a year to run" if running else ""
        sentences.append(f"By the prices of --node-type, the new nodes cost {price:,.0f} to buy{yearly}.")
    return sentences


def describe_pessimistic(comparison: ClusterComparison) -> list[str]:
    """Describe the result with the worst usage that the history allows, and how to narrow the difference."""
    worst = comparison.pessimistic
    if worst is None:
        return []
    work = comparison.workload
    costs = worst.after.costs
    evictions = f", with {costs.evictions:,} {pluralize('eviction', costs.evictions)}" if costs.evictions else ""
    sentences = [
        "In a pessimistic replay, where CPU demand comes in bursts and memory peaks last the whole run, the mean time "
        f"to finish is {format_wait(worst.figures['mean_finish_s'].after)}{evictions}.",
        *worst.lost.sentences("That replay")[:1],
    ]
    if partial := sum(isinstance(usage, PartialUsage) for usage in work.usage):
        advice = "start all ranks with srun, and export the steps with Start, NTasks, TotalCPU and MaxRSS"
        return [
            *sentences,
            f"It gives {count_jobs(partial)} with incomplete usage their full requests. To narrow this, {advice}.",
        ]
    if worst.lost.jobs or costs.evictions:
        sentences.append("No export shows when jobs use their resources, so try the ratio on a few nodes first.")
    return sentences


def _describe(label: str, change: Change, formatter: Callable[[float], str] = format_wait) -> str:
    before = formatter(change.before)
    after = formatter(change.after)
    if change.is_clear:
        return f"{label} {'falls' if change.difference < 0 else 'rises'} from {before} to {after}"
    return f"{label} does not change clearly ({before} before, {after} after)"
