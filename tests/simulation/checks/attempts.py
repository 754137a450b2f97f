"""Checks that every start and stop of a container has a cause, and that the right result is recorded."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import combinations, pairwise

from scheduler.model.job import JobKind, OnLost
from scheduler.model.layout import RANK_STRIDE
from scheduler.model.row_limits import variable_name
from sim.checks.guarantees import Attempt, attempt_errors
from tests.simulation.checks.model import REACTION_S, START_S, Job, Model, Snapshot, end_of, has_succeeded
from tests.simulation.checks.queueing import QUEUES, resolved_in_time
from tests.simulation.checks.registry import Evidence, check, check_of, verdict, verdict_of
from tests.simulation.edges.runtime import GROWTH_S, HOG, Run
from tests.simulation.workload.history import RECOVERY_S, Outage

BATCHES = (*QUEUES, "placement", "contention", "restarts", "outages", "crashes")
LOST_GRACE_S = 10.0
REPLACEMENT_S_MAX = 35.0
"""The time to detect a failed host, wait for it, and start its tasks elsewhere."""


def _tasks(model: Model) -> Iterator[tuple[Job, int, list[Run]]]:
    return ((job, index, runs) for job in model.jobs.values() for index, runs in job.tasks.items())


def _disturbances(model: Model, run: Run) -> list[Outage]:
    """Return the faults that can have cost an attempt. A restart of an agent is not one of them."""
    outages = []
    for outage in model.history.outages:
        fault = outage.fault
        is_restart = fault.kind == "agent stop" or (fault.kind == "agent crash" and fault.lasts_s < LOST_GRACE_S)
        overlaps = (
            run.started_unix_s - RECOVERY_S < outage.end_unix_s and outage.start_unix_s < end_of(run) + RECOVERY_S
        )
        is_affected = not fault.victims or {run.host, model.jobs[run.job].home}.intersection(fault.victims)
        if overlaps and is_affected and not is_restart:
            outages.append(outage)
    return outages


@check
def attempts_follow_on_lost(evidence: Evidence):
    """Outside `BATCHES`, requeues and retries repeat tasks on purpose, so only leased tasks are judged there."""
    tasks = defaultdict(list)
    for run in evidence.all_runs:
        tasks[run.job, run.index].append(run)
    for (job, index), runs in tasks.items():
        if evidence.plan.workload in BATCHES and job in evidence.model.jobs:
            on_lost = evidence.model.jobs[job].spec.on_lost
        elif any(run.allocation and run.allocation.single for run in runs):
            on_lost = OnLost.SINGLE
        else:
            continue
        if len(runs) > 1:
            attempts = [Attempt(run.attempt, run.started_unix_s, end_of(run)) for run in runs]
            yield verdict_of(attempt_errors(attempts, on_lost), runs[-1].started_unix_s, f"{job}.{index}:")


def overlapping_writers(runs: Iterable[Run], key=lambda run: (run.job, run.index)) -> Iterator[str]:
    """Describe each pair of runs with the same key of which the earlier one could write after the later one's start."""
    groups = defaultdict(list)
    for run in sorted(runs, key=lambda run: run.started_unix_s):
        groups[key(run)].append(run)
    for group in groups.values():
        for old, new in combinations(group, 2):
            if old.writing_periods and old.writing_periods[-1][1] > new.started_unix_s:
                yield f"{old} could write during {old.writing_periods}, beside {new}"


@check
def tasks_get_their_own_rows(evidence: Evidence):
    for job, submission in evidence.submissions.items():
        body = submission.request.body
        if not (isinstance(body, dict) and "rows" in body and "array" in body):
            continue
        (column,) = body["rows"]["columns"]
        for run in evidence.runs_of[job]:
            (value,) = body["rows"]["values"][run.index % RANK_STRIDE - 1]
            received = run.spec.argv[-1], dict(run.spec.env).get(variable_name(column))
            yield verdict(received == (value, value), run.started_unix_s, f"{run.name} got {received}, not {value}")


@check
def attempts_never_write_at_once(evidence: Evidence):
    writers = [run for run in evidence.all_runs if run.allocation and run.allocation.spec.is_sole_writer]
    if writers:
        yield verdict_of(overlapping_writers(writers), writers[-1].started_unix_s, "two writers:")


