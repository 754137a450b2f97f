"""Decide whether the inputs of a plan explain its history well enough for a recommendation."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import pairwise

from sim.planning.scenario import Scenario, partition_members
from sim.planning.verdict import Doubt, ignored_demand, omitted_jobs, validation_doubts
from sim.purchase.demand import unknown_jobs
from sim.purchase.hidden_rules import HiddenRules
from sim.purchase.margin import MEASURED_CONFIDENCE
from sim.purchase.offers import Offer
from sim.purchase.request import WaitTarget
from sim.replay.jobs import AGENTS
from sim.replay.workload import Workload
from sim.results.validation import NEGLIGIBLE_S, NOT_VALIDATED, ROUGH_FACTOR, Validation

UNEXPLAINED_MAX = 0.5
UNKNOWN_JOBS_MAX = 1 / 3
ESTIMATED_MAX = 0.1
"""The share by which jobs that never started may raise the demand although no recorded wait misses the target."""
EXCESS_MAX = 0.02
"""Suspended jobs and rounded times cause a small excess."""
RUNS_MIN = 50
RELEVANT_SHARE = 0.1
"""Waits below this share of the target are unlikely to decide a purchase, whatever their cause."""
FEW_UNSERVED = 0.01
"""Below this share, stuck jobs cause a doubt only if they decide a metric."""


def confidence_doubts(confidence: float, periods: int) -> Iterator[Doubt]:
    """Yield a caution if neither the history nor the measured errors can confirm a confidence."""
    wanted = round(1 / (1 - confidence))
    if confidence > MEASURED_CONFIDENCE and periods < wanted:
        reason = (
            f"The history is too short to confirm --confidence {confidence:.0%}. That needs {wanted} periods, and it "
            f"has {periods}. Any stated chance refers to {MEASURED_CONFIDENCE:.0%} of the future periods."
        )
        yield Doubt(reason, ["history"])


def input_doubts(scenario: Scenario) -> Iterator[Doubt]:
    """Yield the doubts that do not depend on a target."""
    work = scenario.source.workload
    unknown = unknown_jobs(scenario.source)
    if unknown > UNKNOWN_JOBS_MAX * (unknown + len(work)):
        reason = f"{unknown:,} of {unknown + len(work):,} jobs never started, and the history lacks their requests."
        yield Doubt(reason, ["job_requests"])
    excess = _share_beyond_capacity(scenario) if len(work) >= RUNS_MIN else 0.0
    if excess > EXCESS_MAX:
        reason = (
            f"{excess:.0%} of the recorded core time exceeded the {scenario.processors:,} cores that were described."
        )
        yield Doubt(reason, ["former_nodes"])
    if _lacks_gpu_requests(scenario):
        yield Doubt("Jobs ran on nodes with GPUs, but no job in the history requests a GPU.", ["gpu_requests"])


def _share_beyond_capacity(scenario: Scenario) -> float:
    """Return the share of the recorded core time for which the cluster has no cores."""
    work = scenario.source.workload
    changes = []
    for job, wait_s in enumerate(work.recorded_waits_s):
        if wait_s is not None:
            start_s = work.submit_s[job] + wait_s
            cores = work.details_of(job).cpu_milli / 1000 or work.needs[job]
            changes += [(start_s, cores), (start_s + work.run_s[job], -cores)]
    capacity = scenario.processors
    used = total = beyond = 0.0
    for (time_s, change), (next_s, _) in pairwise(sorted(changes)):
        used += change
        total += used * (next_s - time_s)
        beyond += max(0.0, used - capacity) * (next_s - time_s)
    return beyond / total if total > 0 else 0.0


def contradicts_inputs(scenario: Scenario, validation: Validation) -> bool:
    """Return whether the described cluster cannot have had the recorded waits, so that no forecast can use them."""
    if not validation.recorded_mean_wait_s and validation.replayed_mean_wait_s >= NEGLIGIBLE_S:
        return True
    return _share_beyond_capacity(scenario) > EXCESS_MAX


def persistent_wait_doubt(scenario: Scenario, rules: HiddenRules, outcome: str) -> Doubt:
    """Return the doubt for a target that a purchase meets in a plain replay, but not if the record is trusted."""
    sentences = ["Jobs waited for reasons that the inputs lack, and that new nodes do not remove.", *rules.describe()]
    if not any(rules):
        sentences = ["Jobs waited much longer than in a replay, and the history shows no limit, hold or downtime."]
    if rules.limits:
        sentences.append("If such a limit exists, raise it before you buy nodes.")
    if outcome:
        sentences.append(outcome)
    signs = {
        "limits": bool(rules.limits),
        "gpu_requests": _lacks_gpu_requests(scenario, any),
        "memory_requests": not (scenario.source.knows_memory or rules.limits or rules.downtime),
        "holds": bool(rules.downtime or rules.holds_s) or not rules.limits,
    }
    return Doubt(" ".join(sentences), [name for name, is_present in signs.items() if is_present])


def unserved_doubts(recorded: Scenario, demand: Scenario, metrics: Sequence[WaitTarget]) -> Iterator[Doubt]:
    """Yield a doubt if a replay contradicts the waits of jobs that never started. `demand` includes those jobs."""
    work = demand.source.workload
    ran = recorded.source.workload
    if len(work) == len(ran) or not work.recorded_waits_s:
        return
    replay = cache(demand.replay)
    for metric in metrics:
        waits_s = _of_jobs(work, work.recorded_waits_s, metric)
        served_s = _of_jobs(ran, ran.recorded_waits_s, metric)
        count = len(waits_s) - len(served_s)
        bound_s = max(NEGLIGIBLE_S, metric.target.bound)
        if count and metric.statistic(waits_s) < bound_s and _core_s(work) > (1 + ESTIMATED_MAX) * _core_s(ran):
            _, simulated_s = _paired_waits(work, replay().starts_s, metric)
            if metric.statistic(simulated_s) > ROUGH_FACTOR * bound_s:
                reason = (
                    f"The recorded waits meet the target, but much of the demand is from {count:,} jobs that never "
                    "started. They were cancelled early or submitted at the very end, so their run times are unknown."
                )
                yield Doubt(reason, ["real_demand"])
                return
        has_effect = count > FEW_UNSERVED * len(waits_s) or metric.statistic(waits_s) > 2 * metric.statistic(served_s)
        if not has_effect or sum(waits_s) - sum(served_s) <= UNEXPLAINED_MAX * sum(waits_s):
            continue
        recorded_s, simulated_s = _paired_waits(work, replay().starts_s, metric)
        wait_s = metric.statistic(recorded_s)
        if wait_s > NEGLIGIBLE_S and _matters(metric, wait_s) and sum(recorded_s) > ROUGH_FACTOR * sum(simulated_s):
            reason = f"{count:,} jobs waited and never started, but the described cluster had room for them."
            yield Doubt(reason, ["limits", "holds"])
            return


def _matters(metric: WaitTarget, recorded_s: float, replayed_s: float = 0.0) -> bool:
    """Return whether a wait is long enough that a wrong replay of it could decide a purchase."""
    if metric.is_minor:
        return not metric.is_met(recorded_s)
    return max(recorded_s, replayed_s) > RELEVANT_SHARE * metric.target.bound


def _core_s(work: Workload) -> float:
    return sum(need * run_s for need, run_s in zip(work.needs, work.run_s, strict=True))


def _of_jobs(work: Workload, values: Sequence[float | None], metric: WaitTarget) -> list[float]:
    return [value for job, value in enumerate(values) if value is not None and metric.applies(work, job)]


def demand_doubts(recorded: Scenario, ample: Sequence[Scenario], metrics: Sequence[WaitTarget]) -> list[Doubt]:
    """Return a doubt if the replays must omit demand. `ample` has all offered nodes, before and after the changes."""
    ran = recorded.source.workload
    started = {job for job, wait_s in enumerate(ran.recorded_waits_s) if wait_s is not None}
    impossible = {job: why for job, why in _refusals(recorded).items() if job in started} if started else {}
    before, after = ample
    work = before.source.workload
    refused = {job: why for job, why in _refusals(before).items() if any(goal.applies(work, job) for goal in metrics)}
    if refused and not _refusals(after):
        refused = {}
    return ignored_demand(recorded, impossible) or omitted_jobs(work, refused, "offers")


def _refusals(scenario: Scenario) -> dict[int, str]:
    """Return the reason for each job that the cluster rejects at its submission."""
    work = scenario.source.workload
    if scenario.policy != AGENTS:
        return {}
    resolve = scenario.resolver().resolve
    results = (resolve(0.0, work.needs[job], work.estimate_s[job], work.details_of(job)) for job in range(len(work)))
    return {job: result for job, result in enumerate(results) if isinstance(result, str)}


def retirement_doubt(ample: Scenario, remaining: Scenario) -> Doubt | None:
    """Return a doubt if jobs fit only the retired nodes. `remaining` is the cluster `ample` without those nodes."""
    work = ample.source.workload
    stranded = len(_refusals(remaining)) - len(_refusals(ample))
    if stranded <= 0:
        return None
    return Doubt(
        f"{stranded:,} of the {len(work):,} jobs need the retired nodes, because no offered node fits them.", ["offers"]
    )


def accuracy_doubts(
    metrics: Sequence[WaitTarget], recorded_s: Sequence[float], replayed_s: Sequence[float]
) -> list[Doubt]:
    """Return a doubt if a group's mean wait fails the validation, and is long enough to matter for its target."""
    groups = [
        (metric.group, Validation(1, old_s, new_s, 0.0, 0.0))
        for metric, old_s, new_s in zip(metrics, recorded_s, replayed_s, strict=True)
        if _matters(metric, old_s, new_s)
    ]
    return validation_doubts(NOT_VALIDATED._replace(groups=tuple(reversed(groups))))


