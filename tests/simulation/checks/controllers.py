"""Checks of the containers that the controllers of services and schedules start."""

from collections import Counter
from itertools import pairwise

from sim.checks.guarantees import schedule_errors
from tests.simulation.checks.model import START_S, end_of
from tests.simulation.checks.registry import Evidence, check_of, verdict, verdict_of
from tests.simulation.edges.runtime import Run

READY_S = 2.0
"""The time after which an instance without a health check is ready."""
LINGER_S = 5.0
"""The time that a replaced instance has to finish its requests."""
SCHEDULE_FAILOVER_S = 35.0


def _instances(evidence: Evidence) -> list[Run]:
    return [run for run in evidence.runs if run.allocation.spec.service is not None]


def _deployment(evidence: Evidence, unix_s: float) -> dict:
    """Return the body of the latest deployment whose instances can become healthy."""
    requests = [change for change in evidence.model.successes("PUT /v1/services/{name}") if change.sent_unix_s < unix_s]
    return [change.request.body for change in requests if change.request.body["argv"] == ["serve"]][-1]


def _release(run: Run) -> str:
    return dict(run.allocation.spec.env)["RELEASE"]


@check_of("rollouts")
def services_stay_available(evidence: Evidence):
    healthy = [run for run in _instances(evidence) if run.spec.argv[0] == "serve"]
    for run in healthy:
        unix_s = run.stopped_unix_s
        if unix_s >= evidence.model.end_unix_s:
            continue
        wanted = min(_deployment(evidence, at_s)["replicas"] for at_s in (run.started_unix_s, unix_s))
        is_update = _release(run) != _deployment(evidence, unix_s)["env"]["RELEASE"]
        age_s = READY_S + LINGER_S - START_S if is_update else 0.0
        ready = [other.name for other in healthy if other.started_unix_s + age_s <= unix_s < end_of(other)]
        yield verdict(len(ready) >= wanted, unix_s, f"{run.name} stops while only {ready} of {wanted} can replace it")


@check_of("rollouts")
def updates_replace_few_instances_at_once(evidence: Evidence):
    instances = _instances(evidence)
    for run in instances:
        unix_s = run.started_unix_s
        body = _deployment(evidence, unix_s)
        running = [other for other in instances if other.started_unix_s <= unix_s < end_of(other)]
        if any(_release(other) != _release(run) for other in running) and _release(run) == body["env"]["RELEASE"]:
            starting = [other.name for other in running if other.started_unix_s > unix_s - READY_S + START_S]
            yield verdict(len(starting) <= body["at_once"], unix_s, f"{starting} start at once")


@check_of("rollouts")
def services_converge(evidence: Evidence):
    """The workload reads its service whenever the last change must be complete."""
    model = evidence.model
    for read in model.successes("GET /v1/services/{name}"):
        unix_s = read.sent_unix_s
        body = _deployment(evidence, unix_s)
        running = [run for run in _instances(evidence) if run.started_unix_s <= unix_s < end_of(run)]
        releases = Counter(map(_release, running))
        wanted = {body["env"]["RELEASE"]: body["replicas"]}
        yield verdict(releases == wanted, unix_s, f"the instances by release are {dict(releases)} instead of {wanted}")
        closed = set(model.cordoned.at(unix_s))
        for name, value in model.settings.at(unix_s).items():
            if name.startswith("reservation/") and value.start_unix_s < unix_s < value.end_unix_s:
                closed.update(value.nodes)
        for run in running:
            yield verdict(run.host not in closed, unix_s, f"{run.name} stays on the drained or reserved {run.host}")


def _schedules(evidence: Evidence):
    """Yield each schedule's creation, its interval, and the first container of each of its jobs."""
    for creation in evidence.model.successes("PUT /v1/schedules/{name}"):
        body = creation.request.body
        runs = [run for run in evidence.runs if run.allocation.spec.name == body["name"]]
        runs.sort(key=lambda run: run.started_unix_s)
        first_runs = {}
        for run in runs:
            first_runs.setdefault(run.job, run)
        yield creation, int(body["every"].removesuffix("s")), list(first_runs.values())


@check_of("schedules")
def each_scheduled_time_has_one_job(evidence: Evidence):
    """A job belongs to the last scheduled time before its submission, whatever the schedule's history records."""
    listings = evidence.history.successes("GET /v1/jobs")
    jobs = {job["id"]: job for listing in listings for job in listing.document}
    for creation, interval_s, _ in _schedules(evidence):
        first_unix_s = creation.document["next_unix_s"]
        own = (job for job in jobs.values() if job["name"] == creation.request.body["name"])
        times = [((job["submitted_unix_s"] + 0.01 - first_unix_s) // interval_s, job["id"]) for job in own]
        yield verdict_of(schedule_errors(times), creation.sent_unix_s, f"in {creation.request.path},")


@check_of("schedules")
def scheduled_runs_do_not_overlap(evidence: Evidence):
    for creation, _, runs in _schedules(evidence):
        for first, second in pairwise(runs):
            unix_s = second.started_unix_s
            if creation.request.body["overlap"] != "replace" or evidence.is_calm(0, unix_s + 1):
                yield verdict(end_of(first) < unix_s + 1, unix_s, f"{second.name} starts beside {first.name}")


@check_of("schedules")
def schedules_keep_running(evidence: Evidence):
    model = evidence.model
    for creation, interval_s, runs in _schedules(evidence):
        pauses = model.successes("POST /v1/schedules/{name}/pause")
        times = [pause.sent_unix_s for pause in pauses if pause.request.arguments == creation.request.arguments]
        paused_unix_s = min(times, default=model.end_unix_s)
        gap_s_max = interval_s + float(creation.request.body["argv"][1]) + 2
        starts = [run.started_unix_s for run in runs if run.started_unix_s < paused_unix_s]
        for start_unix_s, next_unix_s in pairwise([creation.sent_unix_s, *starts, paused_unix_s]):
            outages = [outage for outage in model.history.outages if outage.start_unix_s < next_unix_s]
            unix_s = max([start_unix_s, *(outage.end_unix_s + SCHEDULE_FAILOVER_S for outage in outages)])
            text = f"{creation.request.path} starts no run for {next_unix_s - unix_s:.1f} s"
            yield verdict(next_unix_s - unix_s <= gap_s_max, unix_s, text)
        if times and runs:
            is_paused = runs[-1].started_unix_s < paused_unix_s + gap_s_max
            yield verdict(is_paused, paused_unix_s, f"{runs[-1].name} starts although its schedule is paused")
