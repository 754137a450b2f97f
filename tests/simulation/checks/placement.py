"""Checks of where and when containers ran. They share no logic with the scheduler."""

import re
from collections import Counter, defaultdict
from itertools import pairwise

from scheduler.model.layout import RANK_STRIDE
from scheduler.model.resources import Resources
from sim.checks.guarantees import capacity_errors
from tests.simulation.checks.model import end_of, matches
from tests.simulation.checks.registry import Evidence, check, verdict, verdict_of
from tests.simulation.workload.faults import BROKEN_NODE

START_S_MAX = 15.0
"""The longest time between the placement of a task and the start of its container."""
UPDATE = "PATCH /v1/jobs/{id}"


def _selectors(run) -> set[str]:
    spec = run.allocation.spec
    return {f"name:{spec.name}", *(f"label:{label}" for label in spec.placement.labels)}


def _neighbours(evidence: Evidence, run) -> list:
    return [other for other in evidence.running(run.started_unix_s) if other.host == run.host and other is not run]


def _deployed_body(evidence: Evidence, run) -> dict:
    """Return the whole definition of a service's instance as its user sent it, or {} if there is none."""
    release = dict(run.allocation.spec.env).get("RELEASE")
    bodies = [exchange.request.body for exchange in evidence.history.unrefused("PUT /v1/services/{name}")]
    return next((body for body in bodies if release and body.get("env") == {"RELEASE": release}), {})


def _free_hosts(evidence: Evidence, run, since_unix_s: float) -> list[str]:
    """Return the other hosts with enough capacity for a container, if one of them certainly could have run it."""
    spec = run.allocation.spec
    is_free_to_move = all(constraint.soft for constraint in spec.constraints) and not spec.request.extra
    rules = spec.placement
    has_preferences = rules.prefer_near or rules.prefer_apart or rules.prefer_spread
    if spec.service is not None:  # Its controller adds preferences.
        body = _deployed_body(evidence, run)
        has_preferences = not body or "placement" in body
    has_own_rules = rules.has_hard_rules or has_preferences or spec.files.volumes or spec.deploy.private_paths
    if not is_free_to_move or has_own_rules or not evidence.has_uniform_nodes(run.started_unix_s):
        return []
    load = Counter()
    for other in evidence.runs:
        if other.started_unix_s < run.started_unix_s + 3 and end_of(other) > since_unix_s - 3:
            load[other.host] += other.allocation.spec.request.cpu_milli
    others = {name: machine for name, machine in evidence.plan.machines.items() if name != run.host}
    free = [name for name, machine in others.items() if load[name] + spec.request.cpu_milli < 1000 * machine.cpus]
    earlier = [exchange for exchange in evidence.history.exchanges if exchange.sent_unix_s <= run.started_unix_s]
    bodies = str([exchange.request.body for exchange in earlier])
    may_block_more = (
        re.search("'(gang|exclusive|memory_bytes)'", bodies) or "scheduler.queue_policy" in evidence.plan.config
    )
    # The first pending job can have reserved one host.
    return free if len(free) > 1 and not may_block_more else []


@check
def tasks_obey_placement_rules(evidence: Evidence):
    for run in evidence.runs:
        spec = run.allocation.spec
        neighbours = _neighbours(evidence, run)
        broken = []
        for constraint in spec.constraints:
            is_met = any(matches(choice, evidence.labels(run.host)) for choice in constraint.alternatives)
            if not is_met and not constraint.soft:
                broken.append(str(constraint))
        if 0 < spec.placement.per_node <= sum(other.job == run.job for other in neighbours):
            broken.append("--per-node")
        earlier = [other for other in neighbours if other.started_unix_s < run.started_unix_s - START_S_MAX]
        is_calm = evidence.is_calm(run.started_unix_s, run.started_unix_s)
        if is_calm and any(_selectors(other).intersection(spec.placement.apart) for other in earlier):
            broken.append("--apart")
        if spec.gang is not None:
            nodes = set(run.allocation.gang_nodes)
            if not nodes.issuperset(spec.gang.including):
                broken.append("--include-node")
            domains = {evidence.labels(node).get(spec.gang.within) for node in nodes}
            if len(domains) > max(1, spec.gang.domains_max) and not spec.gang.within_wait_s:
                broken.append("--within")
        yield verdict_of(broken, run.started_unix_s, f"{run.name} on {run.host} violates")


