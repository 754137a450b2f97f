"""Checks of the victims, the times and the effects of preemption."""

import math
from collections.abc import Iterator

from scheduler.model.resources import Resources
from sim.checks.policy import is_freezable
from tests.simulation.checks.model import REACTION_S, START_S, Job, Model, Snapshot, end_of, fits
from tests.simulation.checks.queueing import PLAN_ERROR_S, resolved_in_time
from tests.simulation.checks.registry import Evidence, check_of, verdict, verdict_of
from tests.simulation.edges.runtime import Run


def _preemption_times(model: Model, run: Run) -> list[float]:
    times = [*(start_unix_s for start_unix_s, _ in run.freezes), run.stopped_unix_s]
    return [unix_s for unix_s in times if unix_s < min(model.end_unix_s, model.jobs[run.job].cancelled_unix_s)]


def _preemptions(model: Model) -> Iterator[tuple[Run, float, Snapshot]]:
    """Yield each victim with the time of its preemption and the state before the first simultaneous one."""
    events = [(run, unix_s) for run in model.runs for unix_s in _preemption_times(model, run)]
    for run, unix_s in events:
        first_unix_s = min(other for _, other in events if other > unix_s - START_S)
        yield run, unix_s, Snapshot(model, first_unix_s - 1e-5)


def _resumed_unix_s(run: Run, unix_s: float) -> float:
    return max([run.started_unix_s, *(end_unix_s for _, end_unix_s in run.freezes if end_unix_s <= unix_s)])


def _protections(state: Snapshot, run: Run, margin_s: float = 0.0) -> Iterator[str]:
    """Yield the reasons why a task must not be preempted."""
    job = state.model.jobs[run.job]
    rules = state.preemption
    if rules.mode == "off":
        yield "preemption is off"
    if not state.partition(job).preemptible:
        yield "its partition is not preemptible"
    if state.unix_s - _resumed_unix_s(run, state.unix_s) < rules.run_min_s + margin_s:
        yield "it has not run for run_min"
    times = [unix_s for attempt in job.tasks[run.index] for unix_s in _preemption_times(state.model, attempt)]
    if sum(unix_s < state.unix_s for unix_s in times) >= rules.times_max:
        yield "it has reached times_max"
    if rules.mode == "freeze" and not is_freezable(job.spec, freeze_timed=rules.freeze_timed):
        yield "it cannot be frozen"


def _candidates(state: Snapshot, job: Job, node: str, margin_s: float) -> list[Run]:
    runs = [run for run in state.running_on(node) if state.tier(state.model.jobs[run.job]) < state.tier(job)]
    runs = [run for run in runs if run.stopped_unix_s > state.unix_s and not run.is_frozen(state.unix_s)]
    return [run for run in runs if not any(_protections(state, run, margin_s))]


def _fits_without(state: Snapshot, job: Job, node: str, victims: list[Run]) -> bool:
    freed = state.held_by(victims)
    if state.preemption.mode == "freeze":
        freed = Resources(freed.cpu_milli)
    return fits(state.demand(job, node), state.free[node] + freed)


def _may_preempt(state: Snapshot, job: Job, margin_s: float) -> bool:
    """Return whether preemption would start a job that must otherwise wait for longer than `patience`."""
    deadline_unix_s = state.unix_s + state.preemption.patience_s + margin_s
    free_soon = 0
    obtainable = 0
    for node in state.nodes(job):
        ends = {run: run.started_unix_s + state.expected_s(state.model.jobs[run.job]) for run in state.running_on(node)}
        ending = [run for run, unix_s in ends.items() if unix_s < deadline_unix_s or run.stopped_unix_s <= state.unix_s]
        free_soon += fits(state.demand(job, node), state.free[node] + state.held_by(ending))
        obtainable += _fits_without(state, job, node, _candidates(state, job, node, margin_s))
    return free_soon < job.node_count <= obtainable


def _preemptor(state: Snapshot, run: Run) -> Job | None:
    victim = state.model.jobs[run.job]
    nodes = {member.host for member in state.running if member.job == run.job} if victim.spec.gang else {run.host}
    higher = (job for job in state.queue if state.tier(job) > state.tier(victim) and state.nodes(job) & nodes)
    return next((job for job in higher if _may_preempt(state, job, -PLAN_ERROR_S)), None)


