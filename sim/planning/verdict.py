"""The verdict of every command that gives advice. It determines the headline, the JSON and the exit code."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from math import inf
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from scheduler.model.formatting import pluralize
from scheduler.model.settings import Partition
from sim.errors import SimulationError
from sim.planning.compare import HARMS, Change, ClusterComparison
from sim.planning.loads import Demand, independent_groups
from sim.planning.scenario import Scenario, partition_members
from sim.replay.contention import changes_ratios
from sim.replay.engines import FOFOCA_QUEUE, PLANNER
from sim.replay.job_shapes import Host
from sim.replay.workload import PartialUsage, Workload
from sim.results.groups import ALL_JOBS, Group, groups_of
from sim.results.lost_work import EXPORT_USAGE, HARM_MAX, OVER_LIMIT, LostWork, work_share
from sim.results.measures import format_wait, mean
from sim.results.validation import NOT_RUN_GOOD_MAX, NOT_VALIDATED, ROUGH_FACTOR, UNRELIABLE, Validation

ANSWERED = "answered"
REJECTED = "rejected"
CANNOT_TELL = "cannot_tell"
GAPS_NAMED = 3
GAIN_MIN = 0.05
"""The fraction by which a time to finish must change, to count for or against an overcommit ratio."""

REMEDIES = {
    "limits": "Add the limits of users and accounts with --assoc and --qos, or with --settings. Nodes that were "
    "down for long look like a limit too.",
    "gpu_requests": "Add gres/gpu to AccountingStorageTRES in slurm.conf, and export AllocTRES and ReqTRES.",
    "memory_requests": "If the cluster allocates memory, export AllocTRES, and check that SelectTypeParameters in "
    "slurm.conf includes memory.",
    "holds": "Leave out periods with downtime, reservations or other nodes than today, with --since and --until. If "
    "you have not, export the Eligible column, which shows holds and dependencies, and add the limits with --assoc and "
    "--qos.",
    "job_requests": "Export the history with sacct, with the columns Eligible, End and ReqTRES. If those jobs were not "
    "waiting for resources, remove their rows.",
    "real_demand": "If those jobs were mistakes, remove their rows. If they are pending, export again later.",
    "former_nodes": "Describe all nodes that ran during the history, and name those that are gone with --remove.",
    "offers": "Offer a node type that can run those jobs, or check the partition's limits.",
    "node_size": "Give the node type the cores and memory of today's nodes, and express its advantage with speed=.",
    "history": "Export a longer history, or lower --confidence.",
    "budget": "Raise --budget, or relax a target.",
    "other_offers": "Change the settings, offer other node types, or relax a target.",
    "requests": "If no job waits for that resource, name it with --ignore-resource. Otherwise, remove the rows of "
    "those jobs from the history, and the nodes that only they use from the cluster.",
    "cluster": "Check that the nodes, partitions and limits are those that applied during the history.",
    "nodes": "Describe the nodes with --node-type or --cluster, and use --policy fofoca.",
    "simulated_changes": "Leave out the changes that cannot be simulated.",
    "usage": EXPORT_USAGE,
    "milder_change": "Try a milder change, or add the partition or node type that these jobs need.",
    "lower_ratio": "Use a lower ratio. `fofoca sim overcommit` finds one for each partition.",
}
"""What to do about each obstacle to a recommendation. The JSON output lists the keys as `missing`."""


class Doubt(NamedTuple):
    """A fact that prevents a recommendation, and the keys of the `REMEDIES` that could resolve it."""

    reason: str
    missing: Sequence[str]


class Verdict(NamedTuple):
    """The conclusion of a command. Each field can reverse the later ones, so its sentences come first."""

    doubts: Sequence[Doubt] = ()
    """The reasons why the replay cannot answer the question, such as a failed validation or ignored demand."""
    overload: Sequence[str] = ()
    loss: Sequence[str] = ()
    objections: Sequence[Doubt] = ()
    """The results that rule out the change, such as a failed pessimistic replay."""
    groups: Sequence[str] = ()
    finish: Sequence[str] = ()
    """The time to finish, if run times change. A shorter wait is then not necessarily a gain."""
    answer: Sequence[str] = ()
    """The mean wait, or the command's recommendation. A doubt or an objection suppresses it."""
    caveats: Sequence[str] = ()
    outcome: str = ""
    """The command's own name for a verdict without doubts."""

    @property
    def is_blocked(self) -> bool:
        return bool(self.doubts or self.objections)

    @property
    def name(self) -> str:
        return CANNOT_TELL if self.doubts else self.outcome or (REJECTED if self.objections else ANSWERED)

    @property
    def remedies(self) -> list[str]:
        return list(dict.fromkeys(REMEDIES[key] for doubt in self.doubts or self.objections for key in doubt.missing))

    @property
    def warnings(self) -> list[str]:
        """The sentences that come before any result."""
        doubts, objections = ([doubt.reason for doubt in field] for field in (self.doubts, self.objections))
        return [*doubts, *self.overload, *self.loss, *objections]

    @property
    def sentences(self) -> list[str]:
        forecast = [] if self.doubts else [*self.groups, *self.finish]
        return [*self.warnings, *forecast, *(() if self.is_blocked else self.answer), *self.remedies, *self.caveats]

    @property
    def text(self) -> str:
        return " ".join(self.sentences)

    def document(self, waived: Sequence[Doubt] = ()) -> dict[str, Any]:
        doubts, objections = (
            [{"reason": doubt.reason, "missing": list(doubt.missing)} for doubt in field]
            for field in ([*self.doubts, *waived], self.objections)
        )
        return {"verdict": self.name, "headline": self.text, "doubts": doubts, "objections": objections}

    def require_answer(self) -> None:
        """Raise SimulationError if nothing can be recommended. A command calls this last, and then exits with 2."""
        if self.is_blocked:
            first, *_ = self.doubts or self.objections
            raise SimulationError(" ".join([first.reason, *self.remedies]))

    def forbidding(self, lost: LostWork) -> Verdict:
        """Return the verdict for a command that recommends nodes. Its waits omit lost jobs, so a loss rules it out."""
        if not lost.is_material:
            return self._replace(loss=lost.sentences())
        reason = " ".join(sentence for sentence in lost.sentences() if sentence != EXPORT_USAGE)
        if lost.is_assumed:
            return self._replace(doubts=[*self.doubts, Doubt(reason, ["usage"])], loss=())
        return self._replace(objections=[Doubt(reason, ["milder_change"]), *self.objections], loss=())