@check
def nodes_stay_within_capacity(evidence: Evidence):
    resized = evidence.history.jobs_affected_by(UPDATE)
    may_freeze = any("'freeze'" in str(exchange.request.body) for exchange in evidence.history.exchanges)
    has_fixed_cpu = not any("overcommit" in key for key in evidence.plan.config) and not may_freeze
    for run in evidence.runs:
        # Other containers can be sleeping sites, which hold no resources.
        counted = [
            other
            for other in (run, *_neighbours(evidence, run))
            if other.job not in resized and (other.job in evidence.submissions or other.allocation.spec.service)
        ]
        machine = evidence.machines[run.host]
        total = sum((other.allocation.spec.request for other in counted), Resources())
        load = Resources(extra=(("gpu", total.get("gpu")),))
        if has_fixed_cpu:
            load += Resources(total.cpu_milli, total.memory_bytes)
            is_shared = len({other.job for other in counted}) > 1
            if is_shared and any(other.allocation.spec.queueing.exclusive for other in counted):
                yield run.started_unix_s, f"{run.name} shares {run.host} despite --exclusive"
        capacity = Resources(1000 * machine.cpus, machine.memory_bytes, (("gpu", machine.gpus),))
        yield verdict_of(capacity_errors(load, capacity), run.started_unix_s, f"with {run.name}, {run.host}")


@check
def closed_nodes_start_nothing(evidence: Evidence):
    openings = evidence.history.unrefused("POST .*(uncordon|accepting|drains)")
    for closing in evidence.history.successes("POST /v1/nodes/{name}/(cordon|drain)"):
        later = [opening.sent_unix_s for opening in openings if opening.received_unix_s >= closing.sent_unix_s]
        for run in evidence.all_runs:
            is_closed = closing.received_unix_s + START_S_MAX < run.started_unix_s < min(later, default=0)
            was_delayed = not evidence.is_calm(closing.sent_unix_s, closing.received_unix_s + START_S_MAX)
            if is_closed and not was_delayed:
                text = f"{run.name} starts after {closing}"
                yield verdict(run.host != closing.request.arguments[0], run.started_unix_s, text)


@check
def jobs_wait_for_their_conditions(evidence: Evidence):
    changed = evidence.history.jobs_affected_by(f"{UPDATE}|POST .*/release")
    repeated = evidence.history.jobs_affected_by("POST .*/rerun")
    for job, submission in evidence.submissions.items():
        body = submission.request.body
        runs = evidence.runs_of[job]
        if job in changed or not runs or not isinstance(body, dict) or "key" in submission.request.query:
            continue
        queueing = body.get("queueing", {})
        start_unix_s = min(run.started_unix_s for run in runs)
        if queueing.get("hold") or start_unix_s < queueing.get("begin_unix_s", 0) - 0.01:
            yield start_unix_s, f"job {job} starts despite {queueing}"
        for dependency in queueing.get("after", ()):
            if dependency["job"] in repeated:
                continue
            ended = [run for run in evidence.runs_of[dependency["job"]] if end_of(run) <= start_unix_s]
            has_succeeded = any(run.exit and run.exit.exit_code == 0 for run in ended)
            if dependency["kind"] == "afterok" and not queueing.get("after_any"):
                text = f"job {job} starts before {dependency}"
                yield verdict(has_succeeded, start_unix_s, text)
        throttle = re.search(r"%(\d+)", body.get("array", ""))
        was_stopped = job in evidence.history.jobs_affected_by("(DELETE|POST) /v1/jobs/{id}.*")
        if throttle and evidence.is_calm() and not was_stopped and body.get("kind") != "service":
            for run in runs:
                members = [other for other in evidence.running(run.started_unix_s) if other.job == job]
                attempts = {(member.index % RANK_STRIDE, member.attempt) for member in members}
                if len(attempts) > int(throttle[1]):
                    yield run.started_unix_s, f"{run.name} exceeds the limit of the array {body['array']}"


def _undisturbed_replicas(evidence: Evidence):
    """Yield the containers of each version of a service, if all of them ran together in a healthy cluster."""
    versions = defaultdict(list)
    for run in evidence.runs:
        if run.allocation.spec.service is not None:
            versions[run.allocation.owner, run.allocation.spec.service].append(run)
    for runs in versions.values():
        unix_s = max(run.started_unix_s for run in runs) + 1
        ran_together = len(runs) > 1 and unix_s < min(map(end_of, runs))
        if ran_together and evidence.is_calm(0, unix_s) and evidence.has_uniform_nodes(unix_s):
            yield runs