@check_of("preemption")
def preemption_spares_protected_tasks(evidence: Evidence):
    for run, unix_s, state in _preemptions(evidence.model):
        reasons = list(_protections(state, run, -START_S))
        if (unix_s == run.stopped_unix_s) != (state.preemption.mode == "requeue"):
            reasons.append(f"the mode is {state.preemption.mode}")
        yield verdict_of(reasons, unix_s, f"{run.name} is stopped or frozen although")


@check_of("preemption")
def preemption_starts_a_higher_tier(evidence: Evidence):
    for run, unix_s, state in _preemptions(evidence.model):
        job = _preemptor(state, run)
        yield verdict(job is not None, unix_s, f"{run.name} is preempted, but no job of a higher tier needs that")
        if job is not None:
            freed_unix_s = end_of(run) if unix_s == run.stopped_unix_s else unix_s
            has_started = job.starts_between(unix_s, freed_unix_s + REACTION_S)
            yield verdict(has_started, unix_s, f"{run.name} is preempted for {job}, which does not start")


@check_of("preemption")
def preemption_chooses_the_cheapest_victims(evidence: Evidence):
    model = evidence.model
    preemptions = list(_preemptions(model))
    for run, unix_s, state in preemptions:
        job = _preemptor(state, run)
        if job is None or job.spec.gang or model.jobs[run.job].spec.gang:
            continue
        others = [other for other, at_s, _ in preemptions if other is not run and abs(at_s - unix_s) < START_S]
        is_needless = _fits_without(state, job, run.host, others)
        yield verdict(not is_needless, unix_s, f"{job} would fit without the preemption of {run.name}")
        tier = state.tier(model.jobs[run.job])
        for node in state.nodes(job):
            for spared in _candidates(state, job, node, PLAN_ERROR_S):
                alternative = [spared, *(other for other in others if other.host == node)]
                if spared in (run, *others) or not _fits_without(state, job, node, alternative):
                    continue
                spared_tier = state.tier(model.jobs[spared.job])
                is_younger = _resumed_unix_s(spared, unix_s) > _resumed_unix_s(run, unix_s) + START_S
                lacks_less = state.free[node].cpu_milli > state.free[run.host].cpu_milli
                wins_tie = is_younger if node == run.host else lacks_less
                is_cheaper = spared_tier < tier or (spared_tier == tier and wins_tie)
                yield verdict(not is_cheaper, unix_s, f"{run.name} is preempted instead of {spared.name}")


@check_of("preemption")
def preempted_tasks_get_their_grace_period(evidence: Evidence):
    for run, unix_s, state in _preemptions(evidence.model):
        spec = evidence.model.jobs[run.job].spec
        if unix_s == run.stopped_unix_s and spec.argv[0] == "stubborn":
            grace_s = max(spec.stop_grace_s, state.preemption.grace_s)
            real_s = end_of(run) - unix_s
            text = f"{run.name} is killed after {real_s:.1f} s instead of {grace_s} s"
            yield verdict(math.isclose(real_s, grace_s, abs_tol=START_S), unix_s, text)


@check_of("preemption")
def higher_tiers_preempt(evidence: Evidence):
    def entitled(state: Snapshot) -> Iterator[str]:
        for job in state.queue:
            if not state.rivals(job, state.nodes(job)) and _may_preempt(state, job, PLAN_ERROR_S):
                yield f"{job} could preempt a lower tier"

    yield from resolved_in_time(evidence.model, entitled, 1.5 * REACTION_S)


@check_of("preemption")
def frozen_tasks_resume(evidence: Evidence):
    def resumable(state: Snapshot) -> Iterator[str]:
        for run in state.running:
            if run.is_frozen(state.unix_s) and state.free[run.host].cpu_milli >= 0:
                yield f"{run.name} is frozen although its CPU is free"

    yield from resolved_in_time(evidence.model, resumable)


@check_of("workers")
def workers_yield_exactly_when_needed(evidence: Evidence):
    model = evidence.model
    workers = [run for run in model.runs if model.jobs[run.job].spec.queueing.worker_pool]
    (urgent,) = (job for job in model.jobs.values() if job.spec.name == "urgent")
    (cordon,) = model.successes("POST /v1/nodes/{name}/cordon")
    expected = {
        urgent.submitted_unix_s: 0,
        cordon.sent_unix_s: urgent.spec.request.cpu_milli // 1000,
        model.end_unix_s: len(workers),
    }
    for unix_s, count in expected.items():
        yielded = sum(end_of(run) < unix_s for run in workers)
        yield verdict(yielded == count, unix_s, f"{yielded} workers have yielded instead of {count}")
