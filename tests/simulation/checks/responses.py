"""Checks of the agents' health, and of responses against permissions and the real state of the hosts."""

from scheduler.model.job import State
from sim.checks.guarantees import job_id_errors, result_errors
from tests.simulation.checks.model import end_of
from tests.simulation.checks.registry import Evidence, check, verdict, verdict_of
from tests.simulation.workload.faults import KEY_ROTATION, POWER_CUT
from tests.simulation.workload.history import NO_RESPONSE
from tests.simulation.workload.plan import RANDOM, USERS

STALE_S_MAX = 20.0
DETECTION_S_MAX = 40.0


@check
def agents_do_not_crash(evidence: Evidence):
    for name in evidence.cluster.hosts:
        crash = next((crash for crash in evidence.cluster.crashes if crash.host == name), None)
        yield crash and (crash.unix_s, f"{name}: {crash.error}\n{crash.traceback}")


@check
def no_internal_error(evidence: Evidence):
    for line in evidence.cluster.errors():
        yield line.unix_s, f"{line.host}: {line.traceback.strip().splitlines()[-1]}\n{line.message}\n{line.traceback}"
    for exchange in evidence.history.exchanges:
        yield verdict(exchange.status != 500, exchange.received_unix_s, exchange)


@check
def healthy_cluster_responds(evidence: Evidence):
    for exchange in evidence.history.exchanges:
        is_unanswered = exchange.status == NO_RESPONSE and exchange.document is not None
        is_stream = exchange.request.query.get("follow") == "1"
        if not is_stream and evidence.is_calm(0, exchange.received_unix_s):
            yield verdict(not is_unanswered, exchange.sent_unix_s, exchange)


@check
def only_forbidden_requests_are_refused(evidence: Evidence):
    """This also ensures that a purposeful workload creates the situations that it was written for."""
    if evidence.plan.workload in (RANDOM, "crashes", "storage"):
        return
    for exchange in evidence.history.exchanges:
        if rule := exchange.request.forbidden:
            yield verdict(exchange.was_refused, exchange.sent_unix_s, f"{rule}, but {exchange}")
        elif exchange.was_refused and exchange.sent_unix_s < evidence.history.plan_end_unix_s:
            yield exchange.sent_unix_s, str(exchange)


@check
def users_access_only_their_own(evidence: Evidence):
    for exchange in evidence.history.successes(".*"):
        request = exchange.request
        if request.user not in USERS:
            continue
        documents = exchange.document if isinstance(exchange.document, list) else [exchange.document]
        owners = {document.get("owner") for document in documents if isinstance(document, dict)}
        if "/v1/jobs/{id}" in request.route:
            submission = evidence.submissions.get(int(request.arguments[0]))
            if submission is not None and not submission.request.route.endswith("rerun"):
                owners.add(submission.request.user)
        yield verdict(owners <= {request.user, None, ""}, exchange.sent_unix_s, exchange)


@check
def job_ids_are_not_reused(evidence: Evidence):
    for exchange in evidence.history.exchanges:
        has_key = "key" in exchange.request.query or "key" in (exchange.request.body or ())
        if exchange.job_ids and not has_key:
            accepted = [(job, source) for job in exchange.job_ids for source in (evidence.submissions[job], exchange)]
            yield verdict_of(job_id_errors(accepted), exchange.sent_unix_s, "In one cluster,")


@check
def pending_jobs_have_reasons(evidence: Evidence):
    for exchange in evidence.history.successes("GET /v1/jobs/{id}/explain"):
        if exchange.document["state"] == "pending":
            yield verdict(exchange.document["summary"], exchange.sent_unix_s, exchange)


@check
def nodes_show_their_own_address(evidence: Evidence):
    for exchange in evidence.history.successes("GET /v1/nodes"):
        for node in exchange.document:
            if node["name"] in evidence.history.wiped - evidence.history.destroyed:
                continue  # A reinstalled host has had two addresses.
            address = evidence.cluster.hosts[node["name"]].address
            if node["address"]:
                text = f"{node['name']} has the address {address}, but shows {node['address']}"
                yield verdict(node["address"].rpartition(":")[0] == address, exchange.sent_unix_s, text)


