"""Endpoints for host names, certificates and the settings of the ingress."""

import re
import ssl
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from typing import Annotated

import msgspec
lazy from prometheus_client.metrics_core import Metric

from cluster.ingress import EVERYONE, IngressSettings
from node.api.cluster.metrics import collector, gauge
from node.api.framework.parameters import OWNER
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.framework.services import Services
from node.base.errors import Conflict, InvalidValue, NotFound
from node.config.addresses import split_address
from node.features.ingress.caddy_config import AccountBinding, Certificate
from node.features.ingress.caddy_process import PORTS
from node.features.ingress.directory import (
    ACCOUNT_BINDINGS,
    ROOT_CERTIFICATE,
    UPLOADED,
    IngressDirectory,
    storage_group_of,
)
from node.features.ingress.documents import HostNameDocument, host_names, node_problems
from node.security.tokens import check_user_name
from scheduler.model.formatting import abbreviate_list, did_you_mean
from scheduler.model.job_warning import WarningText, as_advice
from scheduler.model.spec.ingress import HOST_NAME

Pem = Annotated[str, msgspec.Meta(max_length=64 << 10)]
Names = Annotated[tuple[str, ...], msgspec.Meta(max_length=100)]
DOMAIN_USERS_MAX = 1_000
_PEM = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_FORMS = {
    "acme_url": (re.compile(r"https://[\w.:\[\]-]{1,255}(/[\w./~-]{0,255})?", re.ASCII), "https://HOST/directory"),
    "acme_email": (re.compile(r"[\w.+-]{1,64}@[\w.-]{1,180}", re.ASCII), "NAME@DOMAIN"),
    "acme_key_id": (re.compile(r"[\w.:/+=@-]{1,255}", re.ASCII), "that the certificate authority has provided"),
}


class IngressDocument(msgspec.Struct, frozen=True):
    """The settings of the ingress, why it is down on some nodes, and the internal CA's root certificate if any.

    `closing_websockets` lists the nodes whose Caddy is too old to keep WebSockets open during a change.
    `warnings` describes unsafe settings to operators.
    """

    settings: IngressSettings
    problems: dict[str, str]
    root_certificate: str
    closing_websockets: list[str] = []
    warnings: list[WarningText] = []


class IngressBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to the ingress settings. An omitted field keeps its value. In `domains`, null removes a user's entry.

    `acme_key_id` and `acme_mac_key` are the external account binding for the ACME server. An empty ID removes it.
    """

    nodes: Names | None = None
    acme_url: str | None = None
    acme_email: str | None = None
    acme_root: Pem | None = None
    domains: dict[str, Names | None] = {}
    trusted_proxies: Names | None = None
    acme_key_id: str | None = None
    acme_mac_key: str | None = None


class CertificateBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A certificate chain and its private key, as PEM."""

    chain: Pem
    key: Pem


@route("GET /v1/host-names", OWNER)
async def list_host_names(context: RequestContext, *, directory: IngressDirectory) -> list[HostNameDocument]:
    """List host names with their targets and certificates. Operators see those of all users."""
    owner = context.owner_filter()
    return [] if owner is None else host_names(directory, owner)


@route("PUT /v1/host-names/{name}", operators="route a host name to a site")
async def route_to_sites(context: RequestContext, *, directory: IngressDirectory) -> list[HostNameDocument]:
    """Send the requests for a host name to the site that has this name, and list the name's routes."""
    host = context.path("name")
    _check_host_name("name", host)
    await directory.route_to_sites(context.principal.name, host)
    return [name for name in host_names(directory, "") if name.host == host]


@route("DELETE /v1/host-names/{name}")
async def release(context: RequestContext, *, directory: IngressDirectory) -> list[HostNameDocument]:
    """Release a host name, and list the remaining ones. An operator can release a name that another user routes."""
    caller = context.principal
    return host_names(directory, await directory.release(context.path("name"), caller.name, operator=caller.operator))