def verdict_of(comparison: ClusterComparison) -> Verdict:
    gaps = comparison.not_simulated
    doubts = ignored_demand(comparison.past, comparison.before.not_run) or validation_doubts(_in_question(comparison))
    if gaps and comparison.before == comparison.after:
        return Verdict([*doubts, *gap_doubts(gaps, "The effect is unknown")])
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
    finish = f"The {_describe('mean time from submission to finish', comparison.figures['mean_finish_s'])}."
    return Verdict(
        doubts=[*doubts, *gap_doubts(gaps)],
        objections=ratio_objections(comparison),
        overload=describe_overload(comparison.future),
        loss=loss,
        groups=_most_affected(comparison),
        finish=[finish] if comparison.changes_run_times else [],
        answer=_waits(comparison),
        caveats=[*caveats, *(f"This assumes that {assumption}." for assumption in assumptions if assumption)],
    )


def count_jobs(jobs: int) -> str:
    return f"{jobs:,} {pluralize('job', jobs)}"


def gap_doubts(gaps: Sequence[str], consequence: str = "The result is incomplete") -> list[Doubt]:
    names = "; ".join(gaps[:GAPS_NAMED])
    if len(gaps) > GAPS_NAMED:
        names += f"; and {len(gaps) - GAPS_NAMED} more, which `fofoca sim compare --json` lists"
    reason = f"{consequence}, because these changes were not simulated: {names}."
    return [Doubt(reason, ["simulated_changes"])] if gaps else []


