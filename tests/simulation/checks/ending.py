"""End a simulation: heal the cluster, inspect all work, let it finish or remove it, and look for leaks."""

import time
from collections.abc import Awaitable, Callable

import trio

from tests.simulation.checks.ledgers import ledger_errors
from tests.simulation.workload.history import SPREAD_S, Exchange
from tests.simulation.workload.session import UNFINISHED, Session, poll
from tests.simulation.workload.sleepers import send_to_sleep

PATIENCE_S = 400.0
"""Exceeds the longest backoff, so a cluster that is still not right after this time is stuck."""
WORKLOADS = {"schedules": "name", "services": "name", "sites": "key"}
_HARMLESS_FIELDS = {
    "image", "argv", "name", "cpu_milli", "array", "on_lost", "attempts_max", "retries", "time_limit_s", "priority",
    "env", "stop_grace_s", "pids_max", "memory_bytes", "limit", "gang", "rows",
}  # fmt: skip


async def finish(session: Session) -> None:
    if not await _eventually(session, cluster_recovers):
        return
    await trio.sleep(SPREAD_S + 1)
    await _read_everything(session)
    for condition in CONDITIONS:
        if condition is workloads_can_be_removed and session.plan.sleepers:
            await send_to_sleep(session, patience_s=20)  # They miss the removals.
        if not await _eventually(session, condition):
            return
    await session.call("GET /v1/usage", by="job")


async def _eventually(session: Session, condition: Callable[[Session], Awaitable[str]]) -> bool:
    """Wait until a condition reports no problem. Otherwise report a violation with the condition's name."""
    problem = ""

    async def holds() -> bool:
        nonlocal problem
        problem = await condition(session)
        return not problem or bool(session.cluster.crashes or session.cluster.errors())

    session.history.judged[condition.__name__] += 1
    if not await poll(holds, PATIENCE_S):
        session.history.report(condition.__name__, problem)
    return not problem


async def _read_everything(session: Session) -> None:
    for collection, key in WORKLOADS.items():
        for item in await session.items(collection):
            await session.call(f"GET /v1/{collection}/{{{key}}}", item[key], owner=item["owner"])
    for collection in ("host-names", "volumes", "queue", "shares", "cluster"):
        await session.call(f"GET /v1/{collection}")


def _may_have_lost_jobs(session: Session) -> bool:
    was_always_ha = session.plan.ha and not session.history.unrefused("POST /v1/cluster/protection")
    return bool(session.history.wiped) and not was_always_ha


def _first_failure(exchanges: list[Exchange]) -> str:
    return next((str(exchange) for exchange in exchanges if not exchange.succeeded), "")


async def cluster_recovers(session: Session) -> str:
    session.cluster.heal()  # An agent that was still stopping could not be started earlier.
    for name in session.nodes:
        listing = await session.call("GET /v1/nodes", node=name)
        if not listing.succeeded:
            return str(listing)
        states = {node["name"]: "taken over" if node["stand_in"] else node["state"] for node in listing.document}
        if any(states.get(other) != "alive" for other in session.nodes):
            return f"{name} reports {states}"
    return ""


async def nodes_agree(session: Session) -> str:
    start_unix_s = time.time()
    for collection in ("settings", "secrets", "schedules", "services"):
        views = {}
        for name in session.nodes:
            items = await session.items(collection, node=name)
            views[name] = sorted(
                str((item["owner"], item["name"]) if collection in WORKLOADS else item) for item in items
            )
        if any(view != views[session.nodes[0]] for view in views.values()):
            return f"the {collection} differ: {views}"
    session.history.converged_unix_s = start_unix_s
    return ""


async def ledgers_match_memory(session: Session) -> str:
    for name in session.nodes:
        errors = await ledger_errors(session.cluster.hosts[name])
        if errors is None:
            return f"the ledger of {name} cannot be read"
        if errors:
            return errors[0]
    return ""


async def etcd_trusts_the_current_keys(session: Session) -> str:
    """A member with old authorities admits a removed key, and may reject its peers when they reconnect."""
    for name in session.nodes:
        server = session.cluster.hosts[name].etcd_server
        if server is not None and server.has_old_authorities:
            return f"the etcd member of {name} was not restarted after a key change"
    return ""


async def accepted_jobs_are_visible(session: Session) -> str:
    jobs = await session.items("jobs")
    listed = {job["id"]: job["state"] for job in jobs}
    if len(listed) < len(jobs):
        return f"a job is listed twice: {[job['id'] for job in jobs]}"
    earlier = session.history.successes("GET /v1/jobs/{id}")
    known = {
        read.document["id"]: read.document["state"]
        for read in earlier
        if read.sent_unix_s > session.history.plan_end_unix_s
    }
    for job, submission in session.history.submissions().items():
        has_lost_home = submission.document["home"] in session.history.wiped
        if has_lost_home and _may_have_lost_jobs(session):
            continue
        if job not in listed:
            return f"job {job} is not listed"
        if known.get(job) == listed[job]:
            continue
        reads = [await session.call("GET /v1/jobs/{id}", job)]
        if listed[job] in UNFINISHED:
            reads.append(await session.call("GET /v1/jobs/{id}/explain", job))
        if failure := _first_failure(reads):
            return failure
    return ""