@route("PUT /v1/host-names/{name}/certificate", operators="upload a certificate")
async def upload(
    context: RequestContext, body: CertificateBody, *, directory: IngressDirectory
) -> list[HostNameDocument]:
    """Use this certificate for a host name instead of obtaining one, and list the name's routes."""
    host = context.path("name")
    _check_host_name("name", host)
    await directory.upload(host, Certificate(body.chain, body.key))
    return [name for name in host_names(directory, "") if name.host == host]


@route("DELETE /v1/host-names/{name}/certificate", operators="delete a certificate")
async def remove_certificate(context: RequestContext, *, directory: IngressDirectory) -> list[HostNameDocument]:
    """Delete an uploaded certificate, so that the cluster obtains one, and list the name's routes."""
    host = context.path("name")
    if host not in directory.uploaded():
        raise NotFound(f"The host name {host[:253]} has no uploaded certificate. Run `fofoca ingress ls`.")
    await directory.credentials.remove(UPLOADED, host)
    return [name for name in host_names(directory, "") if name.host == host]


@route("GET /v1/ingress")
async def show(context: RequestContext, *, directory: IngressDirectory) -> IngressDocument:
    """Show the settings and the state of the ingress. Users see only the domains that apply to them."""
    caller = context.principal
    settings = directory.settings
    problems = node_problems(context.services.hosts, directory)
    domains = {
        user: domains
        for user, domains in settings.domains.items()
        if caller.operator or user in (caller.name, EVERYONE)
    }
    root = directory.caddy_files().get(ROOT_CERTIFICATE, b"").decode()
    closing = [node for node, report in directory.current_reports().items() if not report.preserves_websockets]
    warnings = _proxy_warnings(context, directory, settings) if caller.operator else []
    return IngressDocument(msgspec.structs.replace(settings, domains=domains), problems, root, closing, warnings)


def _proxy_warnings(
    context: RequestContext, directory: IngressDirectory, settings: IngressSettings
) -> list[WarningText]:
    hosts = {node: report.address for node, report in directory.current_reports().items()}
    services = context.services
    for status in services.jobs.machine.nodes():
        if services.hosts.status(status.name).is_taken_over:  # A failover agent has another host's address.
            continue
        is_local = status.name == services.peers.name
        address = services.address if is_local else services.peers.address_of(status.name)
        if address:
            hosts[status.name] = split_address("api.listen", address)[0]
    warnings = []
    for network in settings.trusted_proxies:
        if network.endswith("/0"):
            risk = "every address, so any visitor"
        elif nodes := sorted(node for node, host in hosts.items() if _is_within(host, network)):
            risk = f"the address of {abbreviate_list(nodes, 5)}, so any container there"
        else:
            continue
        warnings.append(
            as_advice(
                f"The trusted network {network} includes {risk} can forge X-Forwarded-For. "
                "List only your proxies in --trusted-proxies."
            )
        )
    return warnings


def _is_within(host: str, network: str) -> bool:
    try:
        return ip_address(host) in ip_network(network)
    except ValueError:  # The host is a DNS name.
        return False


@route("PATCH /v1/ingress", operators="configure the ingress")
async def configure(context: RequestContext, body: IngressBody, *, directory: IngressDirectory) -> IngressDocument:
    """Change the settings of the ingress. Setting `acme_url` accepts the terms of service of that server."""
    _check_nodes(context, [node for node in body.nodes or () if node not in directory.settings.nodes])
    _check_settings(body)
    if body.trusted_proxies:
        body = msgspec.structs.replace(body, trusted_proxies=tuple(map(_network, body.trusted_proxies)))
    if body.acme_root:  # The file can also have a private key, and every user can read the settings.
        body = msgspec.structs.replace(
            body, acme_root="".join(f"{certificate}\n" for certificate in _PEM.findall(body.acme_root))
        )

    def change(old: IngressSettings | None) -> IngressSettings:
        old = old or IngressSettings()
        domains = {
            user: user_domains
            for user, user_domains in {**old.domains, **body.domains}.items()
            if user_domains is not None
        }
        if len(domains) > DOMAIN_USERS_MAX:
            raise InvalidValue("domains", len(domains), f"List at most {DOMAIN_USERS_MAX:,} users.")
        given_fields = {
            field: getattr(body, field) for field in old.__struct_fields__ if getattr(body, field) is not None
        }
        return msgspec.structs.replace(old, **given_fields | {"domains": domains})

    changes = [directory.stored_settings.change("default", change)]
    if body.acme_key_id is not None or body.acme_mac_key:
        url = directory.settings.acme_url if body.acme_url is None else body.acme_url
        changes.append(directory.credentials.change(ACCOUNT_BINDINGS, storage_group_of(url), _binding(body, url)))
    await directory.stored_settings.store.commit(*changes)
    return await show(context, directory=directory)