def size_doubts(today: Scenario, bought: Iterable[Offer]) -> Iterator[Doubt]:
    """Yield a doubt for each bought type whose size is new to a partition in which jobs receive whole nodes.

    A replay gives each job its recorded cores, so it would run several such jobs on a larger node.
    """
    members = partition_members(today)
    sizes = {host.name: host.processors for host in today.hosts}
    for offer in bought:
        for name in sorted(today.source.whole_nodes):
            existing = {sizes[node] for node in members.get(name, sizes)}
            if (name in offer.partitions or name not in members) and offer.node.cpu_milli // 1000 not in existing:
                reason = (
                    f"Jobs{f' in partition {name}' if name else ''} receive whole nodes, and the history does not show "
                    f"how they would use the {offer.node.cpu_milli // 1000} cores of a {offer.node.name} node."
                )
                yield Doubt(reason, ["node_size"])
                break


def _paired_waits(
    work: Workload, starts_s: Sequence[float | None], metric: WaitTarget
) -> tuple[list[float], list[float]]:
    """Return the recorded and the simulated waits of the metric's jobs that have both."""
    recorded = []
    simulated = []
    for job, (recorded_s, start_s) in enumerate(zip(work.recorded_waits_s, starts_s, strict=False)):
        if recorded_s is not None and start_s is not None and metric.applies(work, job):
            recorded.append(recorded_s)
            simulated.append(start_s - work.submit_s[job])
    return recorded, simulated


def _lacks_gpu_requests(scenario: Scenario, quantifier: Callable[[Iterable[bool]], bool] = all) -> bool:
    """Return whether no job requests a GPU, although all (or any) nodes of a partition with jobs have GPUs."""
    work = scenario.source.workload
    if not len(work) or any(details.gpus for details in work.details):
        return False
    has_gpus = {host.name: bool(host.gpus) for host in scenario.hosts}
    members = partition_members(scenario) or {"": list(has_gpus)}
    used = {"", *(details.partition for details in work.details)}
    groups = [nodes for name, nodes in members.items() if nodes and name in used]
    return any(quantifier(has_gpus[node] for node in nodes) for nodes in groups)
