"""Checks of stored objects, the operator's policy and projects against the requests that changed them."""

import math
from collections import Counter, defaultdict
from itertools import combinations

from sim.checks.guarantees import schedule_errors
from tests.simulation.checks.model import end_of
from tests.simulation.checks.registry import Evidence, check, check_of, verdict, verdict_of
from tests.simulation.workload.history import SPREAD_S, Exchange
from tests.simulation.workload.plan import ADMIN, USERS

RESERVATION_RETENTION_S = 30 * 86_400.0


def _key(exchange: Exchange) -> tuple[str, ...]:
    request = exchange.request
    return request.arguments if "/settings/" in request.route else (request.owner, *request.arguments)


def _listings(evidence: Evidence):
    """Yield each complete list of a healthy cluster, with its items by key and the earlier changes of such items."""
    for collection in ("secrets", "schedules", "services", "settings"):
        changes = evidence.history.unrefused(f"(PUT|PATCH|DELETE) /v1/{collection}/.*")
        if any("project" in (change.request.body or ()) for change in changes):
            continue  # A project changes the names of its services.
        for listing in evidence.history.successes(f"GET /v1/{collection}"):
            is_complete = listing.request.user == ADMIN and not listing.request.query
            has_converged = listing.sent_unix_s >= evidence.history.converged_unix_s
            if is_complete and (has_converged or evidence.is_calm(listing.sent_unix_s, listing.received_unix_s)):
                items = {(item.get("owner") or item["kind"], item["name"]): item for item in listing.document}
                yield listing, items, [change for change in changes if change.sent_unix_s <= listing.received_unix_s]


def _has_expired(change: Exchange, unix_s: float) -> bool:
    """Return whether a change has stored a reservation that ended so long ago that the cluster deletes it."""
    if change.request.method == "DELETE" or _key(change)[0] != "reservation":
        return False
    fields = change.request.body | (change.document if isinstance(change.document, dict) else {})
    return fields.get("end_unix_s", math.inf) + RESERVATION_RETENTION_S <= unix_s


@check
def acknowledged_changes_are_durable(evidence: Evidence):
    if evidence.history.wiped and not evidence.plan.ha:
        return
    for listing, items, changes in _listings(evidence):
        for key, last in {_key(change): change for change in changes}.items():
            if _has_expired(last, listing.received_unix_s):
                continue
            exists = last.request.method != "DELETE"
            rivals = [c for c in changes if _key(c) == key and (c.request.method != "DELETE") != exists]
            is_ordered = all(
                rival.succeeded
                and rival.received_unix_s + SPREAD_S < last.sent_unix_s
                and evidence.is_calm(rival.sent_unix_s, last.received_unix_s)
                for rival in rivals
            )
            has_spread = last.received_unix_s + SPREAD_S < listing.sent_unix_s
            if last.succeeded and is_ordered and has_spread:
                text = f"{listing.request.node} lists {sorted(items)} after {last}"
                yield verdict((key in items) == exists, listing.sent_unix_s, text)


@check
def refused_changes_have_no_effect(evidence: Evidence):
    for listing, items, changes in _listings(evidence):
        for exchange in evidence.history.exchanges:
            is_creation = exchange.request.route.startswith(f"PUT {listing.request.path}/")
            if is_creation and _key(exchange) not in map(_key, changes):
                text = f"{_key(exchange)} exists after only {exchange}"
                yield verdict(_key(exchange) not in items, listing.sent_unix_s, text)
    accepted = str([change.request for change in evidence.history.unrefused("(PUT|PATCH|POST) .*")])
    for listing in evidence.history.successes("GET /v1/host-names"):
        # A deployment holds its host names until it is refused.
        earlier = (
            exchange for exchange in evidence.history.exchanges if exchange.sent_unix_s <= listing.received_unix_s
        )
        undecided = str([exchange.request for exchange in earlier if exchange.received_unix_s > listing.sent_unix_s])
        for route in listing.document:
            if route["host"] not in accepted + undecided:
                yield listing.sent_unix_s, f"only refused requests name {route['host']}, but it is claimed: {route}"


def _had_no_effect(exchange: Exchange) -> bool:
    return exchange.was_refused or exchange.status in (503, 507)


@check_of("crashes", "storage")
def objects_have_their_last_acknowledged_value(evidence: Evidence):
    """These workloads never change one object on two nodes at once."""
    for listing, items, _ in _listings(evidence):
        if listing.sent_unix_s < evidence.history.converged_unix_s:
            continue
        possible = defaultdict(lambda: {"absent"})
        for change in evidence.history.exchanges:
            request = change.request
            if request.method != "GET" and request.path.startswith(f"{listing.request.path}/"):
                values = possible[_key(change)]
                if change.succeeded:
                    values.clear()
                if not _had_no_effect(change):
                    values.add("absent" if request.method == "DELETE" else request.body.get("count", "present"))
        for key, values in possible.items():
            value = items[key].get("count", "present") if key in items else "absent"
            yield verdict(value in values, listing.sent_unix_s, f"{key} is {value} instead of one of {values}")


