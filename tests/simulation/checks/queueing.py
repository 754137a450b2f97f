"""Checks of eligibility, limits, queue order and backfill against the model of a purposeful workload."""

import math
from collections.abc import Callable, Hashable, Iterator
from functools import lru_cache
from typing import NamedTuple

from scheduler.model.resources import Resources
from sim.checks.guarantees import capacity_errors
from sim.checks.policy import limit_errors
from tests.simulation.checks.model import REACTION_S, START_S, Job, Model, Snapshot, fits
from tests.simulation.checks.registry import Evidence, Verdict, check_of, verdict, verdict_of
from tests.simulation.edges.runtime import Run

QUEUES = ("ranking", "backfill", "limits", "conditions", "reservations", "preemption", "shares", "recovery")
"""The workloads without retries, affinity rules and lost tasks, in which the model knows every waiting job."""
KNOWN_S = 2.0
"""The time after which every home node sends its jobs through the queue, because another job is waiting."""
PLAN_ERROR_S = 1.5
"""The most by which the leader's expected times can differ from the model's."""


def resolved_in_time(
    model: Model, situations: Callable[[Snapshot], Iterator[Hashable]], timeout_s: float = REACTION_S
) -> Iterator[Verdict]:
    """Judge that none of the situations that call for an action persists in a healthy cluster."""
    since: dict[Hashable, float] = {}
    for state in model.snapshots:
        current = list(situations(state)) if model.is_calm(state.unix_s) else []
        for situation, unix_s in since.items():
            if situation not in current or state is model.snapshots[-1]:
                duration_s = state.unix_s - unix_s
                yield verdict(duration_s <= timeout_s, unix_s, f"for {duration_s:.1f} s, {situation}")
        since = {situation: since.get(situation, state.unix_s) for situation in current}


def _recent(model: Model, run: Run) -> list[Snapshot]:
    return [*model.before(run.started_unix_s), Snapshot(model, run.started_unix_s)]


@check_of(*QUEUES)
def only_eligible_jobs_start(evidence: Evidence):
    model = evidence.model
    for run in model.runs:
        job = model.jobs[run.job]
        unmet = set.intersection(*(set(state.conditions(job, run.index)) for state in _recent(model, run)))
        if job.cancelled_unix_s < run.started_unix_s - START_S:
            unmet.add("cancellation")
        yield verdict(not unmet, run.started_unix_s, f"{run.name} starts despite its {', '.join(sorted(unmet))}")


@check_of(*QUEUES, "placement")
def tasks_start_on_permitted_nodes(evidence: Evidence):
    for job, run in evidence.model.calm_starts():
        obstacles = [list(state.node_obstacles(job, run.host)) for state in _recent(evidence.model, run)]
        text = f"{run.name} starts on {run.host} despite {obstacles[-1]}"
        yield verdict(not all(obstacles), run.started_unix_s, text)


@check_of(*QUEUES, "contention", "restarts", "outages")
def requests_stay_within_capacity(evidence: Evidence):
    """Unlike `nodes_stay_within_capacity`, this also judges resizes, freezes and a fixed overcommit ratio."""
    model = evidence.model
    for state in model.snapshots:
        for node in {run.host for run in state.running}:
            runs = state.running_on(node)
            frozen = state.held_by(run for run in runs if run.is_frozen(state.unix_s))
            load = state.held_by(runs) - Resources(frozen.cpu_milli)
            yield verdict_of(capacity_errors(load, model.capacity[node]), state.unix_s, node)


@check_of(*QUEUES)
def limits_are_not_exceeded(evidence: Evidence):
    """A stopped task releases its quota before its container exits."""
    model = evidence.model
    for run in model.runs:
        state = Snapshot(model, run.started_unix_s)
        own = state.draws(model.jobs[run.job], run.index)
        if own and state.settings is model.settings.at(state.unix_s - START_S):
            used = state.used_by(other for other in state.running if other.stopped_unix_s > state.unix_s)
            yield verdict_of(limit_errors(own, used), state.unix_s, f"with {run.name},")


def _known_waiters(model: Model, job: Job, run: Run) -> Iterator[Job]:
    """Yield the other jobs that the leader had in its queue when it started a container, and that stayed there."""
    states = model.before(run.started_unix_s, KNOWN_S)
    for other in states[-1].queue:
        if other is job or other.starts_between(run.started_unix_s - START_S, run.started_unix_s + START_S):
            continue
        shares_limits = job.node_count == other.node_count and states[-1].draws(other, 0) == states[-1].draws(job, 0)
        if not shares_limits and any(_licence_rivals(state, other) for state in states):
            continue
        if all(other in (state.waiting if shares_limits else state.queue) for state in states):
            yield other