def _network(text: str) -> str:
    try:
        network = ip_network(text.strip(), strict=False)
    except ValueError:
        network = None
    if network is None or "%" in text:
        raise InvalidValue("trusted_proxies", text[:100], "Use an IP address, or a network such as 192.0.2.0/24.")
    return str(network)


def _binding(body: IngressBody, acme_url: str) -> bytes | None:
    """Return the stored form of the account binding, or None to remove it."""
    if not body.acme_key_id and not body.acme_mac_key:
        return None
    if not body.acme_key_id or not acme_url:
        raise InvalidValue("acme_key_id", body.acme_key_id or "", "Set it together with an ACME server and a MAC key.")
    # Convert the key to URL-safe Base64 without padding.
    key = (body.acme_mac_key or "").strip().rstrip("=").replace("+", "-").replace("/", "_")
    if not re.fullmatch(r"[A-Za-z0-9_-]{16,1024}", key):
        raise InvalidValue("acme_mac_key", "(not shown)", "Set it to the Base64 key that belongs to the key ID.")
    return msgspec.json.encode(AccountBinding(body.acme_key_id, key))


def _check_nodes(context: RequestContext, added_nodes: list[str]) -> None:
    if not added_nodes:
        return
    machine = context.services.jobs.machine
    nodes = [status.name for status in machine.nodes()]
    for node in added_nodes:
        if node not in nodes:
            raise NotFound(f"There is no node {node[:100]!r}.{did_you_mean(node[:100], nodes)}")
    for port in PORTS:
        if ("tcp", port) in machine.published_ports():
            raise Conflict(f"A service publishes port {port}, which the ingress needs. Deploy it without that port.")


def _check_settings(body: IngressBody) -> None:
    for field, (pattern, form) in _FORMS.items():
        value = getattr(body, field)
        if value and not pattern.fullmatch(value):
            raise InvalidValue(field, value[:100], f"Use the form {form}.")
    for user, domains in body.domains.items():
        if user != EVERYONE:
            check_user_name(user)
        for domain in domains or ():
            _check_host_name("domains", domain)
    try:
        if body.acme_root:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=body.acme_root)
    except ssl.SSLError, TypeError, ValueError:
        raise InvalidValue("acme_root", "(not shown)", "Use a certificate in PEM format.") from None


def _check_host_name(field: str, name: str) -> None:
    if not HOST_NAME.fullmatch(name):
        raise InvalidValue(field, name[:253], "Use a lowercase DNS name, such as shop.example.")


@collector
class IngressMetrics:
    def __init__(self, services: Services, *, directory: IngressDirectory) -> None:
        self._services = services
        self._directory = directory

    def collect(self) -> Iterator[Metric]:
        directory = self._directory
        problems = node_problems(self._services.hosts, directory)
        yield gauge("ingress_failing_nodes", "Ingress nodes that are unreachable or cannot run Caddy.", len(problems))
        routes = []
        if directory.settings.nodes:
            routes = [route for route in host_names(directory, "") if route.service]
        failing = {route.host for route in routes if route.problem or route.certificate_error}
        help_text = "Host names that have a rejected route, or whose last request for a certificate failed."
        yield gauge("ingress_failing_host_names", help_text, len(failing))
        expiring = {route.host for route in routes if route.expires_soon}
        help_text = "Certificates in use that have expired, or whose renewal is overdue."
        yield gauge("ingress_expiring_certificates", help_text, len(expiring))
        expiries = [route.expires_unix_s for route in routes if route.expires_unix_s]
        if expiries:
            help_text = "The time at which the first certificate in use expires."
            yield gauge("ingress_certificate_expiry_timestamp_seconds", help_text, min(expiries))