@check_of(*(name for name in BATCHES if name != "preemption"))
def containers_stop_only_for_a_cause(evidence: Evidence):
    model = evidence.model
    for run in model.runs:
        job = model.jobs[run.job]
        unix_s = end_of(run) if run.exit and run.exit.lease_expired else run.stopped_unix_s
        if not _disturbances(model, run):
            is_requested = unix_s >= min(job.cancelled_unix_s, model.end_unix_s)
            yield verdict(is_requested, unix_s, f"{run.name} on {run.host} is stopped without a cause")


@check_of(*BATCHES)
def cancelled_jobs_stop(evidence: Evidence):
    def unwanted(state: Snapshot) -> Iterator[str]:
        for run in state.running:
            if state.model.jobs[run.job].cancelled_unix_s <= state.unix_s < run.stopped_unix_s:
                yield f"{run.name} continues after its cancellation"

    yield from resolved_in_time(evidence.model, unwanted)


@check_of(*BATCHES)
def tasks_run_as_often_as_requested(evidence: Evidence):
    model = evidence.model
    for job, index, runs in _tasks(model):
        if not runs or job.spec.kind is JobKind.SERVICE:
            continue
        text = f"{job}.{index} ran {len(runs)} times"
        if any(_disturbances(model, run) for run in runs):
            # The ledger does not record starts, so a home node that restarts or fails over cannot count a lost one.
            uncounted = sum(job.home in (outage.fault.victims or (job.home,)) for outage in model.history.outages)
            yield verdict(
                len(runs) <= job.spec.attempts_max + job.spec.retries + uncounted, runs[-1].started_unix_s, text
            )
        elif all(run.stopped_unix_s == math.inf for run in runs):
            expected = 1 if has_succeeded(runs[0]) else 1 + job.spec.retries
            yield verdict(len(runs) == expected, runs[-1].started_unix_s, f"{text} instead of {expected}")


@check_of(*BATCHES)
def time_limits_are_exact(evidence: Evidence):
    model = evidence.model
    for run in model.runs:
        unix_s = min(end_of(run), model.end_unix_s)
        spec = model.jobs[run.job].specs.at(unix_s)
        frozen_s = sum(min(end_unix_s, unix_s) - start_unix_s for start_unix_s, end_unix_s in run.freezes)
        allowed_s = (spec.time_limit_s or math.inf) + (spec.stop_grace_s if spec.argv[0] == "stubborn" else 0)
        run_s = unix_s - run.started_unix_s - frozen_s
        if run_s > allowed_s or (run.exit and run.exit.timed_out):
            text = f"{run.name} ran for {run_s:.1f} s instead of {allowed_s} s"
            yield verdict(abs(run_s - allowed_s) < 1, unix_s, text)


@check_of(*BATCHES)
def only_the_last_result_is_recorded(evidence: Evidence):
    """Attempts usually share their exit code, so the start time identifies the container that a result belongs to."""
    for exchange in evidence.history.successes("GET /v1/jobs/{id}"):
        for task in exchange.document["tasks"]:
            runs = [run for run in evidence.runs_of[exchange.document["id"]] if run.index == task["index"]]
            if task["state"] not in ("succeeded", "failed") or task["exit_code"] is None or not runs:
                continue
            last = max(runs, key=lambda run: run.attempt)
            is_last = abs(task["result"]["started_unix_s"] - last.started_unix_s) < 0.01
            is_true = is_last and last.exit and last.exit.exit_code == task["exit_code"]
            yield verdict(is_true, exchange.sent_unix_s, f"the last attempt is {last}, but the record is {task}")