@check_of("storage")
def refused_jobs_never_run(evidence: Evidence):
    names = {run.allocation.spec.name for run in evidence.runs}
    for exchange in evidence.history.exchanges:
        if exchange.request.route == "POST /v1/jobs" and _had_no_effect(exchange):
            has_run = exchange.request.body.get("name") in names
            yield verdict(not has_run, exchange.sent_unix_s, f"a job ran after {exchange}")


@check_of("pauses")
def timed_out_changes_do_not_act_later(evidence: Evidence):
    for change in evidence.history.unrefused("DELETE /v1/jobs/{id}"):
        for report in evidence.history.successes("GET /v1/jobs/{id}"):
            if not change.succeeded and report.request.arguments == change.request.arguments:
                text = f"the job is {report.document['state']} after {change}"
                yield verdict(report.document["state"] != "cancelled", report.sent_unix_s, text)


def _is_forbidden(evidence: Evidence, request: Exchange, field: str, allowing: object, default: object) -> bool:
    """Return whether a field of the policy certainly restricted a request."""
    forbidden_unix_s = math.inf if default == allowing else 0.0
    for change in evidence.history.unrefused("(PUT|PATCH|DELETE) /v1/settings/.*"):
        body = change.request.body or {}
        is_relevant = change.request.arguments[0] == "policy" and (change.request.method != "PATCH" or field in body)
        if not is_relevant or change.sent_unix_s > request.received_unix_s:
            continue
        if body.get(field, default) in (allowing, None) or not change.succeeded:
            forbidden_unix_s = math.inf
        else:
            forbidden_unix_s = min(forbidden_unix_s, change.received_unix_s + 0.1)
    is_calm = evidence.is_calm(0, request.received_unix_s)
    return is_calm and request.request.user in USERS and forbidden_unix_s < request.sent_unix_s


def _escapes(evidence: Evidence, field: str, allowing: object, default: object, has_privilege):
    """Yield the requests by which a regular user has gained privileged instances although the policy forbids them."""
    privileges = defaultdict(set)
    for run in evidence.runs:
        spec = run.allocation.spec
        if spec.service is not None and not spec.project and not spec.deploy.is_global:
            privileges[run.allocation.owner, spec.service.name, spec.service.version].add(has_privilege(spec))
    granted = Counter()
    removals = evidence.history.unrefused("DELETE /v1/services/{name}")
    removed = {_key(removal) for removal in removals if removal.sent_unix_s < evidence.history.converged_unix_s}
    for exchange in evidence.history.successes("(PUT|PATCH|POST) /v1/services/.*"):
        service = exchange.document
        key = (service["owner"], service["name"])
        if key in removed:
            continue  # A new service of this name uses the same version numbers.
        if not _is_forbidden(evidence, exchange, field, allowing, default):
            granted[key] = max(granted[key], service["replicas"])
        else:
            has_gained = privileges[*key, service["version"]] == {True} and service["replicas"] > granted[key]
            text = f"{granted[key]} instances were granted {field} before {exchange}"
            yield verdict(not has_gained, exchange.sent_unix_s, text)


@check
def services_obey_bursting_policy(evidence: Evidence):
    yield from _escapes(
        evidence, "bursting", True, True, lambda spec: spec.limit.memory_bytes > spec.request.memory_bytes
    )


@check
def services_obey_nesting_policy(evidence: Evidence):
    # An unset policy lets granted services grow.
    yield from _escapes(evidence, "nesting", "everyone", "everyone", lambda spec: spec.security.nesting)


@check
def schedules_run_once_per_time(evidence: Evidence):
    if evidence.history.unrefused("POST /v1/schedules/{name}/run"):
        return
    runs = []
    for exchange in evidence.history.successes("GET /v1/schedules/{name}"):
        schedule = exchange.document
        started = (run for run in schedule["runs"] if run["job"])
        runs += [((schedule["owner"], schedule["name"], run["unix_s"]), run["job"]) for run in started]
        if runs:
            yield verdict_of(schedule_errors(runs), exchange.sent_unix_s, "in the histories,")


@check
def migrations_do_not_overlap(evidence: Evidence):
    migrations = [run for run in evidence.runs if run.allocation.spec.name == "shop-migrate"]
    for first, second in combinations(migrations, 2):
        start_unix_s = max(first.started_unix_s, second.started_unix_s)
        overlap = start_unix_s < min(end_of(first), end_of(second))
        if first.allocation.owner == second.allocation.owner and evidence.is_calm(0, start_unix_s):
            text = f"the migrations {first.name} and {second.name} run at the same time"
            yield verdict(not overlap, start_unix_s, text)


@check
def services_show_reasons_on_every_node(evidence: Evidence):
    for exchange in evidence.history.successes("GET /v1/services"):
        for service in exchange.document:
            if evidence.is_calm(0, exchange.received_unix_s):
                text = f"{exchange.request.node} reports for {service['name']}: {service['doing']}"
                yield verdict("has the details" not in service["doing"], exchange.sent_unix_s, text)
