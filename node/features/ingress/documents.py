"""The state of the ingress, for its endpoints and the list of problems."""

import time
from typing import Literal

import msgspec

from cluster.ingress import Route, active_routes, host_name_problem
from node.driver.host_views import Hosts
from node.features.ingress.directory import IngressDirectory, validity_of


class HostNameDocument(msgspec.Struct, frozen=True, kw_only=True):
    """One route of a host name. `service` is empty if the name is unused, and `(sites)` if it leads to a site.

    `shadowed` means that an older service has the same rule. `certificate` is `none` if no node could obtain one.
    `problem` is the reason why the ingress cannot serve the name, or empty. `certificate_error` is why the last
    ACME request failed, and `retry_unix_s` is the earliest time of the next one. `expires_soon` means that the
    certificate's renewal is overdue. A `pending` name with an expiry time still uses a former authority's certificate.
    """

    host: str
    path: str
    owner: str
    service: str
    port: int
    shadowed: bool
    certificate: Literal["none", "pending", "valid", "expired"]
    issuer: Literal["internal", "acme", "operator"]
    expires_unix_s: float | None
    problem: str = ""
    certificate_error: str = ""
    retry_unix_s: float | None = None
    expires_soon: bool = False


def host_names(directory: IngressDirectory, owner: str) -> list[HostNameDocument]:
    """Return the routes and the unused names of one owner, or of all if `owner` is empty."""
    requested = [route for route in directory.requested_routes() if directory.names.get(route.host) == route.owner]
    active = set(active_routes(requested, directory.names.get))
    routed_hosts = {route.host for route in requested}
    unused = [
        Route(host, path="", port=0, owner=user, service="")
        for host, user in directory.names.items()
        if host not in routed_hosts
    ]
    settings = directory.settings
    uploaded = directory.uploaded()
    certificates = directory.issued() | uploaded
    fallbacks = directory.fallbacks(certificates)
    certificates = certificates | fallbacks | uploaded
    attempts = directory.current_attempts()
    rejected: dict[str, str] = {}
    for node, report in directory.current_reports().items():
        rejected |= {name: f"on {node}, {reason}" for name, reason in report.rejected.items()}
    unix_s = time.time()
    documents = []
    for route in sorted(route for route in (*requested, *unused) if owner in ("", route.owner)):
        validity = validity_of(certificates[route.host]) if route.host in certificates else None
        problem = host_name_problem(route.host) or rejected.get(route.host + route.path, "")
        is_served = bool(route.service and settings.nodes and not problem)
        state: Literal["none", "pending", "valid", "expired"] = "pending" if is_served else "none"
        if validity is not None and (route.host in uploaded or route.host not in fallbacks):
            state = "valid" if validity.end_unix_s > unix_s else "expired"
        attempt = attempts.get(route.host) if is_served and route.host not in uploaded else None
        issuer: Literal["operator", "acme", "internal"] = "internal"
        if route.host in uploaded:
            issuer = "operator"
        elif settings.acme_url:
            issuer = "acme"
        document = HostNameDocument(
            **route._asdict(),
            shadowed=bool(route.service) and route not in active and not problem,
            problem=problem,
            certificate=state,
            issuer=issuer,
            expires_unix_s=validity.end_unix_s if validity else None,
            certificate_error=attempt.error if attempt else "",
            retry_unix_s=attempt.retry_unix_s if attempt and attempt.error else None,
            expires_soon=is_served and validity is not None and validity.expires_soon(unix_s),
        )
        documents.append(document)
    return documents


def node_problems(hosts: Hosts, directory: IngressDirectory) -> dict[str, str]:
    """Return why the ingress is down or outdated, by node."""
    problems = {}
    for node in directory.settings.nodes:
        if not hosts.status(node).is_running:
            problems[node] = "its agent is unreachable"
            continue
        problem = directory.problems.get(node)
        if problem:
            problems[node] = problem
    return problems