@check_of(*BATCHES)
def tasks_reach_their_true_state(evidence: Evidence):
    """Compare the first report after the plan's end with the containers. The plan ends when the cluster is idle."""
    model = evidence.model
    reads = reversed(evidence.history.successes("GET /v1/jobs/{id}"))
    reports = {read.document["id"]: read for read in reads if read.sent_unix_s > model.end_unix_s}
    for job, index, runs in _tasks(model):
        if job.id not in reports:
            continue
        document = reports[job.id].document
        state = next((task["state"] for task in document["tasks"] if task["index"] == index), None)
        expected = {job.task_state(index, model.end_unix_s)}
        if not runs and job.spec.queueing.unmet == "cancel":
            expected = {"cancelled"}
        if any(_disturbances(model, run) for run in runs) or (not runs and evidence.plan.workload not in QUEUES):
            expected -= {"pending"}
            if job.spec.on_lost is OnLost.FAIL or len(runs) >= job.spec.attempts_max:
                expected.add("lost")
            if runs and not (runs[-1].exit and runs[-1].exit.signal is None):
                expected -= {"failed"}
            if job.cancelled_unix_s < math.inf:
                expected.add("cancelled")
        states = {state} if state else set(document["counts"])
        yield verdict(states & expected, model.end_unix_s, f"{job}.{index} is {states}, but its containers are {runs}")


@check_of("outages")
def outdated_attempts_are_stopped(evidence: Evidence):
    model = evidence.model
    healed_unix_s = max(outage.end_unix_s for outage in model.history.outages)
    for _, _, runs in _tasks(model):
        for old, new in pairwise(runs):
            unix_s = max(healed_unix_s, new.started_unix_s)
            if end_of(old) > new.started_unix_s:
                yield verdict(end_of(old) < unix_s + RECOVERY_S, unix_s, f"{old.name} continues beside {new.name}")


@check_of("outages")
def lost_tasks_restart_after_the_grace_period(evidence: Evidence):
    model = evidence.model
    outage, *later = model.history.outages
    for job, _, runs in _tasks(model):
        was_running = runs and runs[0].started_unix_s < outage.start_unix_s <= end_of(runs[0])
        if not was_running or runs[0].host not in outage.fault.victims or job.home in outage.fault.victims:
            continue
        if job.spec.on_lost.may_resume and job.spec.attempts_max > 1 and not later:
            delay_s = runs[1].started_unix_s - outage.start_unix_s if runs[1:] else math.inf
            text = f"{runs[0].name} is replaced after {delay_s:.1f} s"
            yield verdict(LOST_GRACE_S <= delay_s <= REPLACEMENT_S_MAX, outage.start_unix_s, text)


@check_of("outages")
def other_nodes_work_during_an_outage(evidence: Evidence):
    model = evidence.model
    outage = model.history.outages[0]
    for exchange in model.history.exchanges:
        if exchange.request.route == "POST /v1/jobs" and outage.start_unix_s < exchange.sent_unix_s:
            yield verdict(exchange.succeeded, exchange.sent_unix_s, str(exchange))
    for job, index, runs in _tasks(model):
        if outage.start_unix_s < job.submitted_unix_s:
            has_started = runs and runs[0].started_unix_s < outage.end_unix_s
            yield verdict(has_started, job.submitted_unix_s, f"{job}.{index} waits for the end of {outage.fault}")


@check_of("memory")
def memory_shortage_evicts_the_growing_task(evidence: Evidence):
    model = evidence.model

    def used_bytes(run: Run, unix_s: float) -> float:
        share = min(1.0, (unix_s - run.started_unix_s) / GROWTH_S) if run.spec.argv[0] == HOG else 0.5
        return share * run.spec.memory_bytes

    def load(state: Snapshot, node: str) -> float:
        return sum(used_bytes(run, state.unix_s) for run in state.running_on(node)) / model.capacity[node].memory_bytes

    def shortages(state: Snapshot) -> Iterator[str]:
        return (f"{node} lacks memory" for node in model.capacity if load(state, node) > 1)

    yield from resolved_in_time(model, shortages, 5 * REACTION_S)
    for run in model.runs:
        unix_s = run.stopped_unix_s
        if unix_s < min(model.jobs[run.job].cancelled_unix_s, model.end_unix_s):
            state = Snapshot(model, unix_s - START_S)
            neighbours = state.running_on(run.host)
            excess = {other: used_bytes(other, unix_s) - state.held_by([other]).memory_bytes for other in neighbours}
            is_right = load(state, run.host) > 0.75 and excess.get(run) == max(excess.values())
            yield verdict(is_right, unix_s, f"{run.name} is evicted, and the tasks exceed their requests by {excess}")