def _scope(group: Group) -> str:
    return "" if group == ALL_JOBS else f" for {group.label}"


def ignored_demand(scenario: Scenario, not_run: Mapping[int, str] = {}) -> list[Doubt]:
    """Return a doubt for each partition with requests that the replay ignores, or for jobs that it cannot run."""
    remedy = "requests" if scenario.cluster and scenario.engine is not PLANNER else "nodes"
    return [
        Doubt(f"The result is unreliable{_scope(Group(partition))}, because {clause}.", [remedy])
        for partition, clause in scenario.ignored_demand().items()
    ] or omitted_jobs(scenario.source.workload, not_run, "cluster")


def omitted_jobs(work: Workload, not_run: Mapping[int, str], remedy: str) -> list[Doubt]:
    """Return a doubt if much of a group does not run, whatever the change. `not_run` has the reason for each job."""
    groups: dict[Group, Sequence[int]] = {ALL_JOBS: range(len(work)), **groups_of(work)} if not_run else {}
    for group, jobs in groups.items():
        omitted = [job for job in jobs if job in not_run]
        share = work_share(work, omitted, jobs)
        if max(share, len(omitted) / len(jobs)) > NOT_RUN_GOOD_MAX:
            ((why, _),) = Counter(not_run[job] for job in omitted).most_common(1)
            reason = (
                f"The result is unreliable{_scope(group)}, because {len(omitted):,} of the {count_jobs(len(jobs))} do "
                f"not run even before the change ({why.removesuffix('.')}). They have {share:.0%} of the work."
            )
            return [Doubt(reason, [remedy])]
    return []


def _in_question(comparison: ClusterComparison) -> Validation:
    """Return the validation without the partitions whose nodes, jobs and rules are the same on both sides."""
    validation = comparison.validation
    if validation.verdict != UNRELIABLE:
        return validation
    past, future = (
        {_pool_key(side, *pool): pool[0] for pool in independent_groups(side)}
        for side in (comparison.past, comparison.future)
    )
    same = {comparison.workload.details_of(job).partition for key in past.keys() & future for job in past[key]}
    changed = {name: part for name, part in validation.partitions if name not in same}
    if not (same and changed):
        return validation
    groups = [pair for pair in validation.groups if pair[0].partition in changed]
    return NOT_VALIDATED._replace(groups=(*groups, *((Group(name), part) for name, part in changed.items())))


def _pool_key(side: Scenario, jobs: Sequence[int], hosts: set[Host]) -> str:
    work = side.source.workload.select(sorted(jobs))
    rules = [
        (name, replace(rule, constraints=()) if isinstance(rule, Partition) else rule) for name, rule in side.settings
    ]
    members = {
        name: nodes
        for name, nodes in partition_members(side).items()
        if name in {job.partition for job in work.details}
    }
    return repr(
        (
            sorted(hosts),
            members,
            work.needs,
            work.run_s,
            work.details,
            sorted(rules),
            side.config,
            side.outages,
            side.queue_policy,
        )
    )


def validation_doubts(validation: Validation) -> list[Doubt]:
    """Return a doubt if the replay does not reproduce the recorded waits of all jobs, or those of one group."""
    for group, part in [*validation.groups, (ALL_JOBS, validation)]:
        if part.own_verdict == UNRELIABLE:
            cause = f"does not reproduce the recorded mean wait of {format_wait(part.recorded_mean_wait_s)}"
            if part.error <= ROUGH_FACTOR:
                cause = f"cannot run {count_jobs(part.jobs_not_run)} that ran in fact"
            reason = f"The result is unreliable{_scope(group)}, because the replay {cause}."
            return [Doubt(reason, ["cluster", "holds"] if part.ratio < 1 else ["cluster"])]
    return []