async def restrictions_can_be_lifted(session: Session) -> str:
    changes = []
    for operation in await session.items("operations"):
        if operation["state"] == "running" and operation["kind"] == "drain":
            await session.call("DELETE /v1/operations/{id}", operation["id"])
            return f"{operation} continues"
    for name in session.nodes:
        changes.append(await session.call("POST /v1/nodes/{name}/uncordon", name))
    for suspension in session.history.unrefused("POST /v1/users/{name}/suspend"):
        changes.append(await session.call("POST /v1/users/{name}/resume", *suspension.request.arguments))
    for setting in await session.items("settings"):
        if setting["kind"] in ("reservation", "user", "safety"):
            changes.append(await session.call("DELETE /v1/settings/{kind}/{name}", setting["kind"], setting["name"]))
    return _first_failure(changes)


async def workloads_can_be_removed(session: Session) -> str:
    problem = ""
    for collection, key in WORKLOADS.items():
        for item in await session.items(collection):
            query = {} if collection == "sites" else {"owner": item["owner"]}
            removal = await session.call(f"DELETE /v1/{collection}/{{{key}}}", item[key], **query)
            problem = f"{item[key]} was still listed before {removal}"
    return problem


def _certainly_fits(session: Session, job: dict) -> bool:
    """Return whether an idle cluster must start a job, judging only by the requests and the hosts."""
    history = session.history
    submission = history.submissions().get(job["id"])
    body = submission.request.body if submission else None
    if not isinstance(body, dict) or not body.keys() <= _HARMLESS_FIELDS or body.get("image") != "busybox":
        return False
    kinds = {change.request.arguments[0] for change in history.unrefused("(PUT|PATCH) /v1/settings/.*")}
    is_limited = kinds & {"account", "association", "partition", "qos"}
    if is_limited or job["id"] in history.jobs_affected_by("PATCH /v1/jobs/{id}|POST .*/hold"):
        return False
    gang = body.get("gang", {})
    large_enough = [name for name in session.nodes if 1000 * session.machines[name].cpus > body["cpu_milli"]]
    return gang.keys() <= {"nodes", "prefer_within"} and len(large_enough) >= gang.get("nodes", 1)


async def _has_lost_image(session: Session) -> bool:
    """Without high availability, an image that no job has used has a single copy."""
    return _may_have_lost_jobs(session) and all(image["name"] != "busybox" for image in await session.items("images"))


async def _has_orphans(session: Session) -> bool:
    """The tasks of lost jobs keep their capacity for a day, so the head of the queue may rightly wait for them."""
    return _may_have_lost_jobs(session) and any(node["orphans"] for node in await session.items("nodes"))


async def work_that_fits_starts(session: Session) -> str:
    """Cancel each job once it has started, so that every job that fits must get its turn."""
    problem = await workloads_can_be_removed(session)
    for job in await session.items("jobs", state="pending,running"):
        if job["state"] == "running" or job["started_unix_s"]:
            problem = f"job {job['id']} was active before {await session.call('DELETE /v1/jobs/{id}', job['id'])}"
        elif _certainly_fits(session, job) and not await _has_lost_image(session) and not await _has_orphans(session):
            problem = str(await session.call("GET /v1/jobs/{id}/explain", job["id"]))
    return problem


async def jobs_can_be_cancelled(session: Session) -> str:
    problem = await workloads_can_be_removed(session)  # An operation can still deploy services.
    for job in await session.items("jobs", state="pending,running"):
        problem = f"job {job['id']} was active before {await session.call('DELETE /v1/jobs/{id}', job['id'])}"
    return problem


async def operations_end(session: Session) -> str:
    unfinished = [operation for operation in await session.items("operations") if operation["state"] in UNFINISHED]
    problem = await jobs_can_be_cancelled(session)
    return str(unfinished[0]) if unfinished else problem


async def nothing_leaks(session: Session) -> str:
    if _may_have_lost_jobs(session):
        return ""  # Their tasks continue as orphans for a day.
    await jobs_can_be_cancelled(session)
    for name in session.nodes:
        if containers := session.cluster.hosts[name].containers:
            return f"{name} still has the containers {sorted(containers)}"
        for node in await session.items("nodes", node=name):
            if node["name"] in session.nodes and any((node["committed"] or {}).values()):
                return f"{name} reports that {node['name']} has committed {node['committed']}"
    queue = await session.call("GET /v1/queue")
    return "" if queue.succeeded and not queue.document["waiting"] else str(queue)


CONDITIONS = (
    nodes_agree,
    ledgers_match_memory,
    etcd_trusts_the_current_keys,
    accepted_jobs_are_visible,
    restrictions_can_be_lifted,
    workloads_can_be_removed,
    work_that_fits_starts,
    jobs_can_be_cancelled,
    operations_end,
    accepted_jobs_are_visible,
    nothing_leaks,
)
"""The conditions that must come true after the cluster has recovered, in this order."""
