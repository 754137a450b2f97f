"""Endpoints for host names, certificates and the settings of the ingress."""

from __future__ import annotations

import re
import ssl
import time
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec

from cluster.ingress import EVERYONE, IngressSettings, Route, active_routes, host_name_problem
from node.api.framework import node_documents
from node.api.framework.parameters import OWNER
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.base.errors import Conflict, InvalidValue, NotFound
from node.base.security.tokens import check_user_name
from node.gateway.ingress.caddy_config import Certificate
from node.gateway.ingress.caddy_process import PORTS
from node.gateway.ingress.directory import ROOT_CERTIFICATE, UPLOADED, expiry_unix_s
from scheduler.model.formatting import did_you_mean
from scheduler.model.spec.ingress import HOST_NAME

if TYPE_CHECKING:
    from node.gateway.ingress.directory import IngressDirectory

Pem = Annotated[str, msgspec.Meta(max_length=64 << 10)]
Names = Annotated[tuple[str, ...], msgspec.Meta(max_length=100)]
DOMAIN_USERS_MAX = 1_000
_PEM = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_FORMS = {
    "acme_url": (re.compile(r"https://[\w.:\[\]-]{1,255}(/[\w./~-]{0,255})?", re.ASCII), "https://HOST/directory"),
    "acme_email": (re.compile(r"[\w.+-]{1,64}@[\w.-]{1,180}", re.ASCII), "NAME@DOMAIN"),
}


class HostNameDocument(msgspec.Struct, frozen=True, kw_only=True):
    """One route of a host name. `service` is empty if the name is unused, and `(sites)` if it leads to a site.

    `shadowed` means that an older service has the same rule. `certificate` is `none` if no node could obtain one.
    `problem` is the reason why the ingress cannot serve the name, or empty.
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


class IngressDocument(msgspec.Struct, frozen=True):
    """The settings of the ingress, why it is down on some nodes, and the internal CA's root certificate if any."""

    settings: IngressSettings
    problems: dict[str, str]
    root_certificate: str


class IngressBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to the ingress settings. An omitted field keeps its value. In `domains`, null removes a user's entry."""

    nodes: Names | None = None
    acme_url: str | None = None
    acme_email: str | None = None
    acme_root: Pem | None = None
    domains: dict[str, Names | None] = {}


class CertificateBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A certificate chain and its private key, as PEM."""

    chain: Pem
    key: Pem


def _directory(context: RequestContext) -> IngressDirectory:
    assert context.services.ingress is not None, "every agent has it"
    return context.services.ingress


@route("GET /v1/host-names", OWNER)
async def list_host_names(context: RequestContext) -> list[HostNameDocument]:
    """List host names with their targets and certificates. Operators see those of all users."""
    owner = context.owner_filter()
    return [] if owner is None else _host_names(_directory(context), owner)


def _host_names(directory: IngressDirectory, owner: str) -> list[HostNameDocument]:
    requested = [each for each in directory.requested_routes() if directory.names.get(each.host) == each.owner]
    active, used = set(active_routes(requested, directory.names.get)), {each.host for each in requested}
    unused = [Route(host, "", 0, user, "") for host, user in directory.names.items() if host not in used]
    settings, uploaded, issued, documents = directory.settings, directory.uploaded(), directory.issued(), []
    for each in sorted(each for each in (*requested, *unused) if owner in ("", each.owner)):
        certificate = uploaded.get(each.host) or issued.get(each.host)
        expires_unix_s = expiry_unix_s(certificate) if certificate else None
        problem = host_name_problem(each.host)
        absent: Literal["none", "pending"] = "pending" if each.service and settings.nodes and not problem else "none"
        document = HostNameDocument(
            **each._asdict(),
            shadowed=bool(each.service) and each not in active and not problem,
            problem=problem,
            certificate=absent if expires_unix_s is None else "valid" if expires_unix_s > time.time() else "expired",
            issuer="operator" if each.host in uploaded else "acme" if settings.acme_url else "internal",
            expires_unix_s=expires_unix_s,
        )
        documents.append(document)
    return documents


@route("PUT /v1/host-names/{name}", operators="route a host name to a site")
async def route_to_sites(context: RequestContext) -> list[HostNameDocument]:
    """Send the requests for a host name to the site that has this name, and list the name's routes."""
    directory, host = _directory(context), context.path("name")
    _check_host_name("name", host)
    await directory.route_to_sites(context.principal.name, host)
    return [each for each in _host_names(directory, "") if each.host == host]