def _is_ahead(model: Model, other: Job, job: Job, run: Run) -> bool:
    states = model.before(run.started_unix_s, KNOWN_S)
    return all(state.outranks(other, job) and run.host in state.nodes(other) for state in states)


@check_of(*QUEUES)
def better_ranked_jobs_start_first(evidence: Evidence):
    """Backfill never explains why a job overtakes one that is neither larger nor longer."""
    model = evidence.model
    for job, run in model.calm_starts():
        state = model.before(run.started_unix_s)[-1]
        for other in _known_waiters(model, job, run):
            is_smaller = other.node_count == 1 and fits(state.demand(other, run.host), state.demand(job, run.host))
            if model.queue_policy == "fcfs" or (is_smaller and state.expected_s(other) <= state.expected_s(job)):
                text = f"{run.name} with the rank {state.rank(job)} starts before {other} with {state.rank(other)}"
                yield verdict(not _is_ahead(model, other, job, run), run.started_unix_s, text)


class Booking(NamedTuple):
    """The resources that a running or planned task holds on a node."""

    start_unix_s: float
    end_unix_s: float
    amount: Resources


def _booking(state: Snapshot, job: Job, node: str, start_unix_s: float, error_s: float = 0.0) -> Booking:
    return Booking(start_unix_s, start_unix_s + state.expected_s(job) + error_s, state.demand(job, node))


@lru_cache
def _bookings(state: Snapshot, node: str) -> list[Booking]:
    return [_booking(state, state.model.jobs[run.job], node, run.started_unix_s) for run in state.running_on(node)]


def _earliest_start(state: Snapshot, job: Job, node: str, bookings: list[Booking]) -> float:
    """Return the first time from which a node has capacity for a job's whole expected run time."""

    def fits_at(unix_s: float) -> bool:
        held = (booking.amount for booking in bookings if booking.start_unix_s <= unix_s < booking.end_unix_s)
        return fits(sum(held, state.demand(job, node)), state.model.capacity[node])

    for unix_s in sorted({state.unix_s, *(max(state.unix_s, booking.end_unix_s) for booking in bookings)}):
        starts = (booking.start_unix_s for booking in bookings)
        if fits_at(unix_s) and all(fits_at(start) for start in starts if 0 < start - unix_s < state.expected_s(job)):
            return unix_s
    return math.inf


def _shadow_time(state: Snapshot, job: Job, added: dict[str, list[Booking]]) -> float:
    nodes = state.nodes(job)
    starts = [_earliest_start(state, job, node, _bookings(state, node) + added.get(node, [])) for node in nodes]
    return sorted(starts)[job.node_count - 1]


def _delay_s(state: Snapshot, waiting: Job, job: Job, node: str) -> float | None:
    """Return by how much a job's start on a node delays a waiting job, or None if that one has no certain plan."""
    ahead = state.rivals(waiting, state.nodes(waiting))
    planned: list[Booking] = []
    if ahead and state.model.queue_policy != "conservative":
        return None
    for other in ahead:
        if state.nodes(other) != {node} or len(other.tasks) > 1 or not state.outranks(other, waiting):
            return None
        start_unix_s = _earliest_start(state, other, node, _bookings(state, node) + planned)
        # The conservative policy plans a job only beside those ahead of it, never before or after them.
        if start_unix_s < math.inf:
            planned.append(_booking(state, other, node, state.unix_s, math.inf))
    before = _shadow_time(state, waiting, {node: planned})
    after = _shadow_time(state, waiting, {node: [*planned, _booking(state, job, node, state.unix_s, -PLAN_ERROR_S)]})
    return after - before if before < math.inf else None


@check_of("backfill", "recovery")
def backfill_delays_no_planned_start(evidence: Evidence):
    model = evidence.model
    for job, run in model.calm_starts():
        for other in _known_waiters(model, job, run):
            if not _is_ahead(model, other, job, run):
                continue
            delays_s = [_delay_s(state, other, job, run.host) for state in model.before(run.started_unix_s)]
            if None not in delays_s:
                text = f"{run.name} on {run.host} delays {other} by {min(delays_s):.1f} s"
                yield verdict(min(delays_s) <= PLAN_ERROR_S, run.started_unix_s, text)


@lru_cache(maxsize=1024)
def _planned_start(state: Snapshot, job: Job, node: str) -> float:
    return max(_earliest_start(state, job, node, _bookings(state, node)), _shadow_time(state, job, {}))