@check
def dead_hosts_are_not_alive(evidence: Evidence):
    for outage in evidence.history.outages:
        end_unix_s = outage.start_unix_s + outage.fault.lasts_s + 0.5
        others = [other for other in evidence.history.outages if other is not outage]
        is_alone = all(other.end_unix_s < outage.start_unix_s or other.start_unix_s > end_unix_s for other in others)
        if outage.fault.kind not in (POWER_CUT, "host replacement") or not is_alone:
            continue
        for exchange in evidence.history.successes("GET /v1/(nodes|members)"):
            if outage.start_unix_s + DETECTION_S_MAX < exchange.received_unix_s <= min(end_unix_s, outage.end_unix_s):
                for node in exchange.document:
                    if node["name"] in outage.fault.victims:
                        text = f"{exchange.request.path} shows {node['name']} as alive"
                        yield verdict(node["state"] != "alive", exchange.sent_unix_s, text)


def _reported_tasks(evidence: Evidence):
    """Yield each reported task with its response and the containers that it had by then."""
    for exchange in evidence.history.successes("GET /v1/jobs/{id}"):
        runs = [
            run for run in evidence.runs_of[exchange.document["id"]] if run.started_unix_s <= exchange.received_unix_s
        ]
        for task in exchange.document["tasks"]:
            yield exchange, task, [run for run in runs if run.index == task["index"]]


@check
def task_states_are_true(evidence: Evidence):
    for exchange, task, runs in _reported_tasks(evidence):
        attempts = [run for run in runs if (run.attempt, run.host) == (task["attempt"], task["node"])]
        exit_codes = [run.exit.exit_code for run in attempts if run.exit is not None]
        name = f"{exchange.document['id']}.{task['index']}.{task['attempt']} on {task['node']}"
        unix_s = exchange.sent_unix_s
        if task["state"] == "succeeded" and not exchange.document["asked"].get("nodes"):
            outcomes = [State.SUCCEEDED if code == 0 else State.FAILED for code in exit_codes]
            yield verdict_of(result_errors(State.SUCCEEDED, outcomes), unix_s, name)
        if task["state"] == "failed" and exit_codes and task["exit_code"] not in (None, *exit_codes):
            yield unix_s, f"{name} is reported with the exit code {task['exit_code']} instead of {exit_codes}"
        has_ended = attempts and all(end_of(run) < unix_s - STALE_S_MAX for run in attempts)
        if task["state"] == "running" and has_ended and evidence.is_calm(unix_s - STALE_S_MAX, unix_s):
            yield unix_s, f"{name} is reported as running, but its container has exited"


@check
def usage_is_true(evidence: Evidence):
    """Compare the final usage of each job with the run time of its containers."""
    reports = evidence.history.successes("GET /v1/usage")
    if not reports or reports[-1].request.query != {"by": "job"}:
        return
    if not evidence.is_calm() and evidence.plan.workload not in ("restarts", "ranking", "limits", "recovery"):
        return  # Only these workloads have faults that lose no attempt.
    suspended = evidence.history.jobs_affected_by("POST /v1/jobs/{id}/suspend")
    freezes = "\n".join(line for line in map(str, evidence.cluster.logs) if "container frozen" in line)
    rows = reports[-1].document
    for job in {row["job"] for row in rows} & evidence.submissions.keys() - suspended:
        runs = evidence.runs_of[job]
        real_s = sum(end_of(run) - run.started_unix_s for run in runs)
        reported_s = sum(row["run_ms"] for row in rows if row["job"] == job) / 1000
        margin_s = 1 + 0.2 * len(runs)
        was_frozen = f"container={job}." in freezes
        is_true = reported_s <= real_s + margin_s and (reported_s >= real_s - margin_s or was_frozen)
        text = f"job {job} ran for {real_s:.1f} s, but its usage is {reported_s:.1f} s"
        yield verdict(is_true, reports[-1].sent_unix_s, text)


@check
def key_rotation_breaks_no_operation(evidence: Evidence):
    if KEY_ROTATION not in evidence.history.faults_between():
        return
    for exchange in evidence.history.successes("GET /v1/operations"):
        for operation in exchange.document:
            text = f"the {operation['kind']} failed: {operation['error']}"
            yield verdict("cluster key" not in str(operation["error"]), exchange.sent_unix_s, text)