@route("DELETE /v1/host-names/{name}")
async def release(context: RequestContext) -> list[HostNameDocument]:
    """Release a host name, and list the remaining ones. An operator can release a name that another user routes."""
    directory, caller = _directory(context), context.principal
    return _host_names(directory, await directory.release(context.path("name"), caller.name, operator=caller.operator))


@route("PUT /v1/host-names/{name}/certificate", operators="upload a certificate")
async def upload(context: RequestContext, body: CertificateBody) -> list[HostNameDocument]:
    """Use this certificate for a host name instead of obtaining one, and list the name's routes."""
    directory, host = _directory(context), context.path("name")
    _check_host_name("name", host)
    await directory.upload(host, Certificate(body.chain, body.key))
    return [each for each in _host_names(directory, "") if each.host == host]


@route("DELETE /v1/host-names/{name}/certificate", operators="delete a certificate")
async def remove_certificate(context: RequestContext) -> list[HostNameDocument]:
    """Delete an uploaded certificate, so that the cluster obtains one, and list the name's routes."""
    directory, host = _directory(context), context.path("name")
    if host not in directory.uploaded():
        raise NotFound(f"The host name {host[:253]} has no uploaded certificate. Run `fofoca ingress ls`.")
    await directory.credentials.remove(UPLOADED, host)
    return [each for each in _host_names(directory, "") if each.host == host]


@route("GET /v1/ingress")
async def show(context: RequestContext) -> IngressDocument:
    """Show the settings and the state of the ingress. Users see only the domains that apply to them."""
    directory, caller = _directory(context), context.principal
    settings, problems = directory.settings, {}
    for node in settings.nodes:
        if node_documents.host_state(context.services, node) not in node_documents.REACHABLE_STATES:
            problems[node] = "its agent is unreachable"
        elif problem := directory.problems.get(node):
            problems[node] = problem
    domains = {
        user: each for user, each in settings.domains.items() if caller.operator or user in (caller.name, EVERYONE)
    }
    root = directory.caddy_files().get(ROOT_CERTIFICATE, b"").decode()
    return IngressDocument(msgspec.structs.replace(settings, domains=domains), problems, root)


@route("PATCH /v1/ingress", operators="configure the ingress")
async def configure(context: RequestContext, body: IngressBody) -> IngressDocument:
    """Change the settings of the ingress. Setting `acme_url` accepts the terms of service of that server."""
    directory = _directory(context)
    _check_nodes(context, [each for each in body.nodes or () if each not in directory.settings.nodes])
    _check_settings(body)
    if body.acme_root:  # The file can also have a private key, and every user can read the settings.
        body = msgspec.structs.replace(body, acme_root="".join(f"{each}\n" for each in _PEM.findall(body.acme_root)))

    def change(old: IngressSettings | None) -> IngressSettings:
        old = old or IngressSettings()
        domains = {user: each for user, each in {**old.domains, **body.domains}.items() if each is not None}
        if len(domains) > DOMAIN_USERS_MAX:
            raise InvalidValue("domains", len(domains), f"List at most {DOMAIN_USERS_MAX:,} users.")
        given = {field: value for field, value in msgspec.structs.asdict(body).items() if value is not None}
        return msgspec.structs.replace(old, **given | {"domains": domains})

    await directory.stored_settings.update("default", change)
    return await show(context)


def _check_nodes(context: RequestContext, new: list[str]) -> None:
    machine = context.services.jobs.machine
    for node in new:
        if node not in (nodes := [each.name for each in machine.nodes()]):
            raise NotFound(f"There is no node {node[:100]!r}.{did_you_mean(node[:100], nodes)}")
    if new and (taken := [port for port in PORTS if ("tcp", port) in machine.published_ports()]):
        raise Conflict(f"A service publishes port {taken[0]}, which the ingress needs. Deploy it without that port.")


def _check_settings(body: IngressBody) -> None:
    for field, (pattern, form) in _FORMS.items():
        if (value := getattr(body, field)) and not pattern.fullmatch(value):
            raise InvalidValue(field, value[:100], f"Use the form {form}.")
    for user, domains in body.domains.items():
        if user != EVERYONE:
            check_user_name(user)
        for domain in domains or ():
            _check_host_name("domains", domain)
    try:
        if body.acme_root:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=body.acme_root)
    except (ssl.SSLError, TypeError, ValueError):
        raise InvalidValue("acme_root", "(not shown)", "Use a certificate in PEM format.") from None


def _check_host_name(field: str, name: str) -> None:
    if not HOST_NAME.fullmatch(name):
        raise InvalidValue(field, name[:253], "Use a lowercase DNS name, such as shop.example.")