def finish_changes(trial: ClusterComparison) -> dict[Group, Change]:
    """Return the mean time to finish of each group in the first run, or that of all jobs if they are alike."""
    common = trial.before.finishes_s.keys() & trial.after.finishes_s.keys()
    groups = {group: own for group, jobs in groups_of(trial.workload).items() if (own := common.intersection(jobs))}
    changes = {}
    for group, jobs in (groups or {ALL_JOBS: common}).items():
        before_s, after_s = (mean([run.finishes_s[job] for job in jobs]) for run in trial.pairs[0])
        changes[group] = Change(before_s, after_s, GAIN_MIN * before_s)
    return changes


def harm_of(trial: ClusterComparison) -> str:
    """Return the harm that rules out an overcommit ratio however much other jobs gain, or ""."""
    if trial.lost.is_material:
        return "jobs exceed their time limits" if trial.lost.reason == OVER_LIMIT else "more jobs fail"
    core_s = sum(map(trial.workload.core_s, trial.before.waits_s))
    if trial.after.costs.lost_core_s - trial.before.costs.lost_core_s > HARM_MAX * core_s:
        return "evictions lose work"
    sizes = {(len(side.source.workload), len(side.hosts)) for side in (trial.past, trial.future)}
    for group, change in finish_changes(trial).items() if len(sizes) == 1 else ():  # Growth would delay them too.
        if change.difference > change.noise:
            return f"jobs finish later{_scope(group)}"
    return ""


def pessimistic_harm_of(trial: ClusterComparison) -> str:
    harm = harm_of(trial.pessimistic) if trial.pessimistic else ""
    return harm and f"{harm} in the pessimistic replay"


def ratio_objections(trial: ClusterComparison) -> list[Doubt]:
    if not (changes_ratios(trial.past.config, trial.future.config) and trial.future.overcommits):
        return []
    harm = harm_of(trial) or pessimistic_harm_of(trial)
    return [Doubt(f"The overcommit ratio is not safe, because {harm}.", ["lower_ratio"])] if harm else []


def describe_overload(scenario: Scenario) -> list[str]:
    """Return a sentence if the demand exceeds the capacity. The waits then depend on the length of the history."""
    loads = Demand(scenario, last_period_s=inf).loads(scenario, growth={}) if scenario.cluster else []
    load = max(loads, key=attrgetter("share"), default=None)
    if load is None or load.share <= 1:
        return []
    where = f"partition {load.partition}" if load.partition else "the cluster"
    demand = f"jobs need {load.share:.0%} of the {load.label} of {where}"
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
    premises = ["CPU demand comes in bursts and memory peaks last the whole run"] * worst.future.overcommits
    premises += ["jobs on one GPU always delay each other"] * worst.future.shares_gpus
    before, after = comparison.figures["mean_finish_s"].before, worst.figures["mean_finish_s"].after
    evictions = f", with {costs.evictions:,} {pluralize('eviction', costs.evictions)}" if costs.evictions else ""
    sentences = [
        f"In a pessimistic replay, where {' and '.join(premises)}, the mean time "
        f"to finish is {format_wait(after)}{evictions}, against {format_wait(before)} before.",
        *worst.lost.sentences("That replay")[:1],
    ]
    if partial := sum(isinstance(usage, PartialUsage) for usage in work.usage):
        advice = "start all ranks with srun, and export the steps with Start, NTasks, TotalCPU and MaxRSS"
        return [
            *sentences,
            f"It gives {count_jobs(partial)} with incomplete usage their full requests. To narrow this, {advice}.",
        ]
    if worst.lost.jobs or costs.evictions:
        sentences.append("No export shows when jobs use their resources, so try the change on a few nodes first.")
    return sentences


def _describe(label: str, change: Change, formatter: Callable[[float], str] = format_wait) -> str:
    before = formatter(change.before)
    after = formatter(change.after)
    if change.is_clear:
        return f"{label} {'falls' if change.difference < 0 else 'rises'} from {before} to {after}"
    if change.needs_runs:
        return f"{label} changes from {before} to {after}, but there are too few --runs to rule out chance"
    return f"{label} does not change clearly ({before} before, {after} after)"
