"""Checks of stored objects, the operator's policy and projects against the requests that changed them."""

from __future__ import annotations

from itertools import combinations

from tests.simulation.checks.registry import Evidence, check, end_of
from tests.simulation.workload.history import SPREAD_S, Exchange
from tests.simulation.workload.plan import ADMIN, USERS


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


@check
def acknowledged_changes_are_durable(evidence: Evidence):
    if evidence.history.wiped and not evidence.plan.ha:
        return
    for listing, items, changes in _listings(evidence):
        for key, last in {_key(change): change for change in changes}.items():
            exists = last.request.method != "DELETE"
            rivals = [c for c in changes if _key(c) == key and (c.request.method != "DELETE") != exists]
            is_ordered = all(
                rival.succeeded
                and rival.received_unix_s + SPREAD_S < last.sent_unix_s
                and evidence.is_calm(rival.sent_unix_s, last.received_unix_s)
                for rival in rivals
            )
            has_spread = last.received_unix_s + SPREAD_S < listing.sent_unix_s
            if last.succeeded and is_ordered and has_spread and (key in items) != exists:
                yield listing.sent_unix_s, f"{listing.request.node} lists {sorted(items)} after {last}"


@check
def refused_changes_have_no_effect(evidence: Evidence):
    for listing, items, changes in _listings(evidence):
        for exchange in evidence.history.exchanges:
            is_creation = exchange.request.route.startswith(f"PUT {listing.request.path}/")
            if is_creation and _key(exchange) in items and _key(exchange) not in map(_key, changes):
                yield listing.sent_unix_s, f"{_key(exchange)} exists after only {exchange}"
    accepted = str([change.request for change in evidence.history.unrefused("(PUT|PATCH|POST) .*")])
    for listing in evidence.history.successes("GET /v1/host-names"):
        for route in listing.document:
            if route["host"] not in accepted:
                yield listing.sent_unix_s, f"only refused requests name {route['host']}, but it is claimed: {route}"


def _escapes(evidence: Evidence, field: str, allowing: object, default: object, has_privilege):
    """Yield the services in which a regular user has gained privileged instances since the policy forbids them."""
    changes = evidence.history.unrefused("(PUT|PATCH|DELETE) /v1/settings/.*")
    changes = [change for change in changes if change.request.arguments[0] == "policy"]
    for exchange, runs in evidence.healthy_services():
        service = exchange.document
        forbidden_unix_s = None if default == allowing else 0.0
        for change in changes:
            body = change.request.body or {}
            if change.sent_unix_s > exchange.received_unix_s or (
                change.request.method == "PATCH" and field not in body
            ):
                continue
            if body.get(field, default) == allowing or not change.succeeded:
                forbidden_unix_s = None
            elif forbidden_unix_s is None:
                forbidden_unix_s = change.received_unix_s + 1
        if forbidden_unix_s is None or service["owner"] not in USERS or not evidence.is_calm(0, forbidden_unix_s):
            continue
        requests = evidence.history.unrefused("(PUT|PATCH|POST) /v1/services/.*")
        requests = [request for request in requests if _key(request) == (service["owner"], service["name"])]
        if not requests or any(request.request.user not in USERS for request in requests):
            continue
        earlier = [request.request.body or {} for request in requests if request.sent_unix_s <= forbidden_unix_s]
        granted = max((body.get("replicas", 1) for body in earlier), default=0)
        count = sum(has_privilege(run.allocation.spec) and not run.allocation.spec.deploy.is_global for run in runs)
        if count > granted:
            yield (
                exchange.sent_unix_s,
                f"{count} instances of {service['name']} use {field}, but {granted} were granted",
            )


@check
def services_obey_bursting_policy(evidence: Evidence):
    yield from _escapes(
        evidence, "bursting", True, True, lambda spec: spec.limit.memory_bytes > spec.request.memory_bytes
    )


@check
def services_obey_nesting_policy(evidence: Evidence):
    yield from _escapes(evidence, "nesting", "everyone", "operators", lambda spec: spec.security.nesting)


@check
def schedules_run_once_per_time(evidence: Evidence):
    if evidence.history.unrefused("POST /v1/schedules/{name}/run"):
        return
    jobs = {}
    for exchange in evidence.history.successes("GET /v1/schedules/{name}"):
        schedule = exchange.document
        for run in schedule["runs"]:
            key = (schedule["owner"], schedule["name"], run["unix_s"])
            if run["job"] and jobs.setdefault(key, run["job"]) != run["job"]:
                yield exchange.sent_unix_s, f"{key} has started the jobs {jobs[key]} and {run['job']}"


@check
def migrations_do_not_overlap(evidence: Evidence):
    migrations = [run for run in evidence.runs if run.allocation.spec.name == "shop-migrate"]
    for first, second in combinations(migrations, 2):
        start_unix_s = max(first.started_unix_s, second.started_unix_s)
        overlap = start_unix_s < min(end_of(first), end_of(second))
        if overlap and first.allocation.owner == second.allocation.owner and evidence.is_calm(0, start_unix_s):
            yield start_unix_s, f"the migrations {first.name} and {second.name} run at the same time"


@check
def services_show_reasons_on_every_node(evidence: Evidence):
    for exchange in evidence.history.successes("GET /v1/services"):
        for service in exchange.document:
            if "has the details" in service["doing"] and evidence.is_calm(0, exchange.received_unix_s):
                yield exchange.sent_unix_s, f"{exchange.request.node} reports for {service['name']}: {service['doing']}"