def _harms_no_rival(state: Snapshot, job: Job, node: str) -> bool:
    """Return whether a job could start on a node now, whichever of the jobs ahead of it have reserved that node."""
    if state.model.queue_policy == "fcfs":
        return not state.rivals(job, set(state.free))
    rivals = state.rivals(job, {node})
    if not rivals or state.preemption.mode != "off":
        return not rivals
    if state.model.queue_policy == "easy" and all(state.nodes(rival) == {node} for rival in rivals):
        rivals = [rival for rival in rivals if not state.outranks(rivals[0], rival)]
    bookings = _bookings(state, node)
    own = _booking(state, job, node, state.unix_s, PLAN_ERROR_S)
    starts = [_planned_start(state, rival, node) for rival in rivals]
    if len(rivals) == 1 and not rivals[0].spec.array and starts[0] < math.inf:
        return _earliest_start(state, rivals[0], node, [*bookings, own]) <= starts[0]
    return own.end_unix_s < min(starts)


def _licence_rivals(state: Snapshot, job: Job) -> list[Job]:
    """Return the jobs for which a licence that a job needs may be held."""
    names = job.spec.queueing.licences.keys()
    others = (other for other in state.waiting if other is not job and names & other.spec.queueing.licences.keys())
    return [other for other in others if not state.outranks(job, other)]


@check_of("limits")
def licences_are_held_for_the_first_job(evidence: Evidence):
    """A job that needs all units must not wait for a later job for longer than for the current holders."""
    model = evidence.model
    for job, run in model.calm_starts():
        state = model.before(run.started_unix_s)[-1]
        for other in _licence_rivals(state, job):
            ((name, count),) = other.spec.queueing.licences.items()
            holders = [holder for holder in state.running if name in model.jobs[holder.job].spec.queueing.licences]
            if holders and count == state.settings[f"licence/{name}"].count and _is_ahead(model, other, job, run):
                free_unix_s = max(
                    holder.started_unix_s + state.expected_s(model.jobs[holder.job]) for holder in holders
                )
                is_in_time = run.started_unix_s + state.expected_s(job) < free_unix_s + PLAN_ERROR_S
                yield verdict(is_in_time, run.started_unix_s, f"{run.name} takes the licence that {other} waits for")


@check_of(*QUEUES)
def jobs_start_when_they_can(evidence: Evidence):
    def startable(state: Snapshot) -> Iterator[str]:
        for job in state.queue:
            nodes = [node for node in state.free if state.fits(job, node) and _harms_no_rival(state, job, node)]
            if len(nodes) >= job.node_count and not _licence_rivals(state, job):
                started = sum(run.started_unix_s <= state.unix_s for run in job.runs)
                yield f"{job} could start on {nodes}, after {started} earlier starts"

    yield from resolved_in_time(evidence.model, startable)


def _expected_reasons(state: Snapshot, job: Job) -> set[str]:
    if job.task_state(0, state.unix_s) != "pending":
        return set()
    if conditions := set(state.conditions(job, 0)):
        return conditions
    if state.is_at_limit(job):
        return {"limit"} if any(state.fits(job, node) for node in state.free) else set()
    if not state.nodes(job) or job.spec.queueing.exclusive or any(state.fits(job, node) for node in state.free):
        return set()
    request = state.spec(job).request
    short = [[name for name, need in request.items() if need > state.free[node].get(name)] for node in state.free]
    is_unambiguous = len(state.nodes(job)) == len(short) and all(names == short[0][:1] for names in short)
    return {f"short {short[0][0]} {len(short)}"} if is_unambiguous else set()


@check_of(*QUEUES)
def pending_reasons_are_true(evidence: Evidence):
    model = evidence.model
    synonyms = {"singleton": "dependency", "quota": "limit", "licence": "limit"}
    for exchange in model.successes("GET /v1/jobs/{id}/explain"):
        job = model.jobs[exchange.document["id"]]
        if len(job.tasks) > 1 or not model.is_calm(exchange.sent_unix_s):
            continue
        if exchange.sent_unix_s < job.submitted_unix_s + KNOWN_S:
            continue
        states = model.before(exchange.received_unix_s, KNOWN_S)
        expected = set.intersection(*(_expected_reasons(state, job) for state in states))
        reported = set()
        for reason in exchange.document["reasons"]:
            kind = synonyms.get(reason["kind"], reason["kind"])
            if reason["text"]:
                reported.add(f"short {reason['dimension']} {reason['nodes']}" if kind == "short" else kind)
        for kind in expected:
            yield verdict(synonyms.get(kind, kind) in reported, exchange.sent_unix_s, f"no {kind} in {exchange}")