def _wanted_replicas(evidence: Evidence):
    """Yield the undisturbed containers of each version, unless they outnumber the replicas that its user wanted.

    A cancelled instance finishes its requests for some seconds. A quick rollback or scaling starts its successor
    meanwhile, and only the successor counts for the spread.
    """
    changes = evidence.history.successes("(PUT|PATCH|POST) /v1/services/.*")
    for runs in _undisturbed_replicas(evidence):
        last = max(runs, key=lambda run: run.started_unix_s)
        key = (last.allocation.owner, last.allocation.spec.service.name)
        services = [change.document for change in changes if change.received_unix_s < last.started_unix_s]
        counts = [service["replicas"] for service in services if (service["owner"], service["name"]) == key]
        if not counts or len(runs) <= counts[-1]:
            yield runs


@check
def replicas_obey_mandatory_spread(evidence: Evidence):
    for runs in _wanted_replicas(evidence):
        body = _deployed_body(evidence, runs[0])
        label = body.get("placement", {}).get("spread")
        if (
            label
            and body["cpu_milli"] <= 1000
            and not body.keys() & {"constraints", "extra", "files", "deploy", "limits"}
        ):
            counts = Counter({evidence.labels(host)[label]: 0 for host in evidence.plan.machines})
            counts.update(evidence.labels(run.host)[label] for run in runs)
            text = f"the service of {runs[0].name} has --spread {label}, but {dict(counts)}"
            yield verdict(max(counts.values()) - min(counts.values()) <= 1, runs[-1].started_unix_s, text)


@check
def replicas_obey_limit_per_node(evidence: Evidence):
    for runs in _undisturbed_replicas(evidence):
        limit = runs[0].allocation.spec.placement.per_node
        counts = Counter(run.host for run in runs)
        if limit:
            text = f"the service of {runs[0].name} has --per-node {limit}, but {dict(counts)}"
            yield verdict(max(counts.values()) <= limit, runs[-1].started_unix_s, text)


@check
def replicas_prefer_different_nodes(evidence: Evidence):
    for runs in _wanted_replicas(evidence):
        last = max(runs, key=lambda run: run.started_unix_s)
        free = _free_hosts(evidence, last, last.started_unix_s)
        if free:
            text = f"all of {last.allocation.spec.name} runs on {last.host}, while {free} are free"
            yield verdict(len({run.host for run in runs}) > 1, last.started_unix_s, text)


@check
def retries_prefer_another_node(evidence: Evidence):
    for job in evidence.submissions:
        runs = sorted(evidence.runs_of[job], key=lambda run: (run.index, run.attempt))
        for first, second in pairwise(runs):
            is_retry = second.allocation and second.allocation.spec.retries and first.index == second.index
            if not is_retry or first.attempt != 1 or not first.exit or first.exit.exit_code != 3:
                continue
            free = _free_hosts(evidence, second, end_of(first))
            if free and evidence.is_calm(0, second.started_unix_s):
                text = f"{second.name} is retried on {second.host}, while {free} are free"
                yield verdict(first.host != second.host, second.started_unix_s, text)


@check
def broken_node_fails_no_task(evidence: Evidence):
    broken = {outage.fault.nodes[0] for outage in evidence.history.outages if outage.fault.kind == BROKEN_NODE}
    if len(broken) != 1 or evidence.history.faults_between() != {BROKEN_NODE}:
        return
    plain_fields = {"image", "argv", "name", "cpu_milli", "array", "on_lost", "attempts_max", "retries"}
    for exchange in evidence.history.successes("GET /v1/jobs/{id}"):
        submission = evidence.submissions.get(exchange.document["id"])
        body = submission.request.body if submission else None
        is_plain = isinstance(body, dict) and body.keys() <= plain_fields and 0 < body.get("cpu_milli", 0) <= 1000
        if not is_plain or body["argv"][0] != "sleep" or not evidence.has_uniform_nodes(exchange.sent_unix_s):
            continue
        for task in exchange.document["tasks"]:
            text = f"{exchange.document['id']}.{task['index']} failed: {task['reason']}"
            yield verdict(
                task["state"] != "failed" or "mount failed" not in str(task["result"]), exchange.sent_unix_s, text
            )
