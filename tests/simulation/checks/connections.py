"""Checks that connections between containers do not depend on agents or on etcd (guarantee 6)."""

import math
from collections.abc import Iterator

from tests.simulation.checks.registry import Evidence, Verdict, check, check_of, verdict
from tests.simulation.purposeful.connections import LAST_PORT, PROVED_COMMAND
from tests.simulation.reachability import Path

SERVICE_CHANGES = r"(POST|PATCH|DELETE) /v1/(services|projects).*|(PUT|POST) /v1/(projects|users).*"


@check
def healthy_containers_stay_connected(evidence: Evidence) -> Iterator[Verdict]:
    reachability = evidence.cluster.reachability
    for path in reachability.opened_unix_s:
        lost_unix_s = reachability.lost_unix_s.get(path, math.inf)
        holds = lost_unix_s >= evidence.history.plan_end_unix_s or _is_intended(evidence, path, lost_unix_s)
        yield verdict(holds, lost_unix_s, f"{path} stopped working")


def _is_intended(evidence: Evidence, path: Path, unix_s: float) -> bool:
    """Return whether a user has withdrawn the server or removed a host, or the server is not healthy."""
    requests = evidence.history.unrefused("DELETE /v1/nodes/{name}")
    if path.service_address:
        if not path.server.is_healthy or path.server.freezes or path.server.stopped_unix_s <= unix_s:
            return True
        requests += evidence.history.unrefused(SERVICE_CHANGES)
        if evidence.plan.config.get("network.mode") == "nat":  # An update can move the only instance off the node.
            updates = evidence.history.unrefused("PUT /v1/services/{name}")
            requests += [update for update in updates if update.sent_unix_s > path.server.started_unix_s]
    return any(request.sent_unix_s <= unix_s for request in requests)


@check
def ports_lead_only_to_their_services(evidence: Evidence) -> Iterator[Verdict]:
    ports = evidence.cluster.reachability.ports
    for unix_s, host, port, run in ports.misrouted:
        yield unix_s, f"port {port} of {host} leads to {run}"
    if ports.route_count:
        yield None


@check_of("backends")
def ports_recover(evidence: Evidence) -> Iterator[Verdict]:
    """The workload deploys the service `last` after all faults, when every fence must have been lifted."""
    unix_s = evidence.history.plan_end_unix_s
    working = evidence.cluster.reachability.ports.working
    for host in evidence.machines:
        yield verdict((host, LAST_PORT) in working, unix_s, f"port {LAST_PORT} of {host} never worked")


@check_of("connections")
def new_tasks_reach_their_services(evidence: Evidence) -> Iterator[Verdict]:
    opened = evidence.cluster.reachability.opened_unix_s
    for run in evidence.runs:
        if run.allocation.spec.name == "newcomer":
            paths = [path for path in opened if path.client is run and path.service_address]
            services = {path.service_address for path in paths if opened[path] < run.started_unix_s + 1}
            yield verdict(len(services) == 2, run.started_unix_s, f"{run} reached only {services}")


@check_of("connections")
def instance_that_cannot_move_keeps_running(evidence: Evidence) -> Iterator[Verdict]:
    """Judge only the first instance. A new controller may start a successor, and stop it when the host reports."""
    run = next(run for run in evidence.runs if run.allocation.spec.name == "db")
    holds = run.stopped_unix_s >= evidence.history.plan_end_unix_s
    yield verdict(holds, run.stopped_unix_s, f"{run} was stopped")


@check_of("traffic")
def routine_operations_interrupt_no_port(evidence: Evidence) -> Iterator[Verdict]:
    ports = evidence.cluster.reachability.ports
    end_unix_s = evidence.history.plan_end_unix_s
    failure = next((failure for failure in ports.failures if failure.unix_s < end_unix_s), None)
    yield verdict(failure is None, failure.unix_s if failure else 0.0, failure)
    working = [host for host, _ in ports.working if host in evidence.machines]  # A sleeper has ports when it wakes.
    yield verdict(len(working) == 2 * len(evidence.machines), end_unix_s, f"only {ports.working} ever worked")
    yield verdict(any(run.freezes for run in evidence.runs), end_unix_s, "no backup paused an instance")


@check_of("traffic")
def rollback_returns_to_the_last_proved_version(evidence: Evidence) -> Iterator[Verdict]:
    last = [run for run in evidence.runs if run.allocation.spec.name == "worker"]
    last.sort(key=lambda run: run.started_unix_s)
    is_restored = len(last) > 1 and " ".join(last[-1].spec.argv) == PROVED_COMMAND
    yield verdict(is_restored, last[-1].started_unix_s, f"the worker ends with {last[-1].spec.argv}")


@check_of("yielding")
def batch_tasks_yield_to_a_service_without_a_request(evidence: Evidence) -> Iterator[Verdict]:
    end_unix_s = evidence.history.plan_end_unix_s
    stopped = [run for run in evidence.runs if run.stopped_unix_s < end_unix_s]
    yield verdict(len(stopped) == 1 and not stopped[0].allocation.spec.service, end_unix_s, f"{stopped} were stopped")
